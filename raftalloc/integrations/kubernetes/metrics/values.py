"""The external metrics: their names, labels and values.

A query returns one value, which is 0 for an empty queue. A query that cannot be answered fails, so
that a HorizontalPodAutoscaler (HPA) reports it and keeps its scale.
"""

import asyncio
import re
from dataclasses import dataclass
from fractions import Fraction
from math import ceil
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import queue_pb2, quotas_pb2, types_pb2
from raftalloc.core.model import quantities
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected
from raftalloc.integrations.kubernetes.model.quantities import GIB

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.client.client import Client

    Backlog = Sequence[queue_pb2.GetQueueResponse.Backlog]

QUEUE_DEPTH: Final = "raftalloc_queue_depth"
PENDING_DEMAND: Final = "raftalloc_pending_demand"
UTILIZATION: Final = "raftalloc_utilization"
LABELS: Final[Mapping[str, tuple[str, ...]]] = {
    QUEUE_DEPTH: ("quota", "priority", "exclude"),
    PENDING_DEMAND: ("kind", "quota", "priority", "exclude"),
    UTILIZATION: ("kind", "quota"),
}
BACKLOG_SECONDS: Final = 1.0
"""Queries share one pass over the queue for this long."""
_PRIORITIES: Final = ("low", "medium", "high", "critical")
_BYTE_KINDS: Final = ("memory", "disk")
_MILLI_MAX: Final = (1 << 63) - 1
"""An HPA computes in thousandths, as int64."""
_WORD: Final = r"[A-Za-z0-9_./-]+"
_REQUIREMENT: Final = re.compile(
    rf"\s*(?P<label>{_WORD})(?:\s*(?P<sign>==?|!=)\s*(?P<value>{_WORD})"
    rf"|\s+(?P<set>in|notin)\s*\(\s*(?P<values>{_WORD}(?:\s*,\s*{_WORD})*)\s*\))\s*(?:,|\Z)"
)
"""One requirement of a label selector, such as `quota=team` or `priority notin (low,medium)`."""


class UnknownSeries(RaftallocError):
    """The metric, quota or kind of a query does not exist."""


@dataclass(frozen=True, slots=True)
class Query:
    """A metric and its labels. An empty quota means the whole cluster.

    `exclude` is "pods" to leave out this Kubernetes cluster's own pods and Jobs, or else empty.
    """

    metric: str
    kind: str = ""
    quota: str = ""
    priorities: tuple[str, ...] = _PRIORITIES
    exclude: str = ""

    @property
    def labels(self) -> dict[str, str]:
        """The labels that have one value."""
        priority = self.priorities[0] if len(self.priorities) == 1 else ""
        labels = {
            "kind": self.kind,
            "quota": self.quota,
            "priority": priority,
            "exclude": self.exclude,
        }
        return {label: value for label, value in labels.items() if value}


def parse_query(metric: str, selector: str) -> Query:
    """Parse a Kubernetes label selector. Raises `UnknownSeries` or `InvalidRequest`."""
    if metric not in LABELS:
        raise UnknownSeries(f"no metric {metric!r:.80}; use one of {', '.join(LABELS)}")
    value_by_label: dict[str, str] = {}
    priorities: tuple[str, ...] = _PRIORITIES
    for label, is_negated, values in _split_requirements(selector.strip()):
        if label not in LABELS[metric]:
            remedy = f"use {', '.join(LABELS[metric])}"
            raise InvalidRequest("labelSelector", f"{metric} has no label {label!r:.80}", remedy)
        if label == "priority":
            named = set(map(_parse_priority, values))
            # Keep the named priorities, or the others if the requirement is negated.
            priorities = tuple(name for name in priorities if (name in named) != is_negated)
            continue
        first_value = value_by_label.setdefault(label, values[0])
        if is_negated or len(values) > 1 or first_value != values[0]:
            raise InvalidRequest(label, "needs exactly one value", f"use {label}=NAME")
    if "kind" in LABELS[metric] and not is_kind(value_by_label.get("kind", "")):
        problem = (
            f"{value_by_label['kind']!r:.80} is not a kind"
            if "kind" in value_by_label
            else "is required"
        )
        raise InvalidRequest("kind", problem, "select one such as cpu, gpu or api_quota.openai")
    if not priorities:
        raise InvalidRequest("priority", "excludes every priority", "remove a requirement")
    exclude = value_by_label.get("exclude", "")
    if exclude not in ("", "pods"):
        raise InvalidRequest("exclude", f"{exclude!r:.80} is unknown", "use exclude=pods")
    kind = value_by_label.get("kind", "")
    return Query(metric, kind, value_by_label.get("quota", ""), priorities, exclude)


