"""Whatever is scarce, and however teams differ, each holds its textbook share within five points."""

from dataclasses import replace
from itertools import product

import pytest

from raftalloc.core.model.commands import LOWER_PRIORITY, RECLAIM_FAIR, SetQueue
from tests.core.fairness import allocations, limiters
from tests.core.fairness.allocations import SCARCITIES
from tests.core.fairness.teams import DIFFERENCES, fair_shares

LIMITS = ("requests", "concurrency")
SETTINGS = {
    "default": SetQueue(),
    "preemption": SetQueue(preemption=LOWER_PRIORITY),
    "reclaim": SetQueue(preemption=LOWER_PRIORITY, reclaim=RECLAIM_FAIR),
}
CASES = [
    *product(SCARCITIES, DIFFERENCES, SETTINGS),
    *product(LIMITS, DIFFERENCES, ["default"]),  # Calls are never preempted.
]
SAMPLE = [
    ("database", "priority", "preemption"),
    ("one_slot", "agents", "default"),
    ("one_gpu", "child_quotas", "default"),
    ("subtype", "call_length", "default"),
    ("named_provider", "unrelated_work", "reclaim"),
    ("gpus", "weight_against_agents", "preemption"),
    ("two_models_on_a_node", "unrelated_work", "default"),
    ("department", "unrelated_work", "preemption"),
    ("cores", "unrelated_work", "default"),
    *product(
        LIMITS, ("priority", "weight_against_agents", "call_length", "child_quotas"), ["default"]
    ),
]


def textbook_shares(scarce, teams):
    if scarce in LIMITS:
        return fair_shares(scarce, 10, teams)
    if SCARCITIES[scarce].slots == 1:  # It only alternates.
        return fair_shares("concurrency", 1, [replace(team, weight=1) for team in teams])
    shares = fair_shares("concurrency", 10, teams)
    if scarce == "cores":  # Under DRF, a team's other cores are part of its share.
        return {
            team.name: shares[team.name] - team.other_cores / allocations.CORES for team in teams
        }
    return shares


@pytest.mark.parametrize(
    ("scarce", "difference", "settings"),
    [pytest.param(*case, marks=() if case in SAMPLE else pytest.mark.heavy) for case in CASES],
)
def test_teams_hold_their_fair_shares(scarce, difference, settings):
    teams = DIFFERENCES[difference]
    if scarce in LIMITS:
        held = limiters.measure_shares(scarce, 10, teams)
    else:
        held = allocations.measure_shares(SCARCITIES[scarce], teams, SETTINGS[settings])
    assert held == pytest.approx(textbook_shares(scarce, teams), abs=0.05)
