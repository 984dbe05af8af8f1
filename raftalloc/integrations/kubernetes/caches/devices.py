"""Follow the DeviceClasses and ResourceSlices, and add their GPUs to the nodes."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.model import charges
from raftalloc.integrations.kubernetes.model.devices import (
    GPU_DRIVERS,
    Card,
    Selection,
    project_class,
    project_slice,
)
from raftalloc.integrations.kubernetes.model.node_filter import tolerates
from raftalloc.integrations.kubernetes.model.nodes import with_cards

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.integrations.kubernetes.apiserver.api import Api
    from raftalloc.integrations.kubernetes.model.claims import Claim, DeviceId, DeviceRequest
    from raftalloc.integrations.kubernetes.model.devices import DeviceClass, ResourceSlice
    from raftalloc.integrations.kubernetes.model.node_filter import NodeFilter
    from raftalloc.integrations.kubernetes.model.nodes import Node

RESOURCE_API: Final = "apis/resource.k8s.io/v1"
_SIZES_MAX: Final = 1_000


class Devices:
    """The GPUs that claims can get. They count only after `enable`."""

    def __init__(self, api: Api, nodes: Cache[Node]) -> None:
        self.classes = Cache(api, Resource(RESOURCE_API, "deviceclasses"), project_class)
        self.slices = Cache(api, Resource(RESOURCE_API, "resourceslices"), project_slice)
        self.is_enabled = False
        self._nodes = nodes
        self._by_pool: dict[tuple[str, str], dict[str, ResourceSlice]] = {}
        self._by_node: dict[str, dict[str, ResourceSlice]] = {}
        self._irregular: Counter[str] = Counter()
        """The number of irregular slices, by driver."""
        self._sizes: dict[tuple[DeviceClass, NodeFilter], set[int]] = {}
        """The results of `_node_sizes` since the last change to a node."""
        nodes.amend = self._amend_node
        nodes.subscribe(lambda *_: self._sizes.clear())
        self.slices.subscribe(self._on_slice)
        self.classes.subscribe(lambda *_: nodes.refresh(self._by_node))

    def enable(self) -> None:
        self.is_enabled = True
        self._nodes.refresh(self._by_node)

    @property
    def gpu_classes(self) -> list[str]:
        classes = self.classes.items if self.is_enabled else {}
        return [name for name, device_class in classes.items() if device_class.driver]

    def _on_slice(self, key: str, old: ResourceSlice | None, new: ResourceSlice | None) -> None:
        if old:
            self._irregular[old.driver] -= old.is_irregular
            del self._by_pool[old.driver, old.pool][key]
            if not self._by_pool[old.driver, old.pool]:
                del self._by_pool[old.driver, old.pool]
            del self._by_node[old.node][key]
            if not self._by_node[old.node]:
                del self._by_node[old.node]
        if new:
            self._irregular[new.driver] += new.is_irregular
            self._by_pool.setdefault((new.driver, new.pool), {})[key] = new
            self._by_node.setdefault(new.node, {})[key] = new
        for changed in filter(None, (old, new)):
            pool = self._pool(changed.driver, changed.pool)
            self._nodes.refresh({changed.node, *(each.node for each in pool)})

    def _pool(self, driver: str, name: str) -> Iterable[ResourceSlice]:
        return self._by_pool.get((driver, name), {}).values()

    def _is_newest(self, part: ResourceSlice) -> bool:
        pool = self._pool(part.driver, part.pool)
        return all(other.generation <= part.generation for other in pool)

    def _amend_node(self, name: str, node: Node | None) -> Node | None:
        if node is None or not self.is_enabled:
            return node
        slices = filter(self._is_newest, self._by_node.get(name, {}).values())
        cards = sorted(card for part in slices for card in part.cards.values())
        served = {each.extended_resource for each in self.classes.items.values()}
        return with_cards(node, cards, served)

    def measure(self, claim: Claim, usable: NodeFilter) -> charges.Charge:
        """Return a claim's charge for a pod that may use the `usable` nodes."""
        if claim.devices is None:
            estimates = (self._estimate(options, usable) for options in claim.requests)
            return sum(estimates, charges.NO_CHARGE)
        cards = [self._find_card(each) for each in claim.devices if each.driver in GPU_DRIVERS]
        return charges.charge_cards(cards) if cards else charges.UNCHARGED

    def _find_card(self, device: DeviceId) -> Card:
        for part in self._pool(device.driver, device.pool):
            if device.name in part.cards and self._is_newest(part):
                return part.cards[device.name]
        return Card(device.driver, GPU_DRIVERS[device.driver], model="")

    def _estimate(self, options: Sequence[DeviceRequest], usable: NodeFilter) -> charges.Charge:
        possible: list[charges.Charge] = []
        too_large: list[charges.Charge] = []
        for option in options:
            name = option.device_class
            device_class = self.classes.items.get(name)
            if name and device_class is None:
                return charges.Charge(problem=f"DeviceClass {name} is missing; install its driver")
            if option.is_admin or not (device_class and device_class.driver):
                possible.append(charges.UNCHARGED)
                continue
            is_open_ended = len(options) > 1 or option.number is None
            sizes = self._node_sizes(device_class, usable) if is_open_ended else set()
            is_irregular = self._irregular[device_class.driver] > 0
            charge = charges.estimate_request(
                option, device_class, sizes, is_irregular=is_irregular
            )
            fits = charge.requests[device_class.driver] <= max(sizes, default=0) * DEVICE_UNITS
            (possible if fits else too_large).append(charge)
        return charges.merge_alternatives(possible or too_large)

    def _node_sizes(self, device_class: DeviceClass, usable: NodeFilter) -> set[int]:
        """Return the numbers of GPUs that a class may find on the matching nodes."""
        key = device_class, usable
        if key not in self._sizes:
            if len(self._sizes) >= _SIZES_MAX:
                self._sizes.clear()
            nodes = (
                node
                for node in self._nodes.items.values()
                # A cordoned node counts, because it may return before the pod is bound.
                if usable.selector.matches(node.labels)
                and tolerates(usable.tolerations, node.taints)
            )
            self._sizes[key] = {_count_selected(node, device_class) for node in nodes} - {0}
        return self._sizes[key]


def _count_selected(node: Node, device_class: DeviceClass) -> int:
    cards = [card for card in node.cards if card.driver == device_class.driver]
    whole = sum(card.resource == GPU_DRIVERS[card.driver] for card in cards)
    counts = {Selection.WHOLE: whole, Selection.MIG: len(cards) - whole}
    return counts.get(device_class.selection, len(cards))
