"""What a request was decided on: the state just before an event, and the request as it was then.

An event of the log is found by its index and its number within the entry. The state before it is the one after the
entry before, and the fold of the events of its own entry that came first: exactly what the decision saw.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.decide.allocations import as_queued, ended
from raftalloc.core.decide.migration import as_request
from raftalloc.core.evolve.dispatch import evolve
from raftalloc.core.model.commands import Allocate, Drain, Migrate
from raftalloc.core.model.events import (
    CORDONED,
    PREEMPTED,
    READY,
    Granted,
    Migrating,
    NodeStateChanged,
    Preempting,
    Queued,
    Refused,
)
from raftalloc.core.model.records import FITS_NOW, Certificate, Explanation
from raftalloc.core.preemption.over_budget import quota_of
from raftalloc.core.query import views
from raftalloc.core.query.blockers import certify
from raftalloc.core.query.explain import explain_queued
from raftalloc.core.query.explain_migration import explain_move
from raftalloc.core.query.node_comparison import Candidate, compare
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.model.commands import Asked, Command
    from raftalloc.core.model.events import Event
    from raftalloc.core.model.records import Allocation
    from raftalloc.core.state.fleet import Mask
    from raftalloc.core.state.root import State

DECIDING: Final = (Granted, Queued, Refused, Preempting, Migrating)
_WHICH: Final = (
    "name the event of a request: one that was granted, queued, refused, preempted or moved"
)


@dataclass(frozen=True, slots=True)
class Decision:
    """What was decided, on what. Of Preempting the request is the one that room is made for.

    quota: which held more than its rules allow, or has spent a budget, where room is made for nobody; the request is
    then the victim's own, as if it gave back and asked anew.
    runner_up: the node that it would have been without the one that was chosen. candidates: the two, as the policy saw
    them, where they can be compared.
    """

    event: Event
    request: Queued
    explanation: Explanation
    certificate: Certificate
    runner_up: str = ""
    index: int = 0
    at_ms: int = 0
    candidates: tuple[Candidate, ...] = ()
    quota: str = ""


def decision(state: State, block: entries.Block, sequence: int) -> Decision:
    """Of the event `sequence` of a block. `state`: before the block; it is used up. Raises InvalidRequest."""
    happened = entries.decode_events(block.events)
    if sequence >= len(happened):
        problem = f"{sequence} is above the last event of index {block.index}"
        raise InvalidRequest("event_sequence", problem, f"there are {len(happened)}, from 0 on")
    item = happened[sequence]
    # What migrates was decided with the grant of its replacement, just before.
    decided = sequence - isinstance(item.event, Migrating)
    machine.fold(state, happened[:decided], index=block.index, at_ms=block.at_ms)
    asked = entries.decode_entry(block.entry).asked[item.cause] if item.cause >= 0 else None
    found = (
        _move(state, happened[decided].event, asked)
        or _forced(state, item.event)
        or _start(state, item.event, asked)
    )
    if found is None or not isinstance(item.event, DECIDING):
        problem = f"a {type(item.event).__name__} of index {block.index} decides about no request"
        raise InvalidRequest("event_sequence", problem, _WHICH)
    return replace(found, event=item.event, index=block.index, at_ms=block.at_ms)


def _start(state: State, event: Event, asked: Asked | None) -> Decision | None:
    """Of a request; None where the event is about none."""
    request = _request_of(state, event)
    if request is None and asked is not None and isinstance(asked.command, Allocate):
        request = as_queued(state, asked.command, asked.origin)
    if request is None:
        return None
    if isinstance(event, Granted):
        # Those before it have started; this one is the next.
        request = replace(request, count=1, gang=False)
    explanation = explain_queued(state, request)
    found = Decision(event, request, explanation, certify(state, request))
    return _with_runner_up(state, found, lambda: explain_queued(state, request).chosen, None)


def _move(state: State, event: Event, asked: Asked | None) -> Decision | None:
    """Of a migration, granted or refused; None where the event is about none."""
    command = asked.command if asked is not None else None
    if isinstance(event, Granted) and event.replaces:
        number = event.replaces
    elif isinstance(event, Refused) and isinstance(command, Migrate):
        number = command.allocation_id
    else:
        return None
    live = views.allocation(state, number)
    to = command.to if isinstance(command, Migrate) else ""
    leaving = _left_by(state, live, command) if live is not None else ""
    told = explain_move(state, number, leaving, to)
    if told is None:
        return None

    def instead() -> str:
        again = explain_move(state, number, leaving, to)
        return again.explanation.chosen if again is not None else ""

    found = Decision(event, told.request, told.explanation, told.certificate)
    return _with_runner_up(state, found, instead, told.among)


def _forced(state: State, event: Event) -> Decision | None:
    """Of a victim that makes room for nobody; None where the event is about none."""
    if not isinstance(event, Preempting) or event.preemptor > 0:
        return None
    row = state.leases.row(event.allocation_id)
    quota = event.quota or state.quotas.names[quota_of(event.preemptor)]
    request = as_request(state, row)
    evolve(state, ended(state, row, PREEMPTED))
    explanation = explain_queued(state, request)
    return Decision(event, request, explanation, certify(state, request), quota=quota)


def _left_by(state: State, live: Allocation, command: Command | None) -> str:
    """The node or provider that is left: that of the drain, which may try again by itself, or where it stands."""
    if isinstance(command, Drain):
        return command.node_id
    tried = {each.node_id for each in state.fleet.drains.values() if each.retry_ms <= state.now_ms}
    due = [each for each in (live.node_id, *live.suppliers) if command is None and each in tried]
    return due[0] if due else live.node_id


def _request_of(state: State, event: Event) -> Queued | None:
    """As it waits, or is about to."""
    if isinstance(event, Queued):
        return event
    if isinstance(event, Granted | Preempting):
        number = event.request_id if isinstance(event, Granted) else event.preemptor
        waiting = state.queue.requests.get(number)
        return waiting.queued if waiting is not None else None
    return None


def _with_runner_up(
    state: State, found: Decision, instead: Callable[[], str], among: Mask | None
) -> Decision:
    """Where a grant would have gone without the node that it was given (`instead`), and how the two compare."""
    event, told = found.event, found.explanation
    if not isinstance(event, Granted) or told.verdict != FITS_NOW:
        return found
    if not event.node_id or found.request.reservation_id:
        return found  # of providers alone, or where the window is: there was no choice of a node
    evolve(state, NodeStateChanged(event.node_id, CORDONED))
    runner_up = instead()
    evolve(state, NodeStateChanged(event.node_id, READY))
    if not runner_up:
        return found
    nodes = event.node_id, runner_up
    candidates = compare(state, found.request, told.alternative, nodes, among)
    return replace(found, runner_up=runner_up, candidates=candidates)
