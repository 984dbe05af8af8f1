"""Charge admitted pods for the ResourceClaim GPUs that their allocations lack, before other work is granted those.

A pod that is past its scheduling gate can come to need more GPUs than it was granted:

- It takes over a shared claim, because the pod that was charged for it has ended or lost its allocation.
- An unknown device class turns out to give GPUs.
- It was started by a controller that did not count claims.

The GPUs are already in use, so the pod does not queue for them and is not evicted. In order of preference:

1. The pod's own allocation is enlarged, even beyond its quota.
2. The allocation that had the GPUs before keeps them (see `ledger`).
3. The pod gets a second allocation for them (see `second_allocations`).

If all three fail, the supervisor records the event `ResizeRejected` and has the pod charged again later.
If the allocation that has the GPUs ends before another has them, see `recovery`.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.model.pods import is_provided
from raftalloc.integrations.kubernetes.placement.node_assignments import rebind, resize
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each, monotonic
from raftalloc.integrations.kubernetes.scheduling.claims import second_allocations
from raftalloc.integrations.kubernetes.scheduling.claims.ledger import (
    ClaimLedger,
    FailedResize,
    gpu_claims,
    shared_claims,
)
from raftalloc.integrations.kubernetes.scheduling.claims.recovery import ClaimRecovery, competes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod

_RETRY_SECONDS: Final = 5.0
"""The least time between a rejection and a retry that nothing else has prompted."""


class ClaimCharger:
    """Notes the pods that may lack GPUs as the caches change, and charges them in `catch_up`.

    The controller calls `catch_up` before it releases an allocation or ungates a pod with GPUs.
    `update_node` registers a node's current capacity, and `reconcile` queues an agent.
    """

    def __init__(
        self,
        view: View,
        update_node: Callable[[str], Awaitable[None]],
        reconcile: Callable[[str], None],
    ) -> None:
        self.ledger = ClaimLedger(view, reconcile)
        self.recovery = ClaimRecovery(view, self.ledger, self._charge_again)
        self._view = view
        self._update_node = update_node
        self._keys_to_charge: set[str] = set()
        """The keys of the pods that may have more GPUs than their allocations."""
        self._ungating_ids: dict[str, int] = {}
        """By pod key, the allocation ID of each pod that is being ungated to use a claim charged to another."""
        self._sharing_pods: dict[int, Pod] = {}
        """By allocation ID, the pods that are charged for a shared claim or could take it over."""
        self._must_check_for_ends = True
        self._lock = asyncio.Lock()
        view.pods.subscribe(self._on_pod)
        view.allocations.subscribe(self._on_allocation)

    @property
    def has_pods_to_charge(self) -> bool:
        return bool(self._keys_to_charge)

    async def confirm_grants(self, pairs: Sequence[tuple[Pod, Allocation]]) -> bool:
        """Return whether pods may be ungated with their grants, whose GPUs a claim could still be using.

        The cache may not show yet that a claim's allocation has ended, so this reads from the cluster.
        """
        if not any(pod.claims or GPU in pod.resources for pod, _ in pairs):
            return True
        self._must_check_for_ends |= bool(self._sharing_pods or self.ledger.failed_resizes)
        await self.catch_up()
        return all(self.recovery.is_usable(grant) for _, grant in pairs)

    def admit(self, pod: Pod, allocation_id: int) -> bool:
        """Note that a pod is about to be ungated, so that it can take over a shared claim from now on.

        Returns:
            False if its grant left out a claim's GPUs, and the pod that was charged for those has since left.
        """
        if not pod.charge.relies_on_charged_pod:  # No other pod is charged for its claims.
            return True
        current = self._view.pods.items.get(pod.key)
        if current is None or current.charge.resources[GPU] > pod.charge.resources[GPU]:
            return False
        self._ungating_ids[pod.key] = allocation_id
        return True

    def _on_pod(self, key: str, old: Pod | None, new: Pod | None) -> None:
        """Forget a pod's old state, and mark it for charging if it is admitted and needs more GPUs."""
        if not (old and new and old.version == new.version):
            self._ungating_ids.pop(key, None)
        if self.ledger.remove_failed_resize(key):
            self._keys_to_charge.add(key)
        if old and old.claims:
            self.ledger.forget_unmanaged_claims(old)
        if old and self._sharing_pods.get(old.allocation_id) == old:
            del self._sharing_pods[old.allocation_id]
        is_admitted = new and (new.allocation_id or key in self._ungating_ids)
        if not (new and new.claims and is_admitted) or new.has_succeeded:
            return
        if new.allocation_id and shared_claims(new) and not self._view.claims.has_lapsed(new):
            self._sharing_pods.setdefault(new.allocation_id, new)
        gpus_before = old.charge.resources[GPU] if old and old.allocation_id else 0
        if new.charge.resources[GPU] > gpus_before:
            self._keys_to_charge.add(key)

    def _on_allocation(self, allocation: Allocation) -> None:
        """If an allocation has ended, mark the pods that this affects for charging."""
        if self._view.allocations.get(allocation.id):
            return
        for key, failed in self.ledger.failed_resizes.items():
            if allocation.id == failed.pod.allocation_id:
                self._keys_to_charge.add(key)  # Its second allocation must end too.
        if GPU in allocation.resources or allocation.id in self._sharing_pods:
            self._on_allocation_ended(allocation.id)
            for pod in self.ledger.uncovered_pods:
                if competes(allocation, pod):
                    self._keys_to_charge.add(pod.key)  # The allocation may have been in its way.

    def _on_allocation_ended(self, allocation_id: int) -> None:
        """Start the recovery of the claims that an allocation covered, and pass its pod's claims to other pods."""
        pod = self._sharing_pods.pop(allocation_id, None)
        if pod and not self.ledger.other_covering_ids(pod):
            # The ledger lacks the allocation if it ended before the controller's start.
            self.ledger.record_own_allocation(pod)
        if claims := self.ledger.remove_allocation(allocation_id):
            self.recovery.claims_by_ended_id[allocation_id] = claims
            self._keys_to_charge.update(self.ledger.failed_resizes)
        if pod:
            self._view.claims.mark_lapsed(pod)
            self._keys_to_charge.add(pod.key)  # No other allocation may go on keeping GPUs for it.

    def retry_if_due(self, pod: Pod) -> None:
        """Have the next `catch_up` try again to charge a pod whose GPUs no allocation covers."""
        failed = self.ledger.failed_resizes.get(pod.key)
        if failed and failed.has_uncovered_gpus and monotonic() >= failed.tried_at + _RETRY_SECONDS:
            self._keys_to_charge.add(pod.key)

    @property
    def _has_work(self) -> bool:
        return bool(
            self._keys_to_charge
            or self.recovery.must_recover_reserved_gpus
            or self.recovery.must_recover_other_gpus
        )

    async def catch_up(self) -> None:
        """Return once each pod that lacks GPUs has been charged or rejected, and any recovery has finished."""
        if self._has_work or self._must_check_for_ends or self._lock.locked():
            async with self.paused():
                pass

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Catch up, and charge no further pod during the block."""
        async with self._lock:
            if self._must_check_for_ends or self.recovery.claims_by_ended_id:
                await self._check_for_ended_allocations()
            while self._has_work:
                if self._keys_to_charge:
                    await self._charge_marked_pods()
                elif self.recovery.must_recover_reserved_gpus:
                    await self._recover_reserved_gpus()
                else:
                    await self.recovery.recover_other_gpus()
            yield

    async def _check_for_ended_allocations(self) -> None:
        """Read the allocations that may cover claims from the cluster, and handle those that have ended."""
        self._must_check_for_ends = False  # One read serves all callers that already wait.
        ids = list(self._sharing_pods.keys() | self._view.allocations.retained.keys())
        try:
            allocations = await self._view.allocations.read_many(ids)
        except Exception:
            self._must_check_for_ends = True
            raise
        for allocation_id, allocation in zip(ids, allocations, strict=True):
            if allocation is None:
                self._on_allocation_ended(allocation_id)

    async def _recover_reserved_gpus(self) -> None:
        """Run the first step of `recovery` for the claims that admitted pods still use."""
        ungating = (self._view.pods.items[key] for key in self._ungating_ids)
        shared = map(shared_claims, [*self._sharing_pods.values(), *ungating])
        used_claims = set().union(*shared, *map(gpu_claims, self.ledger.uncovered_pods))
        await self.recovery.recover_reserved_gpus(used_claims)
        self._keys_to_charge.update(self.ledger.failed_resizes)  # They may now exceed their quotas.

    async def _charge_again(self, pods: Sequence[Pod]) -> None:
        """Charge some pods again, and any others that have been marked meanwhile."""
        self._keys_to_charge.update(pod.key for pod in pods)
        await self._charge_marked_pods()

    async def _charge_marked_pods(self) -> None:
        keys = list(self._keys_to_charge)
        self._keys_to_charge.clear()
        try:
            await for_each(keys, self._charge)
        except Exception:
            self._keys_to_charge.update(keys)
            raise

    async def _charge(self, key: str) -> None:
        """Give a pod's allocation the GPUs that it lacks, or else have other allocations cover those."""
        view = self._view
        self.ledger.remove_failed_resize(key)
        cached = view.pods.items.get(key)
        if cached is None or cached.has_succeeded:
            return
        pod = replace(cached, allocation_id=cached.allocation_id or self._ungating_ids.get(key, 0))
        # The cache may not show yet that the allocation has just shrunk.
        allocation = await view.allocations.look_up(pod.allocation_id)
        if not pod.owns(allocation) or allocation.state == Allocation.STATE_ENDED:
            return
        missing_gpus = pod.resources.get(GPU, 0) - allocation.resources.get(GPU, 0)
        rejection = await self._enlarge(pod, allocation, missing_gpus) if missing_gpus > 0 else ""
        if not rejection:
            self.ledger.record_own_allocation(pod)
            return
        rejection = await self._cover_elsewhere(pod, allocation, missing_gpus, rejection)
        self.ledger.add_failed_resize(FailedResize(pod, missing_gpus, rejection))
        if view.pods.items.get(key) != cached:  # It changed or left meanwhile.
            self._keys_to_charge.add(key)

    async def _enlarge(self, pod: Pod, allocation: Allocation, missing_gpus: int) -> str:
        """Add the missing GPUs to a pod's own allocation. Return why that is not possible, or else ""."""
        view = self._view
        self.ledger.adopt_running_allocations(pod)
        if self.recovery.is_starting:
            self.ledger.adopt_unused_draws(pod)
        covering = await self._read_covering_allocations(pod)
        ended = await self.recovery.read_ended_allocations(pod)
        if any(each.reservation_id for each in covering + ended):
            # The reservation would keep its quota, so the GPUs would need quota twice.
            return "the GPUs of one of its claims were drawn from a reservation"
        is_covered = self.ledger.count_covered_gpus(pod, covering) >= missing_gpus
        may_exceed_quota = is_covered or await self.recovery.may_exceed_quota(pod)
        try:
            if pod.node:
                await self._update_node(pod.node)  # The GPUs may have been subtracted from it.
            # Only `rebind` can exceed a quota. It cannot do so for a draw.
            if may_exceed_quota and not allocation.reservation_id:
                await rebind(view, allocation, pod.node or allocation.node_id, pod.node_resources)
            else:
                await resize(view, allocation, {**allocation.resources, GPU: pod.resources[GPU]})
        except (Forbidden, InvalidRequest, Rejected) as error:
            return str(error)
        await self._read_covering_allocations(pod)  # One that ended meanwhile needs a recovery.
        return ""

    async def _cover_elsewhere(
        self, pod: Pod, allocation: Allocation, missing_gpus: int, rejection: str
    ) -> str:
        """Leave the missing GPUs with the allocations that have them, and put the rest in a second allocation.

        Returns:
            Why some GPUs remain uncovered, or "". `rejection` is why the pod's own allocation lacks them.
        """
        view = self._view
        covering = await self._read_covering_allocations(pod)
        may_exceed_quota = await self.recovery.may_exceed_quota(pod)
        current = view.pods.items.get(pod.key)
        if current is None or current.charge != pod.charge:
            return rejection  # Another pod may be charged for its claims now. `_charge` runs again.
        second_agent = pod.second_allocation_agent
        others = [each for each in covering if each.agent_id != second_agent]
        uncovered_gpus = missing_gpus - self.ledger.count_covered_gpus(pod, others)
        if uncovered_gpus <= 0:
            return ""
        node = pod.node or allocation.node_id
        try:
            second = await second_allocations.get_or_request(
                view, pod, node, uncovered_gpus, may_exceed_quota=may_exceed_quota
            )
            self.ledger.record_second_allocation(pod, second.id)
            await second_allocations.move_and_resize(
                view,
                second,
                node,
                uncovered_gpus,
                staying_ids={each.id for each in others},
                may_exceed_quota=may_exceed_quota,
            )
        except (Forbidden, InvalidRequest, Rejected) as error:
            return str(error)
        return ""

    async def _read_covering_allocations(self, pod: Pod) -> list[Allocation]:
        """Return the allocations, other than its own, that cover a pod's claims. Handle any that has ended."""
        covering = []
        for allocation_id in self.ledger.other_covering_ids(pod):
            allocation = await self._view.allocations.look_up(allocation_id)
            if allocation.id and allocation.state != Allocation.STATE_ENDED:
                covering.append(allocation)
            else:
                self._on_allocation_ended(allocation_id)
        return covering

    async def shrink_retained(self, allocation: Allocation) -> None:
        """Shrink an allocation that is kept only for a claim to that claim's GPUs, and keep it on their node."""
        pod = self._view.allocations.retained.get(allocation.id)
        is_unplaced = allocation.node_id == UNPLACED
        if pod and pod.node not in ("", allocation.node_id):
            with suppress(Forbidden, InvalidRequest, Rejected):
                await rebind(self._view, allocation, pod.node)
                is_unplaced = False
        # Keep one unit of each node resource, because a draw that gives up all reserved kinds is rejected.
        amounts = {kind: 1 for kind in allocation.resources if not is_provided(kind)}
        amounts[GPU] = self.ledger.retained_gpus(allocation)
        if amounts[GPU] and amounts != dict(allocation.resources):
            with suppress(Forbidden, InvalidRequest, Rejected):  # It then keeps its size.
                if is_unplaced and not allocation.reservation_id:
                    await rebind(self._view, allocation, UNPLACED, amounts)
                else:
                    await resize(self._view, allocation, amounts)
