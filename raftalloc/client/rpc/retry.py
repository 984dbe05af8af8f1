"""Retry unary RPCs across replicas until they complete or the deadline passes.

Definite errors (`InvalidRequest`, `Rejected`, `Forbidden`) end the call. Transient errors
(`Unavailable`, `OutcomeUnknown`) are retried with the same idempotency, so a write is applied at
most once. `ReplicaFailed` is retried for one round of endpoints, because another replica may know
the outcome.

The final error describes the whole call, not its last attempt: once an attempt may have been
applied, only a response for the same idempotency can settle the outcome.

The first round of endpoints has no delay. Later attempts use exponential backoff with jitter, from
`BACKOFF_S` to `BACKOFF_S_MAX`.
"""

from __future__ import annotations

import asyncio
import logging
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar

from google.protobuf.message import Message

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.rpc.liveness import unwatched
from raftalloc.client.rpc.sessions import WINDOW, Sessions, Stamp
from raftalloc.client.rpc.status import READ, UnknownMethod
from raftalloc.client.rpc.transport import WrongName
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Rejected,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.rpc.routing import Router

Answer = TypeVar("Answer", bound=Message)
Request = TypeVar("Request", bound=Message)

PAUSE_S: Final = 0.025
PAUSE_S_MAX: Final = 0.25
KEY_EXPIRED: Final = "KEY_EXPIRED"
_MALFORMED: Final = "INVALID_REQUEST"

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Effort:
    """Progress of one call. `maybe_applied` is set after a write with an unknown outcome."""

    method: str
    deadline: float
    changes: bool
    attempts: int = 0
    maybe_done: bool = False
    wrong_names: int = 0
    """Consecutive attempts that failed TLS hostname verification."""
    last: RaftallocError | None = None


