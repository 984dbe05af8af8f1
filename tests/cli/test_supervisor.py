"""When and why the supervisor of `raftalloc run` stops a job that ignores SIGTERM."""

import asyncio
import math
import os
import signal
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.api.v1 import types_pb2
from raftalloc.cli.job import grant_end, supervisor
from raftalloc.client.handles.known_end import LEASE_UNCONFIRMED
from raftalloc.client.handles.tracking import Move
from raftalloc.errors import Rejected

GRANT = datetime(2027, 1, 1, tzinfo=UTC)
SILENCE = Rejected(LEASE_UNCONFIRMED, "the cluster does not answer")
STEP_S = 0.05


def at(seconds):
    return GRANT + timedelta(seconds=seconds)


@pytest.fixture
def supervise(monkeypatch):
    """Return a function that supervises a job for a minute of virtual time, or until it is killed."""
    result = SimpleNamespace(now=0.0, polls=0, terminated_at=None, killed_at=None)
    for module in grant_end, supervisor:
        monkeypatch.setattr(module, "loop_time", lambda: result.now)
    reports, writer = os.pipe()

    async def wait_for_change(_, seconds):
        await asyncio.sleep(0)
        result.now += seconds

    monkeypatch.setattr(supervisor.Supervisor, "_wait_for_change", wait_for_change)

    def poll():
        result.polls += 1
        return result.killed_at is None and result.now < 60

    def terminate():
        result.terminated_at = result.now
        result.job.needs_frequent_polls = True

    def send(signum):
        assert signum == signal.SIGKILL
        result.killed_at = result.now

    def run(*, survives_outage=False, offset_s=math.inf, move=None, **fields):
        known_end = SimpleNamespace(clock_offset_s=offset_s - GRANT.timestamp())
        allocation = SimpleNamespace(
            id=1,
            granted_at=GRANT,
            ends_at=None,
            expires_at=None,
            end_imposed=False,
            preempt_at=None,
            preempt_reason="",
            lost=None,
            _listeners=[],
            _message=types_pb2.Allocation(),
            renew=AsyncMock(),
            wait_moved=AsyncMock(return_value=move) if move else asyncio.Event().wait,
            _trackers=[SimpleNamespace(known_end=known_end)],
        )
        vars(allocation).update(fields)
        job = result.job = Mock(exit_code=None, has_timed_out=False, was_sent_sigterm=False)
        job.configure_mock(poll=poll, terminate=terminate, send=send)
        job.configure_mock(reports=reports, needs_frequent_polls=False)
        subject = supervisor.Supervisor(
            AsyncMock(), allocation, lease_s=30, notice_s=0, survives_outage=survives_outage
        )
        allocation.id = move.new_id if move else 1
        asyncio.run(subject.run(job))
        result.end = subject.stopped_by
        return result

    yield run
    os.close(reports)
    os.close(writer)


def test_an_idle_job_is_polled_twice_a_second(supervise):
    assert 120 <= supervise().polls < 150  # A new job is polled more often.


@pytest.mark.parametrize(
    ("fields", "terminated_at", "killed_at", "is_early"),
    [
        ({"ends_at": at(20), "expires_at": at(20)}, 18.75, 19.75, False),
        ({"ends_at": at(1), "expires_at": at(1)}, 0.8, 0.9, False),
        ({"ends_at": at(20), "offset_s": -5}, 13.75, 14.75, False),
        ({"ends_at": at(40), "expires_at": at(30)}, 28.75, 29.75, True),
        ({"ends_at": at(20), "expires_at": at(20), "end_imposed": True}, 18.75, 19.75, True),
        ({"preempt_at": at(10)}, 0, 9.75, True),
        ({"move": Move(1, "a", 2, "b", at(10))}, 0, 9.75, True),
        ({"lost": Rejected("TERMINATED", "ended")}, 0, 1.05, True),
    ],
)
def test_signals_precede_a_known_end(supervise, fields, terminated_at, killed_at, is_early):
    result = supervise(**fields)
    assert result.terminated_at == pytest.approx(terminated_at, abs=1.1 * STEP_S)
    assert result.killed_at == pytest.approx(killed_at, abs=1.1 * STEP_S)
    assert result.end.is_early == is_early


@pytest.mark.parametrize(
    ("end_imposed", "preempt_at", "is_stopped"),
    [(False, None, True), (True, at(40), True), (True, None, False)],
)
def test_imposed_end_stops_a_surviving_job_only_after_a_notice(
    supervise, end_imposed, preempt_at, is_stopped
):
    ends = {"ends_at": at(40), "expires_at": at(30), "preempt_at": preempt_at}
    result = supervise(survives_outage=True, lost=SILENCE, end_imposed=end_imposed, **ends)
    assert (result.terminated_at is not None) == is_stopped
    assert result.killed_at == (pytest.approx(39.8, abs=0.1) if is_stopped else None)


@pytest.mark.parametrize(
    ("fields", "is_advised"),
    [
        ({"expires_at": at(30)}, True),
        ({"lost": SILENCE}, True),
        ({"lost": Rejected("EXPIRED", "lost")}, False),
    ],
)
def test_job_that_is_stopped_for_an_outage_names_a_longer_lease(
    supervise, fields, is_advised, capsys
):
    supervise(**fields)
    assert ("--lease 5m" in capsys.readouterr().err) == is_advised


@pytest.mark.parametrize("survives_outage", [False, True])
def test_duration_that_ends_in_an_outage_is_no_preemption(supervise, survives_outage, capsys):
    result = supervise(survives_outage=survives_outage, ends_at=GRANT, lost=SILENCE)
    assert not result.end.is_early
    (message,) = capsys.readouterr().err.splitlines()
    assert message == "raftalloc: allocation 1 ends at 00:00:00 UTC; stopping the command"


def test_imposed_end_in_an_outage_is_a_preemption(supervise):
    assert supervise(ends_at=GRANT, end_imposed=True, lost=SILENCE).end.is_early
