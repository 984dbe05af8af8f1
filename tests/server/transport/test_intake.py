"""The intake loop runs the frequent calls of all connections in batches, and each keeps its own outcome."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from raftalloc.api.ranks import CRITICAL, HIGH, LOW
from raftalloc.api.v1 import access_pb2, notices_pb2, throttle_pb2
from raftalloc.api.v1 import allocator_pb2 as pb
from raftalloc.client.handles.access import issue_token
from raftalloc.client.handles.cleanup import build_release_request, build_renew_request
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.errors import Forbidden, InvalidRequest, Overloaded, Rejected, Unauthenticated
from raftalloc.runtime.system import SystemClock
from raftalloc.server.rpc import Call
from raftalloc.server.servicers import writer
from raftalloc.server.servicers.throttle import TOKEN_REQUESTS_MAX
from raftalloc.server.transport import admission, intake
from raftalloc.service.fsm.command_cost import CommandCost
from raftalloc.service.fsm.gate import Gate
from raftalloc.service.leader.proposer import Proposer
from tests.server.auth.support import HOUR_MS, request, run
from tests.server.support.calls import PACKAGE, allocate_request, register
from tools.support.waiting import until

FOREVER = 600


class Started:
    """A call that is started as a multiplexed one is. Awaiting it returns its response or error."""

    def __init__(self, harness, method, message, token="", timeout=FOREVER):
        dispatcher = harness.replica._replica.dispatcher
        self._rpc = dispatcher.rpcs[f"/{PACKAGE}.{method}"]
        self.outcome = asyncio.Future()
        metadata = {"authorization": f"Bearer {token}"} if token else {}
        call = Call(metadata=metadata, timeout_seconds=timeout)
        self.ticket = dispatcher.try_start(self._rpc, message.SerializeToString(), call, self._end)

    def _end(self, data, error):
        self.outcome.set_result(error or self._rpc.response_type.FromString(data))

    def __await__(self):
        return self.outcome.__await__()


def allocate(harness, agent_type="a", *, token="", timeout=FOREVER, **fields):
    return Started(harness, "Allocator/Allocate", request(agent_type, **fields), token, timeout)


async def add_tenant(harness, name):
    await harness.add_quota(name)
    await harness.bind(name, "agent", quota=name)
    return await issue_token(harness.admin, name, HOUR_MS)


def live_count(harness):
    return harness.replica._replica.sample().allocations_live


@pytest.fixture
def _narrow_window(monkeypatch):
    monkeypatch.setattr(admission, "ACTIVE_MAX", 1)
    monkeypatch.setattr(admission, "BURST_WINDOWS", 1)
    monkeypatch.setattr(admission, "EXTRA_CALL_SECONDS", FOREVER)


def test_frequent_methods_are_those_of_holders_and_waiters():
    async def scenario(harness):
        rpcs = harness.replica._replica.dispatcher.rpcs.values()
        long_polls = {rpc.name for rpc in rpcs if rpc.long_poll}
        writes = {f"Allocator/{name}" for name in ("Allocate", "Release", "Renew", "RenewWait")}
        writes |= {"Allocator/OpenSession", "Allocator/CloseSession"}
        expected = {*writes, "Throttle/Draw", *long_polls}
        assert {rpc.name for rpc in rpcs if rpc.is_frequent} == expected

    run(scenario)


def test_calls_of_every_kind_share_an_entry_and_start_no_task():
    async def scenario(harness):
        await harness.add_node("box")
        limit = build_set_rate_limit_request("llm", requests="1000/s")
        await harness.admin.throttle.set_limit(limit)
        leased = {"lease_ttl_ms": HOUR_MS}
        held = [(await allocate(harness, **leased)).granted.allocations[0] for _ in range(2)]
        waiting = await allocate(harness, cpu=8_000, wait_ms=HOUR_MS, renews_wait=True, **leased)
        renewal = pb.RenewWaitRequest(request_id=waiting.queued.request_id, agent_id="a-agent")
        draw = throttle_pb2.DrawRequest(
            caller={"name": "llm", "agent_id": "a"}, holder="h", sequence=1, need={"requests": 1}
        )
        tasks = asyncio.all_tasks()
        calls = [
            allocate(harness),
            Started(harness, "Allocator/Release", build_release_request(held[0])),
            Started(harness, "Allocator/Renew", build_renew_request(held[1])),
            Started(harness, "Allocator/RenewWait", renewal),
            Started(harness, "Throttle/Draw", draw),
        ]
        await asyncio.sleep(0)
        assert asyncio.all_tasks() <= tasks
        assert len({(await call).index for call in calls}) == 1

    run(scenario)


def test_bad_calls_fail_alone_and_tenants_keep_their_own_authority():
    async def scenario(harness):
        await harness.add_node("box")
        red, blue, gone = [await add_tenant(harness, name) for name in ("red", "blue", "gone")]
        await harness.admin.access.revoke_token(access_pb2.RevokeTokenRequest(token_id=gone.id))
        (held,) = (await allocate(harness, "red", token=red.secret)).granted.allocations
        first = allocate(harness, "red", token=red.secret)
        failures = [
            (allocate(harness, "red", token=blue.secret), Forbidden),
            (allocate(harness, "blue", token=blue.secret, priority=CRITICAL), Forbidden),
            (allocate(harness, "gone", token=gone.secret), Unauthenticated),
            (allocate(harness, "blue", token=blue.secret, cpu=-1), InvalidRequest),
            (Started(harness, "Allocator/Release", build_release_request(held), blue.secret), Rejected),
        ]  # fmt: skip
        last = allocate(harness, "blue", token=blue.secret)
        for call, error_type in failures:
            assert isinstance(await call, error_type)
        assert "red" not in (await failures[-1][0]).message.split()
        responses = [await first, await last]
        assert [each.granted.allocations[0].principal for each in responses] == ["red", "blue"]
        assert responses[0].index == responses[1].index

    run(scenario)


@pytest.mark.usefixtures("_narrow_window")
def test_saturated_leader_starts_calls_by_priority():
    async def scenario(harness):
        await harness.add_node("box")
        calls = [allocate(harness, priority=each) for each in (LOW, LOW, HIGH, CRITICAL)]
        under_way, low, high, critical = [(await call).index for call in calls]
        assert under_way == critical < high < low

    run(scenario)


@pytest.mark.usefixtures("_narrow_window")
@pytest.mark.parametrize("iterations", range(2))
def test_cancelled_calls_are_not_proposed_and_free_the_window(iterations):
    async def scenario(harness):
        await harness.add_node("box")
        calls = [allocate(harness) for _ in range(2)]
        for _ in range(iterations):
            await asyncio.sleep(0)
        for call in calls:
            call.ticket.cancel()
        for call in calls:
            assert isinstance(await call, asyncio.CancelledError)
        assert (await allocate(harness)).granted.allocations
        assert live_count(harness) == 1

    run(scenario)


def test_waiting_calls_are_shed_or_expire_without_effect(monkeypatch):
    async def scenario(harness):
        await harness.add_node("box")
        (held,) = (await allocate(harness)).granted.allocations
        monkeypatch.setattr(admission, "ACTIVE_MAX", 0)
        monkeypatch.setattr(admission, "EXTRA_CALL_SECONDS", FOREVER)
        release = Started(harness, "Allocator/Release", build_release_request(held), timeout=0.01)
        assert isinstance(await allocate(harness, timeout=0.01), Overloaded)
        assert isinstance(await release, TimeoutError)
        assert live_count(harness) == 1

    run(scenario)


def test_unproposed_call_is_shed_before_its_deadline_unless_it_was_applied_earlier(monkeypatch):
    propose = Proposer._propose
    is_in_flight, may_commit = asyncio.Event(), asyncio.Event()

    async def hold(proposer, data):
        is_in_flight.set()
        await may_commit.wait()
        return await propose(proposer, data)

    async def scenario(harness):
        await harness.add_node("box")
        await allocate(harness, idempotency={"key": "applied"})
        monkeypatch.setattr(Proposer, "_propose", hold)
        proposed = allocate(harness)
        await is_in_flight.wait()
        monkeypatch.setattr(writer, "PROPOSE_SHARE", 0.01 / FOREVER)
        assert isinstance(await allocate(harness), Overloaded)
        assert (await allocate(harness, idempotency={"key": "applied"})).replayed
        may_commit.set()
        assert (await proposed).HasField("granted")

    run(scenario)


def test_token_requests_are_limited_per_entry():
    async def scenario(harness):
        limit = build_set_rate_limit_request("llm", requests="1000/s")
        await harness.admin.throttle.set_limit(limit)
        fields = {
            "caller": {"name": "llm", "agent_id": "a"},
            "sequence": 1,
            "need": {"requests": 1},
        }
        calls = [
            Started(harness, "Throttle/Draw", throttle_pb2.DrawRequest(holder=f"h{n}", **fields))
            for n in range(TOKEN_REQUESTS_MAX + 5)
        ]
        calls[TOKEN_REQUESTS_MAX].ticket.cancel()
        del calls[TOKEN_REQUESTS_MAX]
        per_entry = Counter([(await call).index for call in calls])
        assert list(per_entry.values()) == [TOKEN_REQUESTS_MAX, 4]

    run(scenario)


def test_waiters_of_one_entry_are_answered_in_one_step(monkeypatch):
    steps, answered_in = [], []
    run_batch = intake.Intake._run_batch

    def record(loop):
        steps.append(loop)
        run_batch(loop)

    async def scenario(harness):
        await harness.add_node("box")
        (held,) = (await allocate(harness, cpu=8_000)).granted.allocations
        queued = [allocate(harness, cpu=100, wait_ms=HOUR_MS) for _ in range(50)]
        ids = [(await call).queued.request_id for call in queued]
        monkeypatch.setattr(intake.Intake, "_run_batch", record)
        monkeypatch.setattr(Started, "_end", lambda _, data, _error: answered_in.append(len(steps)))
        for each in ids:
            poll = notices_pb2.WaitForGrantRequest(request_id=each, wait_ms=HOUR_MS // 2)
            Started(harness, "Notices/WaitForGrant", poll)
        await until(lambda: harness.replica._replica.sample().long_polls == len(ids))
        await harness.admin.allocator.release(build_release_request(held))
        await until(lambda: len(answered_in) == len(ids))
        assert len(set(answered_in)) == 1

    run(scenario)


def test_critical_call_waits_for_only_a_small_batch_of_other_calls():
    async def scenario(harness):
        await harness.add_node("box")
        others = [allocate(harness, cpu=1) for _ in range(3 * intake.HURRIED_BATCH_MAX)]
        critical = await allocate(harness, priority=CRITICAL)
        indexes = [(await call).index for call in others]
        assert critical.index == min(indexes) < max(indexes)

    run(scenario)


def test_critical_request_follows_the_release_that_was_sent_before_it():
    async def scenario(harness):
        await harness.add_node("box")
        (held,) = (await allocate(harness, cpu=8_000)).granted.allocations
        release = Started(harness, "Allocator/Release", build_release_request(held))
        critical = allocate(harness, cpu=8_000, priority=CRITICAL)
        assert (await critical).granted.allocations
        await release

    run(scenario)


def test_flood_of_critical_calls_does_not_hold_up_releases():
    async def scenario(harness):
        await harness.add_node("box")
        count = 3 * intake.HURRIED_BATCH_MAX
        granted = await allocate(harness, cpu=1, count=count)
        flood = [allocate(harness, cpu=1, priority=CRITICAL) for _ in range(count)]
        releases = [
            Started(harness, "Allocator/Release", build_release_request(each))
            for each in granted.granted.allocations
        ]
        assert len({(await call).index for call in flood + releases}) == 1

    run(scenario)


def test_long_polls_are_limited_before_their_first_step(monkeypatch):
    monkeypatch.setattr(intake, "NEW_POLLS_MAX", 2)

    async def scenario(harness):
        poll = notices_pb2.WaitForGrantRequest(request_id=1, wait_ms=1)
        polls = [Started(harness, "Notices/WaitForGrant", poll) for _ in range(3)]
        assert [isinstance(await each, Overloaded) for each in polls] == [False, False, True]

    run(scenario)


def test_admitted_call_keeps_its_whole_deadline(monkeypatch):
    monkeypatch.setattr(admission, "WAIT_SHARE", 1e-6)
    monkeypatch.setattr(admission, "ACTIVE_MAX", 0)
    monkeypatch.setattr(admission, "EXTRA_CALL_SECONDS", FOREVER)

    def outlast_the_wait():
        yield partial(asyncio.sleep, 0.01)
        return "done"

    async def scenario():
        limit = admission.Admission(SystemClock(), CommandCost(), on_shed=print)
        loop = intake.Intake(gate=Gate(), clock=SystemClock(), admission=limit)
        call, outcome = Call(timeout_seconds=FOREVER), asyncio.Future()
        steps = loop.in_turn(outlast_the_wait(), call, LOW)
        ticket = loop.start(steps, call, lambda *each: outcome.set_result(each), is_poll=False)
        limit._admit_next()
        ticket.advance()
        assert await outcome == ("done", None)

    asyncio.run(scenario())


def test_calls_beyond_a_batch_are_left_to_the_next(monkeypatch):
    monkeypatch.setattr(intake, "BATCH_WRITES_MAX", 2)

    async def scenario(harness):
        await harness.add_node("box")
        for call in [allocate(harness) for _ in range(7)]:
            assert (await call).granted.allocations

    run(scenario)


def test_stream_keeps_the_order_of_single_requests_and_batches():
    batch = pb.AllocateRequest(columns=pb.ApplyRequest(forms=[allocate_request()], form=[1]))

    async def requests():
        for _ in range(3):
            yield allocate_request()
            yield batch

    def granted_id(response):
        if response.HasField("columns"):
            ids = [each.allocate.granted.allocations[0].id for each in response.columns.others]
            return (ids or response.columns.allocation_id)[0]
        return response.granted.allocations[0].id

    async def scenario(harness):
        transport = harness.replica.transport
        await register(transport, cpu=1_000_000)
        path = f"/{PACKAGE}.Allocator/AllocateStream"
        responses = transport.duplex(path, requests(), pb.AllocateResponse)
        ids = [granted_id(each) async for each in responses]
        assert ids == sorted(set(ids))

    run(scenario)
