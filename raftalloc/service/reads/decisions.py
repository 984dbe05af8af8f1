"""Explain a past decision by reconstructing the state and request it was based on.

An event is identified by its log index and its sequence number within the entry. The decision saw
the state after the previous entry plus the earlier events of its own entry.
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
_WHICH: Final = "choose a Granted, Queued, Refused, Preempting or Migrating event"


@dataclass(frozen=True, slots=True)
class Decision:
    """A decision and its explanation.

    Attributes:
        request: The request being decided. For `Preempting`, this is the preemptor.
        runner_up: The node that would have been chosen had the winner been unavailable.
        candidates: The policy's view of the winner and runner-up, if they are comparable.
        quota: For a preemption without a preemptor, the quota that exceeded its limits or budget.
            `request` is then the victim's, as if released and resubmitted.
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
    """Explain event `sequence` of a block. Raises `InvalidRequest` if it is not a decision.

    `state` must be the state before the block, and is modified.
    """
    happened = entries.decode_events(block.events)
    if sequence >= len(happened):
        problem = f"{sequence} is past the last event at index {block.index}"
        raise InvalidRequest(
            "event_sequence", problem, f"the entry has {len(happened)} events, numbered from 0"
        )
    item = happened[sequence]
    # A migration is decided by the preceding event, the grant of its replacement.
    decided = sequence - isinstance(item.event, Migrating)
    machine.fold(state, happened[:decided], index=block.index, at_ms=block.at_ms)
    asked = entries.decode_entry(block.entry).asked[item.cause] if item.cause >= 0 else None
    found = (
        _move(state, happened[decided].event, asked)
        or _forced(state, item.event)
        or _start(state, item.event, asked)
    )
    if found is None or not isinstance(item.event, DECIDING):
        problem = f"the {type(item.event).__name__} event at index {block.index} is not a scheduling decision"
        raise InvalidRequest("event_sequence", problem, _WHICH)
    return replace(found, event=item.event, index=block.index, at_ms=block.at_ms)


def _start(state: State, event: Event, asked: Asked | None) -> Decision | None:
    """Explain an admission decision, or return None if the event has no request."""
    request = _request_of(state, event)
    if request is None and asked is not None and isinstance(asked.command, Allocate):
        request = as_queued(state, asked.command, asked.origin)
    if request is None:
        return None
    if isinstance(event, Granted):
        # Earlier members have already started, so explain only the next one.
        request = replace(request, count=1, gang=False)
    explanation = explain_queued(state, request)
    found = Decision(event, request, explanation, certify(state, request))
    return _with_runner_up(state, found, lambda: explain_queued(state, request).chosen, None)


def _move(state: State, event: Event, asked: Asked | None) -> Decision | None:
    """Explain a granted or rejected migration, or return None for other events."""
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
    """Explain a preemption that enforces a quota or budget, or return None for other events."""
    if not isinstance(event, Preempting) or event.preemptor > 0:
        return None
    row = state.leases.row(event.allocation_id)
    quota = event.quota or state.quotas.names[quota_of(event.preemptor)]
    request = as_request(state, row)
    evolve(state, ended(state, row, PREEMPTED))
    explanation = explain_queued(state, request)
    return Decision(event, request, explanation, certify(state, request), quota=quota)


def _left_by(state: State, live: Allocation, command: Command | None) -> str:
    """Return the node or provider being vacated.

    This is the target of a drain or of its automatic retry, otherwise the allocation's node.
    """
    if isinstance(command, Drain):
        return command.node_id
    tried = {each.node_id for each in state.fleet.drains.values() if each.retry_ms <= state.now_ms}
    due = [each for each in (live.node_id, *live.suppliers) if command is None and each in tried]
    return due[0] if due else live.node_id


def _request_of(state: State, event: Event) -> Queued | None:
    """Return the pending request that an event creates or refers to."""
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
    """Add the node that `choose_node` picks without the winner, and compare the two."""
    event, told = found.event, found.explanation
    if not isinstance(event, Granted) or told.verdict != FITS_NOW:
        return found
    if not event.node_id or found.request.reservation_id:
        return found  # Provider-only and reserved requests have no choice of node.
    evolve(state, NodeStateChanged(event.node_id, CORDONED))
    runner_up = instead()
    evolve(state, NodeStateChanged(event.node_id, READY))
    if not runner_up:
        return found
    nodes = event.node_id, runner_up
    candidates = compare(state, found.request, told.alternative, nodes, among)
    return replace(found, runner_up=runner_up, candidates=candidates)
