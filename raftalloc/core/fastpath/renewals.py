"""Runs of plain renewals as columns: the same state, events and outcomes as one by one.

None has a say in what becomes of another, and nothing is given out or back: so they go together in every state, also
where requests wait.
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
    """Carry out the renewals from `row` to `stop`, up to the first that is refused; how many."""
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
    """(commands,): the row of the lease that each renews, -1 where the general path has to say why not."""
    renew, find, columns = batch.renew, state.names.finding, state.leases.table.columns
    rows = state.leases.rows_of(renew.column("allocation_id")[its])
    fine = rows >= 0
    fine[new_attempts(state, batch, among.start, among.stop) :] = False
    fine &= columns["agent"][rows] == renew.translate("agent_id", find, its)
    fine &= columns["principal"][rows] == batch.origins.translate("principal", find, among)
    fine &= columns["token"][rows] == renew.column("token")[its]
    fine &= columns["lease_ttl_ms"][rows] > 0
    return np.where(fine, rows, -1)
