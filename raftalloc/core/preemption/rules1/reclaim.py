"""Preempt borrowers to return lent quota to its owner or to even out borrowing.

A pending request may preempt other quotas that borrow a kind it lacks. The two sides are compared
where their paths in the quota tree diverge, with the request already charged. By reclaim setting:

- `own` or `fair`: an owner, a side within its nominal quota for every requested kind, may preempt
  any priority.
- `fair` only: any other side may preempt equal or lower priorities. Its share must be below the
  victim's share before, and at most that share afterwards unless the victim's weight is 0.

Victims come from the highest share first, then by lowest priority and youngest. Their side must not
fall below its nominal quota. Only an owner, as a last resort, may take a final victim larger than
the borrowed amount. Unneeded victims are then dropped.

This is Kueue's fair preemption (keps/1714-fair-sharing) with the LessThanOrEqualToFinalShare
strategy. See also docs/concepts/quotas.md.

The search first frees capacity for each member, comparing the `ROWS_MAX` nodes or providers with the
smallest shortfall by the cost rules of `priority`. It then frees any quota still needed.

`fairshare.borrowers` computes a side's share. A `row` on its own is a fleet row. Candidates and
victims are rows of the allocation table.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.borrowers import (
    BorrowerHeap,
    BorrowingOverlay,
    TreePath,
    TreePosition,
    common_prefix_length,
    is_fair_preemption,
)
from raftalloc.core.model.commands import RECLAIM_FAIR
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import fits_devices
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.pressure import accepting_nodes
from raftalloc.core.preemption.eligibility import hourly_victim_counts, is_old_enough
from raftalloc.core.preemption.rules1.priority import (
    GANG_MAX,
    PreemptionPlan,
    release_victim,
    uncommitted_rows,
)
from raftalloc.core.preemption.victims import Cost
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_charge,
    compile_request,
    end_time_ms,
    known_options,
    try_start,
)
from raftalloc.core.state.root import State

ROWS_MAX = 64
"""Maximum nodes or providers compared for each member."""

Parts = Sequence[tuple[int, int]]
"""`(column, amount)` pairs."""
Kinds = tuple[int, ...]
"""Resource columns."""


def find_plan(state: State, queued: Queued) -> PreemptionPlan | None:
    """Plan a reclaim for a request.

    Return None if it already fits, a rule other than borrowing blocks it, or no victims suffice.
    """
    demand = compile_request(state, queued)
    assert isinstance(demand, Demand), "a pending request has an unknown resource kind"
    members = queued.count if queued.gang else 1
    if members > GANG_MAX or queued.terms.has_topology_rules:
        return None
    if not isinstance(try_start(state, queued, demand), Blocked):
        return None
    candidates = _candidates(state, queued)
    if not len(candidates):
        return None
    for option, option_demand in known_options(state, queued):
        charge = build_charge(state, option, option_demand, members, end_time_ms(state, option))
        shortfalls = checks.find_shortfalls(state, charge)
        if any(shortfall.rule != checks.BORROWING for shortfall in shortfalls):
            continue
        # Taking a borrower below its nominal quota is the last resort.
        for keep_nominal in (True, False):
            search = _ReclaimSearch(
                state, option, option_demand, members, candidates, keep_nominal=keep_nominal
            )
            plan = search.plan()
            if plan is not None:
                return plan
    return None


def _candidates(state: State, queued: Queued) -> Column:
    """Return other quotas' preemptible allocation rows, lowest priority and youngest first."""
    table = state.allocations.table
    columns = {name: column[: table.high_water] for name, column in table.columns.items()}
    own_quota = state.quotas.charged_row(queued.agent_type)
    # The exemptions are those of `priority._candidates`, except that any priority qualifies, and so
    # does an allocation without a node.
    eligible = (columns["id"] > 0) & (columns["quota"] != own_quota)
    eligible &= (columns["protected"] == 0) & (columns["reservation_id"] == 0)
    eligible &= (columns["preempt_ms"] == 0) & (columns["preemptor"] == 0)
    eligible &= columns["replacement"] == 0
    eligible &= is_old_enough(state)
    rows = np.flatnonzero(eligible)
    keys = (-columns["id"][rows], -columns["granted_ms"][rows], columns["priority"][rows])
    ordered: Column = rows[np.lexsort(keys)]
    return ordered


