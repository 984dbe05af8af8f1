"""Withhold GPUs and return them to service. See `model.fleet.cards`."""

from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, reservations, waits
from raftalloc.core.model.events import LEASE_EXPIRED, MIGRATED, RELEASED, Ended, NodeRegistered
from raftalloc.core.model.fleet.cards import CardsWatched, CardUse, LostGrant, WithheldCard
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.state import card_uses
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
    previous = fleet.card_watches.get(row)
    fleet.set_card_watch(row, event)
    if previous is None or previous.until_ms != event.until_ms:
        state.deadlines.push(event.until_ms, TimerType.CARD_REPORT, event.node_id)
    if before or after:
        invalidation.on_cards_withheld(state, row)
    if before.keys() - after.keys():
        reservations.on_capacity_freed(state, (row,))
        waits.retry_all(state)


def before_resize(state: State, row: int) -> None:
    """Record an allocation's uses, since the resize would pass for the start of those without a record."""
    node = state.allocations.get(row, "node")
    watch = state.fleet.card_watches.get(node)
    if watch and state.rules.added_card_memory and state.allocations.get(row, "devices"):
        uses = tuple(card_uses.add_uses(state, watch, (row,)))
        state.fleet.set_card_watch(node, replace(watch, uses=uses))


def watch_after_end(state: State, event: Ended) -> CardsWatched | None:
    """Return the watch that follows an allocation's end, or None if it stays the same."""
    watch = state.fleet.card_watches.get(state.fleet.row(event.node_id))
    if watch is None:
        return None
    row = state.allocations.row(event.allocation_id)
    devices = unpack_devices(state.allocations.get(row, "devices") & watch.devices)
    if not devices:
        return None
    is_released = _is_released(state, row, event)
    lost: dict[int, LostGrant] = {}
    if state.rules.added_card_memory:
        watch, uses = card_uses.end_uses(state, watch, row, is_released=is_released)
        lost = {use.device: _build_lost(state, watch, event, use) for use in uses}
    elif is_released:
        return None
    cards = {card.device: card for card in watch.withheld}
    for device in () if is_released else devices:
        old = cards.get(device, WithheldCard(device, 0, 0, 0))
        units = old.units + state.allocations.get(row, "device_amount")
        grants = (*old.lost, lost[device]) if lost else ()
        cards[device] = WithheldCard(device, units, state.now_ms, state.now_ms, lost=grants)
    return replace(watch, withheld=tuple(cards[device] for device in sorted(cards)))


def _build_lost(state: State, watch: CardsWatched, event: Ended, use: CardUse) -> LostGrant:
    if event.reason != LEASE_EXPIRED:  # Its holder was alive, so an earlier exit was not its own.
        latest = (each.processes for each in watch.readings if each.device == use.device)
        present = [each.pid for each in next(latest, ())]
        use = replace(use, counted=tuple(pid for pid in use.counted if pid in present))
    row = state.allocations.row(event.allocation_id)
    token, units = state.allocations.get(row, "token"), state.allocations.get(row, "device_amount")
    others = sum(len(card.lost) for card in watch.withheld if card.device == use.device)
    principal = state.strings.text(state.allocations.get(row, "principal"))
    granted_ms = state.allocations.get(row, "granted_ms")
    return LostGrant(event.allocation_id, token, units, use, 1 + others, principal, granted_ms)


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
        readings = tuple(each for each in watch.readings if each.device in kept)
        uses = tuple(use for use in watch.uses if use.device in kept)
        watch = replace(watch, devices=devices, withheld=withheld, readings=readings, uses=uses)
        apply_watch(state, watch)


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
