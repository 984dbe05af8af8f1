"""Fire and expire automatic quota adjustments (defined in `model.quotas.adjustments`).

Rules are evaluated once per log entry, after its commands. A condition that becomes true through
time alone schedules a `Tick` for that instant. The last firing time is replicated state, so a rule
fires identically on every replica and does not fire again after a restart or a leader change.

Evaluation terminates because a rule fires at most once per cooldown, and only if that changes a
value or extends an active adjustment.
"""

from collections.abc import Generator, Iterator, Mapping
from typing import Final

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import WEIGHT_MAX
from raftalloc.core.model.events import Event
from raftalloc.core.model.quantities import AMOUNT_MAX
from raftalloc.core.model.quotas.adjustments import (
    BORROWING,
    FLEET,
    LIMIT,
    NOMINAL,
    OLDEST_WAIT,
    OVER,
    PENDING_COUNT,
    PERMILLE,
    STEPS_MAX,
    TARGET_NAMES,
    WEIGHT,
    WEIGHT_KEY,
    Adjustment,
    AdjustmentEnded,
    Condition,
    QuotaAdjusted,
    Reason,
    apply_adjustments,
    changed_amounts,
)
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC
from raftalloc.core.model.records import AdjustmentStatus
from raftalloc.core.quota.nominal_shares import divide_nominal
from raftalloc.core.state.quotas.lending import NO_LIMIT, UNSET
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.root import State

_FOREVER: Final = 1 << 62
_NO_OVERRIDES: Final[Mapping[str, int]] = {}


def fire_due_rules(state: State) -> Generator[Event, None, bool]:
    """Fire each due rule once and return whether any fired."""
    fired = False
    for row, rule in list(state.quotas.adjustments.in_order()):
        if 0 < due_ms(state, row, rule) <= state.now_ms:
            yield _build_adjusted_event(state, row, rule)
            fired = True
    return fired


def next_due_ms(state: State) -> int:
    """Return the next time a rule is due if the state does not change, or 0 for never."""
    rules = state.quotas.adjustments.in_order()
    times = (due_ms(state, row, rule) for row, rule in rules)
    return min((at_ms for at_ms in times if at_ms), default=0)


def due_ms(state: State, row: int, rule: Adjustment) -> int:
    """Return when this rule fires if the state does not change, or 0 for never."""
    active = state.quotas.adjustments.activation(row, rule.name)
    at_ms = max(state.now_ms, active.fired_ms + rule.cooldown_ms if active else 0)
    until_ms = rule.expires_ms or _FOREVER
    # Queue conditions are the most expensive, so evaluate them last.
    for condition in sorted(rule.conditions, key=lambda each: each.measure <= PENDING_COUNT):
        if at_ms >= until_ms:
            return 0
        begins_ms, ends_ms = _condition_interval(state, row, condition)
        at_ms = max(at_ms, begins_ms)
        until_ms = min(until_ms, ends_ms)
    if at_ms >= until_ms:
        return 0
    extends = (
        active is not None and active.steps > 0 and _expiry_ms(rule, at_ms) > active.until_ms > 0
    )
    return at_ms if extends or _next_step_has_effect(state, row, rule) else 0


def rule_statuses(state: State, row: int) -> tuple[AdjustmentStatus, ...]:
    """Return the applied steps and next due time of each rule on a quota."""
    adjustments = state.quotas.adjustments
    found = []
    for rule in adjustments.rules.get(row, ()):
        active = adjustments.activation(row, rule.name)
        progress = (active.steps, active.until_ms, active.fired_ms) if active else (0, 0, 0)
        found.append(AdjustmentStatus(rule.name, *progress, due_ms(state, row, rule)))
    return tuple(found)


def end_expired(state: State, name: str) -> Iterator[Event]:
    """End a quota's active adjustments that have expired."""
    row = state.quotas.row(name)
    adjustments = state.quotas.adjustments
    for rule in adjustments.rules[row]:
        active = adjustments.activation(row, rule.name)
        if active and active.steps and 0 < active.until_ms <= state.now_ms:
            yield build_end_event(state, row, rule, OVER)


