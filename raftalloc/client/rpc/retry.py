"""Retry unary RPCs across replicas until they complete or the deadline passes.

Definite errors (`InvalidRequest`, `Rejected`, `Forbidden`) end the call. Transient errors
(`Unavailable`, `OutcomeUnknown`) are retried with the same idempotency, so a write is applied at
most once. `ReplicaFailed` is retried for one round of endpoints, because another replica may know
the outcome. Another cluster's replica counts as unreachable, unless there is no other address.

The final error describes the whole call, not its last attempt: once an attempt may have been
applied, only a response for the same idempotency can settle the outcome. A write whose session is gone
(`KEY_EXPIRED`) therefore moves to a new session only if none of its attempts can have been applied.

The first round of endpoints has no delay. Later attempts use exponential backoff with jitter, from
`BACKOFF_S` to `BACKOFF_S_MAX`, or more in a long outage. After a refusal by an overloaded replica they
wait for its retry delay. A call fails at once unless it has time for that and for the next attempt's response,
because an attempt that times out leaves the outcome unknown.

A call rides out any outage shorter than its timeout. It fails early if the replicas report that
they have already been without a leader for longer than that.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

from google.protobuf.message import Message

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.rpc.channels import WrongName
from raftalloc.client.rpc.idempotency import (
    KEY_EXPIRED,
    empty_idempotencies,
    fill_columns,
    fill_idempotencies,
    is_acknowledgement_unknown,
    is_session_expired,
)
from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.liveness import unmonitored
from raftalloc.client.rpc.pings import IDLE_PING_AFTER_S, URGENT_PING_AFTER_S
from raftalloc.client.rpc.receipts import Receipt, mark_unknown
from raftalloc.client.rpc.sessions import WINDOW, SequenceRange, SessionPool
from raftalloc.client.rpc.status import (
    DELAY,
    PING_AFTER,
    READ,
    RULES,
    TARGET,
    UNHURRIED_DELAY_S,
    OtherCluster,
    Reconnected,
    UnknownMethod,
)
from raftalloc.client.rpc.surge import HANDSHAKE_SHARE, WAIT_S_MIN
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Rejected,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
)
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.client.rpc.routing import Router

Response = TypeVar("Response", bound=Message)
Request = TypeVar("Request", bound=Message)

BACKOFF_S: Final = 0.025
BACKOFF_S_MAX: Final = 0.25
FAILOVER_S: Final = 1.5
"""Only the time beyond this counts as an outage."""
OUTAGE_BACKOFF_FRACTION: Final = 0.5
"""The backoff can grow to this fraction of the outage so far, and of the time that the call has left."""
OUTAGE_BACKOFF_S_MAX: Final = 2.0
OVERLOAD_BACKOFF_S_MAX: Final = 2.0
SHED_TIME_FACTOR: Final = 1.25
"""Under overload, an attempt needs this multiple of the time after which the last one was shed."""
SHED_ATTEMPT_S_MIN: Final = 1.0
"""It needs this long even after a prompt refusal. It never needs over a quarter of the call's timeout."""
OUTAGE_S_MIN: Final = 5.0
"""A shorter time without a leader is treated as a failover, whatever the call's timeout."""
OUTAGE_CONFIRM_S: Final = 1.0
"""How long a call keeps trying during a long outage: enough to reconnect to a restarted replica."""
BACKGROUND_DOUBLINGS_MAX: Final = 3
"""A background call backs off to eight times its delay: about 8% of a lease at most."""
LONG_POLL_BACKOFF_S: Final = 0.75
LONG_POLL_BACKOFF_S_MAX: Final = 4.0
CLOSE_TIMEOUT_S: Final = 1.0
"""The longest that closing its sessions can delay a client's exit."""
_OPEN_SESSION: Final = "/raftalloc.api.v1.Allocator/OpenSession"
_CLOSE_SESSION: Final = "/raftalloc.api.v1.Allocator/CloseSession"

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _RetryState:
    """Progress of one call. `maybe_applied` is set after a write with an unknown outcome."""

    method: str
    timeout: float
    deadline: float
    is_write: bool
    is_long: bool = False
    """Whether one attempt may take all the time left, because a retry would start again."""
    address: str = ""
    """The only replica to try, if set."""
    delay: float = 0
    """How long the cluster may hold back the first attempt of a background call."""
    retries_shed: bool = True
    attempts: int = 0
    sent_at: float = 0
    sheds: int = 0
    """Attempts refused before they were proposed. Only those carry a retry delay."""
    maybe_applied: bool = False
    awaits_response: bool = False
    hostname_mismatches: int = 0
    """Consecutive attempts that failed TLS hostname verification."""
    last_error: RaftallocError | None = None
    outage_seen_at: float | None = None
    """When replicas began to report a long outage, with no sign of recovery since."""

    @property
    def handshake_by(self) -> float:
        """The time at which the call leaves a restarted replica that has not completed a handshake."""
        return self.deadline - (1 - HANDSHAKE_SHARE) * self.timeout


