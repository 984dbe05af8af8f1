"""Charge running pods again after raftalloc was restored from a backup that lacks their allocations.

Such a pod already uses its resources, so it must not wait for them. It gets the smallest possible
allocation, which is then moved and enlarged like that of a resized pod, even beyond the quota.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.types_pb2 import Allocation, Constraint, Terms
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.rejections import AGENT_BUSY
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.model.naming import CLUSTER_ATTRIBUTE
from raftalloc.integrations.kubernetes.model.pods import priority_class, subpriority
from raftalloc.integrations.kubernetes.model.quantities import POD_SLOTS
from raftalloc.integrations.kubernetes.placement.node_assignments import rebind
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.writes import pod_actions

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


class Recharger:
    """Replaces lost allocations. `update_node` registers a node's current capacity."""

    def __init__(
        self, view: View, recorder: Recorder, update_node: Callable[[str], Awaitable[None]]
    ) -> None:
        self._view = view
        self._allocations = view.allocations
        self._recorder = recorder
        self._update_node = update_node
        self._lock = asyncio.Lock()
        self._checked_loads = 0

    async def catch_up(self) -> None:
        """Check all pods after each load of the allocations, before new work can take their quota."""
        loads = self._allocations.follower.loads
        if self._checked_loads == loads:
            return
        async with self._lock:
            if self._checked_loads < loads:
                pods = list(filter(self._lacks_grant, self._view.pods.items.values()))
                await for_each(pods, self._charge_if_lost)
                self._checked_loads = loads

    def _lacks_grant(self, pod: Pod) -> bool:
        if not pod.allocation_id or pod.has_succeeded or pod.is_deleting:
            return False
        allocation = self._allocations.get(pod.allocation_id)
        return allocation is None or allocation.state == Allocation.STATE_WAITING

    async def _charge_if_lost(self, pod: Pod) -> None:
        if not (await self._allocations.look_up(pod.allocation_id)).id:
            await self.charge(pod)

    async def charge(self, pod: Pod) -> None:
        """Give an allocation to a pod that names an unknown one, or report why that is not possible."""
        try:
            problem = await self._try_charge(pod)
        except (InvalidRequest, Forbidden, Rejected) as error:
            problem = str(error)
        if problem:
            message = (
                f"Allocation {pod.allocation_id} is unknown, and the pod cannot be charged again"
            )
            self._recorder.record(
                pod.reference, "Unmanaged", f"{message}: {problem}", warning=True, topic="-"
            )

    async def _try_charge(self, pod: Pod) -> str:
        view = self._view
        # The backup may have the pod's request, from before its grant.
        named = self._allocations.get(pod.allocation_id)
        requests = [named] if named and pod.owns(named) else self._allocations.of(pod.agent)
        for request in requests:
            if request.state == Allocation.STATE_WAITING:
                await self._allocations.end(request)
        response = await view.client.allocator.allocate(
            build_smallest_request(view, pod, pod.agent)
        )
        if response.rejected.code == AGENT_BUSY:
            return ""  # It has been charged, and `Supervisor.restore_annotations` does the rest.
        if response.HasField("rejected"):
            return response.rejected.message
        (allocation,) = response.granted.allocations
        self._allocations.add(allocation, response.index)
        view.reassign(pod, allocation.id)
        await rebind(view, allocation, UNPLACED, pod.node_resources)
        message = f"Allocation {allocation.id} replaces {pod.allocation_id}, which raftalloc lost"
        self._recorder.record(pod.reference, "Recharged", message)
        with suppress(InvalidRequest, Rejected, ApiError):  # The supervisor repeats these steps.
            if pod.node:
                await self._update_node(pod.node)  # The pod was subtracted from its capacity.
                await rebind(view, allocation, pod.node)
            await pod_actions.annotate(view.api, pod, allocation)
        return ""


def build_smallest_request(view: View, pod: Pod, agent: str) -> AllocateRequest:
    """Return a request that needs no node, and whose grant a move can then enlarge beyond the quota."""
    cluster = view.cluster
    return AllocateRequest(
        agent_id=agent,
        agent_type=pod.namespace,
        workflow_id=cluster,
        priority=view.jobs.labelled_priority(pod) or priority_class(pod.rank),
        resources={POD_SLOTS: 1},
        constraints=[
            Constraint(key=CLUSTER_ATTRIBUTE, operator=Constraint.OPERATOR_IN, values=[cluster])
        ],
        duration_ms=pod.duration_ms,
        terms=Terms(
            exclusive=True,
            await_release=True,
            unplaced=True,
            subpriority=subpriority(pod.rank),
        ),
    )
