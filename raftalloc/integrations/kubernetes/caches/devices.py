"""Follow the DeviceClasses and ResourceSlices, and add their GPUs to the nodes."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.model import charges
from raftalloc.integrations.kubernetes.model.claims import DeviceId
from raftalloc.integrations.kubernetes.model.devices import (
    GPU_DRIVERS,
    Card,
    Selection,
    find_named_card,
    project_class,
    project_slice,
    read_variant,
)
from raftalloc.integrations.kubernetes.model.nodes import with_cards

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.integrations.kubernetes.apiserver.api import Api
    from raftalloc.integrations.kubernetes.model.claims import Claim, DeviceRequest
    from raftalloc.integrations.kubernetes.model.devices import DeviceClass, ResourceSlice
    from raftalloc.integrations.kubernetes.model.node_filter import NodeFilter
    from raftalloc.integrations.kubernetes.model.nodes import Node

RESOURCE_API: Final = "apis/resource.k8s.io/v1"
_SUPPLIES_MAX: Final = 1_000


class _Supply(NamedTuple):
    """The GPUs of the nodes that a pod may use.

    Attributes:
        layouts: The distinct values of `Node.cards`.
        cards: The distinct GPUs among those.
        irregular: The driver and each of the `ResourceSlice.irregular` products.
    """

    layouts: set[tuple[Card, ...]]
    cards: set[Card]
    irregular: set[tuple[str, str]]


class Devices:
    """The GPUs that claims can get. They count only after `enable`."""

    def __init__(self, api: Api, nodes: Cache[Node]) -> None:
        self.classes = Cache(api, Resource(RESOURCE_API, "deviceclasses"), project_class)
        self.slices = Cache(api, Resource(RESOURCE_API, "resourceslices"), project_slice)
        self.is_enabled = False
        self._nodes = nodes
        self._by_pool: dict[tuple[str, str], dict[str, ResourceSlice]] = {}
        self._by_node: dict[str, dict[str, ResourceSlice]] = {}
        self._last_seen: dict[str, dict[DeviceId, Card]] = {}
        """The GPUs that each node has ever published. A pod keeps its GPU if that is tainted or withdrawn."""
        self._supplies: dict[NodeFilter, _Supply] = {}
        """The results of `_find_supply` since the last change to a node or slice."""
        nodes.amend = self._amend_node
        nodes.subscribe(self._on_node)
        self.slices.subscribe(self._on_slice)
        self.classes.subscribe(lambda *_: nodes.refresh(self._by_node))

    def enable(self) -> None:
        self.is_enabled = True
        self._nodes.refresh(self._by_node)

    @property
    def gpu_classes(self) -> list[str]:
        classes = self.classes.items if self.is_enabled else {}
        return [name for name, device_class in classes.items() if device_class.driver]

    def has_slices(self, node: str) -> bool:
        return node in self._by_node

    def _on_node(self, name: str, _old: Node | None, new: Node | None) -> None:
        self._supplies.clear()
        if new is None and name not in self._by_node:
            self._last_seen.pop(name, None)

    def _on_slice(self, key: str, old: ResourceSlice | None, new: ResourceSlice | None) -> None:
        self._supplies.clear()
        if old:
            del self._by_pool[old.driver, old.pool][key]
            if not self._by_pool[old.driver, old.pool]:
                del self._by_pool[old.driver, old.pool]
            del self._by_node[old.node][key]
            if not self._by_node[old.node]:
                del self._by_node[old.node]
                if old.node not in self._nodes.items:
                    self._last_seen.pop(old.node, None)
        if new:
            seen = self._last_seen.setdefault(new.node, {})
            for name, card in (*new.cards.items(), *new.tainted.items()):
                seen[DeviceId(new.driver, new.pool, name)] = card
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

    def measure(self, claim: Claim, usable: NodeFilter, node: str) -> charges.Charge:
        """Return a claim's charge for a pod that may use the `usable` nodes, and is bound to `node` or ""."""
        if claim.devices is None:
            estimates = (self._estimate(options, usable) for options in claim.requests)
            return sum(estimates, charges.NO_CHARGE)
        cards = [
            self._find_card(each, node) for each in claim.devices if each.driver in GPU_DRIVERS
        ]
        return charges.charge_cards(cards) if cards else charges.UNCHARGED

    def find_withdrawn(self, devices: Iterable[DeviceId], node: str) -> list[Card]:
        """Return the GPUs among some devices that a node no longer offers."""
        seen = self._last_seen.get(node, {})
        return [seen[each] for each in devices if each in seen and not self._find_offered(each)]

    def find_models(self, variant: str, usable: NodeFilter) -> set[str]:
        """Return the models under which a `Card.variant` is registered, or will be."""
        cards = self._find_supply(usable).cards
        if models := {card.model for card in cards if card.variant == variant}:
            return models
        # An autoscaler may add a node for it, whose device plugin would spell spaces as hyphens.
        attribute, value = read_variant(variant)
        expected = {variant} if attribute == "profile" else {value, value.replace(" ", "-")}
        # raftalloc ignores case and selectors do not, so a mistyped name must not match a model.
        is_mistyped = {name.lower() for name in expected} & {card.model.lower() for card in cards}
        return {f"{value} (not published)"} if is_mistyped else expected

    def _find_offered(self, device: DeviceId) -> Card | None:
        for part in self._pool(device.driver, device.pool):
            if device.name in part.cards and self._is_newest(part):
                return part.cards[device.name]
        return None

    def _find_card(self, device: DeviceId, node: str) -> Card:
        card = self._find_offered(device) or self._last_seen.get(node, {}).get(device)
        return card or Card(device.driver, GPU_DRIVERS[device.driver], model="")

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
            supply = self._find_supply(usable)
            if len(options) == 1 and (named := _charge_if_named(option, device_class, supply)):
                return named
            is_open_ended = len(options) > 1 or option.number is None
            layouts = supply.layouts if is_open_ended else ()
            sizes = {_count_selected(cards, device_class) for cards in layouts} - {0}
            is_irregular = any(driver == device_class.driver for driver, _ in supply.irregular)
            charge = charges.estimate_request(
                option, device_class, sizes, is_irregular=is_irregular
            )
            fits = charge.requests[device_class.driver] <= max(sizes, default=0) * DEVICE_UNITS
            (possible if fits else too_large).append(charge)
        return charges.merge_alternatives(possible or too_large)

    def _find_supply(self, usable: NodeFilter) -> _Supply:
        if usable not in self._supplies:
            if len(self._supplies) >= _SUPPLIES_MAX:
                self._supplies.clear()
            nodes = [
                node
                for node in filter(None, map(self._nodes.items.get, self._by_node))
                # A cordoned node counts, because it may return before the pod is bound.
                if usable.matches(node.labels, node.taints)
            ]
            names = ("", *(node.name for node in nodes))  # Any node may reach a slice without one.
            parts = (part for name in names for part in self._by_node.get(name, {}).values())
            layouts = {node.cards for node in nodes}
            irregular = {(part.driver, product) for part in parts for product in part.irregular}
            self._supplies[usable] = _Supply(layouts, set().union(*layouts), irregular)
        return self._supplies[usable]


