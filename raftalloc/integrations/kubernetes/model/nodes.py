"""The fields of a Kubernetes node that the controller keeps, and its registration."""

from collections import Counter
from dataclasses import dataclass, replace
from itertools import chain, islice, repeat
from typing import TYPE_CHECKING, Final

from raftalloc.api.gpu_cards import CARD_MEMORY_ATTRIBUTE, MEMORY_ATTRIBUTE
from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.quantities import (
    DEVICE_UNITS,
    DEVICES_PER_NODE_MAX,
    GPU,
    NAME_BYTES_MAX,
)
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.charges import count_cards
from raftalloc.integrations.kubernetes.model.devices import GPU_DRIVERS, Card
from raftalloc.integrations.kubernetes.model.node_filter import (
    CORDON_TAINTS,
    SOFT_EFFECT,
    TAINTS_MAX,
    Taint,
    tolerates,
)
from raftalloc.integrations.kubernetes.model.quantities import (
    GPU_RESOURCES,
    POD_SLOTS,
    is_gpu_slice,
    parse_resource_list,
    resource_kind,
    to_amounts,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.model.pods import Gated

ATTRIBUTES_MAX: Final = 63
"""raftalloc's limit, less one for `CORDON_ATTRIBUTE`."""
_MODEL_LABELS: Final = ("nvidia.com/gpu.product", "amd.com/gpu.product-name")


@dataclass(frozen=True, slots=True)
class Node:
    """A Kubernetes node.

    Attributes:
        labels: Its labels, and its name under `NAME_ATTRIBUTE`.
        allocatable: The amounts that pods can use, in canonical units by kind, rounded down.
        gpu_resource: The name by which containers can request its GPUs, or "".
        taints: Its taints, except those that stand for a cordon.
        cordon_reason: The reason why it is cordoned, or "".
        cordon_taints: The taints that a pod must tolerate to run there anyway.
        offers: `allocatable` without rounding, in thousandths by Kubernetes resource.
        gpu_slices: The names of its resources that are parts of a GPU.
        cards: The GPUs in its ResourceSlices, which the amounts include.
        advertised: The node without those, if it has any.
    """

    name: str
    labels: Mapping[str, str]
    allocatable: Mapping[str, int]
    gpu_resource: str
    taints: tuple[Taint, ...]
    cordon_reason: str
    cordon_taints: tuple[Taint, ...]
    offers: Mapping[str, int]
    gpu_slices: tuple[str, ...]
    cards: tuple[Card, ...] = ()
    advertised: Node | None = None

    @property
    def gpu_drivers(self) -> list[str]:
        return [name for name in GPU_DRIVERS if name in self.offers]

    @property
    def whole_models(self) -> set[str]:
        """The models of its whole GPUs."""
        models = {card.model for card in self.cards if not is_gpu_slice(card.resource)}
        return models or {self.gpu_model} - {""}

    @property
    def gpu_model(self) -> str:
        return next(filter(None, map(self.labels.get, _MODEL_LABELS)), self.gpu_resource)

    def serves(self, gpu_resource: str) -> bool:
        """Return whether it has GPUs for a value of `Gated.gpu_resource`."""
        return gpu_resource in ("", self.gpu_resource) or gpu_resource in self.gpu_drivers

    def accepts(self, pod: Gated) -> bool:
        """Return whether kube-scheduler's node, affinity and taint filters would pass."""
        return (
            self.serves(pod.gpu_resource)
            and (not pod.gpu_variant or pod.gpu_variant in self.offers)
            and pod.selector.matches(self.labels)
            and tolerates(pod.tolerations, self.taints + self.cordon_taints)
        )


def project_node(body: Object) -> Node:
    metadata = body["metadata"]
    spec = body.get("spec", {})
    status = body.get("status", {})
    allocatable = parse_resource_list(status.get("allocatable"))
    gpu_resource = next((name for name in GPU_RESOURCES if allocatable[name]), "")
    # Vendors share the kind `gpu`, so a node offers only one of them.
    for name in set(GPU_RESOURCES) - {gpu_resource}:
        del allocatable[name]
    taints = [
        Taint(taint["key"], taint.get("value", ""), taint["effect"])
        for taint in spec.get("taints", ())
    ]
    conditions = {
        condition["type"]: condition["status"] for condition in status.get("conditions", ())
    }
    reasons = {
        "deleting": "deletionTimestamp" in metadata,
        "cordoned": spec.get("unschedulable"),
        "not-ready": conditions.get("Ready") != "True"
        or any(taint.key in CORDON_TAINTS for taint in taints),
    }
    cordon_taints = [taint for taint in taints if taint.key in CORDON_TAINTS]
    # Kubernetes adds these taints only after a delay, so anticipate them.
    if reasons["not-ready"] and not cordon_taints:
        cordon_taints.append(Taint("node.kubernetes.io/not-ready", "", "NoSchedule"))
    if reasons["cordoned"] or reasons["deleting"]:
        cordon_taints.append(Taint("node.kubernetes.io/unschedulable", "", "NoSchedule"))
    return Node(
        name=metadata["name"],
        labels={**metadata.get("labels", {}), naming.NAME_ATTRIBUTE: metadata["name"]},
        allocatable=to_amounts(allocatable, round_down=True),
        gpu_resource=gpu_resource,
        taints=tuple(taint for taint in taints if taint.key not in CORDON_TAINTS),
        cordon_reason=next((reason for reason, applies in reasons.items() if applies), ""),
        cordon_taints=tuple(cordon_taints),
        offers=allocatable,
        gpu_slices=tuple(sorted(filter(is_gpu_slice, +allocatable))),
    )


def with_cards(node: Node, cards: Sequence[Card], served: Container[str]) -> Node:
    """Replace the GPUs from a node's slices. DeviceClasses give containers the `served` resources."""
    node = node.advertised or node
    if not cards:
        return node
    resource = GPU_DRIVERS[cards[0].driver]
    if node.gpu_resource and any(map(node.labels.get, _MODEL_LABELS)):
        # Pending requests may already name the device plugin's spelling of the model.
        cards = [
            card._replace(model=node.gpu_model) if card.resource == node.gpu_resource else card
            for card in cards
        ]
    # A device plugin advertises the same cards, so take the larger count.
    offers = Counter(node.offers) | count_cards(cards)
    return replace(
        node,
        allocatable=to_amounts(offers, round_down=True),
        gpu_resource=node.gpu_resource or (resource if resource in served else ""),
        offers=offers,
        gpu_slices=tuple(sorted(filter(is_gpu_slice, offers))),
        cards=tuple(cards),
        advertised=node,
    )


def _list_devices(node: Node, capacity: Counter[str], taken_cards: Iterable[Card]) -> list[Card]:
    """Return a card for each unit of the `gpu` capacity, which counts slices too (see `to_amounts`)."""
    slices = {name: capacity[resource_kind(name) or ""] // DEVICE_UNITS for name in node.gpu_slices}
    counts = {"": capacity[GPU] // DEVICE_UNITS - sum(slices.values()), **slices}
    known: dict[str, list[Card]] = {}
    for card in (Counter(node.cards) - Counter(taken_cards)).elements():
        known.setdefault(card.resource if card.resource in slices else "", []).append(card)
    devices: list[Card] = []
    for name, count in counts.items():
        # A slice's model is its resource name.
        unlisted = Card("", name, name or min(node.whole_models, default=""))
        cards = chain(known.get(name, ()), repeat(unlisted))
        devices += islice(cards, max(0, min(count, DEVICES_PER_NODE_MAX - len(devices))))
    return devices


def _renumber(devices: list[Card], held_cards: Mapping[int, Card]) -> None:
    """Swap devices until each allocation has the cards that kube-scheduler chose for its pod."""
    for number, card in sorted(held_cards.items()):
        if number >= len(devices) or devices[number] == card:
            continue
        for other, candidate in enumerate(devices):
            if candidate == card and held_cards.get(other) != card:
                devices[number], devices[other] = card, devices[number]
                break


def _keep_held(
    node: Node, devices: list[Card], models: Sequence[str], held: Collection[int]
) -> list[Card]:
    """Add the registered devices that running pods hold, if the node now reports too few.

    `models` is the registered list, and `held` has numbers in it.
    """
    numbers = sorted(number for number in held if number < len(models))
    if not (node.gpu_resource or node.gpu_drivers or node.gpu_slices) and numbers:
        # An allocation is charged for the models at its numbers. The idle devices in between match no pod.
        return [Card("", "", model) for model in models[: numbers[-1] + 1]]
    return devices + [Card("", "", models[number]) for number in numbers[len(devices) :]]


def _describe_memory(devices: Sequence[Card]) -> dict[str, str]:
    sizes = [card.memory_gb for card in devices]
    if min(sizes, default=0) <= 0:
        return {}
    attributes = {MEMORY_ATTRIBUTE: f"{min(sizes):g}"}
    listed = ",".join(f"{size:g}" for size in sizes)
    if len(set(sizes)) > 1 and len(listed) <= NAME_BYTES_MAX:
        attributes[CARD_MEMORY_ATTRIBUTE] = listed
    return attributes


def build_registration(
    node: Node,
    cluster: str,
    taken: Counter[str],
    markers: Iterable[str],
    selected: Container[str],
    *,
    taken_cards: Iterable[Card] = (),
    held_cards: Mapping[int, Card] = {},
    withdrawn: Sequence[Card] = (),
    registered_models: Sequence[str] = (),
    held_numbers: Collection[int] = (),
) -> fleet_pb2.NodeValues:
    """Describe a node to raftalloc.

    Args:
        node: The node.
        cluster: The Kubernetes cluster's name.
        taken: The amounts that pods use without an allocation.
        markers: The attributes that stand for the complex selectors which match the node (see
            `node_filter`).
        selected: The label keys that waiting pods select on, which go first if not all fit.
        taken_cards: The claimed GPUs among `taken`.
        held_cards: The claimed GPU behind each device number that an allocation has.
        withdrawn: The GPUs that pods use, although no slice offers them any more.
        registered_models: The device list of the last registration.
        held_numbers: The numbers in that list which the allocations of bound pods have.
    """
    # A GPU in use still counts, but only what the node offers decides which pods may come.
    counted = with_cards(node, sorted([*node.cards, *withdrawn]), ()) if withdrawn else node
    capacity = Counter(counted.allocatable) - taken
    devices = _list_devices(counted, capacity, taken_cards)
    _renumber(devices, held_cards)
    devices = _keep_held(node, devices, registered_models, held_numbers)
    del capacity[GPU]  # The device list stands for it.
    # Attributes are added in order of importance, because those beyond the limit are dropped.
    attributes = {naming.CLUSTER_ATTRIBUTE: cluster, naming.NAME_ATTRIBUTE: node.name}
    if node.gpu_resource:
        attributes[naming.GPU_ATTRIBUTE] = node.gpu_resource
    attributes |= {naming.driver_attribute(driver): driver for driver in node.gpu_drivers}
    attributes |= dict.fromkeys(sorted(markers), "")
    attributes |= _describe_memory(devices)
    keys = [key for key in node.labels if len(key) <= NAME_BYTES_MAX]
    for key in sorted(keys, key=lambda key: (key not in selected, len(key), key)):
        if key != naming.CORDON_ATTRIBUTE:
            attributes.setdefault(key, node.labels[key])
    hard = {taint.name: taint.value for taint in node.taints if taint.effect != SOFT_EFFECT}
    soft = {taint.name: taint.value for taint in node.taints if taint.effect == SOFT_EFFECT}
    return fleet_pb2.NodeValues(
        # A node needs some capacity. No pod fits in a thousandth of a pod slot.
        capacity=capacity or {POD_SLOTS: 1},
        devices=[card.model for card in devices],
        attributes=dict(islice(attributes.items(), ATTRIBUTES_MAX)),
        # Dropping a hard taint would admit pods that it should repel, so too many become one catch-all.
        taints=hard if len(hard) <= TAINTS_MAX else {f"{naming.DOMAIN}too-many-taints": ""},
        soft_taints=dict(islice(soft.items(), TAINTS_MAX)),
    )