def _split_requirements(selector: str) -> list[tuple[str, bool, list[str]]]:
    """Return the label, negation and values of each requirement."""
    requirements = []
    position = 0
    while position < len(selector):
        if not (match := _REQUIREMENT.match(selector, position)):
            remedy = "use the forms quota=team and priority in (high,critical)"
            raise InvalidRequest(
                "labelSelector", f"cannot parse {selector[position:]!r:.80}", remedy
            )
        values = re.findall(_WORD, match["value"] or match["values"])
        is_negated = match["sign"] == "!=" or match["set"] == "notin"
        requirements.append((match["label"], is_negated, values))
        position = match.end()
    return requirements


def _parse_priority(text: str) -> str:
    if text.lower() not in _PRIORITIES:
        raise InvalidRequest(
            "priority", f"{text!r:.80} is unknown", f"use {', '.join(_PRIORITIES)}"
        )
    return text.lower()


def format_value(value: Fraction) -> str:
    """Format a Kubernetes quantity, rounding up to a thousandth."""
    milli = min(ceil(value * 1000), _MILLI_MAX)
    return f"{milli}m" if milli % 1000 else str(milli // 1000)


class MetricReader:
    """Answers queries from raftalloc. `cluster` names the Kubernetes cluster."""

    def __init__(self, client: Client, cluster: str) -> None:
        self._cluster = cluster
        self._client = client
        self._lock = asyncio.Lock()
        self._backlogs: dict[str, tuple[float, Backlog]] = {}
        """The expiry and the totals, by excluded workflow."""

    async def read(self, query: Query) -> Fraction:
        """Return the current value. Raises `UnknownSeries`, or the client's errors."""
        subtree = await self._fetch_subtree(query.quota) if query.quota else {}
        if query.metric == UTILIZATION:
            return await self._read_utilization(query.kind, subtree.get(query.quota))
        backlog = await self._fetch_backlog(self._cluster if query.exclude else "")
        priorities = [
            types_pb2.Priority.Value(f"PRIORITY_{name.upper()}") for name in query.priorities
        ]
        selected = [
            total
            for total in backlog
            if total.priority in priorities and (not query.quota or total.agent_type in subtree)
        ]
        if query.metric == QUEUE_DEPTH:
            return Fraction(sum(total.members for total in selected))
        kind = query.kind
        base = quantities.base_kind(query.kind)
        if kind not in quantities.BASE_KINDS and not any(
            kind in total.resources for total in backlog
        ):
            await self._fetch_fleet_use(kind)  # A misspelled kind must not read as no demand.
        amount = sum(total.resources.get(kind, 0) for total in selected)
        whole_units = Fraction(amount, quantities.unit_scale(kind))
        # Kubernetes expects memory and disk in bytes.
        return whole_units * GIB if base in _BYTE_KINDS else whole_units

    async def _read_utilization(self, kind: str, quota: quotas_pb2.QuotaUsage | None) -> Fraction:
        """Return a quota's use as a share of its limit, or of the fleet if it has no limit."""
        kinds = quota.kinds if quota else ()
        use = next((usage for usage in kinds if usage.kind == kind), None)
        if use is not None and use.limited:
            limit = use.limit_now if use.HasField("limit_now") else use.limit
            if not limit:
                raise UnknownSeries(f"the quota's limit on {kind} is 0; raise it")
            return Fraction(use.used, limit)
        used, capacity = await self._fetch_fleet_use(kind)
        if quota is not None:
            used = use.used if use else 0
        return Fraction(used, capacity)

    async def _fetch_fleet_use(self, kind: str) -> tuple[int, int]:
        utilization = await self._client.usage.utilization()
        offered = [usage for usage in utilization.kinds if usage.capacity]
        for usage in offered:
            if usage.kind == kind:
                return usage.used, usage.capacity
        names = ", ".join(usage.kind for usage in offered) or "nothing"
        raise UnknownSeries(f"the fleet has no {kind}; it has {names}")

    async def _fetch_subtree(self, name: str) -> dict[str, quotas_pb2.QuotaUsage]:
        request = quotas_pb2.ListQuotasRequest(under=name, with_implicit=True)
        try:
            response = await self._client.quotas.list_quotas(request)
        except Rejected as error:
            if error.code != "UNKNOWN_QUOTA":
                raise
            raise UnknownSeries(f"no quota {name}; create it with `raftalloc quota set`") from None
        return {quota.agent_type: quota for quota in response.quotas}

    async def _fetch_backlog(self, excluded_workflow: str) -> Backlog:
        """Return the totals of the pending requests by quota and priority, cached briefly."""
        clock = asyncio.get_running_loop().time
        async with self._lock:
            expires, backlog = self._backlogs.get(excluded_workflow, (0.0, ()))
            if clock() >= expires:
                request = queue_pb2.GetQueueRequest(
                    with_backlog=True, excluded_workflow_id=excluded_workflow
                )
                backlog = (await self._client.queue.get_queue(request)).backlog
                self._backlogs[excluded_workflow] = (clock() + BACKLOG_SECONDS, backlog)
            return backlog
