"""Compare two readings of a GPU. Amounts are thousandths of its memory.

Memory that no listed process explains is treated as one more process, `UNLISTED`. A driver that gives
no process IDs or sizes therefore needs no rule of its own.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from raftalloc.core.model.fleet.cards import UNLISTED, WHOLE_CARD, CardFill, CardProcess, Processes
from raftalloc.core.model.quantities import DEVICE_UNITS

NOISE_UNITS: Final = 2
"""Growth up to this is rounding or jitter. A compute context is larger, even on the largest cards."""
OVERHEAD_UNITS: Final = 10
"""The same for the driver's own memory, which varies with the processes that it lists."""
IDLE_UNITS: Final = DEVICE_UNITS // 10
"""An idle card is free with less added memory than this."""
DESKTOP_UNITS_MAX: Final = DEVICE_UNITS // 2
"""Processes that only draw count as a desktop up to this much memory, and as a renderer above it."""


def list_processes(fill: CardFill) -> Processes:
    """Return a reading's processes. A reporter of 0.13.0 sends only their sum."""
    return fill.processes or (CardProcess(WHOLE_CARD, fill.units),)


def is_working(fill: CardFill) -> bool:
    """A reporter of 0.13.0 sends a small sum only for a card that works."""
    return fill.is_working if fill.processes else fill.units > 0


def total_units(processes: Processes) -> int:
    return sum(each.units for each in processes)


def added_work(earlier: Processes, now: Processes) -> Processes:
    """Return the processes that appeared or grew, with only their added memory, and without a desktop."""
    added = _added(earlier, now)
    if sum(each.units for each in added if each.only_draws) > DESKTOP_UNITS_MAX:
        return added
    return tuple(each for each in added if not each.only_draws)


def differs(one: Processes, other: Processes) -> bool:
    """Return whether a process has appeared, left, grown or shrunk by more than noise."""
    if one == other:
        return False
    return _is_sum(one) != _is_sum(other) or bool(_added(one, other) or _added(other, one))


def follow(earlier: Processes, now: Processes) -> Processes:
    """Forget the earlier processes that have left, and lower the unlisted memory to its present value."""
    if _is_sum(earlier) or _is_sum(now):
        is_lower = total_units(now) < total_units(earlier) - NOISE_UNITS
        return (CardProcess(WHOLE_CARD, total_units(now)),) if is_lower else earlier
    present = {each.pid: each for each in now}
    # The driver reads the total and the processes separately, so a growing one distorts the difference.
    is_steady = not any(each.pid != UNLISTED and each.units for each in _added(earlier, now))
    kept = []
    for each in earlier:
        if (current := present.get(each.pid)) is not None:
            is_lower = each.pid == UNLISTED and current.units < each.units - _noise(UNLISTED, now)
            kept.append(current if is_lower and is_steady else each)
    return tuple(kept)


def rebase(earlier: Processes, now: Processes, own: Collection[int]) -> Processes:
    """Return `now` as the new earlier reading, except that the processes in `own` keep counting."""
    if own and (_is_sum(earlier) or _is_sum(now)):
        return follow(earlier, now)
    return (
        *(each for each in now if each.pid not in own),
        *(each for each in earlier if each.pid in own),
    )


def _added(earlier: Processes, now: Processes) -> Processes:
    if _is_sum(earlier) or _is_sum(now):
        earlier = (CardProcess(UNLISTED, total_units(earlier)),)
        now = (CardProcess(UNLISTED, total_units(now)),)
    before = {UNLISTED: 0} | {each.pid: each.units for each in earlier}
    added = []
    for each in now:
        units = before.get(each.pid)
        if units is None:
            added.append(each)
        elif each.units > units + NOISE_UNITS and each.units > units + _noise(each.pid, now):
            added.append(replace(each, units=each.units - units))
    return tuple(added)


def _noise(pid: int, now: Processes) -> int:
    is_overhead = pid == UNLISTED and any(each.units for each in now if each.pid != UNLISTED)
    return OVERHEAD_UNITS if is_overhead else NOISE_UNITS


def _is_sum(processes: Processes) -> bool:
    return len(processes) == 1 and processes[0].pid == WHOLE_CARD
