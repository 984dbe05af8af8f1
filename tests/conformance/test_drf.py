"""Weighted dominant resource fairness compared with the paper and with Mesos.

Ghodsi et al., "Dominant Resource Fairness" (NSDI'11): the example of sections 1 and 4, the properties of
section 3, and the alternatives rejected in section 5 (asset fairness and competitive equilibrium from equal
incomes).

Mesos, src/tests/sorter_tests.cpp (DRFSorter). Mesos breaks ties by name; raftalloc breaks them by arrival.
"""

from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.fairshare import drf
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from raftalloc.core.query import views
from tests.core.support.commands import allocate, node, not_none
from tests.core.support.harness import Harness
from tests.marks import campaign, slow_after_first
from tools.support.choices import SeededRandom

FAIR = commands.SetQueue(order=commands.FAIR_SHARE, ageing_ms=0)


def set_weight(name: str, weight: int) -> commands.SetQuota:
    return commands.SetQuota(name, "", (), weight)


@pytest.fixture
def harness() -> Harness:
    return Harness(oracle=True)


def start_order(
    harness: Harness, capacity: dict[str, int], tasks: dict[str, dict[str, int]], count: int = 50
) -> list[str]:
    """Return agent types in task start order after a whole node becomes free."""
    harness.submit_at(1000, FAIR, node("n1", **capacity), allocate("x", **capacity))
    for name, demand in tasks.items():
        harness.submit_at(1001, allocate(name, count=count, wait_ms=90_000, **demand))
    harness.submit_at(1002, commands.Release(1, 1, "x"))
    return [grant.agent_type for grant in harness.last_events(Granted)]


def test_drf_paper_example(harness):
    order = start_order(
        harness,
        {"cpu": 9000, "memory": 18 * 1024},
        {"b": {"cpu": 3000, "memory": 1024}, "a": {"cpu": 1000, "memory": 4096}},
    )
    assert order == ["b", "a", "a", "b", "a"]
    assert dict(not_none(views.quota(harness.state, "a")).used) == {
        "cpu": 3000,
        "memory": 12 * 1024,
    }
    assert dict(not_none(views.quota(harness.state, "b")).used) == {"cpu": 6000, "memory": 2 * 1024}
    for name in ("a", "b"):
        assert Fraction(*drf.quota_share(harness.state, name)) == Fraction(2, 3)


def test_drf_gives_at_least_an_equal_split(harness):
    """Asset fairness gives A 2.52 and B 2.16 tasks; half of the fleet would hold 2.25 and 1.5 of them."""
    order = start_order(
        harness,
        {"cpu": 9000, "memory": 18 * 1024},
        {"b": {"cpu": 3000, "memory": 1024}, "a": {"cpu": 1000, "memory": 4096}},
    )
    assert (order.count("a"), order.count("b")) == (3, 2)


def test_drf_equalizes_dominant_shares(harness):
    """The equilibrium exhausts both resources with 45/11 and 18/11 tasks, leaving A's share far above B's."""
    a, b = Fraction(45, 11), Fraction(18, 11)
    assert a + 3 * b == 9
    assert 4 * a + b == 18
    assert 4 * a / 18 == Fraction(10, 11)
    assert 3 * b / 9 == Fraction(6, 11)
    start_order(
        harness,
        {"cpu": 9000, "memory": 18 * 1024},
        {"b": {"cpu": 3000, "memory": 1024}, "a": {"cpu": 1000, "memory": 4096}},
    )
    shares = [Fraction(*drf.quota_share(harness.state, name)) for name in ("a", "b")]
    assert shares[0] == shares[1]


class Sorter:
    """Order clients by their share of 100 CPU and 100 memory, as the Mesos sorter does."""

    def __init__(self, harness: Harness) -> None:
        self.harness = harness
        self.held: dict[str, int] = {}
        harness.submit_at(1000, FAIR, node("n1", cpu=100_000, memory=100 * 1024))

    def hold(self, name: str, cpus: int, memory: int, weight: int = 0) -> None:
        self.release(name)
        if weight:
            self.harness.submit_at(1001, set_weight(name, weight * 1000))
        request = allocate(name, cpu=cpus * 1000, memory=memory * 1024)
        self.held[name] = self.harness.submit_at(1001, request).subject

    def release(self, name: str) -> None:
        if name in self.held:
            found = not_none(views.allocation(self.harness.state, self.held.pop(name)))
            self.harness.submit_at(1002, commands.Release(found.allocation_id, found.token, name))

    def sorted(self) -> list[str]:
        requesters = [(name, drf.ANY_KIND) for name in self.held]
        ranks = drf.dense_ranks(self.harness.state, requesters)
        return [name for _, name in sorted(zip(ranks, self.held, strict=True))]


