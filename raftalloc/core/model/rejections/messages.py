"""Render a rejection's message and remedy."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftalloc.core.model.quantities import PROVIDER, display_unit, format_quantity, kind_scope
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.core.model.quotas.periods import budget_unit, format_unit_seconds
from raftalloc.core.model.rejections.codes import (
    BUDGET_EXCEEDED,
    EARLIEST_START,
    KEPT_FROM,
    NO_CAPACITY,
    QUOTA_EXCEEDED,
    QUOTA_IN_USE,
    RENEWS_AT,
    TERMS,
    UNKNOWN_ALLOCATION,
    UNKNOWN_RATE_LIMIT,
    UNSATISFIABLE,
    WRONG_SCOPE,
)
from raftalloc.core.model.rejections.record import (
    NUMBER_MAX,
    AncestorLimit,
    LateReservation,
    Rejection,
    UnreadyNode,
)
from raftalloc.core.model.rejections.spec import (
    COMPACTED,
    COMPACTED_LIVE,
    CUSTOM_KIND,
    GPU_MEMORY,
    NO_GPU,
    NO_MATCH,
    NO_NODE,
    NO_PROVIDER,
    PLANNED,
    RESIZE,
    RESIZE_GPU,
    SHARED,
    SPENT,
)
from raftalloc.core.model.rejections.specs import (
    access,
    allocations,
    cluster,
    fleet,
    placement,
    quotas,
    reservations,
    throttle,
)
from raftalloc.core.model.resources.custom_kinds import has_open_scope
from raftalloc.core.model.throttling.throttle import suggest_shared_limit

SPECS: Final = (
    *placement.SPECS,
    *quotas.SPECS,
    *allocations.SPECS,
    *fleet.SPECS,
    *reservations.SPECS,
    *throttle.SPECS,
    *access.SPECS,
    *cluster.SPECS,
)
_BY_CODE: Final = {spec.code: spec for spec in SPECS}
CODES: Final = tuple(_BY_CODE)

NODES_NAMED_MAX: Final = 3
_SPENT_FIELDS: Final = ("resources", "workflow_id")
_PLURAL_AFTER_ONE: Final = re.compile(
    r"(?<![\w.])1 (allocation|binding|connection|core|GPU|member|node|request|reservation|unit)s\b"
)


class _Placeholders(dict[str, str]):
    """Template values. A missing number renders as a dash, so reporting a rejection cannot fail."""

    def __missing__(self, key: str) -> str:
        return "-"


def describe(rejection: Rejection) -> str:
    """Render the rejection's message, with amounts in display units."""
    values = _Placeholders(subject=rejection.subject)
    for key, number in rejection.numbers:
        name, _, kind = key.partition(".")
        values[name] = _format_number(name, kind, number)
        if kind:
            values["kind"] = kind
    values["supplier"] = "provider" if kind_scope(rejection.subject) == PROVIDER else "node"
    if has_open_scope(rejection.subject):
        values["supplier"] = "node or provider"
    template, _ = _select_wording(rejection)
    values["reserved_nodes"] = rejection.reserved_nodes
    if "{availability}" in template:
        values["availability"] = _describe_free(rejection, values)
    if rejection.lost_nodes:
        values["lost_nodes"] = rejection.lost_nodes
        template += "; this includes allocations on lost {lost_nodes}"
    if reserved := rejection.reserved:
        values["name"] = f" ({reserved.name})" if reserved.name else ""
        since = f"from {format_utc(reserved.start_ms)}" if reserved.start_ms else "now"
        template = template.replace(" in use", " in use or reserved")
        held = "quota" if rejection.code == QUOTA_EXCEEDED else "capacity"
        template += f"; reservation {reserved.reservation_id}{{name}} holds this {held} {since}"
    if rejection.subtypes:
        verb = "this limit covers" if rejection.code == QUOTA_EXCEEDED else "the fleet has"
        template += f"; {verb} {', '.join(rejection.subtypes)}"
    if rejection.taints:
        values["taints"] = " and ".join(rejection.taints)
        lead_in = (
            "it fits only on nodes"
            if rejection.code == UNSATISFIABLE
            else f"{template}; it fits now on nodes"
        )
        template = lead_in + " with the taint {taints}, which it does not tolerate"
    if ancestor := rejection.ancestor:
        values["ancestor"] = describe_ancestor(ancestor)
        template += "; {ancestor}"
    if rejection.price:
        values["price"] = rejection.price
        template += "; {price}"
    if "committed_time" in values:
        template += "; that counts {committed_time} which running work has committed"
    if rejection.late:
        values["late"] = describe_late(rejection.late)
        usage = template.replace(" in use", " in use or reserved")
        template = usage + "; {late}" if rejection.code == QUOTA_EXCEEDED else "{late}"
    if rejection.fits_tentatively:
        template += "; running work without a duration may still hold it then"
    if rejection.in_the_way:
        values["in_the_way"] = rejection.in_the_way
        template += ": {in_the_way}"
    if rejection.unready:
        values["unready"] = describe_unready(rejection.unready)
        template += "; {unready}"
    if start_ms := rejection.number(EARLIEST_START):
        template += f"; the earliest window that fits starts at {format_utc(start_ms)}"
    if (renews_ms := rejection.number(RENEWS_AT)) and not _exceeds_whole_budget(rejection):
        template += f"; it renews at {format_utc(renews_ms)}"
    return _PLURAL_AFTER_ONE.sub(r"1 \1", template.format_map(values))


