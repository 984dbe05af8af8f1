"""Outages, steps and restores: what they extend, and that budgets and reports agree on them."""

from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.report import build_report
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.core.model import commands
from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.cluster.operations import ConfirmTime
from raftalloc.core.model.cluster.restores import RESTORE_PRINCIPAL
from raftalloc.core.model.commands import Drain, SetQueue, TakeLead, Tick
from raftalloc.core.model.events import Ended, Granted
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.throttling.throttle_events import HoldExpired
from tests.analytics.rollups.support import fold_log, replay_ledger, totals
from tests.core.oracle.budgets import start_of
from tests.core.quota.support import budgets
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness
from tests.core.throttle.harness import ThrottleHarness, rate
from tests.marks import campaign


def jump(harness, gap_ms, replica_id="r1", step=False):
    harness.submit_at(harness.now_ms + gap_ms, TakeLead(replica_id, gap_ms, step))


def report_of(harness, from_ms=1):
    reader = Reader(fold_log(harness.history), harness.now_ms)
    return build_report(reader, "agent", from_ms, harness.now_ms, level=1, rates=None)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=2, long=200)))
def test_budgets_reports_and_a_plain_sum_agree(seed):
    rng = Random(seed)
    wanted = [Budget("cpu", 1 << 40, period) for period in (periods.DAY, periods.WEEK)]
    wanted.append(Budget("cpu", 1 << 40, periods.ROLLING, 30 * DAY))
    harness = Harness(node("n", cpu=1000), budgets("a", *wanted))
    # Nothing may be kept for the pending request, or some jobs would be refused.
    harness.submit(SetQueue(backfill=commands.GREEDY, ageing_ms=0))
    harness.submit(reserve("b", cpu=4, start_ms=harness.now_ms, duration_ms=3 * DAY))
    harness.submit(allocate("b", cpu=999, wait_ms=DAY))
    jobs, spans = [], []
    for _ in range(10):
        start_ms, cpu, duration_ms = harness.now_ms, rng.randint(1, 9), rng.choice((0, HOUR, DAY))
        job = allocate("a", cpu=cpu, duration_ms=duration_ms)
        assert harness.submit(job).rejection is None
        jobs.append((cpu, start_ms + (duration_ms or 99 * DAY)))
        gap_ms, kind = rng.randrange(MINUTE, 2 * DAY), rng.choice(("outage", "step", "restore"))
        if kind == "restore":
            jump(harness, gap_ms, RESTORE_PRINCIPAL)
            jump(harness, HOUR)
        else:
            jump(harness, gap_ms, step=kind == "step")
        start_ms = start_ms if kind == "outage" else harness.now_ms
        harness.advance(10 * MINUTE)
        spans += [(cpu, start_ms, min(ends_ms, harness.now_ms)) for cpu, ends_ms in jobs]
        (accounts,) = harness.state.budgets.by_row.values()
        starts = [*(start_of(each.period, harness.now_ms) for each in wanted[:2]), 1]
        expected = [
            sum(cpu * max(0, end - max(start, from_ms)) for cpu, start, end in spans)
            for from_ms in starts
        ]
        assert [each.spent_at(harness.now_ms) for each in accounts] == expected
    lines = report_of(harness).lines
    assert sum(line.unit_ms for line in lines if line.group == "a") == expected[-1]
    assert lines == replay_ledger(harness.history, "agent", 1, harness.now_ms).lines()


def test_outage_spends_cost_and_workflow_budgets_like_an_ordinary_run():
    def spent(pass_time):
        wanted = tuple(Budget(kind, 1 << 50, periods.MONTH) for kind in ("cost", "cpu"))
        spec = QuotaSpec(budgets=wanted, workflow_budgets=wanted)
        harness = Harness(node("n", cpu=8000), SetPrices((Price("cpu", "", 9 * 10**11),), (), ""))
        harness.submit(commands.ApplyQuotas((QuotaNode("a", "root", allowance=spec),)))
        harness.submit(allocate("a", cpu=4000, duration_ms=HOUR))
        pass_time(harness, 2 * DAY)
        (own,), (workflows,) = (
            harness.state.budgets.by_row.values(),
            harness.state.budgets.workflows.values(),
        )
        return [
            each.spent_at(harness.now_ms) for group in (own, *workflows.values()) for each in group
        ]

    assert spent(jump) == spent(Harness.advance) == [36 * 10**11, 4000 * HOUR] * 2


def test_only_reports_that_span_a_restore_or_a_step_mention_it():
    harness = Harness(node("n", cpu=8), allocate(cpu=8))
    jump(harness, DAY, RESTORE_PRINCIPAL)
    jump(harness, HOUR)
    jump(harness, HOUR, step=True)
    harness.advance(MINUTE)
    report = report_of(harness)
    assert report.period.lost == ((1000, 1000 + DAY + HOUR),)
    assert [each.split()[2] for each in report.warnings] == ["lost", "stepped"]
    assert report_of(harness, harness.now_ms - MINUTE).warnings == []


@pytest.mark.parametrize("step", [True, False])
def test_victim_keeps_the_rest_of_its_grace_period(step):
    settings = SetQueue(preemption=commands.LOWER_PRIORITY, grace_ms=30 * SECOND, min_run_ms=0)
    harness = Harness(node("n", cpu=1), settings, allocate("low", cpu=1, priority=commands.LOW))
    harness.submit(allocate("high", cpu=1, priority=commands.HIGH, wait_ms=DAY))
    harness.advance(10 * SECOND)
    jump(harness, HOUR, step=step)
    harness.advance(20 * SECOND - 1)
    assert harness.events(Ended) == []
    harness.advance(1)
    assert harness.values(Granted, "agent_id") == ["low", "high"]


def test_step_extends_leases_and_drains_but_not_durations():
    harness = Harness(node("n", cpu=3), allocate("open", cpu=1))
    harness.submit(allocate("leased", cpu=1, lease_ttl_ms=SECOND))
    harness.submit(
        allocate("timed", cpu=1, duration_ms=SECOND), Drain("n", harness.now_ms + MINUTE)
    )
    jump(harness, HOUR, step=True)
    stepped_ms = harness.now_ms
    harness.advance(HOUR)
    ends = [(event.agent_id, at_ms - stepped_ms) for at_ms, event in harness.timed_events(Ended)]
    assert ends == [("timed", 0), ("leased", SECOND), ("open", MINUTE)]


def test_rollups_outlive_a_long_step_until_it_is_confirmed():
    def allocated():
        fold = fold_log(harness.history, Limits(days=2, event_days=1))
        return totals(Reader(fold, harness.now_ms), "allocated")

    harness = Harness(node("n", cpu=1), allocate(cpu=1, duration_ms=HOUR))
    harness.advance(HOUR)
    jump(harness, 31 * DAY, step=True)
    assert allocated() == {(): HOUR}
    harness.submit(ConfirmTime())
    harness.submit_at(harness.now_ms + HOUR, Tick())
    assert allocated() == {}


@pytest.mark.parametrize("step", [True, False])
def test_only_an_outage_refills_buckets_and_expires_holds(step):
    harness = ThrottleHarness(rate(10, HOUR))
    harness.acquire(6)
    harness.advance(10 * MINUTE)
    harness.acquire(1)
    before = harness.free()
    jump(harness, DAY, step=step)
    harness.submit(Tick())
    assert (harness.free() == before, not harness.last_events(HoldExpired)) == (step, step)
    harness.assert_replays()
