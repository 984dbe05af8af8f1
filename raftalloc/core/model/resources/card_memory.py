"""Read the memory of GPU cards, and convert a size to a share of one. All sizes are in MiB."""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import DEVICE_UNITS, unit_scale

if TYPE_CHECKING:
    from raftalloc.core.model.events import NodeRegistered

# Decisions depend on this format. `api.gpu_cards` describes it, and has the reader for clients.
MEMORY_ATTRIBUTE: Final = "gpu.memory_gb"
_CARD_MEMORY_ATTRIBUTE: Final = "gpu.card_memory_gb"
_GIGABYTES: Final = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")

CARD_MIB_MAX: Final = 1 << 40
"""More than any card can declare."""


def read_gigabytes(
    attributes: Mapping[str, str], devices: int, *, is_overridden: bool = False
) -> list[str]:
    """Return the GB of each card as written, or empty strings if the attributes do not give them all."""
    text = attributes.get(MEMORY_ATTRIBUTE, "")
    if text and not is_overridden:
        text = attributes.get(_CARD_MEMORY_ATTRIBUTE, text)
    sizes = [part.strip(" ") for part in text.split(",")]
    if len(sizes) == 1:
        sizes *= devices
    is_complete = len(sizes) == devices and all(map(_GIGABYTES.fullmatch, sizes))
    return sizes if is_complete else [""] * devices


def node_gigabytes(node: NodeRegistered) -> list[str]:
    """Return `read_gigabytes` for a node. An operator's value wins over the discovered list."""
    is_overridden = f"attributes.{MEMORY_ATTRIBUTE}" in dict(node.options + node.settings)
    return read_gigabytes(dict(node.attributes), len(node.devices), is_overridden=is_overridden)


def to_mib(gigabytes: str) -> int:
    """Convert a size from `read_gigabytes`. An unknown size is 0."""
    whole, _, decimals = gigabytes.partition(".")
    divisor: int = 10 ** len(decimals)
    return int(whole + decimals or 0) * unit_scale("memory") // divisor


def share_of(mib: int, card_mib: int) -> int:
    """Return the fewest GPU units that hold `mib` on a card."""
    return -(-DEVICE_UNITS * mib // card_mib)


def smallest_card(mib: int, share: int) -> int:
    """Return the smallest card on which `share` units hold `mib`."""
    return -(-DEVICE_UNITS * mib // share)


def largest_card(mib: int, share: int) -> int:
    """Return the largest card on which `mib` needs all of `share`."""
    return smallest_card(mib, share - 1) - 1 if share > 1 else CARD_MIB_MAX


def suits(card_mib: int, card_range: tuple[int, ...]) -> bool:
    """Return whether a card is within a `PlacementSpec.card_range`."""
    return not card_range or card_range[0] <= card_mib <= card_range[1]
