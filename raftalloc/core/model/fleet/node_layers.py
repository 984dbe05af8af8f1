"""Merge discovered values with an operator's settings.

A node has three layers of values, each of which overrides the one before: the latest discovery
report, the options that were passed to discovery, and the operator's settings. A layer maps keys
such as `capacity.cpu`, `attributes.zone`, `devices` and `static` to text.

A plain registration records no layers, and neither do rules 1 and 2. They are then inferred, and a
value that an operator may have set is kept.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import MergeNode, RegisterNode
from raftalloc.core.model.events import NodeRegistered
from raftalloc.core.model.quantities import (
    ATTRIBUTES_MAX,
    DEVICE_UNITS,
    GPU,
    KINDS_MAX,
    TAINTS_MAX,
)
from raftalloc.core.model.rejections import Rejection

Pairs = tuple[tuple[str, str], ...]

OPERATOR: Final = "operator"
PROGRAM: Final = "program"
AGENT: Final = "agent"
KUBERNETES: Final = "kubernetes"
_UNKNOWN: Final = ""
_RANKS: Final = {_UNKNOWN: 0, PROGRAM: 1, AGENT: 2, KUBERNETES: 3}
"""A report never replaces one of higher rank: a program may see only a part of its machine."""

DEVICES: Final = "devices"
STATIC: Final = "static"
GROUP_LIMITS: Final = {
    "capacity": KINDS_MAX,
    "attributes": ATTRIBUTES_MAX,
    "taints": TAINTS_MAX,
    "soft_taints": TAINTS_MAX,
}
"""The most keys that one layer can have with each prefix."""

CLUSTER_ATTRIBUTE: Final = "raftalloc.io/cluster"
CORDON_ATTRIBUTE: Final = "raftalloc.io/cordon-reason"
"""The Kubernetes controller marks its nodes, and those that it has cordoned."""

# The attributes of node agents that recorded no layers. Decisions depend on these lists.
_KERNEL: Final = "attributes.kernel"
_GPU_INDICES: Final = "attributes.gpu.indices"
_VOLATILE_KEYS: Final = (_KERNEL, "attributes.cpu.frequency_mhz")
_GPU_KEYS: Final = (
    DEVICES,
    _GPU_INDICES,
    *(f"attributes.gpu.{name}" for name in ("model", "memory_gb", "compute_capability")),
)
_MACHINE_KEYS: Final = (
    *_VOLATILE_KEYS,
    *_GPU_KEYS,
    *(f"capacity.{kind}" for kind in ("cpu", "memory", "disk", "network")),
    *(f"attributes.{name}" for name in ("hostname", "os", "arch", "cpu.architecture")),
    *(f"attributes.{name}" for name in ("disk.type", "network.speed_mbps")),
)


@dataclass(slots=True)
class Layers:
    """A node's three layers, and the source of its report."""

    source: str = _UNKNOWN
    discovered: dict[str, str] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    settings: dict[str, str] = field(default_factory=dict)


def merge(existing: NodeRegistered | None, command: MergeNode) -> NodeRegistered | Rejection:
    """Return a node's registration after `command`."""
    work.spend(200)
    layers = read_layers(existing) if existing else Layers()
    if command.source == OPERATOR:
        if existing is None:
            layers.settings[STATIC] = "true"
        _apply_settings(layers, command)
    else:
        _apply_report(layers, command)
    for group, limit in GROUP_LIMITS.items():
        if any(len(_select(each, group)) > limit for each in (layers.options, layers.settings)):
            return Rejection(rejections.LIMIT_REACHED, group, f"{group} keys", (("limit", limit),))
    values = layers.discovered | layers.options | layers.settings
    node = build_node(command.node_id, values, provider=command.provider)
    if not node.capacity:
        return Rejection(rejections.NODE_STATE, "capacity", command.node_id)
    if layers == _infer_layers(node):
        return node
    return replace(
        node,
        discovered_by=layers.source,
        discovered=to_pairs(layers.discovered),
        options=to_pairs(layers.options),
        settings=to_pairs(layers.settings),
    )


def from_plain_command(command: RegisterNode) -> NodeRegistered:
    return NodeRegistered(
        command.node_id,
        command.provider,
        command.capacity,
        command.devices,
        command.attributes,
        command.static,
        command.taints,
        command.soft_taints,
    )


def to_plain_command(node: NodeRegistered) -> RegisterNode:
    """Return the command that registers the same values without their layers."""
    return RegisterNode(
        node.node_id,
        node.provider,
        node.capacity,
        node.devices,
        node.attributes,
        node.static,
        node.taints,
        node.soft_taints,
    )