def test_mesos_sorts_by_dominant_share(harness):
    sorter = Sorter(harness)
    sorter.hold("a", 5, 5)
    sorter.hold("b", 6, 6)
    assert sorter.sorted() == ["a", "b"]
    sorter.hold("c", 1, 1)
    sorter.hold("d", 3, 1)
    assert sorter.sorted() == ["c", "d", "a", "b"]
    sorter.release("a")
    sorter.hold("b", 2, 2)
    assert sorter.sorted() == ["c", "b", "d"]


def test_mesos_sorts_by_weighted_share(harness):
    sorter = Sorter(harness)
    sorter.hold("a", 5, 5)
    sorter.hold("b", 6, 6, weight=2)
    sorter.hold("c", 4, 4)
    sorter.hold("d", 10, 20, weight=10)
    assert sorter.sorted() == ["d", "b", "c", "a"]


@pytest.mark.parametrize("backfill", [commands.GREEDY, commands.CONSERVATIVE])
@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=6, long=20))))
def test_drf_fairness_on_random_instances(seed, backfill):
    """Check the paper's properties for small tasks, with a tolerance of one task."""
    rng, harness = SeededRandom(seed), Harness(replicas=None)
    capacity = {"cpu": 40_000, "memory": 40 * 1024}
    tasks = {
        name: {"cpu": rng.choice((500, 1000, 2000)), "memory": rng.choice((512, 1024, 2048))}
        for name in ("a", "b", "c")
    }
    harness.submit_at(1000, commands.SetQueue(backfill=backfill))
    order = start_order(harness, capacity, tasks)
    counts = {name: order.count(name) for name in tasks}
    most = {
        name: max(Fraction(amount, capacity[kind]) for kind, amount in task.items())
        for name, task in tasks.items()
    }
    left = {
        kind: total - sum(counts[name] * tasks[name][kind] for name in tasks)
        for kind, total in capacity.items()
    }
    unsatisfied = {name: count for name, count in counts.items() if count < 50}
    fitting = {name for name in tasks if all(left[kind] >= tasks[name][kind] for kind in left)}
    state = harness.state
    holders = {state.queue.requests[each].queued.agent_type for each in state.planned_starts.by_id}
    is_rest_held = backfill != commands.GREEDY and bool(holders - fitting)
    for name in unsatisfied:
        # Pareto efficiency: no further task fits, unless the rest is held for a larger one ahead of it.
        assert name not in fitting or is_rest_held
        # Sharing incentive: at least a third of the fleet, within one task.
        assert (counts[name] + 1) * most[name] >= Fraction(1, len(tasks)) - max(most.values())
        # Envy-freeness: no other user's bundle would fit more tasks, within one task each.
        for other in tasks:
            bundle = {kind: counts[other] * amount for kind, amount in tasks[other].items()}
            instead = min(bundle[kind] // amount for kind, amount in tasks[name].items())
            bound = max(most.values()) / most[name] + 1
            assert instead <= counts[name] + bound, (name, other, counts, tasks)


Task = dict[str, int]
amounts = st.sampled_from((250, 500, 1000, 2000))
tasks_of = st.fixed_dictionaries({"cpu": amounts, "memory": amounts})


def counts_of(tasks: dict[str, Task]) -> dict[str, int]:
    """Count started tasks by type, with 40,000 units of each resource and saturating demand."""
    granted = start_order(
        Harness(replicas=None), {"cpu": 40_000, "memory": 40_000}, tasks, count=200
    )
    return {name: granted.count(name) for name in tasks}


@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(tasks_of, tasks_of, tasks_of, tasks_of)
def test_drf_misreporting_demand_gains_nothing(actual, reported, other, third):
    """Check strategy-proofness, with a tolerance of one task per user."""
    honest = counts_of({"a": actual, "b": other, "c": third})["a"]
    held = counts_of({"a": reported, "b": other, "c": third})["a"]
    useful = min(held * reported[kind] // actual[kind] for kind in actual)
    largest = max(max(task.values()) for task in (actual, reported, other, third))
    assert useful <= honest + 1 + -(-largest // max(actual.values()))
