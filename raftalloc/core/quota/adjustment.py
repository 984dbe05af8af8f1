"""Fire and expire automatic quota adjustments (defined in `model.adjustments`).

Rules are evaluated once per log entry, after its commands. A condition that becomes true through
time alone schedules a `Tick` for that instant. The last firing time is replicated state, so a rule
fires identically on every replica and does not fire again after a restart or a leader change.

Evaluation terminates because a rule fires at most once per cooldown, and only if that changes a
value or extends an active adjustment.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from typing import Final

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.adjustments import (
    BORROWING,
    FLEET,
    LIMIT,
    NOMINAL,
    OF_WEIGHT,
    ONE,
    OVER,
    STEPS_MAX,
    TARGET_NAMES,
    WAITING,
    WAITS,
    WEIGHT,
    Adjustment,
    AdjustmentEnded,
    Condition,
    QuotaAdjusted,
    Reason,
    adjusted,
    differing,
)
from raftalloc.core.model.commands import WEIGHT_MAX
from raftalloc.core.model.events import Event
from raftalloc.core.model.quantities import AMOUNT_MAX
from raftalloc.core.model.quota_spec import NO_ALLOWANCE
from raftalloc.core.model.records import AdjustmentUse
from raftalloc.core.state.lending import NO_LIMIT, UNSET
from raftalloc.core.state.quotas import ROOT
from raftalloc.core.state.root import State

_FOR_EVER: Final = 1 << 62
_AS_IT_IS: Final[Mapping[str, int]] = {}


def fire(state: State) -> Generator[Event, None, bool]:
    """Fire each due rule once and return whether any fired."""
    fired = False
    for row, rule in list(state.quotas.adjustments.in_order()):
        if 0 < due_ms(state, row, rule) <= state.now_ms:
            yield _fired(state, row, rule)
            fired = True
    return fired


def next_ms(state: State) -> int:
    """Return the next time a rule is due if the state does not change, or 0 for never."""
    rules = state.quotas.adjustments.in_order()
    times = (due_ms(state, row, rule) for row, rule in rules)
    return min((at_ms for at_ms in times if at_ms), default=0)


def due_ms(state: State, row: int, rule: Adjustment) -> int:
    """Return when this rule fires if the state does not change, or 0 for never."""
    force = state.quotas.adjustments.force(row, rule.name)
    at_ms = max(state.now_ms, force.fired_ms + rule.cooldown_ms if force else 0)
    until_ms = rule.expires_ms or _FOR_EVER
    # Queue conditions are the most expensive, so evaluate them last.
    for condition in sorted(rule.conditions, key=lambda each: each.measure <= WAITING):
        if at_ms >= until_ms:
            return 0
        begins_ms, ends_ms = _span(state, row, condition)
        at_ms, until_ms = max(at_ms, begins_ms), min(until_ms, ends_ms)
    if at_ms >= until_ms:
        return 0
    lasts = force is not None and force.steps > 0 and _until_ms(rule, at_ms) > force.until_ms > 0
    return at_ms if lasts or _changes(state, row, rule) else 0


def uses(state: State, row: int) -> tuple[AdjustmentUse, ...]:
    """Return the applied steps and next due time of each rule on a quota."""
    adjustments = state.quotas.adjustments
    found = []
    for rule in adjustments.rules.get(row, ()):
        force = adjustments.force(row, rule.name)
        done = (force.steps, force.until_ms, force.fired_ms) if force else (0, 0, 0)
        found.append(AdjustmentUse(rule.name, *done, due_ms(state, row, rule)))
    return tuple(found)


def end(state: State, name: str) -> Iterator[Event]:
    """End a quota's active adjustments that have expired."""
    row, adjustments = state.quotas.row(name), state.quotas.adjustments
    for rule in adjustments.rules[row]:
        force = adjustments.force(row, rule.name)
        if force and force.steps and 0 < force.until_ms <= state.now_ms:
            yield ended(state, row, rule, OVER)


