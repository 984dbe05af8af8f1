"""Sampling a trace and scaling it to a target load."""

import pytest

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.sampling import (
    offered_load,
    sample_every,
    scale_to_load,
    sort_by_submit_time,
)
from tests.replay.offline.support import task

TWO_CORES = [NodeSpec("n1", (("cpu", 1000),)), NodeSpec("n2", (("cpu", 1000),))]
# 50 core-seconds are requested in the 100 s before the last submission.
TASKS = [
    task("a", submit_s=0, duration_s=10),
    task("b", submit_s=50, duration_s=20, count=2),
    task("c", submit_s=100, duration_s=500),
]


def test_a_sample_has_the_first_and_every_nth_after_it():
    assert sample_every("abcdefg", 3) == ["a", "d", "g"]
    assert sample_every("abc", 1) == ["a", "b", "c"]


def test_sort_by_submit_time_is_stable():
    tasks = [task("late", submit_s=9), task("early", submit_s=1), task("too", submit_s=9)]
    assert [each.job_id for each in sort_by_submit_time(tasks)] == ["early", "late", "too"]


def test_load_is_the_mean_demand_until_the_last_submission():
    assert offered_load(TASKS, TWO_CORES) == pytest.approx(50 / 200)
    endless = [task("a", submit_s=0, duration_ms=0), TASKS[-1]]
    assert offered_load(endless, TWO_CORES) == pytest.approx(100 / 200)


def test_the_load_is_that_of_the_scarcest_kind():
    fleet = [NodeSpec("n1", (("cpu", 10_000), ("memory", 100)))]
    tasks = [
        task("a", submit_s=0, duration_s=50, demand=(("cpu", 1000), ("memory", 80))),
        TASKS[-1],
    ]
    assert offered_load(tasks, fleet) == pytest.approx(0.4)


def test_trace_without_a_time_span_has_zero_load():
    assert offered_load(TASKS[:1], TWO_CORES) == 0
    assert offered_load([], TWO_CORES) == 0


@pytest.mark.parametrize("percent", [5, 25, 50, 100])
def test_scaling_moves_submissions_to_reach_the_target_load(percent):
    moved = scale_to_load(TASKS, TWO_CORES, percent)
    assert offered_load(moved, TWO_CORES) * 100 == pytest.approx(percent, rel=0.01)
    assert [each.duration_ms for each in moved] == [each.duration_ms for each in TASKS]
    times = [each.submit_ms for each in moved]
    assert times == sorted(times)
    assert times[1] * 2 == pytest.approx(times[2], abs=2)


def test_unreachable_load_is_rejected():
    with pytest.raises(InvalidRequest, match="this trace offers at most"):
        scale_to_load(TASKS, TWO_CORES, 200)
