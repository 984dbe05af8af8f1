"""Each rule of the fold, on a small log with a known answer."""

import pytest

from raftalloc.analytics.rates import MAX, Rates
from raftalloc.analytics.rollups import facts, reader
from raftalloc.analytics.rollups.chunks import DAY, DETAIL
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.history import HistoryQuery, read_history
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, MINUTE_MS, OTHERS, bucket_bound
from raftalloc.analytics.rollups.query import Query
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.report import build_report
from raftalloc.analytics.rollups.seeding import seed
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.client.model.usage import UsageReport
from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.core.codec import entries
from raftalloc.core.model.accounting.costs import UseReported
from raftalloc.core.model.cluster.operations import STEP
from raftalloc.core.model.commands import Entry, MeasureNode, TakeLead, Tick
from raftalloc.core.model.events import Ended, EventRecord, LeaderTook, Renewed
from raftalloc.core.model.quantities import AMOUNT_MAX
from raftalloc.core.model.throttling.throttle_events import CallThrottled, HoldExpired, RateDrawn
from raftalloc.core.state.root import State
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.reports import report_to_proto
from tests.analytics.rollups.history_checks import assert_history_adds_up, read_pages, sum_periods
from tests.analytics.rollups.support import (
    NO_LIMITS,
    fold_log,
    replay_ledger,
    to_blocks,
    totals,
)
from tests.core.support.commands import allocate, node, quota, reserve
from tests.core.support.harness import Harness
from tools.bench.observability import synthetic_log
from tools.support.memory_chunks import MemoryChunks

START_MS = 1000


def reader_for(cluster: Harness, scope: Scope = CLUSTER_WIDE, limits: Limits = NO_LIMITS) -> Reader:
    return Reader(fold_log(cluster.history, limits), cluster.now_ms, scope)


def append(cluster: Harness, *events) -> None:
    """Record events without deciding them."""
    cluster.history.append(
        (Entry(cluster.now_ms, "r1", ()), [EventRecord(each, 0) for each in events])
    )


def skip_time(cluster: Harness, span_ms: int, *commands) -> None:
    """Pass time without any entry, and then run commands."""
    cluster.now_ms += span_ms
    cluster.submit(*commands or (Tick(),))


def test_an_outage_is_not_charged_beyond_the_end_that_was_due():
    cluster = Harness(
        node("n", cpu=16),
        reserve("owner", cpu=4, start_ms=START_MS, duration_ms=2 * HOUR_MS),
        replicas=None,
    )
    cluster.submit(allocate("hour", cpu=4, duration_ms=HOUR_MS), allocate("open", cpu=1))
    cluster.submit(allocate("owner", cpu=3, duration_ms=HOUR_MS, reservation_id=1))
    skip_time(cluster, 3 * DAY_MS, TakeLead("r1", 3 * DAY_MS))
    rollups = reader_for(cluster)
    assert totals(rollups, "allocated", "agent") == {
        "hour": 4 * HOUR_MS,
        "open": 3 * DAY_MS,
        "owner": 3 * HOUR_MS,
    }
    assert totals(rollups, "reserved", "agent") == {"owner": (1 + 4) * HOUR_MS}
    report = build_report(rollups, "agent", 1, cluster.now_ms, level=1, rates=None)
    assert report.lines == replay_ledger(cluster.history, "agent", 1, cluster.now_ms).lines()


def test_an_allocation_that_is_extended_after_an_outage_is_charged_again():
    cluster = Harness(node("n", cpu=1), replicas=None)
    number = cluster.submit(allocate(cpu=1, duration_ms=1000)).subject
    cluster.now_ms += 5000
    append(cluster, LeaderTook("r1", 5000), Renewed(number, 0, cluster.now_ms + 9000))
    cluster.now_ms += 300
    assert totals(reader_for(cluster), "allocated") == {(): 1300}


