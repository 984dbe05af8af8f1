"""Describe quota settings, and the changes that a request would make to them."""

from typing import TYPE_CHECKING, Any, assert_never

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.api.v1 import quotas_pb2, types_pb2
from raftalloc.client.model.adjustments import format_adjustments
from raftalloc.client.model.budgets import format_budgets
from raftalloc.client.model.model_lists import format_models
from raftalloc.core.model.quantities import format_quantity
from raftalloc.values.times import format_exact_duration

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

QuotasByName = dict[str, quotas_pb2.QuotaUsage]


def diff_quotas(
    request: quotas_pb2.ApplyQuotasRequest, current: QuotasByName
) -> Iterator[tuple[str, str, str, str]]:
    """Yield `(quota, setting, before, after)` for each setting the request would change."""
    for quota in request.nodes:
        before = current.get(quota.name)
        if before is None or before.implicit:
            yield quota.name, "quota", "-", "new"
        old = _current_settings(before)
        new = _proposed_settings(quota, before)
        for setting in dict.fromkeys((*old, *new)):
            if old.get(setting, "-") != new.get(setting, "-"):
                yield quota.name, setting, old.get(setting, "-"), new.get(setting, "-")
    for deletion in request.deleted:
        yield deletion.name, "quota", "exists", "deleted"


def _current_settings(usage: quotas_pb2.QuotaUsage | None) -> dict[str, str]:
    if usage is None:
        return {}
    limits = {kind.kind: kind.limit for kind in usage.kinds if kind.limited}
    settings = {"parent": usage.parent or "-", "weight": f"{usage.weight / 1000:.15g}"}
    return {**settings, **_setting_rows(limits, usage.allowance)}


def _proposed_settings(
    quota: quotas_pb2.QuotaNode, before: quotas_pb2.QuotaUsage | None
) -> dict[str, str]:
    current_weight = before.weight if before is not None else 1000
    weight = quota.weight if quota.HasField("weight") else current_weight
    parent = quota.parent or ("-" if quota.name == "root" else "root")
    settings = {"parent": parent, "weight": f"{weight / 1000:.15g}"}
    return {**settings, **_setting_rows(dict(quota.limits), quota.allowance)}


def format_settings(allowance: quotas_pb2.Allowance) -> list[tuple[str, str]]:
    """Return `(label, value)` display rows for the non-default settings."""
    settings = _setting_rows({}, allowance)
    return [pair for pair in settings.items() if pair != ("enforcement", "strict")]


def _setting_rows(limits: Mapping[str, int], allowance: quotas_pb2.Allowance) -> dict[str, str]:
    """Return the display text of each setting, by row label."""
    rows = _amount_rows("limit", limits)
    present = {descriptor.name for descriptor, _ in allowance.ListFields()}
    for spec in FIELDS:
        # Unset enforcement means "strict", which a diff should name.
        if spec.name in present or spec.type is FieldType.ENFORCEMENT:
            rows.update(_field_rows(spec, getattr(allowance, spec.name)))
    return rows


def _field_rows(spec: QuotaField, value: Any) -> dict[str, str]:
    match spec.type:
        case FieldType.AMOUNTS:
            return _amount_rows(spec.label, value)
        case FieldType.BUDGETS:
            return {f"{spec.label} {kind}": text for kind, text in format_budgets(value).items()}
        case FieldType.ADJUSTMENTS:
            return {
                f"{spec.label} {name}": text for name, text in format_adjustments(value).items()
            }
        case FieldType.COUNT | FieldType.BOOLEAN:
            text = str(value).lower()
        case FieldType.DURATION:
            text = format_exact_duration(value)
        case FieldType.MULTIPLIER:
            text = f"{value / 1000:.15g}"
        case FieldType.PRIORITY:
            text = types_pb2.Priority.Name(value).removeprefix("PRIORITY_").lower()
        case FieldType.ENFORCEMENT:
            text = "soft" if value else "strict"
        case FieldType.MODELS:
            text = format_models(value)
        case _:
            assert_never(spec.type)
    return {spec.label: text}


def _amount_rows(label: str, amounts: Mapping[str, int]) -> dict[str, str]:
    return {
        f"{label} {kind}": format_quantity(kind, amount) for kind, amount in sorted(amounts.items())
    }
