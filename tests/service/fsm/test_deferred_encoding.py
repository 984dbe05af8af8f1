"""Events are encoded after the reply, and readers still see every acknowledged write."""

from contextlib import ExitStack

import pytest

from raftalloc.core.codec import entries
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.commands import Release
from raftalloc.errors import ReplicaFailed
from raftalloc.service.fsm import engine
from raftalloc.service.reads.history import HistoryQueries
from tests.service.leader.urgent import urgent_call
from tests.service.support.fakes import Replica, cpu_request, entry_of, node


def test_the_reply_precedes_encoding_and_the_block_follows_by_itself(run):
    async def scenario():
        replica, observed = await Replica().open(), []
        replica.engine.observe_later(observed.append)
        applied = replica.engine.apply(3, entry_of(node()))
        assert (observed, replica.engine.stored_index, replica.engine.backlog) == ([], 0, 1)
        await replica.clock.advance(engine.ENCODE_DELAY_SECONDS)
        assert (observed, replica.engine.stored_index) == ([applied], 3)
        await replica.close()

    run(scenario())


def test_a_history_read_sees_a_write_without_waiting_for_the_timer(run):
    async def scenario():
        replica = await Replica().open()
        result = await replica.submit(node(), cpu_request("a"))
        queries = HistoryQueries(engine=replica.engine, store=replica.engine.history)
        assert await queries.block_at(result.index) is not None
        assert replica.clock.now == 0
        await replica.close()

    run(scenario())


def test_later_entries_do_not_change_the_blocks_of_earlier_ones(run):
    KERNEL.load()

    async def stored_blocks(is_deferred):
        replica = await Replica().open()
        commands = [node()]
        for index in range(3, 9):
            applied = replica.engine.apply(index, entry_of(*commands))
            commands = [
                Release(each.subject, each.token, command.agent_id)
                for command, each in zip(commands, applied.outcomes, strict=True)
                if each.token
            ]
            commands += [cpu_request(f"a{index}-{number}") for number in range(10)]
            if not is_deferred:
                replica.engine.encode_applied()
        assert replica.engine.stored_index == 0
        await replica.close()
        return await replica.store.read(0, 10)

    deferred = run(stored_blocks(True))
    assert len(deferred) == 6
    assert deferred == run(stored_blocks(False))


def test_unencoded_events_are_bounded(run, monkeypatch):
    monkeypatch.setattr(engine, "UNENCODED_EVENTS_MAX", 0)

    async def scenario():
        replica, observed = await Replica().open(), []
        replica.engine.observe_later(observed.append)
        assert [replica.engine.apply(3, entry_of(node()))] == observed
        await replica.close()

    run(scenario())


def test_an_encoding_error_stops_the_replica_and_names_the_entry(run, monkeypatch):
    async def scenario():
        replica = await Replica().open()
        replica.engine.apply(3, entry_of(node()))
        monkeypatch.setattr(entries, "encode_events", None)
        await replica.clock.advance(engine.ENCODE_DELAY_SECONDS)
        assert [error.index for error in replica.fatal] == [3]
        assert "PAUSE_AT" not in str(replica.fatal[0]), "the entry may have been acknowledged"
        with pytest.raises(ReplicaFailed):
            await replica.engine.wait_stored(3)
        await replica.close()

    run(scenario())


@pytest.mark.parametrize("call_ends", [True, False])
def test_encoding_a_large_entry_waits_briefly_for_an_urgent_call(run, monkeypatch, call_ends):
    monkeypatch.setattr(engine, "ENCODE_SOON_EVENTS", 1)
    step = engine.ENCODE_SOON_SECONDS

    async def scenario():
        replica = await Replica().open()
        for index in (3, 4):  # Each entry has the full allowance.
            with ExitStack() as urgent:
                urgent.enter_context(urgent_call(replica.proposer.bulk_turns))
                replica.engine.apply(index, entry_of(node(f"n{index}")))
                await replica.clock.advance(step * engine.ENCODE_POSTPONEMENTS_MAX / 2, step=step)
                assert replica.engine.stored_index < index
                if call_ends:
                    urgent.close()
                steps = 2 if call_ends else engine.ENCODE_POSTPONEMENTS_MAX
                await replica.clock.advance(step * steps, step=step)
                assert replica.engine.stored_index == index
        await replica.close()

    run(scenario())
