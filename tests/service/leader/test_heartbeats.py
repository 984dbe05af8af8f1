"""Load reports from heartbeats are damped, so that few of them reach the log."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.core.model.commands import RegisterNode
from raftalloc.core.query import views
from raftalloc.service.leader import heartbeats
from tests.service.leader.ticking_replica import TickingReplica
from tests.service.support.fakes import node

if TYPE_CHECKING:
    import pytest

    from tests.conftest import Run


def measured(replica: TickingReplica, node_id: str = "n") -> dict[str, int]:
    found = views.node(replica.engine.state, node_id)
    assert found is not None
    return dict(found.measured)


def count_report_entries(replica: TickingReplica) -> int:
    """Count the entries that contain load reports."""
    return sum("MeasureNode" in names for names in replica.commands)


async def send_heartbeats(replica: TickingReplica, seconds: float, **shares: int) -> None:
    """Send three heartbeats a second for node `n`."""
    for _ in range(round(seconds * 3)):
        assert replica.ticker.heartbeat(["n"], {"n": shares}) == []
        await replica.clock.advance(1 / 3, step=1 / 3)


def test_first_report_is_rounded_and_logged_at_once(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        replica.ticker.heartbeat(["n"], {"n": {"cpu": 326}})
        await replica.clock.advance(0.1)
        assert measured(replica) == {"cpu": 350}
        await replica.close()

    run(scenario())


def test_small_change_is_not_logged(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        await send_heartbeats(replica, 1, cpu=300)
        for _ in range(10):
            await send_heartbeats(replica, 5, cpu=250)
            await send_heartbeats(replica, 5, cpu=350)
        assert count_report_entries(replica) == 1
        await send_heartbeats(replica, 1, cpu=351)
        assert count_report_entries(replica) == 2
        assert measured(replica) == {"cpu": 350}
        await replica.close()

    run(scenario())


def test_node_is_logged_at_most_once_in_thirty_seconds(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        for _ in range(100):
            await send_heartbeats(replica, 1, cpu=0)
            await send_heartbeats(replica, 1, cpu=1000)
        assert 5 <= count_report_entries(replica) <= 1 + 200 // 30
        await replica.close()

    run(scenario())


def test_reports_of_all_nodes_are_logged_in_bounded_entries(
    run: Run, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(heartbeats, "REPORTS_MAX", 2)

    async def scenario() -> None:
        replica = await TickingReplica().open()
        names = [f"n{position}" for position in range(5)]
        await replica.submit(*(node(name, static=False) for name in names))
        for second in range(28):
            replica.ticker.heartbeat(names, {name: {"cpu": 500 + second} for name in names})
            await replica.clock.advance(1, step=0.5)
        entries = [n.count("MeasureNode") for n in replica.commands if "MeasureNode" in n]
        assert entries == [2, 2, 1]
        assert all(measured(replica, name) == {"cpu": 500} for name in names[:2])
        await replica.close()

    run(scenario())


@pytest.mark.slow
def test_steady_load_is_refreshed_and_expires_when_the_node_goes_silent(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=True))
        await send_heartbeats(replica, 299, cpu=500)
        assert count_report_entries(replica) == 1
        await send_heartbeats(replica, 12, cpu=500)
        assert count_report_entries(replica) == 2
        await replica.clock.advance(580, step=1)
        assert measured(replica) == {"cpu": 500}
        await replica.clock.advance(30, step=1)
        assert measured(replica) == {}
        await replica.close()

    run(scenario())


def test_kind_that_is_no_longer_reported_is_dropped(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        capacity = (("cpu", 4_000), ("memory", 1_024))
        await replica.submit(RegisterNode("n", provider=False, capacity=capacity))
        await send_heartbeats(replica, 1, cpu=500, memory=700)
        assert measured(replica) == {"cpu": 500, "memory": 700}
        await send_heartbeats(replica, 31, cpu=500)
        assert measured(replica) == {"cpu": 500}
        await send_heartbeats(replica, 31)
        assert measured(replica) == {}
        await replica.close()

    run(scenario())


def test_new_leader_continues_from_the_logged_reports(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        await replica.submit(node("n", static=False))
        await send_heartbeats(replica, 1, cpu=500)
        replica.consensus.follow("r2")
        await replica.clock.advance(5, step=0.1)
        replica.consensus.lead()
        await replica.clock.advance(1)
        await send_heartbeats(replica, 60, cpu=520)
        assert count_report_entries(replica) == 1
        await replica.close()

    run(scenario())


def test_unknown_kinds_and_nodes_are_ignored(run: Run):
    async def scenario() -> None:
        replica = await TickingReplica().open()
        provider = RegisterNode(node_id="p", provider=True, capacity=(("api_quota", 1000),))
        await replica.submit(node("n", static=False), provider)
        unknown = {"n": {"disk.nvme": 1}, "p": {"cpu": 1}, "nobody": {"cpu": 1}}
        assert replica.ticker.heartbeat(["n", "p", "nobody"], unknown) == ["nobody"]
        await replica.clock.advance(1)
        assert count_report_entries(replica) == 0
        await replica.close()

    run(scenario())
