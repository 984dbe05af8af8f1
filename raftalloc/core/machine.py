"""The machine: one entry in, events and outcomes out. The dispatch and the order of things, nothing else.

    apply(entry):  begin      index and time; time never goes back
                   per command:
                     settle   what is due by now fires before anyone asks
                     dedupe   an attempt that was answered is answered again
                     decide   a generator of events (requests, operations, booking); each is evolved as it comes
                     refuse   a Rejection is an event too
                     answer   the outcome is kept for retries
                   settle     expire, open, admit, until nothing fires

`apply` never raises for what was asked: every "no" is an outcome. What it raises is a bug, and stops the replica.
Replicas give the same bytes for the same entries: nothing here reads a clock, a random number or an unordered set.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar, assert_never

from raftalloc.core.decide import admin, allocations
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.idempotency import answered, recall
from raftalloc.core.decide.migration import migrate
from raftalloc.core.decide.node_load import measure_node
from raftalloc.core.decide.quotas import apply_quotas
from raftalloc.core.decide.reservations import cancel_reservation, reserve
from raftalloc.core.decide.resize import resize
from raftalloc.core.encoding.blocks import COMMANDS, Asks
from raftalloc.core.encoding.results import SETTLED as SETTLED
from raftalloc.core.encoding.results import Log
from raftalloc.core.evolve.dispatch import begin, evolve
from raftalloc.core.fastpath import expiry, runner
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.model.commands import (
    Allocate,
    ApplyQuotas,
    Asked,
    Cancel,
    CancelReservation,
    Command,
    Cordon,
    DelegateBudget,
    DeleteQuota,
    Drain,
    Entry,
    MarkLost,
    MarkReturned,
    MeasureNode,
    Migrate,
    OpenSession,
    Origin,
    RegisterNode,
    Release,
    RemoveNode,
    Renew,
    Reserve,
    Resize,
    ReturnBudget,
    SetQueue,
    SetQuota,
    SwitchRules,
    TakeLead,
    Tick,
    Uncordon,
)
from raftalloc.core.model.events import Event, Happened, LeaderTook, Refused
from raftalloc.core.model.records import DONE, REJECTED, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.quota import delegation
from raftalloc.core.settle import due_ms, settle
from raftalloc.core.state.root import State

Answer = TypeVar("Answer")


@dataclass(frozen=True, slots=True)
class Applied:
    """What one entry did: its events in order, and an outcome for each command."""

    happened: Sequence[Happened]
    outcomes: Sequence[Outcome]


def apply(state: State, entry: Entry, index: int) -> Applied:
    """Decide and carry out one entry. The only way in which a replica's state goes forward."""
    begin(state, index, entry.at_ms)
    log, batch, row = Log(), runner.batch_of(entry.asked), 0
    expire = partial(expiry.carry_out, state, log)
    while row < len(entry.asked):
        # TakeLead moves deadlines that are due only because nobody led.
        if not _takes_lead(entry.asked, row):
            _run(state, settle(state, expire), SETTLED, log)
        together = runner.carry_out(state, batch, row, log) if batch is not None else 0
        if not together:
            log.answer(_carry_out(state, entry.asked[row], row, log, batch))
        row += together or 1
    _run(state, settle(state, expire, last=True), SETTLED, log)
    return Applied(log.happened(), log.outcomes())


def _takes_lead(asked: Sequence[Asked], row: int) -> bool:
    if isinstance(asked, Asks):  # of which no object should be made for this
        return asked.commands.numbers[row] == COMMANDS.numbers[TakeLead]
    return isinstance(asked[row].command, TakeLead)


def fold(state: State, happened: Sequence[Happened], *, index: int, at_ms: int) -> None:
    """Carry out events that were decided before: a state is the fold of its events, to the last byte."""
    begin(state, index, at_ms)
    for item in happened:
        evolve(state, item.event)


def next_due_ms(state: State) -> int:
    """The earliest time at which a Tick would do something; 0: never."""
    return due_ms(state)


def minds_time(state: State) -> bool:
    """Whether anything runs out that is to be given back the time without a leader: leases, durations, sessions."""
    runs_out = state.deadlines.any_impatient or state.sessions.oldest_ms() > 0
    return runs_out and state.live_count() > 0


