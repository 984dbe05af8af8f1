"""Subclasses that add spans to a replica. With tracing off, the plain classes are used instead.

    server span -> client span of a forwarded call -> the leader's server span -> commit, apply

The log carries no trace context, so `apply` is traced only on the replica that proposed the entry.
"""

from collections import OrderedDict
from contextlib import contextmanager
from dataclasses import dataclass, replace
from time import time_ns
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model import records
from raftalloc.server.status import PassedOn, error_status_code
from raftalloc.server.transport.forward import Forwarder
from raftalloc.server.transport.interceptors import CallInterceptor
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.leader.proposer import Proposer

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.security.inspection import ReplicaCredentials
    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.service.fsm.engine import AppliedEntry
    from raftalloc.service.leader.proposer import ProposalResult
    from raftalloc.service.steps import Steps, Waker
    from raftalloc.tracing.spans import Span, Tracer

_ENTRIES_KEPT: Final = 64
"""Timings are read when an entry's callers resume, a few entries later at most."""
_SERVER_FAILURES: Final = frozenset(
    ("UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")
)
"""The status codes that OpenTelemetry's gRPC conventions count as errors of the server."""
_OUTCOMES: Final = {
    records.GRANTED: "granted",
    records.QUEUED: "queued",
    records.REJECTED: "rejected",
    records.DONE: "done",
}


def _status_name(error: Exception) -> str:
    return (error.status.code if isinstance(error, PassedOn) else error_status_code(error)).name


def _is_failure(error: Exception) -> bool:
    return _status_name(error) in _SERVER_FAILURES


class TracedInterceptor(CallInterceptor):
    """Runs each unary call in a server span."""

    def __init__(self, tracer: Tracer, **options: Any) -> None:
        super().__init__(**options)
        self._tracer = tracer

    @contextmanager
    def track(self, rpc: Rpc, call: Call, *arguments: Any) -> Iterator[None]:
        with self._tracer.server_span(rpc.path, call.metadata, _is_failure) as span:
            code = "CANCELLED"
            try:
                with super().track(rpc, call, *arguments):
                    yield
                code = "OK"
            except Exception as error:
                code = _status_name(error)
                raise
            finally:
                span.set_attributes(
                    {"rpc.response.status_code": code, "raftalloc.request.id": call.request_id}
                )


class TracedForwarder(Forwarder):
    """Runs each forwarded call in a client span, which becomes the parent on the leader."""

    def __init__(self, tracer: Tracer, tls: ReplicaCredentials | None) -> None:
        super().__init__(tls)
        self._tracer = tracer

    async def unary(self, address: str, rpc: Rpc, data: bytes, call: Call) -> bytes:
        with self._tracer.client_span(rpc.path, address, _is_failure):
            # The copy shares `trailing` with the original.
            forwarded = replace(call, metadata={**call.metadata, **self._tracer.metadata()})
            return await super().unary(address, rpc, data, forwarded)


@dataclass(slots=True)
class _EntryTiming:
    """When an entry was proposed and applied. `first_commit` is the span of its first traced call."""

    commands: int
    committed_ns: int
    applied_ns: int
    proposed_ns: int = 0
    first_commit: Span | None = None


class TracedEngine(Engine):
    """Times the most recent entries."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.timings: OrderedDict[int, _EntryTiming] = OrderedDict()

    def apply(self, index: int, data: bytes) -> AppliedEntry | None:
        started_ns = time_ns()
        applied = super().apply(index, data)
        if applied is not None:
            self.timings[index] = _EntryTiming(len(applied.commands), started_ns, time_ns())
            if len(self.timings) > _ENTRIES_KEPT:
                self.timings.popitem(last=False)
        return applied


class TracedProposer(Proposer):
    """Adds `commit` and `apply` spans to every sampled call, and links the calls of one entry."""

    def __init__(self, tracer: Tracer, *, engine: TracedEngine, **options: Any) -> None:
        super().__init__(engine=engine, **options)
        self._tracer = tracer
        self._timings = engine.timings

    async def submit(self, commands: Sequence[CommandEnvelope], **options: Any) -> ProposalResult:
        if not self._tracer.is_recording:
            return await super().submit(commands, **options)
        with self._traced_commit() as started_ns:
            result = await super().submit(commands, **options)
        return self._record_entry(started_ns, result)

    def commit(
        self, commands: Sequence[CommandEnvelope], waker: Waker, **options: Any
    ) -> Steps[ProposalResult]:
        if not self._tracer.is_recording:
            return (yield from super().commit(commands, waker, **options))
        with self._traced_commit() as started_ns:
            result = yield from super().commit(commands, waker, **options)
        return self._record_entry(started_ns, result)

    @contextmanager
    def _traced_commit(self) -> Iterator[int]:
        """Yield the start time, and record the span if the block fails."""
        started_ns = time_ns()
        try:
            yield started_ns
        except BaseException as error:
            self._tracer.record("raftalloc.commit", started_ns, time_ns(), {}, error=error)
            raise

    async def _propose(self, data: bytes) -> AppliedEntry:
        proposed_ns = time_ns()
        applied = await super()._propose(data)
        if timing := self._timings.get(applied.index):
            timing.proposed_ns = proposed_ns
        return applied

    def _record_entry(self, started_ns: int, result: ProposalResult) -> ProposalResult:
        timing = self._timings.get(result.index)
        if timing is None:
            return result
        attributes: dict[str, str | int] = {
            "raftalloc.log.index": result.index,
            "raftalloc.entry.commands": timing.commands,
        }
        commit = self._tracer.record(
            "raftalloc.commit",
            started_ns,
            timing.committed_ns,
            attributes,
            links=[timing.first_commit] if timing.first_commit else [],
            events=[("proposed", timing.proposed_ns)],
        )
        timing.first_commit = timing.first_commit or commit
        if len(result.outcomes) == 1:
            outcome = result.outcomes[0]
            attributes["raftalloc.outcome"] = _OUTCOMES[outcome.status]
            if outcome.rejection is not None:
                attributes["raftalloc.rejection.code"] = outcome.rejection.code
        self._tracer.record("raftalloc.apply", timing.committed_ns, timing.applied_ns, attributes)
        return result
