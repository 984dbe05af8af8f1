"""Validate the `terms` field of a request and convert it to a `PlacementSpec`.

`Terms` in types.proto documents each option. A *gang* is a request whose members start together. Its
*roles* are groups of members with their own resources. *Scorers* are weighted placement policies.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.config.options import WEIGHT_MAX
from raftalloc.core.model import commands
from raftalloc.core.model.scheduling import placement_spec
from raftalloc.core.model.scheduling.placement_spec import (
    NO_PLACEMENT_SPEC,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
    Toleration,
)
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.values.keywords import find_keyword

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from raftalloc.api.v1 import allocator_pb2, types_pb2
    from raftalloc.core.model.quantities import Vector

    DemandParser = Callable[[Mapping[str, int], Sequence[str]], tuple[Vector, tuple[str, ...]]]

DefaultPolicy = int | tuple[tuple[str, int], ...]
"""The default placement policy: a policy number, or (policy name, weight) pairs."""

TOLERATIONS_MAX: Final = 16
LABELS_MAX: Final = 16
SPREAD_MAX: Final = 4
AFFINITY_MAX: Final = 8
ALTERNATIVES_MAX: Final = 4
PROVIDERS_MAX: Final = 8


def parse_placement_spec(
    message: types_pb2.Terms, parse_demand: DemandParser, *, count: int, gang: bool
) -> PlacementSpec:
    """Convert `terms`, using `parse_demand` for the resources and models of each alternative."""
    if not message.ByteSize():
        return NO_PLACEMENT_SPEC
    for field, limit in (
        ("scorers", len(commands.POLICIES)),
        ("roles", placement_spec.ROLES_MAX),
        ("labels", LABELS_MAX),
        ("providers", PROVIDERS_MAX),
        ("spread", SPREAD_MAX),
        ("affinity", AFFINITY_MAX),
        ("alternatives", ALTERNATIVES_MAX),
    ):
        validation.max_items(f"terms.{field}", getattr(message, field), limit)
    _check_gang(message, count, gang=gang)
    return PlacementSpec(
        pool=validation.optional_name("terms.pool", message.pool),
        scorers=_parse_scorers(message.scorers),
        tolerations=tuple(parse_tolerations("terms.tolerations", message.tolerations)),
        labels=_parse_labels(message.labels),
        spread=tuple(_parse_spread(message)),
        affinity=tuple(_parse_affinity(message)),
        alternatives=tuple(_parse_alternatives(message, parse_demand)),
        gang_min=message.gang_min,
        gang_layout=message.gang_layout,
        gang_key=validation.optional_name("terms.gang_key", message.gang_key),
        budget=validation.hash_token("terms.budget_token", message.budget_token),
        exclusive=message.exclusive,
        await_release=message.await_release,
        non_preempting=message.non_preempting,
        non_migratable=message.non_migratable,
        unplaced=message.unplaced,
        has_subpriority=message.HasField("subpriority"),
        subpriority=message.subpriority,
        providers=tuple(
            sorted(
                {validation.required_name("terms.providers", each) for each in message.providers}
            )
        ),
    )


def parse_default_policy(text: str) -> DefaultPolicy:
    """Parse an already validated `[placement] policy`, such as `best_fit` or `fgd=2,spread=1`."""
    if "=" not in text:
        return commands.POLICY_NUMBERS[text]
    parts = (part.partition("=") for part in text.split(","))
    return tuple(sorted((name, int(weight)) for name, _, weight in parts))


def _check_gang(message: types_pb2.Terms, count: int, *, gang: bool) -> None:
    validation.int_in_range("terms.gang_min", message.gang_min, 0, count)
    if message.gang_layout not in placement_spec.GANG_LAYOUT_NAMES:
        choices = ", ".join(placement_spec.GANG_LAYOUT_NAMES.values())
        problem = f"{message.gang_layout} is not a valid gang layout"
        raise InvalidRequest("terms.gang_layout", problem, f"use one of: {choices}")
    if gang and count > 1:
        return
    for field in ("gang_min", "gang_layout", "gang_key"):
        if getattr(message, field):
            raise InvalidRequest(
                f"terms.{field}", "applies only to gangs", "set gang and a count above 1"
            )


def check_roles(request: allocator_pb2.AllocateRequest) -> None:
    """Reject `terms.roles` outside a gang, or with an option that needs identical members."""
    role_members = sum(role.count for role in request.terms.roles)
    if not request.gang or role_members >= request.count:
        problem = "applies only to a gang with at least one other member"
        raise InvalidRequest("terms.roles", problem, f"set gang and a count above {role_members}")
    excluded_terms = ("alternatives", "spread", "affinity", "gang_min", "gang_layout", "gang_key")
    conflicts = {
        **{f"terms.{name}": getattr(request.terms, name) for name in excluded_terms},
        "a reservation": request.reservation or request.reservation_id,
        "on_preempt REQUEUE": request.on_preempt == request.ON_PREEMPT_REQUEUE,
    }
    for name, is_set in conflicts.items():
        if is_set:
            raise InvalidRequest("terms.roles", f"cannot be combined with {name}", "omit one")


def _parse_scorers(scorers: Mapping[str, int]) -> tuple[tuple[str, int], ...]:
    # An unknown name is kept as written, for the error below.
    weights = {
        find_keyword(name, commands.POLICY_NUMBERS) or name: scorers[name] for name in scorers
    }
    if len(weights) < len(scorers):
        raise InvalidRequest("terms.scorers", "names a policy twice", "list each policy once")
    for name, weight in weights.items():
        if name not in commands.POLICY_NUMBERS:
            choices = ", ".join(commands.POLICY_NUMBERS)
            problem = f"{validation.quote(name)} is not a valid policy"
            raise InvalidRequest("terms.scorers", problem, f"use one of: {choices}")
        validation.int_in_range(f"terms.scorers.{name}", weight, 1, WEIGHT_MAX)
    return tuple(sorted(weights.items()))


def _parse_labels(labels: Mapping[str, str]) -> tuple[placement_spec.Label, ...]:
    for key in placement_spec.IMPLIED_LABELS:
        if key in labels:
            problem = "is a reserved label that is set automatically"
            raise InvalidRequest(f"terms.labels.{key}", problem, "choose another key")
    return tuple(
        (
            validation.required_name("terms.labels", key),
            validation.optional_name("terms.labels", value),
        )
        for key, value in sorted(labels.items())
    )


def parse_tolerations(
    path: str, items: Sequence[types_pb2.Terms.Toleration]
) -> Iterator[Toleration]:
    validation.max_items(path, items, TOLERATIONS_MAX)
    for row, item in enumerate(items):
        field = f"{path}[{row}]"
        validation.max_items(f"{field}.values", item.values, TOLERATIONS_MAX)
        values = tuple(validation.optional_name(f"{field}.values", value) for value in item.values)
        yield Toleration(validation.optional_name(f"{field}.key", item.key), values)


def _parse_label(
    field: str, item: types_pb2.Terms.Spread | types_pb2.Terms.Affinity
) -> placement_spec.Label:
    key = validation.required_name(f"{field}.label_key", item.label_key)
    return key, validation.optional_name(f"{field}.label_value", item.label_value)


def _parse_spread(message: types_pb2.Terms) -> Iterator[Spread]:
    for row, item in enumerate(message.spread):
        field = f"terms.spread[{row}]"
        max_skew = validation.int_in_range(
            f"{field}.max_skew", item.max_skew, 0, commands.COUNT_MAX
        )
        key = validation.optional_name(f"{field}.key", item.key)
        yield Spread(key, _parse_label(field, item), max_skew or 1, item.soft)


def _parse_affinity(message: types_pb2.Terms) -> Iterator[Affinity]:
    """Convert affinity rules, and reject two hard ones that require and forbid the same thing."""
    first_hard_rows: dict[tuple[str, placement_spec.Label], int] = {}
    for row, item in enumerate(message.affinity):
        field = f"terms.affinity[{row}]"
        affinity = Affinity(
            validation.optional_name(f"{field}.key", item.key),
            _parse_label(field, item),
            item.anti,
            item.soft,
        )
        if not item.soft:
            first_row = first_hard_rows.setdefault((affinity.key, affinity.label), row)
            if message.affinity[first_row].anti != item.anti:
                problem = f"contradicts terms.affinity[{first_row}]"
                raise InvalidRequest(field, problem, "remove one of them or make it soft")
        yield affinity


def _parse_alternatives(
    message: types_pb2.Terms, parse_demand: DemandParser
) -> Iterator[Alternative]:
    for row, item in enumerate(message.alternatives):
        try:
            yield Alternative(*parse_demand(item.resources, item.gpu_models))
        except InvalidRequest as error:
            field = f"terms.alternatives[{row}].{error.field}"
            raise InvalidRequest(field, error.problem, error.remedy) from error
