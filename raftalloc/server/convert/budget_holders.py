"""Find the allocations and reservations that hold the largest parts of a budget's commitment.

An account keeps only totals. So the allocations are ranked by an estimate that is computed on whole
columns, and the core's own rule then gives the amounts of the first few.
"""

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.owners import find_current_owner
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO
from raftalloc.core.model.quotas.periods import COST, LIFETIME, ROLLING, rate_period_ms
from raftalloc.core.model.quotas.quota_spec import NO_WORKFLOW, SECOND_MS
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.quota import commitments, price_rises, spending, window_costs
from raftalloc.core.state.quotas.commitments import Commitments
from raftalloc.core.state.quotas.rises import Rise, create_rises

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.core.columnar.columns import Column, Mask
    from raftalloc.core.state.allocations.table import ColumnName
    from raftalloc.core.state.quotas.accounts import Account
    from raftalloc.core.state.root import State

    Floats = NDArray[np.float64]

HOLDERS_LISTED_MAX: Final = 10
_CANDIDATES_MAX: Final = 30
"""More than are listed, because the estimate ignores when a scheduled price begins."""


class Holder(NamedTuple):
    """An allocation or a reservation, and the unit-seconds of a budget that it has committed."""

    allocation_id: int
    agent_id: str
    workflow_id: str
    committed: int
    ends_ms: int
    reservation_id: int = 0


