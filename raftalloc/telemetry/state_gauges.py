"""Gauges for quotas, budgets, the queue, providers, rate limits, reservations and a replica's health.

The rows are read directly from the state's arrays, because the views of the API cost about ten times
as much. The metric reference is generated from the help strings.
"""

import math
import shutil
from collections import Counter, deque
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import CRITICAL, PRIORITY_NAMES
from raftalloc.core.model.quantities import unit_scale
from raftalloc.core.model.quotas.periods import EXHAUSTED, ROLLING, format_period
from raftalloc.core.model.quotas.quota_spec import IDLE_TIMEOUT_MS_MIN
from raftalloc.core.model.throttling.throttle import SLOTS
from raftalloc.core.query.budget_figures import budget_figures
from raftalloc.core.query.card_cordons import list_cordoned
from raftalloc.core.query.idle_gpus import CardReadings, find_idle
from raftalloc.core.query.provider_waits import provider_waiters
from raftalloc.core.query.reservations import unserved_from_ms
from raftalloc.core.query.shortages import Waiters, waiting_since_ms
from raftalloc.core.query.table_sizes import table_sizes
from raftalloc.core.query.withheld_cards import list_withheld
from raftalloc.core.state.quotas.tree import NO_LIMIT, ROOT
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.throttle.copies import most_used
from raftalloc.telemetry.gauge_tables import GaugeTable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftalloc.core.state.quotas.accounts import Account
    from raftalloc.core.state.root import State
    from raftalloc.telemetry.gauge_tables import Row


@dataclass(frozen=True, slots=True)
class _Waiting:
    """The pending requests of one quota and priority."""

    quota_row: int
    priority: int
    count: int
    oldest_seconds: float


