"""Reject commands in the middle of a run, so that the kernel can go on after them.

A rejection changes nothing but its session. The slow path's own code decides it, from the arrays
that the kernel has kept current. If that code yields an event instead, the run ends there.
"""

from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.decide import allocations
from raftalloc.core.decide.rejection_events import build_refused_event
from raftalloc.core.encoding.blocks import RecordColumns, records_to_columns
from raftalloc.core.encoding.results import EVENTS, EventColumns, OutcomeColumns
from raftalloc.core.fastpath import answers, commit, job_arrays
from raftalloc.core.model.commands import Allocate, Command, CommandEnvelope, Release
from raftalloc.core.model.events import Refused
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State

_REFUSED: Final = EVENTS.type_ids[Refused]


class Rejections:
    """The rejected commands of one run, by position in it."""

    def __init__(self, state: State, run: commit.Run) -> None:
        self._state = state
        self._run = run
        self._first_id = state.next_id
        self.by_position: dict[int, Rejection] = {}
        self._events: list[Refused] = []
        # Identical commands get the same answer until the kernel applies another.
        self._recent: dict[tuple[Command, str], Rejection] = {}

    def try_reject(self, position: int) -> bool:
        """Decide the command at which the kernel stopped, and return whether it is rejected."""
        work.spend()  # Also for a repeated answer, because each costs a call of the kernel.
        envelope = self._run.batch.envelopes[self._run.row + position]
        if position - 1 not in self.by_position:
            self._recent.clear()
        key = envelope.command, envelope.origin.principal
        rejection = self._recent.get(key) or self._decide(envelope)
        if rejection is None:
            return False
        self._recent[key] = self.by_position[position] = rejection
        self._events.append(build_refused_event(envelope.command, rejection))
        return True

    def _decide(self, envelope: CommandEnvelope) -> Rejection | None:
        """Skip a decision that could read the names of this run's grants, which are not stored yet."""
        state = self._state
        command = envelope.command
        if isinstance(command, Release) and command.allocation_id < self._first_id:
            decision = allocations.release(state, command, envelope.origin)
        elif isinstance(command, Allocate) and not (
            command.wait_ms or state.queue.buckets.topology_request_count
        ):
            decision = allocations.allocate(state, command, envelope.origin)
        else:
            return None
        try:
            next(decision)
        except StopIteration as stop:
            return stop.value if isinstance(stop.value, Rejection) else None
        return None

    def finish_run(self, count: int) -> tuple[EventColumns, OutcomeColumns]:
        """Do what `commit.finish_run` does, for `count` commands that include the rejected ones."""
        state = self._state
        run = self._run.prefix(count)
        is_applied = np.ones(count, np.bool_)
        is_applied[list(self.by_position)] = False
        type_ids = np.full(count, _REFUSED, np.uint8)
        status = np.full(count, REJECTED)
        events: dict[int, RecordColumns] = {}
        if is_applied.any():
            others = job_arrays.expand(run.batch, run.row, is_applied.astype(np.int64)).expanded
            applied = commit.update_state(state, run.compress(is_applied, others))
            type_ids[is_applied], events, status[is_applied] = *applied[:2], applied[2].status
        events[_REFUSED] = records_to_columns(EVENTS.layouts[_REFUSED], self._events)
        outcomes = OutcomeColumns(
            status,
            run.outputs.subjects,
            is_applied.astype(np.int64),
            run.outputs.tokens,
            state.index,
            self.by_position,
        )
        selection = slice(run.row, run.row + count)
        answered = answers.record_outcomes(state, run.batch, selection, outcomes)
        return answers.interleave_events(run.batch, selection, type_ids, events, answered), outcomes
