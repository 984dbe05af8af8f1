"""The utilization, cost and history methods of `ResourceManager`."""

import logging
from collections.abc import Mapping, Sequence
from datetime import date
from typing import Final

from raftalloc.api.v1 import (
    events_pb2,
    usage_pb2,
)
from raftalloc.client.model.names import check_name
from raftalloc.client.model.results import AllocationHistory, HistoryRecord, UtilizationMetrics
from raftalloc.client.model.usage import UsageReport, build_report_request
from raftalloc.client.stubs.billing_days import resolve_billing_time
from raftalloc.errors import InvalidRequest
from raftalloc.manager.base import ManagerBase
from raftalloc.manager.timeline import Timeline, TimelineEvent
from raftalloc.values.quantities import Amount
from raftalloc.values.times import (
    Duration,
    Timestamp,
    is_bare_date,
    is_relative_time,
    parse_index_or_time,
    to_datetime,
    to_duration_ms,
    to_epoch_ms,
)

HISTORY_MAX: Final = 1000

_log = logging.getLogger(__name__)


class UsageMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

    async def get_utilization_metrics(
        self, *, at: int | Timestamp | None = None, stale: bool = False
    ) -> UtilizationMetrics:
        """Get the capacity and usage of the whole fleet.

        Args:
            at: Log index or timestamp to read at. Defaults to the current state.
            stale: Read from any replica, even without a quorum. Recent changes may be missing.

        Returns:
            Metrics by resource kind. `utilization` is a fraction, not a percentage.

        Raises:
            Compacted: `at` is older than the retained history.
        """
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = usage_pb2.UtilizationRequest(at_index=at_index, at_time_ms=at_time_ms)
        return UtilizationMetrics(await self._client.usage.utilization(request, stale=stale))

    async def usage_report(
        self,
        by: str | Sequence[str] = "team",
        *,
        since: Duration | Timestamp = "24h",
        until: Timestamp | None = None,
        level: int = 1,
        rates: Mapping[str, Amount | Mapping[str, Amount]] | None = None,
        billing: str = "sum",
        timeout: float | None = None,
    ) -> UsageReport:
        """Report resource usage and cost over a time range.

        Args:
            by: Field to group by: "team", "agent_type", "agent", "workflow", "node", "kind",
                "cause" or "day", or two of them. Days are in the price list's time zone.
            since: Start of the range: a timestamp, or a duration before now.
            until: Timestamp that ends the range. Defaults to now.
            level: Depth in the quota tree that defines a team; 1 means the children of the root.
            rates: Price per unit-hour by resource kind, optionally split by node class with "" as
                the fallback: `{"cpu": "0.04", "gpu": {"": 2, "a100": "3.5"}}`. Without rates, no
                costs are computed.
            billing: "sum" charges for every resource, "max" for an allocation's most expensive node
                resource, and "max_gpu" for GPUs plus the most expensive other node resource.
                Provider resources are always charged.
            timeout: Seconds to wait for the report. Defaults to 60.

        Returns:
            A report whose lines add up exactly to capacity multiplied by time. Its `complete_from`
            is later than its `since` if the start of the range is no longer kept.
        """
        await self._connect().flush_limiters()
        start = await self._resolve_past_ms(since, "since", billing_zone="")
        end = (
            until
            if until is None or isinstance(until, int)
            else await self._resolve_past_ms(until, "until", billing_zone="")
        )
        request = build_report_request(by, start, end, level=level, rates=rates, billing=billing)
        report = UsageReport.of(by, await self._client.usage.report(request, timeout=timeout))
        for warning in report.warnings:
            _log.warning("usage report: %s", warning)
        return report

    async def get_allocation_history(
        self,
        time_range: Duration | tuple[Timestamp, Timestamp] = "24h",
        *,
        agent_id: str = "",
        workflow_id: str = "",
        limit: int = HISTORY_MAX,
        timeout: float | None = None,
    ) -> AllocationHistory:
        """Get the allocations that were live at any time in a range.

        Args:
            time_range: A duration before now, or a `(start, end)` tuple of timestamps.
            agent_id: The agent to look up. Defaults to all.
            workflow_id: The workflow to look up. Defaults to all.
            limit: Maximum number of records. Must be positive.
            timeout: Seconds to wait for each page of 1,000 records. Defaults to 60.

        Returns:
            A list of records, newest first. Its `complete_from` and `truncated` tell whether any
            are missing.
        """
        _check_limit(limit)
        from_ms, to_ms = await self._resolve_range_ms(time_range)
        request = events_pb2.HistoryRequest(
            agent_id=check_name(agent_id, field="agent_id", optional=True),
            workflow_id=check_name(workflow_id, field="workflow_id", optional=True),
            from_ms=from_ms,
            to_ms=to_ms,
            page_size=min(limit, HISTORY_MAX),
        )
        records = AllocationHistory()
        complete_from_ms = from_ms
        async for page in self._client.events.history_pages(request, timeout=timeout):
            records.until = records.until or to_datetime(page.to_ms)
            complete_from_ms = max(complete_from_ms, page.complete_from_ms)
            records += map(HistoryRecord.of, page.rows)
            if len(records) >= limit:
                records.truncated = len(records) > limit or bool(page.next_page_before)
                del records[limit:]
                break
        records.since, records.complete_from = to_datetime(from_ms), to_datetime(complete_from_ms)
        if complete_from_ms > from_ms:
            _log.warning("allocations that ended before %s may be missing", records.complete_from)
        return records

    async def get_timeline(
        self, workflow_id: str = "", *, agent_id: str = "", limit: int = HISTORY_MAX
    ) -> Timeline:
        """Get the waits, rejections, grants, preemptions and ends of a workflow or agent.

        Args:
            workflow_id: The workflow to look up. Required without `agent_id`.
            agent_id: The agent to look up, within the workflow if both are given.
            limit: Maximum number of events; the latest are kept. Must be positive.

        Returns:
            A list of events, oldest first. Its `complete_from` and `truncated` tell whether any
            are missing.
        """
        _check_limit(limit)
        request = events_pb2.TimelineRequest(
            workflow_id=check_name(workflow_id, field="workflow_id", optional=True),
            agent_id=check_name(agent_id, field="agent_id", optional=True),
        )
        response, truncated = await self._client.events.timeline_latest(request, limit)
        events = Timeline(map(TimelineEvent.of, reversed(response.events)))
        events.complete_from = to_datetime(response.complete_from_ms)
        events.truncated = truncated
        return events

    async def _resolve_range_ms(
        self, time_range: Duration | tuple[Timestamp, Timestamp]
    ) -> tuple[int, int]:
        """Resolve a time range to (start, end) on the cluster clock. An end of 0 means now."""
        if isinstance(time_range, tuple):
            if len(time_range) != 2:
                raise InvalidRequest(
                    "time_range",
                    "must have exactly two elements",
                    'pass (start, end), or a duration such as "24h"',
                )
            return (
                await self._resolve_past_ms(time_range[0], "time_range[0]"),
                await self._resolve_past_ms(time_range[1], "time_range[1]"),
            )
        return await self._resolve_past_ms(time_range, "time_range"), 0

    async def _resolve_past_ms(
        self, value: Duration | Timestamp, field: str, billing_zone: str | None = None
    ) -> int:
        """Resolve a timestamp, or a duration before now on the cluster clock.

        A cost report passes the zone of its bare dates, or "" for the cluster's billing zone.
        """
        if billing_zone is not None and isinstance(value, str | date) and is_bare_date(value):
            analytics = self._client.analytics
            return await resolve_billing_time(analytics, value, field=field, zone=billing_zone)
        if isinstance(value, date) or (isinstance(value, str) and not is_relative_time(value)):
            return to_epoch_ms(value, field=field)
        now_ms = (await self._client.usage.utilization(usage_pb2.UtilizationRequest())).at_ms
        if isinstance(value, str):
            return to_epoch_ms(value, field=field, now_ms=now_ms, past=True)
        return max(0, now_ms - to_duration_ms(value, field=field))


def _check_limit(limit: int) -> None:
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise InvalidRequest("limit", "must be a positive integer", f"e.g. {HISTORY_MAX}")
