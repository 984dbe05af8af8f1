"""Find the GPUs that a preemption would not free. See `scheduler.former_holders`."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.preemption.eligibility import column, freed_parts
from raftalloc.core.state.allocations.table import Part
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


def keeps_cards(state: State, row: int) -> bool:
    key = state.allocations.get(row, "wish")
    return bool(key) and decode_saved_request(state.strings.text(key)).keeps_cards


def vacated_parts(state: State, row: int) -> list[Part]:
    """Return what a victim frees for others, without the cards that its process keeps."""
    parts = freed_parts(state, row)
    return [part for part in parts if part[0] != GPU_COLUMN] if keeps_cards(state, row) else parts
