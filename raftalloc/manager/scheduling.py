"""The queue, reservation and rules methods of `ResourceManager`."""

import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any

from raftalloc.api.v1 import (
    admin_pb2,
    queue_pb2,
    reservations_pb2,
)
from raftalloc.client.handles.reservation import Reservation, find_id
from raftalloc.client.model.listings import PendingRequest
from raftalloc.client.model.names import check_name
from raftalloc.client.model.queue import QueueSettings, build_set_queue_request
from raftalloc.client.model.requests import (
    Constraint,
    Priority,
    parse_priority,
)
from raftalloc.client.model.reservations import (
    build_change_request,
    build_reserve_request,
    positive_ms,
    with_lead_time,
)
from raftalloc.client.model.results import Refusal
from raftalloc.client.stubs.base import PAGE_SIZE
from raftalloc.errors import Rejected
from raftalloc.manager.base import ManagerBase
from raftalloc.values.numbers import check_integer
from raftalloc.values.quantities import Amount, parse_resources
from raftalloc.values.times import (
    Duration,
    Timestamp,
    to_epoch_ms,
)

_log = logging.getLogger(__name__)


class SchedulingMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

    async def set_queue(self, /, **settings: Any) -> QueueSettings:
        """Update the cluster-wide queue settings. Omitted settings are unchanged.

        Args:
            **settings: The settings below. See docs/concepts/scheduling.md for the policies.

        Keyword Args:
            order: "fifo", "priority", "fair_share", "priority_with_fairshare", "fair_tree" or
                "priority_with_fair_tree".
            ageing: Wait per priority class after which a starved request goes first; 0 disables it.
            backfill: "none", "greedy", "easy" or "conservative".
            backfill_depth: Number of queue buckets that conservative backfill protects, 1 to 256.
            preemption: "none" or "lower_priority".
            reclaim: Policy for reclaiming borrowed quota: "none", "own" or "fair".
            grace: Duration a victim has to release its allocation after being notified.
            min_run: Minimum duration an allocation runs before it can be preempted.
            preemptions_per_hour: Maximum victims per agent type per hour; 0 means unlimited.
            half_life: Duration over which historical usage decays by half; 0 disables decay.
            reset: Period for clearing historical usage, as an alternative to decay: "none",
                "daily", "weekly" or "monthly".
            past_weight: Weight of historical usage relative to current usage, such as 0.5.
            cpu_threshold: Measured CPU use, in percent, above which a node accepts only critical
                work; 0 turns it off. See docs/concepts/placement.md.
            memory_threshold: The same for memory.
            lost_timeout: Duration after which the allocations on a lost node end; 0 means never.

        Returns:
            All settings after the update, with durations in seconds.
        """
        request = build_set_queue_request(**settings)
        return QueueSettings.of((await self._client.queue.set_queue(request)).settings)

    async def get_queue(self) -> QueueSettings:
        """Return the cluster-wide queue settings, with durations in seconds."""
        return QueueSettings.of((await self._client.queue.get_queue()).settings)

    async def list_queue(self) -> list[PendingRequest]:
        """List the pending requests that the caller may see, in scheduling order."""
        request = queue_pb2.ListQueueRequest(page_size=PAGE_SIZE, without_estimates=True)
        pending: dict[int, PendingRequest] = {}  # A request can move to the next page meanwhile.
        while True:
            page = await self._client.queue.list_queue(request)
            pending |= {row.request.request_id: PendingRequest.of(row.request) for row in page.rows}
            if not page.next_page_after:
                return list(pending.values())
            request.page_after = page.next_page_after

    async def prioritize(self, request_id: int, priority: Priority | str) -> None:
        """Change the priority of a pending request, which keeps its ID and its age.

        Args:
            request_id: The ID of the request, from `list_queue`.
            priority: The new priority class. Members that have started keep theirs.

        Raises:
            Forbidden: The caller may not submit at this priority, or the request is another
                principal's and the caller lacks the permission `terminate`.
            Rejected: `NOT_WAITING` if the request has left the queue.
        """
        request = queue_pb2.PrioritizeRequest(
            request_id=check_integer(request_id, field="request_id"),
            priority=parse_priority(priority),
        )
        await self._client.queue.prioritize(request)

    async def reserve_resources(
        self,
        workflow_id: str,
        start_time: Timestamp | None = None,
        duration: Duration | None = None,
        resources: Mapping[str, Amount] | None = None,
        priority: Priority = Priority.MEDIUM,
        *,
        name: str = "",
        agent_id: str = "",
        agent_type: str = "",
        gpu_models: Sequence[str] = (),
        constraints: Sequence[Constraint] = (),
        nodes: int | str | None = None,
        pool: str = "",
        cron: str | None = None,
        timezone: str | None = None,
        on_trigger: str | None = None,
        on_workflow_start: str | None = None,
        on_workflow_end: str | None = None,
        expires_after: Duration | None = None,
        shared_with: Sequence[str] = (),
        standing: bool = False,
        idle_timeout: Duration | None = None,
        tentative: bool = False,
    ) -> Reservation:
        """Reserve capacity for a time window, on a schedule or on a condition.

        To use the capacity during the window, pass `reservation` or `reservation_id`. See
        docs/concepts/reservations.md.

        A schedule, a condition, "earliest" and `tentative` exclude each other, and a schedule cannot
        be `standing`.

        Args:
            workflow_id: The workflow that the reservation is for.
            start_time: Timestamp at which the window opens, "now", or "earliest" for the first
                window that fits. Optional with `cron` or `standing`; omit it with a condition.
            duration: Duration of the window. Must be positive; omit it with `standing`.
            resources: Amounts per node, such as `{"cpu": 4, "memory": 16}`. With `nodes`, omit them
                to reserve whole nodes.
            priority: Priority class of the reservation.
            name: A name within its quota. Reserving the name again updates the reservation instead
                of adding another, and every agent of the quota can draw from it by name.
            agent_id: The agent making the reservation, if any.
            agent_type: The agent type, which selects the quota.
            gpu_models: Acceptable GPU models. Empty accepts any model.
            constraints: Conditions that the node's attributes must satisfy.
            nodes: Number of distinct nodes, up to 1,000, or "all" for every node that matches.
            pool: The pool to reserve in.
            cron: A crontab schedule on which the window repeats. Occurrences that cannot be booked
                are logged as warnings, listed in `Reservation.occurrences` and retried.
            timezone: IANA time zone of `cron`. Defaults to UTC. A fixed time that daylight saving skips
                fires at the end of the gap, and one that it repeats fires once.
            on_trigger: Book when `trigger_reservations` is called with this name.
            on_workflow_start: Book when this workflow gets its first allocation.
            on_workflow_end: Book when this workflow has run, and neither holds nor awaits any.
            expires_after: Duration to wait for the condition. Defaults to 7 days.
            shared_with: Agent types or teams whose requests draw from it without naming it.
            standing: Whether it has no end. It is then shared with its own agent type by default.
            idle_timeout: Duration without a draw after which an open window ends.
            tentative: Accept it even if work without a duration is in its way. It is then at risk
                until that work has ended.

        Returns:
            The reservation. A rejection does not raise: `success` is False, and `reason` and
            `refusal` give the cause. If a later window fits, `earliest_start` is its start.
        """
        message = build_reserve_request(
            workflow_id=workflow_id,
            start_time=start_time,
            duration=duration,
            resources=resources,
            priority=priority,
            name=name,
            agent_id=agent_id,
            agent_type=agent_type,
            gpu_models=gpu_models,
            constraints=constraints,
            nodes=nodes,
            pool=pool,
            cron=cron,
            timezone=timezone,
            on_trigger=on_trigger,
            on_workflow_start=on_workflow_start,
            on_workflow_end=on_workflow_end,
            expires_after=expires_after,
            shared_with=shared_with,
            standing=standing,
            idle_timeout=idle_timeout,
            tentative=tentative,
        )
        try:
            response = await self._session().reserve(message)
        except Rejected as error:
            return Reservation(self._client, None, Refusal.of_error(error))
        reservation = Reservation(self._client, response.reservation)
        for each in reservation.occurrences:
            if not each.reservation_id:
                _log.warning(
                    "reservation %d could not book its window at %s: %s",
                    reservation.id,
                    each.start_time or "the earliest time",
                    each.code,
                )
        return reservation

    async def update_reservation(
        self,
        reservation: int | str,
        *,
        resources: Mapping[str, Amount] | None = None,
        start_time: Timestamp | None = None,
        duration: Duration | None = None,
        nodes: int | str | None = None,
    ) -> Reservation:
        """Change a reservation, which keeps its ID and the settings that you omit.

        Args:
            reservation: Its ID, name or "QUOTA/NAME".
            resources: New amounts per node. Other kinds are kept, and 0 removes one.
            start_time: Timestamp at which the window opens, or "now".
            duration: Duration of the window, from its start.
            nodes: Number of distinct nodes, or "all".

        Raises:
            Rejected: The change does not fit, and the reservation stays as it was.
        """
        now_ms = time.time_ns() // 10**6
        start_ms = 0
        if start_time is not None:
            start_ms = to_epoch_ms(start_time, field="start_time", now_ms=now_ms)
        request = build_change_request(
            (await self.get_reservation(reservation))._message,
            resources=parse_resources(resources, allow_zero=True) if resources else {},
            start_ms=with_lead_time(start_ms, now_ms),
            duration_ms=positive_ms(duration, "duration"),
            nodes=nodes,
        )
        response = await self._client.reservations.reserve(request)
        return Reservation(self._client, response.reservation)

    async def get_reservation(self, reservation: int | str) -> Reservation:
        """Return a reservation by ID or name. Use "QUOTA/NAME" if several quotas have the name.

        Raises:
            Rejected: `UNKNOWN_RESERVATION` if it does not exist or has ended.
        """
        request = reservations_pb2.GetReservationRequest(
            id=await find_id(self._client, reservation)
        )
        return Reservation(self._client, (await self._client.reservations.get(request)).reservation)

    async def trigger_reservations(self, name: str) -> int:
        """Fire the reservations created with `on_trigger=name`, regardless of owner.

        Each fires once, and books the earliest window that fits.

        Returns:
            The number of reservations that fired.

        Raises:
            Rejected: `UNKNOWN_TRIGGER` if none is waiting for the name.
        """
        request = reservations_pb2.TriggerRequest(name=check_name(name, field="name"))
        return (await self._client.reservations.trigger(request)).fired_count

    async def resume_scheduling(self) -> bool:
        """Leave recovery mode, in which timers and admission are paused. See docs/guides/runbook.md.

        Returns:
            Whether this call ended a pause.

        Raises:
            Rejected: The cause of the failure has not been removed. Scheduling stays paused.
        """
        request = admin_pb2.ResumeSchedulingRequest()
        return (await self._client.admin.resume_scheduling(request)).resumed

    async def confirm_time(self) -> bool:
        """Resume retention after cluster time has moved forward by over 30 days.

        Events and usage data that are now too old will be deleted.

        Returns:
            Whether retention was suspended.
        """
        request = admin_pb2.ConfirmTimeRequest()
        return (await self._client.admin.confirm_time(request)).step_ms > 0
