"""Judge a withheld GPU under rules 13, by all the memory in use on it."""

from dataclasses import replace

from raftalloc.core.model.fleet.cards import CardFill, CardsWatched, ReportCards
from raftalloc.core.state.root import State


def apply_fills(
    state: State, watch: CardsWatched, command: ReportCards, fills: dict[int, CardFill]
) -> CardsWatched:
    """Return the watch without the cards whose memory fits their live shares."""
    row = state.fleet.row(command.node_id)
    withheld = []
    for card in watch.withheld:
        fill = fills.get(card.device)
        # An earlier reading does not show what the holder did with the rest of its grant.
        if fill is None or command.read_ms < card.since_ms:
            if state.now_ms < card.seen_ms + command.valid_ms:
                withheld.append(card)
        elif fill.units > state.fleet.device_used.item(row, card.device):
            withheld.append(replace(card, seen_ms=state.now_ms, process=fill.process))
    return replace(watch, withheld=tuple(withheld))
