"""Check that all of a request's victims can leave before any is evicted.

A victim is *stuck* if a disruption budget refuses its eviction, or if it does not finish terminating.
The same goes for the other pods that use its claimed GPUs, if the preemptor needs GPUs (see `claim_victims`).
Evicting the others would then lose their work without making space for the preemptor. So the victims
are first checked together (see `disruption`), and if one is stuck, raftalloc is asked to choose others.
"""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.allocator_pb2 import ReplaceVictimsRequest
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.placement.claim_victims import (
    find_pod_to_evict,
    find_sharers,
    is_outranked_by,
    lacks_gpus,
)
from raftalloc.integrations.kubernetes.runtime.workqueue import monotonic, unix_time

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.disruption import Disruptions

OVERDUE_SECONDS: Final = 15.0
"""A terminating pod counts as stuck this long after its grace period."""
STUCK_SECONDS: Final = 60.0
"""A stuck allocation is not proposed as a victim again for this long."""
_REVIEW_SECONDS: Final = 3.0
"""The victims of one request share the result of a review for this long."""
_EXCLUDED_MAX: Final = 10_000
"""The most allocation IDs that one request excludes."""


class VictimReview:
    """Reviews sets of victims. `allocation_id in review` tests whether one was recently stuck."""

    def __init__(self, view: View, disruptions: Disruptions) -> None:
        self._view = view
        self._disruptions = disruptions
        self.refusals: dict[int, str] = {}
        """The reason why the eviction of a stuck allocation's pod would be refused, by ID."""
        self._stuck_until: dict[int, float] = {}
        """The event loop time until which each allocation counts as stuck, by ID."""
        self._reviews: dict[frozenset[int], asyncio.Task[set[int]]] = {}
        """The recent reviews, by the IDs of their victims. Each gives the IDs to evict."""

    def __contains__(self, allocation_id: object) -> bool:
        if not isinstance(allocation_id, int):
            return False
        return self._stuck_until.get(allocation_id, 0) > monotonic()

    def awaits_eviction(self, victim: Allocation) -> bool:
        """Return whether a victim has a pod that is not terminating yet."""
        occupancy = self._view.occupancy
        pods = (*occupancy.on(victim.node_id), *occupancy.unbound())
        if dependent := find_pod_to_evict(self._view, victim):
            return not dependent.is_deleting
        return any(pod.owns(victim) and not pod.is_deleting for pod in pods)

    async def should_evict(self, allocation: Allocation) -> bool:
        """Return whether to try a victim's eviction now."""
        # No other victims can be chosen for an exceeded quota or budget, where `preemptor_id` names no request.
        if allocation.preemptor_id <= 0:
            return True
        if not self._view.allocations.has_fellow_victims(allocation):
            return False  # A budget may allow each of them alone.
        cached_victims = self._view.allocations.victims(allocation.preemptor_id)
        victims = {victim.id: victim for victim in cached_victims}
        key = frozenset(victims)
        if key not in self._reviews:
            self._reviews[key] = asyncio.create_task(self._review(victims, allocation.preemptor_id))
            asyncio.get_running_loop().call_later(_REVIEW_SECONDS, self._reviews.pop, key)
        return allocation.id in await self._reviews[key]

    async def _review(self, victims: dict[int, Allocation], preemptor: int) -> set[int]:
        """Return the IDs of the victims whose eviction should be tried."""
        stuck = await self._find_stuck_victims(victims, preemptor)
        if not stuck:
            return set(victims)
        # A disruption budget usually covers all the pods of an owner, so first exclude those too.
        # A terminating pod is stuck for a reason of its own, which says nothing about its siblings.
        owners = {pod.owner for pod in stuck.values() if pod.owner and not pod.is_deleting}
        siblings = [pod for pod in self._view.pods.items.values() if pod.owner in owners]
        sibling_ids = [pod.allocation_id for pod in siblings if pod.allocation_id]
        # Any stuck victim identifies the preemption. After a replacement, nothing is evicted yet:
        # the new victims get their own review.
        stuck_victim = victims[min(stuck)]
        if siblings and await self._replace(stuck_victim, [*self._stuck_until, *sibling_ids]):
            return set()
        if await self._replace(stuck_victim, list(self._stuck_until)):
            return set()
        # There are no other victims. A request needs all of its victims, so none is evicted.
        # Any other preemptor, such as a reservation or a pool, gains from each victim.
        (request,) = await self._view.client.allocator.get_many([preemptor])
        is_request = request is not None and request.state == Allocation.STATE_WAITING
        return set() if is_request else set(victims)

    async def _find_stuck_victims(
        self, victims: Mapping[int, Allocation], preemptor: int
    ) -> dict[int, Pod]:
        """Like `find_stuck`, but also with the pods that use the victims' claimed GPUs."""
        pods = self._find_pods(victims)
        sharers = find_sharers(self._view, pods, victims)
        if not (sharers and await lacks_gpus(self._view, preemptor)):
            return await self.find_stuck(pods)
        (request,) = await self._view.client.allocator.get_many([preemptor])
        # raftalloc has already found that the preemptor outranks each victim's own pod.
        refusals = {
            sharer.uid: f"pod {sharer.name} shares its claim, and the preemptor does not outrank that"
            for pod, sharer in sharers
            if request and sharer.rank > pod.rank
            if not is_outranked_by(self._view, sharer, request)
        }
        by_uid = {pod.uid: pod for pod in (*(sharer for _, sharer in sharers), *pods)}
        return await self.find_stuck(list(by_uid.values()), refusals)

    def _find_pods(self, victims: Mapping[int, Allocation]) -> list[Pod]:
        """Return the pods that leave with some victims, each with its victim's ID as its allocation."""
        nodes = {victim.node_id for victim in victims.values()}
        on_nodes = (pod for node in nodes for pod in self._view.occupancy.on(node))
        dependents = [
            replace(pod, allocation_id=victim.id)
            for victim in victims.values()
            if (pod := find_pod_to_evict(self._view, victim))
        ]
        return [*dependents, *(pod for pod in on_nodes if pod.allocation_id in victims)]

    async def find_stuck(
        self, pods: Sequence[Pod], refusals: Mapping[str, str] | None = None
    ) -> dict[int, Pod]:
        """Remember and return those of a preemptor's victims that cannot leave, by allocation ID.

        `refusals` has any known reasons why pods must stay, by UID.
        """
        blocked = await self._disruptions.find_blocked(pods)
        blocked.update(refusals or {})
        stuck = {pod.allocation_id: pod for pod in pods if pod.uid in blocked or _is_overdue(pod)}
        reasons = {allocation_id: blocked.get(pod.uid, "") for allocation_id, pod in stuck.items()}
        self._remember(reasons, reviewed={pod.allocation_id for pod in pods})
        return stuck

    def _remember(self, reasons: Mapping[int, str], reviewed: Container[int]) -> None:
        """Record the stuck allocations, and drop the expired records and those just reviewed."""
        now = monotonic()
        self._stuck_until = {
            allocation_id: until
            for allocation_id, until in self._stuck_until.items()
            if until > now and allocation_id not in reviewed
        }
        self.refusals = {key: self.refusals[key] for key in self._stuck_until} | dict(reasons)
        self._stuck_until.update(dict.fromkeys(reasons, now + STUCK_SECONDS))

    async def _replace(self, victim: Allocation, excluded: list[int]) -> bool:
        """Ask raftalloc for victims outside `excluded`. Return whether that spared this one."""
        request = ReplaceVictimsRequest(
            allocation_id=victim.id,
            fencing_token=victim.fencing_token,
            agent_id=victim.agent_id,
            excluded_ids=excluded[:_EXCLUDED_MAX],
        )
        return (await self._view.client.allocator.replace_victims(request)).spared


def _is_overdue(pod: Pod) -> bool:
    return pod.deletion is not None and unix_time() > pod.deletion.grace_ends_at + OVERDUE_SECONDS
