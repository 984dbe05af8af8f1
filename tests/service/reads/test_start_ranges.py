"""Start ranges follow from past run times, and hold about three real starts in four."""

import itertools
from dataclasses import replace

import numpy as np
import pytest

from raftalloc.analytics.run_times import RunTimes
from raftalloc.core.codec.entries import encode_state
from raftalloc.core.model.commands import HIGH, Cordon, Release
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.service.reads import start_ranges
from raftalloc.service.reads.forecast import HYPOTHETICAL, encode_hypothetical, forecast
from raftalloc.service.reads.start_ranges import predict_ranges
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, RecordedLog
from tests.core.support.budgets import set_quota
from tests.core.support.commands import allocate, node, reserve
from tests.service.reads.start_workload import recent_work, score

pytestmark = pytest.mark.slow

WAITING = allocate(cpu=8000, wait_ms=DAY * 1000)


def log_with_runs(run_seconds, **options):
    """Run these in turn on one node. The next day, start another run that fills it."""
    log = RecordedLog(node("n", cpu=8000))
    for seconds in run_seconds:
        (granted,) = log.at(log.now, allocate(cpu=8000, **options))
        log.at(log.now + seconds, Release(granted.subject, granted.token, "a"))
    log.at(DAY, allocate(cpu=8000, **options))
    return log


def predict(log, request=WAITING, after=0):
    subject = log.at(log.now + after, request)[0].subject
    return predict_ranges(log.state, recent_work(log), [subject]).get(subject)


def seconds_into_run(at_ms):
    return (at_ms - EPOCH_MS) / 1000 - DAY


@pytest.mark.parametrize("duration_ms", [0, 600_000, 6_000_000])
def test_range_follows_real_run_times_whatever_is_declared(duration_ms):
    log = log_with_runs([600] * 20, duration_ms=duration_ms)
    assert [seconds_into_run(predict(log).median_ms) for _ in range(2)] == [600, 1200]


def test_arbitrary_durations_are_ignored():
    log = RecordedLog(node("n", cpu=8000))
    for hours in range(1, 20):
        (granted,) = log.at(log.now, allocate(cpu=8000, duration_ms=hours * 3_600_000))
        log.at(log.now + 600, Release(granted.subject, granted.token, "a"))
    log.at(DAY, allocate(cpu=8000, duration_ms=DAY * 1000))
    assert seconds_into_run(predict(log).median_ms) == 600


def test_imposed_ends_are_not_declared_durations():
    distant = reserve("b", cpu=8000, start_ms=EPOCH_MS + 5 * DAY * 1000, duration_ms=60_000)
    log = RecordedLog(node("n", cpu=8000), distant)
    for _ in range(20):
        (granted,) = log.at(log.now, allocate(cpu=8000))
        log.at(log.now + 600, Release(granted.subject, granted.token, "a"))
    log.at(DAY, allocate(cpu=8000))
    assert log.state.allocations.imposed
    assert {each.duration_ms for each in recent_work(log).arrivals} == {0}
    assert seconds_into_run(predict(log).median_ms) == 600


def test_range_depends_on_how_long_the_holder_has_run():
    log = log_with_runs([60, 60, 60, 900] * 10)
    assert seconds_into_run(predict(log, after=100).earliest_ms) == 900


def test_holder_that_outlasts_all_history_gets_a_wide_range():
    earliest, median, latest = map(
        seconds_into_run, predict(log_with_runs([60] * 5), after=1000)[:3]
    )
    assert 1000 < earliest < median < latest > 1500


def test_unfinished_runs_lengthen_the_estimate():
    """Lengths are uniform up to 1,000, but no run has been watched for longer than 600."""
    lengths = np.arange(1.0, 1001)
    fitted = RunTimes.fit(np.zeros(1000), np.minimum(lengths, 600), lengths <= 600)
    assert fitted.draw(np.zeros(1), np.log([2]))[0] == pytest.approx(500, abs=2)


def test_requests_that_start_before_the_target_get_their_ranges_too():
    log = log_with_runs([600] * 20)
    first, target, later = (log.at(log.now, WAITING)[0].subject for _ in range(3))
    found = predict_ranges(log.state, recent_work(log), [target])
    assert seconds_into_run(found.get(first).median_ms) == 600
    assert not found.covers([later])


def test_costly_steps_end_a_trial_early_and_keep_the_near_ranges():
    log = log_with_runs([600] * 20)
    page = [log.at(log.now, WAITING)[0].subject for _ in range(25)]
    clock = itertools.count(0, 0.05).__next__  # Each step reads it once.
    found = predict_ranges(log.state, recent_work(log), page, cpu_clock=clock)
    assert seconds_into_run(found.get(page[0]).median_ms) == 600
    assert found.get(page[-1]).unknown == "TOO_FAR"
    assert clock() < 6


def test_range_from_rounded_ends_holds_the_real_start(monkeypatch):
    monkeypatch.setattr(start_ranges, "EXACT_ENDS_MAX", 0)
    earliest, _, latest = map(seconds_into_run, predict(log_with_runs([600] * 100))[:3])
    assert 540 < earliest < 600 < latest < 660


def test_workflow_budget_that_no_job_reaches_does_not_change_the_range():
    def predict_behind_a_stream(*setup):
        log = RecordedLog(node("n", cpu=8000), *setup)
        job = replace(WAITING, priority=HIGH, duration_ms=10_000)
        for number in range(20):
            log.at(9 * number, replace(job, workflow_id=f"w{number}"))
        return predict(log, replace(WAITING, workflow_id="own"))

    budget = set_quota("root", workflow_budgets={"cpu": "200s"})
    assert predict_behind_a_stream(budget) == predict_behind_a_stream()


def test_endless_wait_has_no_range_but_does_not_time_out():
    log = log_with_runs([600] * 5)
    log.at(log.now, Cordon("n"))
    assert predict(log, allocate(cpu=1000, wait_ms=DURATION_MS_MAX)).unknown == "NOTHING_ENDS"


def test_missing_range_has_a_reason(monkeypatch):
    assert predict(log_with_runs([600] * 2)).unknown == "NO_HISTORY"
    log = log_with_runs([600] * 5)
    assert predict(log, allocate(cpu=1000, wait_ms=1000)).unknown == "WAIT_ENDS_FIRST"
    monkeypatch.setattr(start_ranges, "STEPS_MAX", 1)
    assert predict(log).unknown == "TOO_FAR"


def test_hypothetical_request_gets_the_answer_of_a_real_one_and_changes_nothing():
    log = log_with_runs([300, 400, 500, 600], duration_ms=900_000)
    before, request = encode_state(log.state), encode_hypothetical(allocate(cpu=8000), "local")
    found = predict_ranges(log.state, recent_work(log), (), request).get(HYPOTHETICAL)
    declared = forecast(log.state, request=request).estimate(HYPOTHETICAL)
    assert encode_state(log.state) == before
    assert seconds_into_run(found.median_ms) < seconds_into_run(declared.start_ms) == 900
    assert found == predict(log)
    too_large = encode_hypothetical(allocate(cpu=9000), "local")
    assert forecast(log.state, request=too_large).estimate(HYPOTHETICAL).unknown == "REJECTED"


@pytest.mark.long
def test_ranges_hold_most_real_starts_and_beat_the_recent_median_wait():
    # Neighbours in a queue err together, so sample several workloads instead of all of one.
    found = score(range(8), every=6)
    assert found.queued >= 60
    assert found.with_range >= 0.9
    assert 0.7 <= found.covered <= 0.9
    assert max(found.median_error, found.midpoint_error) < found.baseline_error
