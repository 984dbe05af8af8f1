"""Serve a short wait with one call and no log entry of its own. No decision depends on this.

A call whose reply is held leaves admission, and counts towards neither load nor latency.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import REPLY_WAIT, REPLY_WAIT_MS_MAX
from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model.commands import CRITICAL, Allocate
from raftalloc.core.model.records import QUEUED
from raftalloc.core.query import views
from raftalloc.core.quota import durations
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.responses import allocation_to_proto
from raftalloc.server.rpc import STREAM

if TYPE_CHECKING:
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import ProposalResult

JOIN_DELAY_SECONDS: Final = 0.03
"""How long a request that must queue waits to share the entry of a release."""
_DIGITS_MAX: Final = 9


def parse_hold_seconds(envelope: CommandEnvelope, call: Call) -> float:
    """Return how long the reply may wait for the grant, counted from the call's arrival."""
    text = call.metadata.get(REPLY_WAIT)
    if text is None:
        return 0
    if not (text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX):
        remedy = f"send 0 to {REPLY_WAIT_MS_MAX}"
        raise InvalidRequest(REPLY_WAIT, "is not a number of milliseconds", remedy)
    # A stream answers in order, so one held reply would hold the rest.
    if not _accepts_early_grant(envelope) or STREAM in call.metadata:
        return 0
    command = _command_of(envelope)
    # Nothing renews or withdraws the request until the reply names it.
    hold_ms = min(int(text), REPLY_WAIT_MS_MAX, command.lease_ttl_ms / 8, command.wait_ms / 2)
    return min(hold_ms / 1000, (call.timeout_seconds or 0) / 2)


def share_next_entry(
    engine: Engine, envelope: CommandEnvelope, hold_seconds: float, call: Call
) -> None:
    """Let a request wait for another call's entry, while equal requests show that it cannot start."""
    command = _command_of(envelope)
    state = engine.state
    # For GPU memory, finding the bucket would take a search of the cards.
    if not state.queue.requests or command.priority >= CRITICAL or command.terms.gpu_memory_mib:
        return
    if _has_duration(state, command):  # It could be backfilled past them.
        return
    bucket = state.queue.buckets.find(to_queued(state, command, envelope.origin))
    if bucket is not None:
        call.delay_seconds = min(JOIN_DELAY_SECONDS, hold_seconds / 8)
        call.is_blocked = lambda: bucket.key in engine.state.queue.buckets.by_key


def report_early_grant(
    state: State, envelope: CommandEnvelope, result: ProposalResult
) -> allocator_pb2.AllocateResponse | None:
    """Return the grant of a queued request that has started since, which saves a long poll.

    A retry names the same request, whose ID is also that of the allocation.
    """
    outcome = result.outcomes[0]
    if outcome.status != QUEUED or not _accepts_early_grant(envelope):
        return None
    started = views.allocation(state, outcome.subject)
    # An end that the request did not ask for would need `imposed_end_ms`.
    if started is None or (started.ends_ms and not _has_duration(state, _command_of(envelope))):
        return None
    allocation = allocation_to_proto(started)
    response = allocator_pb2.AllocateResponse(
        index=allocation.index,
        replayed=outcome.replayed,
        waited_ms=max(started.granted_ms - result.at_ms, 1),
    )
    response.granted.allocations.append(allocation)
    return response


def _has_duration(state: State, command: Allocate) -> bool:
    return durations.with_default(state, command).duration_ms > 0


def _accepts_early_grant(envelope: CommandEnvelope) -> bool:
    command = _command_of(envelope)
    return command.renews_wait and command.count == 1 and not envelope.origin.key


def _command_of(envelope: CommandEnvelope) -> Allocate:
    assert isinstance(envelope.command, Allocate)
    return envelope.command
