"""Find the records that refer to quotas by name.

Each `find_` function maps a name to a description of one such record, for use in error messages.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.throttling.throttle import quota_of
from raftalloc.core.state.root import State


def find_bindings(state: State) -> dict[str, str]:
    """Return the quotas to which a principal is bound."""
    bindings = work.counted(state.access.all_bindings(), 1)
    return {binding.quota: "a binding" for binding in bindings}


def find_future_charges(state: State) -> dict[str, str]:
    """Return the agent types with a record that can be charged to them in the future."""
    users = {}
    for bucket in work.counted(state.queue.buckets.by_key.values(), 1):
        users[state.queue.requests[bucket.head].queued.agent_type] = "a pending request"
    for template in work.counted(state.templates.by_id.values(), 1):
        users[template.event.agent_type] = "a reservation"
    for delegation in work.counted(state.delegations.by_id.values(), 1):
        users[delegation.event.quota] = "a delegated budget"
    if state.reservations.by_id:
        rows = state.allocations.live_rows()
        columns = state.allocations.table.columns
        draws = rows[columns["reservation_id"][rows] != 0]
        agent_types = state.strings.texts(np.unique(columns["agent_type"][draws]).tolist())
        users |= dict.fromkeys(agent_types, "a draw from a reservation")
    return users


def find_references(state: State) -> dict[str, str]:
    """Return the quota names in records that can outlive their quota.

    Allocations, booked reservations and child quotas are left out, since they prevent a deletion.
    """
    references = find_future_charges(state)
    for reservation in work.counted(state.reservations.by_id.values(), 2):
        references |= dict.fromkeys(reservation.event.shared_with, "a shared reservation")
    for template in work.counted(state.templates.by_id.values(), 2):
        references |= dict.fromkeys(template.event.shared_with, "a shared reservation")
    for provider in work.counted(state.throttle.providers.values(), 1):
        for scope in work.counted(provider.configured, 1):
            if quota_of(scope):
                references[quota_of(scope)] = "a rate limit"
    references |= dict.fromkeys(state.pools.by_tenant, "a dedicated pool")
    return references | find_bindings(state)


def named_types(state: State) -> dict[str, None]:
    """Return the agent types that a pool, a rate limit, or a shared or named reservation is for.

    This never pauses, so that no event can outdate the result before it is cached.
    """
    if state.caches.named_types is None:
        reservations = state.reservations
        names = [*state.pools.by_tenant, *reservations.shared, *reservations.shared_later]
        for template in state.templates.by_id.values():
            names += template.event.shared_with
        for by_quota in state.templates.by_name.values():
            names += by_quota
        names += (
            quota_of(scope)
            for provider in state.throttle.providers.values()
            for scope in provider.configured
            if quota_of(scope)
        )
        state.caches.named_types = dict.fromkeys(names)
    return state.caches.named_types
