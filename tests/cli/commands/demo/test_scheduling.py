"""The demo's scheduling checks pass a right log, and fail each kind of wrong one."""

import pytest

from raftalloc.cli.commands.demo.contention import ARCHIVE, WAREHOUSE
from raftalloc.cli.commands.demo.log import ParsedEvent
from raftalloc.cli.commands.demo.scheduling import Preemption, check_scheduling
from raftalloc.core.model.commands import CRITICAL, HIGH, LOW


def event(event_type, number, team="research", priority=LOW, kind=WAREHOUSE, **fields):
    names = {"request_id": number, "allocation_id": number, "agent_type": team, "agent_id": team}
    detail = {**names, "priority": priority, "demand": {kind: 1000}, "waited_ms": 0, **fields}
    return ParsedEvent(0, 0, event_type, detail)


PREEMPTION = (
    event("Granted", 901, "indexer", kind=ARCHIVE),
    event("Preempting", 901, preemptor=902),
    event("Ended", 901, reason="PREEMPTED"),
    event("Granted", 902, "incident", CRITICAL, ARCHIVE, waited_ms=3000),
)
BOTH_WAIT = (event("Queued", 801, "research"), event("Queued", 802, "reporting"))


def grants(*teams):
    return [event("Granted", number, teams[number % len(teams)]) for number in range(120)]


def test_preemption_names_both_sides():
    assert check_scheduling(PREEMPTION).preemption == Preemption(
        "LOW indexer", "CRITICAL incident", 3000
    )


@pytest.mark.parametrize("missing", PREEMPTION)
def test_incomplete_preemption_fails(missing):
    assert not check_scheduling(tuple(each for each in PREEMPTION if each != missing)).passed


def test_shares_in_the_ratio_of_the_weights_pass():
    result = check_scheduling(
        (*PREEMPTION, *BOTH_WAIT, *grants("research", "reporting", "research"))
    )
    assert result.teams["research"].share == 0.667
    assert result.passed


def test_equal_shares_fail():
    assert not check_scheduling((*PREEMPTION, *BOTH_WAIT, *grants("research", "reporting"))).passed


def test_team_may_take_everything_while_the_other_does_not_wait():
    assert check_scheduling((*PREEMPTION, *grants("reporting"))).passed


def test_grant_ahead_of_a_higher_priority_fails():
    log = (*PREEMPTION, event("Queued", 1, priority=HIGH), event("Granted", 2))
    assert not check_scheduling(log).passed


def test_waits_are_averaged_by_priority():
    log = (
        event("Granted", 1, waited_ms=100),
        event("Granted", 2, waited_ms=300),
        event("Granted", 3, priority=HIGH, waited_ms=7),
    )
    assert check_scheduling(log).mean_wait_ms == {"HIGH": 7, "LOW": 200}
