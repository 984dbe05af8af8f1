"""Take whole workloads off their nodes, so that they wait in the queue again.

A Job is suspended, and the pods of any other group are evicted for their owner to replace. A group
that is requeued repeatedly waits twice as long each time, so that it does not keep taking nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.workloads.gangs import count_needed
from raftalloc.integrations.kubernetes.writes import job_actions, pod_actions
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from collections import Counter

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.members import Members
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.pods import Pod

DELAY_MAX_SECONDS: Final = 600.0
_FORGET_SECONDS: Final = 3_600.0
"""A group's delay stops doubling, and starts afresh, this long after its last one ended."""


class _Delay(NamedTuple):
    """A group's last delay: its length, and its end as a Unix time."""

    seconds: float = 0
    ends_at: float = 0


class Requeuer:
    """Suspends Jobs and evicts groups. A disruption budget that objects raises `ApiError`.

    A group is named by its agent ID. `job.pod` is a Job's pod template, with the Job's own UID.
    `actions` counts the writes for metrics. `bind_timeout`, in seconds, is also a group's first delay.
    """

    def __init__(
        self,
        view: View,
        members: Members,
        recorder: Recorder,
        actions: Counter[str],
        bind_timeout: float,
    ) -> None:
        self._view = view
        self._members = members
        self._recorder = recorder
        self._actions = actions
        self.bind_timeout = bind_timeout
        self._clock = SystemClock()
        self._delays: dict[str, _Delay] = {}
        self._in_progress: set[str] = set()
        """The groups and Job UIDs that are being requeued. Their pods are checked concurrently."""

    def _now(self) -> float:
        return self._clock.wall_ms() / 1000

    def delay(self, group: str) -> float:
        """Return the seconds until a requeued group may be requested again, or 0."""
        # A Job's annotation keeps its delay across restarts of the controller.
        ends = [job.queued_after for job in self._view.jobs.of(group)]
        ends.append(self._delays.get(group, _Delay()).ends_at)
        return max(0, max(ends) - self._now())

    async def suspend(self, job: Job, reason: str, message: str, *, warning: bool = True) -> None:
        """Suspend a Job, store its group's remaining delay on it, and record an event."""
        if job.is_suspended or job.pod.uid in self._in_progress:
            return
        self._in_progress.add(job.pod.uid)
        try:
            queued_after = self._now() + self.delay(job.pod.group)
            if await job_actions.suspend(self._view.api, job, queued_after):
                self._actions["suspended"] += 1
                self._recorder.record(job.pod.reference, reason, message, warning=warning)
        finally:
            self._in_progress.remove(job.pod.uid)

    async def suspend_owner(self, pod: Pod, reason: str, message: str, *, is_lost: bool) -> bool:
        """Suspend a pod's Job if it cannot go on without the pod. Otherwise prepare the pod's eviction.

        A pod that `is_lost` with its node can be replaced, even in a rigid Job. Either way, the pod
        does not count as a failure of the Job.

        Returns:
            Whether nothing is left to do. If not, the caller evicts the pod.
        """
        job = self._view.jobs.owner_of(pod)
        if job is None:
            return False
        # Suspension ignores disruption budgets, so ask with a dry run first. That raises if a
        # budget objects, and returns False if the pod is already gone.
        if job.is_suspended or not await pod_actions.evict(self._view.api, pod, dry_run=True):
            return True
        if is_lost or self._survives_without(job, pod):
            return not await pod_actions.untrack(self._view.api, pod)
        await self.suspend(job, reason, message)
        return True

    def _survives_without(self, job: Job, pod: Pod) -> bool:
        """Return whether an elastic Job keeps its minimum of pods that are not being stopped."""
        survivors = 0
        for member in self._members.active(pod.group):
            allocation = self._view.allocations.get(member.allocation_id)
            is_live = allocation is not None and allocation.state == Allocation.STATE_LIVE
            survivors += is_live and member.uid != pod.uid and not member.is_deleting
        return 0 < job.minimum <= survivors

    async def requeue_unbound(self, pod: Pod, message: str) -> bool:
        """Requeue the group of a pod that was not bound in time, unless it can run without the pod."""
        pods = [member for member in self._members.active(pod.group) if not member.is_deleting]
        members = self._members.of(pod.group)
        jobs = self._view.jobs.of(pod.group)
        bound_count = sum(bool(member.node) for member in pods)
        # `pod` is listed in case `pods` is empty. `count_needed` does not count the list.
        is_short = bound_count < count_needed([pod, *pods], members, jobs)
        return is_short and await self.requeue(pod.group, message)

    async def requeue(self, group: str, message: str) -> bool:
        """End a group's ungated pods. Return False if some have no owner to replace them."""
        pods = [pod for pod in self._members.active(group) if not (pod.gated or pod.is_deleting)]
        if not all(pod.owner for pod in pods):
            return False
        if group not in self._in_progress:
            self._in_progress.add(group)
            try:
                self._back_off(group)
                await self._end(group, pods, message)
            finally:
                self._in_progress.remove(group)
        return True

    async def _end(self, group: str, pods: list[Pod], message: str) -> None:
        """Evict the pods that no managed Job owns, and suspend the Jobs, which removes the others."""
        api = self._view.api
        jobs = self._view.jobs
        # A disruption budget must object before any pod is ended, so try one pod of each owner.
        bound_pod_by_owner = {pod.owner: pod for pod in pods if pod.node}
        for pod in bound_pod_by_owner.values():
            await pod_actions.evict(api, pod, dry_run=True)
        # Unbound pods go last: if this fails midway, their bind timeout triggers another requeue.
        for pod in sorted(pods, key=lambda pod: not pod.node):
            if not jobs.owner_of(pod) and await pod_actions.evict(api, pod):
                self._actions["evicted"] += 1
                self._recorder.record(pod.reference, "Requeued", message, warning=True)
        for job in jobs.of(group):
            await self.suspend(job, "Requeued", message)

    def _back_off(self, group: str) -> None:
        """Start a group's next delay, unless one is running, as when a failed requeue is repeated."""
        if self.delay(group):
            return
        now = self._now()
        self._delays = {
            name: delay
            for name, delay in self._delays.items()
            if delay.ends_at > now - _FORGET_SECONDS
        }
        previous = self._delays.get(group)
        seconds = 2 * previous.seconds if previous else self.bind_timeout
        seconds = min(seconds, DELAY_MAX_SECONDS)
        self._delays[group] = _Delay(seconds, now + seconds)
        self._actions["requeued"] += 1