def _charge_if_named(
    request: DeviceRequest, device_class: DeviceClass, supply: _Supply
) -> charges.Charge | None:
    """Return the charge of a request whose GPUs raftalloc can tell from all others by their model."""
    named = find_named_card(device_class, request.equalities)
    if not (named and request.number) or request.tolerates_taints:
        return None
    # An irregular device of an unknown product may match. So may any MIG device that is made on demand.
    for driver, product in supply.irregular:
        if driver == named.driver and (not named.product or product in ("", named.product)):
            return None
    tests_type = "type" in dict([*(device_class.equalities or ()), *(request.equalities or ())])
    cards = [card for card in supply.cards if card.driver == named.driver]
    matching = [
        card
        for card in cards
        if card.variant == named.variant and named.product in ("", card.product)
    ]
    models = {card.model.lower() for card in matching}
    for other in set(cards).difference(matching):
        # The MIG devices of a card have its product too.
        is_selected = not tests_type and named.model == named.product == other.product
        if is_selected or other.variant == named.variant or other.model.lower() in models:
            return None
    return charges.charge_named(named, request.number, is_published=bool(matching))


def _count_selected(layout: Iterable[Card], device_class: DeviceClass) -> int:
    cards = [card for card in layout if card.driver == device_class.driver]
    whole = sum(card.resource == GPU_DRIVERS[card.driver] for card in cards)
    counts = {Selection.WHOLE: whole, Selection.MIG: len(cards) - whole}
    return counts.get(device_class.selection, len(cards))
