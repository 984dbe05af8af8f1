"""Apply a patch to a quota: change the caps that it names, by kind and period, and keep all others.

The leader does this for an edit, and `what-if` for a simulated one.
"""

from typing import TYPE_CHECKING, Any

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.api.v1.quotas_pb2 import Allowance, Budget, QuotaNode, QuotaPatch
from raftalloc.client.model.budgets import budget_key, find_budget, find_caps, implied_limit
from raftalloc.client.model.quotas import check_burst
from raftalloc.core.model.quantities import base_kind
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.core.model.resources.sum_kinds import sum_kind_of
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, MutableMapping, Sequence

Removal = QuotaPatch.Removal


def apply_quota_patch(quota: QuotaNode, patch: QuotaPatch) -> None:
    """Change a quota in place, or raise `InvalidRequest`."""
    _check_periods("budgets", [*patch.caps, *patch.allowance.budgets])
    _check_periods("workflow_budgets", patch.allowance.workflow_budgets)
    for removal in patch.removals:
        if not removal.name:
            _reset(quota, removal.setting)
    quota.parent = patch.parent or quota.parent
    if patch.HasField("weight"):
        quota.weight = patch.weight
    _edit_limits(quota, patch)
    for spec in FIELDS:
        _edit_setting(quota, spec, patch)
    check_burst(quota.allowance)


def _check_periods(setting: str, budgets: Iterable[Budget]) -> None:
    named = set()
    for budget in budgets:
        if budget_key(budget) in named:
            problem = "is given twice for the same period"
            raise InvalidRequest(f"{setting}.{budget.kind}", problem, "remove one of them")
        named.add(budget_key(budget))


def _reset(quota: QuotaNode, setting: Any) -> None:
    """Remove a whole setting. A cap counts as a limit, although it is stored as a budget."""
    if setting == "parent":
        quota.parent = ""
    elif setting == "limits":
        _discard(quota.allowance.budgets, find_caps(quota))
        quota.limits.clear()
    elif setting == "budgets":
        caps = find_caps(quota)
        budgets = quota.allowance.budgets
        _discard(budgets, [each for each in budgets if each not in caps])
    else:
        quota.allowance.ClearField(setting)


def _find_removals(patch: QuotaPatch, setting: str) -> list[Removal]:
    return [each for each in patch.removals if each.setting == setting and each.name]


def _edit_setting(quota: QuotaNode, spec: QuotaField, patch: QuotaPatch) -> None:
    removals = _find_removals(patch, spec.name)
    given = getattr(patch.allowance, spec.name)
    if spec.type is FieldType.AMOUNTS:
        _edit_amounts(getattr(quota.allowance, spec.name), given, [each.name for each in removals])
    elif spec.type is FieldType.BUDGETS:
        for removal in removals:
            _remove_budgets(quota, spec.name, removal)
        for budget in given:
            _put_budget(getattr(quota.allowance, spec.name), budget)
    elif spec.type is FieldType.ADJUSTMENTS:
        _edit_rules(quota, patch.allowance, removals)
    elif spec.type is FieldType.MODELS:
        if given:
            quota.allowance.models[:] = given
    elif any(field.name == spec.name for field, _ in patch.allowance.ListFields()):
        setattr(quota.allowance, spec.name, given)


def _edit_amounts(
    stored: MutableMapping[str, int], given: Mapping[str, int], removed: Sequence[str]
) -> None:
    entries: dict[str, int | None] = {**dict.fromkeys(removed), **given}
    for kind, amount in _merge_spellings(stored, entries).items():
        if amount is None:
            stored.pop(kind, None)
        else:
            stored[kind] = amount


def _merge_spellings(
    stored: Mapping[str, int], entries: Mapping[str, int | None]
) -> dict[str, int | None]:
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


def _edit_rules(quota: QuotaNode, given: Allowance, removals: Sequence[Removal]) -> None:
    rules = quota.allowance.adjustments
    known = [each.name for each in rules]
    for removal in removals:
        if removal.must_exist and removal.name not in known:
            problem = f"quota {quota.name} has no rule {removal.name!r:.40}"
            remedy = f"use one of {', '.join(known)}" if known else "the quota has no rules"
            raise InvalidRequest("rule", problem, remedy)
    named = {each.name for each in removals} | {each.name for each in given.adjustments}
    _discard(rules, [each for each in rules if each.name in named])
    rules.extend(given.adjustments)


def _edit_limits(quota: QuotaNode, patch: QuotaPatch) -> None:
    """Change the limits. A cap, such as 10000/day, is a budget with an implied limit."""
    removed = []
    for removal in _find_removals(patch, "limits"):
        caps = [each for each in find_caps(quota) if each.kind == removal.name]
        if removal.period:
            _remove_budgets(quota, "budgets", removal)
        elif not (caps and removal.keep_cap):
            _discard(quota.allowance.budgets, caps)
            removed.append(removal.name)
    _edit_amounts(quota.limits, patch.limits, removed)
    for cap in patch.caps:
        # A cap's implied limit must not replace the limit of another period.
        if cap.kind not in quota.limits or _has_cap(quota, cap):
            quota.limits[cap.kind] = implied_limit(cap)
        _put_budget(quota.allowance.budgets, cap)


def _has_cap(quota: QuotaNode, period: Budget) -> bool:
    return find_budget(find_caps(quota), period) is not None


def _remove_budgets(quota: QuotaNode, setting: str, removal: Removal) -> None:
    """Remove the budget of one period, or else all of a kind's budgets except for its cap."""
    budgets = getattr(quota.allowance, setting)
    if not removal.period:
        caps = find_caps(quota) if setting == "budgets" else []
        _discard(budgets, [b for b in budgets if b.kind == removal.name and b not in caps])
        return
    period = Budget(kind=removal.name, period=removal.period, length_ms=removal.length_ms)
    if setting == "budgets" and _has_cap(quota, period):
        del quota.limits[period.kind]
    _discard(budgets, [each for each in budgets if budget_key(each) == budget_key(period)])


def _discard(stored: Any, items: Sequence[object]) -> None:
    for item in items:
        stored.remove(item)


def _put_budget(budgets: Any, new: Budget) -> None:
    """Add a budget, or change that of its period. The action and warnings stay unless given."""
    old = find_budget(budgets, new)
    if old is None:
        budgets.append(new)
        return
    if new.warnings:
        del old.warnings[:]
    old.amount_unit_s = new.amount_unit_s
    old.MergeFrom(new)
