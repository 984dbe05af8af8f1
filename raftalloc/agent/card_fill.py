"""Describe what uses a card, which decides when a withheld card returns to service.

The cluster compares raw readings. It needs `filled_units` and the largest process only under rules 13.
"""

from typing import TYPE_CHECKING

from raftalloc.agent.devices import BUSY_PERCENT
from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.fleet.card_memory import DESKTOP_UNITS_MAX
from raftalloc.core.model.fleet.cards import MEMORY_MIB_MAX, PROCESSES_MAX
from raftalloc.core.model.quantities import DEVICE_UNITS

if TYPE_CHECKING:
    from raftalloc.agent.devices import Gpu


def filled_units(gpu: Gpu) -> int:
    """Return the thousandths of a card that work fills. A desktop never leaves, so it counts as 0."""
    if not gpu.is_in_use:
        return 0
    units = DEVICE_UNITS * gpu.memory_used_bytes // gpu.memory_bytes if gpu.memory_bytes else 0
    is_desktop = units <= DESKTOP_UNITS_MAX and _only_draws(gpu)
    return 0 if is_desktop else min(max(units, 1), DEVICE_UNITS)


def _only_draws(gpu: Gpu) -> bool:
    """Ignore small idle compute contexts, which a browser or a remote desktop keeps open for good."""
    computing_mib = [each.used_mib for each in gpu.processes if each.pid in gpu.process_ids]
    if not computing_mib:
        return bool(gpu.processes)
    is_small = 100 * (sum(computing_mib) << 20) < BUSY_PERCENT * (gpu.memory_bytes or 0)
    is_quiet = gpu.busy_percent is not None and gpu.busy_percent < BUSY_PERCENT
    has_desktop = len(computing_mib) < len(gpu.processes)
    return has_desktop and all(computing_mib) and is_small and is_quiet


def describe_fill(device: int, gpu: Gpu) -> fleet_pb2.CardFill:
    """Describe a card, with the largest process that computes on it, or else the largest that draws."""
    # A driver can give impossible sizes, for which the cluster would refuse the whole heartbeat.
    size_mib = min(max((gpu.memory_bytes or 0) >> 20, 1), MEMORY_MIB_MAX)
    fill = fleet_pb2.CardFill(
        device=device,
        units=filled_units(gpu),
        memory_mib=size_mib,
        used_mib=min(gpu.memory_used_bytes >> 20, size_mib),
        working=(gpu.busy_percent or 0) >= BUSY_PERCENT,
    )
    # Some drivers give the ID 0 to a process in another container.
    for each in [each for each in gpu.processes if each.pid][:PROCESSES_MAX]:
        fill.processes.add(
            process_id=each.pid,
            name=each.name.encode(errors="replace").decode(),
            used_mib=each.used_mib if each.used_mib <= size_mib else 0,
            only_draws=each.pid not in gpu.process_ids,
        )
    computing = [each for each in gpu.processes if each.pid in gpu.process_ids]
    if fill.units and (processes := computing or gpu.processes):
        fill.process_id = processes[0].pid
        fill.process_name = processes[0].name.encode(errors="replace").decode()
    return fill
