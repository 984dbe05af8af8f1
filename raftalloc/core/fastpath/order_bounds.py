"""Queue order comparisons that hold throughout a run.

Under fair sharing every grant and release can change the order. However, DRF shares are monotonic in
usage at every level of the quota tree. If A's share after all of a run's grants is below B's after
all of its releases, then A ranks ahead of B throughout the run. There are no bounds for ranks by nominal
quota, nor for a run that changes which kinds are contested, or that `ranking_resource_guard` does not pass.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from dataclasses import replace
from functools import cached_property, cmp_to_key
from itertools import islice

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare import contested, counting, drf, nominal, team_turns
from raftalloc.core.fairshare.agents import newcomer_service, turn_in_type
from raftalloc.core.fastpath import ranking_resource_guard
from raftalloc.core.fastpath.agent_turns import WaitingHolders
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX
from raftalloc.core.scheduler.backfill import heads
from raftalloc.core.scheduler.order.classes import priority_class, slot_classes
from raftalloc.core.scheduler.order.requesters import distinct_requesters, ranking_key
from raftalloc.core.scheduler.order.rows import dense_ranks
from raftalloc.core.state.queue import order as queue_order
from raftalloc.core.state.queue.pending import OVERDUE
from raftalloc.core.state.quotas.shares import ShareCache, SharePath, compare_share_paths
from raftalloc.core.state.root import State

_SHARE_KEY = cmp_to_key(compare_share_paths)
_RANKS_PER_CLASS = 1 << 32
"""Exceeds every rank within a class, so that one integer can hold both."""
_BOUNDED_KEYS = (
    queue_order.by_subpriority,
    queue_order.by_nominal,
    queue_order.by_share,
    queue_order.by_agent_holdings,
    queue_order.by_last_service,
)
_IS_ORDER_BOUNDED = queue_order.KEYS == _BOUNDED_KEYS
"""Under any other order, only classes are compared, and the slow path decides the rest."""


class OrderBounds:
    """Conservative comparisons among a run's requests, by quota and priority, and pending ones."""

    def __init__(self, state: State, run: Run) -> None:
        self._state = state
        self._run = run
        self._kinds = [drf.ANY_KIND]
        if drf.rank_depends_on_kind(state):
            self._kinds = np.unique(run.inputs.kinds).tolist()

    def is_ahead(self, quota: int, priority: int, pending: Queued) -> bool:
        """Return whether a new request certainly outranks `pending`."""
        state = self._state
        new_class = self._new_class(priority)
        pending_class = self._pending_class(pending)
        if pending.behind or new_class != pending_class or not _IS_ORDER_BOUNDED:
            return not pending.behind and new_class > pending_class
        if new_class == OVERDUE or pending.terms.subpriority or not self._has_monotonic_shares:
            return False
        least = drf.share_levels(self._min_usage_state, ranking_key(state, pending))
        highest = self._new_shares(self._max_usage_state, quota)
        return all(compare_share_paths(share, least) < 0 for share in highest)

    def behind_all(self, others: list[Queued]) -> Callable[[int, int], bool]:
        """Return a test of whether a new request certainly ranks behind all of `others`.

        They are pending, and so win ties of both share and turn by arrival.
        """
        state = self._state
        if any(other.behind for other in others):
            return lambda _quota, _priority: False
        classes = list(map(self._pending_class, others))
        lowest = min(classes)
        rivals: dict[drf.Requester, list[Queued]] = {}
        for other, own_class in zip(others, classes, strict=True):
            if own_class == lowest:
                rivals.setdefault(ranking_key(state, other), []).append(other)
        has_team_turns = any(
            team_turns.turn_of(state, each) > team_turns.UNSERVED for each in rivals
        )
        has_subpriority = any(other.terms.subpriority for other in others)
        highest: list[tuple[SharePath, drf.Requester]] = []
        if self._has_monotonic_shares:
            highest = [(drf.share_levels(self._max_usage_state, each), each) for each in rivals]
            highest.sort(key=lambda pair: _SHARE_KEY(pair[0]), reverse=True)

        def is_behind(quota: int, priority: int) -> bool:
            new_class = self._new_class(priority)
            own = (state.quotas.names[quota], drf.ANY_KIND)
            if new_class != lowest or has_subpriority or not _IS_ORDER_BOUNDED:
                return new_class < lowest
            if new_class == OVERDUE or not state.queue.uses_shares():
                return True
            if nominal.ranks_by_nominal(state) or not self._loses_ties(quota, rivals.get(own, [])):
                return False
            if list(rivals) == [own]:
                return self._keeps_ranking_resources
            if not highest:
                return False
            rival = next(share for share, requester in highest if requester != own)
            least = self._new_shares(self._min_usage_state, quota)
            order = min(compare_share_paths(share, rival) for share in least)
            return order > 0 or (
                order == 0 and not has_team_turns and self._loses_ties(quota, others)
            )

        return is_behind

    def _loses_ties(self, quota: int, others: list[Queued]) -> bool:
        """Return whether no new request of a quota can have an earlier turn than any of `others`."""
        state = self._state
        if not state.queue.turns.waiting:
            return True
        holders = self._holders.agents
        services = [newcomer_service(state), *(each.served for each in holders.values())]
        earliest_turn = 0, min(services)
        numbers = self._holders.of_grants[self._run.inputs.quotas == quota]
        for other in others:
            agent = state.queue.requests[other.request_id].agent
            assert agent is not None, "every pending request has an agent while agents take turns"
            stays_ahead = (
                agent.number not in holders and turn_in_type(state, agent) <= earliest_turn
            )
            if not (stays_ahead or (numbers == agent.number).all()):
                return False
        return True

    def slots_within(
        self, depth: int, mask: Mask, always_counts: Callable[[int], bool]
    ) -> Iterator[int]:
        """Yield the buckets of a mask that may be among its first `depth` that backfill counts."""
        state = self._state
        buckets = self._state.queue.buckets
        slots = np.flatnonzero(mask)
        work.spend(100 + len(slots) // 10)
        if (
            state.queue.has_subpriorities()
            or nominal.ranks_by_nominal(state)
            or not _IS_ORDER_BOUNDED
            or not self._keeps_ranking_resources
        ):
            yield from slots.tolist()
            return
        ids = buckets.head[slots]
        classes = slot_classes(state)[slots]
        requesters = np.full(len(slots), -1)  # For the buckets whose rank ignores shares.
        distinct: list[drf.Requester] = []
        if state.queue.uses_shares():
            distinct, numbers = distinct_requesters(state, slots)
            requesters = np.where(classes < OVERDUE, numbers, -1)
        agents = buckets.agent[slots]
        tiers = self._rank_bounds(distinct, requesters) - classes * _RANKS_PER_CLASS
        earliest, latest = tiers * (len(slots) + 2) + self._turn_bounds(agents)
        in_order = np.lexsort((ids, latest))[: heads.BUCKET_SCAN_MAX].tolist()
        counted = (each for each in in_order if always_counts(slots.item(each)))
        found = np.arange(len(slots))
        for last in islice(counted, depth - 1, depth):
            found = np.flatnonzero(earliest - (ids <= ids[last]) < latest[last])
        # The buckets of one class, requester and agent keep their order, whatever its share does.
        counts: Counter[tuple[int, int, int]] = Counter()
        for each in work.counted(found[ids[found].argsort(kind="stable")].tolist(), 2):
            group = classes.item(each), requesters.item(each), agents.item(each)
            if counts[group] < depth:
                counts[group] += always_counts(slots.item(each))
                yield slots.item(each)

    def _turn_bounds(self, agents: Column) -> Column:
        """Return the lowest and highest rank by turn of each agent number, shape `(2, agents)`."""
        bounds = np.zeros((2, len(agents)), np.int64)
        if len(self._state.queue.turns.waiting) > 1 and len(agents):
            bounds[:] = 1 + dense_ranks(*self._state.queue.turns.table.take(agents, axis=1))
            bounds[:, np.isin(agents, list(self._holders.agents))] = [[0], [len(agents) + 1]]
        return bounds

    def _rank_bounds(self, distinct: list[drf.Requester], numbers: Column) -> Column:
        """Return the lowest and highest share rank of each requester, shape `(2, numbers)`."""
        state = self._state
        bounds = np.zeros((2, len(distinct) + 1), np.int64)  # The last is for -1.
        shares: list[tuple[SharePath, int | slice, int]] = []
        for number, requester in enumerate(work.counted(distinct, 20)):
            is_changed = drf.ranking_quota(state, requester[0]) in self._changed_quotas
            if not (is_changed or self.shifts_other_shares):
                shares.append((drf.share_levels(state, requester), slice(2), number))
            elif self._has_monotonic_shares:
                shares.append((drf.share_levels(self._min_usage_state, requester), 0, number))
                shares.append((drf.share_levels(self._max_usage_state, requester), 1, number))
            else:
                bounds[:, number] = -1, 2 * len(distinct)
        turns = [team_turns.turn_of(state, requester) for requester in distinct]
        keys = [(_SHARE_KEY(share), turns[number]) for share, _, number in shares]
        rank = -1
        previous = None
        for index in sorted(range(len(keys)), key=keys.__getitem__):
            rank += keys[index] != previous
            previous = keys[index]
            _, side, number = shares[index]
            bounds[side, number] = rank
        found: Column = bounds[:, numbers]
        return found

    def _new_class(self, priority: int) -> int:
        return priority_class(self._state, priority, None)

    def _pending_class(self, queued: Queued) -> int:
        pending = self._state.queue.requests[queued.request_id]
        return priority_class(self._state, queued.priority, pending)

    def _new_shares(self, state: State, quota: int) -> Iterable[SharePath]:
        """Return a new request's share for each kind that may be its dominant one."""
        return (drf.share_levels(state, (state.quotas.names[quota], kind)) for kind in self._kinds)

    @cached_property
    def _has_monotonic_shares(self) -> bool:
        """Whether the order uses shares that are monotonic in usage, unlike historical ones."""
        queue = self._state.queue
        return (
            queue.uses_shares()
            and not queue.uses_fair_tree()
            and not self._state.quotas.history.enabled
            and not nominal.ranks_by_nominal(self._state)
            and not self._may_overflow
            and not self.shifts_other_shares
        )

    @cached_property
    def shifts_other_shares(self) -> bool:
        """Whether the run may change the share of a quota whose usage it does not change."""
        if not counting.of(self._state).DEPENDS_ON_OTHERS:
            return False
        if (
            self._may_overflow
            or self._releases_in_foreign_pool
            or not self._keeps_ranking_resources
        ):
            return True
        states = self._min_usage_state, self._state, self._max_usage_state
        fewest, current, most = map(contested.sole_users, states)
        return any(contested.changes_shares(self._state, current, each) for each in (fewest, most))

    @cached_property
    def _keeps_ranking_resources(self) -> bool:
        """Whether pending requests keep their ranking resources, and new ones have none."""
        return ranking_resource_guard.check(self._state, self._run).holds

    @cached_property
    def _may_overflow(self) -> bool:
        """Whether the sum of the amounts, which are still unchecked, could overflow int64."""
        total: int = sum(self._run.inputs.amounts.tolist())
        return total > FLEET_AMOUNT_MAX

    @cached_property
    def _releases_in_foreign_pool(self) -> bool:
        """Whether the run may end work that was in a pool before it was dedicated to another quota."""
        state = self._state
        if not (state.pools.by_tenant and len(self._released_rows)):
            return False
        rows, _, _, suppliers, _ = state.allocations.all_parts(self._released_rows)
        quotas = state.allocations.table.columns["quota"][rows].astype(np.int64)
        for key in work.counted(np.unique(quotas << 32 | suppliers).tolist(), 2):
            owners = contested.pool_owners(state, key & 0xFFFFFFFF)
            if owners and not state.quotas.in_subtree(key >> 32, owners[0]):
                return True
        return False

    @cached_property
    def _holders(self) -> WaitingHolders:
        return WaitingHolders.of_run(self._state, self._run)

    @cached_property
    def _released_rows(self) -> Column:
        """The allocation rows that the run may release. Clients may send a release twice."""
        ids = self._run.inputs.allocation_ids
        rows = np.unique(self._state.allocations.find_rows(ids)) if len(ids) else ids
        return rows[rows >= 0]

    @cached_property
    def _changed_quotas(self) -> dict[int, None]:
        """The quota rows whose usage the run may change."""
        released = self._state.allocations.table.columns["quota"][self._released_rows]
        leaves = dict.fromkeys(self._run.inputs.quotas.tolist() + released.tolist())
        return {row: None for leaf in leaves for row in self._state.quotas.chain(leaf)}

    @cached_property
    def _max_usage_state(self) -> State:
        """The state with all of the run's grants charged."""
        inputs = self._run.inputs
        quotas = np.repeat(inputs.quotas, np.diff(inputs.starts))
        return _with_usage(self._state, quotas, inputs.kinds, inputs.amounts)

    @cached_property
    def _min_usage_state(self) -> State:
        """The state with all of the run's releases applied."""
        if not len(self._released_rows):
            return self._state
        allocations = self._state.allocations
        rows, kinds, amounts, _, _ = allocations.all_parts(self._released_rows)
        return _with_usage(self._state, allocations.table.columns["quota"][rows], kinds, -amounts)


def _with_usage(state: State, quotas: Column, kinds: Column, amounts: Column) -> State:
    """Return a shallow copy with signed amounts charged. It is valid only for computing shares."""
    used = state.quotas.used.copy()
    parents = np.asarray(state.quotas.parents)
    while len(quotas):
        np.add.at(used, (quotas, kinds), amounts)
        has_parent = parents[quotas] >= 0
        quotas = parents[quotas[has_parent]]
        kinds = kinds[has_parent]
        amounts = amounts[has_parent]
    hypothetical = copy(state)
    hypothetical.quotas, hypothetical.caches = (
        copy(state.quotas),
        replace(state.caches, shares=ShareCache()),
    )
    hypothetical.quotas.used = used
    return hypothetical
