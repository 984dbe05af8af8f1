"""Resolve a scoped caller's agent IDs, workflow IDs and labels within its tenant.

A caller is scoped if its role bindings confine it to some quotas. The tenant of its request is the
highest of those that contains the request's agent type. The names in the request refer only to work
whose agent type lies in that subtree.

The empty tenant, that of an unscoped caller, is the whole cluster.
Without the rule `tenant_names`, every caller is treated as unscoped.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.cluster.access import ALLOCATE, CALL, RESERVE
from raftalloc.core.model.rejections import UNKNOWN_QUOTA, Rejection
from raftalloc.core.state.quotas.tree import DEFAULT, QUOTA_DEPTH_MAX, ROOT
from raftalloc.core.state.reservations.bookings import BookingColumns
from raftalloc.core.state.root import State


class TenantRecord(Protocol):
    """A request or a quota charge: anything that names an agent, an agent type and a tenant."""

    @property
    def agent_id(self) -> str: ...
    @property
    def agent_type(self) -> str: ...
    @property
    def tenant(self) -> str: ...


def tenants_of(state: State, principal: str) -> list[str]:
    """Return the quotas to which a principal's requests are confined, or none if it is unscoped."""
    if not state.rules.tenant_names:
        return []
    tenants = []
    for binding in state.access.bindings.get(principal, ()):
        permissions = state.access.permissions(binding.role)
        if ALLOCATE in permissions or RESERVE in permissions or CALL in permissions:
            if binding.quota:
                tenants.append(binding.quota)
            elif not binding.pool:  # With neither quota nor pool, it covers the whole cluster.
                return []
    return tenants


def tenant_of(state: State, principal: str, agent_type: str) -> str:
    """Return the tenant of a principal's new request."""
    tenants = tenants_of(state, principal)
    return widest(state, tenants, agent_type) if tenants else ""


def allocation_tenant(state: State, row: int) -> str:
    """Return the tenant of a request that resizes, moves or requeues an allocation."""
    get = state.allocations.get
    text = state.strings.text
    return tenant_of(state, text(get(row, "principal")), text(get(row, "agent_type")))


def current_tenant(state: State, record: TenantRecord) -> str:
    """Return a request's recorded tenant, or "" if its agent type has since left that subtree."""
    return record.tenant if in_tenant(state, record.tenant, record.agent_type) else ""


def widest(state: State, quotas: Iterable[str], agent_type: str) -> str:
    """Return the highest of `quotas` that contains an agent type, or an empty string."""
    path = state.tenant_names(agent_type)  # From the agent type up to the root.
    containing = [quota for quota in quotas if quota in path]
    return max(containing, key=path.index, default="")


def in_tenant(state: State, tenant: str, agent_type: str) -> bool:
    """Return whether an agent type lies in a tenant's subtree."""
    if not tenant or tenant == agent_type:  # Equal names match even before the quota exists.
        return True
    quotas = state.quotas
    return quotas.in_subtree(quotas.charged_row(agent_type), quotas.row(tenant))


def tenant_filter(state: State, principal: str, agent_type: str) -> Callable[[str], bool]:
    """Return a test for the agent types in the tenant of a principal's request."""
    return partial(in_tenant, state, tenant_of(state, principal, agent_type))


def path_at(state: State, name: str, index: int) -> list[str]:
    """Return an agent type and the quotas that were above it after a log entry."""
    quotas = state.quotas
    path = [name]
    while path[-1] != ROOT and len(path) <= QUOTA_DEPTH_MAX:
        parent = quotas.lineage.parent_at(path[-1], index)
        if parent is None:
            parent = quotas.parent_name(path[-1])
        path.append(parent or DEFAULT)  # A name without a quota is charged to `default`.
    return path


def former_ancestors(state: State, name: str) -> list[str]:
    """Return the quotas above a deleted one just before its deletion, or none if that is unknown."""
    lineage = state.quotas.lineage
    parent = lineage.last_parent(name)
    if not parent:
        return []
    deletion = lineage.changes[name][-1]
    # Look just before the deleting entry, which may have changed the ancestors too.
    return path_at(state, parent, deletion.entry - 1)


def was_deleted(state: State, name: str) -> bool:
    """Return whether a quota was deleted from under a parent other than `root` or `default`.

    Its agent type would now be charged to `default`, and so escape that parent's limits.
    """
    return state.quotas.lineage.last_parent(name) not in ("", ROOT, DEFAULT)


def check_not_deleted(state: State, principal: str, agent_type: str) -> Rejection | None:
    """Reject a scoped request that was authorized just before its quota was deleted."""
    if (
        state.quotas.row(agent_type) < 0
        and was_deleted(state, agent_type)
        and tenants_of(state, principal)
    ):
        return Rejection(UNKNOWN_QUOTA, "agent_type", agent_type)
    return None


def tenant_rows(state: State, tenant: str, rows: Column) -> Column:
    """Select a tenant's live allocations, by their agent type.

    That includes its draws from a shared reservation, which are charged to the reservation's quota.
    """
    if not (tenant and len(rows)):
        return rows
    types = state.allocations.table.columns["agent_type"][rows]
    # Test each distinct agent type once, and map the answers back to the rows.
    numbers, indices = np.unique(types, return_inverse=True)
    names = map(state.strings.text, work.counted(numbers.tolist(), 2))
    is_inside = np.array([in_tenant(state, tenant, name) for name in names])
    selected: Column = rows[is_inside[indices]]
    return selected


class Agent(NamedTuple):
    """An agent ID within a tenant: the subject of a per-agent limit."""

    agent_id: str
    tenant: str = ""

    def owns(self, state: State, agent_id: str, agent_type: str) -> bool:
        """Return whether work with these names is this agent's."""
        return agent_id == self.agent_id and in_tenant(state, self.tenant, agent_type)

    def owns_row(self, state: State, row: int) -> bool:
        """Return whether an allocation is this agent's."""
        get = state.allocations.get
        text = state.strings.text
        return self.owns(state, text(get(row, "agent")), text(get(row, "agent_type")))

    def select(self, state: State, rows: Column) -> Column:
        """Select the agent's allocations among some rows."""
        agents = state.allocations.table.columns["agent"][rows]
        return tenant_rows(state, self.tenant, rows[agents == state.strings.find(self.agent_id)])

    def bookings(self, state: State, column: int) -> BookingColumns:
        """Return the amounts of one kind in the agent's upcoming and open reservations."""
        booked = state.reservations.bookings_of(self.agent_id, column)
        if not self.tenant:
            return booked
        names = (state.quotas.names[row] for row in work.counted(booked.quota.tolist(), 2))
        is_own = np.array([in_tenant(state, self.tenant, name) for name in names], np.bool_)
        return BookingColumns(*(field[is_own] for field in booked))


def agent_of(state: State, record: TenantRecord) -> Agent:
    """Return the agent whose per-agent limits a request counts against."""
    tenant = current_tenant(state, record) if record.tenant else ""
    return Agent(record.agent_id, tenant)