def describe_ancestor(ancestor: AncestorLimit) -> str:
    free = format_quantity(ancestor.kind, ancestor.free)
    limit = _format_number("limit", ancestor.kind, ancestor.limit)
    return f"quota {ancestor.quota} above it has a limit of {limit}, with {free} available"


def describe_late(late: LateReservation) -> str:
    name = f" ({late.name})" if late.name else ""
    limit = "the per-agent limit of quota" if late.is_per_agent else "quota"
    return (
        f"reservation {late.reservation_id}{name} has not opened: it waits for running work "
        f"under {limit} {late.quota}, and keeps what is freed"
    )


def _describe_free(rejection: Rejection, values: _Placeholders) -> str:
    """Say how much is free, out of the total if that is known: `0 of 4 GPUs are free`."""
    kind = values["kind"]
    free = rejection.number(f"free.{kind}")
    text = f"{values['free']} free"
    if rejection.capacity >= max(free, 1):
        amounts = [format_quantity(kind, each) for each in (free, rejection.capacity)]
        verb = "is" if "1" in amounts else "are"
        text = f"{' of '.join(amounts)} {display_unit(kind)} {verb} free"
    if rejection.nodes:
        text += f" on nodes {rejection.nodes}"
    if values["free_most"] != values["free"]:
        text += f", but at most {values['free_most']} on one {values['supplier']}"
    return text


def _exceeds_whole_budget(rejection: Rejection) -> bool:
    """Return whether a call needs more than a renewal would bring."""
    amounts = {name.partition(".")[0]: amount for name, amount in rejection.numbers}
    is_call = rejection.field in ("usage", "caller.workflow_id")
    return is_call and amounts.get("asked_time", 0) > amounts.get("budget_time", 0)


