"""Serve calls that set `at_index` or `at_time_ms` from a query worker, on any replica."""

from dataclasses import astuple
from typing import TYPE_CHECKING, Any

import msgpack
from google.protobuf.message import Message

from raftalloc.api.v1.allocator_pb2 import ExplainResponse
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.rpc import READ
from raftalloc.server.worker_errors import deserialize_error
from raftalloc.service.reads.forecast import Forecast
from raftalloc.service.reads.past_states import LogPosition, ReaderError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.reads.past_states import PastStates


def parse_read_point(request: Any) -> LogPosition:
    """Return the log index or time that a request selects. Raises InvalidRequest."""
    at = LogPosition(
        validation.optional_id("at_index", request.at_index),
        validation.time_ms("at_time_ms", request.at_time_ms),
    )
    if at.index and at.time_ms:
        raise InvalidRequest(
            "at_time_ms", "cannot be combined with at_index", "set only one of them"
        )
    return at


def _caller(call: Call) -> tuple[str, tuple[object, ...]]:
    """Return the principal and scope in the form that the worker expects."""
    return call.principal, astuple(call.scope)


class HistoricalReads:
    """Sends reads to the query worker and re-raises its errors."""

    def __init__(self, states: PastStates, clock: ClusterClock) -> None:
        self._states = states
        self._clock = clock

    def is_historical(self, rpc: Rpc, request: Any) -> bool:
        return rpc.supports_history and bool(request.at_index or request.at_time_ms)

    def may_lack(self, request: Any, call: Call) -> bool:
        """Return whether entries that this replica has not applied could change the answer."""
        at = parse_read_point(request)
        accepts_stale = at.time_ms and call.metadata.get(READ) == "any"
        return not (accepts_stale or self._states.has_reached(at))

    async def handle(self, rpc: Rpc, request: Any, call: Call) -> Message:
        """Serve a call from the state that it selects.

        Raises Compacted, InvalidRequest, Rejected or Unavailable.
        """
        at = parse_read_point(request)
        worker_request = rpc.request_type()
        worker_request.CopyFrom(request)
        worker_request.ClearField("at_index")
        worker_request.ClearField("at_time_ms")
        return await self.read(at, rpc.path, worker_request, rpc.response_type, call)

    async def explain_decision(
        self, index: int, block: bytes, sequence: int, call: Call
    ) -> ExplainResponse:
        """Explain an event from the state before its block. Raises InvalidRequest or Compacted."""
        at = LogPosition(index - 1) if index > 1 else LogPosition(time_ms=1)
        data = await self._call_worker(at, "decision", block, sequence, *_caller(call))
        return ExplainResponse.FromString(data)

    async def forecast(self, index: int, request_id: int) -> Forecast:
        """Estimate a pending request's start as of `index`. Raises Compacted or Unavailable."""
        packed = await self._call_worker(LogPosition(index), "forecast", [request_id])
        return Forecast.unpack(msgpack.unpackb(packed))

    async def simulate(
        self, at: LogPosition, request: Message, known: Sequence[object], call: Call
    ) -> tuple[bytes, Sequence[Any]]:
        """Run `worker.whatif.simulate`. Return the response, and the budgets whose spending it lacked."""
        now_ms = self._clock.now_ms() if at.is_now else 0
        arguments = request.SerializeToString(), known, *_caller(call), now_ms
        response, missing = msgpack.unpackb(await self._call_worker(at, "simulate", *arguments))
        return response, missing

    async def read[Response: Message](
        self,
        at: LogPosition,
        path: str,
        request: Message,
        response_type: type[Response],
        call: Call,
    ) -> Response:
        """Run an RPC in the query worker against a past or the current state."""
        now_ms = self._clock.now_ms() if at.is_now else 0
        data = request.SerializeToString()
        response = await self._call_worker(at, "read", path, data, *_caller(call), now_ms)
        return response_type.FromString(response)

    async def _call_worker(self, at: LogPosition, method: str, *arguments: object) -> bytes:
        try:
            return await self._states.query(at, method, *arguments)
        except ReaderError as error:
            raise deserialize_error(error.name, error.detail) from error
