"""A failed victim search is repeated after a change, and misses nothing that polling finds."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Preempting, Sought
from raftalloc.core.model.quotas.quota_spec import QuotaOverrun
from raftalloc.core.model.rules import RULES, RULES_5
from raftalloc.core.state.root import RULES_VERSION
from tests.core.preemption.harness import low, quotas, team, urgent
from tests.core.support.commands import allocate, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness
from tools.simulation.rng import RandomSource
from tools.statemachine.dormant_searches import check_dormant_searches

SETTINGS = c.SetQueue(preemption=c.LOWER_PRIORITY, reclaim=c.RECLAIM_NOMINAL)


def test_waiting_and_renewing_log_no_searches():
    harness = Harness(SETTINGS, node("n", cpu=2))
    held = harness.submit(allocate(cpu=2, lease_ttl_ms=HOUR))
    harness.submit(allocate("b", cpu=2, wait_ms=DAY))
    for _ in range(4):
        harness.advance(30 * MINUTE)
        harness.submit(c.Renew(held.subject, held.token, "a"))
    assert len(harness.events(Sought)) == 1


def test_overrun_of_protected_work_is_checked_only_after_a_change():
    harness = Harness(
        SETTINGS, node("n", cpu=8), allocate(cpu=4, protected=True), quota("a", cpu=2)
    )
    harness.advance(HOUR)
    assert len(harness.events(QuotaOverrun)) == 2
    harness.submit(allocate("b", cpu=1))
    harness.advance(HOUR)
    assert len(harness.events(QuotaOverrun)) == 3
    harness.release(1)
    assert not harness.state.quotas.overruns


def test_overrun_is_enforced_when_the_minimum_run_time_ends():
    settings = replace(SETTINGS, min_run_ms=HOUR)
    harness = Harness(settings, node("n", cpu=8), allocate(cpu=4), quota("a", cpu=2))
    harness.advance(DAY)
    assert [at_ms for at_ms, _ in harness.timed_events(Preempting)] == [SECOND + HOUR]


def test_rival_searches_once_however_many_claims_a_bucket_makes():
    harness = Harness(node("n", cpu=9), low(cpu=1, count=8), urgent(cpu=1))
    rival = harness.submit(urgent(cpu=9))
    harness.submit(*[allocate(cpu=1, wait_ms=DAY)] * 8)
    harness.submit(replace(SETTINGS, min_run_ms=0))
    assert len(harness.events(Preempting)) == 8
    assert harness.values(Sought, "request_id").count(rival.subject) == 1


def minimum_run_time(harness):
    harness.submit(low(cpu=4), urgent(cpu=4))


def hourly_limit(harness):
    harness.submit(c.SetQueue(per_hour=1), low(cpu=2, count=2))
    harness.submit(allocate(cpu=2, count=2, wait_ms=DAY))


def release(harness):
    held = harness.submit(low(cpu=2), urgent(cpu=2))
    harness.submit(urgent(cpu=4))
    harness.advance(100 * SECOND)
    harness.release(held.subject)


def batch_release(harness):
    harness.submit(node("n", cpu=20), low(cpu=4), urgent(cpu=1, count=16), urgent(cpu=20))
    harness.advance(100 * SECOND)
    harness.release(*range(2, 18))


def batch_expiry(harness):
    expiring = urgent(cpu=1, count=16, duration_ms=2 * MINUTE)
    harness.submit(node("n", cpu=20), low(cpu=4), expiring, urgent(cpu=20))


def new_nominal_quota(harness):
    harness.submit(allocate(cpu=4), allocate("b", cpu=4, wait_ms=DAY))
    harness.advance(100 * SECOND)
    harness.submit(quotas(team("b", nominal={"cpu": 4})))


@pytest.mark.parametrize(
    "scenario",
    [minimum_run_time, hourly_limit, release, batch_release, batch_expiry, new_nominal_quota],
)
def test_victims_are_notified_when_polling_would_notify_them(scenario, monkeypatch):
    def notices():
        harness = Harness(SETTINGS, node("n", cpu=4), now_ms=55 * MINUTE)
        scenario(harness)
        harness.advance(6 * MINUTE)
        return harness.timed_events(Preempting)

    prompted = notices()
    monkeypatch.setitem(
        RULES, RULES_VERSION, replace(RULES[RULES_VERSION], prompted_searches=False)
    )
    assert prompted
    assert prompted == notices()


def run_quiet_cluster(seed):
    """Poll through long pauses between random commands, in which requests age and usage decays."""
    rng = RandomSource(seed, "quiet cluster")
    settings = replace(
        SETTINGS,
        per_hour=2,
        ageing_ms=4 * MINUTE,
        min_run_ms=2 * MINUTE,
        half_life_ms=rng.choice((0, HOUR)),
    )
    harness = Harness(
        settings, node("n", cpu=8), node("m", cpu=4), now_ms=40 * MINUTE, replicas=None
    )
    for _ in range(30):
        agent = rng.choice("abc")
        fields = {
            "cpu": rng.choice((1, 2, 4, 6)),
            "priority": rng.choice((c.LOW, c.MEDIUM, c.HIGH)),
        }
        if rng.happens(0.1):
            start_ms = harness.now_ms + 6 * MINUTE
            harness.submit(reserve(agent, start_ms=start_ms, duration_ms=3 * MINUTE, **fields))
        else:
            duration_ms = rng.choice((0, 0, 5, 11)) * MINUTE
            harness.submit(allocate(agent, duration_ms=duration_ms, wait_ms=30 * MINUTE, **fields))
        for _ in range(rng.choice((0, 1, 16))):
            harness.advance(14 * SECOND)
            check_dormant_searches(harness.state)
    return harness


@pytest.mark.parametrize("seed", range(2))
def test_polling_finds_no_victims_for_a_dormant_search(seed):
    assert 0 in run_quiet_cluster(seed).values(Sought, "next_ms")


@pytest.mark.parametrize(
    ("rules", "priority", "victims"),
    [(RULES_VERSION, c.CRITICAL, 6), (RULES_VERSION, c.HIGH, 2), (RULES_5, c.CRITICAL, 2)],
)
def test_hourly_limit_does_not_stop_critical(rules, priority, victims):
    harness = Harness(replace(SETTINGS, per_hour=1), node("n", cpu=8), rules=rules)
    harness.submit(low(cpu=1, count=8), allocate(cpu=2, wait_ms=HOUR, protected=True))
    harness.advance(2 * MINUTE)
    harness.submit(urgent(cpu=2, count=2, priority=priority))
    assert len(harness.events(Preempting)) == victims
