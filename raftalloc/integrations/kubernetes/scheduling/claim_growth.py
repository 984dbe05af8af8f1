"""Charge admitted pods for further claimed GPUs before other work can be granted those.

A pod's charge grows when it takes over a shared claim, when an unknown class turns out to give GPUs, and
when it was started by a controller that did not count claims.

A duration or an operator can end a payer's allocation without the controller. That opens a *gap*, in which
raftalloc can grant the claim's GPUs again. So GPU grants from a gap are *void*: no pod is ungated with
them, and raftalloc decides again after the takeover. The time before the controller's start counts as a gap.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.placement.node_assignments import rebind
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.scheduling.claim_draws import ShortDraws

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


class ClaimGrowth:
    """Enlarges allocations, even beyond a quota. `update_node` registers a node's current capacity."""

    def __init__(self, view: View, update_node: Callable[[str], Awaitable[None]]) -> None:
        self._view = view
        self._update_node = update_node
        self._grown: set[str] = set()
        """The keys of the pods that may have more GPUs than their allocations."""
        self._joining: dict[str, int] = {}
        """The allocation ID of each pod that relies on a payer and is being ungated, by key."""
        self._sharers: dict[int, Pod] = {}
        """The pods that pay or could pay for the GPUs of a named claim, by allocation ID."""
        self._lapsed_payers: list[Pod] = []
        """The payers whose gaps are still open."""
        self._void_ids: set[int] = set()
        self._short_draws = ShortDraws(view)
        self._is_starting = True
        self._must_read_sharers = True
        self._lock = asyncio.Lock()
        view.pods.subscribe(self._on_pod)
        view.allocations.subscribe(self._on_allocation)

    @property
    def is_behind(self) -> bool:
        return bool(self._grown)

    def is_valid(self, grant: Allocation) -> bool:
        return not (grant.id in self._void_ids or self._short_draws.is_revoked(grant))

    async def confirm(self, pairs: Sequence[tuple[Pod, Allocation]]) -> bool:
        """Return whether pods may be ungated with their grants, even if the cache has yet to show a gap."""
        if not any(pod.claims or GPU in pod.resources for pod, _ in pairs):
            return True
        self._must_read_sharers |= bool(self._sharers)
        await self.catch_up()
        grants = [grant for _, grant in pairs]
        namespace = pairs[0][0].namespace
        if any(GPU in grant.resources for grant in grants) and self._short_draws.of(namespace):
            async with self.paused():
                await self._short_draws.enlarge(namespace)
        if not all(map(self.is_valid, grants)):
            return False
        self._short_draws.mark_confirmed(grants)
        return True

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
        if old and self._sharers.get(old.allocation_id) == old:
            del self._sharers[old.allocation_id]
        is_admitted = new and (new.allocation_id or key in self._joining)
        if not (new and new.claims and is_admitted) or new.has_succeeded:
            return
        if new.allocation_id and _shared_claims(new) and not self._view.claims.has_lapsed(new):
            self._sharers.setdefault(new.allocation_id, new)
        before = old.charge.resources[GPU] if old and old.allocation_id else 0
        if new.charge.resources[GPU] > before:
            self._grown.add(key)

    def _on_allocation(self, allocation: Allocation) -> None:
        if self._view.allocations.get(allocation.id) is None:
            self._short_draws.forget(allocation.id)
            self._on_ended(allocation.id)

    def _on_ended(self, allocation_id: int) -> None:
        if pod := self._sharers.pop(allocation_id, None):
            if pod.charge.resources[GPU]:
                self._lapsed_payers.append(pod)
            self._view.claims.mark_lapsed(pod)

    @property
    def _has_work(self) -> bool:
        has_gap = self._is_starting or self._lapsed_payers
        return bool(has_gap or self._grown or self._must_read_sharers)

    async def catch_up(self) -> None:
        """Return once every growth that the pod cache shows has been charged or refused, and no gap is open."""
        if self._has_work or self._lock.locked():
            async with self.paused():
                pass

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Catch up, and charge no further growth during the block."""
        async with self._lock:
            if self._must_read_sharers or self._lapsed_payers:
                await self._read_sharers()
            while self._grown or self._lapsed_payers or self._is_starting:
                await (self._charge_grown() if self._grown else self._close_gaps())
            yield

    async def _read_sharers(self) -> None:
        self._must_read_sharers = False  # One read serves all callers that already wait.
        ids = list(self._sharers)
        try:
            allocations = await self._view.allocations.read_many(ids)
        except Exception:
            self._must_read_sharers = True
            raise
        for allocation_id, allocation in zip(ids, allocations, strict=True):
            if allocation is None:
                self._on_ended(allocation_id)

    async def _close_gaps(self) -> None:
        """Void the grants since the end of each payer whose claim another pod has taken over."""
        view = self._view
        payers = list(self._lapsed_payers)
        users = [*self._sharers.values(), *(view.pods.items[key] for key in self._joining)]
        used = {claim for pod in users for claim in _shared_claims(pod)}
        starts_ms = [0] if self._is_starting and self._sharers else []
        for payer in payers:
            if used & _shared_claims(payer):
                ended = await view.allocations.look_up(payer.allocation_id)
                starts_ms.append(ended.ended_ms)
        if starts_ms:
            await self._void_since(min(starts_ms))
        del self._lapsed_payers[: len(payers)]
        self._is_starting = False

    async def _void_since(self, start_ms: int) -> None:
        grants = [each for each in await self._view.allocations.read() if each.fencing_token]
        # A gang with an ungated member was confirmed as a whole, and must not start in part.
        named = self._view.occupancy.pods_by_allocation
        started = {each.request_id for each in grants if each.id in named}
        self._void_ids = {
            each.id
            for each in grants
            if GPU in each.resources and each.request_id not in started
            if each.granted_ms >= start_ms or not self.is_valid(each)
        }

    async def _charge_grown(self) -> None:
        keys = list(self._grown)
        self._grown.clear()
        try:
            await for_each(keys, self._charge)
        except Exception:
            self._grown.update(keys)
            raise

    async def _charge(self, key: str) -> None:
        view = self._view
        pod = view.pods.items.get(key)
        if pod is None or view.pins_pods:
            return
        pod = replace(pod, allocation_id=pod.allocation_id or self._joining.get(key, 0))
        with suppress(Forbidden, InvalidRequest, Rejected):  # The supervisor retries, and reports.
            # The cache may not show yet that the allocation has just shrunk.
            allocation = await view.allocations.look_up(pod.allocation_id)
            is_short = allocation.resources.get(GPU, 0) < pod.resources.get(GPU, 0)
            if not (is_short and pod.owns(allocation)):
                return
            if pod.node:
                await self._update_node(pod.node)  # The GPUs may have been subtracted from it.
            if allocation.reservation_id:
                self._short_draws.add(pod)
            else:
                await rebind(view, allocation, pod.node or allocation.node_id, pod.node_resources)


def _shared_claims(pod: Pod) -> set[str]:
    """Return the keys of a pod's named claims, unless it claims no GPU."""
    if not (pod.charge.resources[GPU] or pod.charge.relies_on_payer):
        return set()
    return {reference.claim for reference in pod.claims if not reference.template}
