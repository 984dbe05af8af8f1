"""Map a node's device numbers, which count from 0, to the cards that its machine offered.

Discovery records the cards in node attributes. If only cards 2 and 3 are offered, `gpu.indices` is
"2,3", and device 0 is card 2. The UUIDs fill `gpu.uuids.0`, `gpu.uuids.1` and so on, because one
value is too short for all of them. `gpu.memory_gb` is the size of the smallest card, or a list of
each card's. Discovery puts that list in `gpu.card_memory_gb`, and only if the sizes differ.
"""

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.resources import card_identity

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import fleet_pb2

INDICES_ATTRIBUTE: Final = card_identity.INDICES_ATTRIBUTE
UUIDS_PREFIX: Final = card_identity.UUIDS_PREFIX
MEMORY_ATTRIBUTE: Final = "gpu.memory_gb"
CARD_MEMORY_ATTRIBUTE: Final = "gpu.card_memory_gb"
_UUIDS_PER_ATTRIBUTE: Final = 6
_SIZE: Final = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")


@dataclass(frozen=True, slots=True)
class GpuCard:
    """A physical GPU or MIG instance.

    Attributes:
        index: The number shown by nvidia-smi, or `GPU:INSTANCE` for a MIG instance. On a node that
            was registered by hand, it is the device number.
        uuid: The driver's UUID, or empty if the node has not reported it.
        model: The model name.
        busy: Whether a process without an allocation was using it at the node's last report.
        memory_mib: Its size by the node's `gpu.memory_gb`, or None if that is unknown.
        out_of_service: "cordoned" or "withheld" if it is out of service, and otherwise empty.
    """

    index: str
    uuid: str
    model: str
    busy: bool
    memory_mib: int | None = field(default=None, compare=False)
    out_of_service: str = field(default="", compare=False)

    @property
    def cuda_name(self) -> str:
        """Its entry in `CUDA_VISIBLE_DEVICES`: the UUID if known, as CUDA may order cards differently."""
        return self.uuid or self.index


def card_attributes(indices: Sequence[str], uuids: Sequence[str]) -> dict[str, str]:
    """Return the attributes that record a machine's cards, given in device order."""
    attributes = {INDICES_ATTRIBUTE: ",".join(indices)}
    for number, start in enumerate(range(0, len(uuids), _UUIDS_PER_ATTRIBUTE)):
        attributes[f"{UUIDS_PREFIX}{number}"] = ",".join(
            uuids[start : start + _UUIDS_PER_ATTRIBUTE]
        )
    return attributes


def list_cards(node: fleet_pb2.Node) -> tuple[GpuCard, ...]:
    """Return the card behind each of a node's devices."""
    recorded = node.attributes.get(INDICES_ATTRIBUTE, "")
    indices = dict(enumerate(recorded.split(","))) if recorded else {}
    # An operator who overrides the indices leaves the discovered UUIDs out of step.
    is_overridden = f"attributes.{INDICES_ATTRIBUTE}" in node.overrides
    uuids = {} if is_overridden else dict(enumerate(card_identity.read_uuids(node.attributes)))
    sizes_mib = {number: int(1024 * float(size)) for number, size in enumerate(card_sizes(node))}
    return tuple(
        GpuCard(
            indices.get(number, str(number)),
            uuids.get(number, ""),
            device.model,
            device.busy,
            sizes_mib.get(number),
            "cordoned" if device.cordoned else "withheld" if device.withheld else "",
        )
        for number, device in enumerate(node.devices)
    )


def card_sizes(node: fleet_pb2.Node) -> list[str]:
    """Return the memory of each of a node's devices in GB, or nothing if it is unknown."""
    text = node.attributes.get(MEMORY_ATTRIBUTE, "")
    if text and f"attributes.{MEMORY_ATTRIBUTE}" not in node.overrides:
        text = node.attributes.get(CARD_MEMORY_ATTRIBUTE, text)
    sizes = [size.strip() for size in text.split(",")]
    if len(sizes) == 1:
        sizes *= len(node.devices)
    return sizes if len(sizes) == len(node.devices) and all(map(_SIZE.fullmatch, sizes)) else []
