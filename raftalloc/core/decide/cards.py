"""Decide which withheld GPUs return to service. See `model.fleet.cards`."""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.fleet.cards import CardsWatched, ReportCards
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.allocations.table import pack_devices
from raftalloc.core.state.root import State


def report_cards(state: State, command: ReportCards) -> Decision:
    """Record a report of a node's GPUs, and return those that it shows free."""
    if state.fleet.row(command.node_id) < 0:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", command.node_id)
    if watch := build_watch(state, command):
        yield watch
    return Outcome(DONE)


def build_watch(state: State, command: ReportCards) -> CardsWatched | None:
    """Build the event for a report, or return None if the report has no effect."""
    fleet = state.fleet
    node = fleet.find(command.node_id)
    if node is None or not (state.rules.withheld_cards and command.valid_ms):
        return None
    fills = {each.device: each for each in command.cards if 0 <= each.device < len(node.devices)}
    # On Kubernetes, the kubelet chooses the cards.
    if not fills or CLUSTER_ATTRIBUTE in dict(node.attributes):
        return None
    row = fleet.row(command.node_id)
    previous = fleet.card_watches.get(row, CardsWatched(command.node_id))
    withheld = []
    for card in previous.withheld:
        fill = fills.get(card.device)
        # An earlier reading does not show what the holder did with the rest of its grant.
        if fill is None or command.read_ms < card.since_ms:
            if state.now_ms < card.seen_ms + command.valid_ms:
                withheld.append(card)
        elif fill.units > fleet.device_used.item(row, card.device):  # More than the live shares.
            withheld.append(replace(card, seen_ms=state.now_ms, process=fill.process))
    devices = previous.devices | pack_devices(fills)
    return CardsWatched(command.node_id, devices, state.now_ms + command.valid_ms, tuple(withheld))


def return_cards(state: State, row: int) -> Iterator[CardsWatched]:
    """Return a node's withheld GPUs to service, whatever fills them."""
    if state.fleet.withheld_cards(row):
        yield replace(state.fleet.card_watches[row], withheld=())
