"""A task in a child process gives the same answers as on a decoded copy, and leaves nothing behind."""

import os
import signal
import time

import psutil
import pytest

from raftalloc.core.codec.entries import encode_state
from raftalloc.core.model.commands import Release
from raftalloc.errors import InvalidRequest, Rejected, ReplicaFailed
from raftalloc.server.worker import child_copy
from raftalloc.server.worker.child_copy import cpu_seconds, run_in_child
from raftalloc.server.worker_errors import serialize_error
from raftalloc.service.reads.forecast import HYPOTHETICAL, encode_hypothetical, forecast
from raftalloc.service.reads.start_ranges import predict_ranges
from tests.analytics.analysis.recorded import DAY, RecordedLog
from tests.core.support.commands import allocate, node
from tests.service.reads.start_workload import recent_work

# Unlike the query worker, pytest has threads.
pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")


def job(team):
    return allocate(team, agent_type=team, cpu=4000, duration_ms=3_600_000, wait_ms=DAY * 1000)


@pytest.fixture
def log(monkeypatch):
    """Two teams have finished runs of various lengths, one running job each, and a backlog."""
    monkeypatch.setattr(child_copy, "SMALL_STATE", 0)
    log = RecordedLog(node("n", cpu=8000))
    for number, team in enumerate("ab" * 10):
        (granted,) = log.at(log.now, job(team))
        log.at(log.now + 100 + 70 * number, Release(granted.subject, granted.token, team))
    log.at(DAY, *map(job, "abaab"))
    return log


@pytest.mark.parametrize("encoded", [b"", encode_hypothetical(job("b"), "local")], ids=bool)
def test_answers_equal_those_from_a_copy_and_the_state_is_unchanged(log, encoded):
    state, recent, before = log.state, recent_work(log), encode_state(log.state)
    targets = list(state.queue.requests)
    subject = HYPOTHETICAL if encoded else targets[0]
    arguments = targets, encoded, state.now_ms + 5_000
    starts = forecast(state, *arguments, run=run_in_child)
    ranges = predict_ranges(state, recent, *arguments, run=run_in_child)
    assert encode_state(state) == before
    assert starts == forecast(state, *arguments)
    assert ranges == predict_ranges(state, recent, *arguments)
    assert starts.starts[subject] > state.now_ms
    assert 0 < ranges.get(subject).earliest_ms < ranges.get(subject).latest_ms


@pytest.mark.parametrize(
    "error",
    [
        InvalidRequest("event_sequence", "is too large", "use 0"),
        Rejected("NOT_FOUND", "no such event", field="id", remedy="list them", numbers={"id": 7}),
    ],
)
def test_an_error_reaches_the_caller(log, error):
    def fail(_state):
        raise error

    with pytest.raises(type(error)) as raised:
        run_in_child(log.state, fail)
    assert serialize_error(raised.value) == serialize_error(error)


def test_an_unexpected_error_is_a_failure_that_names_it(log):
    with pytest.raises(ReplicaFailed, match="ZeroDivisionError"):
        run_in_child(log.state, lambda _: 1 // 0)


def test_a_large_result_arrives_and_leaves_no_process_or_descriptor(log):
    descriptors = psutil.Process().num_fds()
    data = run_in_child(log.state, lambda _: (b"%d" % os.getpid()).ljust(1 << 20))
    assert len(data) == 1 << 20
    assert not psutil.pid_exists(int(data))
    assert psutil.Process().num_fds() <= descriptors


def test_a_killed_child_is_an_error(log):
    with pytest.raises(ChildProcessError, match="without a result"):
        run_in_child(log.state, lambda _: signal.raise_signal(signal.SIGKILL))


def test_a_refused_fork_leaves_no_descriptor(log, monkeypatch):
    def refuse():
        raise BlockingIOError

    monkeypatch.setattr(os, "fork", refuse)
    descriptors = psutil.Process().num_fds()
    with pytest.raises(BlockingIOError):
        run_in_child(log.state, id)
    assert psutil.Process().num_fds() <= descriptors


def test_cpu_time_includes_that_of_children(log):
    def spin(_state):
        while time.process_time() < 0.05:
            pass
        return b""

    before = cpu_seconds()
    run_in_child(log.state, spin)
    assert cpu_seconds() - before >= 0.04


def test_a_child_ends_when_its_parent_is_killed(log):
    reader, writer = os.pipe()

    def outlive_parent(_state):
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(5)
        os.write(writer, b"still running")

    def start_child(state):
        run_in_child(state, outlive_parent)

    with pytest.raises(ChildProcessError):
        run_in_child(log.state, start_child)
    os.close(writer)
    with open(reader, "rb") as pipe:
        assert pipe.read() == b""
