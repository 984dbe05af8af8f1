"""Apply the cordons of single GPUs. See `model.fleet.card_cordons`."""

from raftalloc.core.evolve import invalidation, reservations, waits
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.state.fleet.card_cordons import CardCordons
from raftalloc.core.state.root import State


def apply_cordon(state: State, event: CardCordoned | CardUncordoned) -> None:
    """Close or open a card, and review the work that counted on it or may now use it."""
    fleet = state.fleet
    row = fleet.row(event.node_id)
    assert row >= 0, "card cordon on an unknown node"
    cordons = fleet.card_cordons.get(row, CardCordons())
    if isinstance(event, CardCordoned):
        fleet.set_card_cordons(row, (*cordons.records, event))
    else:
        fleet.set_card_cordons(row, cordons.without(event))
    invalidation.on_cards_withheld(state, row)
    waits.on_supplier_changed(state, row)
    if isinstance(event, CardUncordoned):
        reservations.on_supplier_ready(state, row)