class Caller:
    """Sends a client's RPCs with routing, retries and idempotency. Times are in seconds."""

    def __init__(self, router: Router, *, timeout: float, attempt_timeout: float) -> None:
        """Set the default timeout for a whole call and the timeout for each attempt."""
        self._router = router
        self._timeout = check_timeout(timeout)
        self._attempt_timeout = check_timeout(attempt_timeout)
        self.sessions = Sessions(self._open_session, loop_time)
        self._opening: _Effort | None = None
        self.faults = 0
        """Total failed attempts, retried or not."""

    @property
    def timeout(self) -> float:
        """The default call timeout, in seconds."""
        return self._timeout

    @property
    def router(self) -> Router:
        """The router that selects replicas."""
        return self._router

    async def read(
        self,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> Answer:
        """Send a read or naturally idempotent call. With `stale`, any replica may serve it."""
        effort = self._effort(method, timeout, changes=False)
        metadata = ((READ, "any"),) if stale else ()
        return await self._ask(effort, request, response_type, metadata, stale=stale)

    async def change(
        self,
        method: str,
        request: Request,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
    ) -> Answer:
        """Send a write that is applied at most once, keeping any caller-supplied idempotency."""
        effort = self._effort(method, timeout, changes=True)
        while True:
            stamped = type(request)()
            stamped.CopyFrom(request)
            stamps = await self._stamp_within(effort, stamped)
            try:
                answer = await self._ask(effort, stamped, response_type)
                if effort.maybe_done or not stamps or not is_expired(answer):
                    return answer
            except Rejected as error:
                if effort.maybe_done or not stamps or error.code != KEY_EXPIRED:
                    raise
            except (Forbidden, Unauthenticated, InvalidRequest) as error:
                if effort.maybe_done:
                    raise OutcomeUnknown(
                        f"{method}: the retry was rejected ({error}), "
                        "but an earlier attempt may have been applied"
                    ) from error
                raise
            finally:
                for stamp in stamps:
                    self.sessions.done(stamp)
            # The session expired and nothing was applied, so retry with a new session.
            for stamp in stamps:
                self.sessions.forget(stamp.session)

    async def aimed(
        self,
        address: str,
        method: str,
        request: Message,
        response_type: type[Answer],
        *,
        timeout: float | None = None,
        changes: bool = True,
    ) -> Answer:
        """Call one replica once. An empty address selects the first reachable replica.

        Unless `is_write` is set, a connection lost mid-call counts as an unreachable replica.
        """
        seconds = self._timeout if timeout is None else check_timeout(timeout)
        deadline = loop_time() + seconds
        others = 0 if address else len(self._router.endpoints) - 1
        while True:
            asked = address or self._router.pick()
            transport = unwatched(self._router.transport(asked))
            try:
                answer, trailing = await transport.unary(
                    method, request, response_type, timeout=max(deadline - loop_time(), 0.001)
                )
            except (Unavailable, OutcomeUnknown) as error:
                self.failed(asked, error)
                is_unknown = isinstance(error, OutcomeUnknown)
                if is_unknown and (changes or loop_time() >= deadline):
                    raise
                if not others:
                    if is_unknown:
                        raise Unavailable(str(error)) from error
                    raise
                others -= 1
                continue
            self._router.heard(asked, trailing)
            return answer

    async def _stamp_within(self, effort: _Effort, stamped: Message) -> list[Stamp]:
        """Assign sequence numbers, opening a session within the call's deadline if needed."""
        rows = isinstance(stamped, allocator_pb2.ApplyRequest) and not stamped.session
        unstamped = [] if rows else _unstamped(stamped)
        stamp = self.sessions.take_now(len(unstamped)) if 0 < len(unstamped) <= WINDOW else None
        if stamp is not None:
            _name(unstamped, stamp)
            return [stamp]
        try:
            async with asyncio.timeout_at(effort.deadline):
                if isinstance(stamped, allocator_pb2.ApplyRequest):
                    return await self.stamp_rows(stamped) if rows else []
                return await self.stamp(unstamped)
        except TimeoutError as error:
            raise _given_up(self._opening or effort) from error

    async def stamp_rows(self, packed: allocator_pb2.ApplyRequest) -> list[Stamp]:
        """Assign a session and sequence number to each row, like `assign_sequences`."""
        stamps = []
        for first in range(0, len(packed.form), WINDOW):
            stamp = await self.sessions.take(min(WINDOW, len(packed.form) - first))
            stamps.append(stamp)
            # Parsing repeated bytes is much faster than appending each value.
            one = allocator_pb2.ApplyRequest(session=[stamp.session]).SerializeToString()
            packed.MergeFromString(one * stamp.count)
            packed.sequence.extend(range(stamp.first, stamp.first + stamp.count))
        return stamps

    async def stamp(self, unstamped: Sequence[types_pb2.Idempotency]) -> list[Stamp]:
        """Fill in each idempotency field. Pass every returned range to `sessions.release`."""
        stamps: list[Stamp] = []
        for start in range(0, len(unstamped), WINDOW):
            block = unstamped[start : start + WINDOW]
            stamp = await self.sessions.take(len(block))
            stamps.append(stamp)
            _name(block, stamp)
        return stamps

    async def pause(self, count: int) -> None:
        """Sleep before retry number `count` (zero-based), with exponential backoff and jitter."""
        full = min(PAUSE_S * (1 << min(count, 10)), PAUSE_S_MAX)
        await asyncio.sleep(full * (0.5 + 0.5 * jitter()))

    def failed(self, address: str, error: RaftallocError) -> None:
        """Count a failed attempt and update routing."""
        self.faults += 1
        if isinstance(error, NotLeader) and error.leader and error.leader != address:
            self._router.leader_is(error.leader)
        elif not isinstance(error, Overloaded):
            self._router.failed(address)

    async def _ask(
        self,
        effort: _Effort,
        request: Message,
        response_type: type[Answer],
        metadata: Sequence[tuple[str, str]] = (),
        *,
        stale: bool = False,
    ) -> Answer:
        """Retry until a response, a definite error or the deadline."""
        round_size = len(self._router.endpoints)
        while True:
            left = effort.deadline - loop_time()
            if left <= 0:
                raise _given_up(effort)
            address = self._router.any() if stale else self._router.pick()
            effort.attempts += 1
            try:
                answer, trailing = await self._router.transport(address).unary(
                    effort.method,
                    request,
                    response_type,
                    timeout=min(left, self._attempt_timeout),
                    metadata=metadata,
                )
            except (Unavailable, OutcomeUnknown, ReplicaFailed) as error:
                _log.debug("attempt %d of %s: %s", effort.attempts, effort.method, error)
                nothing_done = isinstance(error, (Unavailable, UnknownMethod))
                effort.maybe_done |= effort.changes and not nothing_done
                effort.last = error
                self.failed(address, error)
                effort.wrong_names = effort.wrong_names + 1 if isinstance(error, WrongName) else 0
                if effort.wrong_names >= round_size:
                    if effort.maybe_done:
                        raise _given_up(effort) from error
                    raise
                if isinstance(error, ReplicaFailed) and effort.attempts >= round_size:
                    if isinstance(error, UnknownMethod) and effort.maybe_done:
                        raise _given_up(effort) from error
                    raise
                if effort.attempts >= round_size or isinstance(error, Overloaded):
                    await self.pause(max(0, effort.attempts - round_size))
                continue
            self._router.heard(address, trailing)
            return answer

    def _effort(self, method: str, timeout: float | None, *, changes: bool) -> _Effort:
        seconds = self._timeout if timeout is None else check_timeout(timeout)
        return _Effort(method, loop_time() + seconds, changes)

    async def _open_session(self) -> int:
        """Open an idempotency session. A random key makes retries safe."""
        request = allocator_pb2.OpenSessionRequest(key=os.urandom(16).hex())
        path = "/raftalloc.api.v1.Allocator/OpenSession"
        effort = self._opening = self._effort(path, None, changes=False)
        answer = await self._ask(effort, request, allocator_pb2.OpenSessionResponse)
        return answer.session


def loop_time() -> float:
    """Return the running event loop's monotonic time, in seconds."""
    return asyncio.get_running_loop().time()


def jitter() -> float:
    """Return a random number in [0, 1), independent across clients."""
    return int.from_bytes(os.urandom(4)) / (1 << 32)


def check_timeout(seconds: float) -> float:
    """Return a positive, finite timeout, or raise `InvalidRequest`."""
    number = isinstance(seconds, (int, float)) and not isinstance(seconds, bool)
    if not number or not 0 < seconds < float("inf"):
        raise InvalidRequest(
            "timeout", f"{seconds!r} is not a positive number of seconds", "e.g. 10.0"
        )
    return float(seconds)


def _unstamped(message: Message) -> list[types_pb2.Idempotency]:
    """Return the idempotency fields that the caller left empty in a request or batch."""
    if isinstance(message, allocator_pb2.AllocateBatchRequest):
        found = [request.idempotency for request in message.requests]
    else:
        found = [message.idempotency] if "idempotency" in message.DESCRIPTOR.fields_by_name else []  # type: ignore[attr-defined]  # checked by the descriptor
    return [each for each in found if not (each.session or each.key)]


def _name(unstamped: Sequence[types_pb2.Idempotency], stamp: Stamp) -> None:
    for offset, idempotency in enumerate(unstamped):
        idempotency.session = stamp.session
        idempotency.sequence = stamp.first + offset


def is_expired(answer: Message) -> bool:
    """Check whether the entire request was rejected because its session expired."""
    if isinstance(answer, allocator_pb2.AllocateBatchResponse):
        return bool(answer.responses) and all(is_expired(each) for each in answer.responses)
    if isinstance(answer, allocator_pb2.AllocateResponse):
        return answer.rejected.code == KEY_EXPIRED
    if isinstance(answer, allocator_pb2.ApplyResponse) and answer.others:
        # Malformed and forbidden rows are rejected before the session is checked.
        others = answer.others
        asked = [each for each in others if each.failure.error != "Forbidden"]
        codes = {each.allocate.rejected.code or each.failure.rejection.code for each in asked}
        is_whole = len(others) == len(answer.place) and codes <= {KEY_EXPIRED, _MALFORMED}
        return is_whole and KEY_EXPIRED in codes
    return False


def _given_up(effort: _Effort) -> RaftallocError:
    """Build the error for a call that has exhausted its retries."""
    name = effort.method.removeprefix("/raftalloc.api.v1.")
    tried = f"{name}: gave up after {effort.attempts} attempts"
    last = f"; last error: {effort.last}" if effort.last is not None else ""
    if effort.maybe_done:
        return OutcomeUnknown(f"{tried}, one of which may have been applied{last}")
    return Unavailable(tried + last)
