"""Edit a quota: change the caps that are named, by kind and period, and keep all others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.quota_fields import FIELDS, FieldType
from raftalloc.client.model.budgets import (
    Budget,
    budget_key,
    find_caps,
    parse_budget,
    parse_caps,
    parse_period,
)
from raftalloc.client.model.quotas import parse_quota_node, update_quota_node
from raftalloc.client.model.removals import is_none, removed_period
from raftalloc.core.model.quantities import base_kind
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.core.model.resources.sum_kinds import sum_kind_of
from raftalloc.errors import InvalidRequest
from raftalloc.values.kinds import by_kind, parse_budget_kind
from raftalloc.values.quantities import parse_limits

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1.quotas_pb2 import QuotaNode

_TABLE_TYPES: Final = (FieldType.AMOUNTS, FieldType.BUDGETS, FieldType.ADJUSTMENTS)
_TABLES: Final = ("limits", *(spec.key for spec in FIELDS if spec.type in _TABLE_TYPES))


def edit_quota_node(quota: QuotaNode, settings: Mapping[str, Any]) -> None:
    """Apply settings in the form of a quota file's section, or raise `InvalidRequest`.

    An empty table clears its setting. In any other, None or "none" removes an entry, and a value such
    as "none/day" removes one period.
    """
    tables = {
        key: value
        for key, value in settings.items()
        if key in _TABLES and hasattr(value, "items") and value
    }
    update_quota_node(quota, {key: settings[key] for key in settings if key not in tables})
    named: set[tuple[str, int, int]] = set()
    if "limits" in tables:
        named.update(map(budget_key, _edit_limits(quota, tables.pop("limits"))))
    for key, table in tables.items():
        if key == "budgets":
            _edit_budgets(quota, key, table, named)
        elif key == "workflow_budgets":
            _edit_budgets(quota, key, table, set())
        elif key == "adjustments":
            _edit_rules(quota, table)
        else:
            _edit_amounts(quota, key, table)


def check_limit_edits(table: Any, *, field: str) -> None:
    """Raise `InvalidRequest` under the caller's own name for a table of limits to change."""
    if hasattr(table, "items"):
        entries = _without_removals(by_kind(table, field))
        amounts = {kind: value for kind, value in entries.items() if not removed_period(value)}
        caps = parse_caps(amounts, field=field)
        table = {kind: value for kind, value in amounts.items() if kind not in caps}
    parse_limits(table, field=field)


def _edit_amounts(quota: QuotaNode, key: str, table: Mapping[str, Any]) -> None:
    entries = _merge_spellings(getattr(quota.allowance, key), by_kind(table, key))
    for kind in entries:
        getattr(quota.allowance, key).pop(kind, None)
    quota.MergeFrom(parse_quota_node("", {key: _without_removals(entries)}))


def _merge_spellings(stored: Mapping[str, int], entries: Mapping[str, Any]) -> dict[str, Any]:
    """Let `disk` and `disk.*` edit one limit, unless the quota or the edit has both."""
    merged = dict(entries)
    for kind in entries:
        base, total = base_kind(kind), sum_kind_of(base_kind(kind))
        other = base if kind == total else total
        is_only_other = other in stored and kind not in stored and other not in entries
        # A rate kind's limit may belong to a cap, which cannot be on a sum.
        if kind in (base, total) and is_only_other and not rate_period_ms(kind):
            merged |= {base: None, total: entries[kind]}
    return merged


def _edit_rules(quota: QuotaNode, table: Mapping[str, Any]) -> None:
    rules = quota.allowance.adjustments
    for rule in [each for each in rules if each.name in table]:
        rules.remove(rule)
    quota.MergeFrom(parse_quota_node("", {"adjustments": _without_removals(table)}))


def _without_removals(entries: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in entries.items() if not is_none(value)}


def _edit_limits(quota: QuotaNode, table: Mapping[str, Any]) -> list[Budget]:
    """Return the caps that were set. A cap, such as 10000/day, is a budget with an implied limit."""
    added = {}
    for kind, value in _merge_spellings(quota.limits, by_kind(table, "limits")).items():
        if is_none(value):
            _remove_limit(quota, kind)
        elif rate_period_ms(kind) and (period := removed_period(value)):
            _remove_rate(quota, kind, period)
        else:
            added[kind] = value
    patch = parse_quota_node("", {"limits": added})
    caps = {cap.kind: cap for cap in patch.allowance.budgets}
    for kind, amount in patch.limits.items():
        cap = caps.get(kind)
        # A cap's implied limit must not replace the limit of another period.
        if cap is None or kind not in quota.limits or _has_cap(quota, cap):
            quota.limits[kind] = amount
        if cap is not None:
            _put_budget(quota.allowance.budgets, cap)
    return list(caps.values())


def _has_cap(quota: QuotaNode, period: Budget) -> bool:
    return budget_key(period) in map(budget_key, find_caps(quota))


def _remove_limit(quota: QuotaNode, kind: str) -> None:
    for cap in find_caps(quota):
        if cap.kind == kind:
            quota.allowance.budgets.remove(cap)
    quota.limits.pop(kind, None)


def _remove_rate(quota: QuotaNode, kind: str, period: str) -> None:
    """Remove the cap of a long period, or for a short period the ordinary limit."""
    if caps := parse_caps({kind: f"1/{period}"}, field="limits"):
        _remove_period(quota, "budgets", caps[kind])
    elif not any(cap.kind == kind for cap in find_caps(quota)):
        quota.limits.pop(kind, None)


def _remove_period(quota: QuotaNode, key: str, period: Budget) -> None:
    if key == "budgets" and _has_cap(quota, period):
        del quota.limits[period.kind]
    budgets = getattr(quota.allowance, key)
    for budget in [each for each in budgets if budget_key(each) == budget_key(period)]:
        budgets.remove(budget)


def _edit_budgets(
    quota: QuotaNode, key: str, table: Mapping[str, Any], named: set[tuple[str, int, int]]
) -> None:
    """Remove budgets, and then set the others. `named` collects the periods that this edit sets."""
    added = []
    for kind, value in by_kind(table, key, parse_budget_kind).items():
        field = f"{key}.{kind}"
        texts = value if isinstance(value, list | tuple) else [value]
        for text in texts or [None]:
            if is_none(text):
                _remove_budgets(quota, key, kind)
            elif period := removed_period(text):
                _remove_period(quota, key, parse_period(kind, period, field))
            else:
                added.append(parse_budget(kind, text, field=field, per_workflow=key != "budgets"))
    for budget in added:
        if budget_key(budget) in named:
            problem = "is given twice for the same period"
            raise InvalidRequest(f"{key}.{budget.kind}", problem, "remove one of them")
        named.add(budget_key(budget))
        _put_budget(getattr(quota.allowance, key), budget)


def _remove_budgets(quota: QuotaNode, key: str, kind: str) -> None:
    """Remove a kind's budgets, except for one that was set as a limit."""
    caps = find_caps(quota) if key == "budgets" else []
    budgets = getattr(quota.allowance, key)
    for budget in [each for each in budgets if each.kind == kind and each not in caps]:
        budgets.remove(budget)


def _put_budget(budgets: Any, new: Budget) -> None:
    """Add a budget, or change that of its period. The action and warnings stay unless given."""
    old = next((each for each in budgets if budget_key(each) == budget_key(new)), None)
    if old is None:
        budgets.append(new)
        return
    if new.warnings:
        del old.warnings[:]
    old.MergeFrom(new)