def ended(state: State, row: int, rule: Adjustment, reason: str) -> AdjustmentEnded:
    """Build the event that reverts a rule's adjustment."""
    now, then = amounts(state, row, rule.target), amounts(state, row, rule.target, {rule.name: 0})
    name = state.quotas.names[row]
    return AdjustmentEnded(name, rule.name, reason, rule.target, *differing(now, then))


def amounts(
    state: State, row: int, target: int, steps: Mapping[str, int] = _AS_IT_IS
) -> dict[str, int]:
    """Return the adjusted value of `target`, by kind.

    `steps` overrides the active step counts, by rule name.
    """
    rules = state.quotas.adjustments.in_force(row, target, steps)
    return adjusted(
        as_set(state, row, target), rules, WEIGHT_MAX if target == WEIGHT else AMOUNT_MAX
    )


def as_set(state: State, row: int, target: int) -> dict[str, int]:
    """Return the value of `target` before adjustments, by kind."""
    quotas, names = state.quotas, state.kinds.names
    allowance = quotas.allowances.get(row, NO_ALLOWANCE)
    if target in (NOMINAL, BORROWING):
        return dict(allowance.nominal if target == NOMINAL else allowance.borrowing)
    if target == WEIGHT:
        return {OF_WEIGHT: quotas.as_set(row).weight}
    return {names[column]: amount for column, amount in quotas.as_set(row).limits.items()}


def _fired(state: State, row: int, rule: Adjustment) -> QuotaAdjusted:
    force = state.quotas.adjustments.force(row, rule.name)
    steps = _steps(state, row, rule)
    if force and not _changes(state, row, rule):
        steps = force.steps  # Only extend the expiry.
    until_ms = _until_ms(rule, state.now_ms)
    now, then = (
        amounts(state, row, rule.target),
        amounts(state, row, rule.target, {rule.name: steps}),
    )
    reasons = tuple(_reason(state, row, condition) for condition in rule.conditions)
    name = state.quotas.names[row]
    changed = differing(now, then)
    return QuotaAdjusted(name, rule.name, steps, until_ms, rule.target, *changed, reasons)


def _until_ms(rule: Adjustment, at_ms: int) -> int:
    """Return the expiry of an adjustment fired at `at_ms`, or 0 if it has none."""
    ends_ms = at_ms + rule.lasts_ms if rule.lasts_ms else rule.expires_ms
    return min(ends_ms, rule.expires_ms) if rule.expires_ms else ends_ms


def _steps(state: State, row: int, rule: Adjustment) -> int:
    force = state.quotas.adjustments.force(row, rule.name)
    return min(force.steps + 1, STEPS_MAX) if force else 1


def _changes(state: State, row: int, rule: Adjustment) -> bool:
    then = amounts(state, row, rule.target, {rule.name: _steps(state, row, rule)})
    return then != amounts(state, row, rule.target)


# Conditions


def _span(state: State, row: int, condition: Condition) -> tuple[int, int]:
    """Return the interval in which a condition holds if the state does not change.

    The empty interval is `(_FOREVER, 0)`.
    """
    if condition.measure == WAITS:
        since_ms, count = _waits(state, row)
        turns_ms = since_ms + condition.amount if count else _FOR_EVER
        return (0, turns_ms) if condition.below else (turns_ms, _FOR_EVER)
    measured, kind = _measured(state, row, condition)
    known = kind or condition.measure == WAITING
    holds = known and (measured < condition.amount) == condition.below
    return (0, _FOR_EVER) if holds else (_FOR_EVER, 0)


def _reason(state: State, row: int, condition: Condition) -> Reason:
    if condition.measure == WAITS:
        since_ms, count = _waits(state, row)
        return Reason(condition, state.now_ms - since_ms if count else 0)
    return Reason(condition, *_measured(state, row, condition))


