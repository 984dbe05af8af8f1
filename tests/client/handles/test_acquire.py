"""Waiting for a queued request, and cleaning up after cancellation."""

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import allocator_pb2, notices_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.acquire import Acquirer
from raftalloc.client.handles.rollback import Rollbacks
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, Unavailable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.conftest import Run

NO_CAPACITY = types_pb2.Rejection(code="NO_CAPACITY", message="nothing free", numbers={"free": 0})

Reply = notices_pb2.WaitForGrantResponse


def allocation(number: int) -> types_pb2.Allocation:
    return types_pb2.Allocation(id=number, request_id=10, agent_id="a", fencing_token=number)


class FakeCluster:
    """A replica that queues request 10, and answers its long polls with the given replies or errors."""

    def __init__(self, *updates: Reply | RaftallocError, waiting: int = 1) -> None:
        queued = allocator_pb2.Queued(
            request_id=10, waiting_count=waiting, position=1, why=NO_CAPACITY
        )
        self.response = allocator_pb2.AllocateResponse(queued=queued, index=5)
        self.updates = list(updates)
        self.live: list[types_pb2.Allocation] = []
        self.on_cancel: RaftallocError | None = None
        self.calls: list[str] = []
        self.released: list[int] = []
        self.unblocked = asyncio.Event()
        self.unblocked.set()
        self.received = asyncio.Event()
        self.polling = asyncio.Event()

    async def unary(
        self,
        method: str,
        request: Any,
        response_type: type[Any],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Any, dict[str, str | bytes]]:
        name = method.rpartition("/")[2]
        self.calls.append(name)
        return await getattr(self, name)(request), {}

    async def OpenSession(self, request: Any) -> Any:  # noqa: N802 - as the RPC
        return allocator_pb2.OpenSessionResponse(session=1)

    async def Allocate(self, request: Any) -> Any:  # noqa: N802
        self.received.set()
        await self.unblocked.wait()
        return self.response

    async def List(self, request: Any) -> Any:  # noqa: N802
        return allocator_pb2.ListResponse(allocations=self.live)

    async def Get(self, request: Any) -> Any:  # noqa: N802
        raise Rejected("UNKNOWN_ALLOCATION", "never given")

    async def Cancel(self, request: Any) -> Any:  # noqa: N802
        if self.on_cancel is not None:
            raise self.on_cancel
        return allocator_pb2.CancelResponse(index=9, cancelled_count=1)

    async def Release(self, request: Any) -> Any:  # noqa: N802
        self.released.append(request.allocation_id)
        return allocator_pb2.ReleaseResponse()

    async def WaitForGrant(self, request: Any) -> Any:  # noqa: N802
        assert request.request_id == 10
        self.polling.set()
        if not self.updates:
            await asyncio.Event().wait()
        update = self.updates.pop(0)
        if isinstance(update, RaftallocError):
            raise update
        return update

    async def close(self) -> None:
        """Nothing is open."""


def request(wait_ms: int = 5000, count: int = 1) -> allocator_pb2.AllocateRequest:
    return allocator_pb2.AllocateRequest(agent_id="a", wait_ms=wait_ms, count=count)


def build_acquirer(cluster: FakeCluster) -> Acquirer:
    client = Client(transport=cluster)
    return Acquirer(client, Rollbacks(client))


def acquire(run: Run, cluster: FakeCluster, message: allocator_pb2.AllocateRequest) -> Any:
    async def scenario() -> Any:
        return await build_acquirer(cluster).acquire(message)

    return run(scenario())


def test_grant_ends_the_wait_without_a_listing(run: Run) -> None:
    cluster = FakeCluster(Reply(allocations=[allocation(10)]))
    decision = acquire(run, cluster, request())
    assert [each.id for each in decision.allocations] == [10]
    assert decision.refusal is None
    assert cluster.calls == ["OpenSession", "Allocate", "WaitForGrant"]


def test_request_that_stays_pending_is_withdrawn_at_its_timeout(run: Run) -> None:
    cluster = FakeCluster(Reply(pending=True))
    decision = acquire(run, cluster, request(wait_ms=200))
    assert not decision.allocations
    assert cluster.calls[2:5] == ["WaitForGrant", "WaitForGrant", "Cancel"]


