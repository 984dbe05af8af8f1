"""Submit, use and release the allocations of pods, for the pod and group reconcilers.

An *agent* is the raftalloc agent ID of a pod or group. Its usual course is `submit`, then `fits` and
`ungate_all` after the grant, and `release` once its pods are gone. With an *approval* from `handover`,
the request asks only for quota: the allocation's node is `UNPLACED`, and kube-scheduler chooses one.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1 import allocator_pb2, queue_pb2
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.client.stubs.quotas import is_configured
from raftalloc.core.model import rejections
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.errors import Forbidden, InvalidRequest, Rejected, Unavailable
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.model.jobs import PRIORITIES, ExpectedPod
from raftalloc.integrations.kubernetes.model.naming import PRIORITY_LABEL, QUEUE_LABEL
from raftalloc.integrations.kubernetes.placement.affinity import AffinityBuilder
from raftalloc.integrations.kubernetes.placement.demand import (
    Demand,
    class_priority,
    requirements,
    shape,
)
from raftalloc.integrations.kubernetes.placement.handover import (
    Handover,
    can_preempt,
    can_preempt_soon,
)
from raftalloc.integrations.kubernetes.placement.requests import build_request, find_priority
from raftalloc.integrations.kubernetes.runtime.workqueue import (
    CATCH_UP_SECONDS,
    for_each,
    monotonic,
)
from raftalloc.integrations.kubernetes.scheduling.causes import (
    find_unadvertised_resource,
    find_unmatched_selector,
    find_unpublished_gpu,
)
from raftalloc.integrations.kubernetes.scheduling.claims.shared_draws import SharedDraws
from raftalloc.integrations.kubernetes.scheduling.prerequisites import Prerequisites
from raftalloc.integrations.kubernetes.scheduling.waiting import WaitReporter
from raftalloc.integrations.kubernetes.workloads.tracking import Tracking
from raftalloc.integrations.kubernetes.writes import job_actions, pod_actions

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.members import Members
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue
    from raftalloc.integrations.kubernetes.scheduling.supervisor import Supervisor

LINGER_SECONDS: Final = 0.5
"""During a backlog, requests are collected for this long, so that they share a log entry."""
RETRY_MAX_SECONDS: Final = 30.0
"""Longest delay before a rejected request is submitted again."""
REMIND_SECONDS: Final = 600.0
"""Interval for repeating an event about a lasting condition, before the previous one expires."""
_POLICY_ERRORS: Final = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.FORBIDDEN,
    HTTPStatus.UNPROCESSABLE_ENTITY,
)


class _Backoff(NamedTuple):
    """An agent's failed requests, and the event loop time before which it submits no other."""

    failures: int = 0
    due_at: float = 0.0
    is_rejected: bool = False


