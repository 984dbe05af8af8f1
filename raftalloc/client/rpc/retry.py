"""Retry unary RPCs across replicas until they complete or the deadline passes.

Definite errors (`InvalidRequest`, `Rejected`, `Forbidden`) end the call. Transient errors
(`Unavailable`, `OutcomeUnknown`) are retried with the same idempotency, so a write is applied at
most once. `ReplicaFailed` is retried for one round of endpoints, because another replica may know
the outcome. Another cluster's replica counts as unreachable, unless there is no other address.

The final error describes the whole call, not its last attempt; see `call_state`.

The first round of endpoints has no delay. Later attempts use exponential backoff with jitter, from
`BACKOFF_S` to `BACKOFF_S_MAX`, or more in a long outage. For overload, see `shedding`.

A call rides out any outage shorter than its timeout. It fails early if the replicas report that
they have already been without a leader for longer than that.
"""

import asyncio
import contextlib
import logging
import math
from typing import TYPE_CHECKING, Final

from google.protobuf.message import Message

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.rpc.call_state import CallState
from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.liveness import unmonitored
from raftalloc.client.rpc.long_polls import LongPolls
from raftalloc.client.rpc.session_writes import SessionWrites
from raftalloc.client.rpc.shedding import Shed, Shedding, wait_for_retry_delay
from raftalloc.client.rpc.status import (
    DELAY,
    READ,
    TARGET,
    UNHURRIED_DELAY_S,
    OtherCluster,
    Reconnected,
)
from raftalloc.client.rpc.surge import WAIT_S_MIN
from raftalloc.client.rpc.timers import check_timeout, loop_time
from raftalloc.errors import (
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.client.rpc.receipts import Receipt
    from raftalloc.client.rpc.routing import Router


BACKOFF_S: Final = 0.025
BACKOFF_S_MAX: Final = 0.25
FAILOVER_S: Final = 1.5
"""Only the time beyond this counts as an outage."""
OUTAGE_BACKOFF_FRACTION: Final = 0.5
"""The backoff can grow to this fraction of the outage so far, and of the time that the call has left."""
OUTAGE_BACKOFF_S_MAX: Final = 2.0
BACKGROUND_DOUBLINGS_MAX: Final = 3
"""A background call backs off to eight times its delay: about 8% of a lease at most."""
CLOSE_TIMEOUT_S: Final = 1.0
"""The longest that closing its sessions can delay a client's exit."""
_CLOSE_SESSION: Final = "/raftalloc.api.v1.Allocator/CloseSession"

_log = logging.getLogger(__name__)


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
        self._writes = SessionWrites(self._start_call, self.send_with_retries)
        self.sessions = self._writes.pool
        self.long_polls = LongPolls(router, self.record_failure, timeout, attempt_timeout)
        self.shedding = Shedding(self._attempt_timeout)
        self.before_call: Callable[[str], None] = lambda _method: None
        self.faults = 0
        """Total failed attempts, retried or not."""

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

    async def read[Response: Message](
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
        state = self._start_call(method, timeout, is_long=is_long, address=address, delay=delay)
        stale = stale or self._stale
        metadata = ((READ, "any"),) if stale else ()
        return await self.send_with_retries(state, request, response_type, metadata, stale=stale)

    async def write[Response: Message](
        self,
        method: str,
        request: Message,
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
        state = self._start_call(
            method, timeout, is_write=True, delay=delay, retries_shed=retries_shed
        )
        return await self._writes.send(state, request, response_type, receipts, metadata)

    async def close_sessions(self, session_ids: Sequence[int]) -> None:
        """Try to close sessions within `CLOSE_TIMEOUT_S`. Those that remain expire by themselves."""
        closings = [
            self.call_replica(
                "",
                _CLOSE_SESSION,
                allocator_pb2.CloseSessionRequest(session=session_id),
                allocator_pb2.CloseSessionResponse,
                timeout=CLOSE_TIMEOUT_S,
            )
            for session_id in session_ids
        ]
        if closings:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await asyncio.gather(*closings, return_exceptions=True)

    async def call_replica[Response: Message](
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
                        raise Unavailable(self.outages.with_remedy(str(error))) from error
                    raise
                retries_left -= 1
                continue
            self._router.record_response(target, trailing)
            return response

    async def _send_to[Response: Message](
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
                if trailing.get(TARGET) == address:  # Only a local method is relayed.
                    return response, trailing
        try:
            return await send(address)
        except OtherCluster as error:
            if is_named:
                raise Unauthenticated(str(error)) from error
            raise

    async def backoff(self, count: int, deadline: float = float("inf")) -> None:
        """Sleep before retry number `count` (zero-based), with exponential backoff and jitter."""
        horizon_s = min(self.outages.duration_s - FAILOVER_S, deadline - loop_time())
        longest_s = min(OUTAGE_BACKOFF_FRACTION * horizon_s, OUTAGE_BACKOFF_S_MAX)
        delay_s = max(
            min(BACKOFF_S * (1 << min(count, 10)), BACKOFF_S_MAX), longest_s if count else 0
        )
        await asyncio.sleep(delay_s * (0.5 + 0.5 * jitter()))

    async def wait_to_retry(self, error: RaftallocError, count: int, deadline: float) -> None:
        """Sleep before retry number `count` for the error's retry delay, or back off if it has none."""
        if isinstance(error, Overloaded) and error.retry_after:
            await wait_for_retry_delay(error.retry_after, count, deadline)
        else:
            await self.backoff(count, deadline)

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
            self.shedding.shed_at = loop_time()
        elif not isinstance(error, Reconnected):
            self._router.record_failure(address, is_leaderless=isinstance(error, NoLeader))

    async def send_with_retries[Response: Message](
        self,
        state: CallState,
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
                raise state.exhausted_error()
            address = state.address or (self._router.pick_any() if stale else self._router.pick())
            seconds = remaining_s if state.is_long else min(remaining_s, self._attempt_timeout)
            if state.attempts and not state.is_long and (surge := self._router.surge_at(address)):
                seconds = min(seconds, surge.silence_left_s(state.handshake_by) or seconds)
            options = ((DELAY, str(0 if state.attempts else state.delay)),) if state.delay else ()
            state.on_send()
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
            self._router.record_response(address, trailing)
            self.long_polls.on_response(address)
            return response

    async def _handle_failure(self, state: CallState, address: str, error: RaftallocError) -> None:
        """Record a failed attempt, then wait until the next is due or raise the call's error."""
        _log.debug("attempt %d of %s: %s", state.attempts, state.method, error)
        round_size = len(self._router.endpoints)
        state.on_failure(error)
        has_waited_in_surge = (
            self._router.surge_at(address) is not None
            and isinstance(error, OutcomeUnknown)
            and loop_time() - state.sent_at >= WAIT_S_MIN
        )
        self.record_failure(address, error, state.handshake_by)
        state.raise_if_final(error, round_size)
        if isinstance(error, Overloaded):
            retry_by = self.shedding.plan_retry(state, error)
            if retry_by is None:
                raise state.exhausted_error() from error
            if state.is_write and state.sheds == state.attempts:
                raise Shed(error.retry_after, retry_by)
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

    def _start_call(
        self,
        method: str,
        timeout: float | None,
        *,
        is_write: bool = False,
        is_long: bool = False,
        address: str = "",
        delay: float = 0,
        retries_shed: bool = True,
    ) -> CallState:
        """Start a call's deadline, and return its state for `send_with_retries`."""
        self.before_call(method)
        seconds = self._timeout if timeout is None else check_timeout(timeout)
        deadline = loop_time() + seconds
        return CallState(
            self.outages, method, seconds, deadline, is_write, is_long, address, delay, retries_shed
        )
