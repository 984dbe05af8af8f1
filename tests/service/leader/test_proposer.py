"""The proposer batches commands into log entries and returns their outcomes."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.core.model.commands import CommandEnvelope, Origin, TakeLead
from raftalloc.core.model.records import GRANTED, REJECTED
from raftalloc.errors import (
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ReplicaFailed,
)
from tests.core.support.replicas import use_kernel
from tests.service.support.fakes import Replica, cpu_request, node, run_ready_tasks

if TYPE_CHECKING:
    from tests.conftest import Run


def test_first_entry_of_a_leader_holds_no_client_command(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node(), cpu_request())
        assert replica.commands == [["TakeLead", "SwitchRules"], ["RegisterNode", "Allocate"]]
        assert replica.proposer.is_active_leader
        await replica.close()

    run(scenario())


def test_outcomes_and_allocations_are_returned_in_command_order(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        result = await replica.proposer.submit(
            [
                CommandEnvelope(node(cpu=2)),
                CommandEnvelope(cpu_request("a")),
                CommandEnvelope(cpu_request("b", cpu=9)),
                CommandEnvelope(cpu_request("c")),
            ]
        )
        assert [item.status for item in result.outcomes][1:] == [GRANTED, REJECTED, GRANTED]
        assert [[a.agent_id for a in item] for item in result.granted] == [[], ["a"], [], ["c"]]
        assert result.index == replica.engine.index
        await replica.close()

    run(scenario())


def test_commands_that_arrive_during_a_commit_share_the_next_entry(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        first = asyncio.create_task(replica.submit(cpu_request("first")))
        await run_ready_tasks()
        others = [
            asyncio.create_task(replica.submit(cpu_request(f"a{number}"))) for number in range(5)
        ]
        await run_ready_tasks()
        assert replica.proposer.pending_commands == 6
        replica.consensus.gate.set()
        await asyncio.gather(first, *others)
        assert replica.commands[2:] == [["Allocate"], ["Allocate"] * 5]
        assert replica.proposer.pending_commands == 0
        await replica.close()

    run(scenario())


def test_concurrent_calls_of_a_session_are_ordered_by_sequence(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        first = asyncio.create_task(replica.submit(cpu_request("first")))
        await run_ready_tasks()
        arrivals = [(7, 3), (0, 0), (9, 2), (7, 1), (9, 1), (7, 2)]
        calls = [
            asyncio.create_task(
                replica.proposer.submit(
                    [CommandEnvelope(cpu_request(f"{s}-{q}"), Origin("someone", s, q))]
                )
            )
            for s, q in arrivals
        ]
        await run_ready_tasks()
        replica.consensus.gate.set()
        _, *results = await asyncio.gather(first, *calls)
        assert replica.requesting_agents()[1:] == ["7-1", "0-0", "9-1", "7-2", "9-2", "7-3"]
        # Each caller gets its own outcome despite the reordering. The session is unknown.
        assert [result.outcomes[0].status for result in results] == [
            GRANTED if not session else REJECTED for session, _ in arrivals
        ]
        await replica.close()

    run(scenario())


def test_entry_respects_the_command_limit_without_splitting_a_call(run: Run):
    async def scenario() -> None:
        replica = await Replica(batch_commands=4).open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        tasks = [asyncio.create_task(replica.submit(cpu_request()))]
        await run_ready_tasks()
        tasks += [
            asyncio.create_task(replica.submit(cpu_request(), cpu_request(), cpu_request()))
            for _ in range(3)
        ]
        await run_ready_tasks()
        replica.consensus.gate.set()
        await asyncio.gather(*tasks)
        assert [len(names) for names in replica.commands[2:]] == [1, 3, 3, 3]
        await replica.close()

    run(scenario())


def test_entry_respects_the_member_limit(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        tasks = [asyncio.create_task(replica.submit(cpu_request()))]
        await run_ready_tasks()
        counts = (1_500, 400, 200, 9_000, 1)
        tasks += [asyncio.create_task(replica.submit(cpu_request(count=count))) for count in counts]
        await run_ready_tasks()
        replica.consensus.gate.set()
        await asyncio.gather(*tasks)
        assert [len(entry) for entry in replica.commands[3:]] == [2, 1, 1, 1]
        await replica.close()

    run(scenario())


def test_entries_grow_after_the_fast_path_was_used(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node(cpu=10_000))
        await replica.submit(cpu_request())  # Creates the agent's quota.
        replica.consensus.gate.clear()
        tasks = [asyncio.create_task(replica.submit(*[cpu_request()] * 8))]
        await run_ready_tasks()
        tasks += [asyncio.create_task(replica.submit(cpu_request(count=1_500))) for _ in range(3)]
        await run_ready_tasks()
        replica.consensus.gate.set()
        await asyncio.gather(*tasks)
        assert [len(entry) for entry in replica.commands[3:]] == [8, 2, 1]
        await replica.close()

    with use_kernel():
        run(scenario())


def test_entry_respects_the_byte_limit(run: Run):
    async def scenario() -> None:
        replica = await Replica(batch_bytes=3_000).open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        tasks = [asyncio.create_task(replica.submit(cpu_request()))]
        await run_ready_tasks()
        tasks += [
            asyncio.create_task(replica.submit(cpu_request(f"{number}" + "x" * 250)))
            for number in range(40)
        ]
        await run_ready_tasks()
        replica.consensus.gate.set()
        await asyncio.gather(*tasks)
        assert all(len(entry) <= 3_000 for entry in replica.consensus.proposed)
        agents = replica.requesting_agents(3)
        assert agents == [f"{number}" + "x" * 250 for number in range(40)]
        await replica.close()

    run(scenario())


def test_call_cancelled_before_batching_is_not_proposed(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        first = asyncio.create_task(replica.submit(cpu_request("first")))
        await run_ready_tasks()
        cancelled = asyncio.create_task(replica.submit(cpu_request("gone")))
        await run_ready_tasks()
        cancelled.cancel()
        await run_ready_tasks()
        assert replica.proposer.pending_commands == 1
        replica.consensus.gate.set()
        await first
        await replica.submit(cpu_request("last"))
        agents = replica.requesting_agents(2)
        assert agents == ["first", "last"]
        await replica.close()

    run(scenario())


def test_a_follower_refuses_at_once_and_names_the_leader(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        replica.consensus.follow("r2")
        with pytest.raises(NotLeader) as raised:
            await replica.submit(cpu_request())
        assert raised.value.leader == "r2"
        replica.consensus.follow("")
        with pytest.raises(NoLeader):
            await replica.submit(cpu_request())
        assert replica.consensus.proposed == []
        await replica.close()

    run(scenario())


def test_full_queue_sheds_new_calls(run: Run):
    async def scenario() -> None:
        replica = await Replica(queue_commands=6).open()
        replica.consensus.gate.clear()
        tasks = [asyncio.create_task(replica.submit(cpu_request())) for _ in range(3)]
        await run_ready_tasks()
        with pytest.raises(Overloaded, match="3 commands are waiting"):
            await replica.submit(cpu_request())
        replica.consensus.gate.set()
        await asyncio.gather(*tasks)
        await replica.submit(cpu_request())
        await replica.close()

    run(scenario())


@pytest.mark.parametrize("count", [0, 5])
def test_empty_or_oversized_call_is_invalid(run: Run, count: int):
    async def scenario() -> None:
        replica = await Replica(batch_commands=4).open()
        with pytest.raises(InvalidRequest, match=f"{count} commands; send 1 to 4"):
            await replica.submit(*[cpu_request()] * count)
        await replica.close()

    run(scenario())


def test_unknown_outcome_reaches_all_callers_and_the_proposer_continues(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        replica.consensus.fail_with = OutcomeUnknown("the leader lost its place")
        results = await asyncio.gather(
            replica.submit(cpu_request()), replica.submit(cpu_request()), return_exceptions=True
        )
        assert [type(item) for item in results] == [OutcomeUnknown, OutcomeUnknown]
        replica.consensus.fail_with = None
        await replica.submit(cpu_request())
        await replica.close()

    run(scenario())


def test_reelected_leader_logs_the_outage(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        now_ms = replica.engine.state.now_ms
        replica.consensus.follow("r2")
        replica.cluster_clock.synchronize(now_ms + 1_000)
        replica.clock.now += 0.4
        replica.consensus.lead()
        assert not replica.proposer.is_active_leader
        await replica.submit(cpu_request())
        take_lead = replica.applied[2].commands[0].command
        assert replica.commands[2] == ["TakeLead"]
        assert isinstance(take_lead, TakeLead)
        assert take_lead.gap_ms == 400
        assert replica.applied[2].at_ms == now_ms + 1_400
        await replica.close()

    run(scenario())


def test_failed_take_lead_is_not_retried_in_a_busy_loop(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        replica.consensus.fail_with = NoLeader("standing back")
        with pytest.raises(NoLeader):
            await replica.submit(cpu_request())
        assert len(replica.consensus.proposed) == 1
        replica.consensus.fail_with = None
        await replica.submit(cpu_request())
        assert replica.commands == [["TakeLead", "SwitchRules"], ["Allocate"]]
        await replica.close()

    run(scenario())


def test_new_entry_cannot_reuse_a_stored_index(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        replica.consensus.apply = lambda index, entry: None
        with pytest.raises(ReplicaFailed):
            await replica.submit(cpu_request())
        assert "behind the event store" in str(replica.fatal[0])
        with pytest.raises(ReplicaFailed):
            await replica.submit(cpu_request())
        await replica.close()

    run(scenario())


def test_close_fails_pending_calls(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        replica.consensus.gate.clear()
        in_flight = asyncio.create_task(replica.submit(cpu_request()))
        await run_ready_tasks()
        waiting = asyncio.create_task(replica.submit(cpu_request()))
        await run_ready_tasks()
        await replica.close()
        results = await asyncio.gather(in_flight, waiting, return_exceptions=True)
        assert [type(item) for item in results] == [OutcomeUnknown, NoLeader]

    run(scenario())
