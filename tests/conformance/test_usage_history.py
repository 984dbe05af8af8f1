"""Fair sharing by historical usage compared with Kueue, KAI Scheduler and Slurm.

Kueue: keps/4136-admission-fair-sharing. KAI Scheduler: docs/time-based-fairshare/README.md.

Slurm: figure 3 of doc/html/classic_fair_share.shtml, and trees constructed for doc/html/fair_tree.shtml, which
has no numeric example. Ties follow that page, although Slurm's code does not.
"""

from typing import Any

import pytest

from raftalloc.core.fairshare import fair_tree
from raftalloc.core.fairshare.entitlement import entitlements
from raftalloc.core.model import commands
from raftalloc.core.model.quotas.calendars import DAILY
from raftalloc.core.model.quotas.quota_spec import QuotaNode
from raftalloc.core.query import views
from raftalloc.core.state.quotas.usage_history import SAMPLE_INTERVAL_MS
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

HOUR = 3_600_000
DAY = 24 * HOUR
FIGURE_3 = {
    ("A", 40): {("B", 30): {("U1", 1): 20}, ("C", 10): {("U2", 1): 25, ("U3", 1): 0}},
    ("D", 60): {("E", 25): {("U4", 1): 25}, ("F", 35): {("U5", 1): 0}},
    ("G", 0): {("U6", 1): 30},
}


def quotas_of(tree: dict[Any, Any], parent: str = "root") -> list[tuple[QuotaNode, int]]:
    """Return the quotas with their intended usage, which is set on the leaves."""
    found = []
    for (name, weight), below in tree.items():
        used = 0 if isinstance(below, dict) else below
        found.append((QuotaNode(name, parent, weight=weight * 1000), used))
        found += quotas_of(below, name) if isinstance(below, dict) else []
    return found


def with_history(tree: dict[Any, Any]) -> Harness:
    """Simulate a day in which each user held its cores for an hour and then released them."""
    harness = Harness()
    definitions = quotas_of(tree)
    harness.submit_at(
        DAY, commands.SetQueue(order=commands.FAIR_TREE, reset=DAILY), node("n1", cpu=1_000_000)
    )
    harness.submit_at(DAY, commands.ApplyQuotas(tuple(quota for quota, _ in definitions)))
    for quota, used in definitions:
        if used:
            harness.submit_at(DAY, allocate(quota.name, cpu=1000 * used, duration_ms=HOUR))
    harness.submit_at(DAY + 2 * HOUR, commands.Tick())
    assert harness.state.live_count() == 0
    return harness


def factors(harness: Harness) -> dict[str, float]:
    return {
        name: factor / 1e6
        for name, factor in fair_tree.fair_tree_factors(harness.state).items()
        if name != "default"
    }


def level(harness: Harness, name: str) -> float:
    """Return a quota's level fairshare, LF = S / U."""
    levels = fair_tree.named_levels(harness.state, harness.state.quotas.row(name))
    over, under = next(share for each, share in levels if each == name)
    return under / over if over else float("inf")


def test_kueue_usage_decays_per_sample():
    harness = Harness(oracle=True)
    harness.submit_at(0, commands.SetQueue(half_life_ms=168 * HOUR), node("n1", cpu=10**9))
    harness.submit_at(0, allocate("a", cpu=10**9))
    history, row = harness.state.quotas.history, harness.state.quotas.row("a")
    factor = 0.0
    for sample in (1, 2, 3):
        factor += 3.43764e-4 * (1 - factor)  # usage <- (1 - A) x usage + A x current
        at_ms = sample * SAMPLE_INTERVAL_MS
        harness.submit_at(at_ms, commands.Tick())
        used = history.scaled_usage(row, {0: 10**9}, at_ms)[0] / history.weight(at_ms)
        assert used / 10**9 == pytest.approx(factor, abs=1e-9)


def test_kueue_new_grant_counts_immediately():
    """The entry penalty of the KEP, A x request."""
    harness = Harness(oracle=True)
    harness.submit_at(
        0,
        commands.SetQueue(order=commands.FAIR_TREE, half_life_ms=168 * HOUR),
        node("n1", cpu=1000),
    )
    harness.submit_at(0, allocate("a", cpu=1000))
    history = harness.state.quotas.history
    used = history.scaled_usage(harness.state.quotas.row("a"), {0: 1000}, history.next_sample_ms())[
        0
    ]
    assert used / history.weight(history.next_sample_ms()) == pytest.approx(
        1000 * 3.43764e-4, rel=1e-6
    )


def test_kai_usage_is_a_time_average():
    harness = Harness(oracle=True)
    harness.submit_at(DAY, commands.SetQueue(reset=DAILY), node("n1", ("a100",) * 10))
    harness.submit_at(DAY, allocate("a", gpu=8000, duration_ms=3 * HOUR))
    harness.submit_at(DAY + 3 * HOUR, commands.Tick())
    harness.submit_at(DAY + 10 * HOUR, commands.Tick())
    history, row, kind = (
        harness.state.quotas.history,
        harness.state.quotas.row("a"),
        harness.state.kinds.column("gpu"),
    )
    used = history.scaled_usage(row, {}, harness.state.now_ms)[kind] / history.weight(
        harness.state.now_ms
    )
    assert used / 10_000 == 0.24


