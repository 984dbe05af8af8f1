"""Reconcile the pods of each agent, a single pod or a group, with its allocations.

An *agent* is the raftalloc agent ID that stands for a pod or a group (see `model.naming`). It is
reconciled whenever one of its pods or allocations changes:

    gated pod, no allocation       submit a request
    gated pod, pending request     explain the wait
    gated pod, live allocation     ungate the pod
    ungated pod                    let `supervisor` move, resize or evict
    allocation without a pod       release it, unless it holds a claim that other pods still use

An allocation or pending request that no pod owns is *spare*, unless it holds such a claim.

Four rules make this safe after a crash and with stale caches:

1. Requests are exclusive, or else have an idempotency key, so that none is made twice.
2. A pod is ungated by one conditional write, which also names its allocation.
3. An allocation is released only if the API server itself confirms that no pod needs it.
4. Every decision follows from the current pods and allocations, never from a transition.
"""

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.caches.members import Members
from raftalloc.integrations.kubernetes.placement.claim_victims import find_pod_to_evict
from raftalloc.integrations.kubernetes.placement.demand import build_demand
from raftalloc.integrations.kubernetes.placement.preemptors import PreemptorReview
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.runtime.workqueue import (
    WorkQueue,
    for_each,
)
from raftalloc.integrations.kubernetes.scheduling.groups import GroupScheduler
from raftalloc.integrations.kubernetes.scheduling.requester import Requester
from raftalloc.integrations.kubernetes.scheduling.supervisor import Supervisor
from raftalloc.integrations.kubernetes.workloads.requeue import Requeuer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.discovery import NodeDiscovery

WORKERS: Final = 256


