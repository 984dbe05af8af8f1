"""Takes whole workloads off their nodes, so that they wait in the queue again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.scheduling import pod_actions
from raftalloc.integrations.kubernetes.workloads import job_actions
from raftalloc.integrations.kubernetes.workloads.gangs import count_needed
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from collections import Counter

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.members import Members
    from raftalloc.integrations.kubernetes.scheduling.view import View
    from raftalloc.integrations.kubernetes.workloads.job_model import Job

DELAY_MAX_SECONDS: Final = 600.0
_FORGET_SECONDS: Final = 3_600.0


class Requeuer:
    """Suspends Jobs and evicts groups. A disruption budget that objects raises `ApiError`."""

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
        self._actions, self.bind_timeout, self._clock = actions, bind_timeout, SystemClock()
        self._delays: dict[str, tuple[float, float]] = {}
        """The length and the end of each group's last delay."""
        self._in_progress: set[str] = set()

    def _now(self) -> float:
        return self._clock.wall_ms() / 1000

    def delay(self, group: str) -> float:
        """Return the seconds until a requeued group may be requested again, or 0."""
        ends = [job.queued_after for job in self._view.jobs.of(group)]
        return max(0, max([self._delays.get(group, (0, 0))[1], *ends]) - self._now())

    async def suspend(self, job: Job, reason: str, message: str, *, warning: bool = True) -> None:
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

    async def suspend_owner(self, pod: Pod, reason: str, message: str) -> bool:
        """Suspend a pod's Job in place of an eviction. Return False if it has no queued Job."""
        job = self._view.jobs.owner_of(pod)
        if (
            job
            and not job.is_suspended
            and await pod_actions.evict(self._view.api, pod, dry_run=True)
        ):
            await self.suspend(job, reason, message)
        return job is not None

    async def requeue_unbound(self, pod: Pod, message: str) -> bool:
        """Requeue the group of a pod that was not bound in time, unless it can run without the pod."""
        pods = [each for each in self._members.active(pod.group) if not each.is_deleting]
        members = self._members.of(pod.group)
        jobs = self._view.jobs.of(pod.group)
        is_short = sum(bool(each.node) for each in pods) < count_needed([pod, *pods], members, jobs)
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
        api = self._view.api
        jobs = self._view.jobs
        for pod in {each.owner: each for each in pods if each.node}.values():
            await pod_actions.evict(api, pod, dry_run=True)
        # Unbound pods go last: after a failure or a crash, they start the next attempt.
        for pod in sorted(pods, key=lambda each: not each.node):
            if not jobs.owner_of(pod) and await pod_actions.evict(api, pod):
                self._actions["evicted"] += 1
                self._recorder.record(pod.reference, "Requeued", message, warning=True)
        for job in jobs.of(group):
            await self.suspend(job, "Requeued", message)

    def _back_off(self, group: str) -> None:
        if self.delay(group):
            return
        now = self._now()
        self._delays = {
            name: each for name, each in self._delays.items() if each[1] > now - _FORGET_SECONDS
        }
        previous, _ = self._delays.get(group, (0, 0))
        seconds = min(2 * previous or self.bind_timeout, DELAY_MAX_SECONDS)
        self._delays[group] = seconds, now + seconds
        self._actions["requeued"] += 1
