"""The GPUs that drivers publish for dynamic resource allocation, and the classes that select them.

Each GPU gets the resource name that a device plugin would give it, so that both count alike.
"""

import re
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote, unquote

from raftalloc.integrations.kubernetes.model.quantities import GIB, parse_resource_list
from raftalloc.integrations.kubernetes.model.selectors import Equalities, read_equalities

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object

GPU_DRIVERS: Final = {"gpu.nvidia.com": "nvidia.com/gpu", "gpu.amd.com": "amd.com/gpu"}
"""The resource name of each driver's whole GPUs. The driver's own class for them has its name."""
_WHOLE_TYPES: Final = ("", "gpu", "amdgpu")
_PARTITION_TYPES: Final = ("mig", "amdgpu-partition")
_PASSTHROUGH: Final = "vfio"
"""The type under which a driver lists a card a second time, for virtual machines."""
_MIG_PREFIX: Final = "nvidia.com/mig-"
_PRODUCT_PREFIX: Final = "productName="
_DRIVER_TEST: Final = re.compile(r"""device\.driver\s*==\s*['"]([^'"]+)['"]""")
_TYPE_TEST: Final = re.compile(r"""device\.attributes\[[^]]+]\.type\s*==\s*['"]gpu['"]""")


class Card(NamedTuple):
    """A GPU or a partition of one.

    Attributes:
        model: Its model in raftalloc.
        memory_gb: Its memory, or 0 if that is unknown.
        product: Its attribute `productName`, or "".
    """

    driver: str
    resource: str
    model: str
    memory_gb: float = 0
    product: str = ""

    @property
    def variant(self) -> str:
        """Its MIG profile or else its product, as a key of `Pod.requests` and `Node.offers`, or ""."""
        if self.resource.startswith(_MIG_PREFIX):
            return self.resource
        # Without a slash, the key is no Kubernetes resource, and so gets no kind.
        return self.product and _PRODUCT_PREFIX + quote(self.product, safe="")


def read_variant(variant: str) -> tuple[str, str]:
    """Return the attribute that a `Card.variant` stands for, and its value."""
    if variant.startswith(_MIG_PREFIX):
        return "profile", variant.removeprefix(_MIG_PREFIX).replace(".me", "+me")
    return "productName", unquote(variant.removeprefix(_PRODUCT_PREFIX))


class ResourceSlice(NamedTuple):
    """A part of a GPU driver's pool.

    Attributes:
        cards: The usable GPUs of its node, by device name.
        tainted: Its other GPUs.
        irregular: The products of which it can serve more claims than `cards` suggests. "" is an unknown one.
    """

    driver: str
    pool: str
    generation: int
    node: str
    cards: Mapping[str, Card]
    tainted: Mapping[str, Card]
    irregular: frozenset[str]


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
        equalities: All that it demands of devices, or None if it has other conditions.
    """

    driver: str
    selection: Selection
    is_selective: bool
    extended_resource: str
    equalities: Equalities | None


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
        equalities=read_equalities(selectors),
    )


def find_named_card(device_class: DeviceClass, equalities: Equalities | None) -> Card | None:
    """Return the GPU that a class and a request describe, if they name only a product or a MIG profile."""
    if device_class.equalities is None or equalities is None:
        return None
    driver = device_class.driver
    demanded = device_class.equalities | equalities | {("driver", driver)}
    values = dict(demanded)
    if len(values) < len(demanded):
        return None  # They contradict each other.
    product = values.get("productName", "")
    if "profile" in values and values.get("type", "mig") == "mig":
        resource = _to_mig_resource(values["profile"])
        return Card(driver, resource, resource, product=product)
    if product and "profile" not in values and values.get("type", "") in _WHOLE_TYPES:
        return Card(driver, GPU_DRIVERS[driver], product, product=product)
    return None


def project_slice(body: Object) -> ResourceSlice | None:
    """Return a slice's GPUs, or None if it belongs to another driver."""
    spec = body["spec"]
    driver = spec["driver"]
    if driver not in GPU_DRIVERS:
        return None
    node = spec.get("nodeName", "")
    cards: dict[str, Card] = {}
    tainted: dict[str, Card] = {}
    irregular = set()
    for device in spec.get("devices") or ():
        device_type = _attribute(device, driver, "type")
        if _PASSTHROUGH in device_type:
            continue
        is_tainted = any(taint["effect"] != "None" for taint in device.get("taints", ()))
        # Partitions that draw on counters overlap each other and their card.
        is_fixed_partition = device_type in _PARTITION_TYPES and not device.get("consumesCounters")
        is_card = device_type in _WHOLE_TYPES or is_fixed_partition
        if is_card:
            found = tainted if is_tainted else cards
            found[device["name"]] = _project_card(device, driver, device_type)
        is_regular = node and is_card and not device.get("allowMultipleAllocations")
        if not (is_regular or is_tainted):
            irregular.add(_attribute(device, driver, "productName"))
    pool = spec["pool"]
    generation = pool.get("generation", 0)
    return ResourceSlice(
        driver, pool["name"], generation, node, cards, tainted, frozenset(irregular)
    )


def _to_mig_resource(profile: str) -> str:
    return _MIG_PREFIX + profile.replace("+", ".")


def _project_card(device: Object, driver: str, device_type: str) -> Card:
    resource = GPU_DRIVERS[driver]
    product = _attribute(device, driver, "productName")
    model = product or resource
    if device_type == "mig":
        resource = model = _to_mig_resource(_attribute(device, driver, "profile"))
    memory = _look_up(device.get("capacity", {}), driver, "memory").get("value", "0")
    memory_bytes = parse_resource_list({"memory": memory})["memory"] / 1000
    return Card(driver, resource, model, round(memory_bytes / GIB, 1), product)


def _attribute(device: Object, driver: str, name: str) -> str:
    return str(_look_up(device.get("attributes", {}), driver, name).get("string", "")).strip()


def _look_up(values: Mapping[str, Object], driver: str, name: str) -> Object:
    """Return an attribute or a capacity, whose name may have the driver as its domain."""
    return values.get(name) or values.get(f"{driver}/{name}") or {}
