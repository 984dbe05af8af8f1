"""Tell whether a request keeps a smaller share than a rival after an advised release.

Anybody may make the release, in whole allocations, so the rival's team is assumed to lose the most
that it could. A release can also change which share ranks a request. Any doubt counts for the rival.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import contested, drf
from raftalloc.core.fairshare.hierarchy import is_group, ranking_path
from raftalloc.core.fairshare.ranking_resources import RankingResource
from raftalloc.core.fairshare.units import Units, has_own_share
from raftalloc.core.model.events import Queued
from raftalloc.core.model.records import Change
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.timeline import allocations_on
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.order.ranking_resources import supplies
from raftalloc.core.scheduler.order.requesters import ranking_key
from raftalloc.core.state.quotas.shares import is_less
from raftalloc.core.state.root import State


class ShareLead:
    """A pending request and a `FREE` change. Requires an order by ranking resources, and plain demands."""

    def __init__(self, state: State, queued: Queued, release: Change, may_grow: bool) -> None:
        """`may_grow` tells whether other work of the request's team could start first."""
        self._state = state
        self._queued = queued
        self._may_grow = may_grow
        self._amount = release.amount
        self._kind = state.kinds.column(release.kind)
        self._units = Units(self._kind, None)
        holders = allocations_on(state, state.fleet.row(release.subject))
        self._held = self._units.held_by_each(state, holders)
        self._quotas = state.allocations.table.columns["quota"][holders]
        self._basis = self._lasting_basis(queued)

    def is_kept_over(self, rival: Queued) -> bool:
        state = self._state
        basis = self._basis
        if basis is None or self._lasting_basis(rival) != basis:
            return False
        # The first level at which the teams differ decides.
        levels = zip(self._path(self._queued), self._path(rival), strict=False)
        sides = next(((own, other) for own, other in levels if own != other), None)
        if sides is None:
            return False
        own, other = sides
        if not isinstance(basis, int):
            (measure,) = basis
            own_share = measure.share(state, own)
        elif self._may_grow or contested.has_exemptions(state):
            return False
        else:
            # Both request the kind, so it is contested, and the rival's dominant share is at least this.
            measure = RankingResource(self._units, state.fleet.totals[self._kind])
            own_share = drf.quota_share(state, self._queued.agent_type)
        return is_less(own_share, measure.share(state, other, -self._largest_loss(other)))

    def _path(self, queued: Queued) -> list[int]:
        row = self._state.quotas.row(queued.agent_type)
        return list(ranking_path(self._state, row))[::-1] if row >= 0 else []

    def _largest_loss(self, side: int) -> int:
        work.spend(20 + len(self._quotas) // 10)
        owners = work.counted(np.unique(self._quotas).tolist(), 2)
        inside = [each for each in owners if self._state.quotas.in_subtree(each, side)]
        return self._largest_release(self._held[np.isin(self._quotas, inside)])

    def _largest_release(self, held: Column) -> int:
        """Bound what is freed by releasing allocations in any order, until they suffice."""
        before_last = min(int(held[held < self._amount].sum()), self._amount - 1)
        return before_last + int(held.max(initial=0))

    def _lasting_basis(self, queued: Queued) -> drf.Basis | None:
        """Return what ranks a request both before and after the release, or None if in doubt."""
        state = self._state
        demand = feasibility.compile_pending(state, queued)
        amounts = supplies.limited_amounts(state, demand)
        if self._kind not in amounts or queued.reservation_id or demand.spec.gpu_memory_mib:
            return None
        requested = (state.kinds.column(name) for name, _ in queued.demand)
        if any(kind != self._kind and has_own_share(state, kind) for kind in requested):
            return None
        chain = work.counted(state.quotas.chain(state.quotas.charged_row(queued.agent_type)), 10)
        limits = [each for row in chain for each in supplies.limits_of(state, row)]
        limits = [each for each in limits if each.kind in amounts]
        if not has_own_share(state, self._kind):
            is_grouped = any(is_group(state, row) for row in self._path(queued))
            return None if is_grouped or any(each.is_shared for each in limits) else drf.ANY_KIND
        _, basis = ranking_key(state, queued)
        if isinstance(basis, int) or len(basis) > 1 or basis[0].limit_row >= 0:
            return None
        return basis if self._stays_tight(basis[0], demand, limits) else None

    def _stays_tight(
        self, resource: RankingResource, demand: Demand, limits: list[supplies.Limit]
    ) -> bool:
        """Return whether a demand will fit its nodes and limits at least as often as its ranking resource."""
        state = self._state
        amounts = supplies.limited_amounts(state, demand)
        free = state.fleet.matrix.free[:, self._kind].clip(0)
        if (places := resource.units.places) is not None:
            free = free[places.reshape(len(free), -1).any(axis=1)]
        times = (int(free.sum()) + self._largest_release(self._held)) // amounts[self._kind]
        others: list[supplies.Supply] = [supplies.Headroom(each) for each in limits]
        if kinds := [kind for kind, _ in demand.node_parts if kind != self._kind]:
            others.append(supplies.Nodes(state, kinds, demand))
        for supply in others:
            supply.add_need(
                supplies.SupplyNeed(tuple(amounts[kind] for kind in supply.kinds), 1), 0
            )
        return all(supply.recount(state).item() >= times for supply in others)
