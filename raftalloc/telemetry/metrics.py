"""A replica's Prometheus metrics: the prometheus_client adapter.

Each replica has its own registry, so several can share a process. Counters and histograms are
updated as events occur. State gauges are computed from one `GaugeSample` per scrape and cost
nothing between scrapes.

The metric reference is generated from the help strings, so each must be complete on its own.

Counters restart at zero with the process, and do not count events recovered from the event store.
Every rejection code, end reason and shed priority has a series from the start, so that `increase()`
sees its first occurrence. No label holds an allocation, node or workflow id, and an agent id
appears only if it has a rate limit.
"""

from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Concatenate, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftalloc.core.encoding.results import Outcomes, count_by, count_types, filter_by_type
from raftalloc.core.model import events, rejections
from raftalloc.core.model.events import BudgetReached
from raftalloc.core.model.fleet.pools import PoolNodeChanged
from raftalloc.core.model.quotas.adjustments import QuotaAdjusted
from raftalloc.core.model.quotas.quota_spec import QuotaBurst, QuotaPassed
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle_events import (
    BreakerChanged,
    HoldExpired,
    RateAdapted,
    RateDrawn,
    RateLimitDeleted,
)
from raftalloc.telemetry.gauge_tables import LabelLimit
from raftalloc.telemetry.histograms import LoopHistogram
from raftalloc.telemetry.observers import ObserverGuard, reraise

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.model.records import KindUse, Outcome
    from raftalloc.core.query.pools import PoolView
    from raftalloc.core.query.throttle import ProviderSample


_UNRECORDED_RPCS_MAX: Final = 128
_LATENCY_SECONDS: Final = (
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
)  # fmt: skip
# Exported as 0 from the start, so that increase() detects the first error.
_OBSERVERS: Final = ("metrics", "watch", "estimates", "analytics", "gc", "tracing", "audit")
_INITIAL_LABELS: Final = {
    events.Refused: rejections.CODES,
    events.Ended: events.END_REASONS,
    events.Withdrawn: (events.CANCELLED, events.DEADLINE, events.LEASE_EXPIRED),
    BreakerChanged: (throttle.OPEN, throttle.HALF_OPEN, throttle.CLOSED),
}
_SHED_PRIORITIES: Final = ("low", "medium", "high", "critical", "essential")
_ESTIMATE_SECONDS: Final = (1, 10, 60, 300, 900, 3_600, 14_400, 43_200, 86_400, 604_800)
_BATCH_COMMANDS: Final = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000)


@dataclass(frozen=True, slots=True)
class GaugeSample:
    """A replica's gauge values. `kinds` is in canonical units; `nodes` counts by state name."""

    is_leader: bool
    has_leader: bool
    is_ready: bool
    term: int
    commit_index: int
    applied_index: int
    log_index: int
    stored_index: int
    snapshot_index: int
    store_backlog_blocks: int
    submit_waiting_commands: int
    allocations_live: int
    requests_waiting: int
    nodes: tuple[tuple[str, int], ...]
    kinds: tuple[KindUse, ...]
    divergence_index: int = 0
    agreed_index: int = 0
    differing: int = 0
    quotas_over: int = 0
    quotas_bursting: int = 0
    paused_index: int = 0
    rate_limits: tuple[ProviderSample, ...] = ()
    certificate_expiry: tuple[tuple[str, int], ...] = ()
    nodes_throttled: int = 0
    long_polls: int = 0
    reservations_at_risk: int = 0
    reservations_unbooked: int = 0
    pools: tuple[PoolView, ...] = ()
    rollup_lag_entries: int = 0