@dataclass(slots=True)
class _Selection:
    """The victims chosen so far. Each row is tried on a fork, and only the best fork is kept.

    Attributes:
        borrowing: Quota usage with the request charged and the victims refunded.
        victim_counts: This hour's victims by agent type, including these.
        victim_quotas: For each victim, the quota row of its side.
    """

    borrowing: BorrowingOverlay
    victim_counts: dict[str, int]
    victim_quotas: dict[int, int] = field(default_factory=dict)

    def fork(self) -> _Selection:
        return _Selection(self.borrowing.fork(), dict(self.victim_counts), dict(self.victim_quotas))


class _RowOption(NamedTuple):
    """The victims that make room on one row, and the selection that includes them."""

    cost: Cost
    selection: _Selection
    victims: list[int]


class _ReclaimSearch:
    """The search for one request. `keep_nominal` keeps victims' nominal quota intact."""

    def __init__(
        self,
        state: State,
        queued: Queued,
        demand: Demand,
        members: int,
        candidates: Column,
        *,
        keep_nominal: bool,
    ) -> None:
        self._state = state
        self._queued = queued
        self._demand = demand
        self._members = members
        self._keep_nominal = keep_nominal
        self._candidates = candidates
        # Each candidate's position in victim order. Iteration follows that order too.
        self._ranks = {row: rank for rank, row in enumerate(candidates.tolist())}
        self._quota = state.quotas.charged_row(queued.agent_type)
        self._requested_totals = [(column, amount * members) for column, amount in demand.parts]
        self._capacity = FreeCapacity(state).copy()
        self._capacity.planned_starts = state.planned_starts
        self._selection = _Selection(BorrowingOverlay(state), hourly_victim_counts(state))
        self._selection.borrowing.apply_pending_preemptions(queued.request_id)
        self._selection.borrowing.charge(self._quota, self._requested_totals, +1)

    def plan(self) -> PreemptionPlan | None:
        """Return victims and placements for all members, or None."""
        placements = []
        for _ in range(self._members):
            placement = self._place()
            if placement is None:
                return None
            self._capacity.take(self._demand, placement)
            placements.append(placement)
        if not self._free_quota():
            return None
        names = self._state.quotas.names
        victim_quotas = self._selection.victim_quotas
        if not victim_quotas:
            return None
        quota_names = {row: names[quota] for row, quota in victim_quotas.items()}
        return PreemptionPlan(self._queued, placements, list(victim_quotas), quota_names)

    # Freeing capacity

    def _place(self) -> Placement | None:
        """Place the next member, selecting victims if necessary."""
        state = self._state
        capacity = self._capacity
        demand = self._demand
        placement = place(state, capacity, demand, end_ms=0)
        if placement is not None:
            return placement
        # Free the providers first, and then a node if the member still does not fit.
        ready = state.fleet.is_ready & uncommitted_rows(state)
        providers = ready & ~state.fleet.is_node
        for column, amount in demand.provider_parts:
            has_free = (providers & (capacity.free[:, column] >= amount)).any()
            if not has_free and not self._free_row(providers, ((column, amount),)):
                return None
        placement = place(state, capacity, demand, end_ms=0)
        if placement is not None or not demand.node_parts:
            return placement
        freed = self._free_row(accepting_nodes(state, demand) & ready, demand.node_parts)
        return place(state, capacity, demand, end_ms=0) if freed else None

    def _free_row(self, eligible: Mask, parts: Parts) -> bool:
        """Free `parts` on the cheapest row and return whether that was possible."""
        best: _RowOption | None = None
        for row in self._candidate_rows(eligible, parts):
            option = self._select_on_row(row, parts)
            if option is not None and (best is None or option.cost < best.cost):
                best = option
        if best is None:
            return False
        self._selection = best.selection
        for victim in best.victims:
            release_victim(self._state, self._capacity, victim)
        return True

    def _candidate_rows(self, eligible: Mask, parts: Parts) -> list[int]:
        """Return rows that would fit if their candidates ended, smallest shortfall first."""
        columns = self._state.allocations.table.columns
        candidates = self._candidates
        kinds = columns["kinds"][candidates]
        suppliers = columns["suppliers"][candidates]
        amounts = columns["amounts"][candidates]
        shortfall = np.zeros(len(eligible), np.int64)
        for column, amount in parts:
            free = self._capacity.free[:, column]
            releasable = np.zeros(len(eligible), np.int64)
            held = (kinds == column) & (amounts > 0)
            np.add.at(releasable, suppliers[held], amounts[held])
            eligible = eligible & (free + releasable >= amount)
            # Amounts of different kinds are compared as they are, without scaling.
            shortfall = np.maximum(shortfall, amount - free)
        rows = np.flatnonzero(eligible)
        order = np.lexsort((self._state.fleet.serial[rows], shortfall[rows]))
        closest: list[int] = rows[order][:ROWS_MAX].tolist()
        return closest

    def _select_on_row(self, row: int, parts: Parts) -> _RowOption | None:
        """Select a minimal set of victims that frees `parts` on one row."""
        on_row = self._state.allocations.supplier_index.rows(row)
        rows = [
            candidate
            for candidate in on_row
            if candidate in self._ranks and candidate not in self._selection.victim_quotas
        ]
        rows.sort(key=self._ranks.__getitem__)
        selection = self._selection.fork()
        victims = []
        shortfall = _RowShortfall(self._state, self._capacity, self._demand, row, parts)
        for victim in self._select_victims(selection, rows, shortfall.missing_kinds):
            victims.append(victim)
            shortfall.change(victim, +1)
        # No victims means that capacity is not the blocker.
        if shortfall.missing_kinds() or not victims:
            return None
        # The last victim is certainly needed. Try to spare the others, last chosen first.
        for victim in reversed(victims[:-1]):
            shortfall.change(victim, -1)
            if shortfall.missing_kinds():
                shortfall.change(victim, +1)
            else:
                victims.remove(victim)
                self._deselect(selection, victim)
        return _RowOption(self._cost(row, victims), selection, victims)

    def _cost(self, row: int, victims: Sequence[int]) -> Cost:
        """Rank a victim set by the rules in `priority`. Lower is better."""
        get = self._state.allocations.get
        highest = max(get(victim, "priority") for victim in victims)
        started = [
            get(victim, "granted_ms") for victim in victims if get(victim, "priority") == highest
        ]
        total = sum(get(victim, "priority") for victim in victims)
        serial = int(self._state.fleet.serial[row])
        return Cost(highest, len(victims), total, -min(started), serial)

    # Freeing quota

    def _free_quota(self) -> bool:
        """Add victims until the borrowing rules allow the request; return whether they do."""
        victims: list[int] = []
        while (blocked := self._borrowing_blocker()) is not None:
            kind, limiting_row = blocked
            rows = [
                candidate
                for candidate in self._ranks
                if self._is_unselected_under(candidate, limiting_row)
            ]
            missing_kinds = partial(self._kinds_blocked_at, kind, limiting_row)
            selected = list(self._select_victims(self._selection, rows, missing_kinds))
            if not selected:
                return False
            victims += selected
        self._spare_unneeded_for_quota(victims)
        return True

    def _spare_unneeded_for_quota(self, victims: list[int]) -> None:
        """Try to spare all but the last victim, in reverse order of choice."""
        for victim in reversed(victims[:-1]):
            borrower_row = self._selection.victim_quotas[victim]
            self._deselect(self._selection, victim)
            if self._borrowing_blocker() is not None:
                self._select(self._selection, victim, borrower_row)

    def _is_unselected_under(self, victim: int, limiting_row: int) -> bool:
        """Return whether a candidate is still available and in the limiting quota's subtree."""
        if victim in self._selection.victim_quotas:
            return False
        quota = self._state.allocations.get(victim, "quota")
        return self._state.quotas.in_subtree(quota, limiting_row)

    def _kinds_blocked_at(self, kind: int, limiting_row: int) -> Kinds:
        """Return `(kind,)` for as long as this remains the first borrowing blocker, and then `()`."""
        return (kind,) if self._borrowing_blocker() == (kind, limiting_row) else ()

    def _borrowing_blocker(self) -> tuple[int, int] | None:
        """Return `(kind, limiting quota row)` for the first kind without enough headroom."""
        borrowing = self._selection.borrowing
        until_ms = end_time_ms(self._state, self._queued)
        # Undo two of the overlay's changes for this check, or they would count twice: the request,
        # which is compared with the headroom, and other preemptions, which `headroom` adds itself.
        borrowing.charge(self._quota, self._requested_totals, -1)
        borrowing.apply_pending_preemptions(self._queued.request_id, -1)
        blocker = None
        for kind, amount in self._requested_totals:
            headroom = borrowing.headroom(self._quota, kind, until_ms, self._queued.request_id)
            if headroom.amount < amount:
                blocker = kind, headroom.row
                break
        borrowing.apply_pending_preemptions(self._queued.request_id)
        borrowing.charge(self._quota, self._requested_totals, +1)
        return blocker

    # Victim selection

    def _select_victims(
        self, selection: _Selection, rows: Sequence[int], missing_kinds: Callable[[], Kinds]
    ) -> Iterator[int]:
        """Select and yield victims until `missing_kinds()` is empty."""
        if not (kinds := missing_kinds()):
            return
        borrowers = BorrowerHeap(
            selection.borrowing, self._state.allocations.table.columns["quota"], rows
        )
        for quota, candidates in borrowers.quotas(selection.borrowing):
            while candidates:
                victim = candidates.popleft()
                if self._try_select(selection, quota, victim, kinds):
                    yield victim
                    if not (kinds := missing_kinds()):
                        return
                    break  # This quota's share has fallen, so ask for the top borrower again.

    def _try_select(
        self, selection: _Selection, quota: int, victim: int, missing_kinds: Kinds
    ) -> bool:
        """Select a candidate if the reclaim rules allow it, and return whether they did."""
        borrowing = selection.borrowing
        requester_path = borrowing.path(self._quota)
        victim_path = borrowing.path(quota)
        split = common_prefix_length(requester_path, victim_path)
        # For a request in root/a/x and a victim in root/b/y, the sides are a and b, and the victim's
        # branch is (b, y). `borrowed` is usage minus nominal quota, so it can be negative.
        victim_branch = victim_path[split:]
        borrowed_kinds = self._borrowed_kinds(borrowing, victim, victim_branch, missing_kinds)
        if not borrowed_kinds or not self._within_hourly_cap(selection, victim):
            return False
        requester_side = requester_path[split]
        victim_side = victim_path[split]
        is_owner = self._is_owner(borrowing, requester_side)
        if not is_owner and not self._may_preempt_as_borrower(victim):
            return False
        # Select the victim on trial, to see where that leaves its side.
        share_before = borrowing.share(victim_side)
        borrower_row, _ = victim_side
        self._select(selection, victim, borrower_row)
        below_nominal = any(
            borrowing.borrowed(position, kind) < 0
            for position in victim_branch
            for kind in borrowed_kinds
        )
        if is_owner:
            allowed = not (below_nominal and self._keep_nominal)
        else:
            own_share = borrowing.share(requester_side)
            share_after = borrowing.share(victim_side)
            allowed = not below_nominal and is_fair_preemption(own_share, share_before, share_after)
        if not allowed:
            self._deselect(selection, victim)
        return allowed

    def _borrowed_kinds(
        self, borrowing: BorrowingOverlay, victim: int, branch: TreePath, missing_kinds: Kinds
    ) -> list[int]:
        """Return the missing kinds that a victim holds and that every level of its branch borrows."""
        parts = self._state.allocations.parts(victim)
        held = [kind for kind, _, _ in parts if kind in missing_kinds]
        return [
            kind
            for kind in held
            if all(borrowing.borrowed(position, kind) > 0 for position in branch)
        ]

    def _is_owner(self, borrowing: BorrowingOverlay, side: TreePosition) -> bool:
        """Return whether the request's side is within its nominal quota for every requested kind."""
        return all(borrowing.borrowed(side, kind) <= 0 for kind, _ in self._requested_totals)

    def _may_preempt_as_borrower(self, victim: int) -> bool:
        """Return whether the mode and priorities let a borrower preempt this victim."""
        is_fair = self._state.queue.settings.reclaim == RECLAIM_FAIR
        return is_fair and self._state.allocations.get(victim, "priority") <= self._queued.priority

    def _within_hourly_cap(self, selection: _Selection, victim: int) -> bool:
        hourly_cap = self._state.queue.settings.per_hour
        if not hourly_cap:
            return True
        return selection.victim_counts.get(self._agent_type(victim), 0) < hourly_cap

    def _agent_type(self, victim: int) -> str:
        return self._state.strings.text(self._state.allocations.get(victim, "agent_type"))

    def _select(self, selection: _Selection, victim: int, borrower_row: int) -> None:
        selection.victim_quotas[victim] = borrower_row
        self._update_usage(selection, victim, -1)

    def _deselect(self, selection: _Selection, victim: int) -> None:
        del selection.victim_quotas[victim]
        self._update_usage(selection, victim, +1)

    def _update_usage(self, selection: _Selection, victim: int, sign: int) -> None:
        """Remove a victim's charge and count it against the hourly cap (`sign` -1), or undo that (+1)."""
        allocations = self._state.allocations
        parts = [(kind, amount) for kind, amount, _ in allocations.parts(victim)]
        selection.borrowing.charge(allocations.get(victim, "quota"), parts, sign)
        name = self._agent_type(victim)
        selection.victim_counts[name] = selection.victim_counts.get(name, 0) - sign


