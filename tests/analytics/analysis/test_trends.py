"""Trends show a stuck queue, and do not take weekends for growth."""

import pytest

from raftalloc.analytics.analysis import efficiency, trends
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.api.v1.analytics_pb2 import EfficiencyRequest, TrendsRequest
from raftalloc.cli.commands.analyze.records import trend_record
from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.core.model.commands import MeasureNode
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.analytics.rollups.support import NO_LIMITS
from tests.core.support.commands import allocate, node

HOUR_MS = HOUR * 1000


def series(log, first, last, scope=CLUSTER_WIDE):
    request = TrendsRequest(
        from_ms=EPOCH_MS + first * HOUR_MS, until_ms=EPOCH_MS + last * HOUR_MS, step_ms=HOUR_MS
    )
    found = log.analyze(trends, request, scope=scope).trends
    return {each.metric: trend_record(each) for each in found}


@pytest.mark.parametrize(
    ("held", "wait", "last_hours"),
    [(99, 99, [5, 6]), (5.5, 99, [4.5, 0]), (99, 4.5, [4.5, 0])],
    ids=["pending", "granted", "timed out"],
)
def test_a_stuck_queue_has_a_growing_longest_wait_and_no_mean(held, wait, last_hours):
    log = RecordedLog(node("n", cpu=1), allocate(cpu=1, duration_ms=int(held * HOUR_MS)))
    log.at(HOUR, allocate("b", cpu=1, wait_ms=int(wait * HOUR_MS)))
    log.fold = Fold(log.fold.writer.store, NO_LIMITS, log.fold.save())
    log.at(7 * HOUR)
    found = series(log, 0, 7)
    assert found["mean_wait"]["values"][:5] == [0, None, None, None, None]
    assert [each / HOUR for each in found["longest_wait"]["values"]] == [0, 1, 2, 3, 4, *last_hours]
    middle = series(log, 2, 4)["longest_wait"]["values"]
    assert middle == pytest.approx([2 * HOUR, 3 * HOUR], rel=0.125)
    assert series(log, 0, 7, Scope(("a",)))["longest_wait"]["peak"] == 0


@pytest.mark.slow
def test_weekends_are_no_change_on_any_day():
    log = RecordedLog(node("n", cpu=100_000), allocate(cpu=20_000))
    for week in range(3):
        log.at(week * 7 * DAY, allocate(cpu=80_000, duration_ms=5 * DAY * 1000))
    log.at(21 * DAY)
    for days, expected in ((2, None), (4, 0), (7, 0), (10, 0)):
        for end in range(14 * 24, 21 * 24, 31):
            assert series(log, end - days * 24, end)["allocated"]["change_per_day"] == expected


def test_measured_load_is_reported_beside_the_allocated_amount():
    log = RecordedLog(node("n", cpu=8000), allocate(cpu=1000))
    log.at(0, MeasureNode("n", (("cpu", 1000),), 2 * HOUR_MS))
    log.at(HOUR)
    found = log.analyze(trends, TrendsRequest(by="team")).trends
    means = {each.metric: each.mean for each in found if each.kind and not each.group}
    assert means == {"capacity": 8, "allocated": 1, "measured": 8}
    (cpu,) = log.analyze(efficiency, EfficiencyRequest()).kinds
    assert (cpu.allocated_hours, cpu.measured_hours, cpu.measured_capacity_hours) == (1, 8, 8)