def test_totals_beyond_64_bits_reach_the_client_exactly():
    cluster = Harness(node("huge", cpu=AMOUNT_MAX), replicas=None)
    cluster.submit(allocate(cpu=AMOUNT_MAX - 1))
    skip_time(cluster, 30 * HOUR_MS + 7, node("huge", cpu=1))
    skip_time(cluster, 5 * HOUR_MS)
    rates = Rates({("cpu", ""): 10**18})
    found = build_report(reader_for(cluster), "node", 1, 0, level=1, rates=rates)
    expected = replay_ledger(cluster.history, "node", 1, cluster.now_ms, rates=rates)
    report = UsageReport.of("node", report_to_proto(found))
    assert [line.unit_ms for line in report.lines] == [
        30 * HOUR_MS + 7,
        (AMOUNT_MAX - 1) * (35 * HOUR_MS + 7),
    ]
    assert report.capacity["cpu"] * 1000 * HOUR_MS == expected.capacity["cpu"]
    assert report.overdrawn["cpu"] * 1000 * HOUR_MS == (AMOUNT_MAX - 2) * 5 * HOUR_MS
    assert str(report.costs["huge", "used"]).replace(".", "") == str(
        expected.costs()["huge", "used"]
    )


def test_usage_follows_the_pool_class_and_team_of_its_time():
    labelled = lambda pool: node("n", cpu=4, attributes=(("class", pool), ("pool", pool)))  # noqa: E731
    cluster = Harness(labelled("old"), quota("x"), quota("y"), quota("a", "x"), replicas=None)
    cluster.submit(allocate(cpu=1))
    skip_time(cluster, 100, labelled("new"))
    skip_time(cluster, 20, quota("a", "y"))
    skip_time(cluster, 3)
    rollups = reader_for(cluster)
    assert totals(rollups, "allocated", "pool", "node_class", "team") == {
        ("old", "old", "x"): 100, ("new", "new", "x"): 20, ("new", "new", "y"): 3,
    }  # fmt: skip
    assert totals(rollups, "idle", "pool") == {"old": 300, "new": 69}
    assert totals(rollups, "allocated", under="x", filters={"pool": ("new",)}) == {(): 20}


def test_waits_and_rejections_are_counted_by_blocker():
    cluster = Harness(node("n", cpu=4), quota("small", cpu=1), replicas=None)
    cluster.submit(allocate("first", cpu=3, duration_ms=1000), allocate("small", cpu=1))
    cluster.submit(allocate("array", cpu=2, count=2, wait_ms=5000), allocate("small", cpu=1))
    cluster.advance_to(START_MS + 6000)
    rollups = reader_for(cluster)
    assert totals(rollups, "waiting", "blocker") == {"resource:cpu:": 1000 + 5000}
    assert totals(rollups, "blocked_demand") == totals(rollups, "pending") == {(): 2 * 6000}
    assert totals(rollups, "blocked", "agent") == {"array": 2}
    assert totals(rollups, "rejections", "blocker", "agent_type") == {
        ("resource:cpu:", "array"): 1, ("quota:cpu:small", "small"): 1,
    }  # fmt: skip
    assert totals(rollups, "grants", "bucket") == {"0": 2, "1024": 1}
    assert totals(rollups, "granted", "kind") == {"cpu": 6}


def test_measured_use_lost_work_and_api_calls():
    cluster = Harness(node("n", cpu=1000), MeasureNode("n", (("cpu", 250),), 400), replicas=None)
    number = cluster.submit(allocate(cpu=100)).subject
    cluster.advance_to(START_MS + 500)
    append(
        cluster,
        UseReported(
            number, "a", "a", "w", "n", 500, (("cpu", 100),), (("cpu", 30),), (("cpu", 61),)
        ),
        RateDrawn("llm", "h", "", 1, 0, agent="a", charged=(("tokens", 70),), agent_type="a"),
        HoldExpired("llm", "h", (("tokens", 5),), agent_type="a"),
        CallThrottled("llm", "rate_limit:tokens:llm", "a", 40),
        Ended(number, "PREEMPTED", "a", "w", "n"),
    )
    rollups = reader_for(cluster)
    expected = {
        "measured": 250 * 400, "measured_capacity": 1000 * 400, "reported_requested": 50_000,
        "reported_used": 15_000, "api_usage": 75, "throttled_ms": 40, "preemptions": 1, "lost_work": 50_000,
    }  # fmt: skip
    assert {name: totals(rollups, name)[()] for name in expected} == expected
    assert totals(rollups, "reported_ms", "bucket") == {"64": 500}


