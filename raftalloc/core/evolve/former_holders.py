"""Give withheld GPUs to the process that lost them. See `scheduler.former_holders`."""

from dataclasses import replace

from raftalloc.core.evolve import cards, invalidation
from raftalloc.core.model.events import Granted
from raftalloc.core.model.fleet.cards import WithheldCard
from raftalloc.core.state.card_uses import resume_uses
from raftalloc.core.state.root import State


def before_grant(state: State, event: Granted) -> None:
    """Stop withholding the units that a grant regains. The rest of each card stays withheld."""
    watch = state.fleet.card_watches.get(state.fleet.row(event.node_id))
    if watch is None:
        return
    watch = resume_uses(watch, event, event.wish.regained)
    granted = {int(device): units for device, units in event.devices}
    left = [
        _without(card, event.wish.regained, granted.get(card.device, 0)) for card in watch.withheld
    ]
    cards.apply_watch(state, replace(watch, withheld=tuple(card for card in left if card.units)))


def _without(card: WithheldCard, allocation_ids: tuple[int, ...], units: int) -> WithheldCard:
    """Take up to `units` from these lost grants, oldest first."""
    lost = []
    taken = 0
    for grant in card.lost:
        part = min(grant.units, units - taken) if grant.allocation_id in allocation_ids else 0
        taken += part
        if part < grant.units:
            lost.append(replace(grant, units=grant.units - part))
    return replace(card, units=card.units - taken, lost=tuple(lost))


def on_entry(state: State, previous_ms: int) -> None:
    """Wake the requests that may have their cards from now on."""
    for grant in state.queue.buckets.former_grants():
        row = state.fleet.row(grant.node_id)
        if previous_ms < grant.from_ms <= state.now_ms and state.fleet.withheld_cards(row):
            invalidation.on_cards_withheld(state, row)
