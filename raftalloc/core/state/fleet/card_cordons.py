"""Match the cordons of a node's GPUs with the cards that it has registered."""

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.resources.card_identity import CardId, identify_cards

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.core.model.events import NodeRegistered
    from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned

ABSENT_MAX: Final = 64
"""The most cordons that a node keeps for cards that it no longer has. The oldest go first."""


class CardCordons(NamedTuple):
    """A node's cordons, oldest first, and the device numbers to which they apply now."""

    records: tuple[CardCordoned, ...] = ()
    devices: tuple[int, ...] = ()

    def without(self, event: CardUncordoned) -> list[CardCordoned]:
        return [each for each in self.records if not _card(each).matches(_card(event))]


def match_cordons(node: NodeRegistered, records: Iterable[CardCordoned]) -> CardCordons:
    """Find each cordon's card, and note its present number and UUID in the record."""
    # On Kubernetes, the kubelet chooses the cards.
    cards = [] if CLUSTER_ATTRIBUTE in dict(node.attributes) else identify_cards(node)
    devices: dict[int, None] = {}
    kept = []
    absent = 0
    for record in reversed(list(records)):
        found = [device for device, card in enumerate(cards) if card.matches(_card(record))]
        devices.update(dict.fromkeys(found))
        if found:
            card = cards[found[0]]
            kept.append(replace(record, card=card.number, uuid=card.uuid or record.uuid))
        elif (absent := absent + 1) <= ABSENT_MAX:
            kept.append(record)
    return CardCordons(tuple(reversed(kept)), tuple(sorted(devices)))


def _card(event: CardCordoned | CardUncordoned) -> CardId:
    return CardId(event.card, event.uuid)
