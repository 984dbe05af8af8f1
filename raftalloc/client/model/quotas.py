"""Parse quota settings from files, CLI options and Python arguments into API messages."""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.quota_fields import FIELDS, FieldType
from raftalloc.api.v1 import quotas_pb2, types_pb2
from raftalloc.client.model.adjustments import parse_adjustments
from raftalloc.client.model.budgets import find_budget, implied_limit, parse_budgets, parse_caps
from raftalloc.client.model.model_lists import parse_models
from raftalloc.client.model.queue import parse_optional_duration, parse_weight
from raftalloc.core.model.quantities import BASE_KINDS
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.core.model.resources.gpu_models import MODEL_PREFIX, covers
from raftalloc.core.model.resources.sum_kinds import (
    is_sum_kind,
)
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import fold, parse_bool, parse_keyword, suggest
from raftalloc.values.kinds import by_kind
from raftalloc.values.quantities import parse_limits
from raftalloc.values.text import quote, show

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping


_BY_KEY: Final = {spec.key: spec for spec in FIELDS}
KEYS: Final = ("parent", "limits", "weight", *_BY_KEY)
ENFORCEMENTS: Final = ("strict", "soft")


def parse_quota_node(
    name: str,
    section: Mapping[str, Any],
    *,
    defaults: quotas_pb2.Allowance | None = None,
) -> quotas_pb2.QuotaNode:
    """Parse a complete quota. Omitted settings come from `defaults`, and the weight is kept.

    Raises `InvalidRequest` for the key at fault.
    """
    quota = quotas_pb2.QuotaNode(name=name, allowance=defaults)
    fill_settings(quota, section)
    check_burst(quota.allowance)
    return quota


def fill_settings(quota: quotas_pb2.QuotaNode, settings: Mapping[str, Any]) -> None:
    """Set each given setting of a new quota, in place of its default, or raise `InvalidRequest`."""
    caps = parse_caps(settings.get("limits"), field="limits")
    for key, value in settings.items():
        if key not in KEYS:
            remedy = f"{suggest(key, (*KEYS, *BASE_KINDS))}use one of {', '.join(KEYS)}"
            if is_custom_kind(key):
                remedy += f"; to limit a custom resource kind, use max_{key}"
            raise InvalidRequest(str(key), "is not a quota setting", remedy)
        if key == "parent":
            quota.parent = _parse_name(key, value)
        elif key == "weight":
            quota.weight = parse_weight(value)
        elif key == "limits":
            amounts = (
                {kind: amount for kind, amount in by_kind(value, key).items() if kind not in caps}
                if caps
                else value
            )
            quota.limits.update(parse_limits(amounts, field=key))
        else:
            spec = _BY_KEY[key]
            parse = _PARSERS[spec.type]
            if key == "workflow_budgets":
                parse = partial(parse, per_workflow=True)
            update = quotas_pb2.Allowance(**{spec.name: parse(value, field=key)})
            quota.allowance.ClearField(spec.name)  # type: ignore[arg-type]  # the stub wants a literal
            quota.allowance.MergeFrom(update)
    for kind, cap in caps.items():
        if is_sum_kind(kind):
            problem = "is a budget over this period, and a budget cannot name a sum"
            remedy = "divide it among the subtypes, or give a rate per minute"
            raise InvalidRequest(f"limits.{kind}", problem, remedy)
        quota.limits[kind] = implied_limit(cap)
        if _put_budget(quota.allowance, cap) and "budgets" in settings:
            problem = "has the same period as one of the budgets"
            raise InvalidRequest(f"limits.{kind}", problem, "remove one of them")


def check_burst(allowance: quotas_pb2.Allowance) -> None:
    """Raise `InvalidRequest` for a burst without a period."""
    if allowance.burst and not allowance.burst_ms:
        raise InvalidRequest(
            "burst_period",
            "is required when a burst is set",
            "specify a duration such as 1h",
        )


def model_warnings(quota: quotas_pb2.QuotaNode, models: Sequence[str]) -> Iterator[str]:
    """Describe the amounts that have no effect because the fleet has no GPU of their model."""
    allowance = quota.allowance
    for kind in sorted({*quota.limits, *allowance.nominal, *allowance.agent_limits}):
        name = kind.removeprefix(MODEL_PREFIX)
        if name != kind and not any(covers(name, model) for model in models):
            known = f"the models are {', '.join(map(show, models))}" if models else "it has no GPUs"
            yield f"quota {quota.name}: {kind} matches no card in the fleet; {known}"