# Unlabelled gauges: (name, help, `GaugeSample` field).
_UNLABELLED_GAUGES: Final = (
    (
        "raftalloc_raft_is_leader",
        "1 if this replica is the leader and accepts commands. Sums to 1 in a healthy cluster.",
        "is_leader",
    ),
    ("raftalloc_raft_has_leader", "1 if this replica knows of a leader.", "has_leader"),
    (
        "raftalloc_ready",
        "1 if this replica can serve requests, as reported by /readyz.",
        "is_ready",
    ),
    ("raftalloc_raft_term", "Current Raft term. Increases with every election.", "term"),
    ("raftalloc_raft_commit_index", "Last log index known to be committed.", "commit_index"),
    (
        "raftalloc_raft_applied_index",
        "Last log index applied, including Raft's internal entries.",
        "applied_index",
    ),
    (
        "raftalloc_state_index",
        (
            "Index of the last applied entry that carried commands. "
            "Trails the applied index by Raft's internal entries."
        ),
        "log_index",
    ),
    ("raftalloc_store_index", "Last log index accepted by the event store.", "stored_index"),
    (
        "raftalloc_snapshot_index",
        "Log index of the newest snapshot, or 0 if there is none.",
        "snapshot_index",
    ),
    (
        "raftalloc_store_backlog_blocks",
        "Event blocks waiting to be stored. Sustained growth means the disk is too slow.",
        "store_backlog_blocks",
    ),
    (
        "raftalloc_rollup_lag_entries",
        "Log indices that the usage rollups have yet to fold. Reports wait for them. 0 until their worker starts.",
        "rollup_lag_entries",
    ),
    (
        "raftalloc_submit_waiting_commands",
        "Commands waiting to be proposed or committed.",
        "submit_waiting_commands",
    ),
    (
        "raftalloc_long_polls",
        "Calls that wait for a grant, notice or rate limit. At most `limits.watchers`.",
        "long_polls",
    ),
    ("raftalloc_allocations_live", "Live allocations.", "allocations_live"),
    (
        "raftalloc_divergence_index",
        (
            "Log index at which this replica diverged from its peers, or 0 if it has not. "
            "A diverged replica stops serving."
        ),
        "divergence_index",
    ),
    (
        "raftalloc_divergence_agreed_index",
        (
            "Highest log index at which a majority confirmed this replica's digest. "
            "Advances about once a second while entries are written."
        ),
        "agreed_index",
    ),
    (
        "raftalloc_divergence_replicas",
        "Other replicas whose digest differs from the majority's.",
        "differing",
    ),
    ("raftalloc_queue_requests", "Pending requests waiting for resources.", "requests_waiting"),
    (
        "raftalloc_quotas_over_rules",
        (
            "Quotas whose usage exceeds their rules. "
            "Some of their allocations will end when the grace period expires."
        ),
        "quotas_over",
    ),
    (
        "raftalloc_quotas_bursting",
        "Quotas currently using a burst to exceed their limits.",
        "quotas_bursting",
    ),
    (
        "raftalloc_scheduling_paused_index",
        "Log index at which recovery mode paused timers and admission, or 0 if they are running.",
        "paused_index",
    ),
    (
        "raftalloc_nodes_throttled",
        "Nodes that accept only critical work because of their measured CPU or memory use.",
        "nodes_throttled",
    ),
    (
        "raftalloc_reservations_at_risk",
        "Reservations that lack a node or provider and are being retried.",
        "reservations_at_risk",
    ),
    (
        "raftalloc_reservations_unbooked",
        "Occurrences and triggered reservations that could not be booked and are being retried.",
        "reservations_unbooked",
    ),
)
_POOL_KIND_GAUGES: Final = (
    (
        "raftalloc_pool_capacity_units",
        "Capacity of a defined pool, in canonical units.",
        "capacity",
    ),
    ("raftalloc_pool_used_units", "Capacity of a defined pool that allocations use.", "used"),
    (
        "raftalloc_pool_available_units",
        "Free capacity on the ready nodes and providers of a defined pool.",
        "available",
    ),
)
_POOL_SIZE_GAUGES: Final = (
    ("raftalloc_pool_nodes_desired", "Desired size of an elastic pool.", "desired"),
    ("raftalloc_pool_nodes_ready", "Nodes of an elastic pool that accept work.", "ready"),
    ("raftalloc_pool_nodes_ordered", "Ordered nodes that have yet to register.", "ordered"),
)
_RATE_LIMIT_GAUGES: Final = (
    (
        "raftalloc_rate_limit_breaker_open",
        "1 if any circuit breaker of a provider, its models or its callers is open or half-open.",
        "breaker_open",
    ),
    (
        "raftalloc_rate_limit_blocked",
        "1 if a billing error blocks a provider, for all callers or for some.",
        "blocked",
    ),
    (
        "raftalloc_rate_limit_waiters",
        "Limiters and Acquire calls that are waiting in line for a provider.",
        "waiters",
    ),
)
_KIND_GAUGES: Final = (
    (
        "raftalloc_kind_capacity_units",
        (
            "Capacity by resource kind, in canonical units: "
            "1024 per GB of memory or disk, and 1000 per unit of any other kind."
        ),
        "capacity",
    ),
    ("raftalloc_kind_used_units", "Capacity used by allocations, in canonical units.", "used"),
    (
        "raftalloc_kind_reserved_units",
        "Capacity held by open reservations and not yet allocated, in canonical units.",
        "held",
    ),
    (
        "raftalloc_kind_out_of_service_units",
        (
            "Unallocated capacity on cordoned or withheld GPUs, and on nodes and providers that "
            "are not ready, in canonical units."
        ),
        "out_of_service",
    ),
    (
        "raftalloc_kind_available_units",
        "Free capacity on ready nodes and providers, in canonical units.",
        "available",
    ),
    (
        "raftalloc_kind_measured_units",
        (
            "Usage reported by nodes, including usage outside allocations, in canonical units. "
            "0 if no node reports this kind."
        ),
        "measured",
    ),
    (
        "raftalloc_kind_measured_capacity_units",
        "Capacity of the nodes that report usage of this kind, in canonical units.",
        "measured_capacity",
    ),
)


