"""Comparing scheduling settings by replaying one trace under each."""

import pytest

from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    ORDERS,
    POLICIES,
    SetQueue,
)
from raftalloc.replay.offline.comparison import Variant, build_row, describe_difference, variants
from raftalloc.replay.offline.runner import OfflineReplay
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.workload import make_workload
from tests.replay.offline.support import ONE_CORE, task


def test_each_variant_changes_one_setting():
    all_variants = list(variants(3))
    assert len(all_variants) == len(set(all_variants)) == len(POLICIES) + len(ORDERS) - 1 + 2 + 1
    names = ("policy", "order", "backfill", "preemption")
    for variant in all_variants[1:]:
        settings, base = variant.settings(), all_variants[0].settings()
        assert sum(settings[name] != base[name] for name in names) == 1


def test_preemption_is_not_tried_with_a_single_priority():
    assert not any(variant.preemption == LOWER_PRIORITY for variant in variants(1))


def replay(tasks, variant):
    run = OfflineReplay(
        ONE_CORE,
        make_workload(tasks, policy=variant.policy),
        queue=variant.queue_command(),
        keep_blocks=True,
    )
    assert run.run(lambda *_: None, lambda: False)
    return build_report(run.tally, run.run_info(policy="best_fit", finished=True))


URGENT = [
    task("low", duration_s=1000),
    task("high", submit_s=100, duration_s=10, priority=HIGH),
]


def test_victim_restarts_and_its_work_counts_as_wasted():
    """The victim is notified at 100 s with 30 s of grace. The urgent task runs from 130 to 140 s."""
    report = replay(URGENT, Variant(preemption=LOWER_PRIORITY))
    row = build_row(Variant(preemption=LOWER_PRIORITY), report)
    assert report["violations"] == []
    assert report["waits_s"]["HIGH"]["p50"] == 30
    assert (report["placed"], report["preempted"], report["restarted"]) == (3, 1, 1)
    assert report["waiting"] == 0
    assert row["wasted_minutes"] == {"cpu": round(130 / 60, 1)}
    assert row["preempted_per_grant"] == pytest.approx(1 / 3, abs=1e-5)
    assert report["waits_s"]["LOW"]["p99"] == 10


def test_without_preemption_nothing_is_wasted():
    report = replay(URGENT, Variant())
    assert build_row(Variant(), report)["wasted_minutes"] == {}
    assert report["waits_s"]["HIGH"]["p50"] == 900


def test_row_is_named_after_its_changed_setting():
    base = Variant().settings()
    assert describe_difference(base, base) == "best_fit, priority_with_fairshare, conservative"
    assert describe_difference(Variant(backfill=2).settings(), base) == "backfill easy"


def test_variant_sets_the_queue_order():
    """FIFO starts the earlier task first, and priority order the urgent one."""
    tasks = [
        task("runs", duration_s=10),
        task("low", submit_s=1, duration_s=10, priority=LOW),
        task("urgent", submit_s=2, duration_s=10, priority=CRITICAL),
    ]
    waits = {}
    for order in (1, 2):
        report = replay(tasks, Variant(order=order))
        waits[order] = report["waits_s"]["CRITICAL"]["p50"]
    assert waits == {1: 18, 2: 8}


def test_queue_command_leaves_other_settings_unset():
    assert Variant().queue_command() == SetQueue(order=4, backfill=3, preemption=1)
