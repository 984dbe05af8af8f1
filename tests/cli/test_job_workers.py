"""When the spared workers of a job are due for SIGTERM."""

import math

import pytest

from raftalloc.cli.job import workers

PROGRAM, RANK, POOL_WORKER, LATE_SUBPROCESS = 10, 11, 12, 13


@pytest.fixture
def due_times(monkeypatch):
    """Return when each worker is due, given the grace periods that start at some times."""
    monkeypatch.setattr(workers, "_is_python", lambda _: True)
    monkeypatch.setattr(workers, "_is_data_loader", lambda _: False)
    monkeypatch.setattr(workers, "_is_worker", lambda pid: pid != PROGRAM)
    monkeypatch.setattr(workers, "_handles_sigterm", lambda pid: pid != POOL_WORKER)
    monkeypatch.setattr(workers.host, "parent_id", lambda _: PROGRAM)
    monkeypatch.setattr(workers.host, "ancestors", lambda _: [])
    monkeypatch.setattr(workers.host, "descendants", lambda _: [LATE_SUBPROCESS])
    monkeypatch.setattr(workers, "loop_time", lambda: now)
    now = 0.0

    def simulate(grace_periods):
        nonlocal now
        spared = workers.SparedWorkers()
        spared.select([PROGRAM, RANK, POOL_WORKER])
        times = {}
        while spared.pids:
            if now in grace_periods:
                spared.limit(grace_periods[now])
            times |= dict.fromkeys(spared.pop_due(), now)
            now += 0.25
        return times

    return simulate


@pytest.mark.parametrize(
    ("grace_periods", "due_s"),
    [
        pytest.param({0: 30}, 15, id="default"),
        pytest.param({0: 1}, 0.5, id="no notice"),
        pytest.param({0: 600}, 300, id="long"),
        pytest.param({0: math.inf, 1: math.inf}, 5, id="repeated kill"),
        pytest.param({0: math.inf, 1: 3}, 2.5, id="kill before a short notice"),
    ],
)
def test_worker_and_its_new_subprocess_are_signalled_in_time(due_times, grace_periods, due_s):
    assert due_times(grace_periods) == {POOL_WORKER: due_s, LATE_SUBPROCESS: due_s}


@pytest.mark.usefixtures("due_times")
def test_worker_with_a_handler_is_not_spared():
    spared = workers.SparedWorkers()
    spared.select([PROGRAM, RANK, POOL_WORKER])
    assert spared.pids == {POOL_WORKER}
