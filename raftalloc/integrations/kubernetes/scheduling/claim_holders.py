"""Record which allocation holds the GPUs of each shared claim.

That *holder* is normally the allocation of the claim's payer (see `caches.claims`). When the payer changes,
the old holder keeps the GPUs until the new payer's allocation has them, even after its own pod has ended.
The claim's annotation names the holder, so that the controller knows it after a restart, even if it has ended.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each, monotonic
from raftalloc.integrations.kubernetes.writes import claim_actions
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod

_log = get_logger(__name__)


@dataclass(slots=True)
class Holder:
    """An allocation that holds the GPUs of a shared claim, or was the last to hold them.

    Attributes:
        ended_at: The event loop time at which its end was noticed, or None.
    """

    allocation_id: int
    ended_at: float | None = None


class ClaimHolders:
    """Tracks the holders, and the payers that depend on the allocation of another pod.

    `reconcile` is called with each agent for which such a dependency may have changed.
    """

    def __init__(self, view: View, reconcile: Callable[[str], None]) -> None:
        self._view = view
        self._reconcile = reconcile
        self._by_claim: dict[str, Holder] = {}
        self._unrecorded: dict[str, int] = {}
        """The ID of each holder that its claim's annotation does not name yet, by claim."""
        self._dependents: dict[str, tuple[Pod, int]] = {}
        """Each payer whose takeover was refused, and the GPUs that its allocation lacks, by key."""

    @property
    def retained_ids(self) -> set[int]:
        """The IDs of the live allocations that must keep GPUs for the pod of another."""
        holders = (holder for pod in self.dependents for holder in self.previous(pod))
        return {holder.allocation_id for holder in holders if holder.ended_at is None}

    @property
    def dependents(self) -> list[Pod]:
        """The payers whose takeover was refused."""
        return [pod for pod, _ in self._dependents.values()]

    @property
    def unpaid(self) -> list[Pod]:
        """The payers whose takeover was refused, and whose GPUs no allocation holds."""
        pods = self.dependents
        return [pod for pod in pods if not self.previous(pod) or self.lost_at(pod) is not None]

    def previous(self, pod: Pod) -> list[Holder]:
        """Return the holders from which a payer has yet to take its claims over."""
        holders = filter(None, map(self._by_claim.get, _gpu_claims(pod)))
        return [holder for holder in holders if holder.allocation_id != pod.allocation_id]

    def depends_on_holder(self, pod: Pod) -> bool:
        """Return whether another allocation holds some of a payer's GPUs, or did until it ended."""
        return pod.key in self._dependents and bool(self.previous(pod))

    def lost_at(self, pod: Pod) -> float | None:
        """Return when a holder on which a pod depends was found to have ended, or None."""
        holders = self.previous(pod) if pod.key in self._dependents else []
        return min((each.ended_at for each in holders if each.ended_at is not None), default=None)

    def retained_gpus(self, allocation: Allocation) -> int:
        """Return the GPUs that an allocation must keep for the pods of others."""
        needed = 0
        for pod, missing in self._dependents.values():
            claims = self._claims_held_for(pod, allocation)
            needed += min(missing, self._view.claims.count_gpus(pod, claims))
        return min(needed, allocation.resources.get(GPU, 0))

    def _claims_held_for(self, pod: Pod, allocation: Allocation) -> set[str]:
        if pod.allocation_id == allocation.id:
            return set()
        known = _gpu_claims(pod) & self._by_claim.keys()
        return {claim for claim in known if self._by_claim[claim].allocation_id == allocation.id}

    def as_charged(self, pod: Pod, allocation: Allocation) -> Pod:
        """Return a pod with the GPUs that its allocation should have while a takeover is refused."""
        if not (self.depends_on_holder(pod) or self.retained_gpus(allocation)):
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
                self._set_holder(pod, claim, pod.allocation_id)
            else:
                self._by_claim.pop(claim, None)

    def mark_supplemented(self, pod: Pod, supplement_id: int) -> None:
        """Note that a supplement has the GPUs that a payer's allocation lacks."""
        claims = self._paid_claims(pod)
        unheld = [claim for claim in claims if claim not in self._by_claim]
        for claim in unheld if self._view.claims.count_gpus(pod, unheld) else claims:
            self._set_holder(pod, claim, supplement_id)

    def _set_holder(self, pod: Pod, claim: str, allocation_id: int) -> None:
        claims = self._view.claims
        known = self._by_claim.get(claim)
        # The cache may not show the latest annotation yet.
        previous_id = known.allocation_id if known else claims.recorded_holder_id(claim)
        self._by_claim[claim] = Holder(allocation_id)
        if previous_id != allocation_id and claims.count_gpus(pod, {claim}):
            self._unrecorded[claim] = allocation_id

    def mark_ended(self, allocation_id: int) -> set[str]:
        """Note the end of an allocation, and return the claims that it held until then."""
        claims = set()
        for claim, holder in self._by_claim.items():
            if holder.allocation_id == allocation_id and holder.ended_at is None:
                holder.ended_at = monotonic()
                claims.add(claim)
        return claims

    def add_dependent(self, pod: Pod, missing: int) -> None:
        """Note that a takeover was refused. The pod's allocation lacks `missing` GPUs."""
        self._dependents[pod.key] = (pod, missing)
        self._on_dependency_change(pod)

    def remove_dependent(self, key: str) -> bool:
        """Forget a refused takeover, and return whether there was one."""
        if key not in self._dependents:
            return False
        pod, _ = self._dependents.pop(key)
        self._on_dependency_change(pod)
        return True

    def drop_obsolete(self, pod: Pod) -> None:
        """Drop the holders of a pod's claims that have no user left, or a payer without the gate."""
        for claim in (reference.claim for reference in pod.claims):
            if not self._view.claims.has_managed_payer(claim):
                self._by_claim.pop(claim, None)

    async def recall(self, pod: Pod, allocation: Allocation) -> None:
        """Look up the unknown holders of a payer's claims in their annotations, as after a restart."""
        for claim in self._paid_claims(pod):
            if claim not in self._by_claim:
                holder_id = self._view.claims.recorded_holder_id(claim)
                holder = await self._view.allocations.look_up(holder_id)
                if _may_have_held_for(holder, allocation):
                    self._by_claim.setdefault(claim, Holder(holder.id))

    async def record(self) -> None:
        """Write the new holders to their claims. After a transient error, the next call tries again."""
        await for_each(list(self._unrecorded), self._record)

    async def _record(self, claim: str) -> None:
        holder_id = self._unrecorded.pop(claim)
        try:
            await claim_actions.annotate(self._view.api, claim, holder_id)
        except ApiError as error:
            if error.is_transient:
                self._unrecorded.setdefault(claim, holder_id)
            _log.warning(
                "a shared claim may lose its charge if the controller restarts",
                claim=claim,
                error=str(error),
                remedy="allow the controller to patch resourceclaims in resource.k8s.io/v1",
            )

    def _paid_claims(self, pod: Pod) -> list[str]:
        claims = self._view.claims
        return [claim for claim in sorted(_gpu_claims(pod)) if claims.is_payer(pod, claim)]

    def _on_dependency_change(self, pod: Pod) -> None:
        self._view.allocations.retained = self.retained_ids
        allocation_ids = [pod.allocation_id, *(each.allocation_id for each in self.previous(pod))]
        for allocation in filter(None, map(self._view.allocations.get, allocation_ids)):
            self._reconcile(allocation.agent_id)


def shared_claims(pod: Pod) -> set[str]:
    """Return the keys of a pod's named claims, unless it claims no GPU."""
    if not (pod.charge.resources[GPU] or pod.charge.relies_on_payer):
        return set()
    return {reference.claim for reference in pod.claims if not reference.template}


def _gpu_claims(pod: Pod) -> set[str]:
    """Like `shared_claims`, but with the claims from templates, which only a supplement can hold for it."""
    generated = (each.claim for each in pod.claims if each.template and each.claim)
    return shared_claims(pod).union(generated if pod.charge.resources[GPU] else ())


def _may_have_held_for(holder: Allocation, allocation: Allocation) -> bool:
    """Return whether a recorded holder had GPUs during the life of a payer's allocation.

    An annotation outlives the claim's pods, and any user can edit it.
    """
    owners = {(each.workflow_id, each.agent_type) for each in (holder, allocation)}
    has_ended_earlier = (
        holder.state == Allocation.STATE_ENDED and holder.ended_ms < allocation.granted_ms
    )
    return len(owners) == 1 and GPU in holder.resources and not has_ended_earlier
