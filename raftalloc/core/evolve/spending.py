"""Charge API calls to budgets, and keep the loads of cost and workflow budgets current."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import compress

from raftalloc.core import work
from raftalloc.core.evolve import invalidation
from raftalloc.core.model.accounting.billing import CallsBilled, committed_part
from raftalloc.core.model.accounting.pricing import PriceTable, weigh
from raftalloc.core.model.events import EarlierSpendingAwaited, SpendingAdjusted
from raftalloc.core.model.quotas.billing_calendar import CalendarSet, Zone
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.model.quotas.quota_spec import PREEMPT_OPEN_ENDED, SECOND_MS, BudgetKey
from raftalloc.core.quota import commitments, price_rises, spending, window_costs
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.quotas.accounts import Account, Opening
from raftalloc.core.state.quotas.rises import Rise
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def apply_calls_billed(state: State, event: CallsBilled) -> None:
    meters = state.meters
    previous = meters.find(event.name, event.holder)
    meters.put(event)
    meters.has_billed = state.rules.late_earlier_spending
    # A new holder's `RateDrawn` follows its first reading.
    if not event.held and event.holder not in state.throttle.provider(event.name).holders:
        meters.on_holder_gone((event.name, event.holder), state.now_ms)
    if not state.budgets.by_row:
        return
    if meters.held is not None:
        spending.add_hold(state, meters.held, event, +1)
        if previous:
            spending.add_hold(state, meters.held, previous, -1)
    if event.reported or event.estimated or event.withdrawn:
        _bill(state, event, previous.estimated_ms if previous else 0)
    if previous and (previous.held or event.withdrawn):
        invalidation.on_budget_freed(state, previous.agent_type)


def _bill(state: State, event: CallsBilled, estimated_ms: int) -> None:
    committed, released = committed_part(event.estimated), committed_part(event.withdrawn)
    for quota, workflow, by_kind in spending.call_tariffs(state, event):
        accounts = state.budgets.accounts(quota, workflow)
        is_charged = False
        for account in accounts:
            if weights := by_kind.get(account.budget.kind):
                if committed or released:
                    change = weigh(weights, committed) - weigh(weights, released)
                    account.commit_calls(change, estimated_ms, state.now_ms)
                estimated = weigh(weights, event.estimated)
                estimated -= weigh(weights, event.withdrawn)
                amount = weigh(weights, event.reported) + estimated
                if account.must_preempt and amount < 0:
                    state.budgets.dirty_rows[quota] = None
                account.bill(amount, estimated, estimated_ms, state.now_ms)
                is_charged = True
        if is_charged:
            _store(state, quota, workflow, accounts)


def apply_awaited(state: State, event: EarlierSpendingAwaited) -> None:
    quota = state.quotas.row(event.quota)
    account = state.budgets.find(quota, (event.kind, event.period, event.length_ms))
    account.opening = Opening(state.now_ms, event.within)
    state.budgets.on_opening_changed(quota)


def apply_adjustment(state: State, event: SpendingAdjusted) -> None:
    quota = state.quotas.row(event.quota)
    accounts = state.budgets.stored(quota, event.workflow)
    amount = event.amount * SECOND_MS
    for account in accounts:
        if account.budget.key == (event.kind, event.period, event.length_ms):
            account.add_earlier(amount, event.steps_ago, state.now_ms)
            if event.spares_until_ms:
                account.begin_sparing(event.spares_until_ms, state.now_ms)
            state.budgets.on_opening_changed(quota)
        elif account.budget.kind == event.kind and not event.period:
            account.adjust(amount, state.now_ms)
    _store(state, quota, event.workflow, accounts)
    state.budgets.dirty_rows[quota] = None
    invalidation.wake_all(state)


@contextmanager
def sparing_open_ended_work(state: State, name: str) -> Iterator[None]:
    """Keep a quota's budgets from preempting because of the change that the block makes to them."""
    if not state.rules.spent_budgets_spare:
        yield
        return
    # A change of the action asks for preemption, and a budget that was stopping has run out by spending.
    exempt = {
        (workflow, account.budget.key): None
        for workflow, account in state.budgets.owned_accounts(state.quotas.row(name))
        if account.is_stopping(state.now_ms) or account.budget.at_zero != PREEMPT_OPEN_ENDED
    }
    yield
    for workflow, account in state.budgets.owned_accounts(state.quotas.row(name)):
        if account.is_stopping(state.now_ms) and (workflow, account.budget.key) not in exempt:
            account.begin_sparing(state.now_ms, state.now_ms)