class _RowShortfall:
    """Tracks the resources that a row lacks for one member as victims are selected."""

    def __init__(
        self, state: State, capacity: FreeCapacity, demand: Demand, row: int, parts: Parts
    ) -> None:
        self._state = state
        self._demand = demand
        self._row = row
        self._parts = parts
        self._free = capacity.free[row].copy()
        self._devices = capacity.device_free[row].copy()
        self._gpu = demand.gpu if state.fleet.is_node[row] else 0

    def missing_kinds(self) -> Kinds:
        missing_kinds = tuple(
            column for column, amount in self._parts if self._free[column] < amount
        )
        # The GPU total can suffice while no suitable devices have enough free.
        if self._gpu and not missing_kinds:
            models = self._state.fleet.model_mask(self._demand.models)[self._row : self._row + 1]
            if not fits_devices(self._devices[None, :], models, self._gpu)[0]:
                missing_kinds = (self._state.kinds.column("gpu"),)
        return missing_kinds

    def change(self, victim: int, sign: int) -> None:
        """Release a victim's resources (`sign` +1) or undo the release (-1)."""
        allocations = self._state.allocations
        for kind, amount, supplier in allocations.parts(victim):
            if supplier == self._row:
                self._free[kind] += sign * amount
        if allocations.get(victim, "node") == self._row:
            for device in allocations.devices(victim):
                self._devices[device] += sign * allocations.get(victim, "device_amount")
