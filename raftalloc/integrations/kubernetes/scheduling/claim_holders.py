"""Record which allocation holds the GPUs of each claim.

That *holder* is normally the allocation of the claim's payer (see `caches.claims`). When the payer changes,
the old holder keeps the GPUs until the new payer's allocation has them, even after its own pod has ended.
A payer's supplement can be a holder too (see `claim_supplements`).
"""

from __future__ import annotations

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
        refusal: Why no allocation holds some of those, or "" if all are held.
        tried_at: The event loop time of the attempt.
    """

    pod: Pod
    missing: int
    refusal: str
    tried_at: float = field(default_factory=monotonic)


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

    @property
    def retained_ids(self) -> set[int]:
        """The IDs of the allocations that must keep GPUs for a dependent."""
        return set().union(*(self.other_ids(each.pod) for each in self.dependents.values()))

    @property
    def unpaid(self) -> list[Pod]:
        """The dependents with GPUs that no allocation holds."""
        return [each.pod for each in self.dependents.values() if each.refusal]

    def other_ids(self, pod: Pod) -> set[int]:
        """Return the IDs of the holders of a payer's claims, except for its own allocation."""
        ids = filter(None, map(self._ids_by_claim.get, self._paid_claims(pod)))
        return set(ids) - {pod.allocation_id}

    def is_supplement(self, allocation: Allocation) -> bool:
        """Return whether an allocation is the supplement of a pod that still depends on it."""
        pods = (each.pod for each in self.dependents.values())
        return any(pod.supplement_agent == allocation.agent_id for pod in pods)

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
        for claim in self._paid_claims(pod):
            if claim not in self._ids_by_claim:
                for user in filter(self._has_surplus, self._view.claims.users(claim)):
                    self._ids_by_claim[claim] = user.allocation_id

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

    def reconcile_owner(self, pod: Pod) -> None:
        """Queue the agent of a pod's own allocation, which may be its group."""
        self._reconcile_all([pod.allocation_id])

    def _paid_claims(self, pod: Pod) -> list[str]:
        return [claim for claim in gpu_claims(pod) if self._view.claims.is_payer(pod, claim)]

    def _on_dependency_change(self, pod: Pod) -> None:
        retained = self.retained_ids
        changed_ids = self._view.allocations.retained ^ retained
        self._view.allocations.retained = retained
        self._reconcile_all({pod.allocation_id, *changed_ids, *self.other_ids(pod)})

    def _reconcile_all(self, allocation_ids: Iterable[int]) -> None:
        for allocation in filter(None, map(self._view.allocations.get, allocation_ids)):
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
