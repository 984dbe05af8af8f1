"""Send writes in idempotency sessions, so that each is applied at most once.

Once an attempt may have been applied, only a response for the same sequence numbers can settle the
outcome. A write whose session is gone (`KEY_EXPIRED`) therefore moves to a new session only if none of
its attempts can have been applied.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.rpc.call_state import CallState, Effect
from raftalloc.client.rpc.idempotency import (
    KEY_EXPIRED,
    empty_idempotencies,
    fill_columns,
    fill_idempotencies,
    is_session_expired,
)
from raftalloc.client.rpc.receipts import Receipt, mark_unknown
from raftalloc.client.rpc.sessions import WINDOW, SequenceRange, SessionPool
from raftalloc.client.rpc.shedding import Shed, wait_for_retry_delay
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    Unauthenticated,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from google.protobuf.message import Message


_OPEN_SESSION: Final = "/raftalloc.api.v1.Allocator/OpenSession"


class SessionWrites:
    """Opens a client's sessions, and numbers its writes."""

    def __init__(
        self,
        start_call: Callable[[str, float | None], CallState],
        send_with_retries: Callable[..., Awaitable[Any]],
    ) -> None:
        self._start_call = start_call
        self._send_with_retries = send_with_retries
        self.pool = SessionPool(self._open_session, loop_time)
        self._open_session_state: CallState | None = None

    async def send[Response: Message](
        self,
        state: CallState,
        request: Message,
        response_type: type[Response],
        receipts: Sequence[Receipt | None],
        metadata: Sequence[tuple[str, str]],
    ) -> Response:
        """Send a write, and mark its receipts if its outcome stays unknown. Each round has new numbers."""
        while True:
            outgoing = type(request)()
            outgoing.CopyFrom(request)
            sequence_ranges = await self._assign_before_deadline(state, outgoing)
            try:
                response: Response = await self._send_with_retries(
                    state, outgoing, response_type, metadata
                )
            except Shed as shed:
                # Numbers held while waiting would force other calls to open more sessions.
                self.pool.release(*sequence_ranges)
                await wait_for_retry_delay(shed.retry_after, state.attempts - 1, shed.retry_by)
                if loop_time() >= state.deadline:
                    raise state.exhausted_error() from None
                continue
            except Rejected as error:
                if state.maybe_applied or not sequence_ranges or error.code != KEY_EXPIRED:
                    raise
            except (Forbidden, Unauthenticated, InvalidRequest) as error:
                if not state.maybe_applied:
                    raise
                mark_unknown(receipts, sequence_ranges, self.pool)
                raise OutcomeUnknown(
                    f"{state.method}: the retry was rejected ({error}), "
                    "but an earlier attempt may have been applied"
                ) from error
            except BaseException:
                if state.effect is not Effect.NONE:
                    mark_unknown(receipts, sequence_ranges, self.pool)
                raise
            else:
                if state.maybe_applied:
                    if isinstance(response, allocator_pb2.ApplyResponse):
                        unknown = _report_shed_rows_as_unknown(response, receipts)
                        mark_unknown(unknown, sequence_ranges, self.pool)
                    return response
                if not (sequence_ranges and is_session_expired(response)):
                    return response
            finally:
                self.pool.release(*sequence_ranges)
            # The session is gone and no attempt can have been applied, so retry in a new session.
            state.on_refusal()
            for sequence_range in sequence_ranges:
                self.pool.forget(sequence_range.session)

    async def _assign_before_deadline(
        self, state: CallState, outgoing: Message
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

    async def _acquire_before_deadline(self, state: CallState, count: int) -> list[SequenceRange]:
        if 0 < count <= WINDOW and (sequence_range := self.pool.try_acquire(count)):
            return [sequence_range]  # The usual case needs no timer.
        try:
            async with asyncio.timeout_at(state.deadline):
                return await self.pool.acquire_ranges(count)
        except TimeoutError as error:
            raise (self._open_session_state or state).exhausted_error() from error

    async def _open_session(self) -> int:
        """Open an idempotency session. A retry may open a spare one, which expires."""
        state = self._open_session_state = self._start_call(_OPEN_SESSION, None)
        request = allocator_pb2.OpenSessionRequest()
        response: allocator_pb2.OpenSessionResponse = await self._send_with_retries(
            state, request, allocator_pb2.OpenSessionResponse
        )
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
