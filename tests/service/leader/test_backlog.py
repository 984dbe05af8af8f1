"""Shedding and priority order in the leader's queue."""

import asyncio

import pytest

from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    CommandEnvelope,
    OpenSession,
    Origin,
    Release,
    Renew,
    Resize,
    Tick,
)
from raftalloc.core.model.throttling.throttle import SettlePermit
from raftalloc.errors import Overloaded
from raftalloc.service.leader.backlog import (
    ESSENTIAL,
    FIFO_INTERVAL,
    Backlog,
    Proposal,
    rank_commands,
    should_shed,
)
from tests.service.leader.stalled_proposer import enqueue, finish, stalled
from tests.service.support.fakes import cpu_request, node, run_ready_tasks

RENEW, RELEASE = Renew(1, 1, "a"), Release(1, 1, "a")


@pytest.mark.parametrize("encode", [tuple, CommandColumns.from_envelopes])
@pytest.mark.parametrize(
    ("commands", "rank", "lane"),
    [
        ([cpu_request(priority=LOW)], LOW, LOW),
        ([cpu_request(priority=LOW), cpu_request()], MEDIUM, MEDIUM),
        ([Resize(1, 1, "a", ())], MEDIUM, MEDIUM),
        ([RELEASE, cpu_request(priority=LOW)], CRITICAL, HIGH),
        ([RELEASE, cpu_request(priority=CRITICAL)], CRITICAL, CRITICAL),
        (
            [RENEW, RELEASE, SettlePermit("p", "id"), Tick(), OpenSession(), node()],
            ESSENTIAL,
            ESSENTIAL,
        ),
    ],
)
def test_commands_get_the_expected_rank_and_lane(encode, commands, rank, lane):
    assert rank_commands(encode([CommandEnvelope(each) for each in commands])) == (rank, lane)


def test_an_empty_queue_admits_a_low_batch_up_to_the_whole_limit():
    assert not should_shed(25, count=100, pending=0, limit=100)
    assert should_shed(25, count=100, pending=1, limit=100)


def test_low_is_shed_first_and_renewals_last(run):
    async def scenario():
        shed, admitted, backlogs = [], [], []
        replica = await stalled(queue_commands=8, on_shed=shed.append)
        for command in [
            *(cpu_request(priority=each) for each in (LOW, MEDIUM, HIGH, CRITICAL)),
            RENEW,
        ]:
            while not (task := await enqueue(replica, command)).done():
                admitted.append(task)
            assert isinstance(task.exception(), Overloaded)
            backlogs.append(len(admitted))
        assert shed == ["LOW", "MEDIUM", "HIGH", "CRITICAL", "ESSENTIAL"]
        assert backlogs == [2, 4, 6, 8, 16]
        await finish(replica, admitted)
        assert len(replica.requesting_agents()) == 8

    run(scenario())


@pytest.mark.parametrize(("waited", "delay"), [(0, 0.25), (0.5, 0.5), (60, 1)])
def test_slowness_lengthens_the_retry_delay_but_sheds_nothing(run, waited, delay):
    async def scenario():
        replica, low = await stalled(queue_commands=12), cpu_request(priority=LOW)
        tasks = [await enqueue(replica, low) for _ in range(2)]
        await replica.clock.advance(waited)
        tasks.append(await enqueue(replica, low))
        assert (await enqueue(replica, low)).exception().retry_after == delay
        await finish(replica, tasks)

    run(scenario())


@pytest.mark.parametrize(
    ("limits", "stream", "order"),
    [
        ({"batch_commands": 1}, "", "acb"),
        ({"batch_bytes": 1}, "", "acb"),
        ({"batch_commands": 1}, "s", "abc"),
        ({"batch_bytes": 1}, "s", "abc"),
        ({}, "", "abc"),
    ],
)
def test_critical_overtakes_except_within_a_stream_or_entry(run, limits, stream, order):
    async def scenario():
        replica = await stalled(**limits)
        commands = (
            cpu_request("a"),
            cpu_request("b", priority=LOW),
            cpu_request("c", priority=CRITICAL),
        )
        await finish(replica, [await enqueue(replica, each, stream) for each in commands])
        assert "".join(replica.requesting_agents()) == order

    run(scenario())


