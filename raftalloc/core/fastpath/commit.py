"""Finish a kernel run: update the state that is not held in arrays, and build events.

This is the columnar counterpart of `evolve.allocations`. Wherever order is visible in the state
(reuse of freed strings and rows, session recency), it follows command order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column, repeated, says_one
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import Columns, Rows, translated
from raftalloc.core.encoding.results import EVENTS, Answers, Happenings
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.fastpath.kernel_arrays import Asked, Told
from raftalloc.core.fastpath.strings import Wording
from raftalloc.core.model.events import RELEASED, Answered, Ended, Granted
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import Run as Attempts

_GRANTED, _ENDED, _ANSWERED = (EVENTS.numbers[each] for each in (Granted, Ended, Answered))
_NAMES = ("agent", "agent_type", "workflow", "principal")
"""The allocation table's string columns, in interning order."""
_NOTHING = np.zeros(0, np.int64)

Numbered = NDArray[np.uint8]
"""The type id of each event, shape (events,)."""


@dataclass(frozen=True, slots=True, eq=False)
class Run:
    """Consecutive eligible commands of a batch, starting at `row`.

    `grant_slice` and `release_slice` locate them in the batch's Allocate and Release columns.
    """

    batch: Batch
    row: int
    grants: slice
    given: slice
    asked: Asked
    told: Told

    @property
    def releases(self) -> Mask:
        """Mask of the commands that are releases, shape (commands,)."""
        releases: Mask = self.asked.releases
        return releases

    def first(self, count: int) -> Run:
        """Return a view of the first `count` commands."""
        if count == len(self.releases):
            return self
        back = int(self.releases[:count].sum())
        grants = count - back
        parts = self.asked.starts[grants]
        of_asked = (count, *[back] * 4, *[grants] * 4, grants + 1, parts, parts)
        of_told = (count, count, *[grants] * 4, parts, *[back] * 3)
        return Run(
            self.batch,
            self.row,
            slice(self.grants.start, self.grants.start + grants),
            slice(self.given.start, self.given.start + back),
            Asked(*(column[:end] for column, end in zip(self.asked, of_asked, strict=True))),
            Told(*(column[:end] for column, end in zip(self.told, of_told, strict=True))),
        )


def carry_on(state: State, run: Run, count: int) -> tuple[Happenings, Answers]:
    """Finish the `count` commands that the kernel applied; return events and outcomes."""
    run = run.first(count)
    caused, events, answers = change(state, run)
    everyone = slice(run.row, run.row + count)
    answered = keep_answers(state, run.batch, everyone, answers)
    return tell(run.batch, everyone, caused, events, answered), answers


def change(state: State, run: Run) -> tuple[Numbered, dict[int, Columns], Answers]:
    """Update all but the sessions; return event type ids, events by type, and outcomes."""
    told, releases, wording = run.told, run.releases, run.batch.wording
    # Resolve node ids in one call, because the three lists mostly name the same nodes.
    nodes = wording.add(np.concatenate([told.left, told.nodes, told.suppliers]), state.fleet.ids_of)
    back, events = len(told.left), {}
    if len(told.rows):
        events[_GRANTED] = _granted(state, run, nodes[back : len(releases)], nodes[len(releases) :])
    if back:
        agents = wording.field(run.batch.release, "agent_id", run.given)
        reasons = wording.same(RELEASED, back)
        events[_ENDED] = ended(
            state, run.asked.idents, told, wording, reasons, agents, nodes[:back]
        )
    status = np.where(releases, DONE, GRANTED)
    answers = Answers(status, told.subjects, repeated(1, len(releases)), told.tokens, state.index)
    return np.where(releases, np.uint8(_ENDED), np.uint8(_GRANTED)), events, answers


def _columns(
    number: int, count: int, wording: Wording, **streams: Column | tuple[Column, ...]
) -> Columns:
    """Build events of one type. A bare column stands for a one-stream field."""
    whole = {name: each if isinstance(each, tuple) else (each,) for name, each in streams.items()}
    return Columns(EVENTS.layouts[number], count, wording.texts, whole)


def ended(
    state: State,
    ids: Column,
    told: Told,
    wording: Wording,
    reasons: Column,
    agents: Column,
    nodes: Column,
) -> Columns:
    """Release the strings of ended allocations, add tombstones and return `Ended` events.

    `reasons`, `agents` and `nodes` hold one index into `strings` per id.
    """
    leases, names = state.leases, told.names
    workflows = wording.add(names[:, _NAMES.index("workflow")], state.names.texts)
    state.names.release_all(names.reshape(-1))
    leases.ending -= int(np.count_nonzero(told.was_to_end_ms))
    leases.ended.add_run(ids, translated(reasons, wording.texts, leases.ended.reason), state.now_ms)
    return _columns(
        _ENDED,
        len(ids),
        wording,
        allocation_id=ids,
        reason=reasons,
        agent_id=agents,
        workflow_id=workflows,
        node_id=nodes,
    )


