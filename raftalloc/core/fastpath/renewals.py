"""Renew leases in bulk, with the same state, events and outcomes as the slow path.

Renewals are independent of each other and move no capacity, so they can be batched even while
requests are pending.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, repeated
from raftalloc.core.encoding.blocks import Columns
from raftalloc.core.encoding.results import EVENTS, Answers, Log
from raftalloc.core.fastpath import commit
from raftalloc.core.fastpath.eligibility import Batch, new_attempts
from raftalloc.core.model.events import Renewed
from raftalloc.core.model.records import DONE
from raftalloc.core.state.root import State

_RENEWED: Final = EVENTS.numbers[Renewed]


def carry_out(state: State, batch: Batch, row: int, stop: int, log: Log) -> int:
    """Apply renewals [row, stop) up to the first invalid one; return the number applied."""
    first = int(np.count_nonzero(batch.renewals[:row]))
    its = slice(first, first + stop - row)
    rows = _held(state, batch, slice(row, stop), its)
    refused = np.flatnonzero(rows < 0)
    if len(refused):
        stop = row + int(refused[0])
        rows = rows[: stop - row]
    if not len(rows):
        return 0
    columns, among = state.leases.table.columns, slice(row, stop)
    expires, ends = columns["expires_ms"][rows], columns["ends_ms"][rows]
    expires = np.maximum(expires, state.now_ms + columns["lease_ttl_ms"][rows])
    expires = np.where(ends > 0, np.minimum(expires, ends), expires)
    state.leases.renew_run(rows, expires)
    ids, count = columns["id"][rows], len(rows)
    tokens = columns["token"][rows]
    answers = Answers(repeated(DONE, count), ids, repeated(1, count), tokens, state.index)
    streams = {"allocation_id": (ids,), "expires_ms": (expires,), "ends_ms": (ends,)}
    renewed = Columns(EVENTS.layouts[_RENEWED], count, ("",), streams)
    answered = commit.keep_answers(state, batch, among, answers)
    caused = np.full(count, _RENEWED, np.uint8)
    log.carry_on(commit.tell(batch, among, caused, {_RENEWED: renewed}, answered), answers)
    return count


def _held(state: State, batch: Batch, among: slice, its: slice) -> Column:
    """Return each renewal's allocation row, or -1 if the slow path must decide it."""
    renew, find, columns = batch.renew, state.names.finding, state.leases.table.columns
    rows = state.leases.rows_of(renew.column("allocation_id")[its])
    fine = rows >= 0
    fine[new_attempts(state, batch, among.start, among.stop) :] = False
    fine &= columns["agent"][rows] == renew.translate("agent_id", find, its)
    fine &= columns["principal"][rows] == batch.origins.translate("principal", find, among)
    fine &= columns["token"][rows] == renew.column("token")[its]
    fine &= columns["lease_ttl_ms"][rows] > 0
    return np.where(fine, rows, -1)
