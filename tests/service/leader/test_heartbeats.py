"""What nodes say of their own use: little of it gets into the log, and that little is bounded."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.model.commands import RegisterNode
from raftalloc.core.query import views
from raftalloc.service.leader import heartbeats
from tests.service.leader.test_ticker import Ticking
from tests.service.support.fakes import node

if TYPE_CHECKING:
    import pytest

    from tests.conftest import Run


def measured(replica: Ticking, node_id: str = "n") -> dict[str, int]:
    found = views.node(replica.engine.state, node_id)
    assert found is not None
    return dict(found.measured)


def told(replica: Ticking) -> int:
    """Entries that brought reports."""
    return sum("MeasureNode" in names for names in replica.commands)


async def beat(replica: Ticking, seconds: float, **shares: int) -> None:
    """Heartbeats of the node `n`, three a second."""
    for _ in range(round(seconds * 3)):
        assert replica.ticker.heartbeat(["n"], {"n": shares}) == []
        await replica.clock.advance(1 / 3, step=1 / 3)


def test_a_first_report_counts_at_once_and_is_rounded(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        await replica.submit(node("n", static=False))
        replica.ticker.heartbeat(["n"], {"n": {"cpu": 326}})
        await replica.clock.advance(0.1)
        assert measured(replica) == {"cpu": 350}
        await replica.close()

    run(story())


def test_what_moves_a_little_is_not_told_again(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        await replica.submit(node("n", static=False))
        await beat(replica, 1, cpu=300)
        for _ in range(10):
            await beat(replica, 5, cpu=250)
            await beat(replica, 5, cpu=350)
        assert told(replica) == 1
        await beat(replica, 1, cpu=351)
        assert told(replica) == 2
        assert measured(replica) == {"cpu": 350}
        await replica.close()

    run(story())


def test_however_a_node_moves_it_is_told_of_at_most_once_in_half_a_minute(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        await replica.submit(node("n", static=False))
        for _ in range(100):
            await beat(replica, 1, cpu=0)
            await beat(replica, 1, cpu=1000)
        assert 5 <= told(replica) <= 1 + 200 // 30
        await replica.close()

    run(story())


def test_all_nodes_together_are_told_of_in_bounded_entries_and_none_is_left_behind(
    run: Run, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(heartbeats, "REPORTS_MAX", 2)

    async def story() -> None:
        replica = await Ticking().open()
        names = [f"n{place}" for place in range(5)]
        await replica.submit(*(node(name, static=False) for name in names))
        for second in range(28):
            replica.ticker.heartbeat(names, {name: {"cpu": 500 + second} for name in names})
            await replica.clock.advance(1, step=0.5)
        entries = [n.count("MeasureNode") for n in replica.commands if "MeasureNode" in n]
        assert entries == [2, 2, 1]
        assert all(measured(replica, name) == {"cpu": 500} for name in names[:2])
        await replica.close()

    run(story())


def test_an_even_use_is_told_again_before_it_fades_and_fades_when_the_node_falls_silent(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        await replica.submit(node("n", static=True))
        await beat(replica, 299, cpu=500)
        assert told(replica) == 1
        await beat(replica, 12, cpu=500)
        assert told(replica) == 2
        await replica.clock.advance(580, step=1)
        assert measured(replica) == {"cpu": 500}
        await replica.clock.advance(30, step=1)
        assert measured(replica) == {}
        await replica.close()

    run(story())


def test_a_kind_that_is_no_longer_told_counts_no_longer(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        capacity = (("cpu", 4_000), ("memory", 1_024))
        await replica.submit(RegisterNode("n", provider=False, capacity=capacity))
        await beat(replica, 1, cpu=500, memory=700)
        assert measured(replica) == {"cpu": 500, "memory": 700}
        await beat(replica, 31, cpu=500)
        assert measured(replica) == {"cpu": 500}
        await beat(replica, 31)
        assert measured(replica) == {}
        await replica.close()

    run(story())


def test_a_new_leader_goes_on_where_the_last_one_was(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        await replica.submit(node("n", static=False))
        await beat(replica, 1, cpu=500)
        replica.consensus.follow("r2")
        await replica.clock.advance(5, step=0.1)
        replica.consensus.lead()
        await replica.clock.advance(1)
        await beat(replica, 60, cpu=520)
        assert told(replica) == 1
        await replica.close()

    run(story())


def test_what_the_node_does_not_have_and_who_is_no_node_is_passed_over(run: Run):
    async def story() -> None:
        replica = await Ticking().open()
        provider = RegisterNode(node_id="p", provider=True, capacity=(("api_quota", 1000),))
        await replica.submit(node("n", static=False), provider)
        unknown = {"n": {"disk.nvme": 1}, "p": {"cpu": 1}, "nobody": {"cpu": 1}}
        assert replica.ticker.heartbeat(["n", "p", "nobody"], unknown) == ["nobody"]
        await replica.clock.advance(1)
        assert told(replica) == 0
        await replica.close()

    run(story())
