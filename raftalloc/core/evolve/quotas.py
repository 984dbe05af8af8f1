"""Apply quota, budget and delegation events, and maintain per-agent usage."""

from collections.abc import Iterable

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, search_wakeups, spending
from raftalloc.core.evolve.team_shares import set_weight
from raftalloc.core.model.events import (
    BudgetDelegated,
    BudgetReached,
    BudgetRenewed,
    DelegationEnded,
    QuotaDeleted,
    QuotaSet,
)
from raftalloc.core.model.quotas.adjustments import (
    BORROWING,
    LIMIT,
    NOMINAL,
    WEIGHT,
    WEIGHT_KEY,
    Activation,
    AdjustmentEnded,
    QuotaAdjusted,
)
from raftalloc.core.model.quotas.quota_spec import (
    NO_QUOTA_SPEC,
    QuotaBurst,
    QuotaOverrun,
    QuotaSpec,
)
from raftalloc.core.quota import adjustment, window_costs
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.quota.model_usage import allocation_derived, undrawn_derived
from raftalloc.core.quota.nominal_shares import divide_nominal
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def apply_quota_set(state: State, event: QuotaSet) -> None:
    """Create or update a quota. If its parent changes, its usage moves with it."""
    quotas = state.quotas
    parent = quotas.row(event.parent) if event.name != ROOT else -1
    row = quotas.row(event.name)
    old_ancestors = list(quotas.chain(row))[1:]
    old_spec = quotas.specs.get(row, NO_QUOTA_SPEC)
    sources = _nominal_sources(state, row)
    if row < 0:
        row = quotas.add(event.name, parent, implicit=event.implicit)
        quotas.mark_used(event.name, state.now_ms)
    elif parent != quotas.parents[row]:
        invalidation.on_tree_changed(state)
    quotas.adjustments.configured.pop(row, None)
    if parent >= 0:
        quotas.set(row, parent, state.kinds.columns(event.limits), implicit=event.implicit)
    else:
        quotas.set_limits(row, state.kinds.columns(event.limits))
    set_weight(state, row, event.weight)
    quotas.set_version(row, event.version)
    had_agent_limits = quotas.agent_usage.active
    # One quota's lending or borrowing settings affect the headroom of the others.
    had_specs = bool(quotas.specs)
    quotas.set_spec(row, event.allowance, state.kinds.columns)
    if row in quotas.adjustments.activations:
        update_effective_values(state, row)
    if sources or quotas.nominal_shares:
        update_nominal_shares(state, [row, *sources])
    if event.implicit:
        sync_budgets(state, row, old_ancestors)
    else:
        with spending.sparing_open_ended_work(state, event.name):
            sync_budgets(state, row, old_ancestors)
            spending.recount(state, _rows_to_recount(state, row, old_ancestors, old_spec))
    if quotas.agent_usage.active != had_agent_limits:
        on_agent_limits_toggled(state)
    invalidation.on_quota_changed(state, row, affects_others=had_specs or bool(quotas.specs))


def _nominal_sources(state: State, row: int) -> list[int]:
    """Return a quota's parent if the quota takes its nominal share from it, and otherwise nothing."""
    return [state.quotas.parents[row]] if row in state.quotas.nominal_shares else []


def _rows_to_recount(
    state: State, row: int, old_ancestors: list[int], old_spec: QuotaSpec
) -> list[int]:
    """Return a changed quota if its budgets differ, and the ancestors that it left or joined."""
    rows = []
    spec = state.quotas.specs.get(row, NO_QUOTA_SPEC)
    if spec.budgets != old_spec.budgets or spec.workflow_budgets != old_spec.workflow_budgets:
        rows.append(row)
    ancestors = list(state.quotas.chain(row))[1:]
    has_moved = ancestors != old_ancestors
    if has_moved and (state.quotas.allocations[row] or any(window_costs.paid_by(state, (row,)))):
        rows += [left for left in old_ancestors if left not in ancestors]
        rows += [joined for joined in ancestors if joined not in old_ancestors]
    return rows


