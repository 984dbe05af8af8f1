"""Reconcile a pod group, and the Jobs that supply its members, with its allocations.

Invariant: a group with no running member starts as a gang, with all its pods ungated together or none.
If it later stays below its size for too long, it is requeued as a whole. For an elastic Job, read its
minimum for the group's size.

A *spare* allocation is one of the group's that no pod owns. Invariant: an allocation serves one pod,
unless that pod is lost from a running rigid group, whose replacement then takes it. Every other pod is
new work: while a member runs, it makes its own request as a *single*.

A Job's missing pods are requested as *expected* pods, copies of its template (`Job.pod`) that have the
Job's UID. So a suspended Job waits like a group of gated pods. Once it is resumed, its real pods take
those allocations. For a Job with a parallelism of 2:

    Job suspended, no pods     two expected pods form a gang, which is requested
    gang granted               the Job is resumed, and the two allocations stay spare
    both gated pods created    each is paired with an allocation, and both are ungated

No victim leaves for an expected pod (see `placement.preemptors`), so a Job that preempts is resumed
before its grant. A resumed Job that does not create its pods holds nothing until they exist.

Each reconciliation finds the group in one of these phases. No phase is stored, and one may run several timers:

    blocked     a delay, or a missing member, object or ResourceQuota room    `_withdraw`, `_suspend`
    creating    a resumed Job must create its pods before it is queued        `_await_creation`
    claiming    Kubernetes has yet to create the pods' ResourceClaims         `_start`
    sampling    a Job's real pods must be seen before it is queued            `_sample`
    queued      the gang keeps one request                                    `_request`
    granted     the spare allocations fit the gang                            `_admit`
    running     a member runs, or waits as a single                           `_maintain`
"""

import math
from collections import Counter
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.model.admission import measure_quota_usage
from raftalloc.integrations.kubernetes.model.jobs import ExpectedPod, count_wanted
from raftalloc.integrations.kubernetes.model.naming import PUBLISHED_NAME
from raftalloc.integrations.kubernetes.model.pods import parse_time
from raftalloc.integrations.kubernetes.placement.demand import build_demand
from raftalloc.integrations.kubernetes.runtime.workqueue import (
    CATCH_UP_SECONDS,
    monotonic,
    unix_time,
)
from raftalloc.integrations.kubernetes.scheduling.causes import describe_unbound
from raftalloc.integrations.kubernetes.scheduling.supervisor import (
    SILENT_SCHEDULER_FACTOR,
    UNSCHEDULABLE_SECONDS,
)
from raftalloc.integrations.kubernetes.workloads.gangs import Gang, count_needed, form_gang, match
from raftalloc.integrations.kubernetes.workloads.quota_room import QuotaNeed, QuotaRoom
from raftalloc.integrations.kubernetes.workloads.sampling import Sampler
from raftalloc.integrations.kubernetes.writes import job_actions, pod_actions

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    from raftalloc.integrations.kubernetes.caches.members import Members
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.demand import Demand
    from raftalloc.integrations.kubernetes.scheduling.requester import Requester
    from raftalloc.integrations.kubernetes.workloads.requeue import Requeuer

    Pairs = list[tuple[Pod, Allocation]]

SUSPEND_AFTER_SECONDS: Final = 2.0
"""A Job whose pods have the gate is suspended only after this wait, since caches lag."""
REFUSED_SECONDS: Final = 0.5
"""A Job keeps its request this long after it has tried, and created no pod."""
INCOMPLETE_SECONDS: Final = 5.0
"""A Job that has created some of its pods keeps its request this long without another."""
PUBLISH_SECONDS: Final = 8.0
"""A Job keeps its victims this long without room for its pods, which a published ResourceQuota adds."""
BOOT_SECONDS: Final = 900.0
"""The bind timeout of a pod that waits for a new machine: the Cluster Autoscaler's own default limit."""
QUOTA_LAG_SECONDS: Final = 5.0
"""A granted Job waits this long for room in a ResourceQuota, whose usage lags behind the pods."""
CREATION_SECONDS: Final = 10.0
"""A Job has this much longer than the bind timeout to replace a pod."""
BACK_OFF_MAX_SECONDS: Final = 600.0
"""The Job controller's longest delay before it creates a pod after failures."""
_RECHECK_SECONDS: Final = 0.5
_IMAGE_RECHECK_SECONDS: Final = 10.0


@dataclass(slots=True)
class _Group:
    """A group during one reconciliation.

    Attributes:
        allocations: Its allocations and pending requests.
        spare: Those of them that no pod owns.
        waiting: The real and expected pods that lack only an allocation.
        previous_since: `since` of the previous reconciliation.
        since: The start time of each timed condition that still holds. See `_has_persisted`.
        claim: The pods that its resumed Jobs have yet to create.
        unmet_need: The pods for which it awaits room in a ResourceQuota, without a request.
    """

    agent: str
    jobs: list[Job]
    pods: list[Pod]
    allocations: list[Allocation]
    spare: list[Allocation]
    waiting: list[Pod]
    previous_since: dict[Hashable, float]
    since: dict[Hashable, float] = field(default_factory=dict)
    claim: QuotaNeed | None = None
    unmet_need: QuotaNeed | None = None


