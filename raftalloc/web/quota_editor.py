"""Load, preview and apply an edit to one quota, which may create it.

The form is a flat table of texts, keyed like `weight` or `limits/cpu`. The page returns only the
texts that changed, so the other settings are kept.
"""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.quota_fields import FIELDS, FieldType
from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.handles.budget_names import check_budget_names
from raftalloc.client.handles.budget_preview import preview_quota
from raftalloc.client.model.budgets import (
    Budget,
    budget_key,
    find_caps,
    format_budgets,
    split_budgets,
)
from raftalloc.client.model.model_lists import ANY, format_models
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quota_diff import diff_quotas, format_settings
from raftalloc.client.model.quotas import definition_from_usage
from raftalloc.client.model.removals import NONE
from raftalloc.client.stubs import quotas
from raftalloc.core.model.quantities import base_kind, format_quantity
from raftalloc.core.model.quotas.periods import is_token_kind
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.values.kinds import check_registered
from raftalloc.values.text import quote
from raftalloc.values.times import format_exact_duration
from raftalloc.web.arguments import parse_message, require_unit, take_text, take_texts

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

_AMOUNT_KEYS: Final = tuple(spec.key for spec in FIELDS if spec.type is FieldType.AMOUNTS)
_COUNT_KEYS: Final = tuple(spec.key for spec in FIELDS if spec.type is FieldType.COUNT)
_DURATION_KEYS: Final = {
    "default_duration_ms": "default_duration",
    "max_duration_ms": "max_duration",
    "gpu_idle_timeout_ms": "gpu_idle_timeout",
}
_DEFAULTS: Final = {"parent": "root", "weight": "1", "models": ANY}


