"""CRITICAL calls do not wait for a large entry to commit."""

import asyncio

import pytest

from raftalloc.core.codec.entries import decode_entry
from raftalloc.core.model.commands import CRITICAL, HIGH, CommandEnvelope, Tick
from raftalloc.errors import NotLeader, OutcomeUnknown
from raftalloc.service.leader.backlog import URGENT_COMMANDS_MAX
from raftalloc.service.leader.proposer import (
    CRITICAL_BATCH_COMMANDS,
    CRITICAL_MS,
    EXPRESS_ENTRIES_MAX,
)
from tests.service.leader.stalled_proposer import enqueue, finish, stalled
from tests.service.leader.urgent import urgent_call
from tests.service.support.fakes import cpu_request, run_ready_tasks

LARGE = URGENT_COMMANDS_MAX + 1
URGENT = cpu_request("urgent", priority=CRITICAL)


async def submit_many(replica, command, count):
    task = asyncio.create_task(replica.proposer.submit([CommandEnvelope(command)] * count))
    await run_ready_tasks()
    return task


async def with_entry_in_flight(size=LARGE):
    replica = await stalled()
    replica.consensus.proposed.clear()
    return replica, await submit_many(replica, Tick(), size)


def proposed_sizes(replica):
    return [len(decode_entry(data).envelopes) for data in replica.consensus.proposed]


def test_a_critical_call_is_proposed_at_once_and_without_bulk_work(run):
    async def scenario():
        replica, first = await with_entry_in_flight()
        bulk = await submit_many(replica, cpu_request("bulk"), 10)
        urgent = await enqueue(replica, URGENT)
        assert proposed_sizes(replica) == [LARGE, 1]
        await finish(replica, [first, bulk, urgent])
        assert first.result().index < urgent.result().index < bulk.result().index
        assert urgent.result().granted[0][0].agent_id == "urgent"

    run(scenario())


@pytest.mark.parametrize(
    ("in_flight", "command", "stream"),
    [
        (LARGE - 1, URGENT, ""),
        (LARGE, cpu_request(priority=HIGH), ""),
        (LARGE, Tick(), ""),
        (LARGE, URGENT, "stream"),
    ],
)
def test_other_calls_wait_for_the_next_entry(run, in_flight, command, stream):
    async def scenario():
        replica, first = await with_entry_in_flight(in_flight)
        second = await enqueue(replica, command, stream)
        assert proposed_sizes(replica) == [in_flight]
        await finish(replica, [first, second])

    run(scenario())


def test_a_large_critical_batch_waits_for_the_next_entry(run):
    async def scenario():
        replica, first = await with_entry_in_flight()
        second = await submit_many(replica, URGENT, LARGE)
        assert proposed_sizes(replica) == [LARGE]
        await finish(replica, [first, second])

    run(scenario())


def test_calls_beyond_the_express_limit_share_an_entry(run):
    async def scenario():
        replica, first = await with_entry_in_flight()
        tasks = [await enqueue(replica, URGENT) for _ in range(EXPRESS_ENTRIES_MAX + 5)]
        await finish(replica, [first, *tasks])
        assert proposed_sizes(replica) == [LARGE, *[1] * EXPRESS_ENTRIES_MAX, 5]

    run(scenario())


def test_an_express_entry_does_not_expire_leases_after_a_pause(run):
    async def scenario():
        replica = await stalled()
        replica.consensus.gate.set()
        leased = await replica.submit(cpu_request(lease_ttl_ms=1_000))
        replica.consensus.gate.clear()
        first = await submit_many(replica, Tick(), LARGE)
        await replica.clock.advance(2, step=2)
        await finish(replica, [first, await enqueue(replica, URGENT)])
        assert replica.commands[-1] == ["TakeLead", "Allocate"]
        assert replica.engine.state.allocations.row(leased.outcomes[0].subject) >= 0

    run(scenario())


def test_an_express_entry_never_precedes_take_lead(run):
    async def scenario():
        replica, first = await with_entry_in_flight()
        replica.consensus.lead()
        await finish(replica, [first, await enqueue(replica, URGENT)])
        assert replica.commands[-2:] == [["TakeLead"], ["Allocate"]]

    run(scenario())


@pytest.mark.parametrize("error", [NotLeader("r2"), OutcomeUnknown("lost")])
def test_the_proposer_continues_after_an_express_entry_fails(run, error):
    async def scenario():
        replica, first = await with_entry_in_flight()
        urgent = await enqueue(replica, URGENT)
        replica.consensus.fail_with = error
        replica.consensus.gate.set()
        assert await asyncio.gather(first, urgent, return_exceptions=True) == [error, error]
        replica.consensus.fail_with = None
        await finish(replica, [await enqueue(replica, URGENT)])
        assert replica.requesting_agents() == ["urgent"]

    run(scenario())


def test_closing_leaves_the_outcome_of_an_express_entry_unknown(run):
    async def scenario():
        replica, first = await with_entry_in_flight()
        urgent = await enqueue(replica, URGENT)
        await replica.close()
        results = await asyncio.gather(first, urgent, return_exceptions=True)
        assert [type(each) for each in results] == [OutcomeUnknown] * 2

    run(scenario())


def test_batches_that_arrive_together_share_an_entry_that_a_critical_call_overtakes(run):
    async def scenario():
        replica = await stalled()
        replica.consensus.proposed.clear()

        async def submit(command, count):
            if count > 1:
                await replica.proposer.bulk_turns.wait_for_turn(count)
            return await replica.proposer.submit([CommandEnvelope(command)] * count)

        tasks = [asyncio.create_task(submit(Tick(), LARGE)) for _ in range(4)]
        tasks.append(asyncio.create_task(submit(URGENT, 1)))
        await run_ready_tasks()
        await finish(replica, tasks)
        assert proposed_sizes(replica) == [1, 4 * LARGE]

    run(scenario())


@pytest.mark.parametrize(("seconds", "entries"), [(0, 2), (CRITICAL_MS / 1000 + 1, 1)])
def test_entries_are_smaller_for_a_while_after_a_critical_call(run, seconds, entries):
    async def scenario():
        replica, first = await with_entry_in_flight()
        urgent = await enqueue(replica, URGENT)
        await replica.clock.advance(seconds, step=1)
        bulk = [await submit_many(replica, Tick(), CRITICAL_BATCH_COMMANDS) for _ in range(2)]
        await finish(replica, [first, urgent, *bulk])
        assert len({task.result().index for task in bulk}) == entries

    run(scenario())


def test_the_next_large_entry_waits_for_an_express_entry(run):
    async def scenario():
        replica, first = await with_entry_in_flight()
        bulk = await submit_many(replica, Tick(), LARGE)
        with urgent_call(replica.proposer.bulk_turns):
            replica.consensus.gate.set()
            await first
            urgent = await replica.proposer.submit([CommandEnvelope(URGENT)])
            assert proposed_sizes(replica) == [LARGE, 1]
        await finish(replica, [bulk])
        assert urgent.index < bulk.result().index

    run(scenario())