def _carry_out(state: State, asked: Asked, row: int, log: Log, batch: Batch | None) -> Outcome:
    known = recall(state, asked)
    if known is not None:
        if known.rejection is not None and not known.replayed:
            _emit(state, _refused(asked.command, known.rejection), row, log)
        return known
    started = batch.started_at(row) if batch is not None else 0
    if started or (batch is not None and runner.has_many(asked.command)):
        result = _go_on(state, asked, row, log, started)
    else:
        result = _run(state, decide(state, asked.command, asked.origin), row, log)
    if isinstance(result, Rejection):
        refused = _refused(asked.command, result)
        _emit(state, refused, row, log)
        result = Outcome(REJECTED, rejection=result)
    result = result.at(state.index)
    memory = answered(asked, result)
    if memory is not None:
        _emit(state, memory, row, log)
    return result


def _go_on(state: State, asked: Asked, row: int, log: Log, started: int) -> Outcome | Rejection:
    """Of an array some members may go together: `started` have done so, or those behind a few that go by themselves.

    Of a gang all do, or all take the general path.
    """
    command, origin = asked.command, asked.origin
    assert isinstance(command, Allocate), "nothing else has members"
    if command.gang:
        started = command.count if runner.start_gang(state, asked, row, log) else 0
        return _run(state, allocations.allocate(state, command, origin, started), row, log)
    few = runner.RUN_MIN
    while started < command.count:
        by_themselves = allocations.allocate(state, command, origin, started, few)
        result = _run(state, by_themselves, row, log)
        if isinstance(result, Rejection) or result.count != started + few:
            return result  # all have started, or no more will
        started += few
        others = runner.start_others(state, asked, row, started, log)
        started += others
        few = runner.RUN_MIN if others > few else 2 * few
    return _run(state, allocations.allocate(state, command, origin, command.count), row, log)


def _run(state: State, decision: Generator[Event, None, Answer], cause: int, log: Log) -> Answer:
    """Evolve each event as the decision gives it, and hand on what it answers."""
    while True:
        try:
            event = next(decision)
        except StopIteration as stop:
            answer: Answer = stop.value
            return answer
        _emit(state, event, cause, log)


def _emit(state: State, event: Event, cause: int, log: Log) -> None:
    evolve(state, event)
    log.emit(event, cause)


def _refused(command: Command, rejection: Rejection) -> Refused:
    return Refused(
        rejection.code,
        rejection.field,
        rejection.subject,
        rejection.numbers,
        getattr(command, "agent_id", ""),
        getattr(command, "workflow_id", ""),
    )


def decide(state: State, command: Command, origin: Origin) -> Decision:
    """The events that a command causes, and its outcome. Reads the state and never writes it."""
    match command:
        case Allocate():
            return allocations.allocate(state, command, origin)
        case Renew():
            return allocations.renew(state, command, origin)
        case Release():
            return allocations.release(state, command, origin)
        case Resize():
            return resize(state, command, origin)
        case Migrate():
            return migrate(state, command)
        case Cancel():
            return allocations.cancel(state, command, origin)
        case Reserve():
            return reserve(state, command, origin)
        case CancelReservation():
            return cancel_reservation(state, command, origin)
        case RegisterNode():
            return admin.register_node(state, command)
        case Cordon() | Uncordon() | Drain() | MarkLost() | MarkReturned():
            return admin.change_node(state, command)
        case RemoveNode():
            return admin.remove_node(state, command)
        case SetQuota():
            return admin.set_quota(state, command)
        case SetQueue():
            return admin.set_queue(state, command)
        case ApplyQuotas():
            return apply_quotas(state, command)
        case DeleteQuota():
            return admin.delete_quota(state, command)
        case OpenSession():
            return admin.open_session(state, origin)
        case SwitchRules():
            return admin.switch_rules(state, command)
        case MeasureNode():
            return measure_node(state, command)
        case DelegateBudget():
            return delegation.delegate(state, command, origin.principal)
        case ReturnBudget():
            return delegation.give_back(state, command, origin.principal)
        case TakeLead():
            return _take_lead(command)
        case Tick():
            return _tick()
        case _:
            assert_never(command)


def _take_lead(command: TakeLead) -> Decision:
    yield LeaderTook(command.replica_id, command.gap_ms)
    return Outcome(DONE)


def _tick() -> Decision:
    yield from ()
    return Outcome(DONE)