def tally(
    state: State,
    spender: spending.Spender,
    parts: Sequence[Part],
    term: commitments.Term,
    sign: int,
) -> None:
    """Add (+1) or remove (-1) an allocation's commitments, and its load on cost and workflow budgets."""
    # A resize or a migration charges an allocation again, perhaps at a higher load than in its past.
    is_recharge = sign > 0 and term.granted_ms < state.now_ms and state.rules.committed_growth
    for quota, workflow, accounts in spending.spender_accounts(state, spender):
        work.spend(6 * len(accounts))
        changes = [
            sign * spending.load_of(state, parts, each, spender.prepaid) for each in accounts
        ]
        commitments.update(state, workflow, accounts, changes, term)
        loads = [
            each.load + change if spending.is_tallied(workflow, each) else each.load
            for each, change in zip(accounts, changes, strict=True)
        ]
        if loads != [each.load for each in accounts]:
            _set_loads(state, quota, workflow, accounts, loads)
        elif any(changes):
            state.budgets.review_stops(quota, workflow, state.now_ms)
        if is_recharge and term.ends_ms:
            _mark_uneven(state, quota, workflow, compress(accounts, changes))
    if state.budgets.prices.until_ms:
        _tally_scheduled(state, spender, parts, term, sign)


def tally_window(state: State, reservation: Reservation, sign: int) -> None:
    """Add (+1) or remove (-1) a reservation's load and commitments."""
    booking = reservation.event
    if booking.maintenance or not window_costs.is_paying(state, booking.agent_type):
        return
    cost = window_costs.window_cost(state, reservation)
    term = commitments.Term(cost.start_ms, cost.end_ms, cost.end_ms)
    for quota in state.quotas.chain(state.quotas.row(booking.agent_type)):
        accounts = state.budgets.stored(quota)
        paying = [each for each in accounts if each.pays_for_windows]
        if not paying:
            continue
        work.spend(20 * len(paying))
        _add_windows(state, paying, cost.rises, sign)
        commitments.update(state, "", paying, [sign * cost.load] * len(paying), term)
        loads = [each.load + sign * cost.load * each.pays_for_windows for each in accounts]
        _set_loads(state, quota, "", accounts, loads)
        if sign > 0 and cost.load and cost.start_ms < state.now_ms < cost.end_ms:
            _mark_uneven(state, quota, "", paying)
    if sign < 0:
        invalidation.on_budget_freed(state, booking.agent_type)


def _add_windows(
    state: State, accounts: Sequence[Account], rises: Sequence[Rise], sign: int
) -> None:
    for account in accounts if rises else ():
        if account.idle:  # Its period may be over.
            account.set_rate(0, state.now_ms)
        account.add_windows(rises, sign)


def _tally_scheduled(
    state: State,
    spender: spending.Spender,
    parts: Sequence[Part],
    term: commitments.Term,
    sign: int,
) -> None:
    def find_rises(prepaid: tuple[int, ...]) -> list[Rise]:
        return price_rises.scheduled_rises(state, spending.unpaid_parts(parts, prepaid), term)

    _tally_rises(state, spender, find_rises, sign)


def _tally_rises(
    state: State,
    spender: spending.Spender,
    find_rises: Callable[[tuple[int, ...]], list[Rise]],
    sign: int,
) -> bool:
    """Commit (+1) or release (-1) what an allocation will spend above its present load, and return if any.

    `find_rises` leaves out some prepaid columns.
    """
    whole = find_rises(())
    unpaid = find_rises(spender.prepaid) if spender.prepaid else whole
    if not (whole or unpaid):
        return False
    for quota, workflow, accounts in spending.spender_accounts(state, spender):
        rises = whole if workflow else unpaid
        if rises and _add_rises(state, accounts, rises, sign):
            _store(state, quota, workflow, accounts)
    return True


