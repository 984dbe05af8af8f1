"""The commands that the leader proposes by itself, on a fake clock."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.core.model.commands import Drain, RegisterNode
from raftalloc.core.model.events import LOST, READY
from raftalloc.errors import NoLeader, NotLeader
from raftalloc.service.fsm import outage_meter
from tests.service.leader.ticking_replica import TickingReplica
from tests.service.support.fakes import cpu_request, node

if TYPE_CHECKING:
    from tests.conftest import Run


def test_leader_proposes_take_lead_without_a_client_call(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.clock.advance(0.1)
        assert replica.commands == [["TakeLead", "SwitchRules"]]
        assert replica.ticker.is_active_leader
        await replica.close()

    run(scenario())


def test_wake_makes_a_new_leader_act_at_once(run: Run):
    async def scenario() -> None:
        replica = TickingReplica()
        replica.consensus.follow("r2")
        await replica.open()
        await replica.clock.advance(1)
        replica.consensus.lead()
        replica.ticker.wake()
        await replica.clock.advance(0.001, step=0.001)
        assert replica.commands == [["TakeLead", "SwitchRules"]]
        await replica.close()

    run(scenario())


def test_nothing_is_proposed_while_nothing_is_due(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node(), cpu_request())
        before = len(replica.applied)
        await replica.clock.advance(30, step=0.5)
        assert len(replica.applied) == before, "an open-ended allocation needs no ticks"
        await replica.close()

    run(scenario())


def test_a_duration_ends_on_time_by_a_tick(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node(), cpu_request(duration_ms=500))
        granted_ms = replica.engine.state.now_ms
        await replica.clock.advance(0.49)
        assert replica.engine.state.live_count() == 1
        await replica.clock.advance(0.06)
        assert replica.engine.state.live_count() == 0
        assert replica.commands[-1] == ["Tick"]
        assert replica.engine.state.now_ms - granted_ms <= 500 + 40
        await replica.close()

    run(scenario())


@pytest.mark.parametrize("busy_ms", range(10, 130, 20))
def test_a_busy_leader_checks_less_but_meets_a_new_deadline(run: Run, busy_ms: int):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        checks: list[int] = []
        replica.ticker._needs_tick = lambda now_ms: bool(checks.append(now_ms))
        await replica.submit(node())
        for _ in range(0, 400 + busy_ms, 10):
            await replica.submit(node())
            await replica.clock.advance(0.01)
        assert len(checks) <= 12, "a check after each interval would make more than 20"
        await replica.submit(cpu_request(duration_ms=25))
        await replica.clock.advance(0.03, step=0.001)
        assert replica.engine.state.live_count() == 0
        await replica.close()

    run(scenario())


def test_log_time_lags_at_most_a_second_while_leases_exist(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node(), cpu_request(lease_ttl_ms=60_000))
        for _ in range(10):
            await replica.clock.advance(1.1)
            assert replica.cluster_clock.now_ms() - replica.engine.state.now_ms <= 1_030
        assert 9 <= len([names for names in replica.commands if names == ["Tick"]]) <= 11
        await replica.close()

    run(scenario())


def test_a_follower_proposes_nothing(run: Run):
    async def scenario() -> None:
        replica = TickingReplica()
        replica.consensus.follow("r2")
        await replica.open()
        await replica.clock.advance(1)
        assert replica.consensus.proposed == []
        with pytest.raises(NotLeader):
            replica.ticker.heartbeat(["n1"])
        replica.consensus.follow("")
        with pytest.raises(NoLeader):
            replica.ticker.heartbeat(["n1"])
        await replica.close()

    run(scenario())


def test_silent_node_is_marked_lost_once_and_returns_with_a_heartbeat(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("loud", static=False), node("silent", static=False))
        for _ in range(25):
            await replica.clock.advance(0.1)
            assert replica.ticker.heartbeat(["loud"]) == []
        assert replica.node_state("loud") == READY
        assert replica.node_state("silent") == LOST
        assert sum(names.count("MarkLost") for names in replica.commands) == 1
        replica.ticker.heartbeat(["silent"])
        await replica.clock.advance(0.2)
        assert replica.node_state("silent") == READY
        await replica.close()

    run(scenario())


def test_static_nodes_and_providers_are_never_lost(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        provider = RegisterNode(node_id="p", provider=True, capacity=(("api_quota", 1000),))
        await replica.submit(node("n", static=True), provider)
        await replica.clock.advance(5, step=0.1)
        assert replica.node_state("n") == replica.node_state("p") == READY
        assert replica.ticker.heartbeat(["n", "p"]) == []
        await replica.close()

    run(scenario())


def test_heartbeat_reports_unregistered_nodes(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        assert replica.ticker.heartbeat(["x", "n", "y"]) == ["x", "y"]
        await replica.close()

    run(scenario())


def test_a_new_leader_gives_every_node_a_full_timeout(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        await replica.clock.advance(0.9)
        replica.consensus.follow("r2")
        await replica.clock.advance(5, step=0.1)
        replica.consensus.lead()
        await replica.clock.advance(0.9)
        assert replica.node_state("n") == READY
        await replica.clock.advance(0.5)
        assert replica.node_state("n") == LOST
        await replica.close()

    run(scenario())


def test_lost_node_stays_lost_under_a_new_leader_until_its_heartbeat(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        await replica.clock.advance(2)
        assert replica.node_state("n") == LOST
        replica.consensus.follow("r2")
        await replica.clock.advance(0.1)
        replica.consensus.lead()
        await replica.clock.advance(3, step=0.1)
        assert replica.node_state("n") == LOST
        assert sum(names.count("MarkLost") for names in replica.commands) == 1
        replica.ticker.heartbeat(["n"])
        await replica.clock.advance(0.2)
        assert replica.node_state("n") == READY
        await replica.close()

    run(scenario())


def test_removed_nodes_are_forgotten(run: Run):
    from raftalloc.core.model.commands import RemoveNode

    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        await replica.submit(RemoveNode("n"))
        await replica.clock.advance(3, step=0.1)
        assert not any("MarkLost" in names for names in replica.commands)
        assert replica.ticker.heartbeat(["n"]) == ["n"]
        await replica.close()

    run(scenario())


@pytest.mark.slow
def test_blocked_drain_is_retried_with_backoff(run, monkeypatch):
    monkeypatch.setattr(outage_meter, "LATENCY_SECONDS", 60)  # The clock's steps are not stalls.

    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n1"), cpu_request())
        await replica.submit(Drain("n1", moves=True))
        before = len(replica.commands)
        await replica.clock.advance(3_600, step=2)
        tries = len(replica.commands) - before
        assert 9 <= tries <= 12, "30, 60, 120, 240 s, then every 480 s"
        assert replica.engine.state.live_count() == 1
        await replica.submit(node("n2"))
        await replica.clock.advance(481, step=0.5)
        assert replica.engine.state.live_count() == 2, (
            "the migration must start once capacity is free"
        )
        before = len(replica.commands)
        await replica.clock.advance(3_600, step=10)
        assert len(replica.commands) - before == 0, "the retries must then stop"
        await replica.close()

    run(scenario())


@pytest.mark.parametrize("limit", ["batch_commands", "queue_commands"])
def test_node_marks_are_split_to_fit_the_limits(run: Run, limit: str):
    async def scenario() -> None:
        replica = await TickingReplica(**{limit: 2}).open()
        for name in "abcde":
            await replica.submit(node(name, static=False))
        await replica.clock.advance(2)
        assert not replica.fatal
        assert [replica.node_state(name) for name in "abcde"] == [LOST] * 5
        await replica.close()

    run(scenario())
