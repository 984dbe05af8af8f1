"""Allocations whose lease or duration is over, ended together: the same state and events as `settle` gives one by one.

Where a rack of agents dies, thousands of leases run out within the same moment. The kernel takes them back as it does
releases; whom that lets start is found afterwards, as ever.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core import arrays, batches, bulk, metered
from raftalloc.core.blocks import Rows
from raftalloc.core.claims import order_changed
from raftalloc.core.columns import Column, repeated
from raftalloc.core.distinct import distinct
from raftalloc.core.events import DURATION_ENDED, LEASE_EXPIRED, Ended
from raftalloc.core.happenings import EVENTS, SETTLED, Happenings, Log
from raftalloc.core.kernel import KERNEL
from raftalloc.core.plain import LEASE, ends_plainly
from raftalloc.core.state import State
from raftalloc.core.wording import Wording

_ENDED: Final = EVENTS.numbers[Ended]


def carry_out(state: State, log: Log, most: int) -> int:
    """End up to `most` of what is due first, up to one that is not plain; how many. 0: the next goes by itself."""
    if KERNEL.run is None or not ends_plainly(state):
        return 0
    rows, columns = state.deadlines.allocations_due(state.now_ms)[:most], state.leases.table.columns
    unusual = np.flatnonzero(np.array([columns[name][rows] for name in LEASE]).any(axis=0))
    rows = rows[: unusual.min(initial=len(rows))]
    if len(rows) < batches.RUN_MIN:
        return 0
    _note_freed(state, rows)
    holders = [
        columns[name][rows].astype(np.int64) for name in ("id", "token", "agent", "principal")
    ]
    asked, told = arrays.giving_back(holders), arrays.nothing_told(0, 0, len(rows))
    uses = list(metered.given_back(state, rows)) if metered.is_on(state) else []
    for use in uses:
        metered.hold(state, use)
    done = batches.run_kernel(state, asked, told, arrays.NOBODY)
    assert done == len(rows), "what is plain can be given back"
    metered.conclude(state, uses, done)
    wording = Wording((LEASE_EXPIRED, DURATION_ENDED))
    has_run_out = (told.was_to_end_ms > 0) & (told.was_to_end_ms <= state.now_ms)
    agents = wording.add(asked.agents, state.names.texts)
    nodes = wording.add(told.left, state.fleet.ids_of)
    ended = bulk.ended(
        state, asked.idents, told, wording, has_run_out.astype(np.int64), agents, nodes
    )
    events = Rows(EVENTS, bytes([_ENDED]) * done, {_ENDED: ended})
    log.tell(Happenings(events, repeated(SETTLED, done)))
    return done


def _note_freed(state: State, rows: Column) -> None:
    """What `allocations.ended` tells those who wait, of each of these."""
    columns = state.leases.table.columns
    if not columns["ends_ms"][rows].all():
        state.hopeless.clear()
    order_changed(state)
    suppliers = columns["suppliers"][rows]
    in_use = np.arange(suppliers.shape[1]) < columns["kind_count"][rows, None]
    state.freed.rows.update(dict.fromkeys(suppliers[in_use].tolist()))
    for quota in distinct(columns["quota"][rows].astype(np.int64))[0]:
        state.freed.quotas.update(dict.fromkeys(state.quotas.chain(quota)))
