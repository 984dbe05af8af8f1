"""The leader holds the reply to a queued request until its grant, if the caller asks for that."""

import asyncio

import pytest

from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.api.ranks import CRITICAL
from raftalloc.api.v1 import access_pb2, allocator_pb2
from raftalloc.client.handles.access import issue_token
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.errors import InvalidRequest
from raftalloc.server.rpc import Call
from raftalloc.server.servicers import short_waits
from raftalloc.server.transport import admission
from tests.server.auth.support import HOUR_MS, open_harness, request
from tools.support.waiting import until

FOREVER = 3_600
DAY_MS = 24 * HOUR_MS
WHOLE_NODE = {"cpu": 8_000, "lease_ttl_ms": DAY_MS, "wait_ms": DAY_MS, "renews_wait": True}


class FullNode:
    """A replica that proposes nothing by itself, and whose only node is taken."""

    def __init__(self, harness):
        self.replica = harness.replica._replica
        self.dispatcher = self.replica.dispatcher
        self.harness = harness
        self.holder = None

    def start(self, method, message, metadata=(), timeout=FOREVER):
        rpc = self.dispatcher.rpcs[f"/raftalloc.api.v1.Allocator/{method}"]
        call = Call(metadata=dict(metadata), timeout_seconds=timeout)

        async def send():
            data = await self.dispatcher.unary(rpc, message.SerializeToString(), call)
            return rpc.response_type.FromString(data)

        return asyncio.create_task(send())

    def allocate(self, reply_wait=HOUR_MS, timeout=FOREVER, **fields):
        metadata = {} if reply_wait is None else {REPLY_WAIT: str(reply_wait)}
        return self.start("Allocate", request("a", **WHOLE_NODE | fields), metadata, timeout)

    def release(self, response=None):
        (allocation,) = (response or self.holder).granted.allocations
        return self.start("Release", build_release_request(allocation))

    def cancel(self, request_id):
        message = allocator_pb2.CancelRequest(request_id=request_id, agent_id="a-agent")
        return self.start("Cancel", message)

    @property
    def pending_ids(self):
        return list(self.replica._proposer._engine.state.queue.requests)


@pytest.fixture
def on_full_node(run, monkeypatch):
    """Run a scenario in which only the request's own limits can end a hold or a delay."""
    monkeypatch.setattr(short_waits, "REPLY_WAIT_MS_MAX", HOUR_MS)
    monkeypatch.setattr(short_waits, "JOIN_DELAY_SECONDS", FOREVER)

    async def main(scenario):
        async with open_harness() as harness:
            await harness.add_node("box")
            node = FullNode(harness)
            node.dispatcher._interceptor._call_seconds_max = FOREVER
            await node.replica._ticker.close()
            node.holder = await node.allocate()
            await scenario(node)

    return lambda scenario: run(main(scenario))


def test_reply_brings_the_grant_and_the_time_waited(on_full_node):
    async def scenario(node):
        waiter = node.allocate()
        await until(lambda: node.pending_ids)
        released = await node.release()
        response = await waiter
        assert response.granted.allocations[0].index == released.index
        assert response.index == released.index
        assert response.waited_ms > 0
        assert node.holder.waited_ms == 0

    on_full_node(scenario)


