"""Record which allocation holds the GPUs of each claim.

That *holder* is normally the allocation of the claim's payer (see `caches.claims`). When the payer changes,
the old holder keeps the GPUs until the new payer's allocation has them, even after its own pod has ended.
A payer's supplement can be a holder too (see `claim_supplements`).
"""

from __future__ import annotations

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
class Dependent:
    """A payer whose own allocation could not be enlarged.

    Attributes:
        missing: The GPUs that its allocation lacks.
        refusal: Why no allocation holds some of those on their node, or "" if all are held.
        tried_at: The event loop time of the attempt.
    """

    pod: Pod
    missing: int
    refusal: str
    tried_at: float = field(default_factory=monotonic)

    @property
    def is_unpaid(self) -> bool:
        return bool(self.refusal)


class ClaimHolders:
    """Tracks the holders, and the payers that depend on an allocation other than their own.

    `reconcile` is called with each agent for which such a dependency may have changed.

    Attributes:
        dependents: By the pod's key.
    """

    def __init__(self, view: View, reconcile: Callable[[str], None]) -> None:
        self.dependents: dict[str, Dependent] = {}
        self._view = view
        self._reconcile = reconcile
        self._ids_by_claim: dict[str, int] = {}
        self._adopted_gpus: Counter[int] = Counter()
        """The GPUs of the claims that `adopt_draws` has given to each allocation, by its ID."""

    @property
    def unpaid(self) -> list[Pod]:
        """The dependents with GPUs that no allocation holds."""
        return [each.pod for each in self.dependents.values() if each.is_unpaid]

    def other_ids(self, pod: Pod) -> set[int]:
        """Return the IDs of the holders of a payer's claims, except for its own allocation."""
        ids = filter(None, map(self._ids_by_claim.get, self._paid_claims(pod)))
        return set(ids) - {pod.allocation_id}

    def count_held(self, pod: Pod, holders: Iterable[Allocation]) -> int:
        """Return the GPUs that some holders have for a payer's claims."""
        return sum(self._count_held_by(pod, holder) for holder in holders)

    def _count_held_by(self, pod: Pod, holder: Allocation) -> int:
        if holder.id == pod.allocation_id:
            return 0
        paid = self._paid_claims(pod)
        claims = [claim for claim in paid if self._ids_by_claim.get(claim) == holder.id]
        return min(self._view.claims.count_gpus(pod, claims), holder.resources.get(GPU, 0))

    def retained_gpus(self, allocation: Allocation) -> int:
        """Return the GPUs that an allocation must keep for dependents."""
        needed = sum(
            min(each.missing, self._count_held_by(each.pod, allocation))
            for each in self.dependents.values()
        )
        return min(needed, allocation.resources.get(GPU, 0))

    def as_charged(self, pod: Pod, allocation: Allocation) -> Pod:
        """Return a pod with the GPUs that its allocation should have while a growth is refused."""
        if not (pod.key in self.dependents or self.retained_gpus(allocation)):
            return pod
        resources = {kind: amount for kind, amount in pod.resources.items() if kind != GPU}
        if GPU in allocation.resources:
            resources[GPU] = allocation.resources[GPU]
        return replace(pod, resources=resources)

    def mark_paid(self, pod: Pod) -> None:
        """Note that a pod's allocation has the GPUs of the claims for which it is the payer."""
        shared = shared_claims(pod)
        for claim in self._paid_claims(pod):
            if claim in shared:
                self._ids_by_claim[claim] = pod.allocation_id
            else:
                self._ids_by_claim.pop(claim, None)

    def mark_supplemented(self, pod: Pod, supplement_id: int) -> None:
        """Make a supplement the holder of a payer's claims that have no other, or else of all."""
        claims = self._paid_claims(pod)
        unheld = [
            claim
            for claim in claims
            if self._ids_by_claim.get(claim, supplement_id) == supplement_id
        ]
        for claim in unheld if self._view.claims.count_gpus(pod, unheld) else claims:
            self._ids_by_claim[claim] = supplement_id

    def mark_ended(self, allocation_id: int) -> set[str]:
        """Note the end of an allocation, and return the claims that it held until then."""
        claims = {claim for claim, each in self._ids_by_claim.items() if each == allocation_id}
        for claim in claims:
            del self._ids_by_claim[claim]
        return claims

    def find_running(self, pod: Pod) -> None:
        """Find the former payers that still run and hold a payer's claims, as after a restart."""
        for claim in self._unheld_claims(pod):
            for user in filter(self._has_surplus, self._view.claims.users(claim)):
                self._ids_by_claim[claim] = user.allocation_id

    def adopt_draws(self, pod: Pod) -> None:
        """After a restart, let unused draws on a payer's node hold its claims. They may have done so before.

        To release them and draw again could fail, as on a cordoned node.
        """
        claims = self._unheld_claims(pod)
        draws = self._find_unused_draws(pod) if claims and pod.node else []
        for claim in claims:
            gpus = self._view.claims.count_gpus(pod, {claim})
            unused = {draw.id: draw.resources[GPU] - self._adopted_gpus[draw.id] for draw in draws}
            fitting = [draw_id for draw_id in unused if 0 < gpus <= unused[draw_id]]
            if fitting:
                smallest_id = min(
                    fitting, key=unused.__getitem__
                )  # A larger claim may need another.
                self._adopted_gpus[smallest_id] += gpus
                self._ids_by_claim[claim] = smallest_id

    def _find_unused_draws(self, pod: Pod) -> list[Allocation]:
        """Return the GPU draws on a pod's node and in its namespace that no other pod has a use for."""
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
            agents |= {other.agent, other.supplement_agent}
        agents.update(job.pod.group for job in view.jobs.cache.items.values() if job.is_suspended)
        return [draw for draw in draws if draw.agent_id not in agents]

    def _unheld_claims(self, pod: Pod) -> list[str]:
        return [claim for claim in self._paid_claims(pod) if claim not in self._ids_by_claim]

    def _has_surplus(self, pod: Pod) -> bool:
        allocation = self._view.allocations.get(pod.allocation_id)
        return allocation is not None and pod.owns(allocation) and has_surplus_gpus(pod, allocation)

    def add_dependent(self, dependent: Dependent) -> None:
        self.dependents[dependent.pod.key] = dependent
        self._on_dependency_change(dependent.pod)

    def remove_dependent(self, key: str) -> bool:
        """Forget a refused growth, and return whether there was one."""
        dependent = self.dependents.pop(key, None)
        if dependent:
            self._on_dependency_change(dependent.pod)
        return dependent is not None

    def drop_obsolete(self, pod: Pod) -> None:
        """Drop the holders of a pod's claims that have no user left, or a payer without the gate."""
        for claim in (reference.claim for reference in pod.claims):
            if not self._view.claims.has_managed_payer(claim):
                self._ids_by_claim.pop(claim, None)

    def _paid_claims(self, pod: Pod) -> list[str]:
        return [
            claim for claim in sorted(gpu_claims(pod)) if self._view.claims.is_payer(pod, claim)
        ]

    def _on_dependency_change(self, pod: Pod) -> None:
        allocations = self._view.allocations
        pods = (each.pod for each in self.dependents.values())
        retained = {holder_id: each for each in pods for holder_id in self.other_ids(each)}
        changed_ids = (allocations.retained.keys() ^ retained.keys()) | self.other_ids(pod)
        allocations.retained = retained
        for allocation in filter(None, map(allocations.get, {pod.allocation_id, *changed_ids})):
            self._reconcile(allocation.agent_id)


def shared_claims(pod: Pod) -> set[str]:
    """Return the keys of a pod's named claims, unless it claims no GPU."""
    if not (pod.charge.resources[GPU] or pod.charge.relies_on_payer):
        return set()
    return {reference.claim for reference in pod.claims if not reference.template}


def gpu_claims(pod: Pod) -> set[str]:
    """Like `shared_claims`, but with the claims from templates, which a supplement can hold too."""
    generated = (each.claim for each in pod.claims if each.template and each.claim)
    return shared_claims(pod).union(generated if pod.charge.resources[GPU] else ())
