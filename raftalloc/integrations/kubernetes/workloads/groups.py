"""Reconciles a pod group, and the Jobs that supply its members, with its allocations.

A Job's missing pods are requested as if they existed, so a suspended Job waits like a group of gated
pods. Once it is resumed, its real pods take those allocations.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.scheduling.demand import build_demand
from raftalloc.integrations.kubernetes.workloads import job_actions
from raftalloc.integrations.kubernetes.workloads.gangs import count_needed, form_gang, match
from raftalloc.integrations.kubernetes.workloads.job_model import ExpectedPod

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.members import Members
    from raftalloc.integrations.kubernetes.scheduling.scheduler import PodScheduler
    from raftalloc.integrations.kubernetes.scheduling.view import View
    from raftalloc.integrations.kubernetes.workloads.job_model import Job
    from raftalloc.integrations.kubernetes.workloads.requeue import Requeuer

    Pairs = list[tuple[Pod, Allocation]]

SUSPEND_AFTER_SECONDS: Final = 2.0
"""A Job whose pods have the gate is suspended only after this wait, since caches lag."""
INCOMPLETE_SECONDS: Final = 10.0
"""A waiting Job that creates none of its missing pods for this long may be short of ResourceQuota."""
_RECHECK_SECONDS: Final = 0.5


@dataclass(slots=True)
class _Group:
    """A group during one reconciliation.

    Attributes:
        spare: Its allocations and pending requests that no pod owns.
        waiting: The real and expected pods that lack only an allocation.
        earlier: `since` of the previous reconciliation.
        since: The start time of each timed condition that still holds.
    """

    agent: str
    jobs: list[Job]
    pods: list[Pod]
    held: list[Allocation]
    spare: list[Allocation]
    waiting: list[Pod]
    earlier: dict[Hashable, float]
    since: dict[Hashable, float] = field(default_factory=dict)


class GroupScheduler:
    """Starts gangs, keeps places for replacements, and suspends Jobs while they wait."""

    def __init__(
        self, view: View, members: Members, scheduler: PodScheduler, requeuer: Requeuer
    ) -> None:
        self._view = view
        self._jobs = view.jobs
        self._members = members
        self._scheduler = scheduler
        self._queue = scheduler.queue
        self._requeuer = requeuer
        self._singles: dict[str, set[str]] = {}
        self._since: dict[str, dict[Hashable, float]] = {}
        self._jobs.subscribe(self._queue.add)

    def may_request_alone(self, pod: Pod) -> bool | None:
        """Return whether a gated pod makes its own request, or None before its group's turn."""
        if not pod.group:
            return self._jobs.owner_of(pod) is None
        singles = self._singles.get(pod.group)
        return None if singles is None else pod.uid in singles

    async def serve(
        self, agent: str, pods: list[Pod], held: list[Allocation], spare: list[Allocation]
    ) -> None:
        jobs = self._jobs.of(agent)
        by_id = {each.id: each for each in held}
        waiting = self._find_waiting(agent, pods, jobs)
        group = _Group(agent, jobs, pods, held, spare, waiting, self._since.get(agent, {}))
        if running := [pod for pod in pods if self._is_running(pod, by_id)]:
            await self._maintain(group, running)
        else:
            self._set_singles(group, [])
            await self._start(group)
        self._since[agent] = group.since
        if not (pods or jobs):
            del self._since[agent], self._singles[agent]

    def _find_waiting(self, agent: str, pods: list[Pod], jobs: list[Job]) -> list[Pod]:
        waiting = [pod for pod in pods if pod.is_ready and not self._is_suspended(pod)]
        for job in jobs:
            if problem := job.pod.problem:
                self._scheduler.tell(agent, [job.pod], "InvalidAnnotation", problem, warning=True)
            else:
                waiting += self._jobs.expected(job, self._members.of(agent))
        # Keep each Job's pods together, in case several Jobs use the group's name in turn.
        first = {job.pod.uid: (job.pod.created, job.pod.name) for job in jobs}
        return sorted(waiting, key=lambda pod: first.get(pod.owner, (pod.created, pod.name)))

    def _is_suspended(self, pod: Pod) -> bool:
        job = self._jobs.owner_of(pod)
        return job is not None and job.is_suspended

    def _is_running(self, pod: Pod, known: dict[int, Allocation]) -> bool:
        allocation = known.get(pod.allocation_id) or self._view.allocations.get(pod.allocation_id)
        is_live = allocation and pod.owns(allocation) and allocation.state == Allocation.STATE_LIVE
        return bool(is_live) and not (pod.is_deleting or self._is_suspended(pod))

    def _set_singles(self, group: _Group, pods: Sequence[Pod]) -> None:
        self._singles[group.agent] = {pod.uid for pod in pods}
        for pod in group.pods:
            if pod.gated:
                self._queue.add(pod.agent)

    def _has_lasted(self, group: _Group, condition: Hashable, seconds: float) -> bool:
        """Return whether every reconciliation for `seconds` has found this condition."""
        now = asyncio.get_running_loop().time()
        since = group.since[condition] = group.earlier.get(condition, now)
        if now < since + seconds:
            self._queue.add_after(group.agent, since + seconds - now)
        return now >= since + seconds

    def _timeout(self, group: _Group) -> float:
        """Return the time to wait for a missing pod."""
        retry_seconds = max((job.retry_seconds for job in group.jobs), default=0)
        return self._requeuer.bind_timeout + retry_seconds

    # Before a group runs

    async def _start(self, group: _Group) -> None:
        agent = group.agent
        scheduler = self._scheduler
        may_differ = not self._view.pins
        gang = form_gang(group.waiting, self._members.of(agent), group.jobs, may_differ=may_differ)
        if gang.obstacle:
            reason = "InvalidGroup" if gang.is_invalid else "WaitingForGroup"
            scheduler.tell(agent, group.waiting, reason, gang.obstacle, warning=gang.is_invalid)
        if delay := self._requeuer.delay(agent):
            self._queue.add_after(agent, delay)
        if delay or not gang.pods:
            scheduler.waits.stop(agent)
            await self._release_others(group, [])
            await self._suspend(group)
            return
        demand = build_demand(gang.pods, has_roles=may_differ)
        pairs = match(demand.pods, group.spare, scheduler.fits)
        if len(pairs) == len(demand.pods):
            await self._admit(group, pairs)
            return
        pending = sorted(filter(demand.is_served_by, group.spare), key=lambda each: each.id)[:1]
        if pending:
            scheduler.waits.watch(agent, demand.pods)
        elif not group.spare:
            await scheduler.submit(agent, replace(demand, key=_request_key(group)))
        elif any(each.state == Allocation.STATE_LIVE for each in group.spare):
            scheduler.back_off(agent)  # A node changed, and raftalloc may not know yet.
        await self._release_others(group, pending)
        await self._suspend(group, is_queued=bool(pending))

    async def _suspend(self, group: _Group, *, is_queued: bool = False) -> None:
        """Suspend waiting Jobs, which stops their deadlines and frees their ResourceQuota."""
        waiting = {pod.owner for pod in group.waiting}
        waiting |= {job.pod.uid for job in group.jobs if job.pod.problem and not job.is_prepared}
        for job in group.jobs:
            if job.is_suspended or job.pod.uid not in waiting:
                continue
            seconds = 0 if is_queued and not job.is_prepared else SUSPEND_AFTER_SECONDS
            missing = 0
            if job.may_wait_gated:
                missing = sum(pod.uid == job.pod.uid for pod in group.waiting)
                seconds = INCOMPLETE_SECONDS
                if not missing:
                    continue
            if self._has_lasted(group, (job.pod.uid, missing), seconds):
                message = "The Job is suspended until its resources are granted"
                await self._requeuer.suspend(job, "Waiting", message, warning=False)

    async def _admit(self, group: _Group, pairs: Pairs) -> None:
        await self._release_others(group, [allocation for _, allocation in pairs])
        missing = [pod for pod, _ in pairs if isinstance(pod, ExpectedPod)]
        if not missing:
            if all(self._can_join(pod) for pod, _ in pairs):
                await self._scheduler.ungate_all(group.agent, pairs)
        elif self._has_lasted(group, ("missing", len(missing)), self._timeout(group)):
            problem = f"{len(missing)} pods were not created within {self._timeout(group):g}s"
            await self._requeuer.requeue(group.agent, f"{problem}; see the Job's other events")
            self._queue.add_after(group.agent, _RECHECK_SECONDS)
        else:
            await self._resume(group, {pod.owner for pod in missing})
            await self._adopt(group, pairs)

    def _can_join(self, pod: Pod) -> bool:
        """Return whether a pod exists, and any request of its own has been withdrawn."""
        if has_request := bool(self._view.allocations.of(pod.agent)):
            self._queue.add_after(pod.group, _RECHECK_SECONDS)
        return not (has_request or isinstance(pod, ExpectedPod))

    async def _resume(self, group: _Group, owners: set[str]) -> None:
        for job in group.jobs:
            is_due = job.is_suspended and job.has_stopped and job.pod.uid in owners
            if is_due and await job_actions.resume(self._view.api, job):
                self._scheduler.actions["resumed"] += 1

    async def _adopt(self, group: _Group, pairs: Pairs) -> None:
        """Take in the pods of Jobs that started before their template had the gate and the group."""
        api = self._view.api
        if self._view.pins:
            pairs = []  # An allocation cannot follow a pod to its node.
        for job in (each for each in group.jobs if not each.is_suspended):
            places = [allocation for pod, allocation in pairs if pod.uid == job.pod.uid]
            for pod in self._jobs.ungrouped(job):
                if pod.is_managed or places:
                    place = None if pod.is_managed else _take_nearest(places, pod.node)
                    if not await job_actions.adopt(api, job, pod, place):
                        self._queue.add_after(group.agent, _RECHECK_SECONDS)
                        return  # The cache is behind, so other places may be taken too.
                elif self._has_lasted(group, pod.uid, SUSPEND_AFTER_SECONDS):
                    message = f"Pod {pod.name} has no allocation"
                    await self._requeuer.suspend(job, "Requeued", message)

    async def _release_others(self, group: _Group, kept: Sequence[Allocation]) -> None:
        ids = {each.id for each in kept}
        await self._scheduler.release(
            group.agent, [each for each in group.spare if each.id not in ids]
        )

    # While it runs

    async def _maintain(self, group: _Group, running: list[Pod]) -> None:
        """Give spare allocations to further pods. Those that get none are requested singly."""
        waiting = [] if self._requeuer.delay(group.agent) else group.waiting
        if len(waiting) < len(group.waiting):
            self._queue.add_after(group.agent, self._requeuer.delay(group.agent))
        pairs = match(waiting, group.spare, self._scheduler.fits)
        paired = {pod.uid for pod, _ in pairs}
        self._set_singles(group, [pod for pod in waiting if pod.uid not in paired])
        joining = [pair for pair in pairs if self._can_join(pair[0])]
        kept = [allocation for _, allocation in joining] + self._keep_places(group, pairs, running)
        await self._release_others(group, kept)
        await self._scheduler.ungate_all(group.agent, joining)
        await self._resume(group, {pod.owner for pod in waiting})
        await self._adopt(group, pairs)
        if len(joining) < len(waiting) and self._is_stalled(group, running):
            message = f"A member was not replaced within {self._timeout(group):g}s"
            await self._requeuer.requeue(group.agent, message)

    def _keep_places(self, group: _Group, pairs: Pairs, running: list[Pod]) -> list[Allocation]:
        """Return the spare allocations that still wait for a replacement."""
        places = [allocation for _, allocation in pairs]
        if not all(map(self._jobs.owner_of, running)):  # Other owners' pods cannot be predicted.
            done = {pod.allocation_id for pod in self._members.of(group.agent) if pod.has_succeeded}
            usable = [each for each in group.spare if self._is_usable(each) and each.id not in done]
            # A place that the replacement cannot use may hold the quota that it needs.
            places += usable if len(pairs) == len(group.waiting) else []
        return [
            each for each in places if not self._has_lasted(group, each.id, self._timeout(group))
        ]

    def _is_usable(self, allocation: Allocation) -> bool:
        return allocation.state == Allocation.STATE_LIVE and self._is_open(allocation.node_id)

    def _is_open(self, name: str) -> bool:
        node = self._view.nodes.items.get(name)
        return node is not None and not node.cordon_reason

    def _is_stalled(self, group: _Group, running: list[Pod]) -> bool:
        """Return whether survivors have held their nodes for too long without the other members."""
        members = self._members.of(group.agent)
        needed = count_needed([*running, *group.waiting], members, group.jobs)
        leaving = sum(pod.is_deleting and self._is_open(pod.node) for pod in group.pods)
        progress = frozenset(pod.uid for pod in running)
        is_short = len(running) + leaving < needed
        return is_short and self._has_lasted(group, progress, self._timeout(group))


def _take_nearest(places: list[Allocation], node: str) -> Allocation:
    return places.pop(next((index for index, each in enumerate(places) if each.node_id == node), 0))


def _request_key(group: _Group) -> str:
    """Return an idempotency key if earlier members still hold allocations, as on a dead node."""
    if not group.held:
        return ""
    inputs = (
        sorted(each.id for each in group.held),
        [(each.uid, each.version) for each in group.waiting],
    )
    return blake2b(repr(inputs).encode(), digest_size=16).hexdigest()
