"""Explain a past decision by reconstructing the state and request it was based on.

An event is identified by its log index and its sequence number within the entry. The decision saw
the state after the previous entry plus the earlier events of its own entry.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.decide.allocations import build_ended_event, to_queued
from raftalloc.core.decide.reservations.ending import end_reservation
from raftalloc.core.evolve.dispatch import evolve
from raftalloc.core.model.commands import Allocate, Drain, Migrate, Origin
from raftalloc.core.model.events import (
    CANCELLED,
    CORDONED,
    DRAINED,
    PREEMPTED,
    READY,
    RESERVATION_ENDED,
    TERMINATED,
    Granted,
    Migrating,
    NodeStateChanged,
    Preempting,
    Queued,
    Refused,
)
from raftalloc.core.model.events.preemption import (
    FOR_CLOSED_WINDOW,
    FOR_GANG,
    FOR_IDLENESS,
    FOR_NODE,
    FOR_OPERATOR,
)
from raftalloc.core.model.records import FITS_NOW, MUST_WAIT, Blocker, BlockerSets, Explanation
from raftalloc.core.model.rejections import POOL_DEDICATED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.preemption.over_budget import preemptor_quota_row
from raftalloc.core.query import views
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain_queued
from raftalloc.core.query.explanation.migration import explain_move
from raftalloc.core.query.explanation.node_comparison import Candidate, compare_nodes
from raftalloc.core.query.explanation.rivals import add_rivals
from raftalloc.core.quota import durations
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_replacement_request,
)
from raftalloc.core.scheduler.roles import role_requests
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.columnar.columns import Mask
    from raftalloc.core.model.commands import Command, CommandEnvelope
    from raftalloc.core.model.events import Event
    from raftalloc.core.model.records import Allocation
    from raftalloc.core.state.root import State

DECISION_EVENTS: Final = (Granted, Queued, Refused, Preempting, Migrating)
_EVENT_REMEDY: Final = "choose a Granted, Queued, Refused, Preempting or Migrating event"


@dataclass(frozen=True, slots=True)
class Decision:
    """A decision and its explanation.

    Attributes:
        request: The request being decided. For `Preempting`, this is the preemptor, or the victim
            if a pool move preempted it.
        runner_up: The node that would have been chosen had the winner been unavailable.
        candidates: The policy's view of the winner and runner-up, if they are comparable.
        quota: For a preemption without a preemptor, the quota that exceeded its limits or budget.
            `request` is then the victim's, as if released and resubmitted.
    """

    event: Event
    request: Queued
    explanation: Explanation
    blockers: BlockerSets
    runner_up: str = ""
    index: int = 0
    at_ms: int = 0
    candidates: tuple[Candidate, ...] = ()
    quota: str = ""


def explain_decision(state: State, block: entries.Block, sequence: int) -> Decision:
    """Explain event `sequence` of a block. Raises `InvalidRequest` if it is not a decision.

    `state` must be the state before the block, and is modified.
    """
    events = entries.decode_events(block.events)
    if sequence >= len(events):
        problem = f"{sequence} is past the last event at index {block.index}"
        raise InvalidRequest(
            "event_sequence", problem, f"the entry has {len(events)} events, numbered from 0"
        )
    item = events[sequence]
    # A migration is decided by the preceding event, the grant of its replacement.
    decision_sequence = sequence - isinstance(item.event, Migrating)
    machine.fold(state, events[:decision_sequence], index=block.index, at_ms=block.at_ms)
    envelope = entries.decode_entry(block.entry).envelopes[item.cause] if item.cause >= 0 else None
    result = (
        _explain_migration(state, events[decision_sequence].event, envelope)
        or _explain_lost_place(state, item.event)
        or _explain_enforcement(state, item.event)
        or _explain_reservation_victim(state, item.event)
        or _explain_eviction(state, item.event)
        or _explain_migration_victim(state, item.event)
        or _explain_admission(state, item.event, envelope)
    )
    if result is None or not isinstance(item.event, DECISION_EVENTS):
        problem = f"the {type(item.event).__name__} event at index {block.index} is not a scheduling decision"
        raise InvalidRequest("event_sequence", problem, _EVENT_REMEDY)
    return replace(result, event=item.event, index=block.index, at_ms=block.at_ms)


def _explain_admission(
    state: State, event: Event, envelope: CommandEnvelope | None
) -> Decision | None:
    """Explain an admission decision, or return None if the event has no request."""
    request = _find_pending_request(state, event)
    if request is None and envelope is not None and isinstance(envelope.command, Allocate):
        command = durations.with_default(state, envelope.command)
        request = to_queued(state, command, envelope.origin)
    if request is None:
        return None
    is_gang = request.gang
    if isinstance(event, Granted):
        # Earlier members have already started, so explain only the next one.
        role = next(
            (each for each in role_requests(request) if each.demand == event.demand), request
        )
        request = replace(role, count=1, gang=False)
        if event.reservation_id:
            return _explain_draw(state, event, request)
        _hide_shared_reservations(state)
    explanation = explain_queued(state, request)
    if isinstance(event, Granted) and is_gang and explanation.verdict != FITS_NOW:
        # The gang was placed as a whole, under a claim that its first member has used up.
        return Decision(event, request, _as_granted(state, event), BlockerSets((), ()))
    blockers = add_rivals(state, request, find_blocker_sets(state, request))
    result = Decision(event, request, explanation, blockers)
    return _with_runner_up(state, result, lambda: explain_queued(state, request).chosen, None)


def _explain_draw(state: State, event: Granted, request: Queued) -> Decision:
    """Explain a grant from a named or shared reservation, which needed no search of the fleet."""
    group_id = state.reservations.by_id[event.reservation_id].group_id
    fits = replace(_as_granted(state, event), reservation_id=group_id)
    return Decision(event, replace(request, reservation_id=group_id), fits, BlockerSets((), ()))


def _as_granted(state: State, event: Granted) -> Explanation:
    node_id = event.node_id
    nodes = state.fleet.node_count
    return Explanation(FITS_NOW, (), nodes, (), int(bool(node_id)), node_id, 0, event.alternative)


def _hide_shared_reservations(state: State) -> None:
    """Explain a decision about the fleet alone, even if a reservation could serve its stand-in."""
    state.reservations.shared.clear()
    state.reservations.shared_later.clear()


def _explain_migration(
    state: State, event: Event, envelope: CommandEnvelope | None
) -> Decision | None:
    """Explain a granted or rejected migration, or return None for other events."""
    command = envelope.command if envelope is not None else None
    if isinstance(event, Granted) and event.replaces:
        allocation_id = event.replaces
    elif isinstance(event, Refused) and isinstance(command, Migrate):
        allocation_id = command.allocation_id
    else:
        return None
    live = views.allocation(state, allocation_id)
    target = command.to if isinstance(command, Migrate) else ""
    source = _migration_source(state, live, command) if live is not None else ""
    migration = explain_move(state, allocation_id, source, target)
    if migration is None:
        return None

    def instead() -> str:
        retry = explain_move(state, allocation_id, source, target)
        return retry.explanation.chosen if retry is not None else ""

    result = Decision(event, migration.request, migration.explanation, migration.blocker_sets)
    return _with_runner_up(state, result, instead, migration.allowed_nodes)


def _explain_lost_place(state: State, event: Event) -> Decision | None:
    """Explain a notice that is for no other work and no exceeded limit."""
    causes = {
        FOR_NODE: (DRAINED, "it or a member of its gang must leave its node or provider"),
        FOR_GANG: (DRAINED, "a member of its gang lost its node or provider"),
        FOR_IDLENESS: ("GPUS_IDLE", "its GPUs were idle for longer than its quota allows"),
        FOR_OPERATOR: (TERMINATED, "an operator terminated it"),
        FOR_CLOSED_WINDOW: (RESERVATION_ENDED, "its reservation was cancelled or changed"),
    }
    if not isinstance(event, Preempting) or event.preemptor not in causes:
        return None
    code, message = causes[event.preemptor]
    blocker = Blocker(code, "", "", 1, 0, message=message)
    request = build_replacement_request(state, state.allocations.row(event.allocation_id))
    explanation = Explanation(MUST_WAIT, (blocker,), state.fleet.node_count, (), 0, "", 0)
    return Decision(event, request, explanation, BlockerSets(((blocker,),), ()))


def _explain_enforcement(state: State, event: Event) -> Decision | None:
    """Explain a preemption that enforces a quota or budget, or return None for other events."""
    if not isinstance(event, Preempting) or event.preemptor > 0:
        return None
    row = state.allocations.row(event.allocation_id)
    quota = event.quota or state.quotas.names[preemptor_quota_row(event.preemptor)]
    request = build_replacement_request(state, row)
    evolve(state, build_ended_event(state, row, PREEMPTED))
    _hide_shared_reservations(state)
    explanation = explain_queued(state, request)
    return Decision(event, request, explanation, find_blocker_sets(state, request), quota=quota)


def _explain_reservation_victim(state: State, event: Event) -> Decision | None:
    """Explain a preemption for a reservation, as if its resources were being requested."""
    if not isinstance(event, Preempting) or event.preemptor not in state.reservations.by_id:
        return None
    reservation = state.reservations.by_id[event.preemptor]
    booking = reservation.event
    for ending in end_reservation(state, reservation, CANCELLED):
        evolve(state, ending)
    command = Allocate(
        booking.agent_id,
        booking.agent_type,
        booking.workflow_id,
        booking.priority,
        booking.demand,
        booking.gpu_models,
        booking.constraints,
        duration_ms=booking.end_ms - state.now_ms if booking.end_ms else 0,
        terms=PlacementSpec(booking.pool),
    )
    _hide_shared_reservations(state)
    request = to_queued(state, command, Origin(booking.principal))
    explanation = explain_queued(state, request)
    blockers = find_blocker_sets(state, request)
    request = replace(request, reservation_id=reservation.group_id)
    return Decision(event, request, explanation, blockers)


def _explain_eviction(state: State, event: Event) -> Decision | None:
    """Explain a preemption for a pool move: the victim's request may not use the moved node."""
    if not isinstance(event, Preempting) or not state.pools.is_eviction(event.preemptor):
        return None
    evictions = state.pools.evictions.values()
    node_id = next(each.node_id for each in evictions if each.eviction_id == event.preemptor)
    supplier = state.fleet.row(node_id)
    row = state.allocations.row(event.allocation_id)
    request = build_replacement_request(state, row)
    if state.may_use(request.agent_type, supplier):
        blocker = Blocker("POOL", request.terms.pool, "", 1, 0)
    else:
        blocker = Blocker(POOL_DEDICATED, state.fleet.pool(supplier), "", 1, 0)
    explanation = Explanation(MUST_WAIT, (blocker,), state.fleet.node_count, (), 0, "", 0)
    return Decision(event, request, explanation, BlockerSets(((blocker,),), ()))


