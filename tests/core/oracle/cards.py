"""Reference model of withheld GPUs."""

from dataclasses import replace
from typing import Any

from raftalloc.core.model.commands import Uncordon
from raftalloc.core.model.events import MIGRATED, RELEASED, Promised
from raftalloc.core.model.fleet.cards import CardsWatched, ReportCards, WithheldCard


class Cards:
    """The part of `World` that tracks reports of GPUs, without outages or renumbered cards."""

    now_ms: int
    live: dict[int, Any]
    watches: dict[str, CardsWatched]

    def withheld(self, node_id: str) -> tuple[WithheldCard, ...]:
        return self.watches.get(node_id, CardsWatched(node_id)).withheld

    def withhold(self, live: Any, reason: str) -> None:
        """Withhold the watched cards of an allocation that its holder did not end."""
        watch = self.watches.get(live.grant.node_id)
        has_moved = reason == MIGRATED and live.migrate_ms > self.now_ms
        if watch is None or reason == RELEASED or has_moved:
            return
        cards = {card.device: card for card in watch.withheld}
        for name, units in live.grant.devices:
            if watch.devices >> (device := int(name)) & 1:
                earlier = cards[device].units if device in cards else 0
                cards[device] = WithheldCard(device, earlier + units, self.now_ms, self.now_ms)
        self.watches[watch.node_id] = replace(watch, withheld=tuple(cards.values()))

    def check_watch(self, event: CardsWatched, command: object) -> None:
        """A card returns exactly if a later reading shows it free, an operator asks or reports stop."""
        if not isinstance(command, ReportCards):
            has_expired = self.watches[event.node_id].until_ms <= self.now_ms
            assert has_expired or isinstance(command, Uncordon), "cards returned without a cause"
            named = command.card if isinstance(command, Uncordon) else ""
            kept = (card for card in self.withheld(event.node_id) if str(card.device) != named)
            assert event.withheld == (tuple(kept) if named else ())
            return
        if event.readings:
            self._check_readings(event, command)
            return
        fills = {each.device: each.units for each in command.cards}
        expected = {}
        for card in self.withheld(event.node_id):
            if card.device in fills and command.read_ms >= card.since_ms:
                stays = fills[card.device] > self._shares(event.node_id, card.device)
            else:
                stays = self.now_ms < card.seen_ms + command.valid_ms
            if stays:
                expected[card.device] = card.units
        assert {card.device: card.units for card in event.withheld} == expected

    def _check_readings(self, event: CardsWatched, command: ReportCards) -> None:
        """Check the bounds that hold whatever came before a grant. `test_card_truth.py` checks the rest."""
        read = {each.device for each in event.readings if each.read_ms == command.read_ms}
        fills = {each.device: each for each in command.cards if each.device in read}
        kept = {card.device: card.units for card in event.withheld}
        for card in self.withheld(event.node_id):
            units, fill = kept.pop(card.device, 0), fills.get(card.device)
            if fill is None or command.read_ms < card.since_ms:
                assert units == card.units * (self.now_ms < card.seen_ms + command.valid_ms)
            elif fill.processes:
                is_small = sum(each.units for each in fill.processes) < 100
                assert units <= (0 if is_small and not fill.is_working else card.units)
            else:
                assert units <= (card.units if fill.units else 0)
        assert not kept, "a report withheld a card"

    def _shares(self, node_id: str, device: int) -> int:
        grants = [live.grant for live in self.live.values() if live.grant.node_id == node_id]
        return sum(dict(grant.devices).get(str(device), 0) for grant in grants)

    def awaits_report(self, old: Promised | None, new: Promised) -> bool:
        """Return whether a plan was only postponed, on a node that has a withheld card."""
        if old is None or replace(old, start_ms=new.start_ms, end_ms=new.end_ms) != new:
            return False
        return new.start_ms > old.start_ms and any(map(self.withheld, new.nodes))
