"""Call deadlines, concurrency limits, metrics and routes."""

import asyncio
import re
from contextlib import ExitStack, aclosing, suppress
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.api.ranks import HIGH, LOW, MEDIUM
from raftalloc.errors import InvalidRequest, Overloaded
from raftalloc.runtime.system import SystemClock, SystemRng
from raftalloc.server.rpc import SERVICES, Call, Route, Rpc, build_rpc_table
from raftalloc.server.transport.interceptors import CallInterceptor
from raftalloc.telemetry.metrics import Metrics

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator


class AnyServicer:
    """A servicer that has every method."""

    def __getattr__(self, name: str) -> object:
        return name


SERVICERS = {service.name: AnyServicer() for service in SERVICES.values()}
RPCS = build_rpc_table(SERVICERS)
RPC = RPCS["/raftalloc.api.v1.Allocator/Allocate"]


class Harness:
    """An interceptor that admits two calls at a time, and its metrics."""

    def __init__(self, call_seconds_max: float = 5.0, calls_max: int = 2) -> None:
        self.metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
        self.interceptor = CallInterceptor(
            metrics=self.metrics,
            clock=SystemClock(),
            rng=SystemRng(),
            calls_max=calls_max,
            call_seconds_max=call_seconds_max,
        )

    def count(self, series: str) -> float:
        pattern = rf"^{re.escape(series)} (\S+)$"
        found = re.search(pattern, self.metrics.render().decode(), re.M)
        return float(found[1]) if found else 0.0

    def responses(self, code: str) -> float:
        return self.count(f'raftalloc_rpcs_total{{code="{code}",method="Allocator/Allocate"}}')


async def succeed() -> str:
    return "done"


async def hang() -> str:
    await asyncio.Event().wait()
    return "never"


def test_surge_is_shed_before_other_principals_and_higher_ranks():
    interceptor = Harness(calls_max=100).interceptor

    def open_calls(principals, rank):
        count = 0
        with suppress(Overloaded):
            for name in principals:
                stack.enter_context(interceptor.track(RPC, Call(sender=name), lambda: rank, 0))
                count += 1
        return count

    with ExitStack() as stack:
        assert open_calls(["cron"] * 200, MEDIUM) == 100
        assert open_calls(["steady"] * 200, MEDIUM) == 24
        assert open_calls(["cron"], HIGH) == 1


def test_forwarded_holds_leave_room_for_low_priority_calls():
    interceptor = Harness(calls_max=100).interceptor
    held = 0
    with ExitStack() as open_holds:
        for _ in range(200):
            call = Call(metadata={REPLY_WAIT: "1500"})
            with ExitStack() as open_call:
                open_call.enter_context(interceptor.track(RPC, call, lambda: MEDIUM, 0))
                interceptor.limit_forwarded_wait(call)
                if call.metadata[REPLY_WAIT] != "0":
                    held += 1
                    open_holds.push(open_call.pop_all())
        assert held > 0
        for _ in range(held):  # Raises `Overloaded` if there is no room.
            open_holds.enter_context(interceptor.track(RPC, Call(), lambda: LOW, 0))


def test_successful_call_is_counted(run):
    async def scenario():
        harness = Harness()
        assert await harness.interceptor.unary(RPC, Call(), succeed) == "done"
        assert harness.responses("OK") == 1
        assert harness.count("raftalloc_rpcs_open") == 0

    run(scenario())


def test_call_that_takes_too_long_is_ended_and_counted(run):
    async def scenario():
        harness = Harness(call_seconds_max=0.02)
        for seconds in (None, 60.0):
            with pytest.raises(TimeoutError):
                await harness.interceptor.unary(RPC, Call(timeout_seconds=seconds), hang)
        assert harness.responses("DEADLINE_EXCEEDED") == 2
        assert harness.count("raftalloc_rpcs_open") == 0

    run(scenario())


def test_shorter_caller_deadline_applies(run):
    async def scenario():
        with pytest.raises(TimeoutError):
            await Harness().interceptor.unary(RPC, Call(timeout_seconds=0.02), hang)

    run(scenario())


def test_calls_above_the_limit_are_shed_before_anything_is_done(run):
    async def scenario():
        harness = Harness()
        open_calls = [
            asyncio.create_task(harness.interceptor.unary(RPC, Call(), hang)) for _ in range(2)
        ]
        await asyncio.sleep(0)
        with pytest.raises(Overloaded, match="limit of 2 concurrent calls"):
            await harness.interceptor.unary(RPC, Call(), succeed)
        for each in open_calls:
            each.cancel()
        await asyncio.gather(*open_calls, return_exceptions=True)
        assert harness.responses("CANCELLED") == 2
        assert await harness.interceptor.unary(RPC, Call(), succeed) == "done"

    run(scenario())