class Requester:
    """The steps of a reconciliation that call raftalloc or ungate pods.

    Attributes:
        queue: The agents to reconcile. A step that must be repeated adds its agent again.
        actions: The number of writes so far, by name.
    """

    def __init__(
        self,
        view: View,
        members: Members,
        supervisor: Supervisor,
        recorder: Recorder,
        *,
        queue: WorkQueue,
        actions: Counter[str],
        headroom: Mapping[str, int],
    ) -> None:
        self.queue = queue
        self.actions = actions
        self.handover = Handover(view, recorder, headroom, supervisor.victims, self.resubmit)
        self.victims = supervisor.victims
        self.waits = WaitReporter(view, recorder, self.handover)
        self.prerequisites = Prerequisites(view, queue, self.report)
        self.tracking = Tracking(view)
        self._view = view
        self._members = members
        self._supervisor = supervisor
        self._recorder = recorder
        self._allocator = view.client.allocator
        self._allocations = view.allocations
        self._affinity = AffinityBuilder(view)
        self._shared_draws = SharedDraws(view)
        self._batch_ready: asyncio.Event | None = None
        self._backoffs: dict[str, _Backoff] = {}
        self._labelled: dict[str, int] = {}
        """The priority from a Job's label that each agent's request was last given, or 0."""

    # Submitting

    async def would_preempt(self, agent: str, demand: Demand) -> bool:
        """Return whether `submit` would lead to a preemption."""
        request = build_request(self._view, agent, demand)
        if approval := self.handover.approvals.get(agent):
            approval.apply(request)
        return not request.terms.non_preempting and can_preempt_soon(await self._explain(request))

    async def is_non_preempting(self, pending: Allocation) -> bool:
        if pending.state != Allocation.STATE_WAITING:
            return False
        explain = allocator_pb2.ExplainRequest(request_id=pending.id, without_estimate=True)
        explanation = await self._allocator.explain(explain)
        return any(blocker.rule == "non_preempting" for blocker in explanation.blockers)

    async def _explain(
        self, request: allocator_pb2.AllocateRequest
    ) -> allocator_pb2.ExplainResponse:
        explain = allocator_pb2.ExplainRequest(request=request, without_estimate=True)
        try:
            return await self._allocator.explain(explain)
        except InvalidRequest, Forbidden, Rejected:
            return allocator_pb2.ExplainResponse()  # `submit` reports these.

    async def _drop_needless_raise(
        self, request: allocator_pb2.AllocateRequest, demand: Demand
    ) -> None:
        """Use the PriorityClass if that starts at once, since a raised grant resists preemption."""
        raised = request.priority
        request.priority = class_priority(demand.pods)
        explanation = await self._explain(request)
        if explanation.verdict == explanation.VERDICT_FITS_NOW:
            self._labelled[request.agent_id] = 0  # If it waits after all, the label is applied.
        else:
            request.priority = raised

    async def restore_priority(self, agent: str, demand: Demand, spare: list[Allocation]) -> bool:
        """Exchange a grant that a label has put below its PriorityClass. Return whether there was one.

        An allocation keeps its priority, so work of the pods' own class could preempt them.
        """
        priority = class_priority(demand.pods)
        lowered = [each for each in spare if each.fencing_token and each.priority < priority]
        if not (lowered and any(map(self._view.jobs.is_labelled, demand.pods))):
            return False
        if len(lowered) == len(spare):  # The new request must be in line for what is released.
            key = f"restore/{lowered[0].request_id}"
            await self.submit(agent, replace(demand, key=key, ignores_label=True))
        await self.release(agent, lowered)
        return True

    async def submit(self, agent: str, demand: Demand) -> list[Allocation]:
        """Submit a request, and return its allocations or the pending request.

        The result is empty if the request was postponed or rejected. The agent is then retried later.
        """
        if problem := self._allocations.follower.problem:
            raise Unavailable(problem)  # After a restore, running pods must be charged first.
        backoff = self._backoffs.get(agent, _Backoff())
        delay = backoff.due_at - monotonic()
        if delay > 0:
            self.queue.add_after(agent, delay)
            return []
        await self._warn_of_uncharged(demand.pods)
        self._warn_of_ignored_priority(demand.pods)
        await self.handover.consider_early(agent, demand.essential_pods)
        request = build_request(self._view, agent, demand)
        self._note_label(agent, demand.pods)
        if approval := self.handover.approvals.get(agent):
            approval.apply(request)
        if request.priority > class_priority(demand.pods):
            await self._drop_needless_raise(request, demand)
        if demand.keeps_turn:
            await self._keep_turn(request)
        if demand.key:  # A repeated key replays its outcome, so each attempt needs its own.
            request.idempotency.key = f"{demand.key}/{backoff.failures}"
        await self._await_batch()
        try:
            response = await self._allocator.allocate(request)
        except (InvalidRequest, Forbidden, Rejected) as error:
            self._on_rejected(agent, demand, str(error), type(error).__name__)
            return []
        if response.rejected.code == rejections.AGENT_BUSY:
            # The agent already has a request, which the cache has not seen yet.
            self.queue.add_after(agent, CATCH_UP_SECONDS)
            return []
        if response.HasField("rejected"):
            rejection = response.rejected
            message = f"{rejection.message}; {rejection.remedy}"
            if rejection.code in (rejections.UNSATISFIABLE, rejections.UNKNOWN_KIND):
                nodes = self._view.nodes.items.values()
                message = (
                    find_unmatched_selector(demand.pods, nodes)
                    or find_unadvertised_resource(demand.pods, nodes)
                    or find_unpublished_gpu(demand.pods, nodes)
                    or message
                )
            self._on_rejected(agent, demand, message, rejection.code)
            return []
        self.actions["requested"] += 1
        allocations = list(response.granted.allocations) or [_to_pending(request, response)]
        for allocation in allocations:
            self._allocations.add(allocation, response.index)
        if demand.key:
            self.back_off(agent)  # This also gives the next attempt a new key.
        elif backoff.is_rejected:
            self._backoffs[agent] = backoff._replace(is_rejected=False)
        return allocations

    async def _warn_of_uncharged(self, pods: Sequence[Pod]) -> None:
        """Report the settings of pods and their Jobs that look like a charge to a quota, but are none."""
        for pod in pods:
            if pod.charge.has_uncharged:
                message = "Some devices of resourceClaims are not known to take a GPU, so they need no quota"
                self._recorder.record(pod.reference, "ClaimNotCharged", message, warning=True)
        jobs = {job.pod.uid: job for job in map(self._view.jobs.owner_of, pods) if job}
        for job in jobs.values():
            namespace = job.pod.namespace
            if job.queue.lower() not in ("", "true", namespace) and await self._is_quota(job.queue):
                message = f"{QUEUE_LABEL} does not select the quota {job.queue}; the Job is charged to {namespace}"
                self._recorder.record(job.pod.reference, "QueueIsNotQuota", message, warning=True)

    def _warn_of_ignored_priority(self, pods: Sequence[Pod]) -> None:
        for pod in {pod.owner or pod.uid: pod for pod in pods}.values():
            job = self._view.jobs.owner_of(pod)
            if job and job.priority_label is not None:
                if not job.priority:
                    message = f"{PRIORITY_LABEL} is ignored; use one of {', '.join(PRIORITIES)}"
                    self._recorder.record(job.pod.reference, "InvalidLabel", message, warning=True)
            elif PRIORITY_LABEL in pod.labels:
                message = f"{PRIORITY_LABEL} is ignored on a pod; put it on a queued Job"
                self._recorder.record(pod.reference, "InvalidLabel", message, warning=True)

    def _note_label(self, agent: str, pods: Sequence[Pod]) -> None:
        self._labelled[agent] = max(map(self._view.jobs.labelled_priority, pods))

    async def keep_waiting(self, agent: str, demand: Demand, pending: Allocation) -> None:
        """Report on a pending request, and apply a change to its Job's priority label."""
        self.waits.watch(agent, demand.essential_pods)
        pods = demand.pods
        self._warn_of_ignored_priority(pods)
        jobs = {job.pod.uid: job for job in map(self._view.jobs.owner_of, pods) if job}.values()
        for job in jobs:
            if job.priority and not job.was_labelled:
                await job_actions.mark_labelled(self._view.api, job)
        # The label may have been removed while no controller ran.
        applied = self._labelled.get(agent, None if any(job.was_labelled for job in jobs) else 0)
        # Comparing the priorities instead would undo an operator's `queue prioritize`.
        if max(map(self._view.jobs.labelled_priority, pods)) == applied:
            return
        priority = find_priority(self._view, pods)
        if priority > class_priority(pods):
            # The pending request may be a preempting one, which only a new request can change.
            raised = build_request(self._view, agent, demand)
            raised.terms.non_preempting = False
            if priority != pending.priority and can_preempt_soon(await self._explain(raised)):
                await self.resubmit(agent)
                return
        request = queue_pb2.PrioritizeRequest(request_id=pending.id, priority=priority)
        try:
            with suppress(Rejected):  # The request has just been granted or has ended.
                await self._view.client.queue.prioritize(request)
        except Forbidden as error:
            message = f"{PRIORITY_LABEL} cannot be applied: {error}"
            self._recorder.record(pods[0].reference, "InvalidLabel", message, warning=True)
        self._note_label(agent, pods)

    async def _is_quota(self, name: str) -> bool:
        try:
            return await is_configured(self._view.client.quotas, name)
        except InvalidRequest, Forbidden:
            return False

    async def _keep_turn(self, request: allocator_pb2.AllocateRequest) -> None:
        """Rank a request just above its peers, unless it can start by preempting."""
        if not can_preempt(await self._explain(request)):
            request.terms.subpriority += 1
            # The higher rank must not make victims of its peers.
            request.terms.non_preempting = True

    async def _await_batch(self) -> None:
        """During a backlog, wait until the current batch of requests is sent."""
        if self._batch_ready is None or self._batch_ready.is_set():
            # No batch is open. Open one only if more agents are queued than there are workers.
            if len(self.queue) <= self.queue.workers:
                return
            self._batch_ready = asyncio.Event()
            asyncio.get_running_loop().call_later(LINGER_SECONDS, self._batch_ready.set)
        await self._batch_ready.wait()

    def _on_rejected(self, agent: str, demand: Demand, message: str, code: str) -> None:
        """Retry later, and let `handover` review the pods. `code` identifies repeats of the event."""
        self.actions["rejected"] += 1
        self.handover.watch(agent, demand.essential_pods)
        failures = self.back_off(agent, is_rejected=True)
        if failures > 1:  # At first, a node's update may still be on its way.
            for pod in demand.pods:
                self._recorder.record(pod.reference, "Rejected", message, warning=True, topic=code)

    def is_rejected(self, agent: str) -> bool:
        """Return whether an agent's last request was rejected."""
        return self._backoffs.get(agent, _Backoff()).is_rejected

    def back_off(self, agent: str, *, is_rejected: bool = False) -> int:
        """Delay an agent's next request, and return its number of failed ones."""
        failures = self._backoffs.get(agent, _Backoff()).failures + 1
        # 0.5 s after the first failure, doubling up to the maximum.
        delay = min(0.25 * (1 << min(failures, 10)), RETRY_MAX_SECONDS)
        self._backoffs[agent] = _Backoff(failures, monotonic() + delay, is_rejected)
        self.queue.add_after(agent, delay)
        return failures

    async def resubmit(self, agent: str) -> None:
        """Cancel an agent's pending request, and have it submit another without delay."""
        if agent in self._backoffs:
            self._backoffs[agent] = self._backoffs[agent]._replace(due_at=0.0)
        for allocation in self._allocations.of(agent):
            if allocation.state == Allocation.STATE_WAITING:
                await self._end(allocation)
        self.queue.add(agent)

    def forget(self, agent: str) -> None:
        """Drop the records of an agent that has nothing left to request."""
        self._backoffs.pop(agent, None)
        self._labelled.pop(agent, None)
        self.prerequisites.forget(agent)
        self.waits.stop(agent)

    def report(
        self, agent: str, pods: Sequence[Pod], reason: str, message: str, *, warning: bool = False
    ) -> None:
        """Record an event about a lasting condition, and repeat it before it expires."""
        for pod in pods:
            self._recorder.record(pod.reference, reason, message, warning=warning)
        self.queue.add_after(agent, REMIND_SECONDS)

    # Ungating

    def fits(self, pod: Pod, allocation: Allocation) -> bool:
        """Return whether a gated pod can be ungated with this allocation."""
        is_live = allocation.state == Allocation.STATE_LIVE
        if not (is_live and self._supervisor.claim_charger.recovery.is_usable(allocation)):
            return False
        if self._shared_draws.is_duplicate(pod, allocation):
            return False
        approval = self.handover.approval_of(pod)
        # An approved request leaves out the kinds that no node has yet.
        omitted_kinds = approval.unknown_kinds if approval else ()
        kinds = pod.resources.keys() - omitted_kinds
        if any(allocation.resources.get(kind, 0) < pod.resources[kind] for kind in kinds):
            return False
        node = self._view.nodes.items.get(allocation.node_id)  # None if the cache is behind.
        # The request may have had tolerations from a sample that a restart has lost.
        is_checked = node and (node.cordon_reason or not isinstance(pod, ExpectedPod))
        if node and is_checked and not node.accepts(requirements(pod)):
            return False
        # A single pod needs an approval to go without a node. A group's may have expired.
        if allocation.node_id == UNPLACED and not (approval or pod.group):
            return False
        # The node may look free only because kube-scheduler preempted there for another pod.
        return not self.handover.is_taken_by_nominee(pod, allocation.node_id)

    async def ungate_all(self, agent: str, pairs: Sequence[tuple[Pod, Allocation]]) -> None:
        """Ungate each pod with its allocation, and end the reports on the agent's wait."""
        if not await self._supervisor.claim_charger.confirm_grants(pairs):
            self.queue.add(agent)  # The next reconciliation releases the unusable grants.
            return
        if not self._shared_draws.try_start(pairs):
            self.queue.add_after(agent, CATCH_UP_SECONDS)
            return
        has_waited = self.waits.stop(agent)
        approval = self.handover.approvals.get(agent)
        # kube-scheduler may preempt for these, whatever raftalloc has granted.
        pods = [pod for pod, _ in pairs if approval or self._view.occupancy.is_constrained(pod)]
        for pod in {shape(pod): pod for pod in pods}.values():
            await self.tracking.prepare_victims(pod, len(pods), approval.nodes if approval else ())
        await for_each(pairs, lambda pair: self._ungate(agent, *pair, has_waited=has_waited))

    async def _ungate(
        self, agent: str, pod: Pod, allocation: Allocation, *, has_waited: bool
    ) -> None:
        approval = self.handover.approvals.get(agent) if allocation.node_id == UNPLACED else None
        barred_nodes = approval.barred if approval else ()
        affinity = await self._affinity.build(pod, allocation, barred_nodes)
        if not self._supervisor.claim_charger.admit(pod, allocation.id):
            return  # The change to the pod's charge starts another reconciliation.
        try:
            is_written = await pod_actions.ungate(self._view.api, pod, allocation, affinity)
        except ApiError as error:
            if error.status not in _POLICY_ERRORS:
                raise
            # An admission policy may object permanently, so do not hold the resources meanwhile.
            self._recorder.record(pod.reference, "UngateFailed", str(error), warning=True)
            self.back_off(agent)
            await self.release(agent, [allocation])
            return
        # The cached pod is now stale, whether this write or a conflicting one changed it.
        self._members.mark_outdated(pod)
        self.actions["ungated"] += is_written
        if is_written:  # A Job's next pods must not inherit the delay.
            self._backoffs.pop(agent, None)
        # An immediate, ordinary grant gets no event.
        if is_written and (has_waited or approval):
            place = f"on node {allocation.node_id}"
            if approval:
                place = f"without a node: {approval.reason}"
            message = f"Granted allocation {allocation.id} {place}"
            self._recorder.record(pod.reference, "Granted", message)

    # Releasing

    async def release(
        self, agent: str, allocations: list[Allocation], *, is_final: bool = False
    ) -> bool:
        """End allocations and pending requests. Return False if the cached pods are stale.

        The API server must confirm those pods, unless `is_final` says that none can use the allocations.
        """
        if not allocations:
            return True
        # A stale cache could hide a pod that has been ungated with one of these. In either
        # case, reconcile again once the caches have caught up.
        is_confirmed = is_final or await self._members.is_current(agent)
        if is_confirmed:
            await for_each(allocations, self._end)
        self.queue.add_after(agent, CATCH_UP_SECONDS)
        return is_confirmed

    async def _end(self, allocation: Allocation) -> None:
        if await self._allocations.end(allocation):
            self.actions["released"] += 1


def _to_pending(
    request: allocator_pb2.AllocateRequest, response: allocator_pb2.AllocateResponse
) -> Allocation:
    """Describe a queued request as the allocation cache would read it."""
    return Allocation(
        id=response.queued.request_id,
        state=Allocation.STATE_WAITING,
        agent_id=request.agent_id,
        priority=request.priority,
        resources=request.resources,
        waiting_count=request.count,
    )