def suggest_remedy(rejection: Rejection, *, may_wait: bool = False) -> str:
    """Suggest a fix. Set `may_wait` if the rejected call has a `wait` option."""
    _, remedy = _select_wording(rejection)
    if rejection.code == UNKNOWN_ALLOCATION:
        return remedy.replace("--name ID", f"--name {rejection.subject}")
    if rejection.code == QUOTA_IN_USE:
        return remedy.replace("--scope QUOTA", f"--scope {shlex.quote(rejection.subject)}")
    if rejection.subtypes and rejection.code != QUOTA_EXCEEDED:
        return f"request one of those, or {remedy}"
    if rejection.taints and (rejection.code, rejection.field) == (UNSATISFIABLE, "resources"):
        return (
            "a reservation cannot tolerate taints: remove the taint, or register a node without it"
        )
    if rejection.taints:
        terms = " ".join(f"--term {shlex.quote(f'tolerate:{each}')}" for each in rejection.taints)
        tolerate = f"add a toleration (`{terms}`) if the work may run on such a node"
        if rejection.code == UNSATISFIABLE:
            return f"{tolerate}, or register a node without the taint"
        remedy = f"{remedy}, or {tolerate}"
    if rejection.ancestor:
        return f"request less, or raise this quota and {rejection.ancestor.quota}"
    if _exceeds_whole_limit(rejection) and rejection.lacks_workflow:
        return suggest_remedy(replace(rejection, lacks_workflow=False))  # No workflow has more.
    if _exceeds_whole_limit(rejection):
        return "request less or raise the quota" if rejection.code == QUOTA_EXCEEDED else remedy
    if rejection.fits_tentatively:
        return (
            "book it with tentative=True (`--tentative`), which counts on that work ending in time"
        )
    if rejection.unready and not (rejection.number(EARLIEST_START) or rejection.reserved):
        return suggest_return(rejection.unready)
    if rejection.number(EARLIEST_START):
        return "book that window with `--start earliest`, or reserve less"
    if reserved := rejection.reserved:
        if reserved.start_ms:
            return "give the request a `duration` that ends before then and fits its budgets"
        if reserved.name:
            return f'draw from it with reservation="{reserved.name}" (`--reservation`)'
        return f"draw from it with reservation_id={reserved.reservation_id} (`--reservation`)"
    if rejection.code == UNKNOWN_RATE_LIMIT and rejection.field == "caller.name":
        return (
            f"check the name with `raftalloc limit list`; {suggest_shared_limit(rejection.subject)}"
        )
    if rejection.lost_nodes:
        return (
            "release them, or have an operator run `raftalloc allocation terminate` or "
            "`raftalloc queue set --lost-timeout`"
        )
    if rejection.code == BUDGET_EXCEEDED:
        # Other budgets and commitments can delay it past this renewal, so no fixed wait is sure to suffice.
        if may_wait and rejection.number(RENEWS_AT) and not rejection.lacks_workflow:
            return f"use an unlimited `wait` to queue the request until the budget renews; otherwise {remedy}"
        return remedy
    if may_wait and _BY_CODE[rejection.code].waiting_helps and rejection.field != TERMS:
        return f"set `wait` to queue the request; otherwise {remedy}"
    return remedy


def describe_unready(nodes: Sequence[UnreadyNode]) -> str:
    parts = [f"node {each.node_id} is {each.condition}" for each in nodes[:NODES_NAMED_MAX]]
    if len(nodes) > NODES_NAMED_MAX:
        parts.append(f"and {len(nodes) - NODES_NAMED_MAX} more not ready")
    return ", ".join(parts)


def suggest_return(nodes: Sequence[UnreadyNode]) -> str:
    """Say how to make the nodes ready."""
    steps = []
    for node in nodes[:NODES_NAMED_MAX]:
        name = shlex.quote(node.node_id)
        if "Kubernetes" in node.condition:
            steps.append(f"make {name} ready and schedulable in Kubernetes")
        elif "maintenance" in node.condition:
            steps.append(f"wait for the maintenance of {name} to end")
        elif node.condition != "lost":
            steps.append(f"run `raftalloc node uncordon {name}`")
        if node.condition.endswith("lost"):
            steps.append(
                f"start `raftalloc agent --node-id {name}` on its machine or, if it needs no "
                f"heartbeats, run `raftalloc node register {name} --static`"
            )
    if len(nodes) > NODES_NAMED_MAX:
        steps.append("see `raftalloc node list` for the others")
    if nodes[0].is_busy:
        steps.append("then wait for other work to end")
    return "; ".join(steps)


