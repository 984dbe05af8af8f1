"""Any time in which the leader cannot serve extends leases, waits and heartbeat timeouts."""

import asyncio
import contextlib
from unittest import mock

import pytest

from raftalloc.core import work
from raftalloc.core.model.commands import CommandEnvelope, Renew, Tick
from raftalloc.core.model.events import LOST, READY
from raftalloc.core.model.rules import PREVIOUS_RULES, RULES
from raftalloc.errors import NoLeader
from raftalloc.service.fsm.gate import WORK_BUDGET
from tests.service.leader.ticking_replica import TickingReplica
from tests.service.support.fakes import cpu_request, node, run_ready_tasks

LEASE_S = 4
STEP_S = 0.1


@contextlib.asynccontextmanager
async def leader(**options):
    replica = await TickingReplica(**options).open()
    try:
        await replica.submit(node(cpu=2))
        yield replica
    finally:
        await replica.close()


async def lease(replica, **options):
    options = {"lease_ttl_ms": LEASE_S * 1000, **options}
    return (await replica.submit(cpu_request(**options))).outcomes[0]


async def serve(replica, seconds):
    await replica.clock.advance(seconds, step=STEP_S)


async def pause_process(replica, seconds):
    await replica.clock.advance(seconds, step=seconds)


async def hang_disk(replica, seconds):
    replica.consensus.gate.clear()
    write = asyncio.create_task(replica.submit(Tick()))
    await run_ready_tasks()
    await serve(replica, seconds)
    replica.consensus.gate.set()
    await write


async def run_long_step(replica, seconds):
    step = replica.engine.gate.call(work.spend, 2 * WORK_BUDGET)
    replica.clock.now += seconds
    replica.clock.wall += round(seconds * 1000)
    await step


async def starve(replica, seconds):
    await replica.clock.advance(seconds, step=1)


async def fail_to_transfer(replica, seconds):
    with mock.patch.multiple(
        replica.consensus, is_transferring=True, propose=mock.AsyncMock(side_effect=NoLeader)
    ):
        await serve(replica, seconds)


every_stall = pytest.mark.parametrize(
    "stall", [pause_process, hang_disk, run_long_step, starve, fail_to_transfer]
)


def extensions(replica):
    return sum(commands.count("TakeLead") for commands in replica.commands) - 1


def is_live(replica, grant):
    return replica.engine.state.allocations.row(grant.subject) >= 0


@every_stall
@pytest.mark.parametrize("rules", [PREVIOUS_RULES, max(RULES)])
def test_lease_survives_a_stall_and_expires_if_abandoned(run, stall, rules):
    async def scenario():
        async with leader(newest_rules=rules) as replica:
            renewed = await lease(replica)
            abandoned = await lease(replica)
            await stall(replica, 2 * LEASE_S)
            renewal = await replica.submit(Renew(renewed.subject, renewed.token, "a1"))
            assert renewal.outcomes[0].rejection is None
            assert is_live(replica, abandoned)
            await serve(replica, LEASE_S)
            assert not is_live(replica, abandoned)

    run(scenario())


@every_stall
def test_waiter_survives_a_stall(run, stall):
    async def scenario():
        async with leader() as replica:
            await lease(replica, cpu=2, lease_ttl_ms=0)
            waiter = await lease(replica, wait_ms=600_000, renews_wait=True)
            await stall(replica, 2 * LEASE_S)
            await serve(replica, 1)
            assert waiter.subject in replica.engine.state.queue.requests

    run(scenario())


@pytest.mark.parametrize("stall", [pause_process, hang_disk, run_long_step])
def test_heartbeat_timeout_counts_only_served_time(run, stall):
    async def scenario():
        async with leader() as replica:
            await replica.submit(node("n2", static=False))
            await stall(replica, 10)
            await serve(replica, 0.5)
            assert replica.node_state("n2") == READY
            await serve(replica, 1)
            assert replica.node_state("n2") == LOST

    run(scenario())


