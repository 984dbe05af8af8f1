"""Charge admitted pods for further claimed GPUs before other work can be granted those.

A pod's charge grows when it takes over a shared claim, when an unknown class turns out to give GPUs, and
when it was started by a controller that did not count claims. If raftalloc refuses a takeover, the GPUs
stay with their holder (see `claim_holders`). If that holder ends first, see `claim_gaps`.

A draw from a reservation cannot grow beyond a quota. If no allocation holds the GPUs that it lacks, a second
allocation, the *supplement*, becomes their holder.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.model.naming import supplement_agent
from raftalloc.integrations.kubernetes.model.pods import is_provided
from raftalloc.integrations.kubernetes.model.quantities import POD_SLOTS
from raftalloc.integrations.kubernetes.placement.node_assignments import rebind, resize
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.scheduling.claim_gaps import ClaimGaps, competes
from raftalloc.integrations.kubernetes.scheduling.claim_holders import ClaimHolders, shared_claims
from raftalloc.integrations.kubernetes.scheduling.recharge import build_smallest_request

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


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
        self._must_read_sharers |= bool(self._sharers)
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
        for pod in self.holders.dependents:
            if pod.allocation_id == allocation.id:
                self._grown.add(pod.key)  # Its supplement must end too.
        if not (GPU in allocation.resources or allocation.id in self._sharers):
            return
        self._on_ended(allocation.id)
        for pod in self.holders.unpaid:
            if competes(allocation, pod):
                self._grown.add(pod.key)  # The allocation may have been in its way.

    def _on_ended(self, allocation_id: int) -> None:
        pod = self._sharers.pop(allocation_id, None)
        if pod and not self.holders.previous(pod):
            # Its allocation may have ended before the controller's start.
            self.holders.mark_paid(pod)
        if claims := self.holders.mark_ended(allocation_id):
            self.gaps.claims_by_holder[allocation_id] = claims
            self._grown.update(each.key for each in self.holders.unpaid)
        if pod:
            self._view.claims.mark_lapsed(pod)
            self._grown.add(pod.key)  # No holder may go on keeping GPUs for it.

    @property
    def _has_work(self) -> bool:
        return bool(self.gaps.is_any_open or self._grown or self._must_read_sharers)

    async def catch_up(self) -> None:
        """Return once every growth that the pod cache shows has been charged or refused, and no gap is open."""
        if self._has_work or self._lock.locked():
            async with self.paused():
                pass

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Catch up, and charge no further growth during the block."""
        async with self._lock:
            if self._must_read_sharers or self.gaps.claims_by_holder:
                await self._read_sharers()
            while self._grown or self.gaps.is_any_open:
                await (self._charge_grown() if self._grown else self._close_gaps())
            yield

    async def _read_sharers(self) -> None:
        self._must_read_sharers = False  # One read serves all callers that already wait.
        ids = list(self._sharers.keys() | self.holders.retained_ids)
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
        users = [*self._sharers.values(), *joining]
        await self.gaps.close({claim for pod in users for claim in shared_claims(pod)})

    async def _retry(self, pods: Sequence[Pod]) -> None:
        """Repeat some takeovers, and make any others that have become due."""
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
        await self.holders.record()  # Before a reconciliation releases the previous holders.

    async def _charge(self, key: str) -> None:
        """Give a pod's allocation the GPUs that it lacks, or else leave those with their holder."""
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
        if missing <= 0:
            self.holders.mark_paid(pod)
            return
        await self.holders.recall(pod, allocation)
        is_enlarged = await self._enlarge(pod, allocation)
        await self._read_previous_holders(pod)  # One may have ended during the takeover.
        if is_enlarged:
            self.holders.mark_paid(pod)
            view.claims.set_unpaid(pod, is_unpaid=False)
        # The supervisor retries any other growth, and reports it.
        elif shared_claims(pod) or allocation.reservation_id:
            if allocation.reservation_id and not self.holders.previous(pod):
                await self._supplement(pod, missing)
            self.holders.add_dependent(pod, missing)
            if view.pods.items.get(key) != cached:  # It changed or left during the takeover.
                self._grown.add(key)

    async def _enlarge(self, pod: Pod, allocation: Allocation) -> bool:
        """Charge an allocation for its pod's GPUs, and return whether raftalloc accepted that."""
        view = self._view
        try:
            if pod.node:
                await self._update_node(pod.node)  # The GPUs may have been subtracted from it.
            if await self._may_exceed_quota(pod, allocation):
                await rebind(view, allocation, pod.node or allocation.node_id, pod.node_resources)
            else:
                await resize(view, allocation, {**allocation.resources, GPU: pod.resources[GPU]})
        except (Forbidden, InvalidRequest, Rejected):
            return False
        return True

    async def _supplement(self, pod: Pod, missing: int) -> None:
        """Try to charge a bound pod's missing GPUs to a new holder. A reconciliation releases an unused one."""
        view = self._view
        if view.pins_pods or not pod.node:
            return
        agent = supplement_agent(pod.namespace, pod.name, pod.uid)
        with suppress(Forbidden, InvalidRequest, Rejected):
            grants: Sequence[Allocation] = await view.allocations.read(agent)
            if not grants:
                request = build_smallest_request(view, pod, agent)
                grants = (await view.client.allocator.allocate(request)).granted.allocations
            for grant in grants:
                await rebind(view, grant, pod.node, {POD_SLOTS: 1, GPU: missing})
                self.holders.mark_supplemented(pod, grant.id)

    async def _may_exceed_quota(self, pod: Pod, allocation: Allocation) -> bool:
        """Return whether the quota that a growth takes is given back by the previous holders or void grants.

        A reservation keeps its quota when a draw ends, and no grant is void once its gap is closed.
        """
        holders = await self._read_previous_holders(pod)
        if self._view.pins_pods or any(each.reservation_id for each in (allocation, *holders)):
            return False
        ended = (each for each in holders if each.state == Allocation.STATE_ENDED)
        return all(each.id in self.gaps.claims_by_holder for each in ended)

    async def _read_previous_holders(self, pod: Pod) -> list[Allocation]:
        allocations = []
        for holder in self.holders.previous(pod):
            allocation = await self._view.allocations.look_up(holder.allocation_id)
            if allocation.state == Allocation.STATE_ENDED or not allocation.id:
                self._on_ended(holder.allocation_id)
            allocations.append(allocation)
        return allocations

    async def trim(self, allocation: Allocation) -> None:
        """Shrink a holder whose pod has ended to the GPUs that it retains."""
        # A draw must keep some of a reserved kind, so no kind of the node is dropped.
        amounts = {kind: 1 for kind in allocation.resources if not is_provided(kind)}
        amounts[GPU] = self.holders.retained_gpus(allocation)
        if amounts[GPU] and amounts != dict(allocation.resources):
            with suppress(Forbidden, InvalidRequest, Rejected):  # It then keeps its size.
                await resize(self._view, allocation, amounts)
