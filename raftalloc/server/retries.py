"""Answer the retry of an applied write while new work is refused.

`Overloaded` means "not applied", so a retry must not get it. Whichever limit refuses a call, the
dispatcher asks `RetryDetector` whether the request repeats an applied write. If so, it handles the
call again with `Call.refusal` set. Such a call passes the limits, and `Writer` answers it from the
stored outcomes without a log entry. Calls that are not refused pay nothing for this.

A first attempt that timed out may still be in flight, so the leader waits for such entries before it looks.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from google.protobuf.message import DecodeError

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2, analytics_pb2, quotas_pb2, throttle_pb2, types_pb2
from raftalloc.core import work
from raftalloc.core.columnar import varints
from raftalloc.core.decide.idempotency import lookup_outcome
from raftalloc.core.model.commands import (
    Allocate,
    CommandEnvelope,
    DelegateBudget,
    OpenSession,
    Reserve,
)
from raftalloc.core.model.records import DONE, REJECTED, Outcome
from raftalloc.core.model.rejections import KEY_REUSED, Rejection
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate
from raftalloc.core.state.quotas.tenancy import widest
from raftalloc.core.state.sessions import rejection_of
from raftalloc.core.throttle import token_requests
from raftalloc.core.throttle.callers import provider_name
from raftalloc.errors import RaftallocError, Unavailable
from raftalloc.server.convert import requests, throttle_requests
from raftalloc.server.item_counts import BATCH_MAX
from raftalloc.server.rpc import BULK_BYTES_MIN, parse_request

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.commands import Origin
    from raftalloc.core.model.throttling.throttle_events import RateDrawn
    from raftalloc.core.state.root import State
    from raftalloc.server.auth.authorizer import Authorizer
    from raftalloc.server.leadership import Leadership
    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import Proposer
    from raftalloc.service.steps import Steps

Edit = (
    quotas_pb2.EditQuotaRequest
    | throttle_pb2.EditLimitRequest
    | analytics_pb2.EditPricesRequest
    | analytics_pb2.SetPricesRequest
)
"""A request with a patch, which the leader merges before it proposes a command."""
CATCHING_UP_MAX: Final = 1_024
"""Small refused calls that a follower holds while it catches up."""
HELD_CALLS_MAX: Final = 4_096
HELD_BYTES_MAX: Final = 16 << 20
"""Refused calls that may wait to be looked up or answered. Further ones keep their refusal."""
_Idempotencies: Final = unparsed.build_collecting_type(
    allocator_pb2.AllocateRequest.DESCRIPTOR, "idempotency"
)
_IdempotencyColumns: Final = unparsed.build_collecting_type(
    types_pb2.Idempotency.DESCRIPTOR, "session", "sequence", "key"
)


class RetryDetector:
    """Recognizes a retry by its session, key or permit, without converting the request."""

    def __init__(
        self, engine: Engine, authorizer: Authorizer, leadership: Leadership, proposer: Proposer
    ) -> None:
        self._proposer = proposer
        self._engine = engine
        self._authorizer = authorizer
        self._leadership = leadership
        self._catching_up = 0
        self._held_calls = 0
        self._held_bytes = 0

    def try_hold(self, size: int) -> bool:
        """Count a refused call, which no other limit covers. If this returns True, call `release`."""
        is_too_large = size > BULK_BYTES_MIN and self._held_bytes >= HELD_BYTES_MAX
        if is_too_large or self._held_calls >= HELD_CALLS_MAX:
            return False
        self._held_calls += 1
        self._held_bytes += size
        return True

    def release(self, size: int) -> None:
        self._held_calls -= 1
        self._held_bytes -= size

    async def is_retry(self, rpc: Rpc, request: bytes | Message, call: Call) -> bool:
        """Return whether any operation of a request has been applied. Call this outside the gate."""
        if not _can_be_retry(rpc):
            return False
        await self._proposer.wait_for_abandoned()
        is_small = isinstance(request, bytes) and len(request) <= BULK_BYTES_MIN
        is_follower = not self._leadership.is_active_leader
        if is_follower and is_small and self._catching_up < CATCHING_UP_MAX:
            self._catching_up += 1
            try:
                with suppress(Unavailable):
                    await self._leadership.catch_up()
            finally:
                self._catching_up -= 1
        return await self._engine.gate.run(self._look_up_in_task, rpc, request, replace(call))

    def detect(self, rpc: Rpc, request: Any, call: Call) -> Steps[bool]:
        """Like `is_retry`, but in the intake loop, where most calls are shed."""
        if not _can_be_retry(rpc):
            return False
        is_draw = isinstance(request, throttle_pb2.DrawRequest)
        session = 0 if is_draw else request.idempotency.session
        if self._proposer.has_abandoned(session) or not self._leadership.is_active_leader:
            return bool((yield partial(self.is_retry, rpc, request.SerializeToString(), call)))
        return self._look_up(rpc, request, call)

    async def _look_up_in_task(self, rpc: Rpc, request: bytes | Message, call: Call) -> bool:
        return self._look_up(rpc, request, call)

    def _look_up(self, rpc: Rpc, request: bytes | Message, call: Call) -> bool:
        try:
            self._authorizer.authorize(rpc, call)  # A token determines the principal.
            message = parse_request(rpc, request) if isinstance(request, bytes) else request
            return _was_applied(self._engine.state, message, call.principal)
        except RaftallocError, DecodeError, ValueError:
            return False


def find_stored_outcome(state: State, envelope: CommandEnvelope, now_ms: int) -> Outcome | None:
    """Return the outcome that the state machine would repeat for a command, or None if it is new."""
    command = envelope.command
    if isinstance(command, AcquirePermit):
        decision = token_requests.acquire(state, command, envelope.origin.principal, now_ms)
    elif isinstance(command, DrawRate):
        decision = token_requests.request_tokens(state, command, envelope.origin.principal, now_ms)
    else:
        return lookup_outcome(state, envelope)
    # These are deduplicated by the holder's record: a repeat is decided without any event.
    try:
        next(decision)
    except StopIteration as stop:
        if isinstance(stop.value, Rejection):
            return Outcome(REJECTED, rejection=stop.value, index=state.index)
        return Outcome(DONE, index=state.index) if stop.value.rejection is None else None
    return None


def edit_idempotency(principal: str, request: Edit) -> types_pb2.Idempotency:
    """Return the fields that identify an edit. Raises InvalidRequest.

    The stored digest describes the merged command, which differs between attempts. So a free-form
    key is combined with the patch, and another patch with the same key is another edit.
    """
    if not requests.parse_origin(principal, request.idempotency).key:
        return request.idempotency
    identity = repr((principal, request.DESCRIPTOR.name, request.idempotency.key)).encode()
    change = (
        request.prices if isinstance(request, analytics_pb2.SetPricesRequest) else request.patch
    )
    patch = change.SerializeToString(deterministic=True)
    return types_pb2.Idempotency(
        key=f"edit-{blake2b(identity + patch, digest_size=16).hexdigest()}"
    )


def find_first_outcome(state: State, origin: Origin) -> Outcome | None:
    """Return the outcome that is stored for a key or sequence number, whatever its command was."""
    # An edit resolves to another command each time, so a placeholder stands in for the first one.
    # The lookup checks expiry as usual, and reports a stored outcome as KEY_REUSED.
    outcome = lookup_outcome(state, CommandEnvelope(OpenSession(), origin))
    if outcome is None or outcome.rejection is None or outcome.rejection.code != KEY_REUSED:
        return outcome
    if not origin.key:
        stored = state.sessions.sessions[origin.session].outcomes.get(origin.sequence)
        return stored.outcome if stored else outcome
    keyed = state.sessions.keys.get(f"{origin.principal}/{origin.key}")
    if keyed is None:
        return outcome
    rejection = rejection_of(keyed.answered)
    return Outcome(keyed.answered.status, rejection=rejection, index=keyed.log_index, replayed=True)


def restore_default_quota(
    state: State, envelope: CommandEnvelope, within: Sequence[str]
) -> CommandEnvelope:
    """Repeat a first attempt that was charged to its tenant, before a quota matched its agent ID."""
    command = envelope.command
    if not (within and isinstance(command, (Allocate, Reserve, DelegateBudget))):
        return envelope
    tenant = widest(state, within, command.agent_type)
    if tenant in ("", command.agent_type) or not command.agent_id.startswith(command.agent_type):
        return envelope
    first = replace(envelope, command=replace(command, agent_type=tenant))
    outcome = lookup_outcome(state, first)
    return first if outcome is not None and outcome.replayed else envelope


def _can_be_retry(rpc: Rpc) -> bool:
    if rpc.is_batch or rpc.request_type in (throttle_pb2.AcquireRequest, throttle_pb2.DrawRequest):
        return True
    return "idempotency" in rpc.request_type.DESCRIPTOR.fields_by_name


def _was_applied(state: State, request: Any, principal: str) -> bool:
    if isinstance(request, throttle_pb2.AcquireRequest):
        record = _find_holder(state, request.caller, request.permit_id)
        return record is not None and bool(record.granted)
    if isinstance(request, throttle_pb2.DrawRequest):
        record = _find_holder(state, request.caller, request.holder)
        return record is not None and record.sequence == request.sequence
    if request.DESCRIPTOR.name == "ApplyRequest":
        return _has_sequence(state, *_read_session_columns(request))
    if request.DESCRIPTOR.name == "AllocateBatchRequest":
        # Concatenated messages parse as one, so two calls into C read every row (see `batch_rank`).
        rows = unparsed.as_type(unparsed.BatchRequest, request).requests
        encoded = _Idempotencies.FromString(b"".join(rows)).idempotency
        if len(encoded) > BATCH_MAX:
            return False
        columns = _IdempotencyColumns.FromString(b"".join(encoded))
        if max(len(columns.session), len(columns.sequence), len(columns.key)) > BATCH_MAX:
            return False
        sessions, sequences = np.array(columns.session[:]), np.array(columns.sequence[:])
        return _has_sequence(state, sessions, sequences) or any(
            _is_known(state, requests.keyed_origin(principal, "key", key))
            for key in work.counted(columns.key, 5)
        )
    if isinstance(request, Edit):
        return _is_known(
            state, requests.parse_origin(principal, edit_idempotency(principal, request))
        )
    return _is_known(state, requests.parse_origin(principal, request.idempotency))


def _find_holder(
    state: State, caller: throttle_pb2.ThrottleCaller, holder: str
) -> RateDrawn | None:
    name = provider_name(state, throttle_requests.parse_caller(caller), holder)
    return state.throttle.provider(name).holders.get(holder)


def _read_session_columns(request: Any) -> tuple[Column, Column]:
    """Return the `session` and `sequence` columns of an ApplyRequest. Raises ValueError."""
    request = unparsed.as_type(unparsed.ApplyRequest, request)
    if not request.session:  # It is absent, or not packed.
        request = unparsed.as_type(allocator_pb2.ApplyRequest, request)
        return np.array(request.session[:BATCH_MAX]), np.array(request.sequence[:BATCH_MAX])
    sessions, sequences = b"".join(request.session), b"".join(request.sequence)
    if max(len(sessions), len(sequences)) > varints.BYTES_MAX * BATCH_MAX:
        raise ValueError("column is too long")
    return varints.read(sessions), varints.read(sequences)


def _has_sequence(state: State, sessions: Column, sequences: Column) -> bool:
    """Return whether any row has an outcome, or may have had one that has expired."""
    if len(sessions) != len(sequences):
        return False
    for session_id in work.counted(set(sessions.tolist()) - {0}):
        session = state.sessions.sessions.get(session_id)
        own = sequences[sessions == session_id]
        if session is None or own.min() <= session.floor or session.outcomes.contains(own).any():
            return True
    return False


def _is_known(state: State, origin: Origin) -> bool:
    """Return whether a key or sequence number has an outcome, or may have had one that has expired."""
    # The command does not matter here, and `OpenSession` is exempt from the limit on keys.
    return lookup_outcome(state, CommandEnvelope(OpenSession(), origin)) is not None
