"""Register the Kubernetes nodes with raftalloc.

Invariant: a node's registered capacity is its allocatable amount, less what pods use without an
allocation. A node with 8 cores and an unmanaged 1-core DaemonSet pod is registered with 7. A GPU that
the node no longer offers stays registered while a pod uses it, or its model's quota would look free.

Labels become attributes. Two cases depend on the pods that wait:

- A selector that raftalloc's constraints cannot express becomes a *marker* attribute on the nodes
  that match it (see `NodeSelector.marker`).
- A node whose labels fill `ATTRIBUTES_MAX` is *crowded*. It keeps those that waiting pods select on.
"""

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.agent.registration import find_node
from raftalloc.api.node_values import to_layer
from raftalloc.api.v1 import events_pb2, fleet_pb2
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.integrations.kubernetes.apiserver.api import NODES
from raftalloc.integrations.kubernetes.caches.occupancy import adjust_count
from raftalloc.integrations.kubernetes.model.naming import CLUSTER_ATTRIBUTE, CORDON_ATTRIBUTE
from raftalloc.integrations.kubernetes.model.nodes import ATTRIBUTES_MAX, build_registration
from raftalloc.integrations.kubernetes.placement.node_assignments import vacate
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.runtime.follower import Follower
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue, unix_time
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.devices import Card
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.node_filter import NodeSelector
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod

_WORKERS: Final = 64
_RECHECK_SECONDS: Final = 2.0
"""Delay before a node's registration is compared again after it changed in raftalloc. It limits the
rate at which the controller undoes another client's writes.
"""
_MAINTENANCE_RECHECK_SECONDS: Final = 10.0
_EVENT_TYPES: Final = ("NodeRegistered", "NodeRemoved", "NodeStateChanged")
_log = get_logger(__name__)


