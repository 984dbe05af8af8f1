"""Record which raftalloc allocation covers each ResourceClaim, that is, includes the claim's GPUs.

One pod is charged for each claim, and normally its own allocation covers the claim. If that allocation could
not be enlarged, another one covers it instead:

- the allocation of the pod that was charged before, which is then kept even after that pod has ended, or
- a second allocation of the charged pod (see `second_allocations`).

The ledger lists these in `view.allocations.retained`, so that the scheduler does not release them. It makes no
calls to the cluster and is kept only in memory. After a restart, the `adopt_` methods rebuild it from the caches.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.placement.node_assignments import has_surplus_gpus
from raftalloc.integrations.kubernetes.runtime.workqueue import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


@dataclass(frozen=True, slots=True)
class FailedResize:
    """A failed attempt to add the GPUs of a pod's claims to its own allocation.

    Attributes:
        missing_gpus: The GPUs that its allocation lacks.
        rejection: Why the missing GPUs are not covered, or "" if another allocation covers them.
        tried_at: The event loop time of the attempt.
    """

    pod: Pod
    missing_gpus: int
    rejection: str
    tried_at: float = field(default_factory=monotonic)

    @property
    def has_uncovered_gpus(self) -> bool:
        return bool(self.rejection)


class ClaimLedger:
    """Tracks the allocation that covers each claim, and the pods whose own allocations lack GPUs.

    `reconcile` is called with each agent whose allocation may now have to be kept, resized or released.

    Attributes:
        failed_resizes: By the pod's key.
    """

    def __init__(self, view: View, reconcile: Callable[[str], None]) -> None:
        self.failed_resizes: dict[str, FailedResize] = {}
        self._view = view
        self._reconcile = reconcile
        self._covering_ids: dict[str, int] = {}
        """The ID of the allocation that covers each claim, by the claim's key."""
        self._adopted_gpus: Counter[int] = Counter()
        """The GPUs of the claims that `adopt_unused_draws` has given to each allocation, by its ID."""

    @property
    def uncovered_pods(self) -> list[Pod]:
        """The pods that are charged for GPUs that no allocation covers on their node."""
        return [each.pod for each in self.failed_resizes.values() if each.has_uncovered_gpus]

    def other_covering_ids(self, charged_pod: Pod) -> set[int]:
        """Return the IDs of the allocations, other than its own, that cover the claims charged to a pod."""
        ids = filter(None, map(self._covering_ids.get, self._claims_charged_to(charged_pod)))
        return set(ids) - {charged_pod.allocation_id}

    def count_covered_gpus(self, charged_pod: Pod, allocations: Iterable[Allocation]) -> int:
        """Return the GPUs that the given allocations have for a pod's claims, leaving out the pod's own."""
        return sum(self._count_covered_by(charged_pod, allocation) for allocation in allocations)

    def _count_covered_by(self, charged_pod: Pod, allocation: Allocation) -> int:
        if allocation.id == charged_pod.allocation_id:
            return 0
        claims = self._claims_charged_to(charged_pod)
        covered = [claim for claim in claims if self._covering_ids.get(claim) == allocation.id]
        claimed_gpus = self._view.claims.count_gpus(charged_pod, covered)
        return min(claimed_gpus, allocation.resources.get(GPU, 0))

    def retained_gpus(self, allocation: Allocation) -> int:
        """Return the GPUs that an allocation must keep for pods whose own allocations lack them."""
        needed = sum(
            min(each.missing_gpus, self._count_covered_by(each.pod, allocation))
            for each in self.failed_resizes.values()
        )
        return min(needed, allocation.resources.get(GPU, 0))

    def with_expected_gpus(self, pod: Pod, allocation: Allocation) -> Pod:
        """Return a pod with the GPUs that its allocation should have, for the supervisor to compare the two.

        An allocation that could not be enlarged, or that keeps GPUs for another pod, should stay as it is.
        """
        if not (pod.key in self.failed_resizes or self.retained_gpus(allocation)):
            return pod
        resources = {kind: amount for kind, amount in pod.resources.items() if kind != GPU}
        if GPU in allocation.resources:
            resources[GPU] = allocation.resources[GPU]
        return replace(pod, resources=resources)

    def record_own_allocation(self, charged_pod: Pod) -> None:
        """Record that a pod's own allocation covers the claims charged to it."""
        shared = shared_claims(charged_pod)
        for claim in self._claims_charged_to(charged_pod):
            if claim in shared:
                self._covering_ids[claim] = charged_pod.allocation_id
            else:  # No other pod can take this claim over, so it needs no entry.
                self._covering_ids.pop(claim, None)

    def record_second_allocation(self, charged_pod: Pod, second_id: int) -> None:
        """Record that a pod's second allocation covers those of its claims that no other allocation does.

        If every claim with GPUs is already covered, the second allocation makes up for one that is too small.
        It is then recorded for all claims.
        """
        claims = self._claims_charged_to(charged_pod)
        rest = [claim for claim in claims if self._covering_ids.get(claim, second_id) == second_id]
        for claim in rest if self._view.claims.count_gpus(charged_pod, rest) else claims:
            self._covering_ids[claim] = second_id

    def remove_allocation(self, allocation_id: int) -> set[str]:
        """Forget an allocation that has ended, and return the claims that it covered until then."""
        claims = {claim for claim, each in self._covering_ids.items() if each == allocation_id}
        for claim in claims:
            del self._covering_ids[claim]
        return claims

    def adopt_running_allocations(self, charged_pod: Pod) -> None:
        """Fill in a pod's unrecorded claims, as after a restart, from the pods that share them.

        A running pod whose allocation has more GPUs than it is charged for is taken to cover the claim still.
        """
        for claim in self._unrecorded_claims(charged_pod):
            for user in filter(self._has_surplus_gpus, self._view.claims.users(claim)):
                self._covering_ids[claim] = user.allocation_id

    def adopt_unused_draws(self, charged_pod: Pod) -> None:
        """After a restart, let unused draws from reservations on a pod's node cover its unrecorded claims.

        They may have covered the claims before. To release them and draw again could fail, as on a cordoned node.
        """
        claims = self._unrecorded_claims(charged_pod)
        draws = self._find_unused_draws(charged_pod) if claims and charged_pod.node else []
        for claim in claims:
            gpus = self._view.claims.count_gpus(charged_pod, {claim})
            unused = {draw.id: draw.resources[GPU] - self._adopted_gpus[draw.id] for draw in draws}
            fitting = [draw_id for draw_id in unused if 0 < gpus <= unused[draw_id]]
            if fitting:
                # Leave the larger draws for larger claims.
                smallest_id = min(fitting, key=unused.__getitem__)
                self._adopted_gpus[smallest_id] += gpus
                self._covering_ids[claim] = smallest_id

    def _find_unused_draws(self, pod: Pod) -> list[Allocation]:
        """Return the GPU draws on a pod's node and in its namespace that belong to no other pod or Job."""
        view = self._view
        draws = [
            each
            for each in view.allocations.on(pod.node)
            if each.reservation_id and GPU in each.resources and each.agent_type == pod.namespace
            if each.id not in view.occupancy.pods_by_allocation
        ]
        if not draws:
            return []
        others = [each for each in view.pods.items.values() if each.uid != pod.uid]
        agents = {each.group for each in others if each.gated}
        for other in (each for each in others if not each.has_succeeded):
            agents |= {other.agent, other.second_allocation_agent}
        agents.update(job.pod.group for job in view.jobs.cache.items.values() if job.is_suspended)
        return [draw for draw in draws if draw.agent_id not in agents]

    def _unrecorded_claims(self, charged_pod: Pod) -> list[str]:
        claims = self._claims_charged_to(charged_pod)
        return [claim for claim in claims if claim not in self._covering_ids]

    def _has_surplus_gpus(self, pod: Pod) -> bool:
        allocation = self._view.allocations.get(pod.allocation_id)
        return allocation is not None and pod.owns(allocation) and has_surplus_gpus(pod, allocation)

    def add_failed_resize(self, failed: FailedResize) -> None:
        self.failed_resizes[failed.pod.key] = failed
        self._update_retained(failed.pod)

    def remove_failed_resize(self, key: str) -> bool:
        """Forget a pod's failed resize, and return whether there was one."""
        failed = self.failed_resizes.pop(key, None)
        if failed:
            self._update_retained(failed.pod)
        return failed is not None

    def forget_unmanaged_claims(self, pod: Pod) -> None:
        """Forget those of a pod's claims that no pod uses any more, or that a pod without the gate has taken over.

        The GPUs of the latter are subtracted from their node instead.
        """
        for claim in (reference.claim for reference in pod.claims):
            if not self._view.claims.is_charged_to_managed_pod(claim):
                self._covering_ids.pop(claim, None)

    def _claims_charged_to(self, pod: Pod) -> list[str]:
        return [
            claim
            for claim in sorted(gpu_claims(pod))
            if self._view.claims.is_charged_pod(pod, claim)
        ]

    def _update_retained(self, changed_pod: Pod) -> None:
        """List the allocations that must be kept for failed resizes, and reconcile the agents affected."""
        allocations = self._view.allocations
        pods = (each.pod for each in self.failed_resizes.values())
        retained = {kept_id: pod for pod in pods for kept_id in self.other_covering_ids(pod)}
        added_or_removed_ids = allocations.retained.keys() ^ retained.keys()
        changed_ids = added_or_removed_ids | self.other_covering_ids(changed_pod)
        allocations.retained = retained
        affected_ids = {changed_pod.allocation_id, *changed_ids}
        for allocation in filter(None, map(allocations.get, affected_ids)):
            self._reconcile(allocation.agent_id)


def shared_claims(pod: Pod) -> set[str]:
    """Return the keys of the claims that a pod names, which other pods may share. A pod without GPUs has none."""
    if not (pod.charge.resources[GPU] or pod.charge.relies_on_charged_pod):
        return set()
    return {reference.claim for reference in pod.claims if not reference.template}


def gpu_claims(pod: Pod) -> set[str]:
    """Return `shared_claims` and the pod's claims from templates, which a second allocation can cover too."""
    generated = (each.claim for each in pod.claims if each.template and each.claim)
    return shared_claims(pod).union(generated if pod.charge.resources[GPU] else ())
