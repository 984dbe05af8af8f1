"""Take back the GPU grants that were made while a shared claim had no holder.

A duration, a preemption or an operator can end a holder without the controller. That opens a *gap*, in which
raftalloc can grant the claim's GPUs again. So GPU grants from a gap are *void*: no pod is ungated with them,
and raftalloc decides again after the takeover. The time before the controller's start counts as a gap.
If that takeover is refused even without them, the pod uses GPUs without a grant, and the supervisor evicts it.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.scheduling.claim_holders import shared_claims

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.claim_holders import ClaimHolders

_REVOKED_MAX: Final = 10_000


class ClaimGaps:
    """Tracks the open gaps and the void grants. `retry` repeats the takeovers of some pods, and makes any that are due.

    Attributes:
        claims_by_holder: The claims of each open gap, by the ID of the allocation whose end opened it.
    """

    def __init__(
        self, view: View, holders: ClaimHolders, retry: Callable[[Sequence[Pod]], Awaitable[None]]
    ) -> None:
        self.claims_by_holder: dict[int, set[str]] = {}
        self._view = view
        self._holders = holders
        self._retry = retry
        self._void_ids: set[int] = set()
        self._revoked_ids: deque[int] = deque(maxlen=_REVOKED_MAX)
        """The latest void grants that were ended here. A reconciliation may still have a copy."""
        self._is_starting = True

    @property
    def is_any_open(self) -> bool:
        return self._is_starting or bool(self.claims_by_holder)

    def is_valid(self, grant: Allocation) -> bool:
        return not (grant.id in self._void_ids or grant.id in self._revoked_ids)

    async def close(self, used_claims: set[str]) -> None:
        """Void the grants since the end of each holder whose claim is still in use."""
        gaps = dict(self.claims_by_holder)
        starts_ms = [0] if self._is_starting and used_claims else []
        for allocation_id, claims in gaps.items():
            if used_claims & claims:
                ended = await self._view.allocations.look_up(allocation_id)
                starts_ms.append(ended.ended_ms)
        if starts_ms:
            claims = used_claims if self._is_starting else set().union(*gaps.values())
            await self._void_and_retry(claims, min(starts_ms))
        for allocation_id in gaps:
            del self.claims_by_holder[allocation_id]
        self._is_starting = False

    async def _void_and_retry(self, claims: set[str], start_ms: int) -> None:
        """Void the grants of a gap, and end those that are in the way of a takeover of its claims.

        The next pending request gets what a grant frees, and its whole backlog may do so in turn. So each
        further round cancels the backlogs of the namespaces that got the GPUs. No agent submits meanwhile.
        """
        if not await self._end_rivals(claims, start_ms, with_backlogs=False):
            return
        cancelled: set[str] = set()
        while True:
            namespaces = await self._end_rivals(claims, start_ms, with_backlogs=True)
            if namespaces <= cancelled:
                break
            cancelled |= namespaces
        self._void_since(start_ms, await self._view.allocations.read())

    async def _end_rivals(
        self, claims: set[str], start_ms: int, *, with_backlogs: bool
    ) -> set[str]:
        """End the void grants that compete with a refused takeover, retry it, and return their namespaces."""
        allocations = await self._view.allocations.read()
        void = self._void_since(start_ms, allocations)
        unpaid = [pod for pod in self._holders.unpaid if claims & shared_claims(pod)]
        rivals = [each for each in void if any(competes(each, pod) for pod in unpaid)]
        namespaces = {each.agent_type for each in rivals}
        self._revoked_ids.extend(each.id for each in rivals)
        if with_backlogs:
            pending = filter(_awaits_gpus_or_is_gang, allocations)
            backlogs = [each for each in pending if each.agent_type in namespaces]
            await for_each(backlogs, self._end)
        await for_each(rivals, self._end)
        await self._retry(unpaid if rivals else ())
        return namespaces

    async def _end(self, allocation: Allocation) -> None:
        await self._view.allocations.end(allocation)

    def _void_since(self, start_ms: int, allocations: Sequence[Allocation]) -> list[Allocation]:
        """Record and return the void grants."""
        grants = [each for each in allocations if each.fencing_token]
        # A gang with an ungated member was confirmed as a whole, and must not start in part.
        named = self._view.occupancy.pods_by_allocation
        # A single pod may have lost the annotation that names its allocation.
        ungated = {pod.agent for pod in self._view.pods.items.values() if not pod.gated}
        started = {
            each.request_id
            for each in grants
            if each.id in named or (each.agent_id in ungated and not each.replaces_id)
        }
        void = [
            each
            for each in grants
            if GPU in each.resources and each.request_id not in started
            if each.granted_ms >= start_ms or not self.is_valid(each)
            if each.id not in self._view.allocations.retained
        ]
        self._void_ids = {each.id for each in void}
        return void


def competes(allocation: Allocation, pod: Pod) -> bool:
    """Return whether an allocation uses the same quota or node as a pod."""
    return allocation.agent_type == pod.namespace or allocation.node_id == pod.node


def _awaits_gpus_or_is_gang(allocation: Allocation) -> bool:
    """Return whether a pending request may want GPUs. A gang lists only the amounts of its first role."""
    is_pending = allocation.state == Allocation.STATE_WAITING
    return is_pending and (GPU in allocation.resources or allocation.waiting_count > 1)
