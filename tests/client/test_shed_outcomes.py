"""A call that an overloaded leader never proposed ends as `Overloaded`. Time is virtual."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import allocator_pb2 as pb
from raftalloc.client.batching.writes import WriteBatcher
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import OutcomeUnknown, Overloaded
from raftalloc.server.transport.admission import WAIT_SHARE
from tools.simulation.loop import VirtualLoop

TRANSIT_S = 0.25
"""The time that a request and its response spend in the queues of a saturated replica."""


class SaturatedLeader:
    """Sheds each attempt near its timeout, as admission does, or at once for the first `prompt_s` seconds."""

    def __init__(self, retry_after, prompt_s=0, recovery_s=math.inf):
        self.loop = VirtualLoop()
        self.caller = Caller(Router("a", lambda _: self, loop_time), timeout=10, attempt_timeout=5)
        self._retry_after = retry_after
        self._prompt_until = self.loop.now + prompt_s
        self._recovers_at = self.loop.now + recovery_s

    async def unary(self, _method, _request, response_type, *, timeout, **_):
        if response_type is pb.OpenSessionResponse:
            return response_type(session=1), {}
        if loop_time() >= self._recovers_at:
            return response_type(index=7), {}
        is_prompt = loop_time() < self._prompt_until
        seconds = 0 if is_prompt else WAIT_SHARE * timeout + TRANSIT_S
        await asyncio.sleep(min(seconds, timeout))
        if seconds >= timeout:
            raise OutcomeUnknown("Deadline Exceeded")
        raise Overloaded("saturated", retry_after=self._retry_after)


def allocate(writer, timeout=None):
    return writer.write("m", pb.AllocateRequest(), pb.AllocateResponse, timeout=timeout)


@pytest.mark.parametrize("retry_after", [0.25, 1, 4])
@pytest.mark.parametrize("timeout", [2, 10, 60])
def test_single_call_starts_no_attempt_that_would_time_out(retry_after, timeout):
    leader = SaturatedLeader(retry_after)
    with pytest.raises(Overloaded):
        leader.loop.run(allocate(leader.caller, timeout))


def test_call_that_was_shed_late_is_retried_and_outlasts_a_short_overload():
    leader = SaturatedLeader(retry_after=1, recovery_s=5)
    assert leader.loop.run(allocate(leader.caller)).index == 7


def test_waiting_request_starts_no_round_that_would_time_out():
    async def wait():
        client = SimpleNamespace(_caller=leader.caller, _first_contact=None)
        await WaitDeadline(client, 10_000).retry(lambda seconds: allocate(leader.caller, seconds))

    leader = SaturatedLeader(retry_after=4.5)
    leader.caller.outages.expects_recovery = lambda: True
    with pytest.raises(Overloaded):
        leader.loop.run(wait())


@pytest.mark.parametrize("retry_after", [0.25, 4])
@pytest.mark.parametrize("prompt_s", [0, 60])
def test_batched_calls_with_different_deadlines_are_all_reported_as_shed(retry_after, prompt_s):
    async def call(batcher, delay):
        await asyncio.sleep(delay)
        await allocate(batcher)

    async def call_all():
        batcher = WriteBatcher(leader.caller)
        calls = (call(batcher, number / 4) for number in range(80))
        return await asyncio.gather(*calls, return_exceptions=True)

    leader = SaturatedLeader(retry_after, prompt_s)
    assert {type(error) for error in leader.loop.run(call_all())} == {Overloaded}


@pytest.mark.usefixtures("small_batches")
def test_short_timeout_in_a_shed_batch_does_not_end_the_retries_of_the_others():
    async def timed(call):
        started = loop_time()
        with pytest.raises(Overloaded):
            await call
        return loop_time() - started

    async def call_both():
        batcher = WriteBatcher(leader.caller)
        return await asyncio.gather(timed(allocate(batcher, 0.1)), timed(allocate(batcher)))

    leader = SaturatedLeader(retry_after=0.25, prompt_s=60)
    short_s, long_s = leader.loop.run(call_both())
    assert short_s == 0
    assert long_s > 8
