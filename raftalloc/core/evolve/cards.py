"""Withhold GPUs and return them to service. See `model.fleet.cards`."""

from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, reservations, waits
from raftalloc.core.model.events import MIGRATED, RELEASED, Ended, NodeRegistered
from raftalloc.core.model.fleet.cards import CardsWatched, LostGrant, WithheldCard
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.state.allocations.table import pack_devices, unpack_devices
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.root import State


def apply_watch(state: State, event: CardsWatched) -> None:
    """Replace a node's watch, and wake the work that a change to its withheld GPUs concerns."""
    fleet = state.fleet
    row = fleet.row(event.node_id)
    assert row >= 0, "card report for an unknown node"
    before = {card.device: card.units for card in fleet.withheld_cards(row)}
    after = {card.device: card.units for card in event.withheld}
    fleet.set_card_watch(row, event)
    state.deadlines.push(event.until_ms, TimerType.CARD_REPORT, event.node_id)
    if before or after:
        invalidation.on_cards_withheld(state, row)
    if before.keys() - after.keys():
        reservations.on_capacity_freed(state, (row,))
        waits.retry_all(state)


def watch_after_end(state: State, event: Ended) -> CardsWatched | None:
    """Return the watch that withholds an ending allocation's GPUs, or None if they are free at once."""
    watch = state.fleet.card_watches.get(state.fleet.row(event.node_id))
    if watch is None:
        return None
    row = state.allocations.row(event.allocation_id)
    devices = unpack_devices(state.allocations.get(row, "devices") & watch.devices)
    if not devices or _is_released(state, row, event):
        return None
    cards = {card.device: card for card in watch.withheld}
    units = state.allocations.get(row, "device_amount")
    grant = LostGrant(event.allocation_id, state.allocations.get(row, "token"), units)
    for device in devices:
        old = cards.get(device, WithheldCard(device, 0, 0, 0))
        lost = (*old.lost, grant) if state.rules.added_card_memory else ()
        cards[device] = WithheldCard(
            device, old.units + units, state.now_ms, state.now_ms, "", lost
        )
    return replace(watch, withheld=tuple(cards[device] for device in sorted(cards)))


def _is_released(state: State, row: int, event: Ended) -> bool:
    """A migration has one end reason, whether its holder finishes it or its deadline or a lost node does."""
    if event.reason != MIGRATED:
        return event.reason == RELEASED
    is_overdue = 0 < state.allocations.get(row, "migrate_ms") <= state.now_ms
    return not (is_overdue or state.fleet.is_lost(state.fleet.row(event.node_id)))


def before_registration(state: State, event: NodeRegistered) -> None:
    """Forget the device numbers that are about to name another card, or none."""
    previous = state.fleet.find(event.node_id)
    watch = state.fleet.card_watches.get(state.fleet.row(event.node_id))
    if previous is None or watch is None:
        return
    pairs = zip(identify_cards(previous), identify_cards(event), strict=False)
    kept = [device for device, (old, new) in enumerate(pairs) if old.matches(new)]
    devices = watch.devices & pack_devices(kept)
    if devices != watch.devices:
        withheld = tuple(card for card in watch.withheld if card.device in kept)
        apply_watch(state, replace(watch, devices=devices, withheld=withheld))


def extend_watches(state: State, outage_ms: int) -> None:
    """Extend the reports by an outage, in which no node could repeat them."""
    watches = state.fleet.card_watches
    for row, watch in work.counted(list(watches.items()) if outage_ms else (), 5):
        watches[row] = replace(watch, until_ms=watch.until_ms + outage_ms)
        state.deadlines.push(watches[row].until_ms, TimerType.CARD_REPORT, watch.node_id)


def stop_watching(state: State) -> None:
    """Make a simulation assume that every holder leaves its GPUs in time, since it gets no reports."""
    for watch in list(state.fleet.card_watches.values()):
        # Nothing tells when the cards that are withheld now will be free, so they stay without expiry.
        devices = pack_devices(card.device for card in watch.withheld)
        apply_watch(state, replace(watch, devices=devices, until_ms=0))