def _explain_migration_victim(state: State, event: Event) -> Decision | None:
    """Explain a preemption for an allocation that must move, and fits nowhere else."""
    if not isinstance(event, Preempting) or event.preemptor not in state.waits.claims:
        return None
    wait = state.waits.by_id[state.waits.claims[event.preemptor]]
    move = explain_move(state, wait.owner_id, wait.node_id)
    if move is None:
        return None
    request = replace(move.request, request_id=event.preemptor)
    return Decision(event, request, move.explanation, move.blocker_sets)


def _migration_source(state: State, live: Allocation, command: Command | None) -> str:
    """Return the node or provider being vacated.

    This is the target of a drain or of its automatic retry, otherwise the allocation's node.
    """
    if isinstance(command, Drain):
        return command.node_id
    retrying = {
        candidate.node_id
        for candidate in state.fleet.drains.values()
        if candidate.retry_ms <= state.now_ms
    }
    due = [
        candidate
        for candidate in (live.node_id, *live.suppliers)
        if command is None and candidate in retrying
    ]
    return due[0] if due else live.node_id


def _find_pending_request(state: State, event: Event) -> Queued | None:
    """Return the pending request that an event creates or refers to."""
    if isinstance(event, Queued):
        return event
    if isinstance(event, Granted | Preempting):
        request_id = event.request_id if isinstance(event, Granted) else event.preemptor
        pending = state.queue.requests.get(request_id)
        return pending.queued if pending is not None else None
    return None


def _with_runner_up(
    state: State, result: Decision, choose_node: Callable[[], str], eligible: Mask | None
) -> Decision:
    """Add the node that `choose_node` picks without the winner, and compare the two."""
    event = result.event
    explanation = result.explanation
    if not isinstance(event, Granted) or explanation.verdict != FITS_NOW:
        return result
    if not event.node_id or result.request.reservation_id:
        return result  # Provider-only and reserved requests have no choice of node.
    evolve(state, NodeStateChanged(event.node_id, CORDONED))
    runner_up = choose_node()
    evolve(state, NodeStateChanged(event.node_id, READY))
    if not runner_up:
        return result
    nodes = event.node_id, runner_up
    candidates = compare_nodes(state, result.request, explanation.alternative, nodes, eligible)
    return replace(result, runner_up=runner_up, candidates=candidates)