def test_durations_and_wait_deadlines_keep_their_times(run):
    async def scenario():
        async with leader() as replica:
            await lease(replica, cpu=1, lease_ttl_ms=0)
            timed = await lease(replica, duration_ms=6_000)
            waiter = await lease(replica, cpu=2, wait_ms=6_000, renews_wait=True)
            await pause_process(replica, 8)
            await serve(replica, STEP_S)
            assert not is_live(replica, timed)
            assert waiter.subject not in replica.engine.state.queue.requests

    run(scenario())


def test_lease_survives_two_pauses_with_no_renewal_between(run):
    async def scenario():
        async with leader() as replica:
            grant = await lease(replica)
            await pause_process(replica, 25)
            await pause_process(replica, 25)
            await serve(replica, 1)
            assert is_live(replica, grant)

    run(scenario())


@pytest.mark.parametrize("stall_s", [0.5, 1.5, 5])
def test_abandoned_lease_expires_although_the_leader_keeps_stalling(run, stall_s):
    async def scenario():
        async with leader() as replica:
            grant = await lease(replica)
            for _ in range(8 * LEASE_S):
                await pause_process(replica, stall_s)
            assert not is_live(replica, grant)

    run(scenario())


def test_short_stall_extends_only_a_lease_that_would_expire(run):
    async def scenario():
        async with leader() as replica:
            grant = await lease(replica)
            await pause_process(replica, 1.5)
            await serve(replica, 1)
            assert extensions(replica) == 0
            await serve(replica, 2)
            assert is_live(replica, grant)
            assert extensions(replica) == 1

    run(scenario())


def test_short_stall_is_forgotten_once_holders_have_had_time_to_renew(run):
    async def scenario():
        async with leader() as replica:
            await pause_process(replica, 1.5)
            await serve(replica, 11)
            grant = await lease(replica)
            await serve(replica, LEASE_S + 2 * STEP_S)
            assert not is_live(replica, grant)
            assert extensions(replica) == 0

    run(scenario())


def test_stall_and_clock_step_at_once_end_no_lease(run):
    async def scenario():
        async with leader() as replica:
            grant = await lease(replica)
            replica.clock.wall += 60_000
            await pause_process(replica, 25)
            await serve(replica, 1)
            assert replica.engine.now_ms > replica.clock.wall - 2_000
            assert is_live(replica, grant)

    run(scenario())


def test_leader_publishes_no_time_until_its_stall_is_compensated(run):
    async def scenario():
        async with leader() as replica:
            term = replica.consensus.term
            replica.consensus.gate.clear()
            await pause_process(replica, 25)
            await serve(replica, STEP_S)
            assert replica.cluster_clock.published_ms(term) == 0
            replica.consensus.gate.set()
            await serve(replica, STEP_S)
            assert replica.cluster_clock.published_ms(term) == replica.cluster_clock.now_ms()

    run(scenario())


def test_leader_publishes_no_time_while_it_saves_a_lease_from_a_short_stall(run):
    async def scenario():
        async with leader() as replica:
            await lease(replica, lease_ttl_ms=1_000)
            replica.consensus.gate.clear()
            await pause_process(replica, 1.5)
            published = set()
            for _ in range(5):
                await serve(replica, STEP_S)
                published.add(replica.cluster_clock.published_ms(replica.consensus.term))
            replica.consensus.gate.set()
            assert published == {0}

    run(scenario())


def test_leader_publishes_time_again_after_a_short_stall_that_needs_no_extension(run):
    async def scenario():
        async with leader() as replica:
            await pause_process(replica, 1.5)
            await serve(replica, 1)
            clock = replica.cluster_clock
            assert clock.published_ms(replica.consensus.term) == clock.now_ms()

    run(scenario())


def test_calls_that_share_the_extension_get_their_own_outcomes(run):
    async def scenario():
        async with leader() as replica:
            replica.clock.now += 25
            replica.clock.wall += 25_000
            calls = [
                replica.proposer.submit([CommandEnvelope(cpu_request(cpu=cpu))]) for cpu in (1, 3)
            ]
            fitting, too_large = await asyncio.gather(*calls)
            assert replica.commands[-1] == ["TakeLead", "Allocate", "Allocate"]
            assert fitting.outcomes[0].rejection is None
            assert len(fitting.granted[0]) == 1
            assert too_large.outcomes[0].rejection is not None

    run(scenario())
