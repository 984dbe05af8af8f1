"""Garbage collection of implicit quotas, and the limits on the number of quotas."""

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.invariants import check
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands
from raftalloc.core.model.cluster import access
from raftalloc.core.model.events import QuotaDeleted
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.records import DONE, GRANTED, QUEUED
from raftalloc.core.model.rules import RULES_3, RULES_4
from raftalloc.core.model.throttling import throttle
from raftalloc.core.query.table_sizes import nearly_full_tables
from raftalloc.core.quota import collection
from tests.core.support.budgets import set_quota, spent
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

WEEK = 7 * DAY
TABLE_MAX = 40
CROWDED = 30
ONE_PER_SECOND = throttle.LimitSpec((throttle.Rate("requests", 1, 1_000, 1),))


@pytest.fixture
def harness():
    return Harness(node("n1", cpu=8_000))


@pytest.fixture
def small_table(monkeypatch):
    for module in (
        "scheduler.grants",
        "quota.collection",
        "quota.count_limit",
        "query.table_sizes",
    ):
        monkeypatch.setattr(f"raftalloc.core.{module}.QUOTAS_MAX", TABLE_MAX)
    monkeypatch.setattr(collection, "CROWDED_COUNT", CROWDED)
    monkeypatch.setattr(collection, "BATCH_SIZE", 4)


def run_once(harness, *names):
    harness.submit(*(allocate(name, cpu=1) for name in names))
    harness.release(*(grant.allocation_id for grant in harness.live_grants()))


def job_names(count):
    return [f"job-{number}" for number in range(count)]


def collected(harness):
    return [event.name for event in harness.events(QuotaDeleted) if event.unused]


def test_implicit_quota_is_collected_after_a_week_unused():
    harness = Harness(node("n1", cpu=8_000), oracle=True)
    run_once(harness, "job")
    harness.advance(WEEK - 1)
    assert collected(harness) == []
    harness.advance(HOUR)
    assert collected(harness) == ["job"]
    assert next_due_ms(harness.state) == 0
    assert harness.submit(allocate("job", cpu=1)).status == GRANTED


def test_configured_quota_is_never_collected(harness):
    run_once(harness, "job")
    harness.submit(quota("job", "default"), quota("idle", "default"))
    harness.advance(5 * WEEK)
    assert collected(harness) == []


@pytest.mark.parametrize(
    "command",
    [
        allocate("job", cpu=1, duration_ms=2 * WEEK),
        allocate("job", cpu=8_000, wait_ms=2 * WEEK),
        reserve("job", cpu=1, start_ms=2 * WEEK - MINUTE, duration_ms=MINUTE),
    ],
    ids=["allocation", "pending request", "reservation"],
)
def test_week_begins_when_the_last_work_ends(harness, command):
    harness.submit(allocate("blocker", cpu=1), command)
    harness.advance_to(2 * WEEK - HOUR)
    harness.advance_to(3 * WEEK - HOUR)
    assert collected(harness) == []
    harness.advance(2 * HOUR)
    assert collected(harness) == ["job"]


@pytest.mark.parametrize(
    "reference",
    [
        quota("child", "job"),
        access.Bind("ann", "agent", "job", "", commands.HIGH),
        pools.SetPool("private", dedicated_to=("job",)),
        throttle.SetRateLimit("llm", "quota:job", ONE_PER_SECOND),
        reserve("owner", cpu=1, start_ms=9 * WEEK, duration_ms=HOUR, shared_with=("job",)),
        reserve("job", cpu=1, start_ms=0, duration_ms=HOUR, trigger="release", wait_ms=9 * WEEK),
    ],
    ids=["child", "binding", "pool", "rate limit", "shared reservation", "trigger"],
)
def test_referenced_quota_is_kept(harness, reference):
    run_once(harness, "job", "other")
    assert harness.submit(reference).rejection is None
    harness.advance(2 * WEEK)
    assert collected(harness) == ["other"]


def test_quota_is_collected_once_its_last_reference_is_gone(harness):
    run_once(harness, "job")
    harness.submit(access.Bind("ann", "agent", "job", "", commands.HIGH))
    harness.advance(2 * WEEK)
    harness.submit(access.Unbind("ann"))
    harness.advance(HOUR)
    assert collected(harness) == ["job"]


