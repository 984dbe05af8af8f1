"""End expired allocations in bulk, with the same state and events as `settle`.

When a rack fails, thousands of leases expire at once. The kernel treats them as releases; pending
requests are admitted afterwards as usual.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, repeated
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import Rows
from raftalloc.core.encoding.results import EVENTS, SETTLED, Happenings, Log
from raftalloc.core.evolve.queue import order_changed
from raftalloc.core.fastpath import commit, kernel_arrays, quota_guard, runner
from raftalloc.core.fastpath.eligibility import LEASE, ends_plainly
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.fastpath.strings import Wording
from raftalloc.core.model.events import DURATION_ENDED, LEASE_EXPIRED, Ended
from raftalloc.core.state.root import State

_ENDED: Final = EVENTS.numbers[Ended]


def carry_out(state: State, log: Log, most: int) -> int:
    """End up to `limit` due allocations in order, stopping at the first ineligible one.

    Return the number ended. 0 means that the next one needs the slow path.
    """
    if KERNEL.run is None or not ends_plainly(state):
        return 0
    rows, columns = state.deadlines.allocations_due(state.now_ms)[:most], state.leases.table.columns
    unusual = np.flatnonzero(np.array([columns[name][rows] for name in LEASE]).any(axis=0))
    rows = rows[: unusual.min(initial=len(rows))]
    if len(rows) < runner.RUN_MIN:
        return 0
    _note_freed(state, rows)
    holders = [
        columns[name][rows].astype(np.int64) for name in ("id", "token", "agent", "principal")
    ]
    asked, told = kernel_arrays.giving_back(holders), kernel_arrays.nothing_told(0, 0, len(rows))
    uses = list(quota_guard.given_back(state, rows)) if quota_guard.is_on(state) else []
    for use in uses:
        quota_guard.hold(state, use)
    done = runner.run_kernel(state, asked, told, kernel_arrays.NOBODY)
    assert done == len(rows), "the kernel rejected an eligible release"
    quota_guard.conclude(state, uses, done)
    wording = Wording((LEASE_EXPIRED, DURATION_ENDED))
    has_run_out = (told.was_to_end_ms > 0) & (told.was_to_end_ms <= state.now_ms)
    agents = wording.add(asked.agents, state.names.texts)
    nodes = wording.add(told.left, state.fleet.ids_of)
    ended = commit.ended(
        state, asked.idents, told, wording, has_run_out.astype(np.int64), agents, nodes
    )
    events = Rows(EVENTS, bytes([_ENDED]) * done, {_ENDED: ended})
    log.tell(Happenings(events, repeated(SETTLED, done)))
    return done


def _note_freed(state: State, rows: Column) -> None:
    """Flag the freed suppliers and quotas for the scheduler, as an `Ended` event would."""
    columns = state.leases.table.columns
    if not columns["ends_ms"][rows].all():
        state.hopeless.clear()
    order_changed(state)
    suppliers = columns["suppliers"][rows]
    in_use = np.arange(suppliers.shape[1]) < columns["kind_count"][rows, None]
    state.freed.rows.update(dict.fromkeys(suppliers[in_use].tolist()))
    for quota in distinct(columns["quota"][rows].astype(np.int64))[0]:
        state.freed.quotas.update(dict.fromkeys(state.quotas.chain(quota)))
