"""Validate the `terms` field of a request and convert it to a `PlacementSpec`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.config.source import WEIGHT_MAX
from raftalloc.core.model import commands, placement_spec
from raftalloc.core.model.placement_spec import (
    NO_TERMS,
    Affinity,
    Alternative,
    Spread,
    Terms,
    Toleration,
)
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from raftalloc.api.v1 import types_pb2
    from raftalloc.core.model.quantities import Vector

    Demand = Callable[[Mapping[str, int], Sequence[str]], tuple[Vector, tuple[str, ...]]]

TOLERATIONS_MAX: Final = 16
Preference = int | tuple[tuple[str, int], ...]
"""The default placement policy: a policy number, or (policy name, weight) pairs."""

LABELS_MAX: Final = 16
SPREAD_MAX: Final = 4
AFFINITY_MAX: Final = 8
ALTERNATIVES_MAX: Final = 4


def terms_of(message: types_pb2.Terms, demand: Demand, *, count: int, gang: bool) -> Terms:
    """Convert `terms`, using `parse_demand` for the resources and models of each alternative."""
    if not message.ByteSize():
        return NO_TERMS
    for field, limit in (
        ("scorers", len(commands.POLICIES)),
        ("tolerations", TOLERATIONS_MAX),
        ("labels", LABELS_MAX),
        ("spread", SPREAD_MAX),
        ("affinity", AFFINITY_MAX),
        ("alternatives", ALTERNATIVES_MAX),
    ):
        validation.at_most(f"terms.{field}", getattr(message, field), limit)
    _check_gang(message, count, gang=gang)
    return Terms(
        pool=validation.name("terms.pool", message.pool),
        scorers=_scorers(message.scorers),
        tolerations=tuple(_tolerations(message)),
        labels=_labels(message.labels),
        spread=tuple(_spread(message)),
        affinity=tuple(_affinity(message)),
        alternatives=tuple(_alternatives(message, demand)),
        gang_min=message.gang_min,
        gang_layout=message.gang_layout,
        gang_key=validation.name("terms.gang_key", message.gang_key),
        budget=validation.digest_of("terms.budget_token", message.budget_token),
    )


def preference_of(text: str) -> Preference:
    """Parse an already validated `[placement] policy`, such as `best_fit` or `fgd=2,spread=1`."""
    if "=" not in text:
        return commands.POLICY_NUMBERS[text]
    parts = (part.partition("=") for part in text.split(","))
    return tuple(sorted((name, int(weight)) for name, _, weight in parts))


def _check_gang(message: types_pb2.Terms, count: int, *, gang: bool) -> None:
    validation.whole("terms.gang_min", message.gang_min, 0, count)
    if message.gang_layout not in placement_spec.GANG_LAYOUT_NAMES:
        known = ", ".join(placement_spec.GANG_LAYOUT_NAMES.values())
        problem = f"{message.gang_layout} is not a valid gang layout"
        raise InvalidRequest("terms.gang_layout", problem, f"use one of: {known}")
    if gang and count > 1:
        return
    for field in ("gang_min", "gang_layout", "gang_key"):
        if getattr(message, field):
            raise InvalidRequest(
                f"terms.{field}", "applies only to gangs", "set gang and a count above 1"
            )


def _scorers(scorers: Mapping[str, int]) -> tuple[tuple[str, int], ...]:
    for name, weight in scorers.items():
        if name not in commands.POLICY_NUMBERS:
            known = ", ".join(commands.POLICY_NUMBERS)
            problem = f"{validation.shown(name)} is not a valid policy"
            raise InvalidRequest("terms.scorers", problem, f"use one of: {known}")
        validation.whole(f"terms.scorers.{name}", weight, 1, WEIGHT_MAX)
    return tuple(sorted(scorers.items()))


def _labels(labels: Mapping[str, str]) -> tuple[placement_spec.Label, ...]:
    for key in placement_spec.IMPLIED_LABELS:
        if key in labels:
            problem = "is a reserved label that is set automatically"
            raise InvalidRequest(f"terms.labels.{key}", problem, "choose another key")
    return tuple(
        (validation.required_name("terms.labels", key), validation.name("terms.labels", value))
        for key, value in sorted(labels.items())
    )


def _tolerations(message: types_pb2.Terms) -> Iterator[Toleration]:
    for row, each in enumerate(message.tolerations):
        field = f"terms.tolerations[{row}]"
        validation.at_most(f"{field}.values", each.values, TOLERATIONS_MAX)
        values = tuple(validation.name(f"{field}.values", value) for value in each.values)
        yield Toleration(validation.name(f"{field}.key", each.key), values)


def _label(
    field: str, each: types_pb2.Terms.Spread | types_pb2.Terms.Affinity
) -> placement_spec.Label:
    key = validation.required_name(f"{field}.label_key", each.label_key)
    return key, validation.name(f"{field}.label_value", each.label_value)


def _spread(message: types_pb2.Terms) -> Iterator[Spread]:
    for row, each in enumerate(message.spread):
        field = f"terms.spread[{row}]"
        skew = validation.whole(f"{field}.max_skew", each.max_skew, 0, commands.COUNT_MAX) or 1
        key = validation.name(f"{field}.key", each.key)
        yield Spread(key, _label(field, each), skew, each.soft)


def _affinity(message: types_pb2.Terms) -> Iterator[Affinity]:
    hard: dict[tuple[str, placement_spec.Label], tuple[bool, int]] = {}
    for row, each in enumerate(message.affinity):
        field = f"terms.affinity[{row}]"
        found = Affinity(
            validation.name(f"{field}.key", each.key), _label(field, each), each.anti, each.soft
        )
        if not each.soft:
            anti, first = hard.setdefault((found.key, found.label), (each.anti, row))
            if anti != each.anti:
                problem = f"contradicts terms.affinity[{first}]"
                raise InvalidRequest(field, problem, "remove one of them or make it soft")
        yield found


def _alternatives(message: types_pb2.Terms, demand: Demand) -> Iterator[Alternative]:
    for row, each in enumerate(message.alternatives):
        try:
            yield Alternative(*demand(each.resources, each.gpu_models))
        except InvalidRequest as error:
            field = f"terms.alternatives[{row}].{error.field}"
            raise InvalidRequest(field, error.problem, error.remedy) from error
