"""`spread` and `worst_fit` put a share of a GPU on the emptiest card."""

import pytest

from raftalloc.core.model.commands import BEST_FIT, SPREAD, WORST_FIT, MeasureNode
from raftalloc.core.model.events import Granted, ReservationMade
from raftalloc.core.model.rules import RULES_6
from raftalloc.core.model.scheduling.placement_spec import GangRole, PlacementSpec
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import HOUR, Harness

MACHINE = node("g", ("T4",) * 4, cpu=32)


def cards(harness):
    return [int(card) for devices in harness.values(Granted, "devices") for card, _ in devices]


@pytest.mark.parametrize("policy", [SPREAD, WORST_FIT])
@pytest.mark.parametrize("requests", [[{"count": 6}], [{"count": 6, "gang": True}], [{}] * 6])
def test_shares_take_the_cards_in_turn(policy, requests):
    harness = Harness(MACHINE, oracle=True)
    harness.submit(*(allocate(gpu=167, policy=policy, **fields) for fields in requests))
    assert cards(harness) == [0, 1, 2, 3, 0, 1]


def test_best_fit_packs_shares():
    assert cards(Harness(MACHINE, allocate(gpu=167, count=4, policy=BEST_FIT))) == [0] * 4


def test_rules_6_pack_shares_under_spread():
    harness = Harness(MACHINE, allocate(gpu=167, count=4, policy=SPREAD), rules=RULES_6)
    assert cards(harness) == [0] * 4


@pytest.mark.parametrize(("weight", "expected"), [(1, [0, 0]), (2, [0, 1])])
def test_combined_policy_spreads_with_over_half_of_the_weight(weight, expected):
    terms = PlacementSpec(scorers=(("balanced", 1), ("spread", weight)))
    assert cards(Harness(MACHINE, allocate(gpu=100, count=2, terms=terms), oracle=True)) == expected


def test_shares_avoid_busy_cards_and_other_models():
    harness = Harness(node("g", ("T4", "A100", "T4", "T4")), MeasureNode("g", (), HOUR, 0b1))
    harness.submit(allocate(gpu=100, count=3, gpu_models=("T4",), policy=SPREAD))
    assert cards(harness) == [2, 3, 2]


def test_draws_spread_over_the_reserved_cards():
    harness = Harness(MACHINE, reserve(gpu=2000, start_ms=1000, duration_ms=HOUR))
    (reservation_id,) = harness.values(ReservationMade, "reservation_id")
    harness.submit(allocate(gpu=100, count=3, reservation_id=reservation_id, policy=SPREAD))
    assert cards(harness) == [0, 1, 0]


def test_gang_that_fits_only_when_packed_is_granted():
    terms = PlacementSpec(roles=(GangRole(3, (("gpu", 333),)),))
    gang = allocate(gpu=500, count=5, gang=True, terms=terms, policy=SPREAD)
    assert cards(Harness(node("g", ("T4",) * 2), gang)) == [0, 0, 1, 1, 1]
