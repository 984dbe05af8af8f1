"""Requeued victims keep their original request, and never overtake their preemptor."""

from typing import Any

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import CRITICAL, LOW
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from raftalloc.core.state.queue import pending as queue
from tests.core.support.commands import allocate, node, not_none
from tests.core.support.harness import Harness
from tests.marks import slow_after_first

GRACE_MS = 5_000


def harness(*, order: int, **settings: Any) -> Harness:
    """Enable preemption on a node of four cores."""
    made = Harness(oracle=True)
    queue_settings = commands.SetQueue(
        order=order, preemption=commands.LOWER_PRIORITY, grace_ms=GRACE_MS, min_run_ms=0, **settings
    )
    made.submit_at(1_000, queue_settings, node("n1", cpu=4000))
    return made


def queue_positions(made: Harness) -> dict[str, int]:
    """Return the position of each pending request."""
    return {w.agent_id: w.position for w in views.pending_requests(made.state)}


@pytest.mark.parametrize("order", slow_after_first(commands.ORDERS))
def test_victim_ranks_behind_its_pending_preemptor(order: int):
    made = harness(order=order, ageing_ms=2_000)
    made.submit_at(2_000, allocate("poor", cpu=4000, priority=LOW, wait_ms=900_000, requeue=True))
    # The two members start in turn. After the first, `rich` has a larger share than `poor`.
    rich = allocate("rich", cpu=4000, priority=CRITICAL, wait_ms=900_000, count=2)
    made.submit_at(2_001, rich)
    # This request ranks between them: its type holds nothing, and it precedes the requeue.
    made.submit_at(2_002, allocate("fair", cpu=4000, priority=LOW, wait_ms=900_000))
    made.submit_at(2_001 + GRACE_MS, commands.Tick())
    waiting = queue_positions(made)
    assert waiting["rich"] < waiting["poor"]
    for later_ms in range(0, 40_000, 1_000):
        made.submit_at(2_002 + GRACE_MS + later_ms, commands.Tick())
        waiting = queue_positions(made)
        assert waiting["rich"] < waiting["poor"], "it has aged past its preemptor"
    first = next(iter(made.world.live))
    token = made.world.live[first].grant.token
    made.submit_at(60_000, commands.Release(first, token, "rich"))
    assert made.world.live[first + 1].grant.agent_id == "rich"


def test_requeued_request_keeps_its_terms_and_restarts_ageing():
    made = harness(order=commands.PRIORITY, ageing_ms=60_000)
    made.use_oracle = False  # the oracle does not model placement specs
    batch = allocate(
        "batch", cpu=3000, priority=LOW, wait_ms=70_000, duration_ms=50_000, lease_ttl_ms=9_000,
        requeue=True, constraints=(), terms=PlacementSpec(labels=(("app", "x"),)), count=2,
    )  # fmt: skip
    made.submit_at(2_000, batch)
    made.submit_at(3_000, allocate("urgent", cpu=4000, priority=CRITICAL, wait_ms=60_000))
    made.submit_at(3_000 + GRACE_MS, commands.Tick())
    (requeued,) = [w.queued for w in made.state.queue.requests.values() if w.queued.again_of]
    assert (requeued.demand, requeued.terms, requeued.count) == (batch.demand, batch.terms, 1)
    assert (requeued.duration_ms, requeued.lease_ttl_ms) == (50_000, 9_000)
    assert requeued.deadline_ms == 3_000 + GRACE_MS + 70_000
    waiting = made.state.queue.requests[requeued.request_id]
    assert (waiting.level, waiting.queued_ms) == (0, 3_000 + GRACE_MS)
    assert (
        not_none(views.pending_request(made.state, requeued.request_id)).again_of
        == requeued.again_of
    )


def test_victim_is_requeued_only_on_request():
    made = harness(order=commands.PRIORITY)
    made.submit_at(2_000, allocate("batch", cpu=4000, priority=LOW, wait_ms=70_000))
    made.submit_at(3_000, allocate("urgent", cpu=4000, priority=CRITICAL, wait_ms=60_000))
    made.submit_at(3_000 + GRACE_MS, commands.Tick())
    assert queue_positions(made) == {}


def test_full_queue_ends_a_victim_without_requeueing(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(queue, "PENDING_MAX", 1)
    made = harness(order=commands.PRIORITY)
    made.submit_at(2_000, allocate("batch", cpu=4000, priority=LOW, wait_ms=70_000, requeue=True))
    made.submit_at(3_000, allocate("urgent", cpu=4000, priority=CRITICAL, wait_ms=60_000))
    made.use_oracle = False
    made.submit_at(3_000 + GRACE_MS, commands.Tick())
    assert queue_positions(made) == {}


@pytest.mark.slow
def test_requeued_allocation_can_be_preempted_repeatedly():
    made = harness(order=commands.PRIORITY)
    made.submit_at(1_000, allocate("batch", cpu=4000, priority=LOW, wait_ms=900_000, requeue=True))
    for number in range(3):
        at_ms = 10_000 + number * 20_000
        urgent = allocate(f"urgent{number}", cpu=4000, priority=CRITICAL, wait_ms=60_000)
        made.submit_at(at_ms, commands.Tick())
        made.submit_at(at_ms + 1, urgent)
        made.submit_at(at_ms + 1 + GRACE_MS, commands.Tick())
        live = list(made.world.live.values())
        assert [each.grant.agent_id for each in live] == [f"urgent{number}"]
        grant = live[0].grant
        made.submit_at(
            at_ms + 9_000, commands.Release(grant.allocation_id, grant.token, grant.agent_id)
        )
    (last,) = made.world.live.values()
    assert last.grant.agent_id == "batch"
