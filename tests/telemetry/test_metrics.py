import re
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np

from raftalloc.core.encoding.blocks import MixedRecords
from raftalloc.core.encoding.results import EVENTS, EventColumns
from raftalloc.core.model import events, rejections
from raftalloc.core.model.events import BudgetReached
from raftalloc.core.model.fleet.pools import PoolNodeChanged, PoolSet
from raftalloc.core.model.quotas.adjustments import QuotaAdjusted
from raftalloc.core.model.quotas.quota_spec import QuotaBurst, QuotaPassed
from raftalloc.core.model.records import KindUse
from raftalloc.core.query.pools import PoolView
from raftalloc.core.query.throttle import ProviderSample
from raftalloc.core.scheduler.pools.sizes import PoolSize
from raftalloc.service.leader.backlog import RANK_NAMES
from raftalloc.telemetry.bill_metrics import BillCollector, BillSample
from raftalloc.telemetry.gauge_tables import ROWS_MAX, TableCollector
from raftalloc.telemetry.metrics import GaugeSample, Metrics
from raftalloc.telemetry.state_gauges import TABLES
from tests.core.throttle.harness import Holder, ThrottleHarness, cost, rate
from tests.telemetry.scrapes import values

DOCS = Path(__file__).resolve().parents[2] / "docs" / "reference" / "metrics.md"
SAMPLE = GaugeSample(
    certificate_expiry=(("replica", 1_800_000_000),),
    is_leader=True,
    has_leader=True,
    is_ready=False,
    term=3,
    commit_index=10,
    applied_index=9,
    log_index=8,
    stored_index=7,
    snapshot_index=6,
    store_backlog_blocks=5,
    submit_waiting_commands=4,
    allocations_live=2,
    requests_waiting=1,
    pools=(
        PoolView(
            PoolSet("burst", 4),
            ("burst-1",),
            (),
            (KindUse("cpu", 8000, 2000, 0, 6000),),
            PoolSize(desired=3, needed=2, ready=1, ordered=2, total=3),
        ),
    ),
    nodes=(("READY", 2), ("LOST", 1)),
    kinds=(KindUse("cpu", 8000, 2000, 1000, 5000), KindUse("gpu", 0, 0, 0, 0)),
    quotas_over=2,
    quotas_bursting=1,
    rate_limits=(ProviderSample("llm", percent=25, breaker_open=True, blocked=False, waiters=3),),
)
# The naming rules of promtool's linter (prometheus/util/promlint).
ABBREVIATED = re.compile(r"_(s|ms|us|ns|sec|b|kb|mb|gb|tb|pb|m|h|d)(_|$)")
NOT_BASE = re.compile(
    r"_(milliseconds|microseconds|nanoseconds|minutes|hours|days|kilobytes|megabytes|gigabytes|"
    r"bits|percent|percents|celsius_degrees)(_|$)"
)
TYPES_IN_NAME = re.compile(r"_(counter|gauge|histogram|summary|untyped)(_|$)")


def throttle_events() -> list[events.Event]:
    """A charged call, an opened breaker, a 429 and a throttled token request."""
    cluster = ThrottleHarness(rate(10))
    cluster.acquire()
    holder = Holder(cluster)
    holder.report(failures=20, rate_limited=1)
    holder.request_tokens(need=cost(1))
    return [record.event for _, records in cluster.history for record in records]