@dataclass(frozen=True)
class Scrape:
    """The inputs of one scrape. `now_ms` is cluster time, which runs on between log entries."""

    state: State
    now_ms: int
    exhaustion_ms: Callable[[str, Account, int], int]
    refused_ms: Callable[[str, Account, int], int]
    gpu_readings: CardReadings
    directory: str
    voters: int
    voters_active: int | None
    time_offset_ms: int | None
    wall_clock_offset_ms: int | None
    store_problems: Mapping[str, str]
    needed_disk_bytes: int
    refuses_new_work: bool
    history_from_ms: int
    is_history_shortened: bool

    @cached_property
    def waiting(self) -> list[_Waiting]:
        """Group the pending requests, without a Python loop over them."""
        queue = self.state.queue
        fields = queue.columns.fields()
        work.spend(len(fields.slot) // 50)
        buckets = queue.buckets
        groups = buckets.agent_type[fields.slot] * (CRITICAL + 1) + buckets.priority[fields.slot]
        counts = np.bincount(groups)
        oldest_ms = np.full(len(counts), self.now_ms)
        example = np.zeros(len(counts), np.int64)
        np.minimum.at(oldest_ms, groups, waiting_since_ms(self.state))
        example[groups] = fields.request_id
        found = []
        for group in work.counted(np.flatnonzero(counts).tolist(), 3):
            queued = queue.requests[example.item(group)].queued
            row = self.state.quotas.charged_row(queued.agent_type)
            seconds = (self.now_ms - oldest_ms.item(group)) / 1000
            found.append(_Waiting(row, queued.priority, counts.item(group), seconds))
        return found


def _configured_quotas(state: State) -> Iterator[int]:
    """Yield rows breadth first, so that truncation drops the deepest quotas.

    Implicit quotas are left out, because any caller can create them. They count towards `default`.
    """
    tree = state.quotas
    rows = deque([tree.row(ROOT)])
    while rows:
        row = rows.popleft()
        children = tree.child_rows.get(row, {})
        work.spend(10 + len(children) // 10)
        rows.extend(child for child in children if not tree.implicit[child])
        yield row


def _quota_rows(scrape: Scrape) -> Iterator[Row]:
    tree = scrape.state.quotas
    counts = Counter[int]()
    oldest: dict[int, float] = {}
    for group in work.counted(scrape.waiting, 3):
        for row in tree.chain(group.quota_row):
            counts[row] += group.count
            oldest[row] = max(oldest.get(row, 0), group.oldest_seconds)
    for row in _configured_quotas(scrape.state):
        yield (tree.names[row],), (tree.allocations[row], counts[row], oldest.get(row, 0))


def _quota_kind_rows(scrape: Scrape) -> Iterator[Row]:
    tree = scrape.state.quotas
    kinds = scrape.state.kinds.names
    lending = tree.lending
    for row in _configured_quotas(scrape.state):
        for column, kind in work.counted(enumerate(kinds), 2):
            used = tree.charged(row, column)
            limit = tree.limit.item(row, column)
            nominal = lending.quota.item(row, column)
            limit = min(limit, nominal + lending.borrowing.item(row, column))
            if used or nominal or limit < NO_LIMIT:
                values = (
                    used,
                    limit if limit < NO_LIMIT else None,
                    nominal or None,
                    lending.borrowed(row, column) if nominal else None,
                )
                yield (tree.names[row], kind), values


def _budget_rows(scrape: Scrape) -> Iterator[Row]:
    state = scrape.state
    for row in _configured_quotas(state) if state.budgets.by_row else ():
        for account in state.budgets.by_row.get(row, ()):
            budget = account.budget
            figures = budget_figures(state, row, account, scrape.now_ms)
            name = state.quotas.names[row]
            exhaustion_ms = scrape.exhaustion_ms(name, account, scrape.now_ms)
            refused_ms = scrape.refused_ms(name, account, scrape.now_ms)
            values = (
                figures.spent / budget.amount if budget.amount else 1,
                figures.committed / max(budget.amount, 1),
                figures.available / max(budget.amount, 1),
                max(figures.ends_ms - scrape.now_ms, 0) / 1000,
                (exhaustion_ms - scrape.now_ms) / 1000 if exhaustion_ms else None,
                account.reached / EXHAUSTED,
                (scrape.now_ms - refused_ms) / 1000 if refused_ms else None,
            )
            yield (name, budget.kind, format_period(budget.period, budget.length_ms)), values


def _idle_gpu_rows(scrape: Scrape) -> Iterator[Row]:
    state = scrape.state
    tree = state.quotas
    rows, times = find_idle(state, scrape.gpu_readings, IDLE_TIMEOUT_MS_MIN)
    found: dict[str, tuple[int, float]] = {}
    for row, idle_ms in work.counted(zip(rows.tolist(), times.tolist(), strict=True), 5):
        quotas = tree.chain(state.allocations.get(row, "quota"))
        name = next(tree.names[each] for each in quotas if not tree.implicit[each])
        cards, seconds = found.get(name, (0, 0))
        found[name] = cards + len(state.allocations.devices(row)), max(seconds, idle_ms / 1000)
    yield from (((name,), values) for name, values in found.items())


def _withheld_gpu_rows(scrape: Scrape) -> Iterator[Row]:
    for row, index, card in list_withheld(scrape.state):
        seconds = max(scrape.now_ms - card.since_ms, 0) / 1000
        yield (scrape.state.fleet.ids[row], index, card.process), (seconds,)


def _cordoned_gpu_rows(scrape: Scrape) -> Iterator[Row]:
    for row, _, index in list_cordoned(scrape.state):
        yield (scrape.state.fleet.ids[row], index), (1,)


def _queue_rows(scrape: Scrape) -> Iterator[Row]:
    for priority, name in PRIORITY_NAMES.items():
        groups = [group for group in scrape.waiting if group.priority == priority]
        oldest = max((group.oldest_seconds for group in groups), default=0)
        yield (name.lower(),), (sum(group.count for group in groups), oldest)


def _provider_rows(scrape: Scrape) -> Iterator[Row]:
    """Yield the kinds with pending requests first, so that truncation hides no alert."""
    state = scrape.state
    matrix = state.fleet.matrix
    waiting = provider_waiters(state)
    offered = (
        (row, state.kinds.names[column])
        for row in state.fleet.providers()
        for column in np.flatnonzero(matrix.capacity[row])
    )
    idle = ((key, Waiters()) for key in offered if key not in waiting)
    for (row, kind), waiters in work.counted(chain(waiting.items(), idle), 5):
        column = state.kinds.column(kind)
        capacity = matrix.capacity.item(row, column)
        used = capacity - matrix.free.item(row, column)
        seconds = max(scrape.now_ms - waiters.oldest_ms, 0) / 1000
        yield (state.fleet.ids[row], kind), (capacity, used, waiters.requests, seconds)


def _rate_limit_rows(scrape: Scrape) -> Iterator[Row]:
    for name, provider in scrape.state.throttle.providers.items():
        for scope in work.counted(provider.configured):
            current = most_used(scrape.state, provider, scope, scrape.now_ms)
            for rate, bucket in zip(current.spec.rates, current.buckets, strict=True):
                period = "" if rate.dimension == SLOTS else format_period(ROLLING, rate.period_ms)
                available = max(bucket.tokens - current.held_in(bucket), 0) / max(bucket.burst, 1)
                labels = (name, scope or "provider", rate.dimension, period)
                yield labels, (rate.amount * 1000 / rate.period_ms, available)


def _booked(scrape: Scrape) -> Iterator[Reservation]:
    """Yield the reservations, without the maintenance windows."""
    reservations = work.counted(scrape.state.reservations.by_id.values(), 2)
    return (each for each in reservations if not each.event.maintenance)


def _reservation_rows(scrape: Scrape) -> Iterator[Row]:
    is_open = {each.group_id: each.open for each in _booked(scrape)}
    counts = Counter(is_open.values())
    yield ("open",), (counts[True],)
    yield ("upcoming",), (counts[False],)


def _reservation_kind_rows(scrape: Scrape) -> Iterator[Row]:
    booked = Counter[tuple[str, str]]()
    for reservation in _booked(scrape):
        for kind, amount in reservation.event.demand:
            booked["open" if reservation.open else "upcoming", kind] += amount
    return ((labels, (amount,)) for labels, amount in booked.items())


def _risk_rows(scrape: Scrape) -> Iterator[Row]:
    if starts := unserved_from_ms(scrape.state).values():
        yield (), (max(min(starts) - scrape.now_ms, 0) / 1000,)


def _table_rows(scrape: Scrape) -> Iterator[Row]:
    for table in table_sizes(scrape.state):
        yield (table.name,), (table.entries, table.limit)


def _time_rows(scrape: Scrape) -> Iterator[Row]:
    offsets = (
        each and each / 1000 for each in (scrape.time_offset_ms, scrape.wall_clock_offset_ms)
    )
    yield (), (*offsets, scrape.state.operations.unconfirmed_step_ms > 0)


def _backup_rows(scrape: Scrape) -> Iterator[Row]:
    backup_ms = scrape.state.operations.backup_ms
    yield (), ((scrape.now_ms - backup_ms) / 1000 if backup_ms else math.inf,)


def _idempotency_rows(scrape: Scrape) -> Iterator[Row]:
    sessions = scrape.state.sessions
    yield (), (len(sessions.sessions), sessions.outcomes_count(), sessions.keys_count())


def _damage_rows(scrape: Scrape) -> Iterator[Row]:
    for store, problem in scrape.store_problems.items():
        if store not in ("archive", "disk", "writes", "syncs"):  # Other metrics cover these.
            yield (store,), (bool(problem),)


def _history_rows(scrape: Scrape) -> Iterator[Row]:
    seconds = (scrape.now_ms - scrape.history_from_ms) / 1000 if scrape.history_from_ms else 0
    yield (), (seconds, scrape.is_history_shortened)


def _disk_rows(scrape: Scrape) -> Iterator[Row]:
    usage = shutil.disk_usage(scrape.directory)
    is_low = bool(scrape.store_problems["disk"])
    yield (), (usage.total, usage.free, scrape.needed_disk_bytes, is_low, scrape.refuses_new_work)


TABLES: Final[tuple[GaugeTable[Scrape], ...]] = (
    GaugeTable(
        "quotas",
        ("quota",),
        {
            "raftalloc_quota_allocations": "Live allocations of a quota and its descendants.",
            "raftalloc_quota_waiting_requests": "Pending requests of a quota and its descendants.",
            "raftalloc_quota_oldest_wait_seconds": (
                "Age of the oldest pending request of a quota and its descendants, or 0."
            ),
        },
        _quota_rows,
    ),
    GaugeTable(
        "quota_kinds",
        ("quota", "kind"),
        {
            "raftalloc_quota_used_units": (
                "Usage and open reservations of a quota and its descendants, in canonical units."
            ),
            "raftalloc_quota_limit_units": (
                "The lower of a quota's limit and its nominal quota plus borrowing limit, "
                "after adjustments. Absent if neither is set."
            ),
            "raftalloc_quota_nominal_units": (
                "Nominal quota, including the amounts that children lend. Absent if 0."
            ),
            "raftalloc_quota_borrowed_units": "Usage above the nominal quota, if there is one.",
        },
        _quota_kind_rows,
    ),
    GaugeTable(
        "budgets",
        ("quota", "kind", "period"),
        {
            "raftalloc_budget_spent_ratio": (
                "Fraction of a budget spent in its current period. Above 1 if it is overspent."
            ),
            "raftalloc_budget_committed_ratio": (
                "Fraction of a budget that running allocations and API calls have committed, "
                "but not yet spent."
            ),
            "raftalloc_budget_available_ratio": (
                "Fraction of a budget that new work can use: neither spent, committed nor delegated."
            ),
            "raftalloc_budget_renewal_seconds": (
                "Time until a budget renews, or until a rolling window next restores part of it."
            ),
            "raftalloc_budget_exhaustion_seconds": (
                "Projected time until a budget runs out. "
                "Absent if it lasts until the end of its period."
            ),
            "raftalloc_budget_threshold_ratio": (
                "The highest warning threshold that a budget has reached in its current period, "
                "0 if none, or 1 if it is exhausted."
            ),
            "raftalloc_budget_refusal_age_seconds": (
                "Time since a budget last refused a request or call. "
                "Absent if it has not since it was renewed or changed, or the replica started."
            ),
        },
        _budget_rows,
    ),
    GaugeTable(
        "idle_gpus",
        ("quota",),
        {
            "raftalloc_idle_gpus": (
                "GPUs of a quota's own allocations that have been idle for a minute or more. "
                "Absent if there are none, and on followers."
            ),
            "raftalloc_gpu_idle_seconds": "The longest idle time of those allocations.",
        },
        _idle_gpu_rows,
    ),
    GaugeTable(
        "withheld_gpus",
        ("node", "card", "process"),
        {
            "raftalloc_gpu_withheld_seconds": (
                "How long a GPU has been kept from new work because its former holder still fills it."
            ),
        },
        _withheld_gpu_rows,
    ),
    GaugeTable(
        "cordoned_gpus",
        ("node", "card"),
        {"raftalloc_gpu_cordoned": "1 for each GPU that an operator has taken out of service."},
        _cordoned_gpu_rows,
    ),
    GaugeTable(
        "queue",
        ("priority",),
        {
            "raftalloc_queue_waiting_requests": "Pending requests, by requested priority.",
            "raftalloc_queue_oldest_wait_seconds": (
                "Age of the oldest pending request of a priority, or 0. "
                "A draw from a reservation counts from the start of its window."
            ),
        },
        _queue_rows,
    ),
    GaugeTable(
        "providers",
        ("provider", "kind"),
        {
            "raftalloc_provider_capacity_units": "A provider's capacity, in canonical units.",
            "raftalloc_provider_used_units": "Usage and open reservations on a provider.",
            "raftalloc_provider_waiting_requests": (
                "Pending requests that may use a provider, and for which none has enough free. "
                "Only the 1,000 oldest different needs are examined."
            ),
            "raftalloc_provider_oldest_wait_seconds": "Age of the oldest of those requests, or 0.",
        },
        _provider_rows,
    ),
    GaugeTable(
        "rate_limits",
        ("provider", "scope", "dimension", "period"),
        {
            "raftalloc_rate_limit_per_second": (
                "A configured rate. The scope is `provider`, `quota:NAME`, `each_agent:QUOTA` or `agent:ID`."
            ),
            "raftalloc_rate_limit_available_ratio": (
                "Fraction of a rate limit's burst that is neither charged nor held, from 0 to 1."
            ),
        },
        _rate_limit_rows,
    ),
    GaugeTable(
        "reservations",
        ("state",),
        {"raftalloc_reservations": "Booked reservations, by state: open or upcoming."},
        _reservation_rows,
    ),
    GaugeTable(
        "reservation_kinds",
        ("state", "kind"),
        {"raftalloc_reservation_booked_units": "Amounts booked, in canonical units."},
        _reservation_kind_rows,
    ),
    GaugeTable(
        "reservation_risk",
        (),
        {
            "raftalloc_reservation_at_risk_start_seconds": (
                "Time until the first reservation at risk starts, or 0 if it has. "
                "Absent if none is at risk."
            )
        },
        _risk_rows,
    ),
    GaugeTable(
        "kinds",
        ("kind",),
        {
            "raftalloc_kind_unit_scale": (
                "Canonical units per core, GB or other display unit. Divide amounts by it."
            )
        },
        lambda scrape: (((kind,), (unit_scale(kind),)) for kind in scrape.state.kinds.names),
    ),
    GaugeTable(
        "tables",
        ("table",),
        {
            "raftalloc_table_entries": "Entries of a bounded table, such as `quotas` or `kinds`.",
            "raftalloc_table_entries_limit": "The size at which a table rejects new entries.",
        },
        _table_rows,
    ),
    GaugeTable(
        "members",
        (),
        {
            "raftalloc_raft_voters": "Voting members of the cluster.",
            "raftalloc_raft_voters_active": (
                "Voters that answered the leader within 5 seconds, including the leader. "
                "Only the leader reports it."
            ),
        },
        lambda scrape: [((), (scrape.voters, scrape.voters_active))],
    ),
    GaugeTable(
        "time",
        (),
        {
            "raftalloc_cluster_time_offset_seconds": (
                "Cluster time minus the wall clocks of a majority. Absent while they are unknown."
            ),
            "raftalloc_wall_clock_offset_seconds": "This replica's wall clock minus cluster time.",
            "raftalloc_retention_suspended": (
                "1 while a step of cluster time of over 30 days awaits `admin confirm-time`."
            ),
        },
        _time_rows,
    ),
    GaugeTable(
        "backup",
        (),
        {
            "raftalloc_backup_age_seconds": (
                "Time since the last backup of the running cluster, or +Inf if there was none."
            )
        },
        _backup_rows,
    ),
    GaugeTable(
        "idempotency",
        (),
        {
            "raftalloc_sessions": "Open idempotency sessions.",
            "raftalloc_session_outcomes": "Outcomes that sessions store for retries.",
            "raftalloc_idempotency_keys": "Idempotency keys, including those that expired in the last day.",
        },
        _idempotency_rows,
    ),
    GaugeTable(
        "stores",
        ("store",),
        {"raftalloc_store_damaged": "1 if the `events`, `snapshots` or `rollups` are damaged."},
        _damage_rows,
    ),
    GaugeTable(
        "history",
        (),
        {
            "raftalloc_history_seconds": "How far back this replica can rebuild past states.",
            "raftalloc_history_shortened": (
                "1 if `storage.retention_gb` has deleted events within `storage.retention_days`, "
                "or else the last week."
            ),
        },
        _history_rows,
    ),
    GaugeTable(
        "disk",
        (),
        {
            "raftalloc_disk_size_bytes": "Size of the file system that holds the data directory.",
            "raftalloc_disk_available_bytes": (
                "Free space on the file system that holds the data directory."
            ),
            "raftalloc_disk_needed_bytes": "The free space below which the disk counts as low.",
            "raftalloc_disk_low": "1 while this replica's disk is low on space or inodes.",
            "raftalloc_disk_refusing_work": (
                "1 while this replica leads and refuses new work for lack of disk space."
            ),
        },
        _disk_rows,
    ),
)
