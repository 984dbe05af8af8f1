"""Take back the GPUs of a ResourceClaim whose allocation ended while pods were still using them.

A duration, a preemption or an operator can end that allocation without the controller. raftalloc then sees
free GPUs and can grant them again. So no pod is ungated with a GPU grant that was made since that end. Such
grants are released, and raftalloc decides again once the claim is charged. Their pods and Jobs join the queue
as new requests, and a migration that received one is cancelled. Grants that pods already use are left alone.

A controller that has just started cannot know what ended before. If a shared claim is in use, or a pod is
charged for too few GPUs, it treats every unused GPU grant in this way.

Recovery has two steps, because the GPUs may have gone back to a reservation, which keeps its quota when a draw
ends. To charge them beyond the quota at once would let the namespace use them twice.

1. `recover_reserved_gpus` ends the new draws from reservations that are in the way, so that the claim's pod can
   draw the GPUs again. Until then, a pod whose GPUs may be reserved is charged only within its quota.
2. `recover_other_gpus` ends any other new grants that are in the way. By now the pod may exceed its quota,
   even for reserved GPUs that cannot be drawn, as on a cordoned node. That excess counts
   as drawn (see the core's `draws.overruns`), so the namespace cannot draw it again.
"""

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.scheduling.claims.ledger import gpu_claims

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.claims.ledger import ClaimLedger

_REVOKED_MAX: Final = 10_000


class _UncoveredClaims(NamedTuple):
    """Claims whose GPUs were in no allocation from `since_ms` on. A time of 0 means that it is unknown."""

    claims: set[str]
    since_ms: int


