"""The work for one grant is bounded. It is counted, not timed."""

from collections import Counter
from typing import Any

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.model.commands import CRITICAL, SetQueue
from raftalloc.core.model.records import GRANTED
from raftalloc.core.placement import timeline
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.order import pairs, ranking
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

HOUR_MS = 3_600_000
DEPTH = 16


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the calls of expensive functions."""
    calls: Counter[str] = Counter()

    def count(module: Any, name: str) -> None:
        original = getattr(module, name)

        def counted(*args: Any, **kwargs: Any) -> Any:
            calls[name] += 1
            return original(*args, **kwargs)

        monkeypatch.setattr(module, name, counted)

    count(timeline, "project_row")
    count(pairs.QueueRank, "is_behind")
    count(ranking, "best_slot")
    count(planning, "earliest_start")
    return calls


def test_backfill_work_is_independent_of_queue_length(
    counts: Counter[str],
):
    """256 requests wait in 64 buckets, and 16 have planned starts."""
    harness = Harness(replicas=None)
    harness.submit_at(1000, SetQueue(depth=DEPTH), *[node(f"n{at}", cpu=8000) for at in range(40)])
    runs = [allocate("a", cpu=6000, duration_ms=HOUR_MS + 1000 * at) for at in range(40)]
    waits = {"duration_ms": HOUR_MS, "wait_ms": HOUR_MS}
    harness.submit_at(
        1000, *runs, *[allocate("w", cpu=4000 + at % 64, **waits) for at in range(256)]
    )
    for _ in range(2):
        harness.submit_at(1001, allocate("b", cpu=100, duration_ms=HOUR_MS))
    assert len(harness.state.planned_starts.by_id) == DEPTH
    for _ in range(8):
        counts.clear()
        assert (
            harness.submit_at(1002, allocate("b", cpu=100, duration_ms=2 * HOUR_MS)).status
            == GRANTED
        )
        assert counts["is_behind"] <= DEPTH + 4
        assert counts["project_row"] <= 4
        assert counts["best_slot"] <= 2
        assert not counts["earliest_start"]


def test_top_ranked_request_is_compared_only_with_the_head(
    counts: Counter[str],
):
    harness = Harness(replicas=None)
    harness.submit_at(1000, node("n1", cpu=8000), allocate("a", cpu=6000, duration_ms=HOUR_MS))
    harness.submit_at(1000, allocate("w", cpu=8000, wait_ms=HOUR_MS))
    harness.submit_at(1001, allocate("b", cpu=100, duration_ms=1000))
    assert harness.state.planned_starts.by_id
    counts.clear()
    assert harness.submit_at(1002, allocate("b", cpu=100, priority=CRITICAL)).status == GRANTED
    assert counts["is_behind"] <= 2


def test_failed_plan_is_not_retried_on_every_grant(counts: Counter[str]):
    """Eight requests without durations get all future capacity, so no other can be planned."""
    harness = Harness(replicas=None)
    harness.submit_at(1000, SetQueue(depth=DEPTH), *[node(f"n{at}", cpu=8000) for at in range(8)])
    runs = [allocate("a", cpu=6000, duration_ms=HOUR_MS + 1000 * at) for at in range(8)]
    harness.submit_at(
        1000, *runs, *[allocate("w", cpu=4001 + at, wait_ms=HOUR_MS) for at in range(40)]
    )
    harness.submit_at(1001, allocate("b", cpu=10, duration_ms=1000))
    deferred = [
        pending for pending in harness.state.queue.requests.values() if pending.next_plan_ms
    ]
    assert (len(harness.state.planned_starts.by_id), len(deferred)) == (8, DEPTH - 8)
    assert {pending.next_plan_ms for pending in deferred} == {1001 + planning.REPLAN_INTERVAL_MS}
    restored = decode_state(encode_state(harness.state)).queue.requests
    assert [pending.next_plan_ms for pending in restored.values() if pending.next_plan_ms] == [
        1001 + 15_000
    ] * 8
    counts.clear()
    for at_ms in (1002, 5000, 1000 + planning.REPLAN_INTERVAL_MS):
        assert harness.submit_at(at_ms, allocate("b", cpu=10, duration_ms=1000)).status == GRANTED
    assert counts["earliest_start"] == 0
    assert (
        harness.submit_at(1001 + planning.REPLAN_INTERVAL_MS, allocate("b", cpu=10)).status
        == GRANTED
    )
    assert counts["earliest_start"] == DEPTH - 8
