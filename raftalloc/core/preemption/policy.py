"""Decide whom a request may preempt: lower priorities, and quotas that borrow what it lacks.

Priority preemption needs a strictly lower grade. If reclaim is enabled, it must also leave other
quotas their nominal amounts, which they would otherwise take back. Likewise, from rules 6, a
higher subpriority does not preempt if `fair` reclaim, which ignores subpriorities, could undo it.

Reclaim compares the two sides of the quota tree in which the request and the victim lie. The
request counts as already charged.

- An owner, a side within its nominal quota, may preempt a borrower at any priority. Only as a last
  resort may that leave the borrower below its own nominal quota.
- If the reclaim setting is `fair`, a borrower may preempt equal or lower priorities if its share ends
  up no higher than the victim's. This is Kueue's LessThanOrEqualToFinalShare (keps/1714-fair-sharing).
  The same must hold for their shares of the request's ranking resources, by which the queue ranks them.

A side remains an owner if it also requests kinds of which it has no nominal quota, such as memory
beside its GPUs. The exception is a kind that the request lacks and another quota owns. Otherwise the
owner of the CPUs and the owner of the GPUs, each needing both, would preempt each other forever.
Three requests can do so in a ring, each lacking only what it owns. So from rules 6, a victim whose
preemptor has been preempted in turn counts as lacking all its kinds, until that one runs again.

`fairshare.borrowers` computes a side's share: its borrowing relative to its weight.

For example, two teams each have a nominal quota of 4 of the 8 CPUs, and one uses all 8. The other
team's request for 4 CPUs is an owner's, and reclaims them at any priority. A request for 6 would
make it a borrower itself, and would take the first team below its nominal quota, so it must wait.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare.borrowers import (
    BorrowerHeap,
    BorrowingOverlay,
    TreePath,
    TreePosition,
    common_prefix_length,
    is_fair_preemption,
)
from raftalloc.core.fairshare.ranking_resources import RankingResource
from raftalloc.core.fairshare.units import Units
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_RECLAIM, RECLAIM_FAIR
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.scheduling.grades import (
    GRADE_MIN,
    GRADES_PER_CLASS,
    preemptor_grade,
    victim_grade,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.preemption.capacity import Kinds
from raftalloc.core.preemption.eligibility import column, grade, grades
from raftalloc.core.quota.model_usage import Parts, unreserved_charges
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.core.state.quotas.shares import ZERO_SHARE, SharePath, compare_share_paths, is_less
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Mode:
    """The grounds for preemption in one attempt, in addition to plain reclaim if that is on.

    Attributes:
        below_nominal: An owner may take a borrower below that borrower's own nominal quota.
        by_priority: The request may preempt a lower grade.
    """

    below_nominal: bool = False
    by_priority: bool = False


def modes(state: State, queued: Queued) -> list[Mode]:
    """Return the modes to try, mildest first. Each includes those before it."""
    settings = state.queue.settings
    enabled = []
    if settings.reclaim != NO_RECLAIM:
        enabled += [Mode(), Mode(below_nominal=True)]
    if settings.preemption == LOWER_PRIORITY and preemptor_grade(queued) > GRADE_MIN:
        enabled.append(Mode(below_nominal=True, by_priority=True))
    return enabled


@dataclass(slots=True)
class _Loss:
    """The effect of preempting some victims on their side of the quota tree."""

    share_before: SharePath
    share_after: SharePath
    kinds_below_nominal: list[int]


class VictimPolicy:
    """The rules for some members of one request, given the victims chosen so far."""

    def __init__(
        self, state: State, queued: Queued, demand: Demand, members: int, mode: Mode
    ) -> None:
        self._state = state
        self._request_id = queued.request_id
        self._priority = queued.priority
        self._preemptor_id = queued.behind
        self._mode = mode
        self._grade = preemptor_grade(queued)
        self._quota = state.quotas.charged_row(queued.agent_type)
        self._kinds = [kind for kind in demand.totals(members) if kind not in state.kinds.sums]
        self._indivisible_demand = demand.totals(members if queued.gang else 1)
        self.reclaims = state.queue.settings.reclaim != NO_RECLAIM
        self._is_fair = state.queue.settings.reclaim == RECLAIM_FAIR
        # Two views of quota usage with the request charged. In `_initial`, its victims still run. In
        # `_current`, those chosen so far are gone. `borrowed` is negative below the nominal quota.
        self._initial = BorrowingOverlay(state)
        if self.reclaims:
            self._initial.apply_pending_preemptions(queued.request_id)
            self._initial.charge(self._quota, demand.totals(members).items(), +1)
        self._current = self._initial.fork()

    def candidates(self, rows: Column) -> Column:
        """Drop the allocations that `justify` would certainly refuse."""
        row_grades = grades(self._state, rows)
        if not self.reclaims:
            is_lower = row_grades < self._grade
            return rows if is_lower.all() else rows[is_lower]
        quotas = column(self._state, "quota")[rows]
        safe_grades = np.zeros(len(self._state.quotas.names), np.int64)
        distinct_quotas = np.flatnonzero(np.bincount(quotas)).tolist()
        for quota in work.counted(distinct_quotas):
            safe_grades[quota] = self._lowest_safe_grade(quota)
        return rows[row_grades < safe_grades[quotas]]

    def _lowest_safe_grade(self, quota: int) -> int:
        """Return the lowest grade that is safe from the request in a quota, or 0 if all are safe."""
        if quota != self._quota:
            side, path = self._sides(quota)
            borrowed = self._borrowed_kinds(path, self._kinds)
            # The scarce kinds are not known yet. Assuming none can only admit more candidates.
            if any(kind in borrowed for kind in self._owned_kinds(side, scarce=())):
                return np.iinfo(np.int64).max  # An owner may preempt any priority.
            own_share = self._initial.share(side)
            other_share = self._initial.share(path[0])
            if borrowed and self._is_fair and compare_share_paths(own_share, other_share) < 0:
                return (self._priority + 1) * GRADES_PER_CLASS  # Up to the request's own priority.
            if not borrowed and all(self._initial.load(quota, kind) for kind in self._kinds):
                # It borrows none of the requested kinds, so a loss of any would leave it below its
                # nominal quota, which not even a higher priority may do.
                return 0
        return self._grade if self._mode.by_priority else 0

    def may_inherit(self, victims: Column) -> bool:
        """Return whether the request may claim what is left over from others' victims.

        It may if it could have preempted one of them itself.
        """
        if len(self.candidates(victims)):
            return True
        if not self.reclaims:
            return False
        # These victims already count as ended, so their quotas may no longer appear to borrow, and
        # `candidates` drops them. It is therefore enough that the request is an owner.
        for quota in np.unique(column(self._state, "quota")[victims]).tolist():
            if quota != self._quota:
                side, _ = self._sides(quota)
                if self._owned_kinds(side, scarce=()):
                    return True
        return False

    def outranks(self, other: Queued) -> bool:
        """Return whether the request has a stronger right to capacity than a pending one."""
        if self._mode.by_priority and victim_grade(other.priority, other.terms) < self._grade:
            return True
        quota = self._state.quotas.charged_row(other.agent_type)
        if not self.reclaims or quota == self._quota:
            return False
        side, path = self._sides(quota)
        members = other.count if other.gang else 1
        amounts = self._state.kinds.columns(other.total(members))
        # An owner outranks a request that would have to borrow one of the owned kinds.
        return any(
            self._initial.borrowed(path[0], kind) + amounts.get(kind, 0) > 0
            for kind in self._owned_kinds(side, scarce=())
        )

    def in_order(self, rows: list[int]) -> Iterator[int]:
        """Yield candidates from the largest borrower first, or as given in the mode `by_priority`."""
        if self._mode.by_priority:
            yield from rows
            return
        heap = BorrowerHeap(self._current, column(self._state, "quota"), rows)
        for _, candidates in heap.quotas(self._current):
            yield candidates.popleft()

    def justify(self, victims: list[int], short: Kinds, scarce: Kinds) -> str | None:
        """Return the quota to reclaim from, "" to preempt by priority, or None to refuse.

        The victims belong to one request, so the first stands for all. `short` lists the kinds that
        they are to free, and a reclaim needs one of these to be borrowed. `scarce` lists all that the
        preemptor lacks, and decides whether it is an owner (`_owned_kinds`).
        """
        quota = self._state.allocations.get(victims[0], "quota")
        by_priority = self._mode.by_priority and grade(self._state, victims[0]) < self._grade
        if not self.reclaims or quota == self._quota:
            return "" if by_priority else None
        side, path = self._sides(quota)
        # A sum has no nominal quota, so a shortage of one is a shortage of the kinds in it.
        sums = self._state.kinds.sums
        summed = [kind for each in short for kind in sums.get(each, ())]
        short = self._with_models((*short, *summed))
        scarce = self._with_models((*scarce, *summed))
        parts = self._charged_parts(victims)
        contested = [kind for kind in dict(parts) if kind in self._kinds or kind in summed]
        borrowed = self._borrowed_kinds(path, [kind for kind in contested if kind in short])
        loss = self._measure_loss(quota, path, parts, contested)
        is_owner = any(kind in borrowed for kind in self._owned_kinds(side, scarce))
        if is_owner:
            may_reclaim = self._may_reclaim_as_owner(borrowed, loss)
        else:
            may_reclaim = bool(borrowed) and self._may_reclaim_as_borrower(side, victims[0], loss)
            may_reclaim = may_reclaim and not self._undoes_order(side, path[0], victims)
        if may_reclaim:
            borrower_row, _ = path[0]
            return self._state.quotas.names[borrower_row]
        # `Mode.below_nominal` is only for owners. Priority alone never takes another's nominal quota.
        if not by_priority or loss.kinds_below_nominal:
            return None
        return None if self._could_be_reclaimed_by(side, victims[0], loss) else ""

    def _with_models(self, kinds: Kinds) -> Kinds:
        """Add the request's model kinds to a shortage of GPUs, so that their owner may reclaim."""
        models = (kind for kind in self._kinds if kind in self._state.kinds.models)
        return (*kinds, *models) if GPU_COLUMN in kinds else kinds

    def _measure_loss(
        self, quota: int, path: TreePath, parts: list[tuple[int, int]], contested: list[int]
    ) -> _Loss:
        """Refund `parts` to the victims' quota for a moment, to see where that leaves their side."""
        victim_side = path[0]
        share_before = self._current.share(victim_side)
        self._current.charge(quota, parts, -1)
        share_after = self._current.share(victim_side)
        kinds_below_nominal = self._kinds_below_nominal(path, contested)
        self._current.charge(quota, parts, +1)
        return _Loss(share_before, share_after, kinds_below_nominal)

    def _may_reclaim_as_owner(self, borrowed: list[int], loss: _Loss) -> bool:
        """Return whether the loss is confined to what was borrowed, or the mode allows more."""
        keeps_nominal = not any(kind in loss.kinds_below_nominal for kind in borrowed)
        return keeps_nominal or self._mode.below_nominal

    def _may_reclaim_as_borrower(self, side: TreePosition, victim: int, loss: _Loss) -> bool:
        """Return whether `fair` reclaim lets the request's side preempt another borrower."""
        if not self._is_fair or loss.kinds_below_nominal:
            return False
        if self._state.allocations.get(victim, "priority") > self._priority:
            return False
        return is_fair_preemption(self._initial.share(side), loss.share_before, loss.share_after)

    def _undoes_order(self, side: TreePosition, other: TreePosition, victims: list[int]) -> bool:
        """Return whether a loss would leave the other side the smaller share of a ranking resource.

        The queue order would then give it those units again.
        """
        other_row, is_direct = other
        if not (is_direct or self._state.quotas.weights[other_row]):
            return False  # A zero-weight quota may borrow only uncontended capacity.
        for resource in self._ranking_resources:
            if lost := self._held_by(victims, resource.units):
                own_share = self._initial.share_of(resource, side)
                if is_less(self._current.share_of(resource, other, -lost), own_share):
                    return True
        return False

    def _held_by(self, victims: list[int], units: Units) -> int:
        if units.places is None:  # The kind of a limit may be a derived one.
            parts = self._charged_parts(victims)
            return sum(amount for kind, amount in parts if kind == units.kind)
        return sum(units.held_by(self._state, victim) for victim in victims)

    @cached_property
    def _ranking_resources(self) -> list[RankingResource]:
        return resource_index.awaited_by(self._state, self._request_id)

    def _could_be_reclaimed_by(self, side: TreePosition, victim: int, loss: _Loss) -> bool:
        """Return whether `fair` reclaim would let a requeued victim take from the request's side."""
        if not (self._is_fair and self._state.rules.reclaim_before_subpriority):
            return False
        if self._state.allocations.get(victim, "priority") < self._priority:
            return False
        reclaimed = self._current.fork()
        reclaimed.charge(self._quota, self._indivisible_demand.items(), -1)
        own_share = self._current.share(side)
        remaining_share = reclaimed.share(side)
        if compare_share_paths(remaining_share, (ZERO_SHARE,)) > 0:
            # The side borrows for other work too. Assume that the victim reclaims a very small job.
            remaining_share = own_share
        return is_fair_preemption(loss.share_before, own_share, remaining_share)

    def _charged_parts(self, victims: list[int]) -> list[tuple[int, int]]:
        """Return the `(kind, amount)` pairs for which victims are charged to their quota."""
        parts = []
        for victim in victims:
            if not self._state.is_uncharged(victim):
                parts += unreserved_charges(self._state, victim)
        return parts

    def release(self, victim: int, parts: Parts, sign: int) -> None:
        """Refund a victim's charge (`sign` +1) or undo that (-1)."""
        if self.reclaims:
            quota = self._state.allocations.get(victim, "quota")
            self._current.charge(quota, parts, -sign)

    def _sides(self, quota: int) -> tuple[TreePosition, TreePath]:
        """Return the request's side, and the path from another quota's side down to that quota.

        For a request in root/a/x and the quota root/b/y, that is a and (b, y).
        """
        own = self._initial.path(self._quota)
        other = self._initial.path(quota)
        split = common_prefix_length(own, other)
        return own[split], other[split:]

    def _borrowed_kinds(self, path: TreePath, kinds: list[int]) -> list[int]:
        """Select the kinds that are borrowed at every level of a path."""
        borrowed = self._current.borrowed
        return [kind for kind in kinds if all(borrowed(position, kind) > 0 for position in path)]

    def _kinds_below_nominal(self, path: TreePath, kinds: list[int]) -> list[int]:
        """Select the kinds whose usage is below the nominal quota at some level of a path."""
        borrowed = self._current.borrowed
        return [kind for kind in kinds if any(borrowed(position, kind) < 0 for position in path)]

    def _owned_kinds(self, side: TreePosition, scarce: Kinds) -> list[int]:
        """Return the kinds that the request may reclaim as their owner. A borrower has none."""
        nominal = self._state.quotas.lending.quota
        side_row, _ = side
        owned = []
        for kind in self._kinds:
            if self._initial.borrowed(side, kind) <= 0:
                owned.append(kind)
            elif nominal[side_row, kind]:
                return []  # The request exceeds its side's nominal quota.
            elif (kind in scarce or self._is_preemptor_requeued) and nominal[:, kind].any():
                return []  # It competes for a kind that only others own.
        return owned

    @cached_property
    def _is_preemptor_requeued(self) -> bool:
        """Whether the request is a victim of work that now waits as a victim itself."""
        if self._preemptor_id <= 0 or not self._state.rules.acyclic_reclaim:
            return False
        queue = self._state.queue
        fields = queue.columns.fields()
        work.spend(5 + len(fields.behind) // 100)
        victims = work.counted(fields.request_id[fields.behind > 0].tolist(), 1)
        return any(queue.requests[each].queued.again_of == self._preemptor_id for each in victims)
