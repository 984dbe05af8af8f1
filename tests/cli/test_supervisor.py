"""When the supervisor of `raftalloc run` stops a job that is to survive an outage."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftalloc.cli.job.supervisor import Supervisor
from raftalloc.client.handles.tracking import LEASE_UNCONFIRMED
from raftalloc.errors import Rejected

END = datetime(2027, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("end_imposed", "preempt_at", "is_stopped"),
    [(False, None, True), (True, END, True), (True, None, False)],
)
def test_imposed_end_stops_the_job_only_after_a_notice(end_imposed, preempt_at, is_stopped):
    allocation = SimpleNamespace(
        id=1,
        granted_at=END,
        ends_at=END,
        expires_at=END,
        end_imposed=end_imposed,
        preempt_at=preempt_at,
        lost=Rejected(LEASE_UNCONFIRMED, "no leader"),
        wait_moved=asyncio.Event().wait,
    )
    job = Mock(exit_code=None, has_timed_out=False, poll=Mock(side_effect=[True, False]))

    async def supervise():
        await Supervisor(Mock(), allocation, lease_s=4, notice_s=0, survives_outage=True).run(job)

    asyncio.run(supervise())
    assert job.terminate.called == is_stopped


@pytest.mark.parametrize(("code", "is_advised"), [(LEASE_UNCONFIRMED, True), ("EXPIRED", False)])
def test_job_that_is_stopped_for_an_outage_names_a_longer_lease(code, is_advised, capsys):
    allocation = Mock(
        id=1, ends_at=None, lost=Rejected(code, "lost"), wait_moved=asyncio.Event().wait
    )
    job = Mock(exit_code=None, has_timed_out=False, poll=Mock(side_effect=[True, False]))

    async def supervise():
        await Supervisor(Mock(), allocation, lease_s=30, notice_s=0, survives_outage=False).run(job)

    asyncio.run(supervise())
    assert ("--lease 5m" in capsys.readouterr().err) == is_advised


def supervise_silent_end(*, survives_outage=False, end_imposed=False):
    """Return the supervisor of a job whose allocation has reached its end during an outage."""
    allocation = Mock(
        id=1,
        granted_at=END,
        ends_at=END,
        end_imposed=end_imposed,
        preempt_at=None,
        lost=Rejected(LEASE_UNCONFIRMED, "the cluster does not answer"),
        wait_moved=asyncio.Event().wait,
    )
    job = Mock(exit_code=None, has_timed_out=False, poll=Mock(side_effect=[True, False]))

    async def supervise():
        supervisor = Supervisor(
            Mock(), allocation, lease_s=30, notice_s=0, survives_outage=survives_outage
        )
        await supervisor.run(job)
        return supervisor

    return asyncio.run(supervise())


@pytest.mark.parametrize("survives_outage", [False, True])
def test_duration_that_ends_in_an_outage_is_no_preemption(survives_outage, capsys):
    assert not supervise_silent_end(survives_outage=survives_outage).was_preempted
    (message,) = capsys.readouterr().err.splitlines()
    assert message == "raftalloc: allocation 1 has reached its end; stopping the command"


def test_imposed_end_in_an_outage_is_a_preemption():
    assert supervise_silent_end(end_imposed=True).was_preempted