def test_withdrawn_request_reports_its_blocker(run: Run) -> None:
    decision = acquire(run, FakeCluster(Reply()), request())
    assert decision.refusal.code == "NO_CAPACITY"
    assert decision.refusal.numbers == {"free": 0}
    assert "from position 1: nothing free" in decision.refusal.message


def test_array_keeps_the_members_granted_before_its_timeout(run: Run) -> None:
    cluster = FakeCluster(waiting=2)
    cluster.response = allocator_pb2.AllocateResponse(
        granted=allocator_pb2.Granted(allocations=[allocation(10)], queued=cluster.response.queued),
        index=5,
    )
    cluster.live = [allocation(10), allocation(11)]
    decision = acquire(run, cluster, request(wait_ms=200, count=3))
    assert "Cancel" in cluster.calls  # The third member was never granted.
    assert [each.id for each in decision.allocations] == [10, 11]
    assert decision.refusal.message.startswith("2 of 3 granted")


def test_grant_that_races_with_the_timeout_is_kept(run: Run) -> None:
    cluster = FakeCluster()
    cluster.on_cancel = Rejected("NOT_WAITING", "nothing waits")
    cluster.live = [allocation(10)]
    assert acquire(run, cluster, request(wait_ms=50)).refusal is None


@pytest.mark.parametrize("fault", [Unavailable("gone"), OutcomeUnknown("broken")])
def test_failed_poll_is_repeated(
    run: Run, monkeypatch: pytest.MonkeyPatch, fault: RaftallocError
) -> None:
    monkeypatch.setattr("raftalloc.client.rpc.long_polls.LONG_POLL_BACKOFF_S", 0)
    cluster = FakeCluster(fault, Reply(allocations=[allocation(10)]))
    assert acquire(run, cluster, request()).refusal is None
    assert cluster.calls.count("WaitForGrant") == 2


def test_cancellation_before_the_response_releases_the_grant(run: Run) -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        cluster.response = allocator_pb2.AllocateResponse(
            granted=allocator_pb2.Granted(allocations=[allocation(10), allocation(11)])
        )
        cluster.unblocked.clear()
        task = asyncio.create_task(build_acquirer(cluster).acquire(request()))
        await cluster.received.wait()
        task.cancel()
        await asyncio.sleep(0.01)
        assert not task.done()
        cluster.unblocked.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert cluster.released == [10, 11]

    run(scenario())


def test_withdrawing_the_only_member_needs_no_listing(run: Run) -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        task = asyncio.create_task(build_acquirer(cluster).acquire(request()))
        await cluster.polling.wait()
        task.cancel()
        await asyncio.wait([task])
        assert cluster.calls[-1] == "Cancel"

    run(scenario())


@pytest.mark.parametrize(
    ("count", "on_cancel"),
    [(2, None), (1, Rejected("NOT_WAITING", "it has started"))],
    ids=["partly granted", "just granted"],
)
def test_cancellation_while_queued_withdraws_and_releases(run: Run, count, on_cancel) -> None:
    async def scenario() -> None:
        cluster = FakeCluster(waiting=count)
        cluster.live = [allocation(10)]
        cluster.on_cancel = on_cancel
        task = asyncio.create_task(build_acquirer(cluster).acquire(request(count=count)))
        await cluster.polling.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert cluster.calls.index("Cancel") < cluster.calls.index("Release")
        assert cluster.released == [10]

    run(scenario())


def test_rollback_that_closing_ends_is_logged(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raftalloc.client.handles.rollback.CLEANUP_TIMEOUT_S", 0.05)

    async def scenario() -> None:
        cluster = FakeCluster()
        cluster.unblocked.clear()
        client = Client(transport=cluster)
        rollbacks = Rollbacks(client)
        task = asyncio.create_task(Acquirer(client, rollbacks).acquire(request()))
        await cluster.received.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await rollbacks.close(0)
        assert "could not clean up a request of agent a" in caplog.text

    run(scenario())
