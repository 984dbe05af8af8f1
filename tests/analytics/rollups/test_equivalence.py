"""Rollup queries equal a replay of the events, over any period of a random log."""

import math
from collections import Counter

import pytest

from raftalloc.analytics.rollups import fold as folds
from raftalloc.analytics.rollups import writer
from raftalloc.analytics.rollups.capacity.inventory import ANY
from raftalloc.analytics.rollups.history import HistoryQuery, read_history
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, MINUTE_MS
from raftalloc.analytics.rollups.query import Query
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core import machine
from raftalloc.core.model.events import PREEMPTED, Ended, Granted, Preempting, Resized, Spared
from raftalloc.core.state.root import State
from tests.analytics.ledger_checks import assert_reports_match
from tests.analytics.random_logs import random_log
from tests.analytics.rollups.history_checks import assert_history_adds_up
from tests.analytics.rollups.support import fold_log, stretch_log, totals
from tests.core.support import reservation_walk
from tests.marks import campaign, slow_after_first


def periods(log) -> list[tuple[int, int]]:
    """Return periods that start and end on entries, between them and beyond the log."""
    times = sorted(entry.at_ms for entry, _ in log)
    early, late = times[len(times) // 4], times[3 * len(times) // 4]
    return [
        (1, times[-1] + 777),
        (early, late),
        (early + 1, late + MINUTE_MS + 3),
        (late - 1, late + 2),
    ]


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=2, long=4))))
def test_reports_equal_the_ledger(seed: int, monkeypatch):
    log, _ = random_log(seed, 80)
    if seed % 2:  # Also end slices and batches early, and rebuild the dictionary often.
        monkeypatch.setattr(writer, "SLICE_FACTS_MAX", 40)
        monkeypatch.setattr(folds, "BATCH_EVENTS_MAX", 7)
        monkeypatch.setattr(folds, "_SPARE_NAMES", 5)
    log = stretch_log(log, (3 * DAY_MS, 0, 3 * HOUR_MS, 5 * MINUTE_MS)[seed % 4])
    fold = fold_log(log, restart_every=17 if seed < 2 else 0)
    assert_reports_match(log, Reader(fold, fold.now_ms + DAY_MS), periods(log))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=3)))
def test_reports_equal_the_ledger_with_every_kind_of_reservation(seed: int):
    log = reservation_walk.walk(seed, 80).history
    fold = fold_log(log, restart_every=23)
    assert_reports_match(log, Reader(fold, fold.now_ms + DAY_MS), periods(log)[:3])


@pytest.fixture(scope="module")
def walk():
    log = stretch_log(random_log(5, 120)[0], 2 * DAY_MS)
    fold = fold_log(log, restart_every=41)
    return log, Reader(fold, fold.now_ms + HOUR_MS)


@pytest.mark.slow
def test_each_step_of_a_series_equals_its_own_total(walk):
    log, reader = walk
    from_ms, until_ms = periods(log)[2]
    measures = ("allocated", "idle", "pending", "grants")
    for step_ms, checked in ((7 * MINUTE_MS, 3), (5 * HOUR_MS, 20), (DAY_MS, 3)):
        series = reader.query(Query(measures, from_ms, until_ms, ("kind",), step_ms)).rows
        whole = reader.query(Query(measures, from_ms, until_ms, ("kind",))).rows
        for row in whole:
            parts = [each.values for each in series if each.group == row.group]
            assert tuple(map(sum, zip(*parts, strict=True))) == row.values
        for start_ms in sorted({row.start_ms for row in series})[:checked]:
            assert start_ms % step_ms == 0
            step = Query(
                measures, max(from_ms, start_ms), min(until_ms, start_ms + step_ms), ("kind",)
            )
            expected = [row[1:] for row in reader.query(step).rows]
            assert [row[1:] for row in series if row.start_ms == start_ms] == expected


@pytest.mark.slow
def test_pending_demand_equals_the_queue_of_the_state(walk):
    log, reader = walk
    state, expected = State.genesis(), Counter()
    for index, (entry, events) in enumerate(log, 1):
        span_ms = max(0, entry.at_ms - state.now_ms)
        for pending in state.queue.requests.values():
            for kind, amount in pending.queued.demand:
                expected[pending.queued.agent_id, kind] += pending.remaining * amount * span_ms
        machine.fold(state, events, index=index, at_ms=entry.at_ms)
    assert +expected
    assert totals(reader, "pending", "agent", "kind", until_ms=state.now_ms) == +expected