def populated_metrics() -> Metrics:
    """Give every metric a value, so that all are rendered."""
    metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
    metrics.register_gauges(lambda: SAMPLE)
    # A value for every gauge. test_state_gauges.py checks the real rows.
    tables = [
        replace(each, rows=lambda _, t=each: [(("x",) * len(t.labels), (1,) * len(t.gauges))])
        for each in TABLES
    ]
    metrics.register(TableCollector(tables, lambda: None, metrics.guard))
    metrics.register(BillCollector(lambda: [BillSample(("x",) * 5, {"x": 1}, 1, 1)]))
    metrics.rpc_started()
    metrics.rpc_done("Allocator/Allocate", "OK", 0.003)
    metrics.rpc_forwarded("Allocator/Allocate")
    metrics.record_handshake()
    metrics.record_retention_hold("archive", 0)
    metrics.record_encryption_key("")
    metrics.record_invalid_request()
    metrics.record_shed("LOW")
    metrics.record_commit(0.01)
    for kind in ("refused", "lost", "dropped"):
        metrics.record_transport_failure(kind, "malformed")
    metrics.record_store_operation("append", 0.001)
    grant = events.Ended(1, "RELEASED", "a", "w", "n")
    records: list[events.Event] = [
        events.Queued(1, 1, False, "a", "a", "", "p", 2, (), (), (), 0, 0, 1, 0, 9),
        grant,
        grant,
        events.Withdrawn(1, "DEADLINE", 1, "a", ""),
        events.Refused("NO_CAPACITY", "", "", ()),
        QuotaPassed(1, "team", "agent", "cpu", 1, 2, "a", "w"),
        QuotaBurst("team", until_ms=9),
        QuotaBurst("team", spent=True),
        QuotaBurst("team", full_ms=12),
        QuotaAdjusted("team", "busy", 1, 9, 4, (), ()),
        BudgetReached("team", "cpu", 3, 0, 800, 10, 8, 0, 9),
        BudgetReached("team", "cpu", 3, 0, 1000, 10, 10, 0, 9),
        PoolNodeChanged("burst-2", "burst", 2, "ORDERED"),
        *throttle_events(),
    ]
    metrics.record_entry(3, [events.EventRecord(event, 0) for event in records])
    return metrics


def families(text: str) -> dict[str, str]:
    """Return the type of each raftalloc metric, by name."""
    found = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.M))
    return {name: kind for name, kind in found.items() if name.startswith("raftalloc_")}


def test_pools_are_measured():
    found = values(populated_metrics().render().decode())
    assert found['raftalloc_pool_capacity_units{kind="cpu",pool="burst"}'] == 8000
    assert found['raftalloc_pool_used_units{kind="cpu",pool="burst"}'] == 2000
    assert found['raftalloc_pool_nodes_desired{pool="burst"}'] == 3
    assert found['raftalloc_pool_node_changes_total{stage="ORDERED"}'] == 1


def test_events_are_counted():
    found = values(populated_metrics().render().decode())
    assert found['raftalloc_allocations_ended_total{reason="RELEASED"}'] == 2
    assert found['raftalloc_requests_withdrawn_total{reason="DEADLINE"}'] == 1
    assert found['raftalloc_rejections_total{code="NO_CAPACITY"}'] == 1
    assert found['raftalloc_quotas_passed_total{rule="agent"}'] == 1
    assert found['raftalloc_quota_bursts_total{change="BEGUN"}'] == 1
    assert found['raftalloc_quota_bursts_total{change="SPENT"}'] == 1
    assert found['raftalloc_quota_adjustments_total{quota="team"}'] == 1
    assert found['raftalloc_budgets_reached_total{thousandths="800"}'] == 1
    assert found['raftalloc_budgets_reached_total{thousandths="1000"}'] == 1
    assert found["raftalloc_requests_queued_total"] == 1
    assert found["raftalloc_grants_total"] == 0
    assert found["raftalloc_entry_commands_sum"] == 3
    assert found["raftalloc_invalid_requests_total"] == 1
    assert found["raftalloc_rpcs_open"] == 0
    assert found['raftalloc_rpcs_total{code="OK",method="Allocator/Allocate"}'] == 1
    assert found["raftalloc_commit_seconds_count"] == 1


def test_counters_that_alerts_watch_start_at_zero():
    found = values(Metrics(replica_id="n1", cluster_id="c", version="1").render().decode())
    for code in rejections.CODES:
        assert found[f'raftalloc_rejections_total{{code="{code}"}}'] == 0
    for priority in RANK_NAMES.values():
        assert found[f'raftalloc_calls_shed_total{{priority="{priority.lower()}"}}'] == 0


def test_short_lived_quotas_do_not_grow_a_counter_without_bound():
    metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
    names = [f"team{number}" for number in range(ROWS_MAX + 5)] + ["team0"]
    adjusted = [QuotaAdjusted(name, "busy", 1, 9, 4, (), ()) for name in names]
    metrics.record_entry(1, [events.EventRecord(event, 0) for event in adjusted])
    found = values(metrics.render().decode())
    assert sum("quota_adjustments" in series for series in found) == ROWS_MAX + 1
    assert found['raftalloc_quota_adjustments_total{quota="(other)"}'] == 5
    assert found['raftalloc_quota_adjustments_total{quota="team0"}'] == 2


