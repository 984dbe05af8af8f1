"""Keep a quota's name, and whatever refers to it, from passing to another tenant."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.quota_changes.tree import Tree
from raftalloc.core.model.throttle import NO_LIMIT_SPEC, QUOTA_PREFIX
from raftalloc.core.state.quotas.tenancy import former_ancestors
from raftalloc.core.state.root import State


def check_new_names(after: Tree, within: tuple[str, ...]) -> Iterator[str]:
    """Describe the quotas that would be taken from outside the subtrees."""
    state = after.state
    before = Tree(after.state)
    is_any_new = any(state.quotas.row(name) < 0 for name in after.changed)
    referenced = _references(state) if is_any_new else {}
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
    users = _users(state) if after.deleted else {}
    if after.deleted and not state.rules.tenant_names:
        users |= _bound(state)
    for name in after.deleted:
        if name in users:
            yield f"name: quota {name} still has {users[name]}; remove that before you delete it"


def find_inheritance(after: Tree) -> tuple[str, str] | None:
    """Return a name that an unscoped command reuses in another tenant, and what refers to it."""
    state = after.state
    reused = list(filter(state.quotas.lineage.last_parent, after.changed))
    bound, referenced = (_bound(state), _references(state)) if reused else ({}, {})
    for name in filter(referenced.__contains__, reused):
        former, new = (
            [each for each in path if each in bound]
            for path in (former_ancestors(state, name), after.ancestors(name))
        )
        if former != new:
            return name, referenced[name]
    return None


def _bound(state: State) -> dict[str, str]:
    return {each.quota: "a binding" for each in work.counted(state.access.all_bindings(), 1)}


def _users(state: State) -> dict[str, str]:
    """Return, by agent type, something that can be charged to it in the future."""
    buckets = state.queue.buckets.by_key.values()
    requests = state.queue.requests
    found = {
        requests[each.head].queued.agent_type: "a pending request"
        for each in work.counted(buckets, 1)
    }
    for template in work.counted(state.templates.by_id.values(), 1):
        found[template.event.agent_type] = "a reservation"
    for delegation in work.counted(state.delegations.by_id.values(), 1):
        found[delegation.event.quota] = "a delegated budget"
    if state.reservations.by_id:
        rows = state.allocations.live_rows()
        columns = state.allocations.table.columns
        types = np.unique(columns["agent_type"][rows[columns["reservation_id"][rows] != 0]])
        found |= dict.fromkeys(state.strings.texts(types.tolist()), "a draw from a reservation")
    return found


def _references(state: State) -> dict[str, str]:
    """Return, by quota name, something that refers to it."""
    found = _users(state)
    events = [each.event.shared_with for each in state.reservations.by_id.values()]
    events += (each.event.shared_with for each in state.templates.by_id.values())
    for shared_with in work.counted(events, 2):
        found |= dict.fromkeys(shared_with, "a shared reservation")
    for provider in work.counted(state.throttle.providers.values(), 1):
        for scope in work.counted(provider.limits, 1):
            if scope.startswith(QUOTA_PREFIX) and provider.spec(scope) != NO_LIMIT_SPEC:
                found[scope.removeprefix(QUOTA_PREFIX)] = "a rate limit"
    return found | dict.fromkeys(state.pools.by_tenant, "a dedicated pool") | _bound(state)
