"""Screening skips the buckets that nodes, providers and quotas block, and changes no decision."""

from unittest.mock import Mock

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from raftalloc.core.scheduler import turn
from raftalloc.core.scheduler.screening.candidates import Candidates
from tests.core.support.commands import allocate, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.core.support.scarcity import SETTINGS, ScarceCluster
from tests.marks import campaign, heavy_after_first
from tools.bench.busy.shortages import SHORTAGES
from tools.bench.busy.simulated.shortage_queue import ShortageQueue


def disable_screening(monkeypatch):
    """Make every pass try every bucket."""

    def select_all(candidates, state, slots, cursors):
        candidates.mask = slots & state.queue.buckets.all_slots()

    monkeypatch.setattr(Candidates, "__init__", select_all)
    monkeypatch.setattr(Candidates, "screen_after_failure", Mock())
    monkeypatch.setattr("raftalloc.core.scheduler.admission.may_be_unblocked", lambda *_: True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", heavy_after_first(range(1, 1 + len(SETTINGS) * campaign(short=2, long=20)))
)
def test_screening_changes_no_event(seed, monkeypatch):
    screened = ScarceCluster(Harness(replicas=None), seed).run(steps=30)
    disable_screening(monkeypatch)
    assert ScarceCluster(Harness(replicas=None), seed).run(steps=30) == screened


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(len(SETTINGS) * campaign(short=1, long=10)))
def test_restored_replicas_decide_alike_beside_a_queue(seed):
    harness = Harness()  # It compares its replicas after each entry.
    ScarceCluster(harness, 1_000 + seed).run(steps=20)
    assert harness.events(Granted)


@pytest.mark.parametrize("shortage", SHORTAGES)
def test_a_grant_beside_a_queue_takes_few_attempts(shortage):
    costs = ShortageQueue(shortage, depth=50).run(releases=60)
    assert costs.competing_grants > 0
    assert costs.attempts_per_grant < 2.5


def test_requeued_victims_add_no_attempts():
    assert ShortageQueue("provider", depth=50, victims=2).run(releases=60).attempts_per_grant < 2.5


def test_a_request_whose_imposed_end_precedes_a_plan_may_use_the_planned_quota():
    harness = Harness(node("n1", cpu=99, disk=1), quota("a", cpu=8))
    harness.submit(reserve("b", disk=1, start_ms=5 * HOUR, duration_ms=HOUR))
    harness.submit(allocate(cpu=4, duration_ms=10 * HOUR))
    harness.submit(allocate(cpu=8, priority=commands.HIGH, wait_ms=DAY))
    brief = harness.submit(allocate(cpu=4, duration_ms=HOUR)).subject
    open_ended = harness.submit(allocate(cpu=2, wait_ms=DAY)).subject
    harness.release(brief)
    assert open_ended in harness.values(Granted, "request_id")


def test_a_shorter_grace_period_wakes_a_request_that_can_then_get_an_imposed_end():
    settings = commands.SetQueue(grace_ms=30 * MINUTE)
    harness = Harness(node("n1", cpu=20, disk=1), quota("a", cpu=8), settings)
    harness.submit(allocate(cpu=6, duration_ms=HOUR))
    harness.submit(reserve("b", disk=1, start_ms=20 * MINUTE, duration_ms=HOUR))
    harness.submit(allocate(cpu=8, priority=commands.HIGH, duration_ms=HOUR, wait_ms=DAY))
    waiter = harness.submit(allocate(cpu=2, wait_ms=DAY)).subject
    for min_run_ms in (1, 2, 3):  # Each causes a pass, which fills the caches.
        harness.submit(commands.SetQueue(min_run_ms=min_run_ms))
    assert waiter in harness.state.queue.requests
    harness.submit(commands.SetQueue(grace_ms=MINUTE))
    assert waiter in harness.values(Granted, "request_id")


def fill_planned_node(harness: Harness) -> None:
    """Leave 4 of 8 cores free, and plan all 8 for ten minutes from now."""
    harness.submit(allocate("x", cpu=4, duration_ms=10 * MINUTE))
    harness.submit(allocate("big", cpu=8, priority=commands.HIGH, wait_ms=DAY))


def fill_reserved_node(harness: Harness) -> None:
    harness.submit(reserve("big", cpu=8, start_ms=harness.now_ms + 10 * MINUTE, duration_ms=HOUR))


@pytest.mark.slow
@pytest.mark.parametrize("commit_node", [fill_planned_node, fill_reserved_node])
def test_a_release_tries_none_of_the_buckets_that_would_run_too_long(commit_node, monkeypatch):
    harness = Harness(node("n1", cpu=8), replicas=None)
    commit_node(harness)
    brief = harness.submit(allocate("x", cpu=4, duration_ms=MINUTE)).subject
    harness.submit(
        *(
            allocate(f"t{number}", cpu=cores, duration_ms=hours * HOUR, wait_ms=DAY)
            for number in range(50)
            for cores in (1, 2)
            for hours in (1, 2)
        )
    )
    short = harness.submit(allocate("t49", cpu=2, duration_ms=MINUTE, wait_ms=DAY)).subject
    if short not in harness.state.queue.requests:
        harness.release(short)
    monkeypatch.setattr(turn, "try_start", attempts := Mock(wraps=turn.try_start))
    harness.release(brief)
    assert short in harness.values(Granted, "request_id")
    assert {call.args[1].agent_type for call in attempts.call_args_list} <= {"t49"}
