"""Charge claimed GPUs to allocations that draw from a reservation.

raftalloc does not enlarge a draw beyond a quota, and grants freed GPUs to pending requests at once. So before
a namespace starts more GPU work, its unstarted GPU requests make way for the draw, and are then submitted again.
They do so once for each growth, so a draw that can never grow holds up nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1.allocator_pb2 import ResizeRequest
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.rejections import NOT_RESIZABLE
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


class ShortDraws:
    """The draws that have fewer GPUs than the claims of their pods."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._pods: dict[int, Pod] = {}
        """By allocation ID."""
        self._confirmed_ids: set[int] = set()
        """The grants with which pods have been ungated, or are about to be."""
        self._revoked_ids: dict[str, set[int]] = {}
        """The grants that last made way, by namespace. A reconciliation may still have a copy."""

    def add(self, pod: Pod) -> None:
        self._pods[pod.allocation_id] = pod

    def mark_confirmed(self, grants: Iterable[Allocation]) -> None:
        self._confirmed_ids.update(grant.id for grant in grants)

    def forget(self, allocation_id: int) -> None:
        self._pods.pop(allocation_id, None)
        self._confirmed_ids.discard(allocation_id)

    def is_revoked(self, grant: Allocation) -> bool:
        return grant.id in self._revoked_ids.get(grant.agent_type, ())

    def of(self, namespace: str) -> list[Pod]:
        return [pod for pod in self._pods.values() if pod.namespace == namespace]

    async def enlarge(self, namespace: str) -> None:
        """Enlarge a namespace's draws. No grant may be confirmed meanwhile."""
        pods = self.of(namespace)
        if blocked := [pod for pod in pods if await self._is_blocked_after_resize(pod)]:
            await self._make_way(namespace)
            for pod in blocked:
                await self._is_blocked_after_resize(pod)  # The supervisor retries, and reports.
        for pod in pods:
            self._pods.pop(pod.allocation_id, None)

    async def _is_blocked_after_resize(self, pod: Pod) -> bool:
        """Try to charge a pod's current GPUs, and return whether other work may be in the way."""
        current = self._view.pods.items.get(pod.key)
        wanted = current.resources.get(GPU, 0) if current else 0
        draw = await self._view.allocations.look_up(pod.allocation_id)
        if draw.state != Allocation.STATE_LIVE or draw.resources.get(GPU, 0) >= wanted:
            return False
        request = ResizeRequest(
            allocation_id=draw.id,
            fencing_token=draw.fencing_token,
            agent_id=draw.agent_id,
            resources={**draw.resources, GPU: wanted},
        )
        try:
            await self._view.client.allocator.resize(request)
        except (Forbidden, InvalidRequest, Rejected) as error:
            return isinstance(error, Rejected) and error.code != NOT_RESIZABLE
        return False

    async def _make_way(self, namespace: str) -> None:
        """End the pending requests first, since they would get what the unused grants free."""
        pending = [each for each in await self._read_unstarted(namespace) if not each.fencing_token]
        await for_each(pending, self._end)
        grants = [each for each in await self._read_unstarted(namespace) if each.fencing_token]
        self._revoked_ids[namespace] = {each.id for each in grants}
        await for_each(grants, self._end)

    async def _end(self, allocation: Allocation) -> None:
        await self._view.allocations.end(allocation)

    async def _read_unstarted(self, namespace: str) -> list[Allocation]:
        """Read a namespace's GPU requests and grants, except for gangs that have started in part."""
        own = [each for each in await self._view.allocations.read() if each.agent_type == namespace]
        named = self._view.occupancy.pods_by_allocation
        started = {
            each.request_id for each in own if each.id in named or each.id in self._confirmed_ids
        }
        return [each for each in own if GPU in each.resources and each.request_id not in started]