class ClaimRecovery:
    """Tracks the claims that have lost their allocations, and the grants that must not be used as a result.

    `charge_again` tries again to charge some pods, and any others that are due.

    Attributes:
        claims_by_ended_id: The claims that await step 1, by the ID of the allocation that had their GPUs.
        is_starting: Whether step 1 has yet to run for the time before the controller's start.
    """

    def __init__(
        self,
        view: View,
        ledger: ClaimLedger,
        charge_again: Callable[[Sequence[Pod]], Awaitable[None]],
    ) -> None:
        self.claims_by_ended_id: dict[int, set[str]] = {}
        self._view = view
        self._ledger = ledger
        self._charge_again = charge_again
        self._awaiting_second_step: list[_UncoveredClaims] = []
        self._unusable_ids: set[int] = set()
        """The grants that may have a claim's GPUs. The scheduler releases them instead of ungating their pods."""
        self._revoked_ids: deque[int] = deque(maxlen=_REVOKED_MAX)
        """The latest grants that were ended here. A reconciliation may still have a copy."""
        self.is_starting = True

    @property
    def must_recover_reserved_gpus(self) -> bool:
        return self.is_starting or bool(self.claims_by_ended_id)

    @property
    def must_recover_other_gpus(self) -> bool:
        return bool(self._awaiting_second_step)

    def is_usable(self, grant: Allocation) -> bool:
        """Return whether a pod may be ungated with a grant."""
        return not (grant.id in self._unusable_ids or grant.id in self._revoked_ids)

    async def read_ended_allocations(self, pod: Pod) -> list[Allocation]:
        """Return the ended allocations that had the GPUs of a pod's claims, as far as they are known."""
        claims = gpu_claims(pod)
        ids = [ended_id for ended_id, lost in self.claims_by_ended_id.items() if lost & claims]
        ended = [await self._view.allocations.look_up(allocation_id) for allocation_id in ids]
        return [each for each in ended if GPU in each.resources]

    async def may_exceed_quota(self, pod: Pod) -> bool:
        """Return False while the GPUs that a pod lacks may have gone back to a reservation."""
        ended = await self.read_ended_allocations(pod)
        is_unreserved = bool(ended) and not any(each.reservation_id for each in ended)
        return is_unreserved or not self.must_recover_reserved_gpus

    async def recover_reserved_gpus(self, used_claims: set[str]) -> None:
        """Step 1: take reserved GPUs back for the claims that have lost an allocation and are still in use."""
        claims_by_ended_id = dict(self.claims_by_ended_id)
        uncovered = [_UncoveredClaims(used_claims, 0)] if self.is_starting and used_claims else []
        for allocation_id, claims in claims_by_ended_id.items():
            if used_claims & claims:
                ended = await self._view.allocations.look_up(allocation_id)
                uncovered.append(_UncoveredClaims(claims, ended.ended_ms))
        if uncovered:
            await self._take_gpus_back(_merge(uncovered), draws_only=True)
        self._awaiting_second_step += uncovered
        for allocation_id in claims_by_ended_id:
            del self.claims_by_ended_id[allocation_id]
        self.is_starting = False

    async def recover_other_gpus(self) -> None:
        """Step 2: take GPUs back from grants of any sort, for the claims that have been through step 1."""
        await self._take_gpus_back(_merge(self._awaiting_second_step), draws_only=False)
        self._awaiting_second_step.clear()

    async def _take_gpus_back(self, uncovered: _UncoveredClaims, *, draws_only: bool) -> None:
        """Mark the new GPU grants as unusable, and end those that keep the claims from being charged.

        Ending a grant gives its GPUs to the next pending request, and so on through a backlog. So each further
        round also cancels the pending GPU requests and gangs of the namespaces that got the GPUs, until a round
        finds no new namespace. No agent submits meanwhile.
        """
        end_competing = partial(self._end_competing_grants, uncovered, draws_only=draws_only)
        if not await end_competing(with_backlogs=False):
            return
        cancelled_namespaces: set[str] = set()
        while True:
            namespaces = await end_competing(with_backlogs=True)
            if namespaces <= cancelled_namespaces:
                break
            cancelled_namespaces |= namespaces
        self._mark_unused_grants_since(uncovered.since_ms, await self._view.allocations.read())

    async def _end_competing_grants(
        self, uncovered: _UncoveredClaims, *, draws_only: bool, with_backlogs: bool
    ) -> set[str]:
        """End the new grants that use the quota or node of the claims' pods, and charge those pods again.

        Returns:
            The namespaces of the ended grants.
        """
        allocations = await self._view.allocations.read()
        unused = self._mark_unused_grants_since(uncovered.since_ms, allocations)
        candidates = [each for each in unused if each.reservation_id or not draws_only]
        pods = [pod for pod in self._ledger.uncovered_pods if uncovered.claims & gpu_claims(pod)]
        competing = [each for each in candidates if any(competes(each, pod) for pod in pods)]
        namespaces = {each.agent_type for each in competing}
        self._revoked_ids.extend(each.id for each in competing)
        if with_backlogs:
            pending = filter(_awaits_gpus_or_is_gang, allocations)
            backlogs = [each for each in pending if each.agent_type in namespaces]
            await for_each(backlogs, self._end)
        await for_each(competing, self._end)
        await self._charge_again(pods if competing else ())
        return namespaces

    async def _end(self, allocation: Allocation) -> None:
        await self._view.allocations.end(allocation)

    def _mark_unused_grants_since(
        self, since_ms: int, allocations: Sequence[Allocation]
    ) -> list[Allocation]:
        """Mark the GPU grants that were made since a time, and that no pod uses, as unusable.

        Returns:
            Those grants, and the unused ones that were unusable already.
        """
        grants = [each for each in allocations if each.fencing_token]
        ids_named_by_pods = self._view.occupancy.pods_by_allocation
        # A single pod may have lost the annotation that names its allocation.
        ungated_agents = {pod.agent for pod in self._view.pods.items.values() if not pod.gated}
        # A gang with an ungated member was confirmed as a whole, and must not start in part.
        started_request_ids = {
            each.request_id
            for each in grants
            if each.id in ids_named_by_pods
            or (each.agent_id in ungated_agents and not each.replaces_id)
        }
        unused = [
            each
            for each in grants
            if GPU in each.resources and each.request_id not in started_request_ids
            if each.granted_ms >= since_ms or not self.is_usable(each)
            if each.id not in self._view.allocations.retained
        ]
        self._unusable_ids = {each.id for each in unused}
        return unused


def _merge(uncovered: Sequence[_UncoveredClaims]) -> _UncoveredClaims:
    claims = set().union(*(each.claims for each in uncovered))
    return _UncoveredClaims(claims, min(each.since_ms for each in uncovered))


def competes(allocation: Allocation, pod: Pod) -> bool:
    """Return whether an allocation uses the same quota or node as a pod."""
    return allocation.agent_type == pod.namespace or allocation.node_id == pod.node


def _awaits_gpus_or_is_gang(allocation: Allocation) -> bool:
    """Return whether a pending request may want GPUs. A gang lists only the amounts of its first role."""
    is_pending = allocation.state == Allocation.STATE_WAITING
    return is_pending and (GPU in allocation.resources or allocation.waiting_count > 1)