def test_small_urgent_calls_join_the_next_entry_despite_bulk_releases(run):
    async def scenario():
        bulk = CommandColumns.from_envelopes([CommandEnvelope(RELEASE)] * 1_000)
        assert rank_commands(bulk) == (ESSENTIAL, HIGH)
        backlog = Backlog()
        for _ in range(FIFO_INTERVAL):
            for commands in (bulk, bulk, [CommandEnvelope(RENEW)]):
                backlog.add(Proposal(commands, asyncio.Future(), rank_commands(commands)[1], "", 0))
            entry = backlog.take(1_000, 1_000) + backlog.take_urgent(1_000)
            assert ESSENTIAL in [proposal.lane for proposal in entry]

    run(scenario())


def test_admitted_low_work_does_not_starve(run):
    async def scenario():
        replica = await stalled(batch_commands=1)
        commands = (
            cpu_request(),
            cpu_request("low", priority=LOW),
            *[cpu_request(priority=CRITICAL)] * 20,
        )
        await finish(replica, [await enqueue(replica, each) for each in commands])
        assert 1 < replica.requesting_agents().index("low") <= FIFO_INTERVAL

    run(scenario())


def test_a_backlog_of_releases_sheds_no_small_urgent_call(run):
    async def scenario():
        replica = await stalled(queue_commands=500)
        releases = CommandColumns.from_envelopes([CommandEnvelope(RELEASE)] * 500)
        tasks = [asyncio.create_task(replica.proposer.submit(releases)) for _ in range(2)]
        await run_ready_tasks()
        for commands in (releases, [CommandEnvelope(cpu_request(priority=HIGH))]):
            with pytest.raises(Overloaded):
                await replica.proposer.submit(commands)
        tasks += [await enqueue(replica, each) for each in (cpu_request(priority=CRITICAL), RENEW)]
        await finish(replica, tasks)
        assert all(task.result().index for task in tasks)

    run(scenario())


@pytest.mark.parametrize("encode", [tuple, CommandColumns.from_envelopes])
def test_full_backlog_sheds_only_the_principal_that_filled_it(run, encode):
    async def scenario():
        replica = await stalled(queue_commands=100)
        tasks = []
        for principal, count in (("cron", 50), ("cron", 1), ("steady", 1)):
            commands = encode([CommandEnvelope(cpu_request(), Origin(principal))] * count)
            tasks.append(asyncio.create_task(replica.proposer.submit(commands)))
            await run_ready_tasks()
        assert isinstance(tasks.pop(1).exception(), Overloaded)
        await finish(replica, tasks)

    run(scenario())


def test_batches_that_wait_to_be_parsed_count_against_later_ones(run):
    async def scenario():
        replica = await stalled(queue_commands=4_000)
        shed_early = replica.proposer.shed_early
        shed_early(lambda: LOW, 1_000, "local", ahead=999)
        with pytest.raises(Overloaded, match="LOW"):
            shed_early(lambda: LOW, 1_000, "local", ahead=1_000)
        shed_early(lambda: CRITICAL, 1, "local", ahead=10_000)
        await finish(replica, [])

    run(scenario())


@pytest.mark.parametrize(
    ("command", "stream", "is_shed"),
    [(cpu_request(), "", True), (cpu_request(), "stream", False), (Tick(), "", False)],
)
def test_only_unproposed_new_work_outside_a_stream_is_shed_for_its_delay(
    run, command, stream, is_shed
):
    async def submit(replica, command, stream=""):
        call = replica.proposer.submit([CommandEnvelope(command)], stream=stream, shed_at=0.1)
        task = asyncio.create_task(call)
        await run_ready_tasks()
        return task

    async def scenario():
        replica = await stalled()
        in_flight = await submit(replica, cpu_request())
        waiting = await submit(replica, command, stream)
        await replica.clock.advance(0.11)
        await finish(replica, [in_flight, asyncio.wait([waiting])])
        assert isinstance(waiting.exception(), Overloaded) == is_shed
        assert len(replica.applied) == (3 if is_shed else 4)

    run(scenario())
