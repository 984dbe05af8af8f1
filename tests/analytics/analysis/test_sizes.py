"""A suggested size would not have broken any job that it is suggested for."""

from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.analytics.analysis import cost, efficiency
from raftalloc.analytics.analysis.history import View
from raftalloc.api.v1 import analytics_pb2 as pb
from raftalloc.core.model.accounting.costs import ReportUse
from raftalloc.values.quantities import parse_limits
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.core.support.budgets import set_prices
from tests.core.support.commands import allocate, node, vector
from tests.marks import campaign


def units(**amounts):
    return parse_limits(amounts, field="test")


def cluster():
    fleet = node("n", ("A100",) * 8, **units(cpu=10_000, memory=100_000))
    return RecordedLog(fleet, set_prices({"cpu": 1, "memory": 1, "gpu": 1}))


def report(grant, mean, peak, seconds=0, agent="a"):
    amounts = vector(units(**mean)), vector(units(**peak))
    return ReportUse(grant.subject, grant.token, agent, seconds * 1000, *amounts)


def sizes(log, **period):
    return log.analyze(efficiency, pb.EfficiencyRequest(**period)).sizes


def savings(log):
    found = log.analyze(cost, pb.CostRequest(by="team"), log.state.prices).savings
    return [each for each in found if each.reason == "oversized"]


@pytest.mark.parametrize(
    ("kind", "requested", "reports", "advice", "suggested"),
    [
        ("memory", 8, [(1, 5, 14)], "increase", 17),
        ("memory", 8.3, [(10 * HOUR, 5, 8.3)], "keep", 8.3),
        ("memory", 64, [(1, 0.1, 0.1)], "none", 64),
        ("memory", 64, [(1, 32, 32), (10 * HOUR - 1, 1, 1)], "reduce", 37),
        ("gpu", 4, [(10 * HOUR, 0.5, 0.6)], "none", 4),
        ("cpu", 16, [(1, 15, 15), (10 * HOUR - 1, 1, 1)], "reduce", 1.2),
        ("cpu", 16, [(10 * HOUR, 1, 15)], "reduce", 4.8),
        ("cpu", 16, [(HOUR, 15, 15), (9 * HOUR, 1, 1)], "keep", 16),
        ("cpu", 4, [(10 * HOUR, 4, 4.1)], "keep", 4),
        ("cpu", 4, [(60, 6, 8)], "increase", 9.5),
        ("cpu", 4, [(10 * HOUR, 0, 0)], "reduce", 0.01),
    ],
)
def test_advice_for_a_ten_hour_job(kind, requested, reports, advice, suggested):
    log = cluster()
    (grant,) = log.at(0, allocate(**units(**{kind: requested})))
    for seconds, mean, peak in reports:
        log.at(log.now + seconds, report(grant, {kind: mean}, {kind: peak}, seconds))
    log.at(10 * HOUR)
    (size,) = sizes(log)
    assert (size.advice, round(size.suggested, 2)) == (advice, suggested)
    expected = [10 * (requested - suggested)] * (advice == "reduce")
    assert [each.amount for each in savings(log)] == pytest.approx(expected)


def test_each_job_is_judged_against_its_own_request():
    log = cluster()
    one, four = log.at(0, allocate(gpu=1000), allocate(gpu=4000))
    log.at(HOUR, report(one, {"gpu": 1}, {}), report(four, {"gpu": 4}, {}))
    assert [(each.suggested, each.advice) for each in sizes(log)] == [(1, "keep"), (4, "keep")]


def test_jobs_that_do_not_report_withhold_advice():
    log = cluster()
    grant, _ = log.at(0, *[allocate(**units(memory=64))] * 2)
    log.at(HOUR, report(grant, {"memory": 1}, {}))
    assert [(each.coverage, each.advice) for each in sizes(log)] == [(0.5, "none")]


def test_a_short_period_does_not_hide_an_earlier_memory_peak():
    log = cluster()
    (grant,) = log.at(0, allocate(**units(memory=64)))
    log.at(HOUR, report(grant, {"memory": 60}, {}))
    log.at(DAY + HOUR, report(grant, {"memory": 1}, {}, DAY))
    assert sizes(log, from_ms=EPOCH_MS + DAY * 1000)[0].advice == "keep"


def test_advice_for_one_pool_respects_the_peaks_in_others():
    log = RecordedLog()
    for pool, peak in (("p", 1), ("q", 32)):
        log.at(log.now, node(pool, attributes=(("pool", pool),), **units(memory=64)))
        (grant,) = log.at(log.now, allocate(duration_ms=HOUR * 1000 + 1, **units(memory=64)))
        log.at(log.now + HOUR, report(grant, {"memory": peak}, {}))
    (size,) = log.analyze(efficiency, pb.EfficiencyRequest(), view=View(pool="p")).sizes
    assert (size.suggested, size.saving_hours) == (37, 64 - 37)


def random_jobs(rng):
    """Yield (agent type, request, the peak use of each of its reports). `planted` uses under half."""
    for agent in ("planted", "steady", "spiky", "silent"):
        for size in rng.sample([0.5, 2, 7, 16, 100], 2):
            usual = rng.uniform(0.05, 0.4 if agent == "planted" else 1)
            for _ in range(rng.randint(1, 4)):
                peaks = [size * usual * rng.uniform(0.5, 1.2) for _ in range(rng.randint(1, 5))]
                if agent in ("spiky", "silent") and rng.random() < 0.3:
                    peaks[-1] = size * rng.uniform(0.8, 2 if agent == "spiky" else 1)
                yield agent, size, [round(each, 2) for each in peaks]


def run_jobs(jobs, resized):
    """Run jobs with the given sizes in place of their own. `silent` jobs omit their last report."""
    log, step = cluster(), 900
    requests = [
        allocate(
            agent,
            duration_ms=len(peaks) * step * 1000 + 1,
            **units(**{kind: resized.get((agent, kind, size), size) for kind in ("cpu", "memory")}),
        )
        for agent, size, peaks in jobs
    ]
    grants = log.at(0, *requests)
    assert not any(each.rejection for each in grants)
    for turn in range(5):
        reports = [
            report(
                grant,
                {"cpu": peak / 2, "memory": peak / 2},
                {"cpu": peak, "memory": peak},
                step,
                agent,
            )
            for grant, (agent, _, peaks) in zip(grants, jobs, strict=True)
            for peak in peaks[: -1 if agent == "silent" else None][turn : turn + 1]
        ]
        log.at((turn + 1) * step, *reports)
    return sizes(log)


@pytest.mark.heavy
def test_no_job_exceeds_its_suggested_memory_and_oversized_jobs_get_advice():
    advised, runs = 0, campaign(short=20, long=200)
    for seed in range(runs):
        jobs = list(random_jobs(Random(seed)))
        rows = run_jobs(jobs, {})
        resized = {
            (each.agent_type, each.kind, each.requested): each.suggested
            for each in rows
            if each.advice in ("reduce", "increase")
        }
        for agent, size, peaks in jobs:
            suggested = resized.get((agent, "memory", size), size)
            assert max(peaks) <= suggested or (agent == "silent" and suggested >= size), seed
        replayed = run_jobs(jobs, resized)
        assert all(each.peak <= each.requested for each in replayed if each.kind == "memory"), seed
        advised += [each.advice for each in rows if each.agent_type == "planted"] == ["reduce"] * 4
    assert advised >= 0.9 * runs
