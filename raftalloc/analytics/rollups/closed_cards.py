"""Fold the GPUs that are out of service on their own, because they are cordoned or withheld.

A cordoned card counts as a whole here, and `allocations` takes off what its holders have. A withheld
one counts from the first logged report after its grant was lost, because that end does not say so.
"""

from collections.abc import Mapping
from typing import Any

from raftalloc.core.model.events import NodeRegistered, NodeRemoved
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.state.fleet.card_cordons import CardCordons, match_cordons

CardEvent = CardCordoned | CardUncordoned | CardsWatched


class ClosedCards:
    """The cordons and the withheld units of each node that has any."""

    def __init__(self) -> None:
        self.cordons: dict[str, CardCordons] = {}
        self._withheld: dict[str, tuple[tuple[int, int], ...]] = {}

    def changes_cordons(self, event: object) -> bool:
        if isinstance(event, NodeRegistered | NodeRemoved):
            return event.node_id in self.cordons
        return isinstance(event, CardCordoned | CardUncordoned)

    def apply(
        self, event: CardEvent | NodeRegistered | NodeRemoved, node: NodeRegistered | None
    ) -> None:
        """Apply an event of a node whose latest registration is `node`."""
        node_id = event.node_id
        if isinstance(event, CardsWatched | NodeRemoved):
            self._withheld.pop(node_id, None)
        if isinstance(event, CardsWatched) and event.withheld:
            self._withheld[node_id] = tuple((each.device, each.units) for each in event.withheld)
        if not self.changes_cordons(event):
            return
        cordons = self.cordons.pop(node_id, CardCordons())
        records = list(cordons.records)
        if isinstance(event, CardCordoned):
            records.append(event)
        elif isinstance(event, CardUncordoned):
            records = cordons.without(event)
        if records and node and not isinstance(event, NodeRemoved):
            self.cordons[node_id] = match_cordons(node, records)

    def units(self, node_id: str) -> int:
        cordoned = self.cordons.get(node_id, CardCordons()).devices
        withheld = self._withheld.get(node_id, ())
        others = sum(units for device, units in withheld if device not in cordoned)
        return DEVICE_UNITS * len(cordoned) + others

    def save(self) -> dict[str, Any]:
        cordons = {
            node_id: ([(each.card, each.uuid) for each in records], devices)
            for node_id, (records, devices) in self.cordons.items()
        }
        return {"cordons": cordons, "withheld": self._withheld}

    def load(self, saved: Mapping[str, Any]) -> None:
        self._withheld = dict(saved["withheld"])
        for node_id, (cards, devices) in saved["cordons"].items():
            records = tuple(CardCordoned(node_id, *card) for card in cards)
            self.cordons[node_id] = CardCordons(records, tuple(devices))
