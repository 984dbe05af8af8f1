"""Rules that automatically and temporarily adjust a quota.

A rule has conditions (all must hold), a target, a step size, a duration, bounds and a cooldown.
Once fired, it is active until its duration ends or it is removed. Firing again while active adds a
step and restarts the duration. Steps are applied on top of the current configuration and never
overwrite it. `quota.adjustment` decides when rules fire.

Storage format: append fields with defaults; never rename or reorder them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import AMOUNT_MAX, Vector

OLDEST_WAIT: Final = 1
"""Metric: wait time of the oldest pending request in the quota's subtree, in ms."""
PENDING_COUNT: Final = 2
"""Metric: number of pending requests in the quota's subtree."""
FLEET: Final = 3
"""Metric: fleet utilization, in thousandths."""
LIMIT: Final = 4
"""As a metric, utilization of the limit in thousandths; as a target, the limit itself. `NOMINAL`
works the same way.
"""
NOMINAL: Final = 5
BORROWING: Final = 6
WEIGHT: Final = 7
MEASURE_NAMES: Final = {
    OLDEST_WAIT: "waits",
    PENDING_COUNT: "waiting",
    FLEET: "fleet",
    LIMIT: "limit",
    NOMINAL: "nominal",
}
TARGET_NAMES: Final = {
    NOMINAL: "nominal",
    LIMIT: "limit",
    BORROWING: "borrowing_limit",
    WEIGHT: "weight",
}
WEIGHT_KEY: Final = "weight"
"""Used in place of a resource kind when the target is the weight."""

PERMILLE: Final = 1000
RELATIVE_STEP_MAX: Final = 10 * PERMILLE
"""Largest relative step: ten times the configured value."""
STEPS_MAX: Final = 100
COOLDOWN_MS_MIN: Final = 10_000
"""Limits how fast rules that trigger each other can oscillate."""
RULES_MAX: Final = 256
"""Limit for the whole quota tree, because every rule is evaluated after each entry."""
RULES_PER_QUOTA_MAX: Final = 16
CONDITIONS_MAX: Final = 8

OVER: Final = "OVER"
REPLACED: Final = "REPLACED"


@dataclass(frozen=True, slots=True)
class Condition:
    """A threshold test: the metric is at least `amount`, or less than it if `below` is set.

    For utilization metrics, `kind` selects the resource; empty selects the most utilized one.
    """

    measure: int
    amount: int
    below: bool = False
    kind: str = ""


@dataclass(frozen=True, slots=True)
class Adjustment:
    """An automatic quota adjustment rule.

    Attributes:
        by: Step size in canonical units, or in thousandths of the configured value if `share` is
            set. Negative steps lower the target.
        kind: Resource to adjust; empty means every configured kind.
        lasts_ms: Duration of the adjustment; 0 means as long as the rule exists.
        bounds: Ceiling when raising or floor when lowering, by kind or `WEIGHT_KEY`.
        expires_ms: Time when the rule is disabled and its steps are reverted; 0 means never.
    """

    name: str
    conditions: tuple[Condition, ...]
    target: int
    by: int
    share: bool = False
    kind: str = ""
    lasts_ms: int = 0
    cooldown_ms: int = COOLDOWN_MS_MIN
    bounds: Vector = ()
    expires_ms: int = 0


@dataclass(frozen=True, slots=True)
class Reason:
    """A satisfied condition with its observed value. `kind` is the most utilized resource."""

    condition: Condition
    measured: int
    kind: str = ""


@dataclass(frozen=True, slots=True)
class QuotaAdjusted:
    """An adjustment rule fired and changed a quota.

    Attributes:
        quota: Quota name.
        rule: Rule name.
        steps: Number of steps now in effect.
        until_ms: Time when the steps are reverted; 0 means they last as long as the rule.
        target: Adjusted setting: limit, nominal quota, borrowing limit or weight.
        before: Previous effective values, for the kinds (or `weight`) that changed.
        after: New effective values.
        reasons: Satisfied conditions with their observed values.
    """

    quota: str
    rule: str
    steps: int
    until_ms: int
    target: int
    before: Vector
    after: Vector
    reasons: tuple[Reason, ...] = ()


@dataclass(frozen=True, slots=True)
class AdjustmentEnded:
    """An automatic quota adjustment was reverted.

    Attributes:
        quota: Quota name.
        rule: Rule name.
        reason: `OVER` if it expired, `REPLACED` if the rule was changed or removed.
        target: Adjusted setting: limit, nominal quota, borrowing limit or weight.
        before: Previous effective values, for the kinds (or `weight`) that changed.
        after: New effective values.
    """

    quota: str
    rule: str
    reason: str
    target: int
    before: Vector
    after: Vector


@dataclass(frozen=True, slots=True)
class Activation:
    """A rule's active steps (0 if inactive), their expiry, and the time it last fired."""

    steps: int
    until_ms: int
    fired_ms: int


