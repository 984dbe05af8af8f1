"""Each check passes a correct history, and fails when one fact in it is wrong."""

import json
from dataclasses import replace

import pytest

from raftalloc.api.v1.allocator_pb2 import AllocateRequest, AllocateResponse
from raftalloc.core.model import events as ev
from raftalloc.core.model.fleet.pools import PoolSet
from raftalloc.core.model.rules import RULES_13
from raftalloc.runtime.system import SystemClock
from tests.tools.chaos.support import BOOKING, NODE, ended, grant
from tools.chaos.calls import Calls
from tools.chaos.checks import Entry, check_history
from tools.chaos.history import PROGRESS, History

ANSWERED = ev.Answered(1, 1, "", 0, 0, 0, 0, 0)
NOTICE = ev.Preempting(3, 9, 900, "lab_01", "job3", "n")
SPARED = ev.Spared(3, "lab_01", "job3", "n")


LOG = {
    1: [PoolSet("secure", 1, dedicated_to=("lab",)), NODE],
    2: [grant(1), ANSWERED, BOOKING],
    3: [ended(1), grant(2)],
    4: [ev.ReservationOpened(9)],
    5: [ended(2)],
}
"""Entry `i` is at 100 * i ms."""
FIRST, SECOND = ("lab", 2, 0, "Granted", 1), ("lab", 3, 1, "Granted", 2)
TOTALS = {"lab/": 2, "lab/cpu": 4000 * 250, "lab/memory": 1024 * 250}
OBSERVED = {
    "writes": [("Granted", 1, 1, 0, 2), ("Released", 1, 0, 2, 3), ("Granted", 2, 0, 2, 4)],
    "jobs": [("job1", 1), ("job2", 1)],
    "reads": [(2, 2, "n1", 1, 1024), (5, 3, "n1", 0, 0)],
    "deliveries": [FIRST, ("lab", 2, PROGRESS, "", 0), SECOND],
    "permits": [(0.0, 0.0)] * 40 + [(second / 20, second / 20) for second in range(1, 100)],
    "refused_draws": [(3, 2, 9, "RESERVATION_NOT_OPEN")],
    "rollups": [(450, "n1", json.dumps(TOTALS))],
}


def failed_checks(changes) -> set[str]:
    """Check the history above, with tables (by name) and entries (by index) replaced."""
    history = History(":memory:")
    for table, rows in OBSERVED.items():
        for row in changes.get(table, rows):
            history.add(table, *row)
    log = [Entry(index, 100 * index, changes.get(index, events)) for index, events in LOG.items()]
    violations = check_history(history, log)
    history.close()
    return {each.check for each in violations}


def progress(index: int) -> tuple:
    return ("lab", index, PROGRESS, "", 0)


def rollups(**changes: int) -> list[tuple]:
    return [(450, "n1", json.dumps(TOTALS | changes))]


