"""Spare the allocations whose GPUs a preemption would not free. See `scheduler.former_holders`."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.model.events import Queued
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.scheduler.feasibility import known_parts
from raftalloc.core.scheduler.gang_members import in_same_gangs
from raftalloc.core.state.root import State


def keeping_rows(state: State) -> Column:
    """Return the allocations whose process stayed on their cards when it last lost them."""
    if not state.rules.former_holders:
        return np.zeros(0, np.int64)
    saved = column(state, "wish")
    work.spend(10 + len(saved) // 100)
    rows: Column = np.flatnonzero((saved != 0) & (column(state, "devices") != 0))
    if not len(rows):
        return rows
    keys, indexes = distinct(saved[rows])
    keeps = [
        decode_saved_request(state.strings.text(key)).keeps_cards for key in work.counted(keys, 1)
    ]
    return rows.compress(np.array(keeps)[indexes])


def is_spared(state: State, queued: Queued) -> Mask:
    """Select the allocations that keep their cards, and their gangs, if the request needs a GPU."""
    spared = np.zeros(state.allocations.table.high_water, np.bool_)
    needs_gpu = any(demand.gpu for _, demand in known_parts(state, queued))
    if needs_gpu and len(rows := keeping_rows(state)):
        spared[rows] = True
        keys = dict.fromkeys(column(state, "wish")[rows].tolist())
        if gangs := [
            key for key in keys if decode_saved_request(state.strings.text(key)).gang_size
        ]:
            spared |= in_same_gangs(state, gangs)
    return spared
