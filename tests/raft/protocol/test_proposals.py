"""Proposals that wait for a tick are batched, and each gets exactly one outcome."""

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded
from raftalloc.raft.protocol import adapter
from tests.raft.support.simulated import SimulatedCluster
from tools.simulation.schedules.replica import B, ScriptedReplica

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run


def test_proposals_since_the_last_tick_share_one_message(scripted_clock: None):
    leader = ScriptedReplica.leader([0, 1])
    leader.connect()
    leader.receive_response(B, 1, 3, success=True)
    outcomes: list[Any] = []
    for entry in (b"x", b"y", b"z"):
        leader.core.applier.propose(entry, lambda *outcome: outcomes.append(outcome))
    leader.tick()
    leader.tick()
    assert [message["entries"] for to, message in leader.sent if to == B] == [
        [(b"\0x", 3, 1), (b"\0y", 4, 1), (b"\0z", 5, 1)]
    ]
    leader.receive_response(B, 1, 6, success=True)
    leader.tick()
    assert outcomes == [(3, None), (4, None), (5, None)]


def test_a_follower_refuses_proposals_instead_of_forwarding_them(scripted_clock: None):
    follower = ScriptedReplica([0, 1])
    follower.receive_append(B, 1, 2, [], commit=2)
    follower.sent.clear()
    errors: list[Any] = []
    follower.core.applier.propose(b"x", lambda _result, error: errors.append(type(error)))
    follower.tick()
    assert errors == [NoLeader]
    assert (follower.journal.last_index, list(follower.sent)) == (2, [])
    assert not follower.core.has_pending_work


def test_a_proposal_that_another_leader_overwrote_has_an_unknown_outcome(scripted_clock: None):
    leader = ScriptedReplica.leader([0, 1])
    errors: list[Any] = []
    leader.core.applier.propose(b"x", lambda _result, error: errors.append(type(error)))
    leader.tick()
    leader.receive_append(B, 2, 2, [2], commit=3)
    leader.tick()
    assert errors == [OutcomeUnknown]


def test_excess_proposals_are_rejected_as_overloaded(
    tmp_path: Path, run_virtual: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adapter, "PROPOSALS_MAX", 2)

    async def scenario() -> list[Any]:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        proposals = [asyncio.ensure_future(leader.propose(b"%d" % number)) for number in range(4)]
        results = await asyncio.gather(*proposals, return_exceptions=True)
        follower = next(each for each in cluster.replicas.values() if each is not leader)
        with pytest.raises(NotLeader):
            await follower.propose(b"there")
        await cluster.converge()
        await cluster.stop()
        return results

    # The first is appended at once, and the others queue for a tick.
    first, second, third, fourth = run_virtual(scenario())
    assert (second[1], third[1]) == (first[1] + 1, first[1] + 2)
    assert isinstance(fourth, Overloaded)


def propose_now(leader) -> asyncio.Task[Any]:
    return asyncio.Task(leader.propose(b"x"), loop=asyncio.get_running_loop(), eager_start=True)


@pytest.mark.parametrize("is_tick_due", [False, True])
def test_an_idle_leader_appends_at_once_unless_a_tick_is_due(
    tmp_path: Path, run_virtual: Run, is_tick_due: bool
) -> None:
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        journal = leader._core.journal
        await asyncio.sleep(2.5)  # The election's writes end.
        leader.driver.tick_now()
        before = journal.last_index
        if is_tick_due:
            leader.driver.schedule_tick()
        proposal = propose_now(leader)
        assert journal.last_index == (before if is_tick_due else before + 1)
        assert (await proposal)[1] == before + 1
        await cluster.stop()

    run_virtual(scenario())


def test_a_deposed_leader_fails_its_proposals_without_waiting_for_upkeep(
    tmp_path: Path, run_virtual: Run
) -> None:
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        proposal = propose_now(leader)
        leader._tick(False)  # The next upkeep is now some time away.
        leader._core.raft.observe_term(leader.term + 1)
        leader._tick(False)
        assert all(future.done() for future in leader._pending)
        with pytest.raises(OutcomeUnknown):
            await proposal
        await cluster.stop()

    run_virtual(scenario())
