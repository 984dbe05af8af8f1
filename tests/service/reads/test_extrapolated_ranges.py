"""A request whose start is too costly to simulate gets a range from the speed of its queue."""

from dataclasses import replace

import numpy as np
import pytest

from raftalloc.analytics.start_intervals import StartIntervals
from raftalloc.core.model.commands import HIGH, LOW
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.service.reads.extrapolated_ranges import complete_ranges
from raftalloc.service.reads.forecast import HYPOTHETICAL, encode_hypothetical, forecast
from raftalloc.service.reads.start_ranges import StartRange, StartRanges
from tests.analytics.analysis.recorded import DAY, RecordedLog
from tests.core.support.commands import allocate, node
from tests.service.reads.start_workload import extrapolate, recent_work, score

JOB = allocate(cpu=1000, duration_ms=10_000, wait_ms=DAY * 1000)


@pytest.fixture
def log():
    """One job has started every ten seconds. The last is half done, and none is waiting."""
    log = RecordedLog(node("n", cpu=1000))
    log.at(0, *[JOB] * 11)
    log.at(105)
    return log


def submit(log, **changes):
    return log.at(log.now, replace(JOB, **changes))[0].subject


def test_wait_counts_the_members_ahead_in_priority_order(log):
    ids = [submit(log, priority=LOW), submit(log, count=3), submit(log), submit(log, priority=HIGH)]
    medians = [extrapolate(log, each).median_ms - log.state.now_ms for each in ids]
    assert medians == [55_000, 15_000, 45_000, 5_000]


@pytest.mark.parametrize(
    ("older", "own"),
    [
        ({"wait_ms": 1000}, {}),
        ({"wait_ms": 30_000}, {}),
        ({}, {"terms": PlacementSpec(subpriority=9)}),
    ],
)
def test_median_agrees_with_the_scheduler_when_older_requests_do_not_go_first(log, older, own):
    submit(log, count=100, **older)
    request_id = submit(log, **own)
    assert extrapolate(log, request_id).median_ms == forecast(log.state).starts[request_id]


def test_hypothetical_request_gets_the_range_of_a_real_one(log):
    submit(log, count=3)
    intervals, request = recent_work(log).start_intervals, encode_hypothetical(JOB, "local")
    found = complete_ranges(StartRanges(0), log.state, intervals, (), request).get(HYPOTHETICAL)
    assert found.median_ms
    assert found == extrapolate(log, submit(log))


@pytest.mark.parametrize("unknown", ["", "WAIT_ENDS_FIRST", "PAUSED", "TOO_FAR", "NOT_READY"])
def test_only_a_range_that_took_too_long_is_replaced(log, unknown):
    request_id = submit(log)
    simulated = StartRanges(0, {request_id: StartRange(unknown=unknown)})
    found = complete_ranges(simulated, log.state, recent_work(log).start_intervals, [request_id])
    assert (found != simulated) == (unknown in ("TOO_FAR", "NOT_READY"))


@pytest.mark.parametrize(
    "changes", [{"agent_type": "new"}, {"demand": (("cpu", 500),)}, {"wait_ms": 1000}]
)
def test_no_range_without_similar_starts_or_beyond_the_wait(log, changes):
    assert extrapolate(log, submit(log, **changes)).unknown == "NOT_READY"


def test_range_ends_by_the_planned_start(log):
    log.at(108, node("n", cpu=1001))
    request_id = submit(log)
    submit(log, demand=(("cpu", 1),), priority=LOW)
    planned_ms = log.state.planned_starts.by_id[request_id].event.start_ms
    assert extrapolate(log, request_id).latest_ms == planned_ms == log.state.now_ms + 2000


def test_no_range_once_the_queue_has_stopped(log):
    submit(log, duration_ms=0, priority=HIGH)
    request_id = submit(log)
    log.at(115)
    assert extrapolate(log, request_id).median_ms
    log.at(140)
    assert not extrapolate(log, request_id).median_ms
    assert not extrapolate(log, submit(log)).median_ms


def test_no_range_from_an_old_sample(log):
    submit(log, duration_ms=0)
    log.at(3600)
    assert not extrapolate(log, submit(log)).median_ms


@pytest.mark.parametrize(
    "changes", [{"reservation": "r"}, {"gang": True}, {"terms": PlacementSpec(pool="other")}]
)
def test_no_range_for_a_request_that_waits_for_something_else(log, changes):
    submit(log)
    request = encode_hypothetical(replace(JOB, **changes), "local")
    intervals = recent_work(log).start_intervals
    assert not complete_ranges(StartRanges(0), log.state, intervals, (), request).by_id


def test_no_range_for_a_request_that_the_rest_of_its_class_overtakes():
    queued = np.arange(0, 100_000, 1000)
    fitted = StartIntervals.fit(queued, queued + 3000, 102_000)
    assert [fitted.applies(waited_ms, 7000) for waited_ms in (5000, 7000)] == [True, False]


@pytest.mark.parametrize("ahead", [0, 3, 40])
def test_poisson_starts_give_erlang_percentiles(ahead):
    waits = np.random.default_rng(0).exponential(1000, (50_000, ahead + 1)).sum(axis=1)  # noqa: TID251
    found = StartIntervals(10**6, 1000, 1, 0, 0, 0, 0).wait_percentiles(ahead)
    assert found == pytest.approx(np.percentile(waits, [10, 50, 90]), rel=0.02, abs=15)


def test_starts_in_large_batches_keep_their_rate():
    granted = np.repeat(np.arange(1, 11) * 60_000, 100)
    earliest, _, latest = StartIntervals.fit(granted * 0, granted, 600_000).wait_percentiles(500)
    assert 120_000 < earliest < 360_000 < latest < 720_000


@pytest.mark.long
def test_ranges_hold_most_real_starts_and_beat_the_recent_median_wait():
    found = score(range(10, 14), every=10, predict=extrapolate, arrivals=1500)
    assert found.queued >= 200
    assert found.with_range >= 0.85
    assert 0.7 <= found.covered <= 0.9
    assert max(found.median_error, found.midpoint_error) < found.baseline_error