def test_invalid_request_and_internal_error_are_counted(run):
    async def malformed() -> str:
        raise InvalidRequest("count", "is bad")

    async def broken() -> str:
        raise KeyError("a bug")

    async def scenario():
        harness = Harness()
        with pytest.raises(InvalidRequest):
            await harness.interceptor.unary(RPC, Call(), malformed)
        with pytest.raises(KeyError):
            await harness.interceptor.unary(RPC, Call(), broken)
        assert harness.count("raftalloc_invalid_requests_total") == 1
        assert harness.responses("INTERNAL") == 1

    run(scenario())


def test_request_id_comes_from_the_caller_or_is_generated(run):
    async def scenario():
        harness = Harness()
        given = Call(metadata={"raftalloc-request-id": "r7"})
        first, second = Call(), Call()
        for call in (given, first, second):
            await harness.interceptor.unary(RPC, call, succeed)
        assert given.request_id == "r7"
        assert first.request_id
        assert first.request_id != second.request_id
        with pytest.raises(InvalidRequest, match="raftalloc-request-id"):
            await harness.interceptor.unary(
                RPC, Call(metadata={"raftalloc-request-id": "\n"}), succeed
            )

    run(scenario())


def test_stream_counts_while_it_is_open_and_is_closed_with_its_reader(run):
    closed: list[bool] = []

    async def numbers() -> AsyncGenerator[int]:
        try:
            for number in range(10):
                yield number
        finally:
            closed.append(True)

    async def scenario():
        harness = Harness()
        async with aclosing(harness.interceptor.stream(RPC, Call(), numbers())) as stream:
            assert await anext(stream) == 0
            assert harness.count("raftalloc_rpcs_open") == 1
        assert harness.count("raftalloc_rpcs_open") == 0
        assert closed == [True]

    run(scenario())


def by_route(route: Route) -> set[str]:
    return {rpc.name for rpc in RPCS.values() if rpc.route is route}


def test_read_and_local_routes_are_pinned():
    assert by_route(Route.READ) == {
        *(f"Access/{name}" for name in ("CanI", "ListAccess", "WhoAmI")),
        *(f"Analytics/{name}" for name in ("Bottlenecks", "Cost", "Efficiency", "Forecast")),
        *(f"Analytics/{name}" for name in ("GetPrices", "Trends")),
        *(f"Audit/{name}" for name in ("Export", "GetDigest", "Read")),
        "Allocator/Explain",
        "Allocator/Get",
        "Allocator/List",
        "Events/History",
        "Events/Timeline",
        "Fleet/ListNodes",
        "Fleet/ListRestrictions",
        "Pools/GetPool",
        "Pools/ListPools",
        "Quotas/PreviewQuota",
        "Quotas/GetBalance",
        "Quotas/GetQuotaUsage",
        "Quotas/ListQuotas",
        "Throttle/ExplainThrottle",
        "Throttle/GetLimit",
        "Throttle/ListLimits",
        "Queue/GetQueue",
        "Queue/ListQueue",
        "Reservations/Get",
        "Reservations/List",
        "Simulation/WhatIf",
        "Usage/Report",
        "Usage/RollupProgress",
        "Usage/Rollups",
        "Usage/Utilization",
    }
    assert by_route(Route.LOCAL) == {
        "Admin/ReadState",
        "Admin/Snapshot",
        "Admin/Status",
        "Calls/Multiplex",
        "Events/Read",
        "Events/ReadBlocks",
        "Events/Watch",
        "Events/WatchMany",
        "Usage/ExportRollups",
    }


def test_service_without_a_handler_for_each_call_cannot_be_served():
    class Incomplete:
        Watch = WatchMany = Read = ReadBlocks = None

    with pytest.raises(AttributeError, match="History"):
        build_rpc_table({**SERVICERS, "Events": Incomplete()})


def test_rpcs_name_their_messages():
    rpc: Rpc = RPCS["/raftalloc.api.v1.Fleet/Heartbeat"]
    assert rpc.name == "Fleet/Heartbeat"
    assert rpc.request_type.DESCRIPTOR.name == "HeartbeatRequest"
    assert rpc.response_type.DESCRIPTOR.name == "HeartbeatResponse"