# Event counters: (name, help, event type, event field used as the label).
_EVENT_COUNTERS: Final = (
    (
        "raftalloc_allocations_ended",
        "Allocations ended, by reason, such as RELEASED, LEASE_EXPIRED or DURATION_ENDED.",
        events.Ended,
        "reason",
    ),
    (
        "raftalloc_requests_withdrawn",
        (
            "Requests that left the queue without a grant, by reason, "
            "such as CANCELLED, DEADLINE or RESERVATION_ENDED."
        ),
        events.Withdrawn,
        "reason",
    ),
    (
        "raftalloc_rejections",
        "Commands rejected by the state machine, by rejection code.",
        events.Refused,
        "code",
    ),
    (
        "raftalloc_quotas_passed",
        (
            "Soft quota rules exceeded by a grant, by rule: "
            "limit, borrowing, allocations, agent or agent_allocations."
        ),
        QuotaPassed,
        "rule",
    ),
    (
        "raftalloc_budgets_reached",
        "Budget thresholds reached, in thousandths of the budget. 1000 means it is exhausted.",
        BudgetReached,
        "thousandths",
    ),
    (
        "raftalloc_quota_adjustments",
        (
            "Automatic quota adjustments. "
            "A high rate means the quota is too small or its rule is too sensitive."
        ),
        QuotaAdjusted,
        "quota",
    ),
    (
        "raftalloc_breaker_changes",
        "Circuit breaker transitions, by new state: open, half_open or closed.",
        BreakerChanged,
        "state",
    ),
    (
        "raftalloc_rate_adaptations",
        "Changes to a provider's or a model's rate, by cause: RATE_LIMITED, RECOVERY or OPERATOR.",
        RateAdapted,
        "cause",
    ),
    (
        "raftalloc_pool_node_changes",
        "Nodes of elastic pools that reached a stage: ORDERED, ACTIVE, IDLE, REMOVING or REMOVED.",
        PoolNodeChanged,
        "stage",
    ),
)


