"""Quotas and their budgets, which change in one atomic write."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from decimal import Decimal
from typing import Any, assert_never

from raftalloc.api.quota_fields import FIELDS, FieldType
from raftalloc.api.v1 import quotas_pb2
from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest, QuotaNode
from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.client.client import Client
from raftalloc.client.model import budgets
from raftalloc.client.model.adjustments import format_adjustments
from raftalloc.client.model.quotas import (
    definition_from_usage,
    keep_delegation_flags,
    parse_quota_node,
)
from raftalloc.config import Config
from raftalloc.config.quotas import DEFAULT, ROOT, check_parents
from raftalloc.config.source import Section
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import PRIORITY_NAMES, WEIGHT_ONE, Command
from raftalloc.core.model.quotas.periods import COST, budget_unit, format_unit_seconds
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.server.convert import quotas as convert
from raftalloc.server.setup.handler import Context, Entries, Entry, Handler, Step, without_empty
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.rates import COUNT_MAX, PERIOD_MS_MAX, Rate
from raftalloc.values.times import HOUR_MS, format_exact_duration


def quota_defaults(config: Config) -> quotas_pb2.Allowance:
    """Return the settings in `policies.quotas`. Raises ConfigError."""
    empty = quotas_pb2.Allowance()
    return _parse(config.quota_defaults, empty).allowance if config.quota_defaults else empty


async def find_undefined(client: Client, names: Iterable[str]) -> set[str]:
    """Select the names of implicit, deleted and unknown quotas, which an export does not define."""
    wanted = set(names) - {"", DEFAULT}
    if not wanted:
        return set()
    listing = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest())
    defined = {each.agent_type for each in listing.quotas if not each.implicit}
    return wanted - defined if ROOT in defined else set()  # A scoped caller sees too few to tell.


class QuotaHandler(Handler[QuotaNode]):
    """Replaces each quota that the file names. An omitted weight is kept."""

    section = "quotas"
    permission = access.MANAGE_QUOTAS
    is_scoped = True

    def is_used(self, config: Config) -> bool:
        return bool(config.quotas) or super().is_used(config)

    def parse(self, config: Config) -> Entries[QuotaNode]:
        if len(config.quotas) > convert.APPLIED_QUOTAS_MAX:
            problem = f"too many quotas ({len(config.quotas)})"
            raise config.quotas[-1].error(
                "", problem, f"define at most {convert.APPLIED_QUOTAS_MAX}"
            )
        defaults = quota_defaults(config)
        return {each.name: _entry(_parse(each, defaults), each) for each in config.quotas}

    async def read(self, client: Client) -> Entries[QuotaNode]:
        response = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
        entries = {}
        for usage in response.quotas:
            quota = definition_from_usage(usage, usage.agent_type)
            quota.weight = usage.weight
            quota.parent = usage.parent
            entry = _entry(quota)
            if usage.implicit:
                entry = Entry(entry.settings | {"implicit": True}, quota, is_declared=False)
            entries[quota.name] = entry
        return entries

    def resolve(self, wanted: Entries[QuotaNode], context: Context) -> Entries[QuotaNode]:
        current = context.current.get(self.section, {})
        parents = {name: each.request.parent for name, each in current.items()}
        # A scoped caller does not see the parent of its own quota.
        check_parents(
            context.config.quotas, dict.fromkeys(filter(None, parents.values()), "") | parents
        )
        for name in filter(current.__contains__, wanted):
            old = current[name].request
            new = wanted[name].request
            if not new.HasField("weight"):
                new.weight = old.weight
            budgets.keep_refusals(old.allowance, new.allowance)
            if ROOT not in current:
                keep_delegation_flags(old.allowance, new.allowance)
            wanted[name] = _entry(new, wanted[name].source)
        result = super().resolve(wanted, context)
        for name in [each for each in (ROOT, DEFAULT) if each in current and each not in result]:
            # These two cannot be deleted. Pruning resets them if the file has `limits.global`.
            resets = "global" in context.config.setup[self.section].settings
            result[name] = (
                _entry(QuotaNode(name=name, weight=WEIGHT_ONE)) if resets else current[name]
            )
        for entry in list(result.values()):
            while (parent := entry.request.parent) in current and parent not in result:
                context.notes.append(
                    f"quota {parent} is kept as the parent of {entry.request.name}"
                )
                entry = result[parent] = current[parent]
        return result

    def may_prune(self, entry: Entry[QuotaNode], context: Context, /) -> bool:
        return entry.is_declared and context.manages(entry.request.name)

    def export(self, entries: Entries[QuotaNode]) -> dict[str, Any]:
        parents = {each.request.parent for each in entries.values()}
        limits: dict[str, Any] = {"global": entries[ROOT].settings} if ROOT in entries else {}
        limits |= {"teams": {}, "agent_types": {}}
        for name, entry in entries.items():
            if name != ROOT and (name != DEFAULT or entry.settings):
                limits["teams" if name in parents else "agent_types"][name] = entry.settings
        return {"limits": limits}

    def commands(self, requests: list[QuotaNode]) -> Iterable[Command]:
        request = ApplyQuotasRequest(nodes=requests)
        for quota in request.nodes:
            quota.ClearField("version")
        return [replace(convert.parse_apply_quotas(request), initial=True)]

    def steps(
        self, changed: Entries[QuotaNode], deleted: Entries[QuotaNode], context: Context
    ) -> Iterator[Step]:
        current = context.current[self.section]
        update = ApplyQuotasRequest(nodes=[each.request for each in changed.values()])
        for quota in update.nodes:
            quota.version = current[quota.name].request.version if quota.name in current else 0
        deletion = ApplyQuotasRequest()
        for name, entry in deleted.items():
            deletion.deleted.add(name=name, version=entry.request.version)
        if changed:
            yield Step(
                list(changed),
                lambda client: client.quotas.apply_quotas(update),
                simulated=WhatIfStep(apply_quotas=update),
            )
        if deleted:
            # A simulation keeps the bindings, which would block the deletion, so it only clears the quotas.
            cleared = ApplyQuotasRequest(
                nodes=[
                    QuotaNode(name=name, parent=each.request.parent)
                    for name, each in deleted.items()
                ]
            )
            yield Step(
                list(deleted),
                lambda client: client.quotas.apply_quotas(deletion),
                is_deletion=True,
                simulated=WhatIfStep(apply_quotas=cleared),
            )


def _parse(section: Section, defaults: quotas_pb2.Allowance) -> QuotaNode:
    """Validate one quota on its own, so that errors point to its section."""
    with section.locate_errors():
        quota = parse_quota_node(section.name, section.settings, defaults=defaults)
    with section.locate_errors("nodes[0].", "allowance.", "name"):
        convert.parse_apply_quotas(ApplyQuotasRequest(nodes=[quota]))
    return quota


def _entry(quota: QuotaNode, source: Section | None = None) -> Entry[QuotaNode]:
    (stored,) = convert.parse_apply_quotas(ApplyQuotasRequest(nodes=[quota])).nodes
    allowance = convert.quota_spec_to_proto(stored.allowance)
    settings = without_empty(parent=quota.parent != ROOT and quota.parent)
    settings |= vector_to_whole_units(quota.limits)
    for cap in budgets.find_caps(QuotaNode(limits=quota.limits, allowance=allowance)):
        if not isinstance(settings[cap.kind], str) and (rate := _as_rate(cap)):
            settings[cap.kind] = rate
            allowance.budgets.remove(cap)
    for kind in filter(is_custom_kind, quota.limits):  # A bare name would be an unknown setting.
        settings[f"max_{kind}"] = settings.pop(kind)
    if quota.HasField("weight") and quota.weight != WEIGHT_ONE:
        settings["weight"] = _thousandths(quota.weight)
    present = {descriptor.name: value for descriptor, value in allowance.ListFields()}
    settings |= {
        each.key: _file_value(each.type, present[each.name])
        for each in FIELDS
        if each.name in present
    }
    return Entry(settings, quota, source)


def _as_rate(cap: quotas_pb2.Budget) -> str:
    """Return the limit, such as "10000/day", that stands for exactly this budget, or ""."""
    rate = Rate(cap.amount_unit_s // budget_unit(cap.kind)[0], cap.length_ms or PERIOD_MS_MAX)
    if not 0 < rate.count <= COUNT_MAX or rate.period_ms > PERIOD_MS_MAX:
        return ""
    parsed = budgets.parse_caps({cap.kind: str(rate)}, field="").get(cap.kind)
    return str(rate) if parsed and _format_budget(parsed) == _format_budget(cap) else ""


def _file_value(kind: FieldType, value: Any) -> Any:
    match kind:
        case FieldType.AMOUNTS:
            return vector_to_whole_units(value)
        case FieldType.COUNT | FieldType.BOOLEAN:
            return value
        case FieldType.DURATION:
            return format_exact_duration(value)
        case FieldType.MULTIPLIER:
            return _thousandths(value)
        case FieldType.PRIORITY:
            return PRIORITY_NAMES[value].lower()
        case FieldType.ENFORCEMENT:
            return "soft" if value else "strict"
        case FieldType.BUDGETS:
            texts: dict[str, list[str]] = {}
            for budget in sorted(value, key=lambda each: (each.kind, each.period, each.length_ms)):
                texts.setdefault(budget.kind, []).append(_format_budget(budget))
            return {name: each if each[1:] else each[0] for name, each in texts.items()}
        case FieldType.ADJUSTMENTS:
            return format_adjustments(value)
        case FieldType.MODELS:
            return list(value)
        case _:
            assert_never(kind)


def _format_budget(budget: quotas_pb2.Budget) -> str:
    """Format a budget exactly. `format_budget` would show 100 minutes as 1.666h."""
    rounded_amount = format_unit_seconds(budget.kind, budget.amount_unit_s)
    period_and_options = budgets.format_budget(budget).removeprefix(rounded_amount)
    scale, count_unit = budget_unit(budget.kind)
    if count_unit or budget.kind == COST:
        amount = f"{Decimal(budget.amount_unit_s) / scale:f}"
    elif budget.amount_unit_s * 1000 % scale == 0:  # Three decimals of an hour are exact.
        amount = rounded_amount
    else:
        time_ms = Decimal(budget.amount_unit_s * HOUR_MS) / scale
        amount = f"{time_ms / 1000:f}s" if time_ms % 1 else format_exact_duration(int(time_ms))
    return amount + period_and_options


def _thousandths(value: int) -> int | float:
    return value / 1000 if value % 1000 else value // 1000
