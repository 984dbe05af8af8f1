"""The queue, reservation and rules methods of `ResourceManager`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import (
    admin_pb2,
)
from raftalloc.client.handles.reservation import Reservation
from raftalloc.client.model.queue import QueueSettings, build_set_queue_request
from raftalloc.client.model.requests import (
    Constraint,
    Priority,
    build_reserve_request,
)
from raftalloc.client.model.results import Refusal
from raftalloc.errors import Rejected
from raftalloc.manager.base import ManagerBase
from raftalloc.values.quantities import Amount
from raftalloc.values.times import (
    Duration,
    Timestamp,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class SchedulingMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

    async def set_queue(self, /, **settings: Any) -> QueueSettings:
        """Update the cluster-wide queue settings. Omitted settings are unchanged.

        Args:
            **settings: The settings below. See docs/concepts/scheduling.md for the policies.

        Keyword Args:
            order: "fifo", "priority", "fair_share", "priority_with_fairshare", "fair_tree" or
                "priority_with_fair_tree".
            ageing: Duration a request waits per promotion by one priority class; 0 disables it.
            backfill: "greedy", "easy" or "conservative".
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
        return QueueSettings.of((await self.client.queue.set_queue(request)).settings)

    async def get_queue(self) -> QueueSettings:
        """Return the cluster-wide queue settings, with durations in seconds."""
        return QueueSettings.of((await self.client.queue.get_queue()).settings)

    async def reserve_resources(
        self,
        workflow_id: str,
        start_time: Timestamp,
        duration: Duration,
        resources: Mapping[str, Amount],
        priority: Priority = Priority.MEDIUM,
        *,
        agent_id: str = "",
        agent_type: str = "",
        gpu_models: Sequence[str] = (),
        constraints: Sequence[Constraint] = (),
    ) -> Reservation:
        """Reserve capacity for a future time window.

        To use the capacity during the window, set `ResourceRequest.reservation_id`.

        Args:
            workflow_id: The workflow that the reservation is for.
            start_time: Timestamp at which the window opens.
            duration: Duration of the window. Must be positive.
            resources: Amounts by resource kind, such as `{"cpu": 4, "memory": 16}`.
            priority: Priority class of the reservation.
            agent_id: The agent making the reservation, if any.
            agent_type: The agent type, which selects the quota.
            gpu_models: Acceptable GPU models. Empty accepts any model.
            constraints: Conditions that the node's attributes must satisfy.

        Returns:
            The reservation. A rejection does not raise: `success` is False, and `reason` and
            `refusal` give the cause.
        """
        message = build_reserve_request(
            workflow_id=workflow_id,
            start_time=start_time,
            duration=duration,
            resources=resources,
            priority=priority,
            agent_id=agent_id,
            agent_type=agent_type,
            gpu_models=gpu_models,
            constraints=constraints,
        )
        try:
            response = await self.client.reservations.reserve(message)
        except Rejected as error:
            return Reservation(self.client, None, Refusal.of_error(error))
        return Reservation(self.client, response.reservation)

    async def raise_rules(self) -> int:
        """Switch the cluster to the newest rules version. This cannot be undone.

        Data written by an earlier release keeps its rules until then. See docs/guides/upgrade.md.

        Returns:
            The rules version now in use.

        Raises:
            Rejected: Not every replica supports the version yet.
        """
        status = await self.client.admin.status()
        request = admin_pb2.RaiseRulesRequest(version=status.rules_supported)
        return (await self.client.admin.raise_rules(request)).rules_version