@pytest.mark.parametrize(("factor", "entitled"), [(0, 500), (500, 250), (1000, 0), (2000, 0)])
def test_kai_historical_usage_reduces_entitlement(factor, entitled):
    """KAI's W' = max(0, W + k x (W - U)), where one of two equal queues has used the whole fleet."""
    harness, later = Harness(oracle=True), DAY + 10 * SAMPLE_INTERVAL_MS
    harness.submit_at(DAY, commands.SetQueue(reset=DAILY, past_weight=factor), node("n1", cpu=1000))
    harness.submit_at(DAY, allocate("a", cpu=1000))
    harness.submit_at(later, allocate("b", cpu=1000, wait_ms=HOUR))
    found = entitlements(harness.state)
    assert dict(found["a"])["cpu"] == entitled
    assert dict(found["b"])["cpu"] == 1000 - entitled


def test_slurm_fair_tree():
    harness = with_history(FIGURE_3)
    levels = {name: round(level(harness, name), 4) for name in "ABCDEFG"}
    inf = float("inf")
    assert levels == {"A": 0.8889, "B": 1.6875, "C": 0.45, "D": 2.4, "E": 0.4167, "F": inf, "G": 0}
    expected = {"U5": 1.0, "U4": 0.8333, "U1": 0.6667, "U3": 0.5, "U2": 0.3333, "U6": 0.1667}
    assert factors(harness) == pytest.approx(expected, abs=1e-4)


def test_slurm_fair_tree_orders_the_queue():
    harness = with_history(FIGURE_3)
    at_ms = DAY + 3 * HOUR
    harness.submit_at(at_ms, allocate("x", cpu=1_000_000))
    for number, name in enumerate(("U6", "U2", "U3", "U1", "U4", "U5")):
        harness.submit_at(at_ms + number, allocate(name, cpu=1_000_000, wait_ms=HOUR))
    assert [row.request.agent_id for row in views.queue(harness.state)] == [
        "U5",
        "U4",
        "U1",
        "U3",
        "U2",
        "U6",
    ]


def test_slurm_users_without_usage_rank_first():
    tree = {
        ("A1", 1): {("a1", 1): 0, ("a2", 1): 0},
        ("B1", 1): {("b1", 1): 0, ("b2", 1): 0},
        ("C1", 1): {("c1", 1): 10},
    }
    assert factors(with_history(tree)) == {"a1": 1, "a2": 1, "b1": 1, "b2": 1, "c1": 0.2}


def test_slurm_tied_groups_are_merged():
    tree = {("A1", 1): {("a1", 1): 10, ("a2", 1): 30}, ("B1", 1): {("b1", 1): 20, ("b2", 1): 20}}
    assert factors(with_history(tree)) == {"a1": 1, "b1": 0.75, "b2": 0.75, "a2": 0.25}


def test_slurm_three_tied_groups_are_merged():
    """Slurm's code ranks c1 below a1, although no user has a higher level fairshare than c1."""
    tree = {
        ("A1", 1): {("a1", 1): 10, ("a2", 1): 30},
        ("B1", 1): {("b1", 1): 20, ("b2", 1): 20},
        ("C1", 1): {("c1", 1): 5, ("c2", 1): 35},
    }
    found = factors(with_history(tree))
    assert sorted(found, key=lambda name: -found[name]) == ["c1", "a1", "b1", "b2", "a2", "c2"]
    assert found == pytest.approx(
        {"c1": 1, "a1": 5 / 6, "b1": 4 / 6, "b2": 4 / 6, "a2": 2 / 6, "c2": 1 / 6}, abs=1e-6
    )


def test_user_tied_with_a_group_ranks_with_its_best_member():
    tree = {("A1", 1): {("a1", 1): 10, ("a2", 1): 30}, ("u", 1): 40, ("v", 1): 50}
    assert factors(with_history(tree)) == {"a1": 1, "u": 1, "a2": 0.5, "v": 0.25}


def test_slurm_classic_factor():
    harness = with_history(FIGURE_3)
    expected = {
        "B": 0.3875, "C": 0.3, "E": 0.25, "F": 0.145833,
        "U1": 0.3875, "U2": 0.275, "U3": 0.15, "U4": 0.25, "U5": 0.145833,
    }  # fmt: skip
    used = {
        name: fair_tree.effective_usage(harness.state, harness.state.quotas.row(name))
        for name in expected
    }
    assert {name: part / whole for name, (part, whole) in used.items()} == pytest.approx(
        expected, abs=1e-6
    )
    factor = {"U1": 0.408479, "U2": 0.022097, "U3": 0.125, "U4": 0.5, "U5": 0.749154}
    found = {
        name: fair_tree.classic_factor(harness.state, harness.state.quotas.row(name)) / 1e6
        for name in factor
    }
    assert found == pytest.approx(factor, abs=1e-6)
