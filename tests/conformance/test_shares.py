"""Fair shares of one kind, by weight, against Armada, Doorman and HTCondor.

CT-73, CT-75: armada, internal/scheduler/scheduling, scheduling_test.go (fairness): demands against 100 CPU, capped.
Armada stops filling after ten rounds or at 1 % unallocated; here the last task goes out too.
CT-77, CT-78, CT-80: doorman, go/server/doorman/algorithm.go, FAIR_SHARE, subclients as weights. CT-81: the same, where
Doorman's two rounds give three clients 24.333, one of which asked for 24: its document says max-min, and that is
5 / 22 / 24 / 24.5 / 24.5. Shares here are the exact ones: nobody is ever given more than was asked for.
CT-82: the same trap. Published is what the two rounds give, 1 / 21 / 26 / 26 / 26, and not what was asked for; of whole
numbers only 25 for the third client fits that. Exact is 1 / 21 / 25 / 26.5 / 26.5.
CT-85: HTCondor, manual, "User Priorities and Negotiation": priorities 5, 10, 20 share 28 slots as 4 : 2 : 1.
CT-46: Slurm, priority_multifactor.shtml: partitions of weight 20 and 10 are worth 5000 and 2500, since
weights count by their ratio to the largest. There are no partitions here; weights of agent types count by ratio alone.
CT-76: doorman, doc/algorithms.md, PROPORTIONAL_SHARE: what is left over is shared by what was asked for, so who asks
for more gets more. Decided otherwise here: max-min, where asking for more than one gets changes nothing.
"""

from __future__ import annotations

from fractions import Fraction

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from tests.core.support.commands import Talk, allocate, node

CASES = {
    # thousandths of a core: capacity, one task; name -> (asked, weight, expected)
    "ct_73": (100_000, 1000, {"a": (1, 1, 1), "b": (1000, 1, 99)}),
    "ct_75": (100_000, 1000, {"a": (1, 1, 1), "b": (40, 1, 40), "c": (1000, 1, 59)}),
    "ct_77": (120_000, 1000, {"a": (1000, 1, 60), "b": (50, 1, 50), "c": (10, 1, 10)}),
    "ct_78": (120_000, 1000, {"a": (1000, 1, 55), "b": (60, 1, 55), "c": (10, 1, 10)}),
    "ct_80": (1_000_000, 10_000, {"a": (200, 10, 20), "b": (50, 10, 20), "c": (70, 30, 60)}),
    "ct_81": (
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
    "ct_82": (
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
    "ct_46": (7_500_000, 100_000, {"a": (75, 20, 50), "b": (75, 10, 25)}),
    "ct_46_by_ratio": (7_500_000, 100_000, {"a": (75, 2, 50), "b": (75, 1, 25)}),
    "ct_85": (28_000, 1000, {"a": (100, 4, 16), "b": (100, 2, 8), "c": (100, 1, 4)}),
}


def started(capacity: int, unit: int, types: dict[str, tuple[int, int, int]]) -> dict[str, int]:
    """Tasks of each type that start when all of a fleet becomes free at once."""
    talk = Talk()
    talk.rig.judged = False
    talk.ask(1000, commands.SetQueue(order=commands.FAIR_SHARE, ageing_ms=0))
    talk.ask(1000, node("n1", cpu=capacity), allocate("x", cpu=capacity))
    for name, (asked, weight, _) in types.items():
        talk.ask(1001, commands.SetQuota(name, "", (), weight * commands.WEIGHT_ONE))
        talk.ask(1001, allocate(name, count=asked, wait_ms=90_000, cpu=unit))
    talk.ask(1002, commands.Release(1, 1, "x"))
    granted = [grant.agent_type for grant in talk.happened(Granted)]
    while talk.happened(Granted):
        talk.ask(1002, commands.Tick())
        granted += [grant.agent_type for grant in talk.happened(Granted)]
    return {name: granted.count(name) for name in types}


@pytest.mark.parametrize("case", CASES)
def test_exact_max_min_shares_by_weight(case):
    capacity, unit, types = CASES[case]
    expected = {name: share for name, (_, _, share) in types.items()}
    assert started(capacity, unit, types) == expected


def two_rounds(capacity: int, asked: list[int]) -> list[Fraction]:
    """Doorman's FAIR_SHARE: an equal part, then an equal part of what is left, once more, and no further."""
    part = Fraction(capacity, len(asked))
    over = [each for each in asked if each > part]
    part += Fraction(sum(part - each for each in asked if each <= part), len(over))
    still = [each for each in over if each > part]
    top = part + Fraction(sum(part - each for each in over if each <= part), len(still))
    return [top if each > part else Fraction(each) for each in asked]


@pytest.mark.parametrize(
    ("case", "published"),
    [("ct_81", [5, 22, 24.333, 24.333, 24.333]), ("ct_82", [1, 21, 26, 26, 26])],
)
def test_two_rounds_give_more_than_was_asked_for_and_we_do_not(case, published):
    capacity, unit, types = CASES[case]
    asked = [tasks * unit for tasks, _, _ in types.values()]
    theirs = two_rounds(capacity, asked)
    assert [float(each / 1000) for each in theirs] == pytest.approx(published, abs=1e-3)
    assert any(got > wanted for got, wanted in zip(theirs, asked, strict=True))
    ours = [tasks * unit for tasks in started(capacity, unit, types).values()]
    assert all(got <= wanted for got, wanted in zip(ours, asked, strict=True))
    assert sum(ours) == sum(theirs) == capacity


def test_ct_76_asking_for_more_than_one_gets_changes_nothing():
    asked = {"a": 1000, "b": 50, "c": 10}
    part = Fraction(120, 3)
    left = part - asked["c"]
    by_demand = [part + left * (asked[n] - part) / (1000 - part + 50 - part) for n in "ab"]
    assert [float(each) for each in by_demand] == pytest.approx([69.69072165, 40.309278351])
    for most in (1000, 500, 100, 61):
        types = {"a": (most, 1, 0), "b": (50, 1, 0), "c": (10, 1, 0)}
        assert started(120_000, 1000, types) == {"a": 60, "b": 50, "c": 10}
