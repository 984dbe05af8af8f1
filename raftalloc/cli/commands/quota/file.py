"""Read a quota tree from TOML and diff it against the cluster's quotas.

    deleted = ["old_team"]

    [quotas.risk]
    parent = "compliance"
    limits = {cpu = 32}
    nominal = {cpu = 16, "api_quota.openai" = 1000}
    borrowing_limits = {cpu = 8}        # also lending_limits, agent_limits
    allocations_max = 100               # also agent_allocations_max
    enforcement = "strict"              # or "soft"
    budgets = {gpu = "100h/month"}      # or a list: ["10h/day", "100h/month,preempt"]
    adjustments = {busy = "waits>5m, fleet<70%: nominal+20%, for=10m"}
    weight = 2

Each section replaces that quota's settings; other quotas are unchanged. A cluster.toml is also
accepted, in which case its `[limits.*]` sections are read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, assert_never

from raftalloc.api.quota_fields import FIELDS, FieldType, QuotaField
from raftalloc.api.v1 import quotas_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.client.model import quotas
from raftalloc.client.model.adjustments import by_name
from raftalloc.client.model.budgets import by_kind
from raftalloc.config.quotas import QuotaSection, limits_of, nodes_of
from raftalloc.config.source import Source
from raftalloc.core.model.quantities import text_of
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

Known = dict[str, quotas_pb2.QuotaUsage]


def read(path: Path) -> quotas_pb2.ApplyQuotasRequest:
    """Parse a quota file into a request without versions. The request may be empty.

    Raises:
        ConfigError: The file is invalid. The message names the file, line and key.
    """
    source = Source.read(path, {})
    is_configuration = "cluster" in source.values
    if not is_configuration:
        source.refuse_unknown((), ("quotas", "deleted"))
    sections = limits_of(source) if is_configuration else nodes_of(source)
    request = quotas_pb2.ApplyQuotasRequest(nodes=[_node(each) for each in sections])
    deleted = source.values.get("deleted", []) if not is_configuration else []
    if not isinstance(deleted, list):
        raise source.error(("deleted",), "must be a list", 'use deleted = ["NAME"]')
    request.deleted.extend(quotas_pb2.QuotaDeletion(name=str(name)) for name in deleted)
    return request


def _node(section: QuotaSection) -> quotas_pb2.QuotaNode:
    at = ".".join(section.path)
    try:
        return quotas.node_of(section.name, section.rules, at=at)
    except InvalidRequest as error:
        rule = error.field.removeprefix(f"{at}.")
        raise section.error(rule, error.problem, error.remedy) from error


def for_versions(request: quotas_pb2.ApplyQuotasRequest, known: Known) -> None:
    """Make the request conditional on the current version of every quota it names."""
    for node in request.nodes:
        node.version = known[node.name].version if node.name in known else 0
    for gone in request.deleted:
        gone.version = known[gone.name].version if gone.name in known else 0


def differences(
    request: quotas_pb2.ApplyQuotasRequest, known: Known
) -> Iterator[tuple[str, str, str, str]]:
    """Yield `(quota, setting, before, after)` for each setting the request would change."""
    for node in request.nodes:
        before = known.get(node.name)
        if before is None or before.implicit:
            yield node.name, "quota", "-", "new"
        was, then = _told(before), _told_node(node, before)
        for what in dict.fromkeys((*was, *then)):
            if was.get(what, "-") != then.get(what, "-"):
                yield node.name, what, was.get(what, "-"), then.get(what, "-")
    for gone in request.deleted:
        yield gone.name, "quota", "exists" if gone.name in known else "-", "deleted"


def _told(usage: quotas_pb2.QuotaUsage | None) -> dict[str, str]:
    if usage is None:
        return {}
    limits = {kind.kind: kind.limit for kind in usage.kinds if kind.limited}
    told = {"parent": usage.parent or "-", "weight": f"{usage.weight / 1000:g}"}
    return {**told, **_rules(limits, usage.allowance)}


def _told_node(node: quotas_pb2.QuotaNode, before: quotas_pb2.QuotaUsage | None) -> dict[str, str]:
    same = before.weight if before is not None else 1000
    weight = node.weight if node.HasField("weight") else same
    parent = node.parent or ("-" if node.name == "root" else "root")
    told = {"parent": parent, "weight": f"{weight / 1000:g}"}
    return {**told, **_rules(dict(node.limits), node.allowance)}


def rules_told(allowance: quotas_pb2.Allowance) -> list[tuple[str, str]]:
    """Return `(label, value)` display rows for the non-default settings."""
    told = _rules({}, allowance)
    return [pair for pair in told.items() if pair != ("enforcement", "strict")]


def _rules(limits: Mapping[str, int], allowance: quotas_pb2.Allowance) -> dict[str, str]:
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
            return {f"{spec.label} {kind}": text for kind, text in by_kind(value).items()}
        case FieldType.ADJUSTMENTS:
            return {f"{spec.label} {name}": text for name, text in by_name(value).items()}
        case FieldType.COUNT | FieldType.BOOLEAN:
            text = str(value).lower()
        case FieldType.DURATION:
            text = output.span(value)
        case FieldType.MULTIPLIER:
            text = f"{value / 1000:g}"
        case FieldType.PRIORITY:
            text = types_pb2.Priority.Name(value).removeprefix("PRIORITY_").lower()
        case FieldType.ENFORCEMENT:
            text = "soft" if value else "strict"
        case _:
            assert_never(spec.type)
    return {spec.label: text}


def _amount_rows(label: str, amounts: Mapping[str, int]) -> dict[str, str]:
    return {f"{label} {kind}": text_of(kind, amount) for kind, amount in sorted(amounts.items())}
