"""Rules that adjust quotas, from messages: everything that does not depend on the state is checked here."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.client.adjustments import COOLDOWN_MS
from raftalloc.core.model.adjustments import (
    BORROWING,
    BY_MAX,
    CONDITIONS_MAX,
    COOLDOWN_MS_MIN,
    LIMIT,
    MEASURE_NAMES,
    NOMINAL,
    OF_WEIGHT,
    ONE,
    RULES_PER_QUOTA_MAX,
    TARGET_NAMES,
    WAITING,
    WAITS,
    WEIGHT,
    Adjustment,
    Condition,
)
from raftalloc.core.model.commands import WEIGHT_MAX
from raftalloc.core.model.quantities import AMOUNT_MAX, DURATION_MS_MAX, KINDS_MAX, Vector
from raftalloc.errors import InvalidRequest
from raftalloc.server import checks, convert

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import quotas_pb2
    from raftalloc.core.model.quota_spec import Allowance

_WAITING_MAX: Final = 1 << 30
_SHARE_MAX: Final = 100 * ONE


def adjustments(field: str, messages: Sequence[quotas_pb2.Adjustment]) -> tuple[Adjustment, ...]:
    """Each name once."""
    checks.at_most(field, messages, RULES_PER_QUOTA_MAX)
    found: dict[str, Adjustment] = {}
    for at, message in enumerate(messages):
        rule = _adjustment(f"{field}[{at}]", message)
        if rule.name in found:
            problem = f"{checks.shown(rule.name)} stands there twice"
            raise InvalidRequest(f"{field}[{at}].name", problem, "give each rule a name of its own")
        found[rule.name] = rule
    return tuple(found.values())


def check_targets(field: str, limits: Vector, allowance: Allowance) -> None:
    """Each rule finds something to change: what is not set cannot be raised, or lowered."""
    there = {LIMIT: limits, NOMINAL: allowance.nominal, BORROWING: allowance.borrowing}
    for at, rule in enumerate(allowance.adjustments):
        kinds = [kind for kind, _ in there.get(rule.target, ())]
        if rule.target == WEIGHT or rule.kind in kinds or (kinds and not rule.kind):
            continue
        name = f"{TARGET_NAMES[rule.target]} of {rule.kind or 'any kind'}"
        remedy = "set one first (`raftalloc quota set`), if only to 0"
        raise InvalidRequest(f"{field}[{at}].target", f"there is no {name} to change", remedy)


def _adjustment(field: str, message: quotas_pb2.Adjustment) -> Adjustment:
    convert.no_surplus(message)
    name = checks.required_name(f"{field}.name", message.name)
    if message.target not in TARGET_NAMES:
        known = ", ".join(TARGET_NAMES.values())
        raise InvalidRequest(f"{field}.target", "is missing", f"say one of {known}")
    checks.at_most(f"{field}.conditions", message.conditions, CONDITIONS_MAX)
    if not message.conditions:
        problem, remedy = "is empty", "say when it fires, such as waits>5m"
        raise InvalidRequest(f"{field}.conditions", problem, remedy)
    lasts_ms = _length(f"{field}.lasts_ms", message.lasts_ms)
    cooldown_ms = _length(f"{field}.cooldown_ms", message.cooldown_ms)
    return Adjustment(
        name=name,
        conditions=tuple(
            _condition(f"{field}.conditions[{at}]", each)
            for at, each in enumerate(message.conditions)
        ),
        target=message.target,
        by=_by(field, message),
        share=message.share,
        kind=_kind(f"{field}.kind", message.kind) if message.target != WEIGHT else "",
        lasts_ms=lasts_ms,
        cooldown_ms=cooldown_ms or lasts_ms or COOLDOWN_MS,
        bounds=_bounds(f"{field}.bounds", message),
        expires_ms=checks.time_ms(f"{field}.expires_ms", message.expires_ms),
    )


def _length(field: str, value: int) -> int:
    return checks.whole(field, value, COOLDOWN_MS_MIN, DURATION_MS_MAX) if value else 0


def _condition(field: str, message: quotas_pb2.Adjustment.Condition) -> Condition:
    convert.no_surplus(message)
    if message.measure not in MEASURE_NAMES:
        known = ", ".join(MEASURE_NAMES.values())
        raise InvalidRequest(f"{field}.measure", "is missing", f"say one of {known}")
    most = {WAITS: DURATION_MS_MAX, WAITING: _WAITING_MAX}.get(message.measure, _SHARE_MAX)
    kind = message.kind if message.measure > WAITING else ""
    amount = checks.whole(f"{field}.amount", message.amount, 0, most)
    return Condition(message.measure, amount, message.below, _kind(f"{field}.kind", kind))


def _kind(field: str, kind: str) -> str:
    if kind and not checks.known_kind(kind):
        problem = f"{checks.shown(kind)} is no resource kind"
        raise InvalidRequest(field, problem, "name one, such as gpu or disk.nvme")
    return kind


def _by(field: str, message: quotas_pb2.Adjustment) -> int:
    """Not nothing; an amount only of what is named, since kinds have units of their own."""
    if not message.by:
        raise InvalidRequest(f"{field}.by", "is 0, which changes nothing", "raise or lower it")
    if not message.share and not message.kind and message.target != WEIGHT:
        raise InvalidRequest(f"{field}.kind", "is missing", "name one, or change a share of each")
    most = BY_MAX if message.share else WEIGHT_MAX if message.target == WEIGHT else AMOUNT_MAX
    return checks.whole(f"{field}.by", message.by, -most, most)


def _bounds(field: str, message: quotas_pb2.Adjustment) -> Vector:
    """By kind, or that of a weight."""
    if message.target != WEIGHT:
        return checks.vector(field, message.bounds, KINDS_MAX, 0)
    if any(name != OF_WEIGHT for name in message.bounds):
        raise InvalidRequest(field, "names a kind, and a weight has none", f"give {OF_WEIGHT}")
    name = f"{field}.{OF_WEIGHT}"
    bounds = message.bounds.items()
    return tuple((key, checks.whole(name, bound, 0, WEIGHT_MAX)) for key, bound in bounds)