@pytest.mark.parametrize(
    "options",
    [
        {"reply_wait": None},
        {"reply_wait": 0},
        {"reply_wait": 10},
        {"lease_ttl_ms": 100},
        {"wait_ms": 20},
        {"renews_wait": False},
        {"count": 2},
        {"idempotency": {"key": "once"}},
        pytest.param({"timeout": 4}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_caller_learns_in_time_that_its_request_is_queued(on_full_node, options):
    async def scenario(node):
        response = await node.allocate(**options)
        assert response.queued.position == 1
        assert response.queued.why.holders.agents

    on_full_node(scenario)


def test_retry_after_a_cancelled_hold_names_the_same_request(on_full_node):
    async def scenario(node):
        opened = await node.start("OpenSession", allocator_pb2.OpenSessionRequest())
        idempotency = {"session": opened.session, "sequence": 1}
        first = node.allocate(idempotency=idempotency)
        await until(lambda: node.pending_ids)
        first.cancel()
        retry = await node.allocate(reply_wait=None, idempotency=idempotency)
        assert [retry.queued.request_id] == node.pending_ids

    on_full_node(scenario)


def test_withdrawal_ends_the_hold_and_keeps_the_reason(on_full_node):
    async def scenario(node):
        waiter = node.allocate()
        await until(lambda: node.pending_ids)
        await node.cancel(*node.pending_ids)
        assert (await waiter).queued.why.code == "NO_CAPACITY"

    on_full_node(scenario)


def test_revoked_token_does_not_learn_of_its_grant(on_full_node):
    async def scenario(node):
        admin = node.harness.admin
        await node.harness.bind("alice", "agent")
        token = await issue_token(admin, "alice", HOUR_MS)
        metadata = {REPLY_WAIT: str(HOUR_MS), "authorization": f"Bearer {token.secret}"}
        waiter = node.start("Allocate", request("a", **WHOLE_NODE), metadata)
        await until(lambda: node.pending_ids)
        await admin.access.revoke_token(access_pb2.RevokeTokenRequest(token_id=token.id))
        await node.release()
        assert (await waiter).WhichOneof("outcome") == "queued"

    on_full_node(scenario)


def test_shutdown_ends_the_hold_without_an_error(on_full_node):
    async def scenario(node):
        waiter = node.allocate()
        await until(lambda: node.dispatcher.long_polls._held_replies)
        node.dispatcher.close()
        assert (await waiter).queued.position == 1

    on_full_node(scenario)


def test_limit_on_long_polls_prevents_the_hold(on_full_node):
    async def scenario(node):
        node.dispatcher.long_polls._limit = 0
        assert (await node.allocate()).queued.position == 1

    on_full_node(scenario)


@pytest.mark.parametrize("priority", [0, CRITICAL])
def test_held_reply_is_no_load(on_full_node, monkeypatch, priority):
    monkeypatch.setattr(admission, "ACTIVE_MAX", 1)
    monkeypatch.setattr(admission, "BURST_WINDOWS", 1)
    monkeypatch.setattr(admission, "EXTRA_CALL_SECONDS", FOREVER)

    async def scenario(node):
        open_calls = node.dispatcher._interceptor._calls
        waiter = node.allocate(priority=priority)
        await until(lambda: node.pending_ids and open_calls.total == 0)
        assert not node.dispatcher._intake._open_critical
        await node.release()
        assert (await waiter).granted.allocations
        assert open_calls.total == 0

    on_full_node(scenario)


def test_request_behind_an_equal_one_shares_the_entry_of_a_release(on_full_node):
    async def scenario(node):
        first = node.allocate()
        await until(lambda: node.pending_ids)
        second = node.allocate()
        await until(lambda: node.replica._proposer._deferred)
        released = await node.release()
        await first
        await node.cancel(*node.pending_ids)
        assert (await second).index == released.index

    on_full_node(scenario)


@pytest.mark.parametrize(
    "fields", [{"cpu": 1_000}, {"duration_ms": 1_000}, {"reply_wait": None}], ids=str
)
def test_other_requests_are_proposed_at_once(on_full_node, fields):
    async def scenario(node):
        await node.allocate(reply_wait=None)
        second = node.allocate(**fields)
        await until(lambda: len(node.pending_ids) == 2)
        assert not node.replica._proposer._deferred
        second.cancel()

    on_full_node(scenario)


def test_delay_ends_when_the_entry_in_flight_empties_the_queue(on_full_node, monkeypatch):
    async def scenario(node):
        proposer = node.replica._proposer
        propose = proposer._propose
        waiters = []

        async def propose_after_an_arrival(data):
            if not waiters:
                waiters.append(node.allocate(cpu=1_000))
                await until(lambda: proposer._deferred)
            return await propose(data)

        await node.allocate(reply_wait=None, cpu=1_000)
        monkeypatch.setattr(proposer, "_propose", propose_after_an_arrival)
        await node.release()
        assert (await waiters[0]).granted.allocations

    on_full_node(scenario)


@pytest.mark.parametrize("text", ["", "-1", "0.5", "soon", "²", "9" * 5_000], ids=lambda t: t[:5])
def test_malformed_wait_is_refused(on_full_node, text):
    async def scenario(node):
        with pytest.raises(InvalidRequest) as caught:
            await node.allocate(reply_wait=text)
        assert caught.value.field == REPLY_WAIT
        assert not node.pending_ids

    on_full_node(scenario)
