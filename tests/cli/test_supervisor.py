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
