"""What a run of grants and releases changes besides what the kernel does, and the events that tell of it.

Column by column what `allocations` does one by one. Where an order shows in the state (names and rows that are freed
and used again, sessions by their last use) it is that of the commands.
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
"""Columns of leases that hold a name, in the order in which they acquire it."""
_NOTHING = np.zeros(0, np.int64)

Numbered = NDArray[np.uint8]
"""(events,): the type of each."""


@dataclass(frozen=True, slots=True, eq=False)
class Run:
    """Commands of a batch from `row` on. grants, given: which of its requests and releases these are."""

    batch: Batch
    row: int
    grants: slice
    given: slice
    asked: Asked
    told: Told

    @property
    def releases(self) -> Mask:
        """(commands,): which of them give an allocation back."""
        releases: Mask = self.asked.releases
        return releases

    def first(self, count: int) -> Run:
        """So many of them."""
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
    """Change the state by the first `count` of a run, which the kernel has carried out; and what happened."""
    run = run.first(count)
    caused, events, answers = change(state, run)
    everyone = slice(run.row, run.row + count)
    answered = keep_answers(state, run.batch, everyone, answers)
    return tell(run.batch, everyone, caused, events, answered), answers


def change(state: State, run: Run) -> tuple[Numbered, dict[int, Columns], Answers]:
    """The same, but for the attempts that named themselves: the type of what each did, the events by type, outcomes."""
    told, releases, wording = run.told, run.releases, run.batch.wording
    # All at once: most nodes that are left are taken too, and supply what stands on them.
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
    """Events of one type; a stream alone is a tuple of one."""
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
    """Give back the names of what the kernel has ended, and remember why it did; what tells of it.

    reasons, agents, nodes: (ids,), places in the wording.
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
    """Give what the kernel has granted its names, and count it; what tells of it. nodes, suppliers: in the wording."""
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
    """Acquire the names of new leases, row by row: in that order those that are new get their numbers."""
    numbers = state.names.acquire_all(wording.texts, np.array(named).T.reshape(-1))
    for place, name in enumerate(_NAMES):
        state.leases.table.columns[name][rows] = numbers[place :: len(_NAMES)]


def keep_answers(state: State, batch: Batch, among: slice, answers: Answers) -> Columns:
    """Of attempts that named themselves: what tells of their outcomes, which their sessions keep."""
    sessions, sequences = (batch.origins.column(name)[among] for name in ("session", "sequence"))
    told = (answers.status, answers.subject, answers.count, answers.token)
    kept = [sequences, batch.digests()[among], *told]
    idents, _ = distinct(sessions[::-1])
    if 0 in idents:
        idents.remove(0)
        named = sessions != 0
        sessions, kept = sessions[named], [column[named] for column in kept]
    for ident in reversed(idents):  # that of the last attempt last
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
    """The events in order: of each command what it did, and then its outcome where that is kept.

    caused: (commands,), the type of the event of each, of which `events` has the columns.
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