def build_end_event(state: State, row: int, rule: Adjustment, reason: str) -> AdjustmentEnded:
    """Build the event that reverts a rule's adjustment."""
    current = effective_amounts(state, row, rule.target)
    updated = effective_amounts(state, row, rule.target, {rule.name: 0})
    name = state.quotas.names[row]
    return AdjustmentEnded(name, rule.name, reason, rule.target, *changed_amounts(current, updated))


def effective_amounts(
    state: State, row: int, target: int, steps: Mapping[str, int] = _NO_OVERRIDES
) -> dict[str, int]:
    """Return the adjusted value of `target`, by kind.

    `steps` overrides the active step counts, by rule name.
    """
    rules = state.quotas.adjustments.active_rules(row, target, steps)
    return apply_adjustments(
        configured_amounts(state, row, target),
        rules,
        WEIGHT_MAX if target == WEIGHT else AMOUNT_MAX,
    )


def configured_amounts(state: State, row: int, target: int) -> dict[str, int]:
    """Return the value of `target` before adjustments, by kind."""
    quotas = state.quotas
    names = state.kinds.names
    spec = quotas.specs.get(row, NO_QUOTA_SPEC)
    if target in (NOMINAL, BORROWING):
        return dict(spec.nominal if target == NOMINAL else spec.borrowing)
    if target == WEIGHT:
        return {WEIGHT_KEY: quotas.configured_values(row).weight}
    return {
        names[column]: amount for column, amount in quotas.configured_values(row).limits.items()
    }


def _build_adjusted_event(state: State, row: int, rule: Adjustment) -> QuotaAdjusted:
    active = state.quotas.adjustments.activation(row, rule.name)
    steps = _next_step_count(state, row, rule)
    if active and not _next_step_has_effect(state, row, rule):
        steps = active.steps  # Only extend the expiry.
    until_ms = _expiry_ms(rule, state.now_ms)
    current = effective_amounts(state, row, rule.target)
    updated = effective_amounts(state, row, rule.target, {rule.name: steps})
    reasons = tuple(_build_reason(state, row, condition) for condition in rule.conditions)
    name = state.quotas.names[row]
    changed = changed_amounts(current, updated)
    return QuotaAdjusted(name, rule.name, steps, until_ms, rule.target, *changed, reasons)


def _expiry_ms(rule: Adjustment, at_ms: int) -> int:
    """Return the expiry of an adjustment fired at `at_ms`, or 0 if it has none."""
    ends_ms = at_ms + rule.lasts_ms if rule.lasts_ms else rule.expires_ms
    return min(ends_ms, rule.expires_ms) if rule.expires_ms else ends_ms


def _next_step_count(state: State, row: int, rule: Adjustment) -> int:
    active = state.quotas.adjustments.activation(row, rule.name)
    return min(active.steps + 1, STEPS_MAX) if active else 1


def _next_step_has_effect(state: State, row: int, rule: Adjustment) -> bool:
    updated = effective_amounts(
        state, row, rule.target, {rule.name: _next_step_count(state, row, rule)}
    )
    return updated != effective_amounts(state, row, rule.target)


# Conditions


def _condition_interval(state: State, row: int, condition: Condition) -> tuple[int, int]:
    """Return the interval in which a condition holds if the state does not change.

    The empty interval is `(_FOREVER, 0)`.
    """
    if condition.measure == OLDEST_WAIT:
        since_ms, count = _pending_stats(state, row)
        threshold_ms = since_ms + condition.amount if count else _FOREVER
        return (0, threshold_ms) if condition.below else (threshold_ms, _FOREVER)
    measured, kind = _measure(state, row, condition)
    known = kind or condition.measure == PENDING_COUNT
    holds = known and (measured < condition.amount) == condition.below
    return (0, _FOREVER) if holds else (_FOREVER, 0)


def _build_reason(state: State, row: int, condition: Condition) -> Reason:
    if condition.measure == OLDEST_WAIT:
        since_ms, count = _pending_stats(state, row)
        return Reason(condition, state.now_ms - since_ms if count else 0)
    return Reason(condition, *_measure(state, row, condition))


