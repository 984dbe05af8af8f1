"""Apply quota, budget and delegation events, and maintain per-agent usage."""

from __future__ import annotations

from raftalloc.core.evolve.queue import order_changed
from raftalloc.core.model.adjustments import (
    BORROWING,
    LIMIT,
    NOMINAL,
    OF_WEIGHT,
    WEIGHT,
    AdjustmentEnded,
    Force,
    QuotaAdjusted,
)
from raftalloc.core.model.events import (
    BudgetDelegated,
    BudgetReached,
    BudgetRenewed,
    DelegationEnded,
    QuotaDeleted,
    QuotaSet,
)
from raftalloc.core.model.quota_spec import QuotaBurst, QuotaOverrun
from raftalloc.core.quota import adjustment
from raftalloc.core.quota.delegation import token_of
from raftalloc.core.state import deadlines
from raftalloc.core.state.quotas import ROOT
from raftalloc.core.state.reservations import Reservation
from raftalloc.core.state.root import State


def quota_set(state: State, event: QuotaSet) -> None:
    """Create or update a quota. If its parent changes, its usage moves with it."""
    quotas = state.quotas
    parent = quotas.row(event.parent) if event.name != ROOT else -1
    row = quotas.row(event.name)
    if row < 0:
        row = quotas.add(event.name, parent, implicit=event.implicit)
    elif parent != quotas.parents[row]:
        # Different ancestors impose different limits, so recorded blockers are stale.
        state.freed.everything = True
    quotas.adjustments.as_set.pop(row, None)
    if parent >= 0:
        quotas.set(row, parent, state.kinds.columns(event.limits), implicit=event.implicit)
    else:
        quotas.set_limits(row, state.kinds.columns(event.limits))
    quotas.weights[row] = event.weight
    quotas.change_version(row, event.version)
    before = quotas.holders.active
    # One quota's lending or borrowing settings affect the headroom of the others.
    had_specs = bool(quotas.allowances)
    quotas.allow(row, event.allowance, state.kinds.columns)
    if row in quotas.adjustments.forces:
        hold_adjusted(state, row)
    ruled(state, row)
    if had_specs or quotas.allowances:
        state.freed.everything = True
    if quotas.holders.active != before:
        agents_changed(state)
    _amounts_changed(state, row)


def _amounts_changed(state: State, row: int) -> None:
    """Invalidate shares, queue order and overrun checks after a quota's settings change."""
    state.shares.clear()
    order_changed(state)
    state.freed.quotas[row] = None
    state.quotas.unchecked = True
    state.quotas.adjustments.waits_version = -1


def quota_adjusted(state: State, event: QuotaAdjusted | AdjustmentEnded) -> None:
    """Activate or revert an automatic adjustment."""
    adjustments, row = state.quotas.adjustments, state.quotas.row(event.quota)
    if isinstance(event, QuotaAdjusted):
        force = Force(event.steps, event.until_ms, state.now_ms)
    else:
        before = adjustments.force(row, event.rule)
        assert before is not None, "cannot end an adjustment that never fired"
        force = Force(0, 0, before.fired_ms)
    adjustments.note(row, event.rule, force)
    hold_adjusted(state, row)
    state.deadlines.push(adjustments.deadline_ms(row), deadlines.ADJUSTMENT, event.quota)
    state.freed.everything = True
    _amounts_changed(state, row)


def hold_adjusted(state: State, row: int) -> None:
    """Recompute a quota's effective values from its configuration and active adjustments."""
    quotas, columns = state.quotas, state.kinds.columns
    as_set = quotas.as_set(row)
    limits, nominal, borrowing = (
        columns(tuple(adjustment.amounts(state, row, target).items()))
        for target in (LIMIT, NOMINAL, BORROWING)
    )
    weight = adjustment.amounts(state, row, WEIGHT)[OF_WEIGHT]
    quotas.adjustments.keep(row, as_set)
    quotas.set_limits(row, limits)
    quotas.weights[row] = weight
    if row in quotas.lending.ruled:
        quotas.lend(row, nominal, borrowing, columns)


def quota_timed(state: State, event: QuotaOverrun | QuotaBurst) -> None:
    """Update a quota's overrun or burst status and schedule its timer."""
    quotas = state.quotas
    row = quotas.row(event.quota)
    if isinstance(event, QuotaOverrun):
        quotas.overrun(row, event.deadline_ms)
        state.deadlines.push(event.deadline_ms, deadlines.OVERRUN, event.quota)
        return
    if event.until_ms or event.spent or event.full_ms:
        quotas.bursts[row] = event
    else:
        quotas.bursts.pop(row, None)
    quotas.unchecked = True
    state.deadlines.push(event.until_ms or event.full_ms, deadlines.BURST, event.quota)
    if not event.spent and not event.until_ms:
        state.freed.quotas[row] = None


def quota_deleted(state: State, event: QuotaDeleted) -> None:
    """Remove a quota. Its pending requests fall back to `default`."""
    quotas = state.quotas
    before = quotas.holders.active
    row = quotas.row(event.name)
    quotas.remove(row)
    ruled(state, row)
    quotas.change_version(-1, event.version)
    quotas.adjustments.waits_version = -1
    if quotas.holders.active != before:
        agents_changed(state)
    state.shares.clear()
    order_changed(state)
    state.freed.everything = True


