"""Tell how long allocations have left their GPUs idle, and which of them exceed their quota's timeout.

An allocation is as idle as its least idle card, and a gang as its least idle member that has cards.
Unknown is never idle: a card without a reading, or one that is shared, leaves its holder unmeasured.
"""

from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.preemption.eligibility import Gangs, column
from raftalloc.core.preemption.idleness import idle_timeout_ms, may_end_for_idleness
from raftalloc.core.scheduler.gang_members import in_same_gangs
from raftalloc.core.state.root import State

UNKNOWN: Final = -1
_NO_CARD: Final = np.iinfo(np.int64).max


class CardReadings(NamedTuple):
    """The latest reports of the nodes, by fleet row.

    Attributes:
        idle_ms: `(rows, devices)` the idle time of each card. It is 0 if the card is busy, or `UNKNOWN`.
        at_ms: `(rows,)` the time of each report, or 0 if there is no recent one.
    """

    idle_ms: Column
    at_ms: Column


NO_READINGS: Final = CardReadings(np.zeros((0, 0), np.int64), np.zeros(0, np.int64))


def idle_times(state: State, readings: CardReadings, rows: Column) -> Column:
    """Return the idle time of each allocation row: 0 if it is busy, or `UNKNOWN`."""
    times = _own_times(state, readings, rows)
    gangs = Gangs(state, column(state, "devices") != 0)
    by_gang: dict[object, int] = {}
    saved_ids = column(state, "wish")[rows]
    for position in work.counted(np.flatnonzero((times > 0) & (saved_ids != 0)).tolist(), 3):
        if _is_gang(state, saved_ids.item(position)):
            gang = gangs.of(rows.item(position))
            assert gang is not None, "the allocation has cards and a gang"
            if gang not in by_gang:
                by_gang[gang] = int(_least_idle(_own_times(state, readings, np.array(gang.rows))))
            times[position] = by_gang[gang]
    return times


def find_idle(state: State, readings: CardReadings, least_ms: int) -> tuple[Column, Column]:
    """Return the rows of the allocations that have been idle for at least `least_ms`, and their times."""
    rows = np.flatnonzero((column(state, "devices") != 0) & (column(state, "id") > 0))
    rows = rows[_own_times(state, readings, rows) >= least_ms]
    times = idle_times(state, readings, rows)
    return rows[times >= least_ms], times[times >= least_ms]


def find_overdue(state: State, readings: CardReadings) -> dict[int, int]:
    """Return the IDs of the allocations that must end for idleness, each with its timeout."""
    timeouts = [spec.gpu_idle_timeout_ms for spec in work.counted(state.quotas.specs.values(), 1)]
    if not any(timeouts):
        return {}
    get = state.allocations.get
    overdue: dict[int, int] = {}
    rows, times = find_idle(state, readings, min(filter(None, timeouts)))
    for row, idle_ms in work.counted(zip(rows.tolist(), times.tolist(), strict=True), 10):
        timeout_ms = idle_timeout_ms(state, row)
        if get(row, "id") in overdue or not (0 < timeout_ms <= idle_ms):
            continue
        members = _with_gang(state, row) if may_end_for_idleness(state, row) else []
        if all(may_end_for_idleness(state, each) for each in members):
            overdue |= {get(each, "id"): timeout_ms for each in members}
    return overdue


def _own_times(state: State, readings: CardReadings, rows: Column) -> Column:
    work.spend(50 + len(rows) // 5)
    columns = state.allocations.table.columns
    nodes = columns["node"][rows]
    times = np.full(len(rows), UNKNOWN, np.int64)
    is_measured = (columns["device_amount"][rows] == DEVICE_UNITS) & (nodes < len(readings.at_ms))
    is_measured[is_measured] = readings.at_ms[nodes[is_measured]] > 0
    rows, nodes = rows[is_measured], nodes[is_measured]
    devices = columns["devices"][rows]
    width = readings.idle_ms.shape[1]
    is_held = (devices[:, None] >> np.arange(width)) & 1 != 0
    cards = _least_idle(np.where(is_held, readings.idle_ms[nodes], _NO_CARD))
    has_unreported = np.bitwise_count(devices.astype(np.uint64)) > is_held.sum(axis=1)
    cards[has_unreported & (cards != 0)] = UNKNOWN
    # The time before it got its cards belongs to another holder.
    since_ms = np.maximum(columns["granted_ms"][rows], columns["devices_changed_ms"][rows])
    held_ms = np.maximum(readings.at_ms[nodes] - since_ms, 0)
    times[is_measured] = np.minimum(cards, held_ms)
    return times


def _least_idle(times: Column) -> Column:
    """Reduce the last axis. One busy item makes the whole busy, even beside an unknown one."""
    return np.where((times == 0).any(axis=-1), 0, times.min(axis=-1, initial=_NO_CARD))


def _is_gang(state: State, saved_id: int) -> bool:
    return bool(saved_id and decode_saved_request(state.strings.text(saved_id)).gang_min)


def _with_gang(state: State, row: int) -> list[int]:
    saved_id = state.allocations.get(row, "wish")
    if not _is_gang(state, saved_id):
        return [row]
    members: list[int] = np.flatnonzero(in_same_gangs(state, [saved_id])).tolist()
    return members
