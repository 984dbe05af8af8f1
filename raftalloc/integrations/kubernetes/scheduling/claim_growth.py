"""Charge admitted pods for further claimed GPUs before other work can be granted those.

A pod's charge grows when it takes over a shared claim, when an unknown class turns out to give GPUs, and
when it was started by a controller that did not count claims. If its allocation cannot be enlarged, the GPUs
stay with their holder (see `claim_holders`), or go to a second allocation (see `claim_supplements`).
If a holder ends first, see `claim_gaps`. No pod is evicted because its charge has changed.
"""

from __future__ import annotations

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
from raftalloc.integrations.kubernetes.scheduling import claim_supplements
from raftalloc.integrations.kubernetes.scheduling.claim_gaps import ClaimGaps, competes
from raftalloc.integrations.kubernetes.scheduling.claim_holders import (
    ClaimHolders,
    Dependent,
    gpu_claims,
    shared_claims,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod

_RETRY_SECONDS: Final = 5.0
"""The least time between a refusal and a retry that nothing else has prompted."""


class ClaimGrowth:
    """Enlarges allocations, even beyond a quota.

    `update_node` registers a node's current capacity, and `reconcile` queues an agent.
    """

    def __init__(
        self,
        view: View,
        update_node: Callable[[str], Awaitable[None]],
        reconcile: Callable[[str], None],
    ) -> None:
        self.holders = ClaimHolders(view, reconcile)
        self.gaps = ClaimGaps(view, self.holders, self._retry)
        self._view = view
        self._update_node = update_node
        self._grown: set[str] = set()
        """The keys of the pods that may have more GPUs than their allocations."""
        self._joining: dict[str, int] = {}
        """The allocation ID of each pod that relies on a payer and is being ungated, by key."""
        self._sharers: dict[int, Pod] = {}
        """The pods that pay or could pay for the GPUs of a named claim, by allocation ID."""
        self._must_read_sharers = True
        self._lock = asyncio.Lock()
        view.pods.subscribe(self._on_pod)
        view.allocations.subscribe(self._on_allocation)

    @property
    def is_behind(self) -> bool:
        return bool(self._grown)

    async def confirm(self, pairs: Sequence[tuple[Pod, Allocation]]) -> bool:
        """Return whether pods may be ungated with their grants, even if the cache has yet to show a gap."""
        if not any(pod.claims or GPU in pod.resources for pod, _ in pairs):
            return True
        self._must_read_sharers |= bool(self._sharers or self.holders.dependents)
        await self.catch_up()
        return all(self.gaps.is_valid(grant) for _, grant in pairs)

    def admit(self, pod: Pod, allocation_id: int) -> bool:
        """Note that a pod is about to be ungated. Return False if the payer that it relies on has left."""
        if not pod.charge.relies_on_payer:
            return True
        current = self._view.pods.items.get(pod.key)
        if current is None or current.charge.resources[GPU] > pod.charge.resources[GPU]:
            return False
        self._joining[pod.key] = allocation_id
        return True

    def _on_pod(self, key: str, old: Pod | None, new: Pod | None) -> None:
        if not (old and new and old.version == new.version):
            self._joining.pop(key, None)
        if self.holders.remove_dependent(key):
            self._grown.add(key)
        if old and old.claims:
            self.holders.drop_obsolete(old)
        if old and self._sharers.get(old.allocation_id) == old:
            del self._sharers[old.allocation_id]
        is_admitted = new and (new.allocation_id or key in self._joining)
        if not (new and new.claims and is_admitted) or new.has_succeeded:
            return
        if new.allocation_id and shared_claims(new) and not self._view.claims.has_lapsed(new):
            self._sharers.setdefault(new.allocation_id, new)
        before = old.charge.resources[GPU] if old and old.allocation_id else 0
        if new.charge.resources[GPU] > before:
            self._grown.add(key)

    def _on_allocation(self, allocation: Allocation) -> None:
        if self._view.allocations.get(allocation.id):
            return
        for key, dependent in self.holders.dependents.items():
            if allocation.id == dependent.pod.allocation_id:
                self._grown.add(key)  # Its supplement must end too.
        if GPU in allocation.resources or allocation.id in self._sharers:
            self._on_ended(allocation.id)
            for pod in self.holders.unpaid:
                if competes(allocation, pod):
                    self._grown.add(pod.key)  # The allocation may have been in its way.

    def _on_ended(self, allocation_id: int) -> None:
        pod = self._sharers.pop(allocation_id, None)
        if pod and not self.holders.other_ids(pod):
            # Record it as the holder, in case it ended before the controller's start.
            self.holders.mark_paid(pod)
        if claims := self.holders.mark_ended(allocation_id):
            self.gaps.claims_by_holder[allocation_id] = claims
            self._grown.update(self.holders.dependents)
        if pod:
            self._view.claims.mark_lapsed(pod)
            self._grown.add(pod.key)  # No holder may go on keeping GPUs for it.

    def retry_if_due(self, pod: Pod) -> None:
        """Have the next `catch_up` try again to charge a pod whose GPUs no allocation holds."""
        dependent = self.holders.dependents.get(pod.key)
        if dependent and dependent.is_unpaid and monotonic() >= dependent.tried_at + _RETRY_SECONDS:
            self._grown.add(pod.key)

    @property
    def _has_changes(self) -> bool:
        return bool(self._grown or self.gaps.is_any_open or self.gaps.has_grants_to_void)

    async def catch_up(self) -> None:
        """Return once every growth that the pod cache shows has been charged or refused, and no gap is open."""
        if self._has_changes or self._must_read_sharers or self._lock.locked():
            async with self.paused():
                pass

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Catch up, and charge no further growth during the block."""
        async with self._lock:
            if self._must_read_sharers or self.gaps.claims_by_holder:
                await self._read_sharers()
            while self._has_changes:
                if self._grown:
                    await self._charge_grown()
                elif self.gaps.is_any_open:
                    await self._close_gaps()
                else:
                    await self.gaps.void_grants()
            yield

    async def _read_sharers(self) -> None:
        self._must_read_sharers = False  # One read serves all callers that already wait.
        ids = list(self._sharers.keys() | self._view.allocations.retained.keys())
        try:
            allocations = await self._view.allocations.read_many(ids)
        except Exception:
            self._must_read_sharers = True
            raise
        for allocation_id, allocation in zip(ids, allocations, strict=True):
            if allocation is None:
                self._on_ended(allocation_id)

    async def _close_gaps(self) -> None:
        joining = (self._view.pods.items[key] for key in self._joining)
        shared = map(shared_claims, [*self._sharers.values(), *joining])
        await self.gaps.close(set().union(*shared, *map(gpu_claims, self.holders.unpaid)))
        self._grown.update(self.holders.dependents)  # They may now exceed their quotas.

    async def _retry(self, pods: Sequence[Pod]) -> None:
        """Charge some pods again, and any others that have become due."""
        self._grown.update(pod.key for pod in pods)
        await self._charge_grown()

    async def _charge_grown(self) -> None:
        keys = list(self._grown)
        self._grown.clear()
        try:
            await for_each(keys, self._charge)
        except Exception:
            self._grown.update(keys)
            raise

    async def _charge(self, key: str) -> None:
        """Give a pod's allocation the GPUs that it lacks, or else have other allocations hold those."""
        view = self._view
        self.holders.remove_dependent(key)
        cached = view.pods.items.get(key)
        if cached is None or cached.has_succeeded:
            return
        pod = replace(cached, allocation_id=cached.allocation_id or self._joining.get(key, 0))
        # The cache may not show yet that the allocation has just shrunk.
        allocation = await view.allocations.look_up(pod.allocation_id)
        if not pod.owns(allocation) or allocation.state == Allocation.STATE_ENDED:
            return
        missing = pod.resources.get(GPU, 0) - allocation.resources.get(GPU, 0)
        refusal = await self._enlarge(pod, allocation, missing) if missing > 0 else ""
        if not refusal:
            self.holders.mark_paid(pod)
            return
        refusal = await self._hold_elsewhere(pod, allocation, missing, refusal)
        self.holders.add_dependent(Dependent(pod, missing, refusal))
        if view.pods.items.get(key) != cached:  # It changed or left meanwhile.
            self._grown.add(key)

    async def _enlarge(self, pod: Pod, allocation: Allocation, missing: int) -> str:
        """Charge an allocation for its pod's GPUs. Return the reason if raftalloc refuses, or else ""."""
        view = self._view
        self.holders.find_running(pod)
        if self.gaps.is_starting:
            self.holders.adopt_draws(pod)
        holders = await self._read_holders(pod)
        if any(each.reservation_id for each in holders + await self.gaps.read_lost_holders(pod)):
            # The reservation would keep its quota, so the GPUs would need quota twice.
            return "the GPUs of one of its claims were drawn from a reservation"
        is_held = self.holders.count_held(pod, holders) >= missing
        may_exceed_quota = is_held or await self.gaps.may_exceed_quota(pod)
        try:
            if pod.node:
                await self._update_node(pod.node)  # The GPUs may have been subtracted from it.
            if may_exceed_quota and not (allocation.reservation_id or view.pins_pods):
                await rebind(view, allocation, pod.node or allocation.node_id, pod.node_resources)
            else:
                await resize(view, allocation, {**allocation.resources, GPU: pod.resources[GPU]})
        except (Forbidden, InvalidRequest, Rejected) as error:
            return str(error)
        await self._read_holders(pod)  # One may have ended meanwhile, which opens a gap.
        return ""

    async def _hold_elsewhere(
        self, pod: Pod, allocation: Allocation, missing: int, refusal: str
    ) -> str:
        """Give a supplement the missing GPUs that no other allocation holds.

        Returns:
            Why some of them remain unpaid, or "". `refusal` is why the pod's allocation lacks them.
        """
        view = self._view
        holders = await self._read_holders(pod)
        may_exceed_quota = await self.gaps.may_exceed_quota(pod)
        current = view.pods.items.get(pod.key)
        if current is None or current.charge != pod.charge:
            return refusal  # Its holders may be another payer's now. `_charge` runs again.
        others = [each for each in holders if each.agent_id != pod.supplement_agent]
        needed = missing - self.holders.count_held(pod, others)
        if needed <= 0:
            return ""
        if view.pins_pods:
            return refusal  # A supplement needs rules version 3.
        node = pod.node or allocation.node_id
        try:
            supplement = await claim_supplements.get_or_request(
                view, pod, node, needed, may_exceed_quota=may_exceed_quota
            )
            self.holders.mark_supplemented(pod, supplement.id)
            await claim_supplements.move_and_resize(
                view,
                supplement,
                node,
                needed,
                holder_ids={each.id for each in others},
                may_exceed_quota=may_exceed_quota,
            )
        except (Forbidden, InvalidRequest, Rejected) as error:
            return str(error)
        return ""

    async def _read_holders(self, pod: Pod) -> list[Allocation]:
        """Return the other allocations that hold a payer's claims, and note any that has ended."""
        holders = []
        for holder_id in self.holders.other_ids(pod):
            holder = await self._view.allocations.look_up(holder_id)
            if holder.id and holder.state != Allocation.STATE_ENDED:
                holders.append(holder)
            else:
                self._on_ended(holder_id)
        return holders

    async def trim(self, allocation: Allocation) -> None:
        """Shrink a holder that no pod owns to the GPUs that it retains, and keep it on their node."""
        pod = self._view.allocations.retained.get(allocation.id)
        is_unplaced = allocation.node_id == UNPLACED
        if pod and pod.node not in ("", allocation.node_id) and not self._view.pins_pods:
            with suppress(Forbidden, InvalidRequest, Rejected):
                await rebind(self._view, allocation, pod.node)
                is_unplaced = False
        # A draw must keep some of a reserved kind, so no kind of the node is dropped.
        amounts = {kind: 1 for kind in allocation.resources if not is_provided(kind)}
        amounts[GPU] = self.holders.retained_gpus(allocation)
        if amounts[GPU] and amounts != dict(allocation.resources):
            with suppress(Forbidden, InvalidRequest, Rejected):  # It then keeps its size.
                if is_unplaced and not allocation.reservation_id:
                    await rebind(self._view, allocation, UNPLACED, amounts)
                else:
                    await resize(self._view, allocation, amounts)
