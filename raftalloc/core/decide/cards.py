"""Decide which withheld GPUs return to service. See `model.fleet.cards`."""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.decide import card_readings, cards_rules13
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
    previous = fleet.card_watches.get(fleet.row(command.node_id), CardsWatched(command.node_id))
    devices = previous.devices | pack_devices(fills)
    watch = replace(previous, devices=devices, until_ms=state.now_ms + command.valid_ms)
    rule = card_readings if state.rules.added_card_memory else cards_rules13
    judged: CardsWatched = rule.apply_fills(state, watch, command, fills)
    return judged


def return_cards(state: State, row: int) -> Iterator[CardsWatched]:
    """Return a node's withheld GPUs to service, whatever fills them."""
    if state.fleet.withheld_cards(row):
        yield replace(state.fleet.card_watches[row], withheld=())
