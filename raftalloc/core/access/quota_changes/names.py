"""Keep a quota's name, and whatever refers to it, from passing to another tenant."""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core.access.quota_changes.tree import Tree
from raftalloc.core.state.quotas.references import (
    find_bindings,
    find_future_charges,
    find_references,
)
from raftalloc.core.state.quotas.tenancy import former_ancestors


def check_new_names(after: Tree, within: tuple[str, ...]) -> Iterator[str]:
    """Describe the quotas that would be taken from outside the subtrees."""
    state = after.state
    before = Tree(after.state)
    is_any_new = any(state.quotas.row(name) < 0 for name in after.changed)
    referenced = find_references(state) if is_any_new else {}
    for name in after.changed:
        tenant = after.tenant(name, within)
        if state.quotas.row(name) >= 0:
            is_taken = name not in within and not before.tenant(name, within)
        else:
            is_taken = name in referenced and tenant not in former_ancestors(state, name)
        if tenant and is_taken:
            yield (
                f"name: the quota name {name} is taken, and names are shared by the whole cluster; "
                f"choose another, such as {tenant}.{name}"
            )


def check_deletions(after: Tree) -> Iterator[str]:
    """Describe the deletions after which work would be charged to `default`, outside the tenant."""
    state = after.state
    users = find_future_charges(state) if after.deleted else {}
    if after.deleted and not state.rules.tenant_names:
        users |= find_bindings(state)
    for name in after.deleted:
        if name in users:
            yield f"name: quota {name} still has {users[name]}; remove that before you delete it"


def find_inheritance(after: Tree) -> tuple[str, str] | None:
    """Return a name that an unscoped command reuses in another tenant, and what refers to it."""
    state = after.state
    reused = list(filter(state.quotas.lineage.last_parent, after.changed))
    bound, referenced = (find_bindings(state), find_references(state)) if reused else ({}, {})
    for name in filter(referenced.__contains__, reused):
        former, new = (
            [each for each in path if each in bound]
            for path in (former_ancestors(state, name), after.ancestors(name))
        )
        if former != new:
            return name, referenced[name]
    return None
