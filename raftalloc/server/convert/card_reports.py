"""Validate the readings of GPUs in a heartbeat."""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.fleet.cards import CardFill
from raftalloc.core.model.quantities import DEVICE_UNITS, DEVICES_PER_NODE_MAX
from raftalloc.server import validation

if TYPE_CHECKING:
    from raftalloc.api.v1 import fleet_pb2

PROCESS_NAME_MAX: Final = 40


def parse_fills(field: str, use: fleet_pb2.NodeUse) -> tuple[CardFill, ...]:
    validation.max_items(field, use.fills, DEVICES_PER_NODE_MAX)
    return tuple(
        CardFill(
            validation.int_in_range(f"{field}.device", fill.device, 0, DEVICES_PER_NODE_MAX - 1),
            validation.int_in_range(f"{field}.units", fill.units, 0, DEVICE_UNITS),
            _describe_process(fill),
        )
        for fill in use.fills
    )


def _describe_process(fill: fleet_pb2.CardFill) -> str:
    """Any user chooses the name, so it is cleaned. Refusing it would stop the node's heartbeats."""
    if not fill.process_id:
        return ""
    # The UI shows text between backticks as a command.
    name = "".join(
        each if each.isprintable() and each != "`" else "?"
        for each in fill.process_name[:PROCESS_NAME_MAX]
    )
    return f"process {fill.process_id} ({name})" if name else f"process {fill.process_id}"