def may_fit_later(rejection: Rejection) -> bool:
    """Return whether the cause is other usage, which may end."""
    return _BY_CODE[rejection.code].waiting_helps and not _exceeds_whole_limit(rejection)


def _select_wording(rejection: Rejection) -> tuple[str, str]:
    """Return the most specific message template and remedy."""
    spec = _BY_CODE[rejection.code]
    key = _variant_key(rejection)
    for variant in spec.variants:
        if variant.key == key:
            return variant.message, variant.remedy or spec.remedy
    return spec.message, spec.remedy


def _variant_key(rejection: Rejection) -> str:
    code = rejection.code
    field = rejection.field
    numbers = dict(rejection.numbers)
    if "late_ms" in numbers:
        return "late"
    if rejection.reserved_nodes:
        return f"{field}.reserved_nodes"
    if rejection.lacks_workflow:
        return field + SHARED
    has_none_left = any(name.startswith("left_time.") and not numbers[name] for name in numbers)
    if has_none_left and field in _SPENT_FIELDS:
        return field + SPENT
    if "size.memory" in numbers:
        return GPU_MEMORY + NO_MATCH if numbers.get("card.memory") == 0 else GPU_MEMORY
    counted = {"constraints": "nodes_matching", "gpu_models": "largest.gpu"}.get(field, "")
    if code == UNSATISFIABLE and numbers.get(counted) == 0:
        return field + NO_MATCH
    kind = field.removeprefix("resources.")
    if code == UNSATISFIABLE and numbers.get(f"largest.{kind}") == 0:
        if has_open_scope(kind):
            return CUSTOM_KIND
        if kind_scope(kind) == PROVIDER:
            return NO_PROVIDER
        return NO_GPU if kind == "gpu" else NO_NODE
    if (
        code == WRONG_SCOPE
        and field.endswith(f".{rejection.subject}")
        and has_open_scope(rejection.subject)
    ):
        return CUSTOM_KIND
    if field == "duration_ms" and "request" in numbers:
        return PLANNED
    if code == UNKNOWN_ALLOCATION and numbers:
        return COMPACTED_LIVE if "granted_index" in numbers else COMPACTED
    # A new request reports its member count; a resize does not.
    if code == NO_CAPACITY and "members" not in numbers:
        if field == "gpu_models":
            return RESIZE_GPU
        if field.startswith("resources."):
            return RESIZE
    return field


def _format_number(name: str, kind: str, number: int) -> str:
    if name == KEPT_FROM:
        return format_utc(number)
    if not kind:
        return _format_duration(number) if name.endswith("_ms") else str(number)
    if name.endswith("_time"):
        _, counted_unit = budget_unit(kind)
        return f"{format_unit_seconds(kind, number)} {counted_unit}".rstrip()
    return f"{format_quantity(kind, number)} {display_unit(kind)}"


def _format_duration(duration_ms: int) -> str:
    """Format a duration in its two largest units: 2h 5m, 3.2s, 7ms."""
    if duration_ms < 1000:
        return f"{duration_ms}ms"
    if duration_ms < 60_000:
        whole, rest = divmod(duration_ms // 100, 10)
        return f"{whole}.{rest}s" if rest else f"{whole}s"
    minutes, seconds = divmod(duration_ms // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    parts = ((days, "d"), (hours, "h"), (minutes, "m"), (seconds, "s"))
    return " ".join([f"{count}{unit}" for count, unit in parts if count][:2])


def _exceeds_whole_limit(rejection: Rejection) -> bool:
    """Return whether the request exceeds even an unused quota or budget, so that waiting cannot help."""
    numbers = {name.partition(".")[0]: value for name, value in rejection.numbers}
    return any(
        numbers.get(requested, 0) > numbers.get(allowed, NUMBER_MAX)
        for requested, allowed in (("asked", "limit"), ("asked_time", "budget_time"))
    )
