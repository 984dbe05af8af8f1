"""Retry delays, outages and batching lanes, in virtual time."""

import asyncio
from itertools import count, pairwise

import pytest

from raftalloc.api.ranks import CRITICAL, ESSENTIAL, LOW, rank_write
from raftalloc.api.v1 import allocator_pb2 as pb
from raftalloc.client.batching.columns import ROWS_MAX
from raftalloc.client.batching.writes import CRITICAL_IN_FLIGHT_MAX, WriteBatcher
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.shedding import SHED_ATTEMPT_S_MIN
from raftalloc.client.rpc.status import from_row_failure
from raftalloc.client.rpc.streams import StreamRetry
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import NoLeader, OutcomeUnknown, Overloaded, Unavailable
from tests.service.support.fakes import run_ready_tasks
from tools.simulation.loop import VirtualLoop

SHED = Overloaded("full", retry_after=0.4)
RENEW = pb.RenewRequest(allocation_id=1, fencing_token=1, agent_id="a")


class Cluster:
    """Fails each attempt with `error(seconds elapsed, attempt number)`, unless that is None."""

    def __init__(self, error=lambda *_: None, latency=0):
        self.loop = VirtualLoop()
        self.caller = Caller(
            Router("abc", lambda _: self, loop_time), timeout=10, attempt_timeout=2
        )
        self.requests, self.times = [], []
        self._error, self._latency = error, latency
        self._start, self._sessions = self.loop.now, count(1)

    @property
    def elapsed(self):
        return self.loop.now - self._start

    async def unary(self, method, request, response_type, **_):
        if response_type is pb.OpenSessionResponse:
            return response_type(session=next(self._sessions)), {}
        self.requests.append(request)
        self.times.append(self.elapsed)
        await asyncio.sleep(self._latency)
        if error := self._error(self.elapsed, len(self.requests)):
            raise error
        return response_type(), {}

    def write(self, timeout=None):
        request = pb.AllocateRequest()
        self.loop.run(self.caller.write("m", request, pb.AllocateResponse, timeout=timeout))


def test_the_retry_delay_is_honoured_with_jitter_while_an_attempt_has_time():
    cluster = Cluster(lambda *_: SHED)
    with pytest.raises(Overloaded) as caught:
        cluster.write()
    gaps = [round(later - earlier, 6) for earlier, later in pairwise(cluster.times)]
    factors = [gap / min(0.4 * 2**number, 2) for number, gap in enumerate(gaps[:3])]
    assert 1 <= min(factors) < max(factors) <= 2
    assert min(gaps) >= 0.4
    assert 9.6 <= cluster.elapsed + SHED_ATTEMPT_S_MIN <= 10
    assert caught.value.retry_after == 0.4


def test_a_call_without_time_for_the_retry_delay_fails_at_once():
    cluster = Cluster(lambda *_: Overloaded("full", retry_after=30))
    with pytest.raises(Overloaded):
        cluster.write()
    assert cluster.elapsed == 0


def test_attempts_slow_down_only_in_a_long_outage():
    cluster = Cluster(lambda now, _: Unavailable("refused") if now < 30 else None)
    cluster.write(60)
    gaps = [(earlier, later - earlier) for earlier, later in pairwise(cluster.times)]
    assert max(gap for at, gap in gaps if at < 2) <= 0.25
    assert min(gap for at, gap in gaps if at > 10) >= 0.5


def test_shed_batches_do_not_open_more_sessions_while_they_wait():
    async def send(delay):
        await asyncio.sleep(delay)
        await cluster.caller.write("m", pb.ApplyRequest(form=[1] * 1000), pb.ApplyResponse)

    async def send_all():
        await asyncio.gather(*(send(number / 100) for number in range(20)))

    cluster = Cluster(lambda _, attempt: SHED if attempt <= 20 else None)
    cluster.loop.run(send_all())
    assert [each.session[0] for each in cluster.requests] == [1] * 40


def test_a_stream_honours_the_retry_delay():
    async def fail():
        await StreamRetry(cluster.caller, None).handle_failure("a", SHED)

    cluster = Cluster()
    cluster.loop.run(fail())
    assert 0.4 <= cluster.elapsed <= 0.8


