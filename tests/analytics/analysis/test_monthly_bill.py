"""A month's bill adds up to the fleet's cost, and does not change as the rollups age."""

from dataclasses import replace
from datetime import datetime
from unittest import mock
from zoneinfo import ZoneInfo, available_timezones

import pytest

from raftalloc.analytics.analysis import efficiency
from raftalloc.analytics.analysis.history import UNKNOWN_LEVEL, View, locate_quota
from raftalloc.analytics.rates import Rates
from raftalloc.analytics.rollups.boundaries import ZONE_OFFSETS_MINUTES
from raftalloc.analytics.rollups.chunks import BOUNDARY
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.report import build_report
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.api.v1 import analytics_pb2 as pb
from raftalloc.core.access.scope import Scope
from raftalloc.core.model import commands
from raftalloc.core.model.accounting.costs import ReportUse
from tests.analytics.analysis.bills import NOVEMBER, at_ms, bill
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.analytics.rollups.support import totals
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.commands import allocate, node, quota, reserve

LIMITS = Limits(days=400, event_days=7)


def test_charged_idle_and_out_of_service_cost_add_up_to_the_fleet():
    log = RecordedLog(node("a", cpu=8000), allocate(cpu=6000), set_prices({"cpu": 1}))
    log.at(0, reserve(cpu=1000, start_ms=EPOCH_MS, duration_ms=HOUR * 1000), node("b", cpu=4000))
    log.at(3 * HOUR, commands.Cordon("b"))
    log.at(9 * HOUR, node("a", cpu=4000))
    log.at(10 * HOUR)
    found = bill(log)
    assert (found.total, found.idle, found.out_of_service) == (61, 17 + 12, 28)
    assert (found.fleet, found.overdrawn) == (116, 2)


def test_the_dates_of_token_prices_do_not_split_the_fleets_cost():
    def count_queries(kind_of_change):
        changes = [(at_ms(hour * HOUR), *kind_of_change(hour)) for hour in range(1, 10)]
        log = RecordedLog(
            node("a", cpu=8000), allocate(cpu=6000), set_prices({"cpu": 1}, None, *changes)
        )
        log.at(10 * HOUR)
        with mock.patch.object(Reader, "totals", autospec=True, side_effect=Reader.totals) as spy:
            found = bill(log)
        assert (found.total, found.idle, found.fleet) == (60, 20, 80)
        return sum(call.args[1] == "capacity" for call in spy.call_args_list)

    of_tokens = count_queries(lambda hour: ({}, {"openai": {"input_tokens": hour}}))
    of_resources = count_queries(lambda hour: ({"gpu": hour}, {}))
    assert 0 < of_tokens < of_resources / 2


@pytest.mark.slow
def test_a_month_costs_the_same_at_any_age_in_any_zone():
    change = NOVEMBER + 14 * DAY + 10 * HOUR + 17 * 60
    prices = set_prices({"cpu": 1}, None, (at_ms(change), {"cpu": 2}, {}))
    log = RecordedLog(
        node("n", cpu=999_000), replace(prices, timezone="Asia/Kolkata"), limits=LIMITS
    )
    starts = [
        around + minutes * 60 + 7
        for around in (NOVEMBER, change, NOVEMBER + 30 * DAY)
        for minutes in (-800, -350, -340, -320, -70, -5, 5, 140, 200, 220, 500)
    ]
    for start in starts:
        log.at(start, allocate(cpu=1000))
    for day in (60, 70, 125, 300):
        log.at(day * DAY)
        log.fold = Fold(log.fold.writer.store, LIMITS, log.fold.save())
        for zone in ("", "Europe/Berlin", "Asia/Kathmandu", "America/St_Johns"):
            first, end = (
                datetime(2024, month, 1, tzinfo=ZoneInfo(zone or "Asia/Kolkata")).timestamp()
                - EPOCH_MS / 1000
                for month in (11, 12)
            )
            seconds = sum(
                max(0, end - max(each, since)) for each in starts for since in (first, change)
            )
            found = bill(log, "agent", month="2024-11", timezone=zone, daily=not zone)
            assert (found.period.from_ms, found.period.until_ms) == (at_ms(first), at_ms(end))
            assert found.total == pytest.approx(seconds / HOUR, rel=1e-12)
            assert found.total + found.idle == pytest.approx(found.fleet, rel=1e-12)
            assert not found.warnings
            if not zone:
                assert (len(found.daily), sum(found.daily)) == (30, pytest.approx(found.total))
    assert "start was rounded" in bill(log, from_ms=at_ms(35 * DAY + HOUR)).warnings[0]
    log.at(500 * DAY)
    assert log.fold.writer.store.oldest_ms(BOUNDARY) >= at_ms(100 * DAY)


