"""Check that nothing new is placed on a cordoned card, from the events alone."""

from collections.abc import Sequence

from raftalloc.core.model import events
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.resources.card_identity import CardId, identify_cards


class CardCordonCheck:
    """Forgets a node's cordons when its cards change, which the tests of registrations cover."""

    def __init__(self) -> None:
        self._cards: dict[str, list[CardId]] = {}
        self._cordoned: dict[str, set[int]] = {}

    def observe(self, records: Sequence[events.EventRecord]) -> None:
        for record in records:
            match event := record.event:
                case events.NodeRegistered():
                    is_kubernetes = CLUSTER_ATTRIBUTE in dict(event.attributes)
                    cards = [] if is_kubernetes else identify_cards(event)
                    if cards != self._cards.get(event.node_id):
                        self._cards[event.node_id] = cards
                        self._cordoned[event.node_id] = set()
                case events.NodeRemoved():
                    del self._cards[event.node_id], self._cordoned[event.node_id]
                case CardCordoned():
                    self._cordoned[event.node_id].add(self._device(event))
                case CardUncordoned():
                    self._cordoned[event.node_id].discard(self._device(event))
                case events.ReservationMade(maintenance=True):
                    pass
                case events.Granted() | events.ReservationMade() | events.ReservationMoved():
                    devices = {int(device) for device, _ in event.devices}
                    cordoned = self._cordoned.get(event.node_id, set())
                    assert not devices & cordoned, f"placed on a cordoned card: {event}"

    def _device(self, event: CardCordoned | CardUncordoned) -> int:
        return self._cards[event.node_id].index(CardId(event.card, event.uuid))
