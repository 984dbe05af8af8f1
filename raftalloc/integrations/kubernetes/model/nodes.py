"""The fields of a Kubernetes node that the controller keeps, and its registration."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.quantities import (
    DEVICE_UNITS,
    DEVICES_PER_NODE_MAX,
    GPU,
    NAME_BYTES_MAX,
)
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.node_filter import (
    CORDON_TAINTS,
    SOFT_EFFECT,
    TAINTS_MAX,
    Taint,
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
    from collections.abc import Container, Iterable, Mapping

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
        gpu_resource: The name of its GPU resource, or "".
        taints: Its taints, except those that stand for a cordon.
        cordon_reason: The reason why it is cordoned, or "".
        cordon_taints: The taints that a pod must tolerate to run there anyway.
        offers: `allocatable` without rounding, in thousandths by Kubernetes resource.
        gpu_slices: The names of its resources that are parts of a GPU.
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

    @property
    def gpu_model(self) -> str:
        return next(filter(None, map(self.labels.get, _MODEL_LABELS)), self.gpu_resource)

    def accepts(self, pod: Gated) -> bool:
        """Return whether kube-scheduler's node, affinity and taint filters would pass."""
        hard = [taint for taint in self.taints + self.cordon_taints if taint.effect != SOFT_EFFECT]
        return (
            pod.gpu_resource in ("", self.gpu_resource)
            and pod.selector.matches(self.labels)
            and all(
                any(toleration.covers(taint) for toleration in pod.tolerations) for taint in hard
            )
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


def build_registration(
    node: Node, cluster: str, taken: Counter[str], markers: Iterable[str], selected: Container[str]
) -> fleet_pb2.NodeValues:
    """Describe a node to raftalloc.

    Args:
        node: The node.
        cluster: The Kubernetes cluster's name.
        taken: The amounts that pods use without an allocation.
        markers: The attributes that stand for the complex selectors which match the node (see
            `node_filter`).
        selected: The label keys that waiting pods select on, which go first if not all fit.
    """
    capacity = Counter(node.allocatable) - taken
    # The `gpu` capacity counts slices too (see `to_amounts`), and is registered as a device list.
    # Each slice is a device whose model is its resource name. The remaining GPUs are whole.
    slices = {name: capacity[resource_kind(name) or ""] // DEVICE_UNITS for name in node.gpu_slices}
    whole = capacity.pop(GPU, 0) // DEVICE_UNITS - sum(slices.values())
    devices = Counter({node.gpu_model: whole, **slices}).elements()
    # Attributes are added in order of importance, because those beyond the limit are dropped.
    attributes = {naming.CLUSTER_ATTRIBUTE: cluster, naming.NAME_ATTRIBUTE: node.name}
    if node.gpu_resource:
        attributes[naming.GPU_ATTRIBUTE] = node.gpu_resource
    attributes |= dict.fromkeys(sorted(markers), "")
    keys = [key for key in node.labels if len(key) <= NAME_BYTES_MAX]
    for key in sorted(keys, key=lambda key: (key not in selected, len(key), key)):
        if key != naming.CORDON_ATTRIBUTE:
            attributes.setdefault(key, node.labels[key])
    hard = {taint.name: taint.value for taint in node.taints if taint.effect != SOFT_EFFECT}
    soft = {taint.name: taint.value for taint in node.taints if taint.effect == SOFT_EFFECT}
    return fleet_pb2.NodeValues(
        # A node needs some capacity. No pod fits in a thousandth of a pod slot.
        capacity=capacity or {POD_SLOTS: 1},
        devices=list(islice(devices, DEVICES_PER_NODE_MAX)),
        attributes=dict(islice(attributes.items(), ATTRIBUTES_MAX)),
        # Dropping a hard taint would admit pods that it should repel, so too many become one catch-all.
        taints=hard if len(hard) <= TAINTS_MAX else {f"{naming.DOMAIN}too-many-taints": ""},
        soft_taints=dict(islice(soft.items(), TAINTS_MAX)),
    )