def _measured(state: State, row: int, condition: Condition) -> tuple[int, str]:
    """Return `(count, "")`, or `(thousandths, kind)` for a utilization condition.

    The kind is empty if the utilization has no denominator.
    """
    if condition.measure == WAITING:
        return _waits(state, row)[1], ""
    names = state.kinds.names
    columns = (state.kinds.column(condition.kind),) if condition.kind else range(len(names))
    fullest, found = -1, ""
    for column in columns:
        of = _whole(state, row, condition.measure, column) if column >= 0 else -1
        if of < 0:
            continue
        used = state.quotas.taken(
            state.quotas.row(ROOT) if condition.measure == FLEET else row, column
        )
        share = used * ONE // of if of else ONE
        if share > fullest:
            fullest, found = share, names[column]
    return fullest, found


def _whole(state: State, row: int, measure: int, column: int) -> int:
    """Return the denominator of a utilization measure, or -1 if it is undefined."""
    quotas = state.quotas
    if measure == FLEET:
        return state.fleet.totals[column] or -1
    if measure == LIMIT:
        limit = quotas.limit.item(row, column)
        return -1 if limit == NO_LIMIT else limit
    own = quotas.lending.quota.item(row, column)
    return own if own or quotas.lending.nominal.item(row, column) != UNSET else -1


def _waits(state: State, row: int) -> tuple[int, int]:
    """Return the oldest arrival time and the count of pending requests in a subtree."""
    adjustments = state.quotas.adjustments
    if adjustments.waits_version != state.queue.version:
        adjustments.waits = _all_waits(state)
        adjustments.waits_version = state.queue.version
    return adjustments.waits.get(row, (0, 0))


def _all_waits(state: State) -> dict[int, tuple[int, int]]:
    """Compute `_pending_stats` for all quota rows in O(agent types with pending requests)."""
    found: dict[int, tuple[int, int]] = {}
    for agent_type, waiting in state.queue.by_type().items():
        first_ms = next(iter(waiting.values()))
        for row in state.quotas.chain(state.quotas.charged_row(agent_type)):
            since_ms, count = found.get(row, (first_ms, 0))
            found[row] = min(since_ms, first_ms), count + len(waiting)
    return found


# Invariants


def flaws(state: State) -> Iterator[str]:
    """Check that effective quota values equal configured values plus active adjustments."""
    quotas, adjustments = state.quotas, state.quotas.adjustments
    for row, forces in adjustments.forces.items():
        known = [rule.name for rule in adjustments.rules.get(row, ())]
        if any(name not in known for name in forces):
            yield f"quota {quotas.names[row]}: rules {sorted(forces)} have fired, but only {known} exist"
    for row in quotas.rows_in_order():
        is_adjusted = any(force.steps for force in adjustments.forces.get(row, {}).values())
        if is_adjusted != (row in adjustments.as_set):
            yield f"quota {quotas.names[row]}: saved base values are {'missing' if is_adjusted else 'stale'}"
        holds = {
            LIMIT: quotas.limits_of(row),
            NOMINAL: _that_are(quotas.lending.nominal[row], UNSET),
            BORROWING: _that_are(quotas.lending.borrowing[row], NO_LIMIT),
        }
        for target, now in holds.items():
            then = state.kinds.columns(tuple(amounts(state, row, target).items()))
            if now != then and not (target == BORROWING and row in quotas.soft):
                yield f"quota {quotas.names[row]}: {TARGET_NAMES[target]} is {now}, should be {then}"
        if quotas.weights[row] != amounts(state, row, WEIGHT)[OF_WEIGHT]:
            yield f"quota {quotas.names[row]}: unexpected weight {quotas.weights[row]}"


def _that_are(amounts_of_row: Column, unset: int) -> dict[int, int]:
    return {column: each for column, each in enumerate(amounts_of_row.tolist()) if each != unset}
