"""Weighted fair shares of one resource compared with Armada, Doorman, HTCondor and Slurm.

Armada, scheduling_test.go in internal/scheduler/scheduling: capped demands on 100 CPU. Armada stops after ten
rounds or at 1% unallocated; raftalloc allocates everything.

Doorman, FAIR_SHARE in go/server/doorman/algorithm.go, with subclients as weights. Its two rounds give 24.333 to
a client that requested 24; exact max-min is 5 / 22 / 24 / 24.5 / 24.5. A second case publishes only the result,
1 / 21 / 26 / 26 / 26. The only integer demand that fits its third client is 25, for which exact max-min is 1 /
21 / 25 / 26.5 / 26.5.

Doorman, PROPORTIONAL_SHARE in doc/algorithms.md, divides the surplus by demand. Under max-min, inflating an
unmet demand changes nothing.

HTCondor manual, "User Priorities and Negotiation": priorities 5, 10 and 20 share 28 slots as 4:2:1.

Slurm, priority_multifactor.shtml: partition weights of 20 and 10 are normalized to 5000 and 2500. Agent type
weights likewise matter only as ratios.
"""

from fractions import Fraction

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

CASES = {
    # Capacity and task size in millicores, then each type's (tasks requested, weight, tasks expected).
    "armada_two_queues": (100_000, 1000, {"a": (1, 1, 1), "b": (1000, 1, 99)}),
    "armada_three_queues": (100_000, 1000, {"a": (1, 1, 1), "b": (40, 1, 40), "c": (1000, 1, 59)}),
    "doorman_one_unsatisfied": (
        120_000,
        1000,
        {"a": (1000, 1, 60), "b": (50, 1, 50), "c": (10, 1, 10)},
    ),
    "doorman_two_unsatisfied": (
        120_000,
        1000,
        {"a": (1000, 1, 55), "b": (60, 1, 55), "c": (10, 1, 10)},
    ),
    "doorman_weighted": (
        1_000_000,
        10_000,
        {"a": (200, 10, 20), "b": (50, 10, 20), "c": (70, 30, 60)},
    ),
    "doorman_overgrant_24": (
        100_000,
        500,
        {
            "a": (10, 1, 10),
            "b": (44, 1, 44),
            "c": (48, 1, 48),
            "d": (60, 1, 49),
            "e": (200, 1, 49),
        },
    ),
    "doorman_overgrant_25": (
        100_000,
        500,
        {
            "a": (2, 1, 2),
            "b": (42, 1, 42),
            "c": (50, 1, 50),
            "d": (120, 1, 53),
            "e": (200, 1, 53),
        },
    ),
    "slurm": (7_500_000, 100_000, {"a": (75, 20, 50), "b": (75, 10, 25)}),
    "slurm_by_ratio": (7_500_000, 100_000, {"a": (75, 2, 50), "b": (75, 1, 25)}),
    "htcondor": (28_000, 1000, {"a": (100, 4, 16), "b": (100, 2, 8), "c": (100, 1, 4)}),
}


def started(capacity: int, unit: int, types: dict[str, tuple[int, int, int]]) -> dict[str, int]:
    """Count the tasks of each type that start when the whole fleet becomes free."""
    harness = Harness()
    harness.submit_at(1000, commands.SetQueue(order=commands.FAIR_SHARE, ageing_ms=0))
    harness.submit_at(1000, node("n1", cpu=capacity), allocate("x", cpu=capacity))
    for name, (requested, weight, _) in types.items():
        harness.submit_at(1001, commands.SetQuota(name, "", (), weight * commands.WEIGHT_ONE))
        harness.submit_at(1001, allocate(name, count=requested, wait_ms=90_000, cpu=unit))
    harness.submit_at(1002, commands.Release(1, 1, "x"))
    granted = [grant.agent_type for grant in harness.last_events(Granted)]
    while harness.last_events(Granted):
        harness.submit_at(1002, commands.Tick())
        granted += [grant.agent_type for grant in harness.last_events(Granted)]
    return {name: granted.count(name) for name in types}


@pytest.mark.heavy
@pytest.mark.parametrize("case", CASES)
def test_exact_max_min_shares_by_weight(case):
    capacity, unit, types = CASES[case]
    expected = {name: share for name, (_, _, share) in types.items()}
    assert started(capacity, unit, types) == expected


def two_rounds(capacity: int, requested: list[int]) -> list[Fraction]:
    """Model Doorman's FAIR_SHARE: equal shares, then two rounds of redistributing the remainder."""
    part = Fraction(capacity, len(requested))
    over = [each for each in requested if each > part]
    part += Fraction(sum(part - each for each in requested if each <= part), len(over))
    still = [each for each in over if each > part]
    top = part + Fraction(sum(part - each for each in over if each <= part), len(still))
    return [top if each > part else Fraction(each) for each in requested]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("case", "published"),
    [
        ("doorman_overgrant_24", [5, 22, 24.333, 24.333, 24.333]),
        ("doorman_overgrant_25", [1, 21, 26, 26, 26]),
    ],
)
def test_shares_never_exceed_demand_unlike_doorman(case, published):
    capacity, unit, types = CASES[case]
    requested = [tasks * unit for tasks, _, _ in types.values()]
    theirs = two_rounds(capacity, requested)
    assert [float(each / 1000) for each in theirs] == pytest.approx(published, abs=1e-3)
    assert any(got > wanted for got, wanted in zip(theirs, requested, strict=True))
    ours = [tasks * unit for tasks in started(capacity, unit, types).values()]
    assert all(got <= wanted for got, wanted in zip(ours, requested, strict=True))
    assert sum(ours) == sum(theirs) == capacity


@pytest.mark.heavy
def test_doorman_inflating_unmet_demand_changes_nothing():
    requested = {"a": 1000, "b": 50, "c": 10}
    part = Fraction(120, 3)
    left = part - requested["c"]
    by_demand = [part + left * (requested[n] - part) / (1000 - part + 50 - part) for n in "ab"]
    assert [float(each) for each in by_demand] == pytest.approx([69.69072165, 40.309278351])
    for most in (1000, 500, 100, 61):
        types = {"a": (most, 1, 0), "b": (50, 1, 0), "c": (10, 1, 0)}
        assert started(120_000, 1000, types) == {"a": 60, "b": 50, "c": 10}
