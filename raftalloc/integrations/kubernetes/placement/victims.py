"""Check that all of a request's victims can leave before any is evicted.

A victim is *stuck* if a disruption budget refuses its eviction, or if it does not finish terminating.
Evicting the others would then lose their work without making space for the preemptor. So the victims
are first evicted as a dry run, and if one is stuck, raftalloc is asked to choose others.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from itertools import compress
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.allocator_pb2 import ReplaceVictimsRequest
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.runtime.workqueue import monotonic
from raftalloc.integrations.kubernetes.writes import pod_actions
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod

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

    def __init__(self, view: View) -> None:
        self._view = view
        self._stuck_until: dict[int, float] = {}
        """The event loop time until which each allocation counts as stuck, by ID."""
        self._reviews: dict[frozenset[int], asyncio.Task[set[int]]] = {}
        """The recent reviews, by the IDs of their victims. Each gives the IDs to evict."""

    def __contains__(self, allocation_id: object) -> bool:
        if not isinstance(allocation_id, int):
            return False
        return self._stuck_until.get(allocation_id, 0) > monotonic()

    async def should_evict(self, allocation: Allocation) -> bool:
        """Return whether to try a victim's eviction now."""
        # No other victims can be chosen before rules version 3, or for an exceeded quota or budget,
        # where `preemptor_id` names no request.
        if self._view.pins_pods or allocation.preemptor_id <= 0:
            return True
        cached_victims = self._view.allocations.victims(allocation.preemptor_id)
        victims = {victim.id: victim for victim in (*cached_victims, allocation)}
        key = frozenset(victims)
        if key not in self._reviews:
            self._reviews[key] = asyncio.create_task(self._review(victims, allocation.preemptor_id))
            asyncio.get_running_loop().call_later(_REVIEW_SECONDS, self._reviews.pop, key)
        return allocation.id in await self._reviews[key]

    async def _review(self, victims: dict[int, Allocation], preemptor: int) -> set[int]:
        """Return the IDs of the victims whose eviction should be tried."""
        stuck = await self._find_stuck(victims)
        self._remember(stuck, reviewed=victims)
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
        # There are no other victims. A pod needs all of its victims, so only the stuck ones are
        # retried. Any other preemptor, such as a reservation or a pool, gains from each victim.
        # The cache has only this cluster's allocations and requests.
        is_for_pod = self._view.allocations.get(preemptor) is not None
        return set(stuck if is_for_pod else victims)

    async def _find_stuck(self, victims: dict[int, Allocation]) -> dict[int, Pod]:
        """Return the pods that cannot leave, by allocation ID."""
        nodes = {victim.node_id for victim in victims.values()}
        pods = [
            pod
            for node in nodes
            for pod in self._view.occupancy.on(node)
            if pod.allocation_id in victims
        ]
        results = await asyncio.gather(*map(self._is_stuck, pods))
        return {pod.allocation_id: pod for pod in compress(pods, results)}

    def _remember(self, stuck: Iterable[int], reviewed: Container[int]) -> None:
        """Record the stuck allocations, and drop the expired records and those just reviewed."""
        now = monotonic()
        self._stuck_until = {
            allocation_id: until
            for allocation_id, until in self._stuck_until.items()
            if until > now and allocation_id not in reviewed
        }
        self._stuck_until.update(dict.fromkeys(stuck, now + STUCK_SECONDS))

    async def _replace(self, victim: Allocation, excluded: list[int]) -> bool:
        """Ask raftalloc for victims outside `excluded`. Return whether that spared this one."""
        request = ReplaceVictimsRequest(
            allocation_id=victim.id,
            fencing_token=victim.fencing_token,
            agent_id=victim.agent_id,
            excluded_ids=excluded[:_EXCLUDED_MAX],
        )
        return (await self._view.client.allocator.replace_victims(request)).spared

    async def _is_stuck(self, pod: Pod) -> bool:
        """Return whether a pod's termination is overdue, or a dry run of its eviction is refused."""
        if pod.is_deleting:
            grace_end = datetime.fromisoformat(pod.deletion_time).timestamp()
            return SystemClock().wall_ms() / 1000 > grace_end + OVERDUE_SECONDS
        try:
            await pod_actions.evict(self._view.api, pod, dry_run=True)
        except ApiError as error:
            if not error.status:  # The API server did not respond.
                raise
            return True
        return False