class _Shed(Exception):
    """Every attempt of a write was shed, so it can be retried with new sequence numbers."""

    def __init__(self, error: Overloaded, retry_by: float) -> None:
        self.error = error
        self.retry_by = retry_by


class Caller:
    """Sends a client's RPCs with routing, retries and idempotency. Times are in seconds."""

    def __init__(
        self, router: Router, *, timeout: float, attempt_timeout: float, stale: bool = False
    ) -> None:
        """Set the default timeout for a whole call and the timeout for each attempt.

        With `stale`, every read may be served by any replica.
        """
        self._stale = stale
        self._router = router
        self.outages = router.outages
        self._timeout = check_timeout(timeout)
        self._attempt_timeout = check_timeout(attempt_timeout)
        self.sessions = SessionPool(self._open_session, loop_time)
        self._open_session_state: _RetryState | None = None
        self._long_polls: dict[str, set[asyncio.Timeout]] = {}
        self.find_outage_remedy: Callable[[], str] = lambda: ""
        self.before_call: Callable[[str], None] = lambda _method: None
        self.faults = 0
        """Total failed attempts, retried or not."""
        self.shed_at = float("-inf")
        """The event-loop time at which an attempt was last shed."""
        self._shed_after_s = 0.0
        """How long that attempt had taken."""

    @property
    def timeout(self) -> float:
        """The default call timeout, in seconds."""
        return self._timeout

    @property
    def attempt_timeout(self) -> float:
        """The timeout of one attempt, in seconds."""
        return self._attempt_timeout

    @property
    def router(self) -> Router:
        """The router that selects replicas."""
        return self._router

    async def read(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        stale: bool = False,
        is_long: bool = False,
        address: str = "",
        delay: float = 0,
    ) -> Response:
        """Send a read or naturally idempotent call. With `stale`, any replica may serve it.

        With `is_long`, the attempt timeout does not apply. With `address`, only that replica is tried.
        For `delay`, see `write`.
        """
        state = self._new_retry_state(method, timeout, is_write=False)
        state.is_long = is_long
        state.address = address
        state.delay = delay
        stale = stale or self._stale
        metadata = ((READ, "any"),) if stale else ()
        return await self._call_with_retries(state, request, response_type, metadata, stale=stale)

    async def write(
        self,
        method: str,
        request: Request,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        delay: float = 0,
        receipts: Sequence[Receipt | None] = (),
        metadata: Sequence[tuple[str, str]] = (),
        retries_shed: bool = True,
    ) -> Response:
        """Send a write that is applied at most once, keeping any caller-supplied idempotency.

        The cluster may hold it back for `delay` seconds, to handle it together with other calls.
        `receipts` has an entry for each row without an idempotency of its own.
        Without `retries_shed`, a write that was shed and not applied raises `Overloaded` at once.
        """
        state = self._new_retry_state(method, timeout, is_write=True)
        state.retries_shed = retries_shed
        state.delay = delay
        while True:
            outgoing = type(request)()
            outgoing.CopyFrom(request)
            sequence_ranges = await self._assign_before_deadline(state, outgoing)
            is_settled = False
            try:
                response = await self._call_with_retries(state, outgoing, response_type, metadata)
                is_settled = True
                if state.maybe_applied and isinstance(response, allocator_pb2.ApplyResponse):
                    unknown = _report_shed_rows_as_unknown(response, receipts)
                    mark_unknown(unknown, sequence_ranges, self.sessions)
                if state.maybe_applied or not sequence_ranges or not is_session_expired(response):
                    return response
            except _Shed as shed:
                # Numbers held while waiting would force other calls to open more sessions.
                self.sessions.release(*sequence_ranges)
                await self.wait_to_retry(shed.error, state.attempts - 1, shed.retry_by)
                if loop_time() >= state.deadline:
                    raise self._exhausted_error(state) from None
                continue
            except Rejected as error:
                is_settled = True
                if state.maybe_applied or not sequence_ranges or error.code != KEY_EXPIRED:
                    raise
            except (Forbidden, Unauthenticated, InvalidRequest) as error:
                state.awaits_response = False
                if state.maybe_applied:
                    raise OutcomeUnknown(
                        f"{method}: the retry was rejected ({error}), "
                        "but an earlier attempt may have been applied"
                    ) from error
                if not is_acknowledgement_unknown(error, sequence_ranges):
                    raise
                self.sessions.has_rules_4 = False
                continue
            finally:
                if not is_settled and (state.maybe_applied or state.awaits_response):
                    mark_unknown(receipts, sequence_ranges, self.sessions)
                self.sessions.release(*sequence_ranges)
            # The session is gone and no attempt can have been applied, so retry in a new session.
            for sequence_range in sequence_ranges:
                self.sessions.forget(sequence_range.session)

    async def long_poll(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        wait: float,
        urgent: bool = False,
        timeout: float | None = None,
    ) -> Response:
        """Send a call that the leader answers within `wait` seconds, and repeat it after a failure.

        A dead connection is noticed within 10 s, or 2 s if `urgent`. Raises `UnknownMethod` and
        `Overloaded` at once, and `Unavailable` after an outage of `timeout` seconds.
        """
        failures = 0
        failed_at = 0.0
        while True:
            sent_at = loop_time()
            try:
                return await self.long_poll_once(
                    method, request, response_type, wait=wait, urgent=urgent
                )
            except Overloaded:
                raise
            except (Unavailable, OutcomeUnknown) as error:
                if not failures or loop_time() - sent_at > IDLE_PING_AFTER_S:
                    failures = 0
                    failed_at = loop_time()
                if loop_time() - failed_at >= (self._timeout if timeout is None else timeout):
                    message = f"gave up after {failures + 1} attempts: {error}"
                    raise Unavailable(self.with_remedy(message)) from error
            await long_poll_backoff(failures)
            failures += 1

    async def long_poll_once(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        wait: float,
        urgent: bool = False,
    ) -> Response:
        """Make one attempt of `long_poll`. Call `long_poll_backoff` before the next."""
        address = self._router.pick()
        seconds = max(wait, 0) + self._attempt_timeout
        metadata = ((PING_AFTER, str(URGENT_PING_AFTER_S if urgent else IDLE_PING_AFTER_S)),)
        polls = self._long_polls.setdefault(address, set())
        try:
            async with asyncio.timeout(None) as scope:
                polls.add(scope)
                response, trailing = await unmonitored(self._router.transport(address)).unary(
                    method, request, response_type, timeout=seconds, metadata=metadata
                )
        except TimeoutError:
            raise NotLeader(self._router.leader) from None
        except Overloaded:
            raise
        except (Unavailable, OutcomeUnknown) as error:
            self.record_failure(address, error)
            raise
        finally:
            polls.discard(scope)
        self._router.record_response(address, trailing)
        return response

    def _move_long_polls(self, leader: str) -> None:
        """End the long polls on other replicas, so that all traffic uses one connection."""
        for address, polls in self._long_polls.items():
            while polls and address != leader:
                polls.pop().reschedule(0)

    async def call_replica(
        self,
        address: str,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        is_write: bool = True,
        stale: bool = False,
    ) -> Response:
        """Call one replica once. An empty address selects the first reachable replica.

        Unless `is_write` is set, a connection lost mid-call counts as an unreachable replica.
        """
        seconds = self._timeout if timeout is None else check_timeout(timeout)
        deadline = loop_time() + seconds
        metadata = ((READ, "any"),) if not is_write and (stale or self._stale) else ()
        retries_left = 0 if address else len(self._router.addresses) - 1
        tried: set[str] = set()
        while True:
            target = address or self._router.pick()
            is_extra = target not in self._router.addresses and target not in tried
            tried.add(target)
            try:
                response, trailing = await self._send_to(
                    target,
                    method,
                    request,
                    response_type,
                    deadline,
                    metadata=metadata,
                    is_named=bool(address),
                )
            except (Unavailable, OutcomeUnknown) as error:
                self.record_failure(target, error)
                is_unknown = isinstance(error, OutcomeUnknown)
                if is_unknown and (is_write or loop_time() >= deadline):
                    raise
                if not address and is_extra:
                    continue  # A reported leader or a removed endpoint was tried in addition.
                if not retries_left:
                    if is_unknown or type(error) is Unavailable:
                        raise Unavailable(self.with_remedy(str(error))) from error
                    raise
                retries_left -= 1
                continue
            self._router.record_response(target, trailing)
            return response

    async def _send_to(
        self,
        address: str,
        method: str,
        request: Message,
        response_type: type[Response],
        deadline: float,
        *,
        metadata: Sequence[tuple[str, str]] = (),
        is_named: bool = True,
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        """Call one replica. One that the caller named is reached through an endpoint if need be.

        Any other call is sent only once, since it may be a write that the leader serves.
        """

        async def send(
            to: str, *extra: tuple[str, str]
        ) -> tuple[Response, Mapping[str, str | bytes]]:
            seconds = max(deadline - loop_time(), 0.001)
            return await unmonitored(self._router.transport(to)).unary(
                method, request, response_type, timeout=seconds, metadata=(*metadata, *extra)
            )

        if is_named and not self._router.is_direct(address):
            with contextlib.suppress(Unavailable):
                response, trailing = await send(self._router.pick(), (TARGET, address))
                if trailing.get(TARGET) == address:  # An older replica responds for itself.
                    return response, trailing
        try:
            return await send(address)
        except OtherCluster as error:
            if is_named:
                raise Unauthenticated(str(error)) from error
            raise

    async def _assign_before_deadline(
        self, state: _RetryState, outgoing: Message
    ) -> list[SequenceRange]:
        """Assign the missing sequence numbers, opening a session within the call's deadline if needed."""
        if isinstance(outgoing, allocator_pb2.ApplyRequest):
            count = 0 if outgoing.session else len(outgoing.form)
            sequence_ranges = await self._acquire_before_deadline(state, count)
            fill_columns(outgoing, sequence_ranges)
            return sequence_ranges
        if isinstance(outgoing, allocator_pb2.AllocateBatchRequest):
            fields = empty_idempotencies(outgoing.requests)
        else:
            fields = empty_idempotencies([outgoing])
        sequence_ranges = await self._acquire_before_deadline(state, len(fields))
        fill_idempotencies(fields, sequence_ranges)
        return sequence_ranges

    async def _acquire_before_deadline(self, state: _RetryState, count: int) -> list[SequenceRange]:
        if 0 < count <= WINDOW and (sequence_range := self.sessions.try_acquire(count)):
            return [sequence_range]  # The usual case needs no timer.
        try:
            async with asyncio.timeout_at(state.deadline):
                return await self.sessions.acquire_ranges(count)
        except TimeoutError as error:
            raise self._exhausted_error(self._open_session_state or state) from error

    async def close_sessions(self, session_ids: Sequence[int]) -> None:
        """Try to close sessions within `CLOSE_TIMEOUT_S`. Those that remain expire by themselves."""
        closings = [
            self.call_replica(
                "",
                _CLOSE_SESSION,
                allocator_pb2.CloseSessionRequest(session=session_id),
                allocator_pb2.CloseSessionResponse,
                timeout=CLOSE_TIMEOUT_S,
                is_write=True,
            )
            for session_id in session_ids
        ]
        if closings:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await asyncio.gather(*closings, return_exceptions=True)

    async def backoff(self, count: int, deadline: float = float("inf")) -> None:
        """Sleep before retry number `count` (zero-based), with exponential backoff and jitter."""
        horizon_s = min(self.outages.duration_s - FAILOVER_S, deadline - loop_time())
        longest_s = min(OUTAGE_BACKOFF_FRACTION * horizon_s, OUTAGE_BACKOFF_S_MAX)
        delay_s = max(
            min(BACKOFF_S * (1 << min(count, 10)), BACKOFF_S_MAX), longest_s if count else 0
        )
        await asyncio.sleep(delay_s * (0.5 + 0.5 * jitter()))

    async def wait_to_retry(self, error: RaftallocError, count: int, deadline: float) -> None:
        """Sleep for the error's retry delay with jitter, or back off if it has none.

        The delay doubles with `count`, because each refusal costs the overloaded leader CPU time.
        """
        if isinstance(error, Overloaded) and error.retry_after:
            delay_s = min(error.retry_after * (1 << min(count, 10)), OVERLOAD_BACKOFF_S_MAX)
            delay_s = max(delay_s, error.retry_after) * (1 + jitter())
            # Leave the retry at least half of the time that the required delay leaves.
            remaining_s = deadline - loop_time()
            await asyncio.sleep(min(delay_s, (error.retry_after + remaining_s) / 2, remaining_s))
        else:
            await self.backoff(count, deadline)

    def overload_attempt_s(self, timeout: float) -> float:
        """Return the time that an attempt needs to get a response under overload, in a call with `timeout`."""
        needed_s = max(SHED_TIME_FACTOR * self._shed_after_s, SHED_ATTEMPT_S_MIN)
        # The leader sheds a shorter attempt sooner, so a slow refusal must not rule out all retries.
        return min(needed_s, self._attempt_timeout, timeout / 4)

    def record_failure(
        self, address: str, error: RaftallocError, handshake_by: float = math.inf
    ) -> None:
        """Count a failed attempt and update routing.

        Raises `Unauthenticated` if every address leads to another cluster.
        """
        self.faults += 1
        self.outages.record_failure(address, error)
        if isinstance(error, OtherCluster) and self._router.record_other_cluster(address):
            raise Unauthenticated(str(error)) from error
        if (surge := self._router.surge_at(address)) and surge.explains(error, handshake_by):
            return
        if isinstance(error, NotLeader) and error.leader and error.leader != address:
            self._router.set_leader(error.leader)
        elif isinstance(error, Overloaded):
            self.shed_at = loop_time()
        elif not isinstance(error, Reconnected):
            self._router.record_failure(address, is_leaderless=isinstance(error, NoLeader))

    async def _call_with_retries(
        self,
        state: _RetryState,
        request: Message,
        response_type: type[Response],
        metadata: Sequence[tuple[str, str]] = (),
        *,
        stale: bool = False,
    ) -> Response:
        """Retry until a response, a definite error or the deadline."""
        while True:
            remaining_s = state.deadline - loop_time()
            if remaining_s <= 0:
                raise self._exhausted_error(state)
            address = state.address or (self._router.pick_any() if stale else self._router.pick())
            seconds = remaining_s if state.is_long else min(remaining_s, self._attempt_timeout)
            if state.attempts and not state.is_long and (surge := self._router.surge_at(address)):
                seconds = min(seconds, surge.silence_left_s(state.handshake_by) or seconds)
            options = ((DELAY, str(0 if state.attempts else state.delay)),) if state.delay else ()
            state.attempts += 1
            state.sent_at = loop_time()
            state.awaits_response = True
            try:
                if state.address:
                    response, trailing = await self._send_to(
                        address, state.method, request, response_type, loop_time() + seconds
                    )
                else:
                    transport = self._router.transport(address)
                    if state.delay >= UNHURRIED_DELAY_S:
                        transport = unmonitored(transport)
                    response, trailing = await transport.unary(
                        state.method,
                        request,
                        response_type,
                        timeout=seconds,
                        metadata=(*metadata, *options),
                    )
            except (Unavailable, OutcomeUnknown, ReplicaFailed) as error:
                await self._handle_failure(state, address, error)
                continue
            except InvalidRequest as error:
                if name := _unknown_field_name(error, request):
                    problem = f"`{name}` {error.problem}"
                    raise InvalidRequest(error.field, problem, error.remedy) from None
                raise
            self._router.record_response(address, trailing)
            if RULES in trailing:
                self.sessions.has_rules_4 = True
            if self._long_polls and address == self._router.leader:
                self._move_long_polls(address)
            return response

    async def _handle_failure(
        self, state: _RetryState, address: str, error: RaftallocError
    ) -> None:
        """Record a failed attempt, then wait until the next is due or raise the call's error."""
        _log.debug("attempt %d of %s: %s", state.attempts, state.method, error)
        round_size = len(self._router.endpoints)
        not_applied = isinstance(error, (Unavailable, UnknownMethod))
        state.maybe_applied |= state.is_write and not not_applied
        state.awaits_response = False
        state.last_error = error
        has_waited_in_surge = (
            self._router.surge_at(address) is not None
            and isinstance(error, OutcomeUnknown)
            and loop_time() - state.sent_at >= WAIT_S_MIN
        )
        self.record_failure(address, error, state.handshake_by)
        state.hostname_mismatches = (
            state.hostname_mismatches + 1 if isinstance(error, WrongName) else 0
        )
        if state.hostname_mismatches >= round_size:
            if state.maybe_applied:
                raise self._exhausted_error(state) from error
            raise error
        if isinstance(error, ReplicaFailed) and state.attempts >= round_size:
            if isinstance(error, UnknownMethod) and state.maybe_applied:
                raise self._exhausted_error(state) from error
            raise error
        if _confirm_outage(state, error) and state.attempts >= round_size:
            raise self._exhausted_error(state, "the cluster has no quorum; ") from error
        if isinstance(error, Overloaded):
            self._shed_after_s = loop_time() - state.sent_at
            retry_by = state.deadline - self.overload_attempt_s(state.timeout)
            is_retried = state.retries_shed or state.maybe_applied
            if not is_retried or loop_time() + error.retry_after >= retry_by:
                raise self._exhausted_error(state) from error
            state.sheds += bool(error.retry_after)
            if state.is_write and state.sheds == state.attempts:
                raise _Shed(error, retry_by)
            await self.wait_to_retry(error, state.attempts - 1, retry_by)
        elif state.attempts >= round_size and not has_waited_in_surge:
            count = state.attempts - round_size
            if state.delay:  # During an outage, every agent has such a call.
                pause_s = (
                    state.delay * (1 << min(count, BACKGROUND_DOUBLINGS_MAX)) * (0.5 + jitter())
                )
                await asyncio.sleep(min(pause_s, state.deadline - loop_time()))
            else:
                await self.backoff(count, state.deadline)

    def with_remedy(self, message: str) -> str:
        """Add the remedy for an outage, if one is known, to the message of a failed call."""
        remedy = self.find_outage_remedy()
        return f"{message}; {remedy}" if remedy else message

    def _exhausted_error(self, state: _RetryState, cause: str = "") -> RaftallocError:
        """Build the error for a call that has exhausted its retries."""
        name = state.method.removeprefix("/raftalloc.api.v1.")
        summary = f"{name}: {cause}gave up after {state.attempts} attempts"
        last = f"; last error: {state.last_error}" if state.last_error is not None else ""
        if state.maybe_applied:
            message = f"{summary}, one of which may have been applied{last}"
            return OutcomeUnknown(self.with_remedy(message))
        if isinstance(state.last_error, Overloaded):
            return Overloaded(summary + last, retry_after=state.last_error.retry_after)
        return Unavailable(self.with_remedy(summary + last))

    def _new_retry_state(
        self, method: str, timeout: float | None, *, is_write: bool
    ) -> _RetryState:
        self.before_call(method)
        seconds = self._timeout if timeout is None else check_timeout(timeout)
        return _RetryState(method, seconds, loop_time() + seconds, is_write)

    async def _open_session(self) -> int:
        """Open an idempotency session.

        A retry may open a spare one, which expires. A key would prevent that, but under older rules
        it would occupy the cluster's key table for a day.
        """
        state = self._new_retry_state(_OPEN_SESSION, None, is_write=False)
        self._open_session_state = state
        request = allocator_pb2.OpenSessionRequest()
        response = await self._call_with_retries(state, request, allocator_pb2.OpenSessionResponse)
        return response.session


def _report_shed_rows_as_unknown(
    response: allocator_pb2.ApplyResponse, receipts: Sequence[Receipt | None]
) -> list[Receipt | None]:
    """Correct the rows that a retry shed, which an earlier attempt may yet apply. Keep only their receipts."""
    rows = set()
    for other in response.others:
        if other.failure.error == Overloaded.__name__:
            other.failure.error = OutcomeUnknown.__name__
            other.failure.message += "; an earlier attempt may have been applied"
            rows.add(other.row)
    return [receipt if row in rows else None for row, receipt in enumerate(receipts)]


def loop_time() -> float:
    """Return the running event loop's monotonic time, in seconds."""
    return asyncio.get_running_loop().time()


async def long_poll_backoff(failures: int) -> None:
    """Sleep before a long poll is repeated. A failover ends those of all clients at once."""
    window_s = min(LONG_POLL_BACKOFF_S * max(failures, 1), LONG_POLL_BACKOFF_S_MAX)
    least_s = window_s / 2 if failures > 2 else 0  # An outage, rather than a failover.
    await asyncio.sleep(least_s + (window_s - least_s) * jitter())


def check_timeout(seconds: float) -> float:
    """Return a positive, finite timeout, or raise `InvalidRequest`."""
    number = isinstance(seconds, (int, float)) and not isinstance(seconds, bool)
    if not number or not 0 < seconds <= sys.float_info.max:
        raise InvalidRequest(
            "timeout", f"{quote(seconds)} is not a positive number of seconds", "e.g. 10.0"
        )
    return float(seconds)


def _confirm_outage(state: _RetryState, error: RaftallocError) -> bool:
    """Track reports of a long outage, and return whether the call should give up."""
    if isinstance(error, NoLeader) and error.leaderless_for > max(state.timeout, OUTAGE_S_MIN):
        if state.outage_seen_at is None:
            state.outage_seen_at = loop_time()
        return loop_time() - state.outage_seen_at >= OUTAGE_CONFIRM_S
    if type(error) is not Unavailable:  # Any reachable replica may be part of a new majority.
        state.outage_seen_at = None
    return False


def _unknown_field_name(error: InvalidRequest, request: Message) -> str:
    """Return the name of a field that an older server knows only by its number, or an empty string."""
    *parents, unknown = error.field.split(".")
    descriptor: Any = request.DESCRIPTOR
    for name in parents:
        parent = descriptor.fields_by_name.get(name)
        if parent is None or parent.message_type is None:
            return ""
        descriptor = parent.message_type
    names = {f"field {field.number}": field.name for field in descriptor.fields}
    return str(names.get(unknown, ""))
