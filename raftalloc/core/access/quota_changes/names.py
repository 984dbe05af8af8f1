"""Keep a quota's name, and whatever refers to it, from passing to another tenant."""

from collections.abc import Iterable, Iterator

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
    """Find a reused quota name whose new tenant would inherit something from its former one.

    For example, `acme.gpu` is deleted while a pool is still dedicated to it. Creating that name under
    another tenant would hand the pool to that tenant. Return the name and a description of what still
    refers to it, or None.
    """
    state = after.state
    reused_names = [name for name in after.changed if state.quotas.lineage.last_parent(name)]
    if not reused_names:
        return None
    references = find_references(state)
    bound_quotas = find_bindings(state)

    def tenants(ancestors: Iterable[str]) -> list[str]:
        return [ancestor for ancestor in ancestors if ancestor in bound_quotas]

    for name in reused_names:
        if name not in references:
            continue
        former_tenants = tenants(former_ancestors(state, name))
        new_tenants = tenants(after.ancestors(name))
        if new_tenants != former_tenants:
            return name, references[name]
    return None