class BudgetHolders:
    """The allocations and windows with an end in one quota's subtree. Use a new one after the state has changed."""

    def __init__(self, state: State, quota: int, view: TenantView | None, now_ms: int) -> None:
        self._state = state
        self._view = view
        self._now_ms = now_ms
        self._rows = state.charged_rows(commitments.timed_allocations(state, (quota,)))
        self._quota = quota
        self._by_kind: dict[tuple[str, bool], tuple[Floats, Column]] = {}

    def largest(self, owner: int, account: Account, workflow: str = "") -> tuple[list[Holder], int]:
        """Return the largest holders of a budget of the quota or of an ancestor, and how many more there are."""
        holders, count = self._largest_allocations(owner, account, workflow)
        windows = self._windows(account) if account.pays_for_windows else []
        holders += windows
        holders.sort(key=lambda each: (-each.committed, each.allocation_id or each.reservation_id))
        listed = list(islice(filter(self._is_visible, holders), HOLDERS_LISTED_MAX))
        return listed, count + len(windows) - len(listed)

    def _largest_allocations(
        self, owner: int, account: Account, workflow: str
    ) -> tuple[list[Holder], int]:
        """Return the candidates, and the number of allocations that have committed anything."""
        if not (account.commitments and len(self._rows)):
            return [], 0
        estimates = self._estimate(account)
        if workflow:
            estimates *= self._spends(owner, workflow)
        (holding,) = (estimates > 0).nonzero()
        count = len(holding)
        if count > _CANDIDATES_MAX:
            holding = holding[np.argpartition(-estimates[holding], _CANDIDATES_MAX)]
        candidates = work.counted(self._rows[holding[:_CANDIDATES_MAX]].tolist(), 40)
        return [self._describe(row, account) for row in candidates], count

    def _windows(self, account: Account) -> list[Holder]:
        """Return a holder for each window, with all its nodes."""
        state = self._state
        totals: Counter[int] = Counter()
        for _, reservation in work.counted(window_costs.paid_by(state, (self._quota,)), 30):
            totals[reservation.group_id] += self._committed(
                account, *window_costs.window_cost(state, reservation)
            )
        holders = []
        for group_id, total in totals.items():
            booking = state.reservations.groups[group_id].first.event
            if committed := total // (SCALED_PER_PICO * SECOND_MS):
                owner = booking.agent_id, booking.workflow_id
                holders.append(Holder(0, *owner, committed, booking.end_ms, group_id))
        return holders

    def _committed(
        self, account: Account, load: int, start_ms: int, end_ms: int, rises: list[Rise]
    ) -> int:
        """Return what some work has committed to the account's period, in the scale of its load."""
        totals = Commitments(account.budget, account.calendar)
        totals.add(load, start_ms, end_ms)
        later = create_rises(account.budget, account.calendar)
        for rise in rises:
            later.add(rise, +1)
        committed = totals.in_period(min(self._now_ms, account.ends_ms), account.ends_ms)
        return committed + (later.in_period(account.ends_ms) if rises else 0)

    def _is_visible(self, holder: Holder) -> bool:
        """Hide another tenant's draw, which is charged to its reservation's quota."""
        view = self._view
        if not view or holder.reservation_id:
            return True
        return view.sees_owner(find_current_owner(self._state, holder.allocation_id))

    def _column(self, name: ColumnName, position: int | None = None) -> Column:
        work.spend(len(self._rows) // 50)
        column = self._state.allocations.table.columns[name]
        values: Column = column[self._rows] if position is None else column[self._rows, position]
        return values.astype(np.int64)

    def _estimate(self, account: Account) -> Floats:
        budget = account.budget
        key = budget.kind, account.pays_for_windows
        if key not in self._by_kind:
            self._by_kind[key] = self._loads(account), self._ends(budget.kind)
        loads, ends_ms = self._by_kind[key]
        until_ms = np.full(len(loads), account.ends_ms)
        if budget.period in (ROLLING, LIFETIME):
            until_ms = np.maximum(until_ms, self._column("granted_ms") + budget.longest_ms)
        work.spend(len(loads) // 50)
        estimates: Floats = loads * np.maximum(np.minimum(ends_ms, until_ms) - self._now_ms, 0)
        return estimates

    def _ends(self, kind: str) -> Column:
        """Return `Term.committed_until`. Only a reservation or a maintenance window makes it differ from the end."""
        state = self._state
        ends_ms = self._column("ends_ms")
        if rate_period_ms(kind):
            return ends_ms
        wishes = self._column("wish")
        has_window = np.bincount(wishes) > 0
        for wish in work.counted(has_window.nonzero()[0].tolist(), 5):
            has_window[wish] = decode_saved_request(state.strings.text(wish)).window_id > 0
        is_imposed = self._column("end_imposed") + self._column("reservation_id") > 0
        for position in work.counted((is_imposed | has_window[wishes]).nonzero()[0].tolist(), 10):
            term = commitments.allocation_term(state, int(self._rows[position]))
            ends_ms[position] = term.committed_until(kind)
        return ends_ms

    def _loads(self, account: Account) -> Floats:
        loads = np.zeros(len(self._rows))
        counts = self._column("kind_count")
        for position in range(counts.max()):
            is_part = counts > position
            if account.pays_for_windows:
                is_part &= ~self._is_prepaid(position)
            kinds = self._column("kinds", position)[is_part]
            if account.budget.kind == COST:
                weights = self._prices(kinds, self._column("suppliers", position)[is_part])
            else:
                weights = np.isin(kinds, self._state.budgets.columns_of(account)).astype(np.float64)
            loads[is_part] += weights * self._column("amounts", position)[is_part]
        return loads

    def _is_prepaid(self, position: int) -> Mask:
        """Return which allocations have a part at this position that their reservation pays for."""
        state = self._state
        kind_count = len(state.kinds)
        drawn_from = self._column("reservation_id")
        _, firsts = np.unique(drawn_from, return_index=True)
        prepaid = [
            drawn_from[first] * kind_count + column
            for first in work.counted(firsts.tolist(), 5)
            for column in spending.prepaid_columns(state, int(self._rows[first]))
        ]
        return np.isin(drawn_from * kind_count + self._column("kinds", position), prepaid)

    def _prices(self, kinds: Column, suppliers: Column) -> Floats:
        """Return the highest present or scheduled price of each kind on its supplier."""
        state = self._state
        table = state.budgets.prices
        lists = [table.resources, *(prices for _, prices in table.scheduled)]
        found = np.zeros(len(kinds))
        for kind in np.bincount(kinds).nonzero()[0].tolist():
            work.spend(len(kinds) // 50)
            is_kind = kinds == kind
            name = state.kinds.names[kind]
            by_supplier = np.bincount(suppliers[is_kind]).astype(np.float64)
            for supplier in work.counted(by_supplier.nonzero()[0].tolist(), 3 + len(lists)):
                label = spending.supplier_price_class(state, supplier)
                by_supplier[supplier] = max(each.scaled_cost(name, label, 1) for each in lists)
            found[is_kind] = by_supplier[suppliers[is_kind]]
        return found

    def _spends(self, owner: int, workflow: str) -> Mask:
        """Return which allocations spend a workflow's account. Tenants may use the same workflow ID."""
        state = self._state
        workflow_id = workflow.partition(" (tenant ")[0]
        number = 0 if workflow_id == NO_WORKFLOW else state.strings.find(workflow_id)
        spends: Mask = self._column("workflow") == number
        callers = (self._column("principal") << 32 | self._column("agent_type"))[spends]
        work.spend(len(callers) // 10)
        _, first, caller = np.unique(callers, return_index=True, return_inverse=True)
        is_owned = [
            any(
                name == workflow for _, name, _ in spending.allocation_accounts(state, [owner], row)
            )
            for row in work.counted(self._rows[spends][first].tolist(), 15)
        ]
        spends[spends.nonzero()] = np.array(is_owned, np.bool_)[caller]
        return spends

    def _describe(self, row: int, account: Account) -> Holder:
        state = self._state
        budget = account.budget
        term = commitments.allocation_term(state, row)
        ends_ms = term.committed_until(budget.kind)
        load = spending.allocation_load(state, row, account)
        prepaid = spending.prepaid_columns(state, row) if account.pays_for_windows else ()
        rises = price_rises.allocation_rises(state, row, prepaid) if budget.kind == COST else []
        committed = self._committed(account, load, term.granted_ms, ends_ms, rises)
        if budget.kind == COST:
            committed //= SCALED_PER_PICO
        return Holder(
            state.allocations.get(row, "id"),
            state.strings.text(state.allocations.get(row, "agent")),
            spending.allocation_workflow(state, row),
            committed // SECOND_MS,
            term.ends_ms,
        )
