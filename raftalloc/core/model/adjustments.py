"""Adjustments: rules of a quota node that change its amounts by themselves, for a while, and take it back.

An ADJUSTMENT says when (conditions, all of which must hold), what (a target, and by how much), for how long, never past
which bounds, and how soon again (its cooldown). When it fires, it is IN FORCE until its time is over or the rule goes;
each time that it fires meanwhile it takes one more step and begins its time anew. What was set is never overwritten:
steps are laid over whatever is set at the moment, and are gone without a trace when they end. `adjusting` decides.

Storage formats (`formats`, `snapshot`): append fields with defaults, never rename or reorder.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import AMOUNT_MAX, Vector

WAITS: Final = 1
"""How long the oldest request waits that is charged at or below the node, in ms."""
WAITING: Final = 2
"""How many requests wait there."""
FLEET: Final = 3
"""What of the whole fleet is in use, in thousandths."""
LIMIT: Final = 4
"""What of the node's limit is in use, in thousandths; as a target, the limit itself. NOMINAL likewise."""
NOMINAL: Final = 5
BORROWING: Final = 6
WEIGHT: Final = 7
MEASURE_NAMES: Final = {
    WAITS: "waits",
    WAITING: "waiting",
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
OF_WEIGHT: Final = "weight"
"""Under this name bounds and changes have a weight, where other targets have kinds."""

ONE: Final = 1000
BY_MAX: Final = 10 * ONE
"""A step changes what is set by ten times of it at most."""
STEPS_MAX: Final = 100
COOLDOWN_MS_MIN: Final = 10_000
"""So that rules that push each other do so no more often than this."""
RULES_MAX: Final = 256
"""In the whole tree: so many are looked at after each entry."""
RULES_PER_QUOTA_MAX: Final = 16
CONDITIONS_MAX: Final = 8

OVER: Final = "OVER"
REPLACED: Final = "REPLACED"


@dataclass(frozen=True, slots=True)
class Condition:
    """A measure is at `amount` or above, or below it. kind: of shares; empty: whichever is fullest."""

    measure: int
    amount: int
    below: bool = False
    kind: str = ""


@dataclass(frozen=True, slots=True)
class Adjustment:
    """One rule. by: in canonical units or, with `share`, in thousandths of what is set; below 0: it lowers.

    kind: which one; empty: each that is set. lasts_ms: 0: as long as the rule stands. bounds: by kind (or OF_WEIGHT),
    how far it raises, or lowers. expires_ms: from then on it does nothing, and nothing of it is left; 0: never.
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
    """A condition that held, and what was measured; kind: which was fullest."""

    condition: Condition
    measured: int
    kind: str = ""


@dataclass(frozen=True, slots=True)
class QuotaAdjusted:
    """A rule fired: so many of its steps are in force until until_ms (0: as long as it stands).

    before, after: the amounts of its target that hold, by kind (or OF_WEIGHT), where they change.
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
    """What a rule had changed is taken back: its time is OVER, or the rule was REPLACED or removed."""

    quota: str
    rule: str
    reason: str
    target: int
    before: Vector
    after: Vector


@dataclass(frozen=True, slots=True)
class Force:
    """What a rule has done: steps in force (0: none) until until_ms, and when it fired last."""

    steps: int
    until_ms: int
    fired_ms: int


@dataclass(frozen=True, slots=True)
class AsSet:
    """What was set of a node that is adjusted: limits by column, and its weight."""

    limits: Mapping[int, int]
    weight: int


class Adjustments:
    """By row of the quota tree: the rules, what they have done, and what was set beneath what they changed.

    `rules` and `as_set` are derived, and so is `waits`: by row since when somebody waits, and how many, as of a version
    of the queue.
    """

    __slots__ = ("as_set", "forces", "rules", "waits", "waits_version")

    def __init__(self) -> None:
        """Start without rules."""
        self.rules: dict[int, tuple[Adjustment, ...]] = {}
        self.forces: dict[int, dict[str, Force]] = {}
        self.as_set: dict[int, AsSet] = {}
        self.waits: dict[int, tuple[int, int]] = {}
        self.waits_version = -1

    def count(self) -> int:
        """Rules in the whole tree."""
        return sum(map(len, self.rules.values()))

    def in_order(self) -> Iterator[tuple[int, Adjustment]]:
        """Every rule and its row: by row, as they stand there."""
        for row in sorted(self.rules):  # a state that was read back has them in another order
            for rule in self.rules[row]:
                yield row, rule

    def force(self, row: int, name: str) -> Force | None:
        """What a rule has done; None: it has never fired."""
        return self.forces.get(row, {}).get(name)

    def deadline_ms(self, row: int) -> int:
        """When the next of what is in force at a node ends; 0: never."""
        forces = self.forces.get(row, {}).values()
        return min((one.until_ms for one in forces if one.steps and one.until_ms), default=0)

    def replace(self, row: int, rules: tuple[Adjustment, ...]) -> None:
        """New rules for a node. What was done by others than these is forgotten."""
        kept = [rule.name for rule in rules if rule in self.rules.get(row, ())]
        forces = {name: one for name, one in self.forces.pop(row, {}).items() if name in kept}
        self.rules.pop(row, None)
        if rules:
            self.rules[row] = rules
        if forces:
            self.forces[row] = forces

    def parts(self) -> list[list[object]]:
        """What rules have done, for a snapshot."""
        return [
            [row, name, force.steps, force.until_ms, force.fired_ms]
            for row, forces in sorted(self.forces.items())
            for name, force in sorted(forces.items())
        ]

    def keep(self, row: int, as_set: AsSet) -> None:
        """Remember what was set of a node while anything is in force there."""
        self.as_set.pop(row, None)
        if any(force.steps for force in self.forces.get(row, {}).values()):
            self.as_set[row] = as_set

    def note(self, row: int, name: str, force: Force) -> None:
        """What a rule has done from here on."""
        self.forces.setdefault(row, {})[name] = force

    def in_force(
        self, row: int, target: int, other: Mapping[str, int]
    ) -> list[tuple[Adjustment, int]]:
        """The rules that change a target of a node now, each with its steps; other: of some, what they would be."""
        forces = self.forces.get(row, {}).items()
        steps = {**{name: force.steps for name, force in forces}, **other}
        rules = (rule for rule in self.rules.get(row, ()) if rule.target == target)
        return [(rule, steps[rule.name]) for rule in rules if steps.get(rule.name)]


def adjusted(
    amounts: Mapping[str, int], rules: Iterable[tuple[Adjustment, int]], most: int = AMOUNT_MAX
) -> dict[str, int]:
    """Amounts as they hold where they are set so: with the steps of rules laid over them in order, up to `most`."""
    found = dict(amounts)
    for rule, steps in rules:
        bounds = dict(rule.bounds)
        for kind in (rule.kind,) if rule.kind else tuple(amounts):
            if kind in found:
                change = _change(rule, amounts[kind]) * steps
                found[kind] = _moved(found[kind], change, bounds.get(kind), most)
    return found


def _change(rule: Adjustment, amount: int) -> int:
    """Of one step; a share is rounded towards nothing."""
    if not rule.share:
        return rule.by
    whole = amount * abs(rule.by) // ONE
    return whole if rule.by > 0 else -whole


def _moved(now: int, change: int, bound: int | None, most: int) -> int:
    """Up to the bound and no further. What stands beyond it already stays."""
    if change > 0:
        return max(now, min(now + change, most if bound is None else bound))
    return min(now, max(now + change, 0 if bound is None else bound))


def differing(before: Mapping[str, int], after: Mapping[str, int]) -> tuple[Vector, Vector]:
    """Of both only what is not the same."""
    kinds: Sequence[str] = sorted(kind for kind in after if before[kind] != after[kind])
    return tuple((kind, before[kind]) for kind in kinds), tuple(
        (kind, after[kind]) for kind in kinds
    )