def _guarded[**P](
    method: Callable[Concatenate[Metrics, P], None],
) -> Callable[Concatenate[Metrics, P], None]:
    """Isolate a recording method's errors from its callers: Raft, the event store and RPC handlers."""

    @wraps(method)
    def guarded(self: Metrics, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(self, *args, **kwargs)
        except Exception as error:  # noqa: BLE001 - an observer must not stop the replica
            self.guard.report("metrics", error)

    return guarded


class Metrics:
    """One replica's metrics. Recording methods are cheap and run on its event loop."""

    def __init__(
        self,
        *,
        replica_id: str,
        cluster_id: str,
        version: str,
        escalate: Callable[[Exception], None] = reraise,
    ) -> None:
        """Register all metrics except the sampled gauges. See `ObserverGuard` for `escalate`."""
        self.before_render: Callable[[], None] = lambda: None
        """Records the observations that were deferred."""
        self._registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._registry)
        info = self._gauge(
            "raftalloc_replica_info",
            "Always 1. The labels identify the replica, its cluster and its version.",
            "replica",
            "cluster",
            "version",
        )
        info.labels(replica_id, cluster_id, version).set(1)
        self._encryption = self._gauge(
            "raftalloc_encryption_info",
            "Always 1. The label is the id of the key for encryption at rest, or `none`.",
            "key_id",
        )
        self._rpc_seconds = self._histogram(
            "raftalloc_rpc_seconds",
            "RPC latency, including forwarding to the leader. Streams are recorded when they end.",
            _LATENCY_SECONDS,
            "method",
        )
        self._rpcs = self._counter(
            "raftalloc_rpcs", "Completed RPCs, by method and gRPC status code.", "method", "code"
        )
        self._unrecorded_rpcs: list[tuple[str, str, float | None]] = []
        """Completed RPCs. Recording many at once takes far less time for each."""
        self._open_rpc_count = 0
        self._rpcs_open = self._gauge("raftalloc_rpcs_open", "RPCs in progress, including streams.")
        self._handshakes = self._counter(
            "raftalloc_grpc_handshakes",
            "TLS handshakes started on the gRPC port. Clients reuse connections, "
            "so a high rate suggests unauthenticated traffic.",
        )
        self._stalled = self._counter(
            "raftalloc_leader_stall_seconds",
            "Time in which this replica led but could not serve, beyond 250 ms for each stall. "
            "The causes are a pause, a slow disk, a long operation and a lack of CPU.",
        )
        self._shed = self._counter(
            "raftalloc_calls_shed",
            "Calls shed under overload. A batch counts once. The priority `essential` covers "
            "renewals, releases, heartbeats, settlements and administration.",
            "priority",
        )
        self._forwarded = self._counter(
            "raftalloc_rpcs_forwarded",
            "RPCs forwarded to the leader. A high rate means clients are not following the leader.",
            "method",
        )
        self._commit_seconds = self._histogram(
            "raftalloc_commit_seconds",
            "Time from proposing a log entry on this leader to applying it, "
            "including the Raft log sync on a quorum.",
            _LATENCY_SECONDS,
        )
        self._journal_seconds = self._histogram(
            "raftalloc_journal_sync_seconds",
            "Time to write and fdatasync one Raft log batch. A lower bound on commit latency.",
            _LATENCY_SECONDS,
        )
        self._transport_failures = {
            "refused": self._counter(
                "raftalloc_raft_links_refused",
                "Failed inbound and outbound Raft connection attempts, by reason. "
                "The reason unreachable counts attempts to dial a member that is down.",
                "reason",
            ),
            "lost": self._counter(
                "raftalloc_raft_links_lost",
                "Established Raft connections lost, by reason, "
                "such as closed, silent, queue_full or replaced.",
                "reason",
            ),
            "dropped": self._counter(
                "raftalloc_raft_messages_dropped",
                "Invalid messages from peers, by reason: malformed, unknown_kind or bad_field. "
                "Any increase indicates a bug or a version mismatch.",
                "reason",
            ),
        }
        self._entry_commands = self._histogram(
            "raftalloc_entry_commands",
            "Commands per log entry. Grows with load, because commands that arrive "
            "during a commit are batched into the next entry.",
            _BATCH_COMMANDS,
        )
        self._store_seconds = self._histogram(
            "raftalloc_store_seconds",
            "Event store latency, by operation: append, fsync or snapshot. "
            "If the store runs in a separate process, append measures only the handoff.",
            _LATENCY_SECONDS,
            "operation",
        )
        self._estimates = {
            direction: self._estimate_histogram(direction) for direction in ("early", "late")
        }
        self._grants = self._counter("raftalloc_grants", "Allocations granted.")
        self._queued = self._counter("raftalloc_requests_queued", "Requests added to the queue.")
        self._event_counters: dict[type[events.Event], list[tuple[Counter, str]]] = {}
        for name, help_text, event, label in _EVENT_COUNTERS:
            counter = self._counter(name, help_text, label)
            self._event_counters.setdefault(event, []).append((counter, label))
            for value in _INITIAL_LABELS.get(event, ()):
                counter.labels(value)
        for priority in _SHED_PRIORITIES:
            self._shed.labels(priority)
        self._quota_labels = LabelLimit()
        self._provider_labels = LabelLimit()
        self._bursts = self._counter(
            "raftalloc_quota_bursts",
            "Quota bursts that started (BEGUN) or expired with usage still above a limit (SPENT).",
            "change",
        )
        self._rate_charged = self._counter(
            "raftalloc_rate_limit_charged",
            "Requests and tokens charged to a provider, including expired holds.",
            "provider",
            "dimension",
        )
        self._rate_throttled = self._counter(
            "raftalloc_rate_limit_throttled",
            "Draws and queued Acquire attempts that got no tokens, by reason, such as RATE or PAUSED.",
            "provider",
            "reason",
        )
        self._rate_refused = self._counter(
            "raftalloc_rate_limit_refused",
            "Calls that the provider answered with a temporary 429.",
            "provider",
        )
        self._invalid = self._counter(
            "raftalloc_invalid_requests", "Malformed requests rejected before reaching the log."
        )
        self._denials = self._counter(
            "raftalloc_denials",
            "Calls denied by this replica, by reason: unauthenticated, forbidden or ownership.",
            "reason",
        )
        for reason in ("unauthenticated", "forbidden", "ownership"):
            self._denials.labels(reason)
        self._archived_index = self._gauge(
            "raftalloc_audit_archived_index", "Last log index in the archive, or 0 without one."
        )
        self._archive_failing = self._gauge(
            "raftalloc_audit_archive_failing",
            "1 if the archive cannot be written. Retention then deletes nothing.",
        )
        self._retention_held = self._gauge(
            "raftalloc_retention_held_entries",
            "Log entries that are due for deletion but wait for a consumer, such as the archive.",
            "holder",
        )
        self._retention_held.labels("archive")
        self._fast_path = self._counter(
            "raftalloc_fast_path_commands", "Commands decided by the compiled fast path."
        )
        errors = self._counter(
            "raftalloc_observer_errors",
            "Exceptions raised by observers, such as metrics or watch. "
            "They indicate a bug but do not stop the replica.",
            "observer",
        )
        for observer in _OBSERVERS:
            errors.labels(observer)
        self.guard = ObserverGuard(
            count=lambda observer: errors.labels(observer).inc(), escalate=escalate
        )

    def register_gauges(self, sample: Callable[[], GaugeSample]) -> None:
        """Register the state gauges, which call `sample` on each scrape."""
        self._registry.register(_Gauges(sample, self.guard))

    def register(self, collector: Collector) -> None:
        """Add a collector, which is called on each scrape."""
        self._registry.register(collector)

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        self.before_render()
        self._record_rpcs()
        return generate_latest(_WithoutCreated(self._registry))

    def rpc_started(self) -> None:
        """Record the start of an RPC."""
        self._open_rpc_count += 1

    def rpc_done(self, method: str, code: str, seconds: float | None) -> None:
        """Record a completed RPC. `method` must be a known name, to bound label cardinality."""
        self._open_rpc_count -= 1
        self._unrecorded_rpcs.append((method, code, seconds))
        if len(self._unrecorded_rpcs) >= _UNRECORDED_RPCS_MAX:
            self._record_rpcs()

    @_guarded
    def _record_rpcs(self) -> None:
        durations: dict[tuple[str, str], list[float | None]] = {}
        for method, code, seconds in self._unrecorded_rpcs:
            durations.setdefault((method, code), []).append(seconds)
        self._unrecorded_rpcs.clear()
        self._rpcs_open.set(self._open_rpc_count)
        for (method, code), samples in durations.items():
            self._rpcs.labels(method, code).inc(len(samples))
            latency = self._rpc_seconds.labels(method)
            for seconds in samples:
                if seconds is not None:  # The length of a long poll is not latency.
                    latency.observe(seconds)

    @_guarded
    def record_stall(self, seconds: float) -> None:
        """Count time in which this leader could not serve."""
        self._stalled.inc(seconds)

    @_guarded
    def record_shed(self, priority: str) -> None:
        """Count a call shed under overload."""
        self._shed.labels(priority.lower()).inc()

    @_guarded
    def rpc_forwarded(self, method: str) -> None:
        """Count an RPC forwarded to the leader."""
        self._forwarded.labels(method).inc()

    @_guarded
    def record_encryption_key(self, key_id: str) -> None:
        """Publish the id of the key that the data directory is under, or "" for none."""
        self._encryption.labels(key_id or "none").set(1)

    @_guarded
    def record_denials(self, reason: str, count: int = 1) -> None:
        """Count denied calls."""
        self._denials.labels(reason).inc(count)

    @_guarded
    def record_archive_pass(self, archived_index: int, has_failed: bool) -> None:
        """Record the result of an attempt to archive events."""
        self._archived_index.set(archived_index)
        self._archive_failing.set(has_failed)

    @_guarded
    def record_retention_hold(self, holder: str, entries: int) -> None:
        """Record the number of entries that a consumer kept from the last retention pass."""
        self._retention_held.labels(holder).set(entries)

    @_guarded
    def record_handshake(self) -> None:
        """Count a TLS handshake on the gRPC port. Thread-safe."""
        self._handshakes.inc()

    @_guarded
    def record_invalid_request(self) -> None:
        """Count a malformed request."""
        self._invalid.inc()

    @_guarded
    def record_commit(self, seconds: float) -> None:
        """Record the latency of an entry that this replica proposed."""
        self._commit_seconds.labels().observe(seconds)

    @_guarded
    def record_transport_failure(self, kind: str, reason: str) -> None:
        """Count a Raft transport failure. `kind` is `refused`, `lost` or `dropped`."""
        self._transport_failures[kind].labels(reason).inc()

    @_guarded
    def record_wal_sync(self, seconds: float) -> None:
        """Record the duration of a WAL write and sync."""
        self._journal_seconds.labels().observe(seconds)

    @_guarded
    def record_store_operation(self, operation: str, seconds: float) -> None:
        """Record the duration of an event store `append`, `fsync` or `snapshot`."""
        self._store_seconds.labels(operation).observe(seconds)

    @_guarded
    def record_estimate_error(self, error_ms: int) -> None:
        """Record a request's actual start minus its estimated start."""
        self._estimates["early" if error_ms < 0 else "late"].labels().observe(abs(error_ms) / 1000)

    @_guarded
    def record_entry(
        self, commands: int, records: Sequence[EventRecord], outcomes: Sequence[Outcome] = ()
    ) -> None:
        """Count the commands and events of an applied entry."""
        self._entry_commands.labels().observe(commands)
        if isinstance(outcomes, Outcomes):
            self._fast_path.inc(len(outcomes) - outcomes.slow_path_count)
        counts = count_types(records)
        if events.Granted in counts:
            self._grants.inc(counts[events.Granted])
        if events.Queued in counts:
            self._queued.inc(counts[events.Queued])
        for event in counts:
            for counter, name in self._event_counters.get(event, ()):
                for label, count in count_by(records, event, name).items():
                    if name == "quota":
                        self._quota_labels.series(counter, str(label)).inc(count)
                    else:
                        counter.labels(label).inc(count)
        for burst in filter_by_type(records, QuotaBurst) if QuotaBurst in counts else ():
            if (
                isinstance(burst, QuotaBurst)
                and (burst.until_ms or burst.spent)
                and not burst.full_ms
            ):
                self._bursts.labels("SPENT" if burst.spent else "BEGUN").inc()
        for kind in (RateDrawn, HoldExpired):
            for draw in filter_by_type(records, kind) if kind in counts else ():
                self._record_draw(draw)
        for deletion, labels in (
            (events.QuotaDeleted, self._quota_labels),
            (RateLimitDeleted, self._provider_labels),
        ):
            if deletion in counts:
                labels.mark_deleted(map(str, count_by(records, deletion, "name")))

    def _record_draw(self, event: events.Event) -> None:
        assert isinstance(event, RateDrawn | HoldExpired), "expected a change to a hold"
        series = self._provider_labels.series
        for dimension, amount in event.charged:
            series(self._rate_charged, event.name, dimension).inc(amount)
        if isinstance(event, RateDrawn) and event.reason:
            series(self._rate_throttled, event.name, event.reason).inc()
        # Adding 0 creates the series, so that `increase()` sees the first 429.
        if isinstance(event, RateDrawn) and (event.rate_limited or event.fresh):
            series(self._rate_refused, event.name).inc(event.rate_limited)

    def _estimate_histogram(self, direction: str) -> LoopHistogram:
        side = {"early": "before", "late": "after"}[direction]
        help_text = (
            f"Estimation error for requests that started {side} their estimated start time. "
            "An exact estimate counts as 0 seconds late."
        )
        return self._histogram(f"raftalloc_start_{direction}_seconds", help_text, _ESTIMATE_SECONDS)

    def _counter(self, name: str, help_text: str, *labels: str) -> Counter:
        return Counter(name, help_text, labels, registry=self._registry)

    def _gauge(self, name: str, help_text: str, *labels: str) -> Gauge:
        return Gauge(name, help_text, labels, registry=self._registry)

    def _histogram(
        self, name: str, help_text: str, buckets: Sequence[float], *labels: str
    ) -> LoopHistogram:
        histogram = LoopHistogram(name, help_text, buckets, labels)
        self._registry.register(histogram)
        return histogram


