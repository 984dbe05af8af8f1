"""Writes are applied once when their idempotency session expires or is nearly full."""

import asyncio
from typing import TYPE_CHECKING, Any, cast

import pytest

from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import Forbidden, InvalidRequest, OutcomeUnknown
from tests.client.batching.support import (
    APPLY,
    BatchingTransport,
    RecordingTransport,
    gather_outcomes,
    with_batching,
)
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from pathlib import Path

    from google.protobuf.message import Message

    from raftalloc.client.rpc.sessions import SessionPool
    from raftalloc.client.rpc.transport import Transport
    from tests.conftest import Run


def expire_session(sessions: SessionPool) -> None:
    """Give the client a session that the cluster does not know."""
    known = next(iter(sessions._sessions.values()))
    known.session = 4_711
    sessions._sessions = {4_711: known}


@pytest.mark.parametrize(
    ("invalid", "error"),
    [({"resources": {"cpu": -1}}, InvalidRequest), ({"non_preemptible": True}, Forbidden)],
)
@pytest.mark.usefixtures("small_batches")
def test_expired_session_is_replaced_even_if_a_row_is_rejected(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, invalid: Any, error: type[Exception]
):
    monkeypatch.setenv("RAFTALLOC_ROLES_NON_PREEMPTIBLE", "alice")

    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            recorder, batcher = await with_batching(transport)
            expire_session(cast("BatchingTransport", batcher).batcher._caller.sessions)
            good, rejected = await gather_outcomes(
                call_rpc(batcher, "Allocator/Allocate", allocate_request()),
                call_rpc(batcher, "Allocator/Allocate", allocate_request(**invalid)),
            )
            assert recorder.names == ["Apply", "OpenSession", "Apply"]
            assert good.HasField("granted")
            assert isinstance(rejected, error)

    run(scenario())


@pytest.mark.slow
def test_retried_batch_stays_within_the_session_window(tmp_path: Path, run: Run):
    """The second batch loses its response, and is retried after later batches were applied."""

    class DelayingTransport(RecordingTransport):
        async def unary(self, method: str, request: Message, response: Any, **options: Any) -> Any:
            self.sent.append((method.rpartition("/")[2], request))
            number = self.names.count("Apply") if method == APPLY else 0
            await {1: second, 3: others}.get(number, at_once).wait()
            results = await self._inner.unary(method, request, response, **options)
            if number == 2:
                second.set()
                raise OutcomeUnknown("the answer is lost")
            if number == 6:
                others.set()
            return results

    at_once, second, others = asyncio.Event(), asyncio.Event(), asyncio.Event()
    at_once.set()

    async def scenario() -> None:
        async with embedded_transport(tmp_path) as transport:
            await register(transport, cpu=10**9)
            router = Router(["a:1", "b:2"], lambda _: cast("Transport", recorder), loop_time)
            recorder = DelayingTransport(transport)
            caller = Caller(router, timeout=WAIT_TIMEOUT_S, attempt_timeout=WAIT_TIMEOUT_S)
            caller.sessions.release(await caller.sessions.acquire(1))
            batcher = cast("Transport", BatchingTransport(caller))
            responses = await asyncio.gather(
                *(call_rpc(batcher, "Allocator/Allocate", allocate_request()) for _ in range(5000))
            )
            assert all(response.HasField("granted") for response in responses)

    run(scenario())