def test_histogram_buckets_are_at_most_an_eighth_too_high():
    for value in (*range(300), 10**6, 2**50 - 1):
        assert value <= bucket_bound(value) <= value + value // 8
        assert bucket_bound(bucket_bound(value)) == bucket_bound(value)


def tenants() -> Harness:
    cluster = Harness(
        node("shared", cpu=4), node("own", memory=4, attributes=(("pool", "p"),)), replicas=None
    )
    cluster.submit(quota("org"), quota("red", "org"), quota("blue", "org"), quota("moved", "blue"))
    cluster.submit(
        *(allocate(name, cpu=1) for name in ("red", "blue", "moved")), allocate("guest", memory=1)
    )
    skip_time(cluster, 10, quota("moved", "red"))
    skip_time(cluster, 10)
    return cluster


def test_a_tenant_sees_only_its_own_work_and_quota_names():
    rollups = reader_for(tenants(), Scope(("red",)))
    assert totals(rollups, "allocated", "team") == {"red": 30}
    assert totals(rollups, "allocated", "node") == {"shared": 30}
    assert not totals(rollups, "allocated", filters={"agent": ("blue",)})
    assert not totals(rollups, "capacity")
    report = build_report(rollups, "agent", 1, 0, level=1, rates=None)
    assert [(line.group, line.account) for line in report.lines] == [
        ("moved", "used"),
        ("red", "used"),
    ]
    assert [row.agent_id for row in read_history(rollups, HistoryQuery()).rows] == ["moved", "red"]


def test_the_owner_of_a_pool_sees_its_capacity_and_all_work_on_it():
    rollups = reader_for(tenants(), Scope(pools=("p",)))
    assert totals(rollups, "allocated", "agent") == {"guest": 20}
    assert totals(rollups, "idle", "node") == {"own": 60}
    assert [row.agent_id for row in read_history(rollups, HistoryQuery()).rows] == ["guest"]


@pytest.mark.parametrize(
    "query", [HistoryQuery("web"), HistoryQuery(node_id="n"), HistoryQuery(search="WE")]
)
@pytest.mark.parametrize("elapsed_ms", [5, 20], ids=["live", "ended"])
def test_history_is_filtered_when_rows_outnumber_distinct_values(query, elapsed_ms):
    cluster = Harness(node("n", cpu=100), replicas=None)
    cluster.submit(*(allocate("web", cpu=1, duration_ms=10) for _ in range(50)))
    cluster.advance_to(START_MS + elapsed_ms)
    assert len(read_history(reader_for(cluster), query).rows) == 50


def test_groups_beyond_the_limit_are_combined_and_reported(monkeypatch):
    monkeypatch.setattr(facts, "GROUPS_MAX", 2)
    cluster = Harness(node("n", cpu=100), replicas=None)
    cluster.submit(*(allocate(f"a{size}", cpu=size, duration_ms=10) for size in (1, 2, 3, 4)))
    cluster.advance_to(START_MS + 10)
    skip_time(cluster, HOUR_MS, allocate("later", cpu=1))
    skip_time(cluster, 5)
    rollups = reader_for(cluster)
    assert totals(rollups, "allocated", "agent", until_ms=HOUR_MS) == {
        "a1": 10,
        "a2": 20,
        OTHERS: 70,
    }
    assert totals(rollups, "allocated", "agent", from_ms=HOUR_MS) == {"later": 5}
    [warning] = rollups.query(Query(("allocated",), 0, filters={"agent": ("a4",)})).warnings
    assert "too many agents" in warning
    assert len(read_history(rollups, HistoryQuery("a4")).rows) == 1
    with pytest.raises(InvalidRequest, match="different sizes"):
        build_report(rollups, "team", 1, 0, level=1, rates=Rates({("cpu", ""): 1}, MAX))


