"""The hot paths of a grant and its release, without network or disk. Used by `guard`."""

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.writes import WriteBatcher
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.timers import loop_time
from raftalloc.client.stubs.allocator import AllocatorService
from raftalloc.core.codec.entries import decode_entry, encode_entry, encode_events
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import BEST_FIT, CommandEnvelope, Entry, OpenSession, Origin
from raftalloc.core.query.allocation_columns import Grants
from raftalloc.server.convert import batch_request
from raftalloc.server.convert.batch_response import build_response
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.service.fsm.engine import affected_ids_by_outcome
from raftalloc.service.leader.proposer import ProposalResult
from tools.bench.core.kernel import BATCH, build_state
from tools.bench.core.scale import Load
from tools.bench.support.harness import release, request
from tools.bench.support.job import CPU, MEMORY

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.client.rpc.transport import Transport
    from raftalloc.core.machine import ApplyResult

CALLERS: Final = 64
SINGLE_ENTRIES: Final = 10
_NODES: Final = 1_000
_PRINCIPAL: Final = "bench"


def prepare() -> dict[str, Callable[[], int]]:
    """Return the paths. Each returns the number of allocations that it made and released."""
    assert KERNEL.load(), "numba is not installed: run scripts/install"
    many, single, transport = (
        Load(*build_state(_NODES)),
        Load(*build_state(_NODES)),
        _StateTransport(),
    )

    def batch() -> int:
        many.round()
        return BATCH

    def alone() -> int:
        for _ in range(SINGLE_ENTRIES):
            single.round(1)
        return SINGLE_ENTRIES

    return {
        "64 callers, end to end": lambda: asyncio.run(_calls(transport)),
        "batch of 1000": batch,
        "single entry": alone,
    }


async def _calls(transport: _StateTransport) -> int:
    """Allocate and release through the Python client."""
    caller = Caller(
        Router(["here"], lambda _: cast("Transport", transport), loop_time),
        timeout=60,
        attempt_timeout=60,
    )
    batcher = WriteBatcher(caller)
    service = AllocatorService(caller, batcher)

    async def one(row: int) -> None:
        response = await service.allocate(
            request(row, CPU[row % len(CPU)], MEMORY[row % len(MEMORY)])
        )
        await service.release(release(response.granted.allocations[0]))

    await asyncio.gather(*map(one, range(CALLERS)))
    await batcher.close()
    return CALLERS


class _StateTransport:
    """A transport to an in-process state machine."""

    def __init__(self) -> None:
        self._state, _ = build_state(_NODES)
        self._forms = RequestCache(BEST_FIT)

    async def unary(
        self, _method: str, message: Any, _response_class: type[Any], **_options: Any
    ) -> tuple[Any, dict[str, str]]:
        """Serve `OpenSession` and `Apply`."""
        if isinstance(message, allocator_pb2.OpenSessionRequest):
            _, applied = self._apply([CommandEnvelope(OpenSession(), Origin(_PRINCIPAL))])
            session = applied.outcomes[0].subject
            return allocator_pb2.OpenSessionResponse(session=session), {}
        rows = batch_request.parse(message, _PRINCIPAL, self._forms, lambda _: None)
        entry, applied = self._apply(rows.envelopes)
        index, state = self._state.index, self._state
        granted = Grants.capture(state, affected_ids_by_outcome(entry.envelopes, applied.outcomes))
        response = ProposalResult(applied.outcomes, index, entry.at_ms, granted)
        return build_response(state, rows, response), {}

    def _apply(self, envelopes: Sequence[CommandEnvelope]) -> tuple[Entry, ApplyResult]:
        index = self._state.index + 1
        entry = decode_entry(encode_entry(Entry(index, _PRINCIPAL, envelopes)))
        applied = apply(self._state, entry, index)
        encode_events(applied.events)
        return entry, applied