def test_collection_keeps_the_spending_of_the_current_period(harness):
    harness.submit(set_quota("default", budgets={"cpu": "10h/month"}))
    harness.submit(allocate("job", cpu=8_000, duration_ms=HOUR))
    harness.advance(2 * WEEK)
    assert collected(harness) == ["job"]
    assert spent(harness.state, "default") == [8]
    assert (
        code_of(harness.submit(allocate("job", cpu=8_000, duration_ms=HOUR))) == "BUDGET_EXCEEDED"
    )


def test_backlog_is_collected_in_batches_without_further_commands(harness, small_table):
    run_once(harness, *job_names(10))
    harness.submit_at(2 * WEEK, commands.Tick())
    assert len(collected(harness)) == 4
    harness.fire_timers(harness.now_ms)
    assert collected(harness) == job_names(10)


@pytest.mark.slow
def test_crowded_table_loses_the_least_recently_used_first(harness, small_table):
    run_once(harness, *job_names(CROWDED - 2))
    harness.advance(1)
    run_once(harness, "job-0")
    harness.submit(allocate("new", cpu=1))
    assert collected(harness) == job_names(6)[1:]


def test_crowded_table_is_searched_once_a_second(small_table, monkeypatch):
    harness = Harness(node("n1", cpu=8_000), replicas=None)
    harness.submit(*(allocate(name, cpu=1) for name in job_names(CROWDED + 1)))
    searches = []
    monkeypatch.setattr(collection, "_find_unused", lambda *_: searches.append(1) or [])
    for _ in range(30):
        harness.advance(100)
    assert len(searches) == 3


def test_unique_names_are_never_locked_out(small_table):
    harness = Harness(node("n1", cpu=8_000), replicas=None)
    for name in job_names(3 * TABLE_MAX):
        granted = harness.submit(allocate(name, cpu=1))
        assert granted.status == GRANTED
        harness.release(granted.subject)
    assert nearly_full_tables(harness.state) == []


@pytest.mark.slow
def test_full_cluster_recovers_when_the_rules_are_raised(small_table):
    harness = Harness(node("n1", cpu=8_000), rules=RULES_3)
    run_once(harness, *job_names(TABLE_MAX - 2))
    harness.advance(2 * WEEK)
    assert code_of(harness.submit(allocate("new", cpu=1))) == "LIMIT_REACHED"
    assert code_of(harness.submit(quota("job"))) == "LIMIT_REACHED"
    assert [table.name for table in nearly_full_tables(harness.state)] == ["quotas"]

    harness.submit(commands.SwitchRules(RULES_4))
    assert harness.submit(allocate("new", cpu=1)).status == GRANTED
    assert nearly_full_tables(harness.state) == []
    harness.advance(WEEK + HOUR)
    assert harness.state.quotas.implicit_count == 1


@pytest.mark.parametrize("command", [quota("job", cpu=100), set_quota("job", limits={"cpu": 1})])
def test_operator_can_set_a_quota_while_live_work_fills_the_table(harness, small_table, command):
    harness.submit(*(allocate(name, cpu=1) for name in job_names(TABLE_MAX - 2)))
    assert code_of(harness.submit(allocate("new", cpu=1))) == "LIMIT_REACHED"
    assert [table.name for table in nearly_full_tables(harness.state)] == ["quotas"]
    assert harness.submit(command).status == DONE


def test_scoped_caller_leaves_the_last_quotas_to_the_operator(harness, small_table, monkeypatch):
    monkeypatch.setattr("raftalloc.core.quota.count_limit.OPERATOR_HEADROOM", TABLE_MAX - 4)
    harness.submit(quota("team"))
    first, second = (commands.SetQuota(name, "team", (), within=("team",)) for name in "ab")
    assert harness.submit(first).status == DONE
    assert code_of(harness.submit(second)) == "LIMIT_REACHED"
    assert harness.submit(quota("b", "team")).status == DONE


def test_arrays_shrink_after_a_burst_while_requests_wait():
    harness = Harness(node("n1", cpu=8_000), quota("team", cpu=1), replicas=None)
    empty_bytes = harness.state.quotas.used.nbytes
    run_once(harness, *job_names(300))
    harness.submit(allocate("team", cpu=1))
    assert harness.submit(allocate("team", cpu=1, wait_ms=9 * WEEK)).status == QUEUED
    harness.advance(2 * WEEK)
    assert harness.state.quotas.names == ["root", "default", "team"]
    assert harness.state.quotas.used.nbytes == empty_bytes
    assert check(decode_state(encode_state(harness.state))) == []