@pytest.fixture(scope="module")
def year():
    """One core is held throughout, and another for 10 ms on every 20th day."""
    cluster = Harness(node("n", cpu=2), replicas=None)
    cluster.submit(allocate("always", cpu=1))
    for _ in range(21):
        skip_time(cluster, 20 * DAY_MS - 10, allocate("brief", cpu=1, duration_ms=10))
        skip_time(cluster, 10)
    return reader_for(cluster, limits=Limits(days=400, event_days=7))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("age_days", "unit_ms"), [(3, 1), (30, HOUR_MS), (200, DAY_MS)], ids=["exact", "hour", "day"]
)
def test_an_old_period_is_rounded_to_the_resolution_that_is_kept(year, age_days, unit_ms):
    from_ms = year.now_ms - age_days * DAY_MS - 5 * HOUR_MS - 12_345
    result = year.query(Query(("allocated",), from_ms, filters={"agent": ("always",)}))
    assert result.from_ms == result.complete_from_ms == from_ms - from_ms % unit_ms
    assert result.rows[0].values == (year.now_ms - result.from_ms,)
    assert bool(result.warnings) == (unit_ms > 1)


@pytest.mark.slow
def test_results_report_where_retained_data_begins(year):
    result = year.query(Query(("allocated",), 0, group_by=("agent",)))
    assert result.complete_from_ms == result.first_ms == 20 * DAY_MS
    assert [row.values for row in result.rows] == [(400 * DAY_MS + START_MS,), (21 * 10,)]
    series = year.query(Query(("capacity",), 0, step_ms=HOUR_MS))
    assert (series.from_ms, len(series.rows)) == ((420 - 92) * DAY_MS, 92 * 24 + 1)
    page = read_history(year, HistoryQuery())
    assert [row.agent_id for row in page.rows] == ["brief", "always"]
    assert page.complete_from_ms == (420 - 7) * DAY_MS


@pytest.mark.slow
def test_period_before_the_retention_is_told_the_true_start(year):
    assert read_history(year, HistoryQuery(to_ms=DAY_MS)).complete_from_ms == (420 - 7) * DAY_MS
    assert year.query(Query(("allocated",), 0, DAY_MS)).complete_from_ms == 20 * DAY_MS


@pytest.mark.slow
def test_a_result_with_too_many_rows_is_refused(year, monkeypatch):
    monkeypatch.setattr(reader, "ROWS_MAX", 2000)
    with pytest.raises(InvalidRequest, match="longer step"):
        year.query(Query(("capacity",), 0, step_ms=MINUTE_MS))


def fold_synthetic(seconds: int, grants_per_minute: int, limits: Limits = NO_LIMITS) -> Fold:
    fold = Fold(MemoryChunks(), limits)
    for _, data in synthetic_log.blocks(seconds, grants_per_minute):
        fold.add(entries.decode_block(data))
    return fold


@pytest.mark.slow
def test_the_size_limit_removes_detail_first_and_keeps_totals_exact():
    whole = fold_synthetic(600, 500)
    limit = whole.writer.store.size() * 3 // 4
    bounded = fold_synthetic(600, 500, Limits(size_bytes=limit))
    assert bounded.writer.store.size() <= limit
    assert (
        bounded.writer.kept_from_ms[DETAIL]
        > synthetic_log.START_MS
        > bounded.writer.kept_from_ms[DAY]
    )
    result = Reader(bounded, 0).query(
        Query(("allocated",), synthetic_log.START_MS + MINUTE_MS, group_by=("agent",))
    )
    assert result.from_ms % MINUTE_MS == 0
    assert "rounded down to the minute" in result.warnings[0]
    assert (
        result.rows
        == Reader(whole, 0).query(Query(("allocated",), result.from_ms, group_by=("agent",))).rows
    )