def agents_changed(state: State) -> None:
    """Rebuild usage and queue buckets when per-agent limits become active or inactive."""
    holders = state.quotas.holders
    if holders.active:
        count_up(state)
    state.queue.stand_anew(state.needs_of, len(state.kinds), apart=holders.active)
    for line in state.queue.lines.by_shape.values():
        state.watch_first(line.first)
    state.hopeless.clear()
    state.promises.touch_all()
    state.freed.everything = True


def count_up(state: State) -> None:
    """Sum per-agent usage over all allocations and open reservations. O(allocations)."""
    for row in state.leases.rows.values():
        _hold_more(state, row, +1)
    for reservation in state.reservations.by_id.values():
        if reservation.open:
            charge_window(state, reservation, +1)


def charge_holder(state: State, row: int, sign: int) -> None:
    """Charge (+1) or refund (-1) an allocation to its agent.

    For an allocation from a reservation, the charge is transferred from the reservation's agent.
    """
    amounts = _hold_more(state, row, sign)
    reservation = state.reservations.by_id.get(state.leases.get(row, "reservation_id"))
    if reservation is not None:
        back = {kind: -amount for kind, amount in amounts.items()}
        quota = state.leases.get(row, "quota")
        state.quotas.holders.change(reservation.made.agent_id, quota, back)


def _hold_more(state: State, row: int, sign: int) -> dict[int, int]:
    leases = state.leases
    amounts = {kind: sign * amount for kind, amount, _ in leases.parts(row)}
    agent, quota = state.names.text(leases.get(row, "agent")), leases.get(row, "quota")
    state.quotas.holders.change(agent, quota, amounts, allocations=sign)
    return amounts


def charge_window(state: State, reservation: Reservation, sign: int) -> None:
    """Charge (+1) or refund (-1) an open reservation's unallocated capacity to its agent."""
    made, column = reservation.made, state.kinds.column
    amounts = {column(kind): sign * reservation.remaining[kind] for kind, _ in made.demand}
    quota = state.quotas.row(made.agent_type)
    state.quotas.holders.change(made.agent_id, quota, amounts)


def told(state: State, event: BudgetReached | BudgetRenewed) -> None:
    """Record a threshold or renewal. A renewal may unblock any pending request."""
    state.budgets.told(state.quotas.row(event.quota), event, state.now_ms)
    if isinstance(event, BudgetRenewed):
        state.freed.everything = True


def ruled(state: State, row: int) -> None:
    """Update accounts and spending rates after a quota is changed, moved or deleted."""
    budgets, allowance = state.budgets, state.quotas.allowances.get(row)
    wanted = allowance.budgets if allowance else ()
    if wanted or row in budgets.by_row:
        budgets.rule(row, wanted, state.kinds.column, state.now_ms)
    for other in budgets.by_row:
        budgets.use(other, state.quotas.used.item, state.now_ms)


def used(state: State, row: int) -> None:
    """Update the spending rates of a quota and its ancestors after its usage changes."""
    for above in state.quotas.chain(row):
        state.budgets.use(above, state.quotas.used.item, state.now_ms)


def delegation_changed(state: State, event: BudgetDelegated | DelegationEnded) -> None:
    """Create a delegation and debit its parent, or close one and refund its balance."""
    table, ident = state.delegations, event.delegation_id
    if isinstance(event, BudgetDelegated):
        one = table.add(event)
        table.give_back(event.parent, {kind: -amount for kind, amount in one.left.items()})
        state.next_id = max(state.next_id, ident + 1)
        state.deadlines.push(event.expires_ms, deadlines.DELEGATION, ident)
        return
    one = table.by_id[ident]
    left, one.left, one.closed = one.left, dict.fromkeys(one.left, 0), True
    table.give_back(one.made.parent, left)
    table.forget_idle(ident)
    state.freed.everything = True


def charge_delegation(state: State, row: int, sign: int) -> None:
    """Prepay (+1) or refund (-1) an allocation's remaining duration on its delegation."""
    one = state.delegations.by_token.get(token_of(state, row))
    ends_ms = state.leases.get(row, "ends_ms")
    if one is None or not ends_ms:
        return
    span_ms, back = max(0, ends_ms - state.now_ms), dict[str, int]()
    for column, amount, _ in state.leases.parts(row):
        kind = state.kinds.names[column]
        if kind in one.left:
            back[kind] = -sign * amount * span_ms
    link_delegation(state, row, sign)
    state.delegations.give_back(one.made.delegation_id, back)


def prune_delegation(state: State, row: int) -> None:
    """Remove an ending allocation's delegation if it is closed and now unused."""
    one = state.delegations.by_token.get(token_of(state, row))
    if one is not None:
        state.delegations.forget_idle(one.made.delegation_id)


def link_delegation(state: State, row: int, sign: int) -> None:
    """Add (+1) or remove (-1) an allocation in its delegation's derived totals."""
    one = state.delegations.by_token.get(token_of(state, row))
    ends_ms = state.leases.get(row, "ends_ms")
    if one is None or not ends_ms:
        return
    one.holders += sign
    for column, amount, _ in state.leases.parts(row):
        kind = state.kinds.names[column]
        if kind in one.left:
            one.rate[kind] = one.rate.get(kind, 0) + sign * amount
            one.ends[kind] = one.ends.get(kind, 0) + sign * amount * ends_ms