class PodScheduler:
    """Requests resources for gated pods, ungates them, and frees the resources afterwards.

    Attributes:
        actions: The number of writes so far, by name.
        queues: The work queues of this reconciler and its parts.
    """

    def __init__(
        self,
        view: View,
        recorder: Recorder,
        discovery: NodeDiscovery,
        *,
        bind_timeout: float,
        ready_timeout: float,
        headroom: Mapping[str, int],
    ) -> None:
        self.actions: Counter[str] = Counter()
        self._view = view
        self._discovery = discovery
        self._queue = WorkQueue("pods", self._reconcile, WORKERS)
        self._members = Members(view, self._queue.add)
        requeuer = Requeuer(view, self._members, recorder, self.actions, bind_timeout)
        self._supervisor = Supervisor(
            view,
            recorder,
            self.actions,
            requeuer,
            preemptors=PreemptorReview(view, self._members),
            update_node=discovery.reconcile,
            reconcile=self._queue.add,
        )
        self._requester = Requester(
            view,
            self._members,
            self._supervisor,
            recorder,
            queue=self._queue,
            actions=self.actions,
            headroom=headroom,
        )
        requester = self._requester
        self._groups = GroupScheduler(view, self._members, requester, requeuer, ready_timeout)
        parts = (requester.waits, requester.handover, requester.tracking)
        self.queues = (self._queue, *(part.queue for part in parts))

    async def run(self) -> None:
        await self._discovery.settled.wait()
        await run_components(self.queues)

    async def _reconcile(self, agent: str) -> None:
        """Act on an agent's current pods and allocations, as in the module's table."""
        await self._supervisor.recharger.catch_up()
        is_group = agent.startswith("group/")
        # The cache may hold only a part of a gang that has just been granted.
        allocations = await self._view.allocations.read(agent) if is_group else []
        await self._discovery.drop_withdrawn_gpus(self._view.allocations.of(agent))
        # This is the last wait before the pods are read, so no GPU is released that another has taken over.
        await self._supervisor.claim_charger.catch_up()
        if not is_group:
            allocations = self._view.allocations.of(agent)
        if self._members.is_outdated(agent):
            # The cache lacks this controller's last write to a pod. Its arrival starts another run.
            return
        pods = self._members.active(agent)
        owners = _find_owners(pods, allocations)
        # A single pod names its allocation in an annotation. If a user removed that, the allocation
        # would look spare, and be released under the running pod.
        may_have_lost_annotation = pods and not is_group and not owners
        if may_have_lost_annotation and await self._supervisor.restore_annotations(
            pods[0], allocations
        ):
            return
        unowned = _find_unowned(allocations, owners)
        retained = list(filter(self._is_retained, unowned))
        spare = [each for each in unowned if not self._is_retained(each)]
        try:
            if is_group:
                await self._groups.serve(agent, pods, allocations, spare)
            else:
                await self._serve_single(agent, pods, allocations, spare)
        finally:
            # A failed request must not hold up evictions and moves.
            await self._supervise(agent, pods, allocations, owners)
        for holder in retained:
            if delay := await self._supervisor.check_retained(holder):
                self._queue.add_after(agent, delay)
        # A Job without pods still waits through its template, so keep its backoff and wait reports.
        expects_job_pods = self._view.jobs.of(agent) and all(pod.is_deleting for pod in pods)
        if not expects_job_pods and not any(pod.gated for pod in pods):
            self._requester.forget(agent)

    def _is_retained(self, allocation: Allocation) -> bool:
        """Return whether an allocation that no pod owns must stay, to hold the GPUs of a claim."""
        if allocation.state == Allocation.STATE_LIVE:
            return allocation.id in self._view.allocations.retained
        return find_pod_to_evict(self._view, allocation) is not None

    async def _serve_single(
        self, agent: str, pods: list[Pod], allocations: list[Allocation], spare: list[Allocation]
    ) -> None:
        """Serve a pod's own agent. A group member uses it only if its group has no allocation for it."""
        waiting = [pod for pod in pods if pod.awaits_grant]
        for pod in pods:
            if pod.problem:
                self._requester.report(agent, [pod], "InvalidAnnotation", pod.problem, warning=True)
        if waiting:
            may_request = self._groups.may_request_alone(waiting[0])
            if may_request is None:
                return  # The group's reconciliation decides that, and then adds this agent again.
            needs = self._requester.prerequisites
            if (
                not may_request
                or needs.lacks_volume(agent, waiting)
                or needs.lacks_claim(agent, waiting)
                or waiting[0].charge.awaits_claim  # A ResourceQuota may refuse the claim.
                or needs.lacks_peer(agent, waiting)
            ):
                waiting = []
        if allocations:
            await self._use_spare(agent, waiting, spare)
        elif not waiting:
            self._requester.waits.stop(agent)
        elif submitted := await self._requester.submit(agent, build_demand(waiting)):
            # Continue at once, or a granted pod would wait behind the whole backlog.
            await self._use_spare(agent, waiting, submitted)

    async def _use_spare(self, agent: str, waiting: Sequence[Pod], spare: list[Allocation]) -> None:
        """Keep a matching pending request, or ungate the pod with a grant. Release the rest."""
        requester = self._requester
        if waiting and await requester.restore_priority(agent, build_demand(waiting), spare):
            return
        # `is_served_by` holds only for a pending request.
        if waiting and spare and build_demand(waiting).is_served_by(spare[0]):
            await requester.keep_waiting(agent, build_demand(waiting), spare[0])
            return
        # This agent has at most one pod, so there is at most one pair, with the first spare.
        pairs = [pair for pair in zip(waiting, spare, strict=False) if requester.fits(*pair)]
        has_grant = any(allocation.state == Allocation.STATE_LIVE for allocation in spare)
        if waiting and has_grant and not pairs:
            requester.back_off(agent)  # A node changed, and raftalloc may not know yet.
        unused = spare[len(pairs) :]
        await requester.release(agent, unused)
        await requester.ungate_all(agent, pairs)

    async def _supervise(
        self, agent: str, pods: list[Pod], allocations: list[Allocation], owners: dict[int, Pod]
    ) -> None:
        """Check each ungated pod against the allocation that its annotation names."""
        by_id = {allocation.id: allocation for allocation in allocations}

        async def check(pod: Pod) -> None:
            allocation = by_id.get(pod.allocation_id)
            delay = None
            if allocation and owners.get(allocation.id) is pod:
                delay = await self._supervisor.check(pod, allocation)
            elif allocation and pod.owns(allocation):
                # An older pod names the same allocation.
                delay = await self._supervisor.evict_duplicate(pod)
            elif (cached := self._view.allocations.get(pod.allocation_id)) and pod.owns(cached):
                return  # A group member has two agents, and the other one holds its allocation.
            elif agent == pod.agent:
                # Neither of its agents holds the allocation that it names.
                delay = await self._supervisor.check_unallocated(pod)
            else:
                # This is the group's agent. Only the pod's own handles a missing allocation.
                self._queue.add(pod.agent)
            if delay:
                self._queue.add_after(agent, delay)

        await for_each([pod for pod in pods if pod.allocation_id], check)


def _find_owners(pods: Sequence[Pod], allocations: Sequence[Allocation]) -> dict[int, Pod]:
    """Return the oldest pod that was ungated for each allocation, by allocation ID."""
    by_id = {allocation.id: allocation for allocation in allocations}
    return {
        pod.allocation_id: pod
        for pod in reversed(pods)  # `pods` is oldest first, and the last entry for a key wins.
        if pod.allocation_id in by_id and pod.owns(by_id[pod.allocation_id])
    }


def _find_unowned(allocations: Sequence[Allocation], owners: Mapping[int, Pod]) -> list[Allocation]:
    """Return the allocations and pending requests that no pod owns.

    The replacement of a migrating allocation is left out until the original has ended.
    """
    ids = {allocation.id for allocation in allocations}
    return [
        allocation
        for allocation in allocations
        if allocation.id not in owners and allocation.replaces_id not in ids
    ]