def tally_surcharge(state: State, replacement: int, sign: int) -> None:
    """Commit (+1) or release (-1) what an uncharged replacement will cost above its original."""
    if not (state.budgets.cost_rows and state.rules.paid_migrations):
        return
    spender = spending.allocation_spender(state, replacement)
    find_rises = partial(price_rises.allocation_rises, state, replacement)
    if _tally_rises(state, spender, find_rises, sign) and sign < 0:
        invalidation.wake_all_soon(state)


def _add_rises(state: State, accounts: Sequence[Account], rises: Sequence[Rise], sign: int) -> bool:
    """Return whether any of the accounts is for cost."""
    cost_accounts = [each for each in accounts if each.budget.kind == COST]
    for account in cost_accounts:
        if account.idle:  # Its period may be over.
            account.set_rate(0, state.now_ms)
        account.add_rises(rises, sign)
    return bool(cost_accounts)


def _mark_uneven(state: State, quota: int, workflow: str, accounts: Iterable[Account]) -> None:
    for account in accounts:
        account.mark_uneven()
    state.budgets.review_stops(quota, workflow, state.now_ms)


def move_commitments(state: State, row: int, old_term: commitments.Term) -> None:
    """Update an allocation's commitments after its end has moved."""
    term = commitments.allocation_term(state, row)
    spender = spending.allocation_spender(state, row)
    for quota, workflow, accounts in spending.spender_accounts(state, spender):
        loads = [spending.allocation_load(state, row, each) for each in accounts]
        commitments.update(state, workflow, accounts, [-load for load in loads], old_term)
        commitments.update(state, workflow, accounts, loads, term)
        state.budgets.review_stops(quota, workflow, state.now_ms)
    parts = state.allocations.parts(row)
    _tally_scheduled(state, spender, parts, term, +1)
    _tally_scheduled(state, spender, parts, old_term, -1)


def recount_commitments(state: State, quotas: Iterable[int]) -> None:
    """Recompute the commitments under some quotas. Their loads must be current."""
    for (quota, workflow), totals in commitments.count(state, dict.fromkeys(quotas)).items():
        for account, total in zip(state.budgets.stored(quota, workflow), totals, strict=True):
            account.commitments = total
        state.budgets.review_stops(quota, workflow, state.now_ms)


def restore_commitments(state: State) -> None:
    """Derive the commitments of a restored state, and change nothing that was stored."""
    budgets = state.budgets
    for (quota, workflow), rises in price_rises.collect(state, budgets.by_row).items():
        for account in budgets.stored(quota, workflow):
            if account.budget.kind == COST:
                account.add_rises(rises, +1)
    for quota, costs in window_costs.collect(state, budgets.by_row).items():
        for account in budgets.stored(quota):
            if account.pays_for_windows:
                account.add_windows([rise for cost in costs for rise in cost.rises], +1)
    recount_commitments(state, budgets.by_row)
    budgets.sparing_reviews.clear()


def adopt_rules_13(state: State) -> None:
    """Commit the price rises, dearer replacements and growth that earlier rules left out."""
    budgets = state.budgets
    recount(state, budgets.by_row)
    for (quota, workflow, key), rate in _long_rates(state, sorted(budgets.by_row)).items():
        if rate:
            _mark_uneven(state, quota, workflow, [budgets.find(quota, key, workflow)])
    invalidation.on_matching_changed(state)  # Requests are priced on other nodes.
    invalidation.wake_all(state)


def adopt_reservations(state: State) -> None:
    """Charge the reservations that earlier rules booked. A budget that they exhaust preempts nothing."""
    paying = sorted(window_costs.collect(state, state.budgets.by_row))
    with ExitStack() as stack:
        for quota in paying:
            stack.enter_context(sparing_open_ended_work(state, state.quotas.names[quota]))
        recount(state, paying)