def apply_adjustment_event(state: State, event: QuotaAdjusted | AdjustmentEnded) -> None:
    """Activate or revert an automatic adjustment."""
    adjustments = state.quotas.adjustments
    row = state.quotas.row(event.quota)
    if isinstance(event, QuotaAdjusted):
        activation = Activation(event.steps, event.until_ms, state.now_ms)
    else:
        before = adjustments.activation(row, event.rule)
        assert before is not None, "cannot end an adjustment that never fired"
        activation = Activation(0, 0, before.fired_ms)
    adjustments.set_activation(row, event.rule, activation)
    update_effective_values(state, row)
    if state.quotas.nominal_shares:
        update_nominal_shares(state, [row])
    state.deadlines.push(adjustments.deadline_ms(row), TimerType.ADJUSTMENT, event.quota)
    invalidation.on_quota_changed(state, row, affects_others=True)


def update_effective_values(state: State, row: int) -> None:
    """Recompute a quota's effective values from its configuration and active adjustments."""
    quotas = state.quotas
    columns = state.kinds.columns
    configured = quotas.configured_values(row)
    limits = _effective_columns(state, row, LIMIT)
    nominal = _effective_columns(state, row, NOMINAL)
    borrowing = _effective_columns(state, row, BORROWING)
    weight = adjustment.effective_amounts(state, row, WEIGHT)[WEIGHT_KEY]
    quotas.adjustments.save_configured(row, configured)
    quotas.set_limits(row, limits)
    set_weight(state, row, weight)
    if row in quotas.lending.configured_rows:
        quotas.set_lending(row, nominal, borrowing, columns)


def _effective_columns(state: State, row: int, target: int) -> dict[int, int]:
    """Return one setting of a quota after adjustments, by kind column."""
    return state.kinds.columns(tuple(adjustment.effective_amounts(state, row, target).items()))


def update_nominal_shares(state: State, rows: Iterable[int]) -> None:
    """Recompute how nominal quota is divided between these quotas and their parents or children."""
    quotas = state.quotas
    columns = state.kinds.columns
    for row, amounts in divide_nominal(quotas, rows).items():
        nominal = columns(tuple(amounts.items()))
        if any(quotas.lending.nominal.item(row, kind) != nominal[kind] for kind in nominal):
            work.spend(100)
            quotas.set_lending(row, nominal, _effective_columns(state, row, BORROWING), columns)


def apply_overrun_or_burst(state: State, event: QuotaOverrun | QuotaBurst) -> None:
    """Update a quota's overrun or burst status and schedule its timer."""
    quotas = state.quotas
    row = quotas.row(event.quota)
    if isinstance(event, QuotaOverrun):
        search_wakeups.before_overrun(state, row, event)
        quotas.set_overrun(row, event.deadline_ms)
        state.deadlines.push(state.overrun_check_ms(row), TimerType.OVERRUN, event.quota)
        return
    if event.until_ms or event.spent or event.full_ms:
        quotas.bursts[row] = event
    else:
        quotas.bursts.pop(row, None)
    state.deadlines.push(event.until_ms or event.full_ms, TimerType.BURST, event.quota)
    invalidation.on_burst_changed(state, row, has_ended=not (event.spent or event.until_ms))


def apply_quota_deleted(state: State, event: QuotaDeleted) -> None:
    """Remove a quota. Its pending requests fall back to `default`."""
    quotas = state.quotas
    had_agent_limits = quotas.agent_usage.active
    row = quotas.row(event.name)
    sources = _nominal_sources(state, row)
    quotas.remove(row)
    update_nominal_shares(state, sources)
    invalidation.on_tree_changed(state)
    sync_budgets(state, row)
    invalidation.on_call_budgets_changed(state)
    quotas.set_version(-1, event.version)
    if quotas.agent_usage.active != had_agent_limits:
        on_agent_limits_toggled(state)
    invalidation.on_shares_changed(state)


