"""Renew leases in bulk, with the same state, events and outcomes as the slow path.

Renewals are independent of each other and move no capacity, so they can be batched even while
requests are pending.
"""

from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, broadcast
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.encoding.results import EVENTS, OutcomeColumns, ResultCollector
from raftalloc.core.fastpath import answers
from raftalloc.core.fastpath.eligibility import Batch, count_new_attempts
from raftalloc.core.model.events import Renewed
from raftalloc.core.model.records import DONE
from raftalloc.core.state.root import State

_RENEWED: Final = EVENTS.type_ids[Renewed]


def apply_run(state: State, batch: Batch, row: int, stop: int, results: ResultCollector) -> int:
    """Apply renewals [row, stop) up to the first invalid one; return the number applied."""
    first = int(np.count_nonzero(batch.is_renewal[:row]))
    renew_slice = slice(first, first + stop - row)
    rows = _find_renewable(state, batch, slice(row, stop), renew_slice)
    invalid = np.flatnonzero(rows < 0)
    if len(invalid):
        stop = row + int(invalid[0])
        rows = rows[: stop - row]
    if not len(rows):
        return 0
    columns = state.allocations.table.columns
    selection = slice(row, stop)
    expires = columns["expires_ms"][rows]
    ends = columns["ends_ms"][rows]
    expires = np.maximum(expires, state.now_ms + columns["lease_ttl_ms"][rows])
    expires = np.where(ends > 0, np.minimum(expires, ends), expires)
    state.allocations.renew_batch(rows, expires)
    ids = columns["id"][rows]
    count = len(rows)
    tokens = columns["token"][rows]
    outcomes = OutcomeColumns(broadcast(DONE, count), ids, broadcast(1, count), tokens, state.index)
    streams = {"allocation_id": (ids,), "expires_ms": (expires,), "ends_ms": (ends,)}
    renewed = RecordColumns(EVENTS.layouts[_RENEWED], count, ("",), streams)
    answered = answers.record_outcomes(state, batch, selection, outcomes)
    type_ids = np.full(count, _RENEWED, np.uint8)
    results.add_run(
        answers.interleave_events(batch, selection, type_ids, {_RENEWED: renewed}, answered),
        outcomes,
    )
    return count


def _find_renewable(state: State, batch: Batch, selection: slice, renew_slice: slice) -> Column:
    """Return each renewal's allocation row, or -1 if the slow path must decide it."""
    renew = batch.renew
    find = state.strings.fast_find
    columns = state.allocations.table.columns
    rows = state.allocations.find_rows(renew.column("allocation_id")[renew_slice])
    valid = rows >= 0
    valid[count_new_attempts(state, batch, selection.start, selection.stop) :] = False
    valid &= columns["agent"][rows] == renew.map_strings("agent_id", find, renew_slice)
    valid &= columns["principal"][rows] == batch.origins.map_strings("principal", find, selection)
    valid &= columns["token"][rows] == renew.column("token")[renew_slice]
    valid &= columns["lease_ttl_ms"][rows] > 0
    valid &= columns["migrate_ms"][rows] == 0  # The slow path renews the replacement too.
    return np.where(valid, rows, -1)
