"""Identify the physical card behind a device number. `api.gpu_cards` describes the attributes."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftalloc.core.model.events import NodeRegistered

# Decisions depend on this format.
INDICES_ATTRIBUTE: Final = "gpu.indices"
UUIDS_PREFIX: Final = "gpu.uuids."


class CardId(NamedTuple):
    """A card's index in nvidia-smi, and its UUID if that is known."""

    number: str
    uuid: str

    def matches(self, other: CardId) -> bool:
        """Compare two cards of one machine. The driver can renumber them, so UUIDs come first."""
        if self.uuid and other.uuid:
            return self.uuid == other.uuid
        return self.number == other.number


def read_uuids(attributes: Mapping[str, str]) -> list[str]:
    uuids: list[str] = []
    number = 0
    while value := attributes.get(f"{UUIDS_PREFIX}{number}"):
        uuids += value.split(",")
        number += 1
    return uuids


def identify_cards(node: NodeRegistered, devices: Sequence[int] | None = None) -> list[CardId]:
    """Return the cards behind some device numbers, by default all that the node has."""
    attributes = dict(node.attributes)
    recorded = attributes.get(INDICES_ATTRIBUTE)
    indices = dict(enumerate(recorded.split(","))) if recorded else {}
    # Overridden indices leave the discovered UUIDs out of step.
    is_overridden = f"attributes.{INDICES_ATTRIBUTE}" in dict(node.options + node.settings)
    uuids = {} if is_overridden else dict(enumerate(read_uuids(attributes)))
    numbers = range(len(node.devices)) if devices is None else devices
    return [CardId(indices.get(each, str(each)), uuids.get(each, "")) for each in numbers]


def find_device(node: NodeRegistered, number: str) -> int:
    """Return the device behind a card's index in nvidia-smi, or -1."""
    numbers = [card.number for card in identify_cards(node)]
    return numbers.index(number) if number in numbers else -1