def keep_delegation_flags(old: quotas_pb2.Allowance, new: quotas_pb2.Allowance) -> None:
    """Copy the settings that the cluster keeps when a scoped caller omits them."""
    new.nominal_from_parent |= old.nominal_from_parent and bool(new.nominal)
    has_limits = bool(new.agent_limits) or new.HasField("agent_allocations_max")
    new.nested_agent_limits |= old.nested_agent_limits and has_limits


def api_name(key: str) -> str:
    """Return the `QuotaNode` or `Allowance` protobuf field for a key in `KEYS`."""
    return _BY_KEY[key].name if key in _BY_KEY else key


def definition_from_usage(usage: quotas_pb2.QuotaUsage | None, name: str) -> quotas_pb2.QuotaNode:
    """Return a quota's current settings and version, or an empty child of root if absent."""
    if usage is None:
        return quotas_pb2.QuotaNode(name=name, version=0)
    limits = {kind.kind: kind.limit for kind in usage.kinds if kind.limited}
    return quotas_pb2.QuotaNode(
        name=name,
        parent="" if usage.implicit else usage.parent,
        limits=limits,
        allowance=usage.allowance,
        version=usage.version,
    )


def _put_budget(allowance: quotas_pb2.Allowance, new: quotas_pb2.Budget) -> bool:
    """Add a budget, or update the one for its kind and period and return True."""
    old = find_budget(allowance.budgets, new)
    (old or allowance.budgets.add()).MergeFrom(new)
    return old is not None


def _parse_amounts(value: Any, *, field: str) -> dict[str, int]:
    """Parse amounts held at one time. Reading "10000/day" as an average rate would mislead."""
    if caps := parse_caps(value, field=field):
        raise InvalidRequest(
            f"{field}.{next(iter(caps))}",
            "cannot have a period longer than a minute",
            'use a rate such as "600/min", or cap consumption in the quota\'s limits or with a rate limit',
        )
    return parse_limits(value, field=field)


def _parse_name(field: str, value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidRequest(field, f"{value!r:.40} is not a valid name", "use a quoted string")
    return value


def _parse_count(value: Any, *, field: str) -> int | None:
    if isinstance(value, str) and value.isdecimal() and len(value) <= 18:
        return int(value)
    if value is None or (type(value) is int and 0 <= value < 1 << 63):
        return value
    raise InvalidRequest(
        field, f"{quote(value)} is not a valid allocation count", "use a 64-bit integer, 0 or more"
    )


def _parse_multiplier(value: Any, *, field: str) -> int | None:
    if value is None:
        return None
    thousandths = parse_weight(value, field=field)
    if 0 < thousandths < 1000:
        remedy = "use a multiplier such as 1.5 (50% above the limits), or none"
        raise InvalidRequest(field, f"{value!s:.40} is less than 1", remedy)
    return thousandths


def _parse_priority(value: Any, *, field: str) -> int | None:
    if value is None:
        return None
    priority = dict(types_pb2.Priority.items()).get(f"PRIORITY_{fold(str(value)).upper()}")
    if priority is None:
        remedy = "use low, medium, high or critical"
        raise InvalidRequest(field, f"{value!r:.40} is not a valid priority", remedy)
    return priority


def _parse_enforcement(value: object, *, field: str) -> bool:
    return parse_keyword(value, ENFORCEMENTS, field=field) == "soft"


# Each parser returns the value for the message, or None to unset the field.
_PARSERS: Final[dict[FieldType, Callable[..., Any]]] = {
    FieldType.AMOUNTS: _parse_amounts,
    FieldType.COUNT: _parse_count,
    FieldType.DURATION: parse_optional_duration,
    FieldType.MULTIPLIER: _parse_multiplier,
    FieldType.PRIORITY: _parse_priority,
    FieldType.ENFORCEMENT: _parse_enforcement,
    FieldType.BOOLEAN: parse_bool,
    FieldType.BUDGETS: parse_budgets,
    FieldType.ADJUSTMENTS: parse_adjustments,
    FieldType.MODELS: parse_models,
}