def test_new_quota_takes_the_series_of_a_deleted_one():
    metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
    for number in range(ROWS_MAX + 5):
        name = f"team{number}"
        lifetime = [QuotaAdjusted(name, "busy", 1, 9, 4, (), ())]
        if number:
            lifetime.append(events.QuotaDeleted(name))
        metrics.record_entry(1, [events.EventRecord(event, 0) for event in lifetime])
    found = values(metrics.render().decode())
    assert sum("quota_adjustments" in series for series in found) == ROWS_MAX
    assert found['raftalloc_quota_adjustments_total{quota="team0"}'] == 1
    assert 'raftalloc_quota_adjustments_total{quota="team1"}' not in found
    assert found[f'raftalloc_quota_adjustments_total{{quota="team{ROWS_MAX + 4}"}}'] == 1


def test_budget_threshold_in_a_batch_is_counted():
    metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
    reached = BudgetReached("team", "cpu", 3, 0, 800, 10, 8, 0, 9)
    metrics.record_entry(
        1, EventColumns(MixedRecords.from_records(EVENTS, [reached]), np.zeros(1, np.int64))
    )
    found = values(metrics.render().decode())
    assert found['raftalloc_budgets_reached_total{thousandths="800"}'] == 1


def test_gauges_are_sampled_at_scrape_time():
    metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
    calls: list[int] = []

    def sample() -> GaugeSample:
        calls.append(1)
        return SAMPLE

    metrics.register_gauges(sample)
    assert calls == []
    found = values(metrics.render().decode())
    assert len(calls) == 1
    assert found["raftalloc_raft_is_leader"] == 1
    assert found["raftalloc_ready"] == 0
    assert found["raftalloc_raft_term"] == 3
    assert found["raftalloc_quotas_over_rules"] == 2
    assert found["raftalloc_quotas_bursting"] == 1
    assert found['raftalloc_rate_limit_ratio{provider="llm"}'] == 0.25
    assert found['raftalloc_nodes{state="LOST"}'] == 1
    assert found['raftalloc_kind_used_ratio{kind="cpu"}'] == 0.25
    assert found['raftalloc_kind_used_ratio{kind="gpu"}'] == 0
    assert found['raftalloc_kind_available_units{kind="cpu"}'] == 5000


def test_replicas_of_one_process_do_not_share_their_counts():
    first, other = (Metrics(replica_id=name, cluster_id="c", version="1") for name in ("n1", "n2"))
    first.record_commit(1.0)
    assert values(other.render().decode())["raftalloc_commit_seconds_count"] == 0


def test_names_and_help_follow_promtool_rules():
    text = populated_metrics().render().decode()
    helps = dict(re.findall(r"^# HELP (\S+) (.+)$", text, re.M))
    for name, kind in families(text).items():
        assert helps.get(name), f"{name} has no help"
        assert re.fullmatch(r"[a-z][a-z0-9_]*", name), name
        assert name.endswith("_total") == (kind == "counter"), f"{name} is a {kind}"
        assert not re.search(r"_(count|sum|bucket|info)$", name) or name.endswith("_info"), name
        for rule in (ABBREVIATED, NOT_BASE, TYPES_IN_NAME):
            assert not rule.search(name), f"{name} breaks {rule.pattern}"


def test_naming_check_detects_violations():
    assert ABBREVIATED.search("raftalloc_commit_ms")
    assert NOT_BASE.search("raftalloc_commit_milliseconds")
    assert TYPES_IN_NAME.search("raftalloc_nodes_gauge")


def test_promtool_accepts_the_metrics(program: Callable[[str], str]):
    checked = subprocess.run(
        [program("promtool"), "check", "metrics"],
        input=populated_metrics().render(),
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, b"")


def test_reference_lists_exactly_the_exported_metrics():
    replica_section = DOCS.read_text().partition("## Proxy")[0]
    documented = {
        name: (kind, set(re.findall(r"`(\w+)`", labels)))
        for name, kind, labels in re.findall(
            r"^\| `(raftalloc_\w+)` \| (\w+) \|([^|]*)\|", replica_section, re.M
        )
    }
    text = populated_metrics().render().decode()
    labels: dict[str, set[str]] = {name: set() for name in families(text)}
    for series in values(text):
        name = re.sub(r"_(bucket|sum|count)$", "", series.partition("{")[0])
        name = name if name in labels else series.partition("{")[0]
        if name in labels:
            labels[name] |= set(re.findall(r'(\w+)="', series)) - {"le"}
    assert documented == {name: (kind, labels[name]) for name, kind in families(text).items()}