UNOBSERVED = {"reads": [], "deliveries": [], "rollups": []}
CASES = {
    "a grant is missing": ("lost", {"writes": [("Granted", 7, 7, 0, 5)]}),
    "a grant has another token": ("lost", {"writes": [("Granted", 1, 5, 0, 2)]}),
    "a release was an expiry": ("lost", {3: [ended(1, ev.LEASE_EXPIRED), grant(2)]}),
    "a write is before its call": ("lost", {"writes": [("Granted", 1, 1, 2, 3)]}),
    "a write is after its response": ("lost", {"writes": [("Granted", 2, 2, 0, 2)]}),
    "a job is granted twice": ("duplicated", {3: [ended(1), grant(2, workflow_id="job1")]}),
    "a token is reused": ("duplicated", {3: [ended(1), grant(2, token=1)]}),
    "a command runs twice": ("duplicated", {5: [ended(2), ANSWERED]}),
    "a node is overcommitted": (
        "over_capacity",
        {**UNOBSERVED, 2: [grant(1, demand=(("cpu", 9000), ("memory", 1))), BOOKING]},
    ),
    "a resize overcommits a node": (
        "over_capacity",
        {
            **UNOBSERVED,
            2: [grant(1), ev.Resized(1, (("cpu", 9000),), ("n",), (), "", "", "n"), BOOKING],
        },
    ),
    "a read is consistent but old": ("stale_read", {"reads": [(2, 3, "n1", 1, 1024)]}),
    "a read has a wrong value": ("wrong_read", {"reads": [(5, 5, "n1", 1, 1024)]}),
    "a watch skips an event": ("watch", {"deliveries": [SECOND]}),
    "a watch skips its last event": ("watch", {"deliveries": [FIRST, progress(3)]}),
    "a watch repeats an event": ("watch", {"deliveries": [FIRST, FIRST, SECOND]}),
    "a watch reorders events": ("watch", {"deliveries": [SECOND, FIRST]}),
    "a watch reports progress early": ("watch", {"deliveries": [FIRST, progress(3), SECOND]}),
    "a watch ignores its filter": (
        "watch",
        {"deliveries": [FIRST, ("lab", 3, 0, "Ended", 1), SECOND]},
    ),
    "a watch invents an event": (
        "watch",
        {"deliveries": [FIRST, SECOND, ("lab", 6, 0, "Granted", 3)]},
    ),
    "a burst is too large": ("over_rate_limit", {"permits": [(0.0, 0.0)] * 43}),
    "a rate is too high": ("over_rate_limit", {"permits": [(n / 22, n / 22) for n in range(900)]}),
    "a reservation opens late": ("guarantee", {4: []}),
    "a reservation ends early": (
        "guarantee",
        {5: [ended(2), ev.ReservationEnded(9, ev.BROKEN, "", "")]},
    ),
    "other work takes a reservation": ("guarantee", {**UNOBSERVED, 4: [*LOG[4], grant(3)]}),
    "spared work takes a reservation": (
        "guarantee",
        {**UNOBSERVED, 4: [*LOG[4], grant(3), NOTICE, SPARED]},
    ),
    "an open reservation refuses": ("guarantee", {"refused_draws": [(5, 4, 9, "NO_CAPACITY")]}),
    "an outsider enters a pool": (
        "isolation",
        {**UNOBSERVED, 3: [ended(1), grant(2, agent_type="auditor")]},
    ),
    "an outsider reserves in a pool": (
        "isolation",
        {2: [grant(1), replace(BOOKING, agent_type="auditor")]},
    ),
    "rollups miss a grant": ("rollups", {"rollups": rollups(**{"lab/": 1})}),
    "rollups are off by one": ("rollups", {"rollups": rollups(**{"lab/cpu": 4000 * 250 + 1})}),
    "rollups invent a tenant": ("rollups", {"rollups": rollups(**{"other/cpu": 1})}),
}


def test_a_correct_history_passes():
    assert failed_checks({}) == set()


def test_draws_and_preempted_work_may_use_a_reservations_capacity():
    assert failed_checks({**UNOBSERVED, 4: [*LOG[4], grant(3, reservation_id=9)]}) == set()
    assert failed_checks({**UNOBSERVED, 4: [*LOG[4], grant(3), NOTICE]}) == set()


def test_work_that_ended_without_a_leader_is_charged_until_its_end():
    outage = {3: [ended(1), grant(2, ends_ms=350)], 4: [ev.LeaderTook("n2", 90), *LOG[4]]}
    assert failed_checks(outage) == {"rollups"}
    shorter = rollups(**{"lab/cpu": 4000 * 150, "lab/memory": 1024 * 150})
    assert failed_checks({**outage, "rollups": shorter}) == set()


@pytest.mark.parametrize("case", CASES)
def test_one_wrong_fact_fails_exactly_its_check(case):
    check, changes = CASES[case]
    assert failed_checks(changes) == {check}


@pytest.mark.parametrize(("minutes", "expected"), [(0, []), (10, ["time"]), (-10, ["time"])])
def test_a_grant_stamped_by_a_stepped_clock_is_reported(minutes, expected):
    calls = Calls(History(":memory:"))
    allocation = {"id": 1, "granted_ms": SystemClock().wall_ms() + minutes * 60_000}
    calls.record(AllocateRequest(), AllocateResponse(granted={"allocations": [allocation]}), 0, 0)
    calls.history.close()
    assert [each.check for each in calls.violations] == expected


def test_no_tenant_pays_for_a_replacement_while_its_original_runs():
    migration = {**UNOBSERVED, 1: [ev.RulesSwitched(RULES_13), *LOG[1]]}
    migration[4] = [*LOG[4], grant(3, replaces=2)]
    overlap = {"/cpu": 4000 * 50, "/memory": 1024 * 50}
    doubled = {"lab/cpu": 4000 * 300, "lab/memory": 1024 * 300}
    assert "rollups" not in failed_checks({**migration, "rollups": rollups(**overlap)})
    assert "rollups" in failed_checks({**migration, "rollups": rollups(**doubled)})
