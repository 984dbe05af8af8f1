"""Backfill compared with Slurm.

The example is from the header of src/plugins/sched/backfill/backfill.c. A job runs on lx[01-04] of eight nodes.
The top pending job needs five nodes including lx05, so it reserves lx05 and four others. The next job needs any
three nodes and would run past that start, so it may use only lx[06-08].
"""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Constraint, SetQueue
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.records import GRANTED, QUEUED
from raftalloc.core.query import views
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

HOUR = 3_600_000
LX = tuple(f"lx0{number}" for number in range(1, 9))
TOP = (Constraint("name", commands.IN, ("lx01", "lx02", "lx03", "lx04", "lx05")),)


def fleet(harness: Harness) -> None:
    for name in LX:
        harness.submit_at(1000, node(name, cpu=1000, attributes=(("name", name),)))


@pytest.mark.parametrize("backfill", [commands.CONSERVATIVE, commands.EASY])
def test_slurm_backfill_uses_only_unplanned_nodes(backfill):
    harness = Harness(oracle=True)
    fleet(harness)
    harness.submit_at(1000, SetQueue(order=commands.PRIORITY, backfill=backfill))
    first_four = (Constraint("name", commands.IN, LX[:4]),)
    running = allocate(
        "run", cpu=1000, count=4, gang=True, duration_ms=HOUR, constraints=first_four
    )
    assert harness.submit_at(1000, running).count == 4
    top = allocate(
        "top", cpu=1000, count=5, gang=True, duration_ms=HOUR, wait_ms=9 * HOUR, priority=commands.HIGH,
        constraints=TOP,
    )  # fmt: skip
    assert harness.submit_at(1001, top).status == QUEUED
    later = allocate("next", cpu=1000, count=3, gang=True, duration_ms=2 * HOUR, wait_ms=HOUR)
    assert harness.submit_at(1002, later).status == GRANTED
    assert sorted(g.node_id for g in harness.last_events(Granted)) == ["lx06", "lx07", "lx08"]
    (plan,) = harness.last_events(Promised)
    assert (plan.request_id, plan.start_ms) == (5, 1000 + HOUR)
    assert "lx05" in plan.nodes
    assert (
        harness.submit_at(1003, allocate("more", cpu=1000, duration_ms=2 * HOUR)).status != GRANTED
    )
    assert (
        harness.submit_at(1004, allocate("short", cpu=1000, duration_ms=HOUR // 2)).status
        == GRANTED
    )
    harness.submit_at(1000 + HOUR, commands.Tick())
    assert {a.agent_id for a in views.allocations(harness.state)} == {"top", "next"}


def test_greedy_backfill_plans_no_start():
    harness = Harness(oracle=True)
    fleet(harness)
    harness.submit_at(1000, SetQueue(order=commands.PRIORITY, backfill=commands.GREEDY))
    harness.submit_at(1000, allocate("run", cpu=1000, count=4, gang=True, duration_ms=HOUR))
    harness.submit_at(1001, allocate("top", cpu=1000, count=8, gang=True, wait_ms=9 * HOUR))
    assert (
        harness.submit_at(1002, allocate("next", cpu=1000, duration_ms=2 * HOUR)).status == GRANTED
    )
    assert harness.last_events(Promised) == []


def test_only_conservative_backfill_protects_the_second_job():
    """As in Flux and Slurm, EASY backfill protects only the first blocked job."""
    for backfill, may_pass in ((commands.EASY, True), (commands.CONSERVATIVE, False)):
        harness = Harness(oracle=True)
        harness.submit_at(1000, SetQueue(order=commands.PRIORITY, backfill=backfill))
        harness.submit_at(1000, node("n1", cpu=2000), node("n2", cpu=2000, memory=1024))
        on_n2 = allocate("b", memory=1024, cpu=1000, duration_ms=HOUR)
        harness.submit_at(1000, on_n2, allocate("a", cpu=2000, duration_ms=HOUR))
        harness.submit_at(
            1001, allocate("first", cpu=2000, wait_ms=9 * HOUR, priority=commands.HIGH)
        )
        harness.submit_at(1001, allocate("second", cpu=2000, memory=1024, wait_ms=9 * HOUR))
        request = allocate("third", cpu=1000, duration_ms=2 * HOUR, priority=commands.LOW)
        assert (harness.submit_at(1002, request).status == GRANTED) == may_pass
