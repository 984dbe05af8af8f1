"""Check a preemptor before a pod is evicted for it.

Invariant: a pod is evicted only for pods that the API server has accepted, and never for a priority
label. A victim keeps running until its eviction, and is spared if the request is cancelled first.
"""

from typing import TYPE_CHECKING

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.model.pods import priority_class

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.caches.members import Members
    from raftalloc.integrations.kubernetes.caches.view import View


class PreemptorReview:
    """Judges the requests of queued Jobs and their pods. Any other preemptor passes."""

    def __init__(self, view: View, members: Members) -> None:
        self._view = view
        self._jobs = view.jobs
        self._members = members

    async def confirm(self, victim: Allocation) -> bool:
        """Return whether a victim may be evicted now. Cancel a preemptor that relies on a label."""
        if victim.preemptor_id <= 0:
            return True  # It leaves for a quota, a budget or a drain.
        # The cache may lack the request, or not show yet that its cancellation has spared the victim.
        ids = [victim.id, victim.preemptor_id]
        current, request = await self._view.client.allocator.get_many(ids)
        if current is None or current.preemptor_id != victim.preemptor_id:
            return False
        if request is None or request.state != Allocation.STATE_WAITING:
            return True
        if self._is_raised_by_label(request):
            await self._view.allocations.end(request)  # Its successor is non-preempting.
            return False
        return self._has_pods(request)

    def _is_raised_by_label(self, request: Allocation) -> bool:
        agent = request.agent_id
        pods = [*self._members.active(agent), *map(self._jobs.predict, self._jobs.of(agent))]
        is_raised = all(request.priority > priority_class(pod.rank) for pod in pods)
        return is_raised and any(map(self._jobs.is_labelled, pods))

    def _has_pods(self, request: Allocation) -> bool:
        """Return whether the pods without which a request cannot start exist."""
        jobs = self._jobs.of(request.agent_id)
        if not jobs:
            return True
        pods = [pod for pod in self._members.active(request.agent_id) if pod.awaits_grant]
        pods += [pod for job in jobs for pod in self._jobs.ungrouped(job)]
        suspended = {job.pod.uid for job in jobs if job.is_suspended}
        needed = min([request.waiting_count, *(job.minimum for job in jobs if job.minimum)])
        pods = [pod for pod in pods if not pod.charge.awaits_claim]
        return sum(pod.owner not in suspended for pod in pods) >= needed