def apply_quota_collected(state: State, event: QuotaDeleted) -> None:
    """Remove an unused implicit quota. It has no settings and nothing refers to it."""
    state.quotas.remove(state.quotas.row(event.name))
    state.quotas.is_collecting = True
    invalidation.on_quota_collected(state)


def on_agent_limits_toggled(state: State) -> None:
    """Rebuild usage and queue buckets when per-agent limits become active or inactive."""
    agent_usage = state.quotas.agent_usage
    if agent_usage.active:
        rebuild_agent_usage(state)
    rebuild_buckets(state)


def rebuild_buckets(state: State) -> None:
    """Regroup the pending requests after a change to their bucket keys."""
    state.queue.rebuild_buckets(
        state.split_demand,
        len(state.kinds),
        per_agent=state.quotas.agent_usage.active,
        per_workflow=bool(state.budgets.workflows),
    )
    for bucket in work.counted(state.queue.buckets.by_key.values(), 15):
        state.schedule_head_timers(bucket.head)
    invalidation.on_buckets_rebuilt(state)


def rebuild_agent_usage(state: State) -> None:
    """Sum per-agent usage over all allocations and open reservations. O(allocations)."""
    usage = state.quotas.agent_usage
    for row in state.charged_rows(state.allocations.live_rows()).tolist():
        _add_agent_usage(state, row, +1)
        if derived := allocation_derived(state, row):
            usage.change(*_agent_names(state, row), state.allocations.get(row, "quota"), derived)
    for reservation in state.reservations.by_id.values():
        if reservation.open:
            charge_reservation_agent(state, reservation, +1)
            event = reservation.event
            derived = undrawn_derived(state, reservation)
            usage.change(
                event.agent_id, event.agent_type, state.quotas.row(event.agent_type), derived
            )


def charge_agent(state: State, row: int, sign: int) -> None:
    """Charge (+1) or refund (-1) an allocation to its agent.

    For an allocation from a reservation, the charge is transferred from the reservation's agent.
    """
    amounts = _add_agent_usage(state, row, sign)
    reservation = state.reservations.by_id.get(state.allocations.get(row, "reservation_id"))
    if reservation is not None:
        deltas = {
            kind: -amount
            for kind, amount in amounts.items()
            if state.kinds.names[kind] in reservation.remaining
        }
        quota = state.allocations.get(row, "quota")
        booking = reservation.event
        state.quotas.agent_usage.change(booking.agent_id, booking.agent_type, quota, deltas)
        agent_id, agent_type = _agent_names(state, row)
        # The same agent ID under another type can be another tenant's agent.
        may_be_other_tenant = state.rules.tenant_names and agent_type != booking.agent_type
        if sign > 0 and (agent_id != booking.agent_id or may_be_other_tenant):
            invalidation.on_agent_charge_transferred(state)


def _add_agent_usage(state: State, row: int, sign: int) -> dict[int, int]:
    work.spend(10)
    allocations = state.allocations
    amounts = {kind: sign * amount for kind, amount, _ in allocations.parts(row)}
    quota = allocations.get(row, "quota")
    state.quotas.agent_usage.change(*_agent_names(state, row), quota, amounts, allocations=sign)
    return amounts


def _agent_names(state: State, row: int) -> tuple[str, str]:
    get = state.allocations.get
    text = state.strings.text
    return text(get(row, "agent")), text(get(row, "agent_type"))


def charge_reservation_agent(state: State, reservation: Reservation, sign: int) -> None:
    """Charge (+1) or refund (-1) an open reservation's unallocated capacity to its agent."""
    event = reservation.event
    column = state.kinds.column
    amounts = {column(kind): sign * reservation.remaining[kind] for kind, _ in event.demand}
    quota = state.quotas.row(event.agent_type)
    state.quotas.agent_usage.change(event.agent_id, event.agent_type, quota, amounts)


def apply_budget_event(state: State, event: BudgetReached | BudgetRenewed) -> None:
    """Record a threshold or renewal. A renewal may unblock any pending request."""
    state.budgets.apply_event(state.quotas.row(event.quota), event, state.now_ms)
    if isinstance(event, BudgetRenewed):
        invalidation.wake_all(state)


