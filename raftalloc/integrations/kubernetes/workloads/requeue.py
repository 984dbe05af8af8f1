"""Take whole workloads off their nodes, so that they wait in the queue again.

A Job is suspended, and the pods of any other group are evicted for their owner to replace. A group
that is requeued repeatedly waits twice as long each time, so that it does not keep taking nodes.
If it has preempted or lacked an image, and was never ready, it has a *failed start*. It then does not
preempt until it has been ready.
"""

from contextlib import contextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.placement.disruption import Disruptions
from raftalloc.integrations.kubernetes.runtime.workqueue import unix_time
from raftalloc.integrations.kubernetes.workloads.gangs import count_needed
from raftalloc.integrations.kubernetes.writes import job_actions, pod_actions

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable, Iterator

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
        self.disruptions = Disruptions(view, members)
        self._delays: dict[str, _Delay] = {}
        self._must_start: set[str] = set()
        """The groups that have preempted or lacked an image, and have not been ready since."""
        self._failed_owners: dict[str, set[str]] = {}
        """The owners of the pods of each failed start. A Job has an annotation instead."""
        self._in_progress: set[str] = set()
        """The groups and Job UIDs that are being requeued. Their pods are checked concurrently."""

    def delay(self, group: str) -> float:
        """Return the seconds until a requeued group may be requested again, or 0."""
        # A Job's annotation keeps its delay across restarts of the controller.
        ends = [job.queued_after for job in self._view.jobs.of(group)]
        ends.append(self._delays.get(group, _Delay()).ends_at)
        return max(0, max(ends) - unix_time())

    def require_start(self, group: str) -> None:
        """Count it as a failed start if the group is requeued before it is ready."""
        self._must_start.add(group)

    def has_failed_start(self, group: str, pods: Iterable[Pod]) -> bool:
        if any(job.has_failed_start for job in self._view.jobs.of(group)):
            return True
        return any(pod.owner in self._failed_owners.get(group, ()) for pod in pods)

    async def forget_start(self, group: str) -> None:
        """Drop the records of a group that is ready or gone."""
        self._must_start.discard(group)
        self._failed_owners.pop(group, None)
        for job in self._view.jobs.of(group):
            if job.has_failed_start:
                await job_actions.clear_failed_start(self._view.api, job)

    async def suspend(
        self,
        job: Job,
        reason: str,
        message: str,
        *,
        warning: bool = True,
        has_failed_start: bool = False,
    ) -> None:
        """Suspend a Job, store its group's remaining delay on it, and record an event."""
        if job.is_suspended or job.pod.uid in self._in_progress:
            return
        self._in_progress.add(job.pod.uid)
        try:
            await self._check_budgets(self.disruptions.started_pods(job))
            queued_after = unix_time() + self.delay(job.pod.group)
            if await job_actions.suspend(
                self._view.api, job, queued_after, has_failed_start=has_failed_start
            ):
                self._actions["suspended"] += 1
                self._recorder.record(job.pod.reference, reason, message, warning=warning)
        finally:
            self._in_progress.remove(job.pod.uid)

    async def _check_budgets(self, pods: Iterable[Pod]) -> None:
        """Raise the error of an eviction unless all of the pods can leave."""
        if refusals := await self.disruptions.find_refusals(pods):
            raise ApiError(HTTPStatus.TOO_MANY_REQUESTS, min(refusals.values()))

    def is_short(self, group: str) -> bool:
        """Return whether too few of a group's pods are bound for it to run."""
        pods = [pod for pod in self._members.active(group) if not pod.is_deleting]
        if not pods:
            return False
        needed = count_needed(pods, self._members.of(group), self._view.jobs.of(group))
        return sum(bool(pod.node) for pod in pods) < needed

    async def requeue(self, group: str, message: str) -> bool:
        """End a group's ungated pods. Return False if some have no owner to replace them."""
        pods = [pod for pod in self._members.active(group) if not (pod.gated or pod.is_deleting)]
        if not all(pod.owner for pod in pods):
            return False
        if group not in self._in_progress:
            self._in_progress.add(group)
            try:
                with self._reporting_refusal(pods, message):
                    # The delay withdraws the group's requests, so it must not start in vain.
                    await self._check_budgets(pods)
                    self._back_off(group)
                    await self._end(group, pods, message)
            finally:
                self._in_progress.remove(group)
        return True

    async def evict(self, pod: Pod, message: str) -> None:
        """Evict one pod of a Job, which does not count it as a failure."""
        with self._reporting_refusal([pod], message):
            if await pod_actions.evict_untracked(self._view.api, pod):
                self._actions["evicted"] += 1
                self._recorder.record(pod.reference, "Evicted", message, warning=True)

    @contextmanager
    def _reporting_refusal(self, pods: Iterable[Pod], message: str) -> Iterator[None]:
        try:
            yield
        except ApiError as error:
            if not error.is_transient:
                self._actions["eviction_blocked"] += 1
                text = f"{message}, but the pod cannot be evicted yet: {error}"
                for pod in pods:
                    self._recorder.record(pod.reference, "EvictionBlocked", text, warning=True)
            raise

    async def _end(self, group: str, pods: list[Pod], message: str) -> None:
        """Evict the pods that no managed Job owns, and suspend the Jobs, which removes the others."""
        api = self._view.api
        jobs = self._view.jobs
        has_failed_start = group in self._must_start
        if has_failed_start:
            self._failed_owners[group] = {pod.owner for pod in pods if not jobs.owner_of(pod)}
        # Unbound pods go last: if this fails midway, their bind timeout triggers another requeue.
        for pod in sorted(pods, key=lambda pod: not pod.node):
            if not jobs.owner_of(pod) and await pod_actions.evict(api, pod):
                self._actions["evicted"] += 1
                self._recorder.record(pod.reference, "Requeued", message, warning=True)
        for job in jobs.of(group):
            await self.suspend(job, "Requeued", message, has_failed_start=has_failed_start)

    def _back_off(self, group: str) -> None:
        """Start a group's next delay, unless one is running, as when a failed requeue is repeated."""
        if self.delay(group):
            return
        now = unix_time()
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