def apply_prices(state: State, from_ms: int) -> None:
    """Charge at the prices of `from_ms`, from then on. Earlier spending stays as it is."""
    state.budgets.prices = PriceTable(state.prices, from_ms)
    recount(state, state.budgets.by_row, from_ms if state.rules.scheduled_prices else 0)


def apply_calendar(state: State, event: CalendarSet) -> None:
    """Move the ends of the current periods, and sort the commitments into the new periods."""
    state.budgets.move_to(Zone(event.changes_ms, event.offsets_ms), state.now_ms)
    recount(state, state.budgets.by_row)
    invalidation.wake_all(state)


def recount(state: State, quotas: Iterable[int], since_ms: int = 0) -> None:
    """Recompute loads and commitments under some quotas, after a change to budgets, the tree or prices.

    The new loads count from `since_ms`, if it is given, and otherwise from now.
    """
    invalidation.on_call_budgets_changed(state)
    budgeted = sorted(filter(state.budgets.by_row.__contains__, quotas))
    windows = window_costs.collect(state, budgeted)
    with _marking_growth(state, budgeted):
        for quota in work.counted(budgeted, 2):
            if spending.has_tallies(state, quota):
                costs = windows.get(quota, ())
                _recount_loads(state, quota, sum(cost.load for cost in costs), since_ms)
                _recount_windows(state, quota, [rise for cost in costs for rise in cost.rises])
        _recount_rises(state, budgeted)
        recount_commitments(state, budgeted)


def _recount_windows(state: State, quota: int, rises: Sequence[Rise]) -> None:
    paying = [each for each in state.budgets.stored(quota) if each.pays_for_windows]
    for account in paying:
        account.windows = None
    _add_windows(state, paying, rises, +1)


def _recount_loads(state: State, quota: int, reserved: int, since_ms: int) -> None:
    for name, loads in work.counted(spending.count_loads(state, quota, reserved).items(), 5):
        for _, workflow, accounts in state.budgets.covering((quota,), name):
            if workflow == name and loads != [each.load for each in accounts]:
                _set_loads(state, quota, workflow, accounts, loads, since_ms)
    state.budgets.dirty_rows[quota] = None
    invalidation.wake_all(state)


def _recount_rises(state: State, quotas: Sequence[int]) -> None:
    budgets = state.budgets
    found = price_rises.collect(state, quotas)
    for quota in quotas:
        for workflow, account in budgets.owned_accounts(quota):
            if account.rises:
                account.rises = None
                found.setdefault((quota, workflow), [])
    for (quota, workflow), rises in work.counted(found.items(), 10):
        accounts = budgets.accounts(quota, workflow)
        _add_rises(state, accounts, rises, +1)
        _store(state, quota, workflow, accounts)


@contextmanager
def _marking_growth(state: State, quotas: Sequence[int]) -> Iterator[None]:
    """Mark the accounts whose long allocations have a higher load after the block."""
    if not state.rules.committed_growth:
        yield
        return
    before = _long_rates(state, quotas)
    yield
    for (quota, workflow, key), rate in _long_rates(state, quotas).items():
        if rate > before.get((quota, workflow, key), 0):
            _mark_uneven(state, quota, workflow, [state.budgets.find(quota, key, workflow)])


def _long_rates(state: State, quotas: Sequence[int]) -> dict[tuple[int, str, BudgetKey], int]:
    return {
        (quota, workflow, account.budget.key): account.commitments.long_rate
        for quota in quotas
        for workflow, account in state.budgets.owned_accounts(quota)
        if account.commitments
    }


def _set_loads(
    state: State,
    quota: int,
    workflow: str,
    accounts: list[Account],
    loads: Sequence[int],
    since_ms: int = 0,
) -> None:
    for account, load in zip(accounts, loads, strict=True):
        if account.must_preempt and load > account.load:
            state.budgets.dirty_rows[quota] = None
        if load != account.load:
            account.set_load(load, state.now_ms, since_ms)
    _store(state, quota, workflow, accounts)


def _store(state: State, quota: int, workflow: str, accounts: list[Account]) -> None:
    if state.budgets.store(quota, workflow, accounts, state.now_ms):
        invalidation.wake_all_soon(state)
