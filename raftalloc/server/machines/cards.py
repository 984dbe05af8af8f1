"""Rewrite the cards of a discovery report, so that allocated device numbers keep their cards."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.gpu_cards import CARD_MEMORY_ATTRIBUTE, MEMORY_ATTRIBUTE, card_attributes
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.quantities import DEVICES_PER_NODE_MAX
from raftalloc.core.model.resources.card_identity import CardId, identify_cards

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from raftalloc.core.model.events import NodeRegistered

_CAPABILITY: Final = "gpu.compute_capability"


class Card(NamedTuple):
    """A card's discovered values. `capability` is the lowest in the report that listed it."""

    identity: CardId
    model: str
    memory_gb: str
    capability: str

    def is_among(self, cards: Iterable[Card]) -> bool:
        return any(self.identity.matches(each.identity) for each in cards)


def read_cards(node: NodeRegistered) -> list[Card]:
    attributes = dict(node.attributes)
    sizes = dict(enumerate(attributes.get(CARD_MEMORY_ATTRIBUTE, "").split(",")))
    smallest = attributes.get(MEMORY_ATTRIBUTE, "")
    capability = attributes.get(_CAPABILITY, "")
    return [
        Card(identity, node.devices[device], sizes.get(device) or smallest, capability)
        for device, identity in enumerate(identify_cards(node))
    ]


def arrange(old: Sequence[Card], reported: Sequence[Card], kept: Collection[int]) -> list[Card]:
    """Order the reported cards like the old ones. The devices in `kept` stay, reported or not.

    Device numbers have no gaps. A missing card below a kept one is therefore replaced by the last
    card, or stays if that cannot move.
    """
    added = list(reported)
    slots: list[Card | None] = []
    for device, card in enumerate(old):
        found = next((each for each in added if each.identity.matches(card.identity)), None)
        if found:
            added.remove(found)
        slots.append(found or (card if device in kept else None))
    fixed_count = max(kept, default=-1) + 1
    movable = [*filter(None, slots[fixed_count:]), *added]
    fixed = [
        card or (movable.pop() if movable else old[device])
        for device, card in enumerate(slots[:fixed_count])
    ]
    return (fixed + movable)[:DEVICES_PER_NODE_MAX]


def with_cards(report: Mapping[str, str], cards: Sequence[Card]) -> dict[str, str]:
    """Return a report's layer with other cards."""
    rest = {
        key: value
        for key, value in report.items()
        if key != node_layers.DEVICES and not key.startswith("attributes.gpu.")
    }
    if not cards:
        return rest
    models = [card.model for card in cards]
    sizes = [card.memory_gb for card in cards]
    attributes = card_attributes(
        [card.identity.number for card in cards], [card.identity.uuid for card in cards]
    )
    attributes[MEMORY_ATTRIBUTE] = _lowest(sizes)
    attributes[_CAPABILITY] = _lowest(card.capability for card in cards)
    if len(set(models)) == 1:
        attributes["gpu.model"] = models[0]
    if all(sizes) and len(set(sizes)) > 1:
        attributes[CARD_MEMORY_ATTRIBUTE] = ",".join(sizes)
    known = [(key, value) for key, value in attributes.items() if value.strip(",")]
    return rest | node_layers.flatten(models, attributes=known)


def _lowest(numbers: Iterable[str]) -> str:
    """Return the lowest of some decimal numbers, or "" if any is unknown."""
    return min(numbers, key=lambda text: (len(text.partition(".")[0]), text))
