"""Screening skips the buckets that plans and reservations block, and changes no decision."""

from __future__ import annotations

from random import Random  # noqa: TID251 - seeded
from unittest.mock import Mock

import numpy as np
import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import SetQueue
from raftalloc.core.model.events import Granted
from raftalloc.core.scheduler import screening, turn
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness

pytestmark = pytest.mark.slow

SETTINGS = {
    "defaults": SetQueue(),
    "holds": SetQueue(ageing_ms=MINUTE),
    "fifo": SetQueue(order=commands.FIFO, ageing_ms=2 * MINUTE),
    "fair tree": SetQueue(order=commands.PRIORITY_WITH_FAIR_TREE, half_life_ms=HOUR),
    "no backfill": SetQueue(backfill=commands.NO_BACKFILL),
    "preemption": SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0, ageing_ms=MINUTE),
}


def run_busy_fleet(settings: SetQueue, seed: int) -> list[object]:
    """Return the events of a full fleet with reservations and a mixed queue."""
    rng = Random(seed)
    nodes = [node(f"n{number}", cpu=8, memory=16) for number in range(4)]
    reservations = [
        reserve("r", cpu=6, start_ms=minutes * MINUTE, duration_ms=5 * MINUTE)
        for minutes in (4, 12, 90)
    ]
    harness = Harness(settings, *nodes, *reservations, replicas=None)
    for _ in range(100):
        harness.advance(rng.choice([1, SECOND, 20 * SECOND]))
        while len(harness.state.queue.requests) < 30:
            cores = rng.choice([1, 1, 2, 3, 4, 8])
            request = allocate(
                rng.choice("abc"),
                cpu=cores,
                memory=cores * rng.choice([1, 2]),
                priority=rng.choice([commands.LOW, commands.MEDIUM, commands.HIGH]),
                duration_ms=rng.choice([0, 5, 60, 120, 600, 7_200]) * SECOND,
                wait_ms=DAY,
                requeue=rng.random() < 0.2,
            )
            harness.submit(request)
        if grants := harness.live_grants():
            harness.release(rng.choice(grants).allocation_id)
    return harness.log


@pytest.mark.heavy
@pytest.mark.parametrize("name", SETTINGS)
def test_screening_changes_no_event(name, monkeypatch):
    screened = run_busy_fleet(SETTINGS[name], seed=1)
    monkeypatch.setattr(
        screening, "select_placeable", lambda _, slots, __: np.ones(len(slots), bool)
    )
    assert run_busy_fleet(SETTINGS[name], seed=1) == screened


def fill_planned_node(harness: Harness) -> None:
    """Leave 4 of 8 cores free, and plan all 8 for ten minutes from now."""
    harness.submit(allocate("x", cpu=4, duration_ms=10 * MINUTE))
    harness.submit(allocate("big", cpu=8, priority=commands.HIGH, wait_ms=DAY))


def fill_reserved_node(harness: Harness) -> None:
    harness.submit(reserve("big", cpu=8, start_ms=harness.now_ms + 10 * MINUTE, duration_ms=HOUR))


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