def flatten(devices: Sequence[str], **groups: Iterable[tuple[str, object]]) -> dict[str, str]:
    """Build a layer. A GPU capacity of 0 stands for an empty list of devices."""
    values = {f"{name}.{key}": str(value) for name in groups for key, value in groups[name]}
    if values.pop(f"capacity.{GPU}", "") == "0" or devices:
        values[DEVICES] = "\n".join(devices)  # A name cannot contain a line break.
    return values


def build_node(node_id: str, values: Mapping[str, str], *, provider: bool) -> NodeRegistered:
    """Convert a layer to a registration."""
    devices = tuple(filter(None, values.get(DEVICES, "").split("\n")))
    capacity = {kind: int(amount) for kind, amount in _select(values, "capacity")}
    capacity[GPU] = len(devices) * DEVICE_UNITS
    return NodeRegistered(
        node_id,
        provider,
        tuple(sorted((kind, amount) for kind, amount in capacity.items() if amount)),
        devices,
        _select(values, "attributes"),
        values.get(STATIC) == "true",
        _select(values, "taints"),
        _select(values, "soft_taints"),
    )


def infer_report(values: Mapping[str, str]) -> dict[str, str]:
    """Return the discovered values of a node that records no layers, or none if it is declared."""
    layers = _infer_layers(build_node("", values, provider=False))
    # An operator may well label a kernel, but discovery reports all of these.
    is_machine = all(f"attributes.{name}" in values for name in ("hostname", "os", "arch"))
    return layers.discovered if is_machine or layers.source else {}


def to_pairs(values: Mapping[str, str]) -> Pairs:
    return tuple(sorted(values.items()))


def _select(values: Mapping[str, str], group: str) -> Pairs:
    prefix = f"{group}."
    return to_pairs({key[len(prefix) :]: values[key] for key in values if key.startswith(prefix)})


def read_layers(node: NodeRegistered) -> Layers:
    if not (node.discovered_by or node.discovered or node.options or node.settings):
        return _infer_layers(node)
    return Layers(
        node.discovered_by, dict(node.discovered), dict(node.options), dict(node.settings)
    )


def _infer_layers(node: NodeRegistered) -> Layers:
    values = flatten(
        node.devices,
        capacity=node.capacity,
        attributes=node.attributes,
        taints=node.taints,
        soft_taints=node.soft_taints,
    )
    static = {STATIC: "true"} if node.static else {}
    if f"attributes.{CLUSTER_ATTRIBUTE}" in values:
        return Layers(KUBERNETES, values, options=static)
    if _KERNEL not in values:
        return Layers(settings=values | static)
    discovered = {key: values.pop(key) for key in _MACHINE_KEYS if key in values}
    options = {
        key: values.pop(key) for key in list(values) if key.startswith(("attributes.", "capacity."))
    }
    return Layers(_UNKNOWN, discovered, options, values | static)


def _apply_settings(layers: Layers, command: MergeNode) -> None:
    values = dict(command.values)
    for group in command.replaced:
        cleared = [layers.settings] if _select(values, group) else [layers.settings, layers.options]
        for layer in cleared:
            for key, _ in _select(layer, group):
                del layer[f"{group}.{key}"]
    for key in command.unset:
        layers.options.pop(key, None)
        layers.settings.pop(key, None)
    layers.settings |= values


def _apply_report(layers: Layers, command: MergeNode) -> None:
    if layers.source == _UNKNOWN and layers.discovered:
        layers.options = _find_overrides(layers.discovered, command) | layers.options
    if _RANKS[command.source] >= _RANKS[layers.source]:
        layers.source, layers.discovered = command.source, dict(command.discovered)
    layers.options |= dict(command.values)


def _find_overrides(registered: Mapping[str, str], command: MergeNode) -> dict[str, str]:
    """Return the values of unknown origin that match neither this report nor the previous one."""
    reports = [dict(command.discovered), dict(command.previous or command.discovered)]
    refreshed: tuple[str, ...] = _VOLATILE_KEYS
    if command.source == AGENT and _GPU_INDICES in registered and DEVICES in registered:
        refreshed += _GPU_KEYS  # Restarting the agent is the way to drop a failed GPU.
    overrides = {}
    for key in _MACHINE_KEYS:
        if key in refreshed or any(each.get(key) == registered.get(key) for each in reports):
            continue
        if key in registered:
            overrides[key] = registered[key]
        elif key.startswith("capacity."):
            overrides[key] = "0"
        elif key == DEVICES and _GPU_INDICES in registered:
            overrides[key] = ""
    return overrides