def test_the_capacity_model_follows_the_state_and_its_peaks(walk):
    log, reader = walk
    state, levels, highest = State.genesis(), {}, Counter()
    for index, (entry, events) in enumerate(log, 1):
        machine.fold(state, events, index=index, at_ms=entry.at_ms)
        used = state.fleet.matrix.used.sum(axis=0).tolist()
        levels[state.now_ms] = Counter(dict(zip(state.kinds.names, used, strict=False)))
        highest |= levels[state.now_ms]
    model = reader.fold.capacity.allocated
    peaks, closing = (
        Counter({kind: each for (kind, pool, _), each in found.items() if pool == ANY})
        for found in (model.since(0), model.levels)
    )
    assert peaks
    assert closing == levels[state.now_ms]
    # A level that lasts less than a millisecond may or may not count.
    assert all(level <= peaks <= highest for level in levels.values())
    followed, waiting = totals(reader, "unmet", "blocker"), totals(reader, "waiting", "blocker")
    followed.pop("unknown::", None)
    waiting.pop("unknown::", None)
    del waiting["reservation::"]  # Draws from reservations ask nothing of the fleet.
    assert followed == waiting


def allocations_of(log, sized_at_ms: float = math.inf) -> dict[int, dict]:
    rows, now_ms = {}, 0
    for index, (entry, records) in enumerate(log, 1):
        now_ms = max(now_ms, entry.at_ms)
        for event in (record.event for record in records):
            if isinstance(event, Granted):
                rows[event.allocation_id] = {
                    "grant": event, "index": index, "from": now_ms, "to": 0, "demand": event.demand, "reason": "",
                    "node": event.node_id,
                }  # fmt: skip
            elif isinstance(event, Resized) and now_ms <= sized_at_ms:
                rows[event.allocation_id].update(demand=event.demand, node=event.node_id)
            elif isinstance(event, Preempting | Spared):
                rows[event.allocation_id]["notice"] = isinstance(event, Preempting)
            elif isinstance(event, Ended):
                rows[event.allocation_id].update(to=now_ms, reason=event.reason)
    return rows


def test_counts_equal_the_events(walk):
    log, reader = walk
    grants, waits, preemptions = Counter(), Counter(), Counter()
    for row in allocations_of(log).values():
        grant = row["grant"]
        grants[grant.workflow_id] += not grant.replaces
        waits[str(grant.priority)] += grant.waited_ms * (not grant.replaces)
        left_early = row.get("notice", False) and row["reason"] not in ("", "DURATION_ENDED")
        preemptions[grant.agent_id] += row["reason"] == PREEMPTED or left_early
    assert +waits
    assert totals(reader, "grants", "workflow") == +grants
    assert totals(reader, "waited_ms", "priority") == +waits
    assert totals(reader, "preemptions", "agent") == +preemptions


def test_history_pages_list_every_overlapping_allocation_once(walk):
    log, reader = walk
    agent = next(iter(allocations_of(log).values()))["grant"].agent_id
    for (from_ms, to_ms), agent_id in zip(periods(log), ("", agent, "", ""), strict=True):
        everything = allocations_of(log, to_ms)
        expected = [
            (row["index"], number, row["demand"], row["from"], row["to"], row["reason"])
            for number, row in everything.items()
            if agent_id in ("", row["grant"].agent_id)
            and row["from"] <= to_ms
            and (not row["to"] or row["to"] > from_ms or row["from"] >= from_ms)
        ]
        found, before = [], 0
        while before or not found:
            page = read_history(reader, HistoryQuery(agent_id, "", from_ms, to_ms, 7, before))
            assert page.rows
            assert page.complete_from_ms == from_ms
            found, before = [*found, *page.rows], page.next_before
        assert [
            (row.index, row.allocation_id, row.demand, row.granted_ms, row.ended_ms, row.reason)
            for row in found
        ] == sorted(expected, reverse=True)
        assert all(row.node_id == everything[row.allocation_id]["node"] for row in found)


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=2, long=30))))
def test_history_of_a_random_log_adds_up(seed: int):
    log = stretch_log(random_log(seed, 80)[0], (0, 3 * HOUR_MS)[seed % 2])
    fold = fold_log(log, restart_every=(0, 17, 41)[seed % 3])
    for from_ms, until_ms in periods(log):
        assert_history_adds_up(log, from_ms, until_ms, fold)
