"""Background lease renewal."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.handles.keepalive import KeepAlive
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, Unavailable
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from tests.conftest import Run

LEASED = types_pb2.Allocation(id=3, agent_id="a", fencing_token=8, lease_ttl_ms=60)


class FakeCluster:
    """Raises each of `faults` once, and then accepts renewals."""

    def __init__(self, *faults: RaftallocError) -> None:
        self.faults = list(faults)
        self.received: list[allocator_pb2.RenewRequest] = []

    async def renew(
        self, request: allocator_pb2.RenewRequest, timeout: float
    ) -> allocator_pb2.RenewResponse:
        self.received.append(request)
        if self.faults:
            raise self.faults.pop(0)
        allocation = types_pb2.Allocation(expires_ms=len(self.received))
        return allocator_pb2.RenewResponse(allocation=allocation)


class Holder:
    """Records the renewal and loss callbacks."""

    def __init__(self) -> None:
        self.renewals: asyncio.Queue[types_pb2.Allocation] = asyncio.Queue()
        self.losses: asyncio.Queue[RaftallocError] = asyncio.Queue()

    def renewed(self, message: types_pb2.Allocation, _sent_at: float) -> None:
        self.renewals.put_nowait(message)

    def lost(self, error: RaftallocError, _expires_at: float) -> None:
        self.losses.put_nowait(error)

    async def until_renewed(self, count: int) -> None:
        for _ in range(count):
            await asyncio.wait_for(self.renewals.get(), WAIT_TIMEOUT_S)


def test_lease_is_renewed_until_stopped(run: Run) -> None:
    async def scenario() -> None:
        cluster, holder = FakeCluster(), Holder()
        keep_alive = KeepAlive(cluster.renew)
        keep_alive.start(LEASED, on_renewal=holder.renewed, on_loss=holder.lost)
        keep_alive.start(LEASED, on_renewal=Holder().renewed, on_loss=holder.lost)
        await holder.until_renewed(3)
        assert cluster.received[0] == allocator_pb2.RenewRequest(
            allocation_id=3, fencing_token=8, agent_id="a"
        )
        keep_alive.stop(3)
        assert not keep_alive.allocation_ids
        count = len(cluster.received)
        await asyncio.sleep(0.08)
        assert len(cluster.received) == count
        assert holder.losses.empty()

    run(scenario())


@pytest.mark.parametrize("fault", [Unavailable("none"), OutcomeUnknown("lost")])
def test_transient_error_does_not_lose_the_lease(run: Run, fault: RaftallocError) -> None:
    async def scenario() -> None:
        cluster, holder = FakeCluster(fault, fault), Holder()
        keep_alive = KeepAlive(cluster.renew)
        keep_alive.start(LEASED, on_renewal=holder.renewed, on_loss=holder.lost)
        await holder.until_renewed(1)
        assert len(cluster.received) == 3
        assert holder.losses.empty()
        await keep_alive.close()

    run(scenario())


def test_handle_that_joins_a_renewal_is_told_of_its_loss_too(run: Run) -> None:
    async def scenario() -> None:
        rejection = Rejected("LEASE_EXPIRED", "too late")
        keep_alive = KeepAlive(FakeCluster(rejection).renew)
        holders = Holder(), Holder()
        for each in holders:
            keep_alive.start(LEASED, on_renewal=each.renewed, on_loss=each.lost)
        for each in holders:
            assert await asyncio.wait_for(each.losses.get(), WAIT_TIMEOUT_S) is rejection

    run(scenario())


def test_rejected_renewal_reports_loss_once(run: Run) -> None:
    async def scenario() -> None:
        rejection = Rejected("LEASE_EXPIRED", "too late")
        cluster, holder = FakeCluster(rejection), Holder()
        keep_alive = KeepAlive(cluster.renew)
        keep_alive.start(LEASED, on_renewal=holder.renewed, on_loss=holder.lost)
        assert await asyncio.wait_for(holder.losses.get(), 5) is rejection
        await asyncio.sleep(0.08)
        assert not keep_alive.allocation_ids
        assert holder.losses.empty()
        assert len(cluster.received) == 1

    run(scenario())


def test_allocation_without_a_lease_is_not_renewed(run: Run) -> None:
    async def scenario() -> None:
        keep_alive = KeepAlive(FakeCluster().renew)
        unleased = types_pb2.Allocation(id=3)
        keep_alive.start(unleased, on_renewal=lambda *_: None, on_loss=lambda *_: None)
        assert not keep_alive.allocation_ids

    run(scenario())
