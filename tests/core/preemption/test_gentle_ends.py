"""A termination with a grace period, or for idle GPUs, gives a notice that nothing withdraws."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Terminate
from raftalloc.core.model.events import Ended, Preempting, Terminated
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.support.commands import allocate, node, quota, quota_with
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

GENTLE = Terminate(1, "disk swap", grace_ms=5 * MINUTE)
IDLE = Terminate(1, "idle", is_idle=True)


def running(**settings):
    harness = Harness(node("n", ("T4",)), quota_with("lab", gpu_idle_timeout_ms=MINUTE))
    harness.submit(quota("a", "lab"), allocate(gpu=1000, **settings))
    return harness


@pytest.mark.parametrize(
    ("command", "grace_ms", "reason"),
    [(GENTLE, 5 * MINUTE, "TERMINATED"), (IDLE, 30_000, "PREEMPTED")],
)
def test_work_ends_after_its_notice_and_is_not_requeued(command, grace_ms, reason):
    harness = running(requeue=True, wait_ms=DAY)
    harness.submit(command)
    assert harness.values(Preempting, "deadline_ms") == [harness.state.now_ms + grace_ms]
    assert harness.values(Terminated, "principal") == ["" if command.is_idle else "local"]
    harness.advance(grace_ms - 1)
    assert not harness.events(Ended)
    harness.advance(1)
    assert harness.values(Ended, "reason") == [reason]
    assert not harness.state.live_count() + harness.state.pending_count()


def test_cancelled_drain_does_not_spare_terminated_work():
    harness = running()
    harness.submit(GENTLE)
    harness.submit(commands.Drain("n", harness.state.now_ms + 10_000))
    harness.submit(commands.Uncordon("n"))
    harness.advance(5 * MINUTE)
    assert harness.values(Ended, "reason") == ["TERMINATED"]


def test_termination_keeps_an_earlier_deadline_and_outlasts_its_preemptor():
    harness = running(priority=commands.LOW)
    harness.submit(commands.SetQueue(preemption=commands.LOWER_PRIORITY))
    harness.advance(HOUR)
    rival = harness.submit(allocate("b", gpu=1000, priority=commands.CRITICAL, wait_ms=DAY)).subject
    harness.submit(GENTLE)
    harness.submit(commands.Cancel(rival, "b"))
    harness.advance(30_000)
    assert harness.values(Ended, "reason") == ["TERMINATED"]


@pytest.mark.parametrize(
    "exemption", [{"protected": True}, {"terms": PlacementSpec(await_release=True)}]
)
def test_idleness_does_not_end_exempt_work(exemption):
    harness = running(**exemption)
    harness.submit(IDLE)
    harness.advance(HOUR)
    assert harness.state.live_count() == 1
    assert not harness.events(Preempting)