@pytest.mark.parametrize(
    ("zone", "has_early_change", "age_days"), [("", True, 40), ("America/New_York", False, 100)]
)
def test_the_first_day_of_a_cluster_stays_on_its_bill(zone, has_early_change, age_days):
    start = NOVEMBER + 14 * HOUR + 30 * 60 + 10
    changes = [(at_ms(start + 5), {}, {"openai": {"input_tokens": 1}})] * has_early_change
    prices = replace(set_prices({"cpu": 1}, None, *changes), timezone=zone)
    job = allocate(cpu=1000, duration_ms=3 * HOUR * 1000)
    log = RecordedLog(node("n", cpu=1000), prices, job, limits=LIMITS, start=start)
    log.at(NOVEMBER + age_days * DAY)
    assert bill(log, month="2024-11").total == pytest.approx(3)


def test_boundaries_cover_every_time_zone():
    offsets = {
        datetime(2025, month, 1, tzinfo=ZoneInfo(name)).utcoffset().total_seconds() / 60
        for name in available_timezones()
        for month in (1, 7)
    }
    assert offsets <= set(ZONE_OFFSETS_MINUTES)


@pytest.mark.parametrize(
    ("devices", "node_class", "rate"),
    [
        (("A100",), "", 3.5),
        (("NVIDIA A100-SXM4-40GB",), "other", 3.5),
        (("NVIDIA A100 80GB PCIe",), "", 5),
        (("A100",), "spot", 1),
        (("RTX A1000",), "", 2),
        (("A100", "T4", "T4"), "", 2.5),
    ],
)
def test_gpus_are_priced_by_class_and_then_model_in_reports_and_budgets(devices, node_class, rate):
    rates = {"": 2, "a100": 3.5, "a100-80gb": 5, "spot": 1}
    log = RecordedLog(
        node("n", devices, attributes=(("class", node_class),)),
        set_prices({"gpu": rates}),
        set_quota("a", budgets={"cost": "100/day"}),
        allocate(gpu=1000),
    )
    log.at(2 * HOUR)
    found = bill(log)
    assert [found.total] == spent(log.state, "a") == [2 * rate]
    assert ("gpu:spot" in str(found.warnings)) == (node_class != "spot")
    listed = Rates({("gpu", name): int(each * 10**12) for name, each in rates.items()})
    report = build_report(Reader(log.fold, 0), "team", 1, 0, level=1, rates=listed)
    assert report.costs["a", "used"] == 2 * rate * 10**6
    assert {line.node_class for line in report.lines} == {node_class}


def test_rollups_without_gpu_models_get_them_once():
    log = RecordedLog(node("n", gpu=2000), allocate(gpu=1000))
    log.at(1)
    log.fold.knows_gpu_models = False
    for model in ("A100", "T4"):
        log.fold.add_gpu_models({"n": (model,) * 2})
    log.at(3)
    assert totals(Reader(log.fold, 0), "capacity", "gpu_model") == {"": 2e6, "A100": 4e6}


@pytest.mark.parametrize(("first", "last"), [(19, 20), (0, 20), (3, 5), (0, 1), (20, 21)])
def test_lost_work_and_use_reports_are_spread_over_their_time(first, last):
    queue = commands.SetQueue(preemption=commands.LOWER_PRIORITY, grace_ms=0, min_run_ms=0)
    log, start = RecordedLog(node("n", cpu=8000), queue, set_prices({"cpu": 1})), 437
    (job,) = log.at(start, allocate(cpu=8000, priority=commands.LOW))
    log.at(
        start + 20 * HOUR,
        ReportUse(job.subject, job.token, "a", 0, (("cpu", 1000),), ()),
        allocate("b", cpu=8000, priority=commands.CRITICAL, wait_ms=1000),
    )
    log.at(2 * DAY)
    period = {"from_ms": at_ms(start + first * HOUR), "until_ms": at_ms(start + last * HOUR)}
    hours = min(last, 20) - first
    (cpu,) = log.analyze(efficiency, pb.EfficiencyRequest(**period)).kinds
    assert (cpu.preempted_hours, cpu.reported_hours, cpu.used_hours) == (
        8 * hours,
        8 * hours,
        hours,
    )
    savings = {each.reason: each.amount for each in bill(log, **period).savings}
    assert savings == pytest.approx(
        {"preemption": 8 * hours, "oversized": 6.8 * hours} if hours else {}
    )


def test_a_deleted_quota_is_found_only_by_those_who_may_see_it():
    log = RecordedLog(node("n", cpu=1), quota("org"), quota("red", "org"), quota("a", "red"))
    log.at(0, allocate(cpu=1, duration_ms=1000))
    log.at(HOUR, commands.DeleteQuota("a"))

    def locate(name, tenant):
        return locate_quota(Reader(log.fold, 0, Scope((tenant,))), View(name, UNKNOWN_LEVEL))

    assert locate("a", "red").level == 4
    assert [locate("a", "blue"), locate("org", "red"), locate("never", "red")] == [None] * 3


def test_one_workflow_has_no_fleet_cost():
    log = RecordedLog(node("n", cpu=8000), set_prices({"cpu": 1}))
    log.at(0, allocate(cpu=1000, workflow_id="x"), allocate(cpu=2000, workflow_id="y"))
    log.at(DAY)
    found = bill(log, "kind", workflow="y", daily=True, timezone="Europe/Berlin")
    assert (list(found.groups[0].daily), found.fleet, list(found.savings)) == ([44, 4], 0, [])