def _granted(state: State, run: Run, nodes: Column, suppliers: Column) -> Columns:
    """Intern the strings of new allocations, advance counters and return `Granted` events.

    `nodes` and `suppliers` are indices into the batch's strings.
    """
    batch, grants, asked, told = run.batch, run.grants, run.asked, run.told
    allocate, wording, count = batch.allocate, batch.wording, len(nodes)
    agents, types, workflows = (
        wording.field(allocate, name, grants) for name in ("agent_id", "agent_type", "workflow_id")
    )
    principals = wording.field(
        batch.origins, "principal", slice(run.row, run.row + len(run.releases))
    )
    principals = principals[:count] if says_one(principals) else principals[~run.releases]
    _name(state, told.rows, wording, (agents, types, workflows, principals))
    ids = np.arange(state.next_id, state.next_id + count)
    tokens = np.arange(state.token + 1, state.token + 1 + count)
    state.next_id += count
    state.token += count
    state.leases.ending += int(np.count_nonzero(told.ends_ms))
    lengths, kinds, _ = allocate.streams["demand"]
    lengths, zeros = lengths[grants], repeated(0, count)
    return _columns(
        _GRANTED,
        count,
        wording,
        allocation_id=ids,
        request_id=ids,
        agent_id=agents,
        agent_type=types,
        workflow_id=workflows,
        principal=principals,
        priority=allocate.column("priority")[grants],
        demand=(lengths, wording.keep(kinds[batch.parts(grants)], allocate.texts), asked.amounts),
        node_id=nodes,
        suppliers=(lengths, suppliers),
        devices=(zeros, _NOTHING, _NOTHING),
        token=tokens,
        expires_ms=told.expires_ms,
        ends_ms=told.ends_ms,
        lease_ttl_ms=allocate.column("lease_ttl_ms")[grants],
        reservation_id=zeros,
        waited_ms=zeros,
    )


def _name(state: State, rows: Column, wording: Wording, named: Sequence[Column]) -> None:
    """Intern strings in row order, so that they get the same ids as on the slow path."""
    numbers = state.names.acquire_all(wording.texts, np.array(named).T.reshape(-1))
    for place, name in enumerate(_NAMES):
        state.leases.table.columns[name][rows] = numbers[place :: len(_NAMES)]


def keep_answers(state: State, batch: Batch, among: slice, answers: Answers) -> Columns:
    """Cache the outcomes of commands that have a session; return their `Answered` events."""
    sessions, sequences = (batch.origins.column(name)[among] for name in ("session", "sequence"))
    told = (answers.status, answers.subject, answers.count, answers.token)
    kept = [sequences, batch.digests()[among], *told]
    idents, _ = distinct(sessions[::-1])
    if 0 in idents:
        idents.remove(0)
        named = sessions != 0
        sessions, kept = sessions[named], [column[named] for column in kept]
    for ident in reversed(idents):  # The most recently used session goes last.
        its: list[Any] = kept
        if len(idents) > 1:
            (rows,) = (sessions == ident).nonzero()
            its = [column[rows] for column in kept]
        state.sessions.record_run(Attempts(ident, state.index, *its), state.now_ms)
    sequences, digests, status, subject, count, token = kept
    return Columns(
        EVENTS.layouts[_ANSWERED],
        len(sessions),
        ("",),
        {
            "session": (sessions,),
            "sequence": (sequences,),
            "key": (repeated(0, len(sessions)),),
            "digest": (digests,),
            "status": (status,),
            "subject": (subject,),
            "count": (count,),
            "token": (token,),
        },
    )


def tell(
    batch: Batch, among: slice, caused: Numbered, events: Mapping[int, Columns], answered: Columns
) -> Happenings:
    """Order the events: each command's own event, then its `Answered` event if it has one.

    `type_ids` gives each command's event type, and `events` the columns of each type.
    """
    numbers = np.full(2 * len(caused), _ANSWERED, np.uint8)
    numbers[::2] = caused
    causes = np.arange(2 * among.start, 2 * among.stop) >> 1
    if answered.count < len(caused):
        there = np.ones(2 * len(caused), np.bool_)
        there[1::2] = batch.origins.column("session")[among] != 0
        numbers, causes = numbers[there], causes[there]
    some = {number: each for number, each in events.items() if each.count}
    if answered.count:
        some[_ANSWERED] = answered
    return Happenings(Rows(EVENTS, numbers.tobytes(), some), causes)
