"""Decide which allocations, quotas, pools and nodes one caller may see."""

from functools import cached_property

import numpy as np

from raftalloc.core.access.owners import Owner, event_owner, find_current_owner
from raftalloc.core.access.scope import Scope
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state.quotas.tenancy import path_at
from raftalloc.core.state.root import State


class TenantView:
    """A scope applied to a state. It caches, so use a new one after the state has changed.

    Work is visible if it is charged to one of the scope's subtrees, lies in one of its pools, or
    belongs to the caller. Nodes are shared and visible, unless their pool is dedicated to others.
    With `index`, a quota is visible if it was in a subtree just before or after that log entry.
    """

    def __init__(self, state: State, scope: Scope, principal: str, index: int = 0) -> None:
        self.index = index
        self.state = state
        self.scope = scope
        self.principal = principal
        self._covered: dict[str, bool] = {}

    def renewed(self) -> TenantView:
        """Return the same view without its caches, for use after the state has changed."""
        return TenantView(self.state, self.scope, self.principal, self.index)

    def sees_quota(self, name: str) -> bool:
        if name not in self._covered:
            self._covered[name] = self._covers(name)
        return self._covered[name]

    def _covers(self, name: str) -> bool:
        if self.scope.is_cluster_wide or not self.index:
            return self.scope.covers(self.state, name)
        paths = (path_at(self.state, name, index) for index in (self.index, self.index - 1))
        return any(self.scope.find_root(path[::-1]) for path in paths)

    def knows_quota(self, name: str) -> bool:
        """Return whether a quota is visible, or limits a visible one as its ancestor."""
        return self.sees_quota(name) or any(
            name in self.state.tenant_names(own) for own in self.scope.quotas
        )

    def hidden_ancestors(self) -> list[str]:
        """Return the quotas above the scope's subtrees."""
        names = (name for own in self.scope.quotas for name in self.state.tenant_names(own))
        return [name for name in names if not self.sees_quota(name)]

    def sees_owner(self, owner: Owner | None) -> bool:
        return self.scope.is_cluster_wide or (
            owner is not None
            and (
                owner.principal == self.principal
                or self.sees_quota(owner.agent_type)
                or (bool(self.scope.pools) and owner.pool(self.state) in self.scope.pools)
            )
        )

    def sees_id(self, subject_id: int) -> bool:
        """Return whether an allocation, request or reservation is visible and has not ended."""
        return self.sees_owner(find_current_owner(self.state, subject_id))

    def sees_request(self, queued: Queued) -> bool:
        return self.sees_owner(event_owner(queued))

    def sees_pool(self, name: str) -> bool:
        if self.scope.is_cluster_wide or name in self.scope.pools:
            return True
        pool = self.state.pools.by_name.get(name)
        tenants = pool.dedicated_to if pool else ()
        return bool(self.scope.quotas) and (not tenants or any(map(self.knows_quota, tenants)))

    def sees_node(self, node_id: str) -> bool:
        """Return whether a node is visible. An unknown one is, only if every pool is."""
        row = self.state.fleet.row(node_id)
        pools = (self.state.fleet.pool(row),) if row >= 0 else ("", *self.state.pools.by_name)
        return all(map(self.sees_pool, pools))

    def sees_limit(self, scope: str) -> bool:
        """Return whether a rate limit is visible. An agent's limit belongs to no tenant."""
        if quota := throttle.quota_of(scope):
            return self.knows_quota(quota)
        if scope.startswith(throttle.ALLOCATION_PREFIX):
            return self.sees_id(int(scope.removeprefix(throttle.ALLOCATION_PREFIX)))
        return self.scope.is_cluster_wide or not scope.startswith(throttle.AGENT_PREFIX)

    def sees_circuit(self, circuit: throttle.Circuit) -> bool:
        """Return whether a stop of these calls concerns the caller."""
        if circuit.agent:
            return self.sees_quota(circuit.quota)
        return not circuit.quota or self.knows_quota(circuit.quota)

    def allocation_mask(self, rows: Column | slice) -> Mask:
        """Return which of these rows of the allocation table are visible."""
        columns = self.state.allocations.table.columns
        mask: Mask = np.isin(columns["quota"][rows], self._quota_rows)
        mask |= columns["principal"][rows] == self.state.strings.find(self.principal)
        for pool in self.scope.pools:
            mask |= np.isin(columns["node"][rows], list(self.state.fleet.members(pool)))
        return mask

    @cached_property
    def _quota_rows(self) -> list[int]:
        rows = map(self.state.quotas.row, self.scope.quota_names(self.state))
        return [row for row in rows if row >= 0]