async def describe_quota(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return a quota's usage, its settings as display rows, and its form."""
    request = parse_message(arguments, quotas_pb2.GetQuotaUsageRequest)
    usage = (await client.quotas.get_quota_usage(request)).quota
    quota = definition_from_usage(usage, usage.agent_type)
    allowance = quota.allowance
    caps = find_caps(quota)
    form = {
        "parent": usage.parent,
        "weight": f"{usage.weight / 1000:.15g}",
        "enforcement": "soft" if allowance.soft else "strict",
    }
    present = {field.name: value for field, value in allowance.ListFields()}
    form |= {key: str(present[key]) for key in _COUNT_KEYS if key in present}
    form |= {
        key: format_exact_duration(present[name])
        for name, key in _DURATION_KEYS.items()
        if name in present
    }
    if allowance.models:
        form["models"] = format_models(allowance.models)
    tables = {"limits": quota.limits, **{key: getattr(allowance, key) for key in _AMOUNT_KEYS}}
    for key, amounts in tables.items():
        form |= {f"{key}/{kind}": format_quantity(kind, amounts[kind]) for kind in amounts}
    budgets = format_budgets(each for each in allowance.budgets if each not in caps)
    form |= {f"budgets/{kind}": text for kind, text in budgets.items()}
    per_workflow = format_budgets(allowance.workflow_budgets)
    form |= {f"workflow_budgets/{kind}": text for kind, text in per_workflow.items()}
    return {"quota": usage, "settings": format_settings(allowance), "form": form}


async def preview_edit(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return `(setting, before, after)` for each change, the limits that usage exceeds, and the cluster's warnings."""
    request, before = await _prepare(client, arguments)
    await _check_parent(client, request.nodes[0], before)
    await _check_kinds(client, request.nodes[0])
    notes = await preview_quota(client, request.nodes[0], before)
    notes += await check_budget_names(client, request.nodes)
    if before is None:
        changes = [row[1:] for row in diff_quotas(request, {})]
        return {"changes": changes, "warnings": [], "notes": notes}
    known = set(_find_excess(definition_from_usage(before, before.agent_type), before))
    return {
        "changes": [row[1:] for row in diff_quotas(request, {before.agent_type: before})],
        "warnings": [each for each in _find_excess(request.nodes[0], before) if each not in known],
        "notes": notes,
    }


async def _check_parent(
    client: Client, quota: quotas_pb2.QuotaNode, before: quotas_pb2.QuotaUsage | None
) -> None:
    """Refuse a new parent that is unknown, or is below the quota, as the cluster would."""
    if not quota.parent or (before is not None and quota.parent == before.parent):
        return
    listed = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    parents = {each.agent_type: each.parent for each in listed.quotas}
    if quota.parent not in parents:
        problem = f"no quota that you can see is named {quote(quota.parent)}"
        raise InvalidRequest("parent", problem, "check the name, or create that quota first")
    ancestor = quota.parent
    while ancestor in parents:
        if ancestor == quota.name:
            problem = f"quota {quota.name} would be below itself"
            raise InvalidRequest("parent", problem, "choose a quota outside its subtree")
        ancestor = parents[ancestor]


async def _check_kinds(client: Client, quota: quotas_pb2.QuotaNode) -> None:
    """Refuse a custom kind that nothing has ever offered, as the cluster would."""
    rules = quota.allowance
    kinds = {*quota.limits, *(kind for key in _AMOUNT_KEYS for kind in getattr(rules, key))}
    kinds.update(each.kind for each in (*rules.budgets, *rules.workflow_budgets))
    custom = sorted(kind for kind in kinds if is_custom_kind(base_kind(kind)))
    if custom:
        registered = (await client.usage.utilization()).custom_kinds
        for kind in custom:
            check_registered(kind, registered, "kind")


def _find_excess(quota: quotas_pb2.QuotaNode, usage: quotas_pb2.QuotaUsage) -> Iterator[str]:
    """Describe each bound of `quota` that is below the current usage."""
    rules = quota.allowance
    for each in usage.kinds:
        kind = each.kind
        bounds = {}
        if kind in quota.limits:
            bounds["limit"] = quota.limits[kind]
        if kind in rules.borrowing_limits:
            of_children = each.nominal - usage.allowance.nominal.get(kind, 0)
            nominal = of_children + rules.nominal.get(kind, 0)
            bounds["nominal quota plus borrowing limit"] = nominal + rules.borrowing_limits[kind]
        for name, bound in bounds.items():
            if each.used > bound:
                used, allowed = (format_quantity(kind, amount) for amount in (each.used, bound))
                yield f"{kind}: {used} in use, above the new {name} of {allowed}"
    if rules.HasField("allocations_max") and usage.allocations_count > rules.allocations_max:
        yield f"allocations: {usage.allocations_count} live, above the new limit of {rules.allocations_max}"


async def apply_edit(client: Client, arguments: Arguments) -> quotas_pb2.ApplyQuotasResponse:
    """Apply an edit, unless the quota has changed since its form was loaded."""
    request, _ = await _prepare(client, arguments)
    return await client.quotas.apply_quotas(request)


async def _prepare(
    client: Client, arguments: Arguments
) -> tuple[quotas_pb2.ApplyQuotasRequest, quotas_pb2.QuotaUsage | None]:
    name = check_name(take_text(arguments, "name"), field="name")
    settings = _parse_form(take_texts(arguments, "changes"))
    if arguments.pop("create", False):
        quota, before = await quotas.preview_edit(client.quotas, name, settings)
        if before is not None and not before.implicit:
            raise InvalidRequest("name", f"quota {name} already exists", "edit it on its own page")
        return quotas_pb2.ApplyQuotasRequest(nodes=[quota]), before
    version = parse_message(arguments, quotas_pb2.QuotaNode).version
    quota, before = await quotas.preview_edit(client.quotas, name, settings, create=False)
    if before is None or before.version != version:
        raise Rejected(
            "QUOTA_CHANGED",
            f"quota {name} has changed since this form was opened",
            remedy="close the form and edit the quota again",
        )
    _drop_deleted_refusals(before.allowance, quota.allowance)
    return quotas_pb2.ApplyQuotasRequest(nodes=[quota]), before


def _drop_deleted_refusals(old: quotas_pb2.Allowance, new: quotas_pb2.Allowance) -> None:
    """Name the default action where `,refuse` was deleted from a text, or the cluster would keep it."""
    for stored, edited in (
        (old.budgets, new.budgets),
        (old.workflow_budgets, new.workflow_budgets),
    ):
        refusing = {budget_key(each) for each in stored if each.at_zero == Budget.AT_ZERO_REFUSE}
        for budget in edited:
            if budget_key(budget) in refusing and not (
                budget.at_zero or is_token_kind(budget.kind)
            ):
                budget.at_zero = Budget.AT_ZERO_PREEMPT_OPEN_ENDED


def _parse_form(changes: dict[str, str]) -> dict[str, Any]:
    """Convert to the settings of a quota file. An empty text removes its setting."""
    scalars: dict[str, Any] = {}
    tables: dict[str, dict[str, Any]] = {}
    for path, typed in changes.items():
        key, _, kind = path.partition("/")
        text = typed.strip()
        if key in _DURATION_KEYS.values():
            require_unit(text, key)
        if not kind:
            scalars[key] = text or _DEFAULTS.get(key)
        elif key.endswith(
            "budgets"
        ):  # The field shows all of a kind's budgets, so it names them all.
            tables.setdefault(key, {})[kind] = [NONE, *split_budgets(text)]
        else:
            tables.setdefault(key, {})[kind] = text or None
    return scalars | tables
