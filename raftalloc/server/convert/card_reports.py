"""Validate the readings of GPUs in a heartbeat."""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.fleet.cards import (
    MEMORY_MIB_MAX,
    PROCESSES_MAX,
    UNLISTED,
    CardFill,
    CardProcess,
    Processes,
    describe_process,
)
from raftalloc.core.model.quantities import DEVICE_UNITS, DEVICES_PER_NODE_MAX
from raftalloc.server import validation

if TYPE_CHECKING:
    from raftalloc.api.v1 import fleet_pb2

PROCESS_NAME_MAX: Final = 40
_PROCESS_ID_MAX: Final = (1 << 32) - 1


def parse_fills(field: str, use: fleet_pb2.NodeUse) -> tuple[CardFill, ...]:
    validation.max_items(field, use.fills, DEVICES_PER_NODE_MAX)
    return tuple(
        CardFill(
            validation.int_in_range(f"{field}.device", fill.device, 0, DEVICES_PER_NODE_MAX - 1),
            validation.int_in_range(f"{field}.units", fill.units, 0, DEVICE_UNITS),
            describe_process(fill.process_id, _clean(fill.process_name)) if fill.process_id else "",
            _parse_processes(field, fill),
            fill.working,
        )
        for fill in use.fills
    )


def _parse_processes(field: str, fill: fleet_pb2.CardFill) -> Processes:
    """Return the processes and the unlisted memory in thousandths, or nothing for a reporter of 0.13.0."""
    if not (fill.memory_mib or fill.used_mib or fill.processes or fill.working):
        return ()
    size = validation.int_in_range(f"{field}.memory_mib", fill.memory_mib, 1, MEMORY_MIB_MAX)
    unlisted = validation.int_in_range(f"{field}.used_mib", fill.used_mib, 0, MEMORY_MIB_MAX)
    field += ".processes"
    validation.max_items(field, fill.processes, PROCESSES_MAX)
    processes = []
    for pid, each in sorted({each.process_id: each for each in fill.processes}.items()):
        validation.int_in_range(f"{field}.process_id", pid, 1, _PROCESS_ID_MAX)
        mib = validation.int_in_range(f"{field}.used_mib", each.used_mib, 0, MEMORY_MIB_MAX)
        unlisted -= mib
        processes.append(CardProcess(pid, _to_units(mib, size), each.only_draws, _clean(each.name)))
    return CardProcess(UNLISTED, _to_units(unlisted, size)), *processes


def _to_units(mib: int, size: int) -> int:
    return min(max(DEVICE_UNITS * mib // size, 1), DEVICE_UNITS) if mib > 0 else 0


def _clean(name: str) -> str:
    """Any user chooses a process's name, and refusing it would stop the node's heartbeats."""
    name = name[:PROCESS_NAME_MAX]
    if not name.isprintable():
        name = "".join(each if each.isprintable() else "?" for each in name)
    return name.replace("`", "?")  # The UI shows text between backticks as a command.
