"""The GPUs that drivers publish for dynamic resource allocation, and the classes that select them.

Each GPU gets the resource name that a device plugin would give it, so that both count alike.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.kubernetes.model.quantities import GIB, parse_resource_list

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object

GPU_DRIVERS: Final = {"gpu.nvidia.com": "nvidia.com/gpu", "gpu.amd.com": "amd.com/gpu"}
"""The resource name of each driver's whole GPUs. The driver's own class for them has its name."""
_WHOLE_TYPES: Final = ("", "gpu", "amdgpu")
_PARTITION_TYPES: Final = ("mig", "amdgpu-partition")
_PASSTHROUGH: Final = "vfio"
"""The type under which a driver lists a card a second time, for virtual machines."""
_DRIVER_TEST: Final = re.compile(r"""device\.driver\s*==\s*['"]([^'"]+)['"]""")
_TYPE_TEST: Final = re.compile(r"""device\.attributes\[[^]]+]\.type\s*==\s*['"]gpu['"]""")


class Card(NamedTuple):
    """A GPU or a partition of one. `memory_gb` is 0 if it is unknown."""

    driver: str
    resource: str
    model: str
    memory_gb: float = 0


class ResourceSlice(NamedTuple):
    """A part of a GPU driver's pool.

    Attributes:
        cards: The usable GPUs of its node, by device name.
        is_irregular: Whether it can serve more claims than `cards` suggests.
    """

    driver: str
    pool: str
    generation: int
    node: str
    cards: Mapping[str, Card]
    is_irregular: bool


class Selection(Enum):
    """The devices of a GPU driver from which a class chooses."""

    WHOLE = auto()
    MIG = auto()
    ANY = auto()
    PASSTHROUGH = auto()


class DeviceClass(NamedTuple):
    """A DeviceClass.

    Attributes:
        driver: Its GPU driver, or "" if it is not known to select GPUs.
        is_selective: Whether it may refuse some of that driver's whole GPUs.
        extended_resource: The resource name by which containers can request it, or "".
    """

    driver: str
    selection: Selection
    is_selective: bool
    extended_resource: str


def project_class(body: Object) -> DeviceClass:
    """Recognize a class by its name, or by the driver that its selectors name. No CEL is evaluated."""
    name = body["metadata"]["name"]
    spec = body.get("spec", {})
    selectors = spec.get("selectors") or ()
    text = " && ".join(each.get("cel", {}).get("expression", "") for each in selectors)
    named = set(_DRIVER_TEST.findall(text))
    driver = named.pop() if len(named) == 1 else ""
    selection = Selection.PASSTHROUGH if _PASSTHROUGH in text else Selection.ANY
    if name in GPU_DRIVERS:
        driver, selection = name, Selection.WHOLE
    elif name == "mig.nvidia.com":
        driver, selection = "gpu.nvidia.com", Selection.MIG
    other_tests = _TYPE_TEST.sub("", _DRIVER_TEST.sub("", text)).strip("& \n")
    return DeviceClass(
        driver=driver if driver in GPU_DRIVERS else "",
        selection=selection,
        is_selective=bool(other_tests) or selection is not Selection.WHOLE,
        extended_resource=spec.get("extendedResourceName", ""),
    )


def project_slice(body: Object) -> ResourceSlice | None:
    """Return a slice's GPUs, or None if it belongs to another driver."""
    spec = body["spec"]
    driver = spec["driver"]
    if driver not in GPU_DRIVERS:
        return None
    node = spec.get("nodeName", "")
    cards = {}
    is_irregular = not node
    for device in spec.get("devices") or ():
        device_type = _attribute(device, driver, "type")
        is_tainted = any(taint["effect"] != "None" for taint in device.get("taints", ()))
        if is_tainted or _PASSTHROUGH in device_type:
            continue
        # Partitions that draw on counters overlap each other and their card.
        is_fixed_partition = device_type in _PARTITION_TYPES and not device.get("consumesCounters")
        if device_type in _WHOLE_TYPES or is_fixed_partition:
            cards[device["name"]] = _project_card(device, driver, device_type)
        if device["name"] not in cards or device.get("allowMultipleAllocations"):
            is_irregular = True
    pool = spec["pool"]
    return ResourceSlice(driver, pool["name"], pool.get("generation", 0), node, cards, is_irregular)


def _project_card(device: Object, driver: str, device_type: str) -> Card:
    resource = GPU_DRIVERS[driver]
    model = _attribute(device, driver, "productName") or resource
    if device_type == "mig":
        profile = _attribute(device, driver, "profile").replace("+", ".")
        resource = model = f"nvidia.com/mig-{profile}"
    memory = _look_up(device.get("capacity", {}), driver, "memory").get("value", "0")
    memory_bytes = parse_resource_list({"memory": memory})["memory"] / 1000
    return Card(driver, resource, model, round(memory_bytes / GIB, 1))


def _attribute(device: Object, driver: str, name: str) -> str:
    return str(_look_up(device.get("attributes", {}), driver, name).get("string", "")).strip()


def _look_up(values: Mapping[str, Object], driver: str, name: str) -> Object:
    """Return an attribute or a capacity, whose name may have the driver as its domain."""
    return values.get(name) or values.get(f"{driver}/{name}") or {}