def _measure(state: State, row: int, condition: Condition) -> tuple[int, str]:
    """Return `(count, "")`, or `(thousandths, kind)` for a utilization condition.

    The kind is empty if the utilization has no denominator.
    """
    if condition.measure == PENDING_COUNT:
        return _pending_stats(state, row)[1], ""
    names = state.kinds.names
    columns = (state.kinds.column(condition.kind),) if condition.kind else range(len(names))
    fullest = -1
    fullest_kind = ""
    for column in columns:
        total = _denominator(state, row, condition.measure, column) if column >= 0 else -1
        if total < 0:
            continue
        used = state.quotas.charged(
            state.quotas.row(ROOT) if condition.measure == FLEET else row, column
        )
        share = used * PERMILLE // total if total else PERMILLE
        if share > fullest:
            fullest = share
            fullest_kind = names[column]
    return fullest, fullest_kind


def _denominator(state: State, row: int, measure: int, column: int) -> int:
    """Return the denominator of a utilization measure, or -1 if it is undefined."""
    quotas = state.quotas
    if measure == FLEET:
        return state.fleet.totals[column] or -1
    if measure == LIMIT:
        limit = quotas.limit.item(row, column)
        return -1 if limit == NO_LIMIT else limit
    own = quotas.lending.quota.item(row, column)
    return own if own or quotas.lending.nominal.item(row, column) != UNSET else -1


def _pending_stats(state: State, row: int) -> tuple[int, int]:
    """Return the oldest arrival time and the count of pending requests in a subtree."""
    adjustments = state.quotas.adjustments
    if adjustments.wait_stats_version != state.queue.version:
        adjustments.wait_stats = _compute_pending_stats(state)
        adjustments.wait_stats_version = state.queue.version
    return adjustments.wait_stats.get(row, (0, 0))


def _compute_pending_stats(state: State) -> dict[int, tuple[int, int]]:
    """Compute `_pending_stats` for all quota rows in O(agent types with pending requests)."""
    found: dict[int, tuple[int, int]] = {}
    for agent_type, waiting in state.queue.by_type().items():
        first_ms = next(iter(waiting.values()))
        for row in state.quotas.chain(state.quotas.charged_row(agent_type)):
            since_ms, count = found.get(row, (first_ms, 0))
            found[row] = min(since_ms, first_ms), count + len(waiting)
    return found


# Invariants


def find_violations(state: State) -> Iterator[str]:
    """Check that effective quota values equal configured values plus active adjustments."""
    quotas = state.quotas
    adjustments = state.quotas.adjustments
    for row, active_rules in adjustments.activations.items():
        known = [rule.name for rule in adjustments.rules.get(row, ())]
        if any(name not in known for name in active_rules):
            yield f"quota {quotas.names[row]}: rules {sorted(active_rules)} have fired, but only {known} exist"
    divided = divide_nominal(quotas, quotas.nominal_shares)
    for row in quotas.rows_in_order():
        is_adjusted = any(active.steps for active in adjustments.activations.get(row, {}).values())
        if is_adjusted != (row in adjustments.configured):
            yield f"quota {quotas.names[row]}: saved base values are {'missing' if is_adjusted else 'stale'}"
        effective = {
            LIMIT: quotas.named_limits(row),
            NOMINAL: _set_values(quotas.lending.nominal[row], UNSET),
            BORROWING: _set_values(quotas.lending.borrowing[row], NO_LIMIT),
        }
        for target, current in effective.items():
            is_divided = target == NOMINAL and row in divided
            amounts = divided[row] if is_divided else effective_amounts(state, row, target)
            expected = state.kinds.columns(tuple(amounts.items()))
            if current != expected and not (target == BORROWING and row in quotas.soft):
                yield f"quota {quotas.names[row]}: {TARGET_NAMES[target]} is {current}, should be {expected}"
        if quotas.weights[row] != effective_amounts(state, row, WEIGHT)[WEIGHT_KEY]:
            yield f"quota {quotas.names[row]}: unexpected weight {quotas.weights[row]}"


def _set_values(amounts_of_row: Column, unset: int) -> dict[int, int]:
    return {column: each for column, each in enumerate(amounts_of_row.tolist()) if each != unset}