def test_being_shed_does_not_hide_an_earlier_unknown_outcome():
    cluster = Cluster(lambda _, attempt: OutcomeUnknown("lost") if attempt == 1 else SHED)
    with pytest.raises(OutcomeUnknown):
        cluster.write()
    assert {each.idempotency.sequence for each in cluster.requests} == {1}


@pytest.mark.parametrize(("lost", "expected"), [(0, Overloaded), (1, OutcomeUnknown)])
def test_a_shed_row_does_not_hide_an_earlier_unknown_outcome(lost, expected):
    class ShedsSecondRow(Cluster):
        async def unary(self, method, request, response_type, **_):
            response, trailing = await super().unary(method, request, response_type)
            if response_type is pb.ApplyResponse:
                response.others.add(row=1).failure.error = "Overloaded"
            return response, trailing

    cluster = ShedsSecondRow(lambda _, attempt: OutcomeUnknown("lost") if attempt <= lost else None)
    receipts = [Receipt(request=pb.AllocateRequest()) for _ in range(2)]
    batch = pb.ApplyRequest(form=[1, 1])
    response = cluster.loop.run(
        cluster.caller.write("m", batch, pb.ApplyResponse, receipts=receipts)
    )
    assert isinstance(from_row_failure(response.others[0].failure, "a"), expected)
    assert [each.is_unknown for each in receipts] == [False, bool(lost)]


@pytest.mark.parametrize("timeout", [2, 10, 60])
def test_a_call_rides_out_an_outage_shorter_than_its_timeout(timeout):
    cluster = Cluster(lambda now, _: NoLeader(leaderless_for=now) if now < timeout - 0.5 else None)
    cluster.write(timeout)
    assert cluster.elapsed >= timeout - 0.5


@pytest.mark.parametrize("kind", [Unavailable, OutcomeUnknown])
def test_a_call_fails_early_in_a_long_outage(kind):
    def error(_, attempt):
        if attempt == 1:
            return kind("lost")
        return Unavailable("refused") if attempt % 3 else NoLeader(leaderless_for=30)

    cluster = Cluster(error)
    with pytest.raises(kind, match="no quorum"):
        cluster.write()
    assert cluster.elapsed < 2


def test_an_isolated_replica_does_not_fail_a_call_while_the_others_elect():
    cluster = Cluster(
        lambda now, attempt: (
            NoLeader(leaderless_for=now if attempt % 3 else 99) if now < 5 else None
        )
    )
    cluster.write()
    assert cluster.elapsed >= 5


def send_unanswered(*waves, was_shed=False):
    """Submit each wave of calls to a stalled cluster, and return the requests that it receives."""

    async def scenario():
        batcher, calls = WriteBatcher(cluster.caller), []
        if was_shed:
            cluster.caller.record_failure("a", SHED)
        for wave in waves:
            calls += [asyncio.create_task(batcher.write("m", each, None)) for each in wave]
            await run_ready_tasks()
        await batcher.close()
        await asyncio.gather(*calls, return_exceptions=True)

    cluster = Cluster(latency=3_600)
    asyncio.run(scenario())
    return cluster.requests


@pytest.mark.parametrize("backlog", [2, 2 * ROWS_MAX])
@pytest.mark.usefixtures("small_batches")
def test_urgent_calls_bypass_a_low_backlog(backlog):
    low = [pb.AllocateRequest(priority=LOW)] * backlog
    sent = send_unanswered(low, low, low, [pb.AllocateRequest(priority=CRITICAL), RENEW] * 2)
    assert [rank_write(each) for each in sent] == [LOW, LOW, ESSENTIAL, CRITICAL]


def test_a_critical_call_does_not_wait_for_renewals_in_flight():
    critical = [pb.AllocateRequest(priority=CRITICAL)]
    sent = send_unanswered([RENEW], [RENEW], *[critical] * (CRITICAL_IN_FLIGHT_MAX + 1))
    expected = [ESSENTIAL] * 2 + [CRITICAL] * CRITICAL_IN_FLIGHT_MAX
    assert [rank_write(each) for each in sent] == expected


@pytest.mark.usefixtures("small_batches")
def test_lanes_share_a_batch_until_a_call_is_shed():
    calls = [pb.AllocateRequest(priority=LOW), RENEW]
    assert len(send_unanswered(calls)) == 1
    assert [rank_write(each) for each in send_unanswered(calls, was_shed=True)] == [ESSENTIAL, LOW]