class _Gauges(Collector):
    """Exports a fresh `GaugeSample` on each scrape."""

    def __init__(self, sample: Callable[[], GaugeSample], guard: ObserverGuard) -> None:
        self._sample = sample
        self._guard = guard

    def collect(self) -> Iterable[GaugeMetricFamily]:
        """Return all gauges, or none if sampling fails: the error counter must still be scraped."""
        try:
            return list(self._families())
        except Exception as error:  # noqa: BLE001 - an observer must not stop the replica
            self._guard.report("metrics", error)
            return []

    def _families(self) -> Iterable[GaugeMetricFamily]:
        sample = self._sample()
        for name, help_text, field in _UNLABELLED_GAUGES:
            yield GaugeMetricFamily(name, help_text, value=float(getattr(sample, field)))
        nodes = GaugeMetricFamily(
            "raftalloc_nodes",
            "Nodes by state: READY, CORDONED, DRAINING or LOST. Excludes providers.",
            labels=["state"],
        )
        for state, count in sample.nodes:
            nodes.add_metric([state], count)
        yield nodes
        expiry = GaugeMetricFamily(
            "raftalloc_certificate_expiry_timestamp_seconds",
            "Unix time at which a certificate in use expires: replica for the replica's own, "
            "ca for the earliest among its issuers. Absent if TLS is off.",
            labels=["certificate"],
        )
        for certificate, not_after_s in sample.certificate_expiry:
            expiry.add_metric([certificate], not_after_s)
        yield expiry
        for name, help_text, field in _RATE_LIMIT_GAUGES:
            family = GaugeMetricFamily(name, help_text, labels=["provider"])
            for provider in sample.rate_limits:
                family.add_metric([provider.name], float(getattr(provider, field)))
            yield family
        adaptive = GaugeMetricFamily(
            "raftalloc_rate_limit_ratio",
            "Fraction of a provider's configured rate in effect, from 0 to 1. Below 1 after a provider-wide 429.",
            labels=["provider"],
        )
        lowest = GaugeMetricFamily(
            "raftalloc_rate_limit_lowest_ratio",
            "The lowest fraction of its rate that 429s have left a provider or one of its models or accounts. "
            "0 while a breaker or billing error stops the provider or a model for all teams.",
            labels=["provider"],
        )
        for provider in sample.rate_limits:
            adaptive.add_metric([provider.name], provider.percent / 100)
            lowest.add_metric([provider.name], provider.lowest_percent / 100)
        yield adaptive
        yield lowest
        for name, help_text, field in _KIND_GAUGES:
            family = GaugeMetricFamily(name, help_text, labels=["kind"])
            for usage in sample.kinds:
                family.add_metric([usage.kind], float(getattr(usage, field)))
            yield family
        ratio = GaugeMetricFamily(
            "raftalloc_kind_used_ratio",
            "Fraction of capacity used by allocations, from 0 to 1.",
            labels=["kind"],
        )
        for usage in sample.kinds:
            ratio.add_metric([usage.kind], usage.used / usage.capacity if usage.capacity else 0.0)
        yield ratio
        yield from _pool_families(sample.pools)


def _pool_families(pools: Sequence[PoolView]) -> Iterable[GaugeMetricFamily]:
    for name, help_text, field in _POOL_KIND_GAUGES:
        family = GaugeMetricFamily(name, help_text, labels=["pool", "kind"])
        for pool in pools:
            for usage in pool.kinds:
                family.add_metric([pool.definition.name, usage.kind], float(getattr(usage, field)))
        yield family
    for name, help_text, field in _POOL_SIZE_GAUGES:
        family = GaugeMetricFamily(name, help_text, labels=["pool"])
        for pool in pools:
            if pool.size is not None:
                family.add_metric([pool.definition.name], getattr(pool.size, field))
        yield family


class _WithoutCreated(Collector):
    """Filters out the `_created` series, which add storage cost and are not used."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterable[Metric]:
        for metric in self._registry.collect():
            metric.samples = [
                sample for sample in metric.samples if not sample.name.endswith("_created")
            ]
            yield metric
