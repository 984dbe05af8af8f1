"""Reconcile a pod group, and the Jobs that supply its members, with its allocations.

Invariant: a group with no running member starts as a gang, with all its pods ungated together or none.
Once a member runs, a replacement takes a *spare* allocation of the group (one that no pod owns), or
else makes its own request as a *single*. If the group stays below its size for too long, it is
requeued as a whole. For an elastic Job, read its minimum for the group's size.

A Job's missing pods are requested as *expected* pods, copies of its template (`Job.pod`) that have the
Job's UID. So a suspended Job waits like a group of gated pods. Once it is resumed, its real pods take
those allocations. For a Job with a parallelism of 2:

    Job suspended, no pods     two expected pods form a gang, which is requested
    gang granted               the Job is resumed, and the two allocations stay spare
    both gated pods created    each is paired with an allocation, and both are ungated
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.model.admission import measure_quota_usage
from raftalloc.integrations.kubernetes.model.jobs import ExpectedPod
from raftalloc.integrations.kubernetes.placement.demand import build_demand
from raftalloc.integrations.kubernetes.runtime.workqueue import monotonic
from raftalloc.integrations.kubernetes.workloads.gangs import count_needed, form_gang, match
from raftalloc.integrations.kubernetes.workloads.quota_room import Need, QuotaRoom
from raftalloc.integrations.kubernetes.writes import job_actions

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
INCOMPLETE_SECONDS: Final = 10.0
"""A waiting Job that creates none of its missing pods for this long may be short of ResourceQuota."""
QUOTA_LAG_SECONDS: Final = 5.0
"""A granted Job waits this long for room in a ResourceQuota, whose usage lags behind the pods."""
_RECHECK_SECONDS: Final = 0.5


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
    claim: Need | None = None
    unmet_need: Need | None = None


class GroupScheduler:
    """Starts gangs, keeps allocations for replacements, and suspends Jobs while they wait."""

    def __init__(
        self, view: View, members: Members, requester: Requester, requeuer: Requeuer
    ) -> None:
        self._view = view
        self._jobs = view.jobs
        self._members = members
        self._requester = requester
        self._queue = requester.queue
        self._requeuer = requeuer
        self._singles: dict[str, set[str]] = {}
        """For each group, the UIDs of the members that make their own request."""
        self._since: dict[str, dict[Hashable, float]] = {}
        """For each group, `_Group.since` of its last reconciliation."""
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
        if running := [pod for pod in pods if self._is_running(pod, by_id)]:
            await self._maintain(group, running)
        else:
            self._set_singles(group, [])
            await self._start(group)
        self._since[agent] = group.since
        self._room.update(agent, claim=group.claim, wait=group.unmet_need)
        if not (pods or jobs):
            del self._since[agent]
            del self._singles[agent]

    def _find_waiting(self, agent: str, pods: list[Pod], jobs: list[Job]) -> list[Pod]:
        """Return the real and expected pods that lack only a grant, oldest first. Report invalid Jobs."""
        waiting = [pod for pod in pods if pod.awaits_grant and not self._is_suspended(pod)]
        for job in jobs:
            if problem := job.pod.problem:
                self._requester.report(agent, [job.pod], "InvalidAnnotation", problem, warning=True)
            else:
                members = self._members.of(agent)
                self._jobs.record_sample(job, members)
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

        `condition` is any key. Including a measure of progress in it restarts the timer on progress.
        Until the time is up, this also schedules the reconciliation that checks again.
        """
        now = monotonic()
        since = group.previous_since.get(condition, now)
        group.since[condition] = since
        if now < since + seconds:
            self._queue.add_after(group.agent, since + seconds - now)
        return now >= since + seconds

    def _timeout(self, group: _Group) -> float:
        """Return the time to wait for a missing pod."""
        # Kubernetes itself delays the replacement of a Job's failed pod by up to this long.
        retry_seconds = max((job.retry_seconds for job in group.jobs), default=0)
        return self._requeuer.bind_timeout + retry_seconds

    # Before a group runs

    async def _start(self, group: _Group) -> None:
        """Admit the gang if its allocations are granted. Otherwise keep exactly one request pending."""
        agent = group.agent
        requester = self._requester
        may_differ = not self._view.pins_pods  # Gangs of unequal members need rules version 3.
        gang = form_gang(group.waiting, self._members.of(agent), group.jobs, may_differ=may_differ)
        if gang.obstacle:
            reason = "InvalidGroup" if gang.is_invalid else "WaitingForGroup"
            requester.report(agent, group.waiting, reason, gang.obstacle, warning=gang.is_invalid)
        if delay := self._requeuer.delay(agent):
            self._queue.add_after(agent, delay)
        demand = build_demand(gang.pods, has_roles=may_differ, minimum=gang.minimum)
        if delay or not gang.pods or self._still_lacks_room(group, demand):
            requester.waits.stop(agent)
            await self._release_others(group, [])
            await self._suspend(group)
            return
        pairs = match(demand.pods, group.spare, requester.fits)
        if len(pairs) >= len(demand.essential_pods):
            await self._admit(group, pairs, len(demand.essential_pods))
            return
        # The gang is not granted. Keep one matching request and release everything else. A new request
        # is submitted only once nothing is spare, unless it must be first in line for what is released.
        matching = filter(demand.is_served_by, group.spare)
        pending = sorted(matching, key=lambda request: request.id)[:1]  # The oldest keeps its rank.
        has_grant = any(allocation.state == Allocation.STATE_LIVE for allocation in group.spare)
        keeps_turn = has_grant and any(map(self._jobs.is_underestimated, group.jobs))
        if pending:
            requester.waits.watch(agent, demand.essential_pods)
        elif keeps_turn or not group.spare:
            key = _request_key(group)
            await requester.submit(agent, replace(demand, key=key, keeps_turn=keeps_turn))
        elif has_grant:
            requester.back_off(agent)  # A node changed, and raftalloc may not know yet.
        await self._release_others(group, pending)
        await self._suspend(group, is_queued=bool(pending))

    def _still_lacks_room(self, group: _Group, demand: Demand) -> bool:
        """Return whether a group that gave up a grant for lack of ResourceQuota would have to again."""
        if not self._room.is_waiting(group.agent):
            return False
        need = self._measure(group, demand.essential_pods)
        if self._room.find_shortage(group.agent, need):
            group.unmet_need = need
        return group.unmet_need is not None

    def _measure(self, group: _Group, pods: Sequence[Pod]) -> Need:
        """Return the ResourceQuota usage of those among `pods` that do not exist yet."""
        counts = Counter(pod.uid for pod in pods)  # Only expected pods have a Job's UID.
        admit = self._jobs.admission.apply
        usage = [
            (measure_quota_usage(admit(job.template)["spec"]), counts[job.pod.uid])
            for job in group.jobs
        ]
        return Need(pods[0].namespace, usage)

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
            missing = 0
            if job.may_wait_gated:
                # Only expected pods have the Job's UID.
                missing = sum(pod.uid == job.pod.uid for pod in group.waiting)
                if not missing:
                    continue  # All its pods exist, and wait behind their gates.
            delay = _suspension_delay(job, is_queued=is_queued)
            if self._has_persisted(group, (job.pod.uid, missing), delay):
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
        elif self._has_persisted(group, ("missing", len(missing)), self._timeout(group)):
            problem = f"{len(missing)} pods were not created within {self._timeout(group):g}s"
            await self._requeuer.requeue(group.agent, f"{problem}; see the Job's other events")
            self._queue.add_after(group.agent, _RECHECK_SECONDS)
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
        if self._has_persisted(group, "shortage", QUOTA_LAG_SECONDS):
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
        with an expected pod. If none is left, its Job is suspended after a delay.
        """
        if self._view.pins_pods:
            pairs = []  # An allocation cannot follow a pod to its node.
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
                elif self._has_persisted(group, pod.uid, SUSPEND_AFTER_SECONDS):
                    message = f"Pod {pod.name} has no allocation"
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
        self._set_singles(group, [pod for pod in waiting if pod.uid not in paired_uids])
        joining = [(pod, allocation) for pod, allocation in pairs if self._can_join(pod)]
        kept = [allocation for _, allocation in joining]
        kept += self._keep_for_replacements(group, pairs, running)
        await self._release_others(group, kept)
        await self._requester.ungate_all(group.agent, joining)
        await self._resume(group, {pod.owner for pod in waiting})
        await self._adopt(group, pairs)
        if len(joining) < len(waiting) and self._is_stalled(group, running):
            message = f"A member was not replaced within {self._timeout(group):g}s"
            await self._requeuer.requeue(group.agent, message)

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
            members = self._members.of(group.agent)
            finished_ids = {pod.allocation_id for pod in members if pod.has_succeeded}
            candidates += [
                allocation
                for allocation in group.spare
                if self._is_usable(allocation) and allocation.id not in finished_ids
            ]
        timeout = self._timeout(group)
        return [
            allocation
            for allocation in candidates
            if not self._has_persisted(group, allocation.id, timeout)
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
        # A terminating member on a healthy node will free its allocation for a replacement.
        leaving = sum(pod.is_deleting and self._is_open(pod.node) for pod in group.pods)
        # As the timer's key, this restarts the timeout whenever the running members change.
        progress = frozenset(pod.uid for pod in running)
        is_short = len(running) + leaving < needed
        return is_short and self._has_persisted(group, progress, self._timeout(group))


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
    # Instances that see the same allocations and pods compute the same key.
    inputs = (
        sorted(allocation.id for allocation in group.allocations),
        [(pod.uid, pod.version) for pod in group.waiting],
    )
    return blake2b(repr(inputs).encode(), digest_size=16).hexdigest()
