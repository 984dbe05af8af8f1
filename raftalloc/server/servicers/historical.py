"""Serve calls that set `at_index` or `at_time_ms` from a query worker, on any replica."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

import msgpack
from google.protobuf.message import Message

from raftalloc.api.v1.allocator_pb2 import ExplainResponse
from raftalloc.api.v1.ledger_pb2 import ReportRequest, ReportResponse
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.worker_errors import error_of
from raftalloc.service.reads.forecast import Forecast
from raftalloc.service.reads.past_states import At, ReaderError

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.reads.past_states import PastStates

Answer = TypeVar("Answer", bound=Message)


def moment_of(request: Any) -> At:
    """Return the log index or time that a request selects. Raises InvalidRequest."""
    at = At(
        validation.identifier("at_index", request.at_index),
        validation.time_ms("at_time_ms", request.at_time_ms),
    )
    if at.index and at.time_ms:
        raise InvalidRequest(
            "at_time_ms", "cannot be combined with at_index", "set only one of them"
        )
    return at


class PastReads:
    """Sends reads to the query worker and re-raises its errors."""

    def __init__(self, states: PastStates, clock: ClusterClock) -> None:
        self._states = states
        self._clock = clock

    def asks(self, rpc: Rpc, request: Any) -> bool:
        return rpc.is_dated and bool(request.at_index or request.at_time_ms)

    async def answer(self, rpc: Rpc, request: Any, call: Call) -> Message:
        """Serve a call from the state that it selects.

        Raises Compacted, InvalidRequest, Rejected or Unavailable.
        """
        at = moment_of(request)
        undated = rpc.request_type()
        undated.CopyFrom(request)
        undated.ClearField("at_index")
        undated.ClearField("at_time_ms")
        return await self.read(at, rpc.path, undated, rpc.response_type, call)

    async def decision(self, index: int, block: bytes, sequence: int) -> ExplainResponse:
        """Explain an event from the state before its block. Raises InvalidRequest or Compacted."""
        at = At(index - 1) if index > 1 else At(time_ms=1)
        return ExplainResponse.FromString(await self._asked(at, "decision", block, sequence))

    async def forecast(self, index: int, request_id: int) -> Forecast:
        """Estimate a pending request's start as of `index`. Raises Compacted or Unavailable."""
        packed = await self._asked(At(index), "forecast", [request_id])
        return Forecast.unpacked(msgpack.unpackb(packed))

    async def report(self, request: ReportRequest) -> ReportResponse:
        """Compute a usage report. Raises Compacted, InvalidRequest or Unavailable."""
        now_ms = self._clock.now_ms()
        begin, until = At(time_ms=request.from_ms or 1), At(time_ms=request.until_ms)
        until_ms = request.until_ms or max(now_ms, request.from_ms)
        try:
            answer = await self._states.report(begin, until, until_ms, request.SerializeToString())
        except ReaderError as error:
            raise error_of(error.name, error.detail) from error
        return ReportResponse.FromString(answer)

    async def read(
        self, at: At, path: str, request: Message, response_type: type[Answer], call: Call
    ) -> Answer:
        """Run an RPC in the query worker against a past or the current state."""
        now_ms = self._clock.now_ms() if at.is_now else 0
        data = request.SerializeToString()
        answer = await self._asked(at, "read", path, data, call.principal, now_ms)
        return response_type.FromString(answer)

    async def _asked(self, at: At, question: str, *arguments: object) -> bytes:
        try:
            return await self._states.ask(at, question, *arguments)
        except ReaderError as error:
            raise error_of(error.name, error.detail) from error