class NodeDiscovery:
    """Reconciles each node's registration.

    Attributes:
        settled: Set once every node of the first list has been reconciled.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._fleet = view.client.fleet
        self._marked: Counter[NodeSelector] = Counter()
        """The number of waiting pods for each selector that needs a marker."""
        self._selected: Counter[str] = Counter()
        """The number of other waiting pods that select on each label key."""
        self._subtracted: dict[str, set[str]] = {}
        """For each node, the UIDs of the pods that its last registration subtracted."""
        # The names of the nodes that have been crowded. They are registered again for a new label key.
        self._crowded: set[str] = set()
        self._retaining: set[str] = set()
        """The nodes whose last registration had GPUs that they no longer offer."""
        self._unsettled: set[str] = set()
        """The nodes of the first list that have not been reconciled yet."""
        self._registered_at: dict[str, int] = {}
        """The log index of each node's last registration, to recognize its event."""
        self.settled = asyncio.Event()
        self.queue = WorkQueue("nodes", self.reconcile, _WORKERS)
        events = events_pb2.EventFilter(types=_EVENT_TYPES)
        self.follower = Follower(view.client, events, self._load, self._apply)
        view.nodes.subscribe(lambda name, _old, _new: self.queue.add(name))
        view.pods.subscribe(self._on_pod)
        view.jobs.cache.subscribe(self._on_job)
        view.allocations.subscribe(self._on_allocation)

    async def run(self) -> None:
        await self._view.synced()
        self._unsettled = set(self._view.nodes.items)
        if not self._unsettled:
            self.settled.set()
        await run_components([self.queue, self.follower])

    async def _load(self) -> int:
        """Queue every node known to either side, and return the log index from which to watch."""
        # Read the index before the full list, so that the watch covers any change during it.
        index = (await self._fleet.list_nodes(fleet_pb2.ListNodesRequest(page_size=1))).index
        async for node in self._fleet.list_all_nodes():
            if self._is_ours(node):
                self.queue.add(node.node_id)
        self._add_all()
        return index

    async def _apply(self, response: events_pb2.WatchResponse) -> None:
        """Recheck the nodes that changed in raftalloc, except by this instance's last registration."""
        for event in response.events:
            if event.index != self._registered_at.get(event.node_id):
                self.queue.add_after(event.node_id, _RECHECK_SECONDS)

    def _add_all(self) -> None:
        for name in self._view.nodes.items:
            self.queue.add(name)

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        """Queue the node whose capacity a pod changes, and count the selectors of gated pods."""
        for pod in (old, new):
            if pod and pod.node and self._affects_capacity(pod):
                self.queue.add(pod.node)
        # Add before subtracting, or an unchanged selector would look new and queue the nodes again.
        if new and new.gated:
            self._count_selector(new.gated.selector, 1)
        if old and old.gated:
            self._count_selector(old.gated.selector, -1)

    def _on_job(self, key: str, old: Job | None, new: Job | None) -> None:
        """Treat a Job's template as a waiting pod, since its request needs the same attributes."""
        self._on_pod(key, old.pod if old else None, new.pod if new else None)

    def _count_selector(self, selector: NodeSelector, change: int) -> None:
        """Track the attributes that waiting pods need. `change` is 1 or -1.

        A newly needed attribute queues the nodes that may lack it. One that is no longer needed stays
        until the node's next update.
        """
        if selector.marker:
            if selector not in self._marked:
                self._add_all()
            adjust_count(self._marked, selector, change)
            return
        for requirement in selector.required:
            if requirement.key not in self._selected:
                for name in self._crowded:
                    self.queue.add(name)
            adjust_count(self._selected, requirement.key, change)

    def _on_allocation(self, allocation: Allocation) -> None:
        """Queue a node if a change to an allocation may alter what its pod uses without one."""
        pods = self._view.occupancy.on(allocation.node_id) if allocation.node_id else ()
        owner = next((pod for pod in pods if pod.allocation_id == allocation.id), None)
        if owner and self._affects_capacity(owner):
            self.queue.add(allocation.node_id)

    def _affects_capacity(self, pod: Pod) -> bool:
        """Return whether a pod was subtracted from its node's registration, should be now, or may reorder it."""
        if self._has_chosen_cards(pod) or pod.node in self._retaining:
            return True
        return pod.uid in self._subtracted.get(pod.node, ()) or bool(self._unallocated(pod))

    def _has_chosen_cards(self, pod: Pod) -> bool:
        """Return whether a pod has claimed GPUs on a node whose GPUs differ."""
        node = self._view.nodes.items.get(pod.node) if pod.charge.cards else None
        return node is not None and len({*node.cards, *pod.charge.cards}) > 1

    def _device_numbers(self, pod: Pod) -> list[int]:
        allocation = self._view.allocations.get(pod.allocation_id)
        return sorted(allocation.devices) if allocation and allocation.node_id == pod.node else []

    def _unallocated(self, pod: Pod) -> Counter[str]:
        """Return the amounts that a bound pod uses beyond its allocation, if it has one."""
        amounts = Counter(() if pod.has_succeeded else pod.resources)
        allocation = self._view.allocations.get(pod.allocation_id)
        # An abandoned pod is subtracted before its allocation ends, or its capacity would look free.
        if allocation and pod.owns(allocation) and not pod.is_abandoned(unix_time()):
            if not pod.is_deleting:
                return Counter()  # The allocation follows the pod's node and size.
            # It does not follow a deleting pod, and covers only what it has here.
            if allocation.node_id == pod.node:
                amounts.subtract(dict(allocation.resources))
                # Another allocation holds the claimed GPUs that it lacks.
                amounts.subtract(pod.charge.resources)
        return +amounts  # Only the positive amounts.

    def _is_ours(self, node: fleet_pb2.Node) -> bool:
        return node.attributes.get(CLUSTER_ATTRIBUTE) == self._view.cluster

    async def drop_withdrawn_gpus(self, ending: Iterable[Allocation]) -> None:
        """Update the nodes of allocations before their release, which must not free a withdrawn GPU."""
        for name in self._retaining.intersection(each.node_id for each in ending):
            await self.reconcile(name)

    async def reconcile(self, name: str) -> None:
        """Make raftalloc's record of a node (`registered`) match the Kubernetes node (`node`)."""
        try:
            registered = await find_node(self._view.client, name)
            node = self._view.nodes.items.get(name)
            if self._view.nodes.problem or self._view.pods.problem:
                # A cache may be stale, so keep the last registration.
                self.queue.add_after(name, _RECHECK_SECONDS)
            elif registered and not self._is_ours(registered):
                if node:
                    _log.warning("node skipped: raftalloc has another of that name", node=name)
            elif node:
                await self._update(node, registered)
            elif registered:
                await self._remove(name)
            else:
                self._forget(name)
        finally:
            self._unsettled.discard(name)
            if not self._unsettled:
                self.settled.set()

    async def _remove(self, name: str) -> None:
        if await self._view.api.get(NODES.path(name=name)) is not None:
            return  # The cache is behind.
        # Removal ends the node's allocations, so first move off those whose pods are elsewhere.
        await vacate(self._view, name)
        await self._fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id=name, force=True))
        self._forget(name)
        _log.info("node removed", node=name)

    def _forget(self, name: str) -> None:
        self._crowded.discard(name)
        self._retaining.discard(name)
        self._subtracted.pop(name, None)
        self._registered_at.pop(name, None)

    async def _update(self, node: Node, registered: fleet_pb2.Node | None) -> None:
        """Register the node, and mirror its cordon.

        `CORDON_ATTRIBUTE` identifies a cordon as the controller's. It is set before the cordon and
        removed after it, so that a crash in between cannot leave a cordon that looks like an operator's.
        """
        wanted, is_retaining = self._describe(node, registered)
        if is_retaining:
            self._retaining.add(node.name)
        is_our_cordon = registered is not None and CORDON_ATTRIBUTE in registered.attributes
        state = registered.state if registered else fleet_pb2.Node.STATE_READY
        is_open = state == fleet_pb2.Node.STATE_READY
        # An operator's cordon gets no mark, so that it is never lifted here. `wanted` has no mark
        # unless it is added now, which makes the registration below remove an old one.
        if node.cordon_reason and (is_open or is_our_cordon):
            wanted.attributes[CORDON_ATTRIBUTE] = node.cordon_reason
        elif registered and is_our_cordon and state == fleet_pb2.Node.STATE_CORDONED:
            if any(window.open for window in registered.maintenance):
                # Lifting the cordon would cancel the window, whose end changes no state.
                wanted.attributes[CORDON_ATTRIBUTE] = registered.attributes[CORDON_ATTRIBUTE]
                self.queue.add_after(node.name, _MAINTENANCE_RECHECK_SECONDS)
            else:
                await self._fleet.uncordon(fleet_pb2.UncordonRequest(node_id=node.name))
        # `to_layer` flattens the values for comparison. A merge keeps an operator's overrides.
        if registered is None or to_layer(wanted) != _reported_values(registered):
            merge = fleet_pb2.NodeMerge(
                source=fleet_pb2.NodeMerge.SOURCE_KUBERNETES, discovered=wanted
            )
            request = fleet_pb2.RegisterNodeRequest(node_id=node.name, static=True, merge=merge)
            self._registered_at[node.name] = (await self._fleet.register_node(request)).index
        if not is_retaining:  # Only now, because a release must wait for the registration.
            self._retaining.discard(node.name)
        if node.cordon_reason and is_open:
            await self._fleet.cordon(fleet_pb2.CordonRequest(node_id=node.name))

    def _describe(
        self, node: Node, registered: fleet_pb2.Node | None
    ) -> tuple[fleet_pb2.NodeValues, bool]:
        """Return the values to register, and whether they have GPUs that the node no longer offers.

        Also record the pods subtracted, and whether the node is crowded.
        """
        taken: Counter[str] = Counter()
        cards: list[Card] = []
        held_cards: dict[int, Card] = {}
        subtracted: set[str] = set()
        self._subtracted[node.name] = subtracted
        pods = self._view.occupancy.on(node.name)
        withdrawn = self._view.claims.find_withdrawn(node.name, pods)
        held_numbers = {
            n for pod in pods if GPU in pod.resources for n in self._device_numbers(pod)
        }
        for pod in pods:
            if amounts := self._unallocated(pod):
                taken.update(amounts)
                cards += pod.charge.cards
                subtracted.add(pod.uid)
            elif self._has_chosen_cards(pod):
                held_cards.update(
                    zip(self._device_numbers(pod), sorted(pod.charge.cards), strict=False)
                )
        markers = [selector.marker for selector in self._marked if selector.matches(node.labels)]
        values = build_registration(
            node,
            self._view.cluster,
            taken,
            markers,
            self._selected,
            taken_cards=cards,
            held_cards=held_cards,
            withdrawn=withdrawn,
            registered_models=[device.model for device in registered.devices] if registered else (),
            held_numbers=held_numbers,
        )
        if len(values.attributes) == ATTRIBUTES_MAX:
            self._crowded.add(node.name)
        offered = max(node.allocatable.get(GPU, 0) - taken[GPU], 0) // DEVICE_UNITS
        return values, bool(withdrawn) or len(values.devices) > offered


def _reported_values(node: fleet_pb2.Node) -> dict[str, str]:
    """Return the controller's last report, without an operator's overrides."""
    return to_layer(node.discovered if node.HasField("discovered") else node)
