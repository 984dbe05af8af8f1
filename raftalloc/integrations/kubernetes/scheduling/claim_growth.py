"""Charge admitted pods for further claimed GPUs before other work can be granted those.

A pod's charge grows when it takes over a shared claim, when an unknown class turns out to give GPUs, and
when it was started by a controller that did not count claims.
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

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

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
        self._lock = asyncio.Lock()
        view.pods.subscribe(self._on_pod)

    @property
    def is_behind(self) -> bool:
        return bool(self._grown)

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
        is_admitted = new and (new.allocation_id or key in self._joining)
        if not (new and new.claims and is_admitted) or new.has_succeeded:
            return
        before = old.charge.resources[GPU] if old and old.allocation_id else 0
        if new.charge.resources[GPU] > before:
            self._grown.add(key)

    async def catch_up(self) -> None:
        """Return once every growth that the pod cache shows has been charged or refused."""
        if self._grown or self._lock.locked():
            async with self.paused():
                pass

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Catch up, and charge no further growth during the block."""
        async with self._lock:
            while keys := list(self._grown):
                self._grown.clear()
                try:
                    await for_each(keys, self._charge)
                except Exception:
                    self._grown.update(keys)
                    raise
            yield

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
            await rebind(view, allocation, pod.node or allocation.node_id, pod.node_resources)