def sync_budgets(state: State, row: int, old_ancestors: Iterable[int] = ()) -> None:
    """Update accounts and spending rates after a quota is changed, moved or deleted."""
    budgets = state.budgets
    spec = state.quotas.specs.get(row, NO_QUOTA_SPEC)
    if spec.budgets or spec.workflow_budgets or row in budgets.by_row:
        budgets.set_budgets(row, spec, state.kinds.column, state.now_ms)
        invalidation.on_budgets_set(state)
    if bool(budgets.workflows) != state.queue.buckets.per_workflow:
        rebuild_buckets(state)
    # Accruing changes stored fields, so the first change at any time still accrues every account.
    if state.caches.budgets_accrued_ms == state.now_ms:
        rows: Iterable[int] = (*old_ancestors, *state.quotas.chain(row))
    else:
        rows = budgets.by_row
    for other in work.counted(rows, 3):
        budgets.update_rates(other, state.quotas.used.item, state.now_ms)
    state.caches.budgets_accrued_ms = state.now_ms


def update_budget_rates(state: State, row: int) -> None:
    """Update the spending rates of a quota and its ancestors after its usage changes."""
    for ancestor in state.quotas.chain(row):
        state.budgets.update_rates(ancestor, state.quotas.used.item, state.now_ms)


def apply_delegation_event(state: State, event: BudgetDelegated | DelegationEnded) -> None:
    """Create a delegation and debit its parent, or close one and refund its balance."""
    table = state.delegations
    delegation_id = event.delegation_id
    if isinstance(event, BudgetDelegated):
        delegation = table.add(event)
        delegation.covers_subtypes = state.rules.kinds_cover_subtypes
        table.credit(event.parent, {kind: -amount for kind, amount in delegation.remaining.items()})
        state.next_id = max(state.next_id, delegation_id + 1)
        state.deadlines.push(event.expires_ms, TimerType.DELEGATION, delegation_id)
        invalidation.on_budget_delegated(state, event.digest)
        return
    delegation = table.by_id[delegation_id]
    remaining = delegation.remaining
    delegation.remaining = dict.fromkeys(delegation.remaining, 0)
    delegation.closed = True
    table.credit(delegation.event.parent, remaining)
    table.prune(delegation_id)
    invalidation.wake_all(state)


def charge_delegation(state: State, row: int, sign: int) -> None:
    """Prepay (+1) or refund (-1) an allocation's remaining duration on its delegation."""
    delegation = state.delegations.by_token.get(get_budget_token(state, row))
    ends_ms = state.allocations.get(row, "ends_ms")
    if delegation is None or not ends_ms:
        return
    span_ms = max(0, ends_ms - state.now_ms)
    deltas = dict[str, int]()
    for column, amount, _ in state.allocations.parts(row):
        for kind in delegation.paying_kinds(state.kinds.names[column]):
            deltas[kind] = deltas.get(kind, 0) - sign * amount * span_ms
    link_delegation(state, row, sign)
    state.delegations.credit(delegation.event.delegation_id, deltas)


def prune_delegation(state: State, row: int) -> None:
    """Remove an ending allocation's delegation if it is closed and now unused."""
    delegation = state.delegations.by_token.get(get_budget_token(state, row))
    if delegation is not None:
        state.delegations.prune(delegation.event.delegation_id)


def link_delegation(state: State, row: int, sign: int) -> None:
    """Add (+1) or remove (-1) an allocation in its delegation's derived totals."""
    delegation = state.delegations.by_token.get(get_budget_token(state, row))
    ends_ms = state.allocations.get(row, "ends_ms")
    if delegation is None or not ends_ms:
        return
    delegation.allocation_count += sign
    for column, amount, _ in state.allocations.parts(row):
        for kind in delegation.paying_kinds(state.kinds.names[column]):
            delegation.rate[kind] = delegation.rate.get(kind, 0) + sign * amount
            delegation.weighted_ends[kind] = (
                delegation.weighted_ends.get(kind, 0) + sign * amount * ends_ms
            )