@pytest.mark.heavy
def test_chunks_read_do_not_grow_with_the_number_of_grants():
    reads = []
    for rate in (200, 2000):
        fold = fold_synthetic(600, rate)
        build_report(
            Reader(fold, 0), "agent", synthetic_log.START_MS + 20_000, 0, level=1, rates=None
        )
        reads.append(fold.writer.store.reads)
    assert reads[0] == reads[1]


def test_events_before_the_oldest_snapshot_are_used_as_far_as_they_are_complete():
    cluster = Harness(node("n", cpu=16), replicas=None)
    cluster.submit(allocate("longrun", cpu=2), allocate("early", cpu=2, duration_ms=HOUR_MS))
    skip_time(cluster, MINUTE_MS)
    first = len(cluster.history)
    cluster.advance_to(START_MS + HOUR_MS)
    skip_time(
        cluster,
        DAY_MS,
        allocate("later", cpu=4, duration_ms=HOUR_MS),
        allocate("big", cpu=16, wait_ms=DAY_MS),
    )
    cluster.advance_to(cluster.now_ms + 2 * HOUR_MS)
    snapshot: State = entries.decode_state(entries.encode_state(cluster.state))
    skip_time(cluster, HOUR_MS)
    blocks, fold = to_blocks(cluster.history), Fold(MemoryChunks(), NO_LIMITS)
    seed(fold, snapshot, first, blocks[first - 1].at_ms, blocks[first - 1].chain)
    for block in blocks[first:]:
        assert fold.follows(block)
        fold.add(block)
        if block.index == snapshot.index:
            seed(fold, snapshot, block.index, block.at_ms, block.chain)
    partial, whole = Reader(fold, cluster.now_ms), reader_for(cluster)
    from_ms = partial.query(Query(("allocated",), 0)).complete_from_ms
    assert from_ms == START_MS + HOUR_MS  # The end of `early` shows that it was missed until then.
    query = Query(("allocated", "idle", "pending", "grants"), from_ms, group_by=("agent",))
    assert partial.query(query).rows == whole.query(query).rows
    assert [row.agent_id for row in read_history(partial, HistoryQuery()).rows] == [
        "later",
        "longrun",
    ]


def test_usage_of_a_collected_quota_stays_in_its_history():
    cluster = Harness(node("n", cpu=16), allocate("job", cpu=4, duration_ms=HOUR_MS), replicas=None)
    cluster.advance(8 * DAY_MS)
    assert cluster.state.quotas.row("job") < 0
    assert totals(reader_for(cluster), "allocated", "path") == {
        ("root", "default", "job"): 4 * HOUR_MS
    }
    cluster.submit(allocate("job", cpu=1, duration_ms=HOUR_MS))
    cluster.advance(DAY_MS)
    assert totals(reader_for(cluster), "allocated", "agent") == {"job": 5 * HOUR_MS}


@pytest.mark.parametrize("skipped", ["", STEP], ids=["outage", "clock step"])
def test_history_leaves_out_time_that_is_not_billed(skipped: str):
    cluster = Harness(node("n", cpu=1), replicas=None)
    allocation_id = cluster.submit(allocate(cpu=1, duration_ms=100)).subject
    cluster.now_ms += 500
    renewed = Renewed(allocation_id, 0, cluster.now_ms + 9000)
    append(cluster, LeaderTook("r1", 450, skipped), renewed)
    assert_history_adds_up(cluster.history, 1, cluster.now_ms + 300, fold_log(cluster.history))


@pytest.mark.parametrize("quota", ["red", "blue"])
def test_history_of_a_tenant_adds_up_after_a_quota_changed_hands(quota: str):
    reader = reader_for(tenants(), Scope((quota,)))
    billed = totals(reader, "allocated", "agent_type", "agent", "kind")
    assert billed
    assert sum_periods(read_pages(reader, HistoryQuery())) == billed