class GroupScheduler:
    """Starts gangs, keeps allocations for replacements, and suspends Jobs while they wait."""

    def __init__(
        self,
        view: View,
        members: Members,
        requester: Requester,
        requeuer: Requeuer,
        ready_timeout: float,
    ) -> None:
        self._view = view
        self._jobs = view.jobs
        self._members = members
        self._requester = requester
        self._queue = requester.queue
        self._requeuer = requeuer
        self._ready_timeout = ready_timeout
        self._sampler = Sampler(view)
        self._singles: dict[str, set[str]] = {}
        """For each group, the UIDs of the members that make their own request."""
        self._since: dict[str, dict[Hashable, float]] = {}
        """For each group, `_Group.since` of its last reconciliation."""
        self._without_room: set[str] = set()
        """The groups that do not preempt, because a ResourceQuota would refuse their pods."""
        self._room = QuotaRoom(self._jobs.admission.quotas, self._queue.add)
        self._jobs.subscribe(self._queue.add)

    def may_request_alone(self, pod: Pod) -> bool | None:
        """Return whether a gated pod makes its own request, or None until its group is reconciled."""
        if not pod.group:
            return self._jobs.owner_of(pod) is None
        singles = self._singles.get(pod.group)
        return None if singles is None else pod.uid in singles

    async def serve(
        self, agent: str, pods: list[Pod], allocations: list[Allocation], spare: list[Allocation]
    ) -> None:
        """Start a group, or maintain it if a member is running."""
        jobs = self._jobs.of(agent)
        by_id = {allocation.id: allocation for allocation in allocations}
        waiting = self._find_waiting(agent, pods, jobs)
        group = _Group(agent, jobs, pods, allocations, spare, waiting, self._since.get(agent, {}))
        if self._view.allocations.victims_of(agent) or any(pod.nominated for pod in pods):
            self._requeuer.require_start(agent)
        await self._drop_repeats(group)
        running = [pod for pod in pods if self._is_running(pod, by_id)]
        is_started = bool(running) or self._has_pending_single(group)
        if not is_started:
            self._set_singles(group, [])
        is_current = await self._release_used(group, is_running=bool(running))
        if is_started:
            await self._maintain(group, running)
        elif is_current:
            await self._start(group)
        self._since[agent] = group.since
        self._room.update(agent, claim=group.claim, wait=group.unmet_need)
        if not (pods or jobs):
            del self._since[agent]
            del self._singles[agent]
            self._without_room.discard(agent)
            await self._requeuer.forget_start(agent)

    def _has_pending_single(self, group: _Group) -> bool:
        """Return whether a Job with a minimum of 1 has pods in the queue, which keep their turns.

        A Job with a deadline is suspended instead, so that the wait does not count against it.
        """
        if not any(job.minimum == 1 and not job.has_deadline for job in group.jobs):
            return False
        return any(self._view.allocations.of(pod.agent) for pod in group.waiting)

    async def _release_used(self, group: _Group, *, is_running: bool) -> bool:
        """Release and drop the spare allocations that may serve no other pod. Return False to retry."""
        agent = group.agent
        has_succeeded = self._members.used(agent, group.allocations)
        used_ids = set(has_succeeded)
        inherited = self._view.allocations.inherited
        for job in group.jobs:
            if job.has_ended_pods:
                # A pod may have come and gone while no controller ran, but not since a suspension.
                until_ms = job.queued_after * 1000 if job.is_suspended else math.inf
                earlier = {each.id for each in group.spare if each.granted_ms < until_ms}
                used_ids |= earlier & inherited
        granted = [each for each in group.spare if each.state != Allocation.STATE_WAITING]
        used = [each for each in granted if each.id in used_ids]
        if any(job.minimum for job in group.jobs):
            # Include the gang's unused grants, or later pods would take them without a decision.
            request_ids = {each.request_id for each in used}
            ended_ids = {each.id for each in granted if each.request_id in request_ids}
        else:
            ended_ids = {each.id for each in used if not is_running or has_succeeded.get(each.id)}
        if is_running and len(ended_ids) < len(granted):
            closed = (await self._view.restrictions.read(group.pods[0].namespace)).closed
            ended_ids |= {each.id for each in granted if each.node_id in closed}
        ended = [each for each in granted if each.id in ended_ids]
        group.spare = [each for each in group.spare if each.id not in ended_ids]
        group.allocations = [each for each in group.allocations if each.id not in ended_ids]
        is_final = all(map(has_succeeded.get, ended_ids))
        return await self._requester.release(agent, ended, is_final=is_final)

    async def _drop_repeats(self, group: _Group) -> None:
        """Hold back the pods that replace a success, which a Job misses while its pod is untracked."""
        members = self._members.of(group.agent)
        existing = [pod for pod in group.waiting if not isinstance(pod, ExpectedPod)]
        for job in group.jobs if existing else ():
            own = [pod for pod in members if pod.owner == job.pod.uid]
            done = {pod.index for pod in own if pod.has_succeeded}
            waiting = [pod for pod in existing if pod.owner == job.pod.uid]
            if not (done and waiting):
                continue
            if any(done):
                repeats = [pod for pod in waiting if pod.index in done]
            else:
                room = count_wanted(job, own) - len(self._requeuer.disruptions.started_pods(job))
                repeats = waiting[max(0, room) :]
            for pod in repeats:
                # Once it has counted the success, a Job deletes a surplus pod, but not a repeated index.
                if pod.index and job.has_completed(pod.index):
                    await pod_actions.evict_untracked(self._view.api, pod)
                elif self._has_persisted(group, ("repeat", pod.uid), CREATION_SECONDS):
                    continue  # The success was never counted, so the Job needs this pod.
                group.waiting.remove(pod)

    def _find_waiting(self, agent: str, pods: list[Pod], jobs: list[Job]) -> list[Pod]:
        """Return the real and expected pods that lack only a grant, oldest first. Report invalid Jobs."""
        waiting = [pod for pod in pods if pod.awaits_grant and not self._is_suspended(pod)]
        for job in jobs:
            if problem := job.pod.problem:
                self._requester.report(agent, [job.pod], "InvalidAnnotation", problem, warning=True)
            else:
                members = self._members.of(agent)
                self._jobs.record_sample(job, members)
                self._sampler.publish(job)
                waiting += self._jobs.expected(job, members)
        # Keep each Job's pods together, in case several Jobs use the group's name in turn.
        job_order = {job.pod.uid: (job.pod.created, job.pod.name) for job in jobs}
        return sorted(waiting, key=lambda pod: job_order.get(pod.owner, (pod.created, pod.name)))

    def _is_suspended(self, pod: Pod) -> bool:
        job = self._jobs.owner_of(pod)
        return job is not None and job.is_suspended

    def _is_running(self, pod: Pod, by_id: dict[int, Allocation]) -> bool:
        """Return whether a pod holds a live allocation and is not being stopped. It may be unbound."""
        # A single's allocation belongs to its own agent, so it is not in `by_id`.
        allocation = by_id.get(pod.allocation_id) or self._view.allocations.get(pod.allocation_id)
        if allocation is None or not pod.owns(allocation):
            return False
        is_stopping = pod.is_deleting or self._is_suspended(pod)
        return allocation.state == Allocation.STATE_LIVE and not is_stopping

    def _set_singles(self, group: _Group, pods: Sequence[Pod]) -> None:
        """Record which members request alone, and have each gated member act on that."""
        self._singles[group.agent] = {pod.uid for pod in pods}
        for pod in group.pods:
            if pod.gated:
                self._queue.add(pod.agent)

    def _has_persisted(self, group: _Group, condition: Hashable, seconds: float) -> bool:
        """Return whether every reconciliation for `seconds` has found this condition.

        `condition` is a name, or a tuple that starts with one. A change in the rest restarts the timer.
        Until the time is up, this also schedules the reconciliation that checks again.
        """
        now = monotonic()
        since = group.previous_since.get(condition, now)
        group.since[condition] = since
        if now < since + seconds:
            self._queue.add_after(group.agent, since + seconds - now)
        return now >= since + seconds

    def _pod_timeout(self, group: _Group) -> float:
        """Return the time to wait for a missing pod."""
        timeout = self._requeuer.bind_timeout
        owners = {pod.owner for pod in group.waiting if isinstance(pod, ExpectedPod)}
        # Only the Job controller knows its back-off, which is over once the pods exist.
        if any(job.may_back_off and job.pod.uid in owners for job in group.jobs):
            return timeout + BACK_OFF_MAX_SECONDS
        return timeout + (CREATION_SECONDS if group.jobs else 0)

    # Before a group runs

    async def _start(self, group: _Group) -> None:
        """Admit the gang if its allocations are granted. Otherwise keep exactly one request pending."""
        agent = group.agent
        requester = self._requester
        gang = form_gang(group.waiting, self._members.of(agent), group.jobs)
        if gang.obstacle:
            reason = "InvalidGroup" if gang.is_invalid else "WaitingForGroup"
            requester.report(agent, group.waiting, reason, gang.obstacle, warning=gang.is_invalid)
        if delay := self._requeuer.delay(agent):
            self._queue.add_after(agent, delay)
        gang = self._charge_claims(gang)
        demand = build_demand(gang.pods, minimum=gang.minimum)
        needs = requester.prerequisites
        lacks_object = needs.lacks_volume(agent, gang.pods) or needs.lacks_claim(agent, gang.pods)
        if delay or lacks_object or not gang.pods or self._still_lacks_room(group, demand):
            await self._withdraw(group)
            await self._suspend(group)
            return
        if self._lacks_pods(group, demand):
            await self._await_creation(group, demand)
            return
        if needs.lacks_peer(agent, gang.pods):
            await self._withdraw(group)
            # Admission may add the label by which the pods match each other.
            if not await self._sample(group, demand, is_rejected=True):
                await self._suspend(group)
            return
        if missing := sum(pod.charge.awaits_claim for pod in demand.essential_pods):
            # Kubernetes has yet to create claims. A ResourceQuota may refuse them for long.
            if self._has_persisted(group, ("claims", missing), INCOMPLETE_SECONDS):
                await self._withdraw(group)
            return
        if await requester.restore_priority(agent, demand, group.spare):
            return
        pairs = match(demand.pods, group.spare, requester.fits)
        if len(pairs) >= len(demand.essential_pods):
            await self._admit(group, pairs, len(demand.essential_pods))
            return
        if not await self._may_preempt(group, demand):
            demand = demand.without_preemption()
        is_rejected = requester.is_rejected(agent)
        if group.spare or not await self._sample(group, demand, is_rejected=is_rejected):
            await self._request(group, demand)

    def _charge_claims(self, gang: Gang) -> Gang:
        """Count each claim that a gang's pods share once."""
        if not any(pod.claims for pod in gang.pods):
            return gang
        ready_first = sorted(gang.pods, key=lambda pod: pod.charge.awaits_claim)
        pods = self._view.claims.charge_together(ready_first)
        if gang.minimum and pods[0].resources != pods[-1].resources:
            return Gang(pods[: gang.minimum])  # Unequal members can have no minimum.
        return gang._replace(pods=pods)

    async def _withdraw(self, group: _Group) -> None:
        self._requester.waits.stop(group.agent)
        await self._release_others(group, [])

    def _lacks_pods(self, group: _Group, demand: Demand) -> bool:
        """Return whether a resumed Job must create pods before the group may have a request.

        A grant would lie idle for as long as Kubernetes refuses the pods or backs off.
        """
        # Expected pods have their Job's UID.
        counts = Counter(pod.uid for pod in demand.essential_pods)
        for job in group.jobs:
            missing = counts[job.pod.uid]
            if job.is_suspended or not missing or self._jobs.ungrouped(job):
                continue
            if not group.spare and (job.is_prepared or job.has_created_nothing):
                return True
            seconds = INCOMPLETE_SECONDS if job.has_start_time else self._pod_timeout(group)
            if job.has_created_nothing:
                seconds = REFUSED_SECONDS
            if self._has_persisted(group, ("creation", job.pod.uid, missing, seconds), seconds):
                return True
        return False

    async def _await_creation(self, group: _Group, demand: Demand) -> None:
        """Release everything, and leave the Jobs to retry unless they are short of ResourceQuota."""
        agent = group.agent
        await self._withdraw(group)
        self._queue.add_after(agent, QUOTA_LAG_SECONDS)
        missing = [pod for pod in demand.essential_pods if isinstance(pod, ExpectedPod)]
        if shortage := self._room.find_shortage(agent, self._measure(group, missing)):
            if self._has_persisted(group, "shortage", QUOTA_LAG_SECONDS):
                for job in group.jobs:
                    await self._requeuer.suspend(
                        job, "WaitingForResourceQuota", shortage, warning=False
                    )
            return
        message = "The Job is queued once it has created its pods; see its other events"
        if self._has_persisted(group, ("missing", len(missing)), SUSPEND_AFTER_SECONDS):
            self._requester.report(agent, missing, "WaitingForPods", message, warning=True)
        # Partly created gangs could each hold the ResourceQuota that the other needs.
        is_partial = len(missing) < len(demand.essential_pods)
        timeout = self._pod_timeout(group)
        if is_partial and self._has_persisted(group, ("missing", len(missing)), timeout):
            problem = f"{len(missing)} pods were not created within {timeout:g}s"
            await self._requeuer.requeue(agent, f"{problem}; see the Job's other events")

    async def _may_preempt(self, group: _Group, demand: Demand) -> bool:
        """Return whether the group's next request may preempt. Replace one that has regained room."""
        agent = group.agent
        if self._requeuer.has_failed_start(agent, demand.pods):
            message = "The pods have failed to start before, so they wait for free resources"
            self._requester.report(agent, demand.pods, "NotPreempting", message, warning=True)
            return False
        need = self._measure(group, demand.essential_pods)
        if self._room.exceeds_limit(need) or await self._is_held_back(group, demand, need):
            self._without_room.add(agent)
        if agent not in self._without_room:
            return True
        if shortage := self._room.find_shortage(agent, need):
            self._requester.report(agent, demand.pods, "WaitingForResourceQuota", shortage)
            self._queue.add_after(agent, QUOTA_LAG_SECONDS)
            return False
        self._without_room.remove(agent)
        await self._requester.resubmit(agent)
        return True

    async def _is_held_back(self, group: _Group, demand: Demand, need: QuotaNeed) -> bool:
        """Return whether a group could preempt, but lacks room for its pods or did before a restart."""
        agent = group.agent
        if not group.spare:
            # A published ResourceQuota grows once there are victims.
            lacks_room = bool(self._room.find_shortage(agent, need, ignored=PUBLISHED_NAME))
        else:
            is_inherited = agent not in self._since
            lacks_room = is_inherited and await self._requester.is_non_preempting(group.spare[0])
        return lacks_room and await self._requester.would_preempt(agent, demand)

    async def _sample(self, group: _Group, demand: Demand, *, is_rejected: bool) -> bool:
        """Resume the Jobs whose real pods must be seen first. Return whether to wait for those."""
        agent = group.agent
        sampler = self._sampler
        if any(map(sampler.awaits_similar, group.jobs)):
            self._queue.add_after(agent, _RECHECK_SECONDS)
            return True
        if [job for job in group.jobs if sampler.borrow(job)]:
            self._queue.add(agent)  # The demand has changed.
            return True
        owners = {pod.owner for pod in demand.pods}
        jobs = [job for job in group.jobs if job.pod.uid in owners]
        due = [job for job in jobs if sampler.is_due(job, is_rejected=is_rejected)]
        unproven = [job for job in jobs if job.is_suspended and not sampler.was_sampled(job)]
        # The victims may be other clients, which leave on their notice.
        if unproven and not due and await self._requester.would_preempt(agent, demand):
            due = unproven
        first_pods = [job.pod for job in due]
        if not due or self._room.find_shortage(agent, self._measure(group, first_pods)):
            return False
        for job in due:
            if await sampler.start(job):
                await self._requester.resubmit(agent)
        return True

    async def _request(self, group: _Group, demand: Demand) -> None:
        """Keep one request for a gang that is not granted, and release everything else."""
        agent = group.agent
        requester = self._requester
        # A restart loses the samples, by which the pending request may have been enlarged.
        may_exceed = any(self._jobs.sample_of(job) is None for job in group.jobs)
        matching = (
            each for each in group.spare if demand.is_served_by(each, may_exceed=may_exceed)
        )
        pending = sorted(matching, key=lambda request: request.id)[:1]  # The oldest keeps its rank.
        has_grant = any(allocation.state == Allocation.STATE_LIVE for allocation in group.spare)
        is_mispredicted = has_grant and any(map(self._sampler.is_mispredicted, group.jobs))
        # A Job that has not waited has no turn to keep, and must not pass those that have.
        keeps_turn = is_mispredicted and requester.waits.is_waiting(agent)
        submitted: list[Allocation] = []
        # A new request is submitted only once nothing is spare, unless it must be first in line for
        # what is released.
        if pending:
            await requester.keep_waiting(agent, demand, pending[0])
        elif keeps_turn or not group.spare:
            keyed = replace(demand, key=_request_key(group), keeps_turn=keeps_turn)
            submitted = await requester.submit(agent, keyed)
        elif has_grant and not is_mispredicted:
            requester.back_off(agent)  # A node changed, and raftalloc may not know yet.
        await self._release_others(group, pending)
        if pending and await self._create_for_victims(group, demand):
            return
        if not any(allocation.state == Allocation.STATE_LIVE for allocation in submitted):
            await self._suspend(group, is_queued=bool(pending))

    async def _create_for_victims(self, group: _Group, demand: Demand) -> bool:
        """Resume the Jobs whose request has victims. Return whether they should stay resumed."""
        agent = group.agent
        review = self._requester.victims
        victims = self._view.allocations.victims_of(agent)
        if not (victims and group.jobs):
            return False
        self._queue.add_after(agent, CATCH_UP_SECONDS)
        lacks_gate = not all(job.is_suspended or job.is_prepared for job in group.jobs)
        if lacks_gate or any(victim.id in review for victim in victims):
            return False
        if not any(map(review.awaits_eviction, victims)):
            # A deadline must not run while the victims terminate.
            return not any(job.has_deadline for job in group.jobs)
        suspended = list(filter(self._is_suspended, demand.essential_pods))
        if not (suspended and self._room.find_shortage(agent, self._measure(group, suspended))):
            await self._resume(group, {pod.owner for pod in suspended})
        elif self._has_persisted(group, "unpublished", PUBLISH_SECONDS):
            self._without_room.add(agent)
            self._requester.handover.approvals.pop(agent, None)
            await self._requester.resubmit(agent)
        return True

    def _still_lacks_room(self, group: _Group, demand: Demand) -> bool:
        """Return whether a group that gave up a grant for lack of ResourceQuota would have to again."""
        if not self._room.is_waiting(group.agent):
            return False
        need = self._measure(group, demand.essential_pods)
        if self._room.find_shortage(group.agent, need):
            group.unmet_need = need
        return group.unmet_need is not None

    def _measure(self, group: _Group, pods: Sequence[Pod]) -> QuotaNeed:
        """Return the ResourceQuota usage of those among `pods` that do not exist yet."""
        counts = Counter(pod.uid for pod in pods)  # Only expected pods have a Job's UID.
        admit = self._jobs.admission.apply
        usage = [
            (measure_quota_usage(admit(job.template)["spec"]), counts[job.pod.uid])
            for job in group.jobs
        ]
        return QuotaNeed(pods[0].namespace, usage)

    async def _suspend(self, group: _Group, *, is_queued: bool = False) -> None:
        """Suspend waiting Jobs, which stops their deadlines and frees their ResourceQuota.

        A Job is *prepared* if its template has the gate and the group. `is_queued` says whether the
        group's request is pending.
        """
        waiting_owners = {pod.owner for pod in group.waiting}
        for job in group.jobs:
            # An invalid Job has no expected pods, but its real ones would start without the gate.
            would_escape = job.pod.problem and not job.is_prepared
            if job.is_suspended or not (job.pod.uid in waiting_owners or would_escape):
                continue
            if not would_escape and self._requeuer.disruptions.started_pods(job):
                continue  # They are being preempted or charged again, which decides their fate.
            missing = 0
            if job.may_wait_gated:
                # Only expected pods have the Job's UID.
                missing = sum(pod.uid == job.pod.uid for pod in group.waiting)
                if not missing:
                    continue  # All its pods exist, and wait behind their gates.
            delay = _suspension_delay(job, is_queued=is_queued)
            if self._sampler.is_recent(job) and job.has_deadline:
                delay = 0  # Its deadline must not run.
            if self._has_persisted(group, ("suspend", job.pod.uid, missing), delay):
                message = "The Job is suspended until its resources are granted"
                await self._requeuer.suspend(job, "Waiting", message, warning=False)

    async def _admit(self, group: _Group, pairs: Pairs, needed: int) -> None:
        """Ungate a granted gang once `needed` of its pods exist, resuming their Jobs until then."""
        await self._release_others(group, [allocation for _, allocation in pairs])
        existing = [pair for pair in pairs if not isinstance(pair[0], ExpectedPod)]
        missing = [pod for pod, _ in pairs if isinstance(pod, ExpectedPod)]
        if len(existing) >= needed:
            if all(self._can_join(pod) for pod, _ in existing):
                await self._requester.ungate_all(group.agent, existing)
        elif await self._claim_room(group, missing[: needed - len(existing)]):
            await self._resume(group, {pod.owner for pod in missing})
            await self._adopt(group, pairs)

    async def _claim_room(self, group: _Group, missing: Sequence[Pod]) -> bool:
        """Claim ResourceQuota for the missing pods. A suspended Job that lacks it gives up its grant."""
        need = self._measure(group, missing)
        is_suspended = any(map(self._is_suspended, missing))
        shortage = self._room.find_shortage(group.agent, need) if is_suspended else ""
        if not shortage:
            group.claim = need
            # Other groups must see the claim before this one's next await.
            self._room.update(group.agent, claim=need, wait=None)
            return True
        can_never_fit = self._room.exceeds_limit(need)
        if can_never_fit or self._has_persisted(group, "shortage", QUOTA_LAG_SECONDS):
            group.unmet_need = need
            self._requester.report(group.agent, missing, "WaitingForResourceQuota", shortage)
            await self._release_others(group, [])
        else:
            self._queue.add_after(group.agent, _RECHECK_SECONDS)
        return False

    def _can_join(self, pod: Pod) -> bool:
        """Return whether a pod exists, and any request of its own has been withdrawn.

        Its own agent withdraws that, so schedule another check of the group.
        """
        if self._view.allocations.of(pod.agent):
            self._queue.add_after(pod.group, _RECHECK_SECONDS)
            return False
        return not isinstance(pod, ExpectedPod)

    async def _resume(self, group: _Group, owners: set[str]) -> None:
        for job in group.jobs:
            # `has_stopped` means that Kubernetes has acted on the suspension, and no pod is active.
            is_due = job.is_suspended and job.has_stopped and job.pod.uid in owners
            if is_due and await job_actions.resume(self._view.api, job):
                self._requester.actions["resumed"] += 1

    async def _adopt(self, group: _Group, pairs: Pairs) -> None:
        """Adopt the pods of Jobs that started before their template had the gate and the group.

        Adoption adds a pod to the group. An unmanaged pod also takes an allocation that was paired
        with an expected pod. If none is left, it is stopped after a delay.
        """
        for job in group.jobs:
            if job.is_suspended:
                continue
            available = [allocation for pod, allocation in pairs if pod.uid == job.pod.uid]
            for pod in self._jobs.ungrouped(job):
                if pod.is_managed or available:
                    allocation = None if pod.is_managed else _take_preferring(available, pod.node)
                    if not await job_actions.adopt(self._view.api, job, pod, allocation):
                        self._queue.add_after(group.agent, _RECHECK_SECONDS)
                        return  # The cache is behind, so other allocations may be taken too.
                else:
                    await self._stop_unallocated(group, job, pod)

    async def _stop_unallocated(self, group: _Group, job: Job, pod: Pod) -> None:
        """Suspend the Job, which lets its template get the gate, unless that loses independent work."""
        is_new = unix_time() < parse_time(job.pod.created) + CREATION_SECONDS
        has_work = job.has_ended_pods or not is_new
        message = f"Pod {pod.name} has no allocation"
        condition = "unallocated", pod.uid
        if job.minimum == 1 and has_work and self._requeuer.disruptions.started_pods(job):
            # Its replacement has no gate either, so leave a pod for as long as it takes no node.
            if pod.node and self._has_persisted(group, condition, SUSPEND_AFTER_SECONDS):
                await self._requeuer.evict(pod, message)
        elif self._has_persisted(group, condition, SUSPEND_AFTER_SECONDS):
            await self._requeuer.suspend(job, "Requeued", message)

    async def _release_others(self, group: _Group, kept: Sequence[Allocation]) -> None:
        """Release the group's spare allocations and pending requests, except `kept`."""
        kept_ids = {allocation.id for allocation in kept}
        others = [allocation for allocation in group.spare if allocation.id not in kept_ids]
        await self._requester.release(group.agent, others)

    # While it runs

    async def _maintain(self, group: _Group, running: list[Pod]) -> None:
        """Give spare allocations to further pods. Those that get none are requested singly."""
        waiting = group.waiting
        if waiting and (delay := self._requeuer.delay(group.agent)):
            self._queue.add_after(group.agent, delay)
            waiting = []
        pairs = match(waiting, group.spare, self._requester.fits)
        paired_uids = {pod.uid for pod, _ in pairs}
        singles = [pod for pod in waiting if pod.uid not in paired_uids]
        # Singles can preempt, so after a failed start they wait until the Job is ready.
        has_failed_start = any(job.has_failed_start for job in group.jobs)
        self._set_singles(group, [] if has_failed_start else singles)
        joining = [(pod, allocation) for pod, allocation in pairs if self._can_join(pod)]
        kept = [allocation for _, allocation in joining]
        kept += self._keep_for_replacements(group, pairs, running)
        kept += await self._request_for_unmanaged(group, pairs)
        await self._release_others(group, kept)
        await self._requester.ungate_all(group.agent, joining)
        await self._resume(group, {pod.owner for pod in waiting})
        await self._adopt(group, pairs)
        if running and len(joining) < len(waiting) and self._is_stalled(group, running):
            message = f"A member was not replaced within {self._pod_timeout(group):g}s"
            await self._requeuer.requeue(group.agent, message)
        elif running:
            await self._check_binding(group, running)
            await self._check_readiness(group, running)

    async def _check_binding(self, group: _Group, running: list[Pod]) -> None:
        """Requeue a group that cannot run, if it is partly bound or holds in vain what others await.

        Any other group with unbound pods keeps its turn in kube-scheduler's queue.
        """
        unbound = [pod for pod in running if not pod.node]
        if not (unbound and self._requeuer.is_short(group.agent)):
            return
        is_stranded = self._view.occupancy.is_stranded
        pod = max(unbound, key=lambda pod: (is_stranded(pod), bool(pod.unschedulable)))
        is_partly_bound = len(unbound) < len(running)
        if not (is_partly_bound or is_stranded(pod)):
            return
        if pod.unschedulable and self._requester.handover.may_get_new_node(pod):
            timeout = max(self._requeuer.bind_timeout, BOOT_SECONDS)
        elif is_partly_bound:
            factor = 1 if pod.unschedulable else SILENT_SCHEDULER_FACTOR
            timeout = self._requeuer.bind_timeout * factor
        elif self._requester.waits.is_delayed_by(pod):
            # An ephemeral volume is provisioned for each new pod, which takes time.
            awaits_volume = "persistentvolumeclaim" in pod.unschedulable.lower()
            timeout = self._requeuer.bind_timeout if awaits_volume else UNSCHEDULABLE_SECONDS
        else:
            self._queue.add_after(group.agent, SUSPEND_AFTER_SECONDS)
            return
        if self._has_persisted(group, ("unbound", is_partly_bound), timeout):
            await self._requeuer.requeue(group.agent, describe_unbound(pod, timeout))

    async def _request_for_unmanaged(self, group: _Group, pairs: Pairs) -> list[Allocation]:
        """Request an allocation for a pod that has started without the gate. Return pending requests."""
        paired_owners = {pod.owner for pod, _ in pairs}
        jobs = [job for job in group.jobs if not job.is_prepared]
        owners = {job.pod.uid for job in jobs} - paired_owners
        expected = [pod for pod in group.waiting if pod.uid in owners]
        if not expected:
            return []
        # A request keeps its turn between the eviction of such a pod and its replacement.
        pending = [each for each in group.spare if each.state == Allocation.STATE_WAITING]
        ungrouped = (pod for job in jobs for pod in self._jobs.ungrouped(job))
        if not pending and any(not pod.is_managed for pod in ungrouped):
            demand = build_demand(expected)
            await self._requester.submit(group.agent, replace(demand, key=_request_key(group)))
        return pending

    async def _check_readiness(self, group: _Group, running: list[Pod]) -> None:
        """Report the bound pods that never become ready, and requeue a group that needs them."""
        if sum(pod.has_been_ready for pod in running) >= self._count_needed(group, running):
            await self._requeuer.forget_start(group.agent)
        if not group.jobs:
            return
        unready = [pod for pod in running if pod.node and not pod.has_been_ready]
        report_after = min(self._requeuer.bind_timeout, self._ready_timeout)
        late = [
            pod for pod in unready if self._has_persisted(group, ("unready", pod.uid), report_after)
        ]
        for owner, pod in {pod.owner: pod for pod in reversed(late)}.items():
            message = (
                f"Pod {pod.name} is not ready {report_after:g}s after it was bound; see its events"
            )
            subjects = [job.pod for job in group.jobs if job.pod.uid == owner]
            self._requester.report(group.agent, subjects, "NotReady", message, warning=True)
        failed, problem = self._find_timed_out(group, unready)
        if not failed or len(running) - len(failed) >= self._count_needed(group, running):
            return
        if self._ready_timeout == math.inf and self._may_await_image(running):
            self._queue.add_after(group.agent, _IMAGE_RECHECK_SECONDS)
            return
        if any(pod.lacks_image for pod in failed):
            # Otherwise it would come back and preempt the work that it gives way to.
            self._requeuer.require_start(group.agent)
        await self._requeuer.requeue(group.agent, f"Pod {failed[0].name} {problem}")

    def _may_await_image(self, running: list[Pod]) -> bool:
        """Return whether a requeue would end healthy pods, and free nothing that other work awaits."""
        waits = self._requester.waits
        has_healthy_pod = any(pod.node and not pod.lacks_image for pod in running)
        return has_healthy_pod and not any(
            waits.is_delayed_by(pod) or waits.awaits_node_of(pod) for pod in running
        )

    def _find_timed_out(self, group: _Group, unready: list[Pod]) -> tuple[list[Pod], str]:
        """Return the pods that have had their time to start, and their problem."""
        timeout = self._ready_timeout
        problem = "was not ready"
        if timeout == math.inf:
            # Init containers may run for any length of time, so only image errors count.
            unready = [pod for pod in unready if pod.lacks_image]
            timeout = self._requeuer.bind_timeout
            problem = "could not pull its image"
        failed = [pod for pod in unready if self._has_persisted(group, (problem, pod.uid), timeout)]
        return failed, f"{problem} within {timeout:g}s"

    def _keep_for_replacements(
        self, group: _Group, pairs: Pairs, running: list[Pod]
    ) -> list[Allocation]:
        """Return the spare allocations that wait for a replacement pod, each until the timeout."""
        candidates = [allocation for _, allocation in pairs]
        # Only a Job's pods can be predicted, so keep every usable allocation for other owners.
        has_other_owner = not all(map(self._jobs.owner_of, running))
        # But an allocation that a waiting pod cannot use may hold the quota that the pod needs.
        is_every_pod_paired = len(pairs) == len(group.waiting)
        if has_other_owner and is_every_pod_paired:
            live = [each for each in group.spare if each.state == Allocation.STATE_LIVE]
            candidates += [each for each in live if self._is_open(each.node_id)]
        # An elastic Job keeps a grant only while it creates its first pods.
        is_elastic = any(job.minimum for job in group.jobs)
        timeout = CREATION_SECONDS if is_elastic else self._pod_timeout(group)
        progress = len(group.pods) if is_elastic else 0
        return [
            allocation
            for allocation in candidates
            if not self._has_persisted(group, ("spare", allocation.id, progress), timeout)
        ]

    def _is_open(self, name: str) -> bool:
        node = self._view.nodes.items.get(name)
        return node is not None and not node.cordon_reason

    def _is_stalled(self, group: _Group, running: list[Pod]) -> bool:
        """Return whether survivors have held their nodes for too long without the other members."""
        needed = self._count_needed(group, running)
        # A terminating member on a healthy node will free its allocation for a replacement.
        leaving = sum(pod.is_deleting and self._is_open(pod.node) for pod in group.pods)
        timeout = self._pod_timeout(group)
        # The timer restarts whenever the running members change, and when a back-off ends.
        condition = "stalled", frozenset(pod.uid for pod in running), timeout
        is_short = len(running) + leaving < needed
        return is_short and self._has_persisted(group, condition, timeout)

    def _count_needed(self, group: _Group, running: list[Pod]) -> int:
        """Return the number of pods that must run, allowing for peers of `running` that have succeeded.

        The successors of those are new work, so their wait is no reason to end the others.
        """
        members = self._members.of(group.agent)
        active = [*running, *group.waiting]
        allocations = [self._view.allocations.get(pod.allocation_id) for pod in running]
        first_id = min((each.request_id for each in allocations if each), default=math.inf)
        peers = sum(pod.has_succeeded and pod.allocation_id >= first_id for pod in members)
        sizes = [pod.group_size for pod in active]
        sizes += [job.minimum for job in group.jobs if job.minimum]
        return min(count_needed(active, members, group.jobs), min(sizes) - peers)


def _suspension_delay(job: Job, *, is_queued: bool) -> float:
    """Return the seconds for which a Job must have waited before it is suspended."""
    if job.may_wait_gated:
        return INCOMPLETE_SECONDS
    if is_queued and not job.is_prepared:
        return 0  # Its pods have no gate, so they are already starting.
    return SUSPEND_AFTER_SECONDS


def _take_preferring(allocations: list[Allocation], node: str) -> Allocation:
    """Remove and return an allocation on the node, or else the first."""
    for position, allocation in enumerate(allocations):
        if allocation.node_id == node:
            return allocations.pop(position)
    return allocations.pop(0)


def _request_key(group: _Group) -> str:
    """Return an idempotency key if earlier members still hold allocations, as on a dead node.

    An exclusive request would then be rejected, so the key prevents duplicates instead.
    """
    if not group.allocations:
        return ""
    # After a restart, the same allocations and pods give the same key.
    inputs = (
        sorted(allocation.id for allocation in group.allocations),
        [(pod.uid, pod.version) for pod in group.waiting],
    )
    return blake2b(repr(inputs).encode(), digest_size=16).hexdigest()