@dataclass(frozen=True, slots=True)
class ConfiguredValues:
    """A quota's limits (by kind column) and weight, before adjustments."""

    limits: Mapping[int, int]
    weight: int


class Adjustments:
    """Adjustment rules, their activations and the unadjusted values, by quota row.

    Only `activations` is stored. `wait_stats` caches (oldest enqueue time, pending count) per row
    for one version of the queue.
    """

    __slots__ = ("activations", "configured", "rules", "wait_stats", "wait_stats_version")

    def __init__(self) -> None:
        self.rules: dict[int, tuple[Adjustment, ...]] = {}
        self.activations: dict[int, dict[str, Activation]] = {}
        self.configured: dict[int, ConfiguredValues] = {}
        self.wait_stats: dict[int, tuple[int, int]] = {}
        self.wait_stats_version = -1

    def count(self) -> int:
        """Return the number of rules in the whole tree."""
        return sum(map(len, self.rules.values()))

    def in_order(self) -> Iterator[tuple[int, Adjustment]]:
        """Yield (row, rule), ordered by row and then by declaration."""
        for row in sorted(self.rules):  # Insertion order differs after a restore.
            for rule in self.rules[row]:
                yield row, rule

    def activation(self, row: int, name: str) -> Activation | None:
        """Return a rule's activation, or None if it has never fired."""
        return self.activations.get(row, {}).get(name)

    def deadline_ms(self, row: int) -> int:
        """Return the earliest expiry of a quota's active adjustments, or 0 if none."""
        activations = self.activations.get(row, {}).values()
        return min(
            (
                activation.until_ms
                for activation in activations
                if activation.steps and activation.until_ms
            ),
            default=0,
        )

    def replace(self, row: int, rules: tuple[Adjustment, ...]) -> None:
        """Replace a quota's rules, keeping the activations of unchanged rules."""
        unchanged = [rule.name for rule in rules if rule in self.rules.get(row, ())]
        activations = {
            name: activation
            for name, activation in self.activations.pop(row, {}).items()
            if name in unchanged
        }
        self.rules.pop(row, None)
        if rules:
            self.rules[row] = rules
        if activations:
            self.activations[row] = activations

    def to_snapshot(self) -> list[list[object]]:
        """Serialize the activations."""
        return [
            [row, name, activation.steps, activation.until_ms, activation.fired_ms]
            for row, activations in sorted(self.activations.items())
            for name, activation in sorted(activations.items())
        ]

    def save_configured(self, row: int, configured: ConfiguredValues) -> None:
        """Keep a quota's configured values while it has an active adjustment."""
        self.configured.pop(row, None)
        if any(activation.steps for activation in self.activations.get(row, {}).values()):
            self.configured[row] = configured

    def set_activation(self, row: int, name: str, activation: Activation) -> None:
        self.activations.setdefault(row, {})[name] = activation

    def active_rules(
        self, row: int, target: int, step_overrides: Mapping[str, int]
    ) -> list[tuple[Adjustment, int]]:
        """Return (rule, steps) for the active rules on a target.

        `step_overrides` substitutes hypothetical step counts, by rule name.
        """
        activations = self.activations.get(row, {}).items()
        steps = {**{name: activation.steps for name, activation in activations}, **step_overrides}
        rules = (rule for rule in self.rules.get(row, ()) if rule.target == target)
        return [(rule, steps[rule.name]) for rule in rules if steps.get(rule.name)]


def apply_adjustments(
    amounts: Mapping[str, int], rules: Iterable[tuple[Adjustment, int]], maximum: int = AMOUNT_MAX
) -> dict[str, int]:
    """Apply the rules' steps in order. `maximum` caps rules that have no bound."""
    result = dict(amounts)
    for rule, steps in rules:
        bounds = dict(rule.bounds)
        for kind in (rule.kind,) if rule.kind else tuple(amounts):
            if kind in result:
                change = _step_size(rule, amounts[kind]) * steps
                result[kind] = _add_bounded(result[kind], change, bounds.get(kind), maximum)
    return result


def _step_size(rule: Adjustment, amount: int) -> int:
    """Return the size of one step, rounding relative steps toward zero."""
    if not rule.share:
        return rule.by
    magnitude = amount * abs(rule.by) // PERMILLE
    return magnitude if rule.by > 0 else -magnitude


def _add_bounded(current: int, change: int, bound: int | None, maximum: int) -> int:
    """Add `change`, stopping at the bound. A value already past the bound is unchanged."""
    if change > 0:
        return max(current, min(current + change, maximum if bound is None else bound))
    return min(current, max(current + change, 0 if bound is None else bound))


def changed_amounts(before: Mapping[str, int], after: Mapping[str, int]) -> tuple[Vector, Vector]:
    """Return `before` and `after`, restricted to the kinds that differ."""
    kinds: Sequence[str] = sorted(kind for kind in after if before[kind] != after[kind])
    return tuple((kind, before[kind]) for kind in kinds), tuple(
        (kind, after[kind]) for kind in kinds
    )
