"""Handle node load reports. See `state.fleet.node_load` for their storage and expiry."""

import numpy as np

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import MeasureNode
from raftalloc.core.model.events import NodeMeasured, NodeThrottled, NodeUnthrottled
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.allocations.table import pack_devices
from raftalloc.core.state.fleet.node_load import FULL_UTILIZATION
from raftalloc.core.state.root import State


def measure_node(state: State, command: MeasureNode) -> Decision:
    """Record the load of the kinds that a node has.

    A *share* is a kind's measured use in thousandths of the node's capacity, so 750 is 75% and
    `FULL_UTILIZATION` is 100%. The excess load is in the kind's own units. A report without shares
    or validity clears the previous one.

    A report frees no capacity, so pending requests are retried only if it ends throttling.
    """
    fleet = state.fleet
    row = fleet.row(command.node_id)
    if row < 0:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", command.node_id)
    if not fleet.is_node[row]:
        return Rejection(rejections.WRONG_SCOPE, "node_id", command.node_id)
    shares = []
    excess_by_kind = []
    for kind, share in command.shares:
        column = state.kinds.column(kind)
        capacity = fleet.matrix.capacity.item(row, column) if column >= 0 else 0
        if not capacity:
            continue
        shares.append((kind, share))
        excess = capacity * share // FULL_UTILIZATION - fleet.matrix.used.item(row, column)
        if excess > 0:
            excess_by_kind.append((kind, excess))
    busy = used_from_outside(state, row, command.busy_devices)
    if (shares or busy) and command.valid_ms:
        until_ms = state.now_ms + command.valid_ms
        yield NodeMeasured(command.node_id, tuple(shares), tuple(excess_by_kind), until_ms, busy)
    elif row in fleet.load_reports.by_row:
        yield NodeMeasured(command.node_id)
    return Outcome(DONE)


def used_from_outside(state: State, row: int, busy_devices: int) -> int:
    """Narrow a mask of a node's busy GPUs to those that no allocation explains, live or taken away."""
    if not (busy_devices and state.rules.busy_devices):
        return 0
    fleet = state.fleet
    unallocated = np.flatnonzero(fleet.installed_mask(())[row] & (fleet.device_used[row] == 0))
    withheld = pack_devices(card.device for card in fleet.withheld_cards(row))
    return busy_devices & pack_devices(unallocated.tolist()) & ~withheld


def build_throttling_event(state: State, node_id: str) -> NodeThrottled | NodeUnthrottled:
    """Build the event that brings a node's throttling in line with its load."""
    row = state.fleet.row(node_id)
    exceeded = state.exceeded_thresholds(row)
    shares = state.fleet.load_reports.shares(row)
    if exceeded:
        return NodeThrottled(node_id, exceeded, shares)
    return NodeUnthrottled(node_id, shares)
