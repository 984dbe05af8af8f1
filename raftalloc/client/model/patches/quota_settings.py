"""Convert the settings of `quota set` and `set_quota` to a patch."""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.quota_fields import FIELDS, FieldType
from raftalloc.api.v1.quotas_pb2 import Budget, QuotaNode, QuotaPatch
from raftalloc.client.model.budgets import parse_budget, parse_caps, parse_period
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quotas import api_name, fill_settings, parse_quota_node
from raftalloc.client.model.removals import is_none, removed_period
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.values.kinds import by_kind, parse_budget_kind
from raftalloc.values.quantities import parse_limits

if TYPE_CHECKING:
    from collections.abc import Mapping

_TABLE_TYPES: Final = (FieldType.AMOUNTS, FieldType.BUDGETS, FieldType.ADJUSTMENTS)
_TABLES: Final = ("limits", *(spec.key for spec in FIELDS if spec.type in _TABLE_TYPES))


def parse_quota_patch(name: str, settings: Mapping[str, Any], *, create: bool = True) -> QuotaPatch:
    """Convert settings in the form of a quota file's section, or raise `InvalidRequest`.

    An empty table clears its setting. In any other, None or "none" removes an entry, and a value such
    as "none/day" removes one period.
    """
    tables = {
        key: value
        for key, value in settings.items()
        if key in _TABLES and hasattr(value, "items") and value
    }
    patch = QuotaPatch(name=name, must_exist=not create)
    _add_whole_settings(patch, {key: settings[key] for key in settings if key not in tables})
    for key, table in tables.items():
        if key == "limits":
            _add_limits(patch, table)
        elif key in ("budgets", "workflow_budgets"):
            _add_budgets(patch, key, table)
        elif key == "adjustments":
            _add_entries(patch, key, table)
        else:
            _add_entries(patch, key, by_kind(table, key))
    return patch


def check_limit_edits(table: Any, *, field: str) -> None:
    """Raise `InvalidRequest` under the caller's own name for a table of limits to change."""
    if hasattr(table, "items"):
        entries = _without_removals(by_kind(table, field))
        amounts = {kind: value for kind, value in entries.items() if not removed_period(value)}
        caps = parse_caps(amounts, field=field)
        table = {kind: value for kind, value in amounts.items() if kind not in caps}
    parse_limits(table, field=field)


def _add_whole_settings(patch: QuotaPatch, settings: Mapping[str, Any]) -> None:
    """Reset each setting before its new value, because a message cannot carry a value of 0 or false."""
    values = QuotaNode()
    fill_settings(values, settings)
    patch.parent = values.parent
    patch.allowance.MergeFrom(values.allowance)
    if values.HasField("weight"):
        patch.weight = values.weight
    for key in settings:
        if key != "weight":
            patch.removals.add(setting=api_name(key))


def _add_entries(patch: QuotaPatch, key: str, entries: Mapping[str, Any]) -> None:
    for name, value in entries.items():
        if is_none(value):
            patch.removals.add(setting=key, name=check_name(name, field=f"{key}.{name}"))
    patch.allowance.MergeFrom(parse_quota_node("", {key: _without_removals(entries)}).allowance)


def _without_removals(entries: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in entries.items() if not is_none(value)}


def _add_limits(patch: QuotaPatch, table: Mapping[str, Any]) -> None:
    added = {}
    for kind, value in by_kind(table, "limits").items():
        if is_none(value):
            patch.removals.add(setting="limits", name=kind)
        elif not (rate_period_ms(kind) and (period := removed_period(value))):
            added[kind] = value
        elif caps := parse_caps({kind: f"1/{period}"}, field="limits"):
            _remove_period(patch, "limits", caps[kind])
        else:
            patch.removals.add(setting="limits", name=kind, keep_cap=True)
    values = parse_quota_node("", {"limits": added})
    patch.caps.extend(values.allowance.budgets)
    for cap in patch.caps:
        del values.limits[cap.kind]
    patch.limits.update(values.limits)


def _add_budgets(patch: QuotaPatch, key: str, table: Mapping[str, Any]) -> None:
    for kind, value in by_kind(table, key, parse_budget_kind).items():
        field = f"{key}.{kind}"
        texts = value if isinstance(value, list | tuple) else [value]
        for text in texts or [None]:
            if is_none(text):
                patch.removals.add(setting=key, name=kind)
            elif period := removed_period(text):
                _remove_period(patch, key, parse_period(kind, period, field))
            else:
                budget = parse_budget(kind, text, field=field, per_workflow=key != "budgets")
                getattr(patch.allowance, key).append(budget)


def _remove_period(patch: QuotaPatch, key: str, period: Budget) -> None:
    patch.removals.add(
        setting=key, name=period.kind, period=period.period, length_ms=period.length_ms
    )
