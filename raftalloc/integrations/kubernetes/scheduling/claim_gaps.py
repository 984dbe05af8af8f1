"""Take back the GPU grants that were made while a claim had no holder.

A duration, a preemption or an operator can end a holder without the controller. That opens a *gap*, in which
raftalloc can grant the claim's GPUs again. So GPU grants from a gap are *void*: no pod is ungated with them,
and raftalloc decides again once the claim is charged. The time before the controller's start counts as a gap.

The GPUs may have gone back to a reservation, which keeps its quota when a grant ends. To charge them beyond
the quota would then let the namespace use them twice. So a gap is dealt with in two steps:

1. `close` ends the void draws from reservations, while such claims are charged only within their quotas.
2. `void_grants` ends any other void grants that are in the way, once claims may exceed their quotas.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.scheduling.claim_holders import gpu_claims

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.claim_holders import ClaimHolders

_REVOKED_MAX: Final = 10_000


class _Gap(NamedTuple):
    claims: set[str]
    start_ms: int


class ClaimGaps:
    """Tracks the open gaps and the void grants. `retry` charges some pods again, and any that are due.

    Attributes:
        claims_by_holder: The claims of each open gap, by the ID of the allocation whose end opened it.
        is_starting: Whether the gap before the controller's start is still open.
    """

    def __init__(
        self, view: View, holders: ClaimHolders, retry: Callable[[Sequence[Pod]], Awaitable[None]]
    ) -> None:
        self.claims_by_holder: dict[int, set[str]] = {}
        self._view = view
        self._holders = holders
        self._retry = retry
        self._closed: list[_Gap] = []
        """The gaps whose grants have yet to be voided."""
        self._void_ids: set[int] = set()
        self._revoked_ids: deque[int] = deque(maxlen=_REVOKED_MAX)
        """The latest void grants that were ended here. A reconciliation may still have a copy."""
        self.is_starting = True

    @property
    def is_any_open(self) -> bool:
        return self.is_starting or bool(self.claims_by_holder)

    @property
    def has_grants_to_void(self) -> bool:
        return bool(self._closed)

    def is_valid(self, grant: Allocation) -> bool:
        return not (grant.id in self._void_ids or grant.id in self._revoked_ids)

    async def read_lost_holders(self, pod: Pod) -> list[Allocation]:
        """Return the allocations whose ends opened the gaps of a pod's claims, as far as they are known."""
        claims = gpu_claims(pod)
        ids = [key for key, held in self.claims_by_holder.items() if held & claims]
        ended = [await self._view.allocations.look_up(allocation_id) for allocation_id in ids]
        return [each for each in ended if GPU in each.resources]

    async def may_exceed_quota(self, pod: Pod) -> bool:
        """Return False while the GPUs that a pod lacks may have gone back to a reservation."""
        lost = await self.read_lost_holders(pod)
        is_unreserved = bool(lost) and not any(each.reservation_id for each in lost)
        return is_unreserved or not self.is_any_open

    async def close(self, used_claims: set[str]) -> None:
        """Close the open gaps, and take reserved GPUs back for the claims that are still in use."""
        claims_by_holder = dict(self.claims_by_holder)
        gaps = [_Gap(used_claims, 0)] if self.is_starting and used_claims else []
        for allocation_id, claims in claims_by_holder.items():
            if used_claims & claims:
                ended = await self._view.allocations.look_up(allocation_id)
                gaps.append(_Gap(claims, ended.ended_ms))
        if gaps:
            await self._make_room(_merge(gaps), draws_only=True)
        self._closed += gaps
        for allocation_id in claims_by_holder:
            del self.claims_by_holder[allocation_id]
        self.is_starting = False

    async def void_grants(self) -> None:
        """Void the grants since the start of the closed gaps."""
        await self._make_room(_merge(self._closed), draws_only=False)
        self._closed.clear()

    async def _make_room(self, gap: _Gap, *, draws_only: bool) -> None:
        """Void the grants of a gap, and end those that keep its claims from being charged.

        The next pending request gets what a grant frees, and its whole backlog may do so in turn. So each
        further round cancels the backlogs of the namespaces that got the GPUs. No agent submits meanwhile.
        """
        end_rivals = partial(self._end_rivals, gap, draws_only=draws_only)
        if not await end_rivals(with_backlogs=False):
            return
        cancelled: set[str] = set()
        while True:
            namespaces = await end_rivals(with_backlogs=True)
            if namespaces <= cancelled:
                break
            cancelled |= namespaces
        self._void_since(gap.start_ms, await self._view.allocations.read())

    async def _end_rivals(self, gap: _Gap, *, draws_only: bool, with_backlogs: bool) -> set[str]:
        """End the void grants that compete with unpaid pods, retry those, and return the grants' namespaces."""
        allocations = await self._view.allocations.read()
        void = self._void_since(gap.start_ms, allocations)
        candidates = [each for each in void if each.reservation_id or not draws_only]
        unpaid = [pod for pod in self._holders.unpaid if gap.claims & gpu_claims(pod)]
        rivals = [each for each in candidates if any(competes(each, pod) for pod in unpaid)]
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


def _merge(gaps: Sequence[_Gap]) -> _Gap:
    claims = set().union(*(gap.claims for gap in gaps))
    return _Gap(claims, min(gap.start_ms for gap in gaps))


def competes(allocation: Allocation, pod: Pod) -> bool:
    """Return whether an allocation uses the same quota or node as a pod."""
    return allocation.agent_type == pod.namespace or allocation.node_id == pod.node


def _awaits_gpus_or_is_gang(allocation: Allocation) -> bool:
    """Return whether a pending request may want GPUs. A gang lists only the amounts of its first role."""
    is_pending = allocation.state == Allocation.STATE_WAITING
    return is_pending and (GPU in allocation.resources or allocation.waiting_count > 1)
