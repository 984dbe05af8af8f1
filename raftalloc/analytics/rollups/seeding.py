"""Start the fold from a snapshot, when the events before the retained log are gone.

The oldest snapshot is usually much younger than the oldest event. To use the events between them, the opening state
is estimated as the part of the snapshot that predates them. Each event that could contradict the estimate, such as
the end of an unknown allocation, moves `complete_from_ms` forward. At the snapshot, its exact state takes over.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from raftalloc.analytics.rollups.allocations import END_IMPOSED, GRANT_NAMES, NUMBERS
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.frames import Array, Columns, Names
from raftalloc.analytics.rollups.migrations import Migrations
from raftalloc.core import work
from raftalloc.core.model.events import (
    CORDONED,
    Event,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    Queued,
    QuotaDeleted,
    QuotaSet,
    ReservationEnded,
    ReservationOpened,
    WeightsSet,
)
from raftalloc.core.model.fleet.pools import PoolDeleted, PoolSet
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC
from raftalloc.core.model.records import Allocation
from raftalloc.core.query.allocation_columns import AllocationBatch
from raftalloc.core.state.quotas.tree import DEFAULT, ROOT
from raftalloc.core.state.root import State


def seed(fold: Fold, state: State, index: int, at_ms: int, chain: bytes) -> None:
    """Continue after the block at `index` from `state`, which is at that index or a later one.

    If blocks were skipped to get there, the time since the last folded one is left empty.
    """
    is_continuous = fold.index == index
    waits = fold.allocations.waits()
    complete_from_ms = fold.complete_from_ms if is_continuous else at_ms
    _clear(fold)
    fold.writer.is_time_in_doubt = state.operations.unconfirmed_step_ms > 0
    fold.advance(at_ms)
    if fold.capacity.since_ms is None:
        fold.capacity.start(at_ms)
    fold.apply(list(_opening_events(state, index)))
    for pending in state.queue.requests.values():
        if pending.index <= index:
            queued = replace(pending.queued, started=pending.started)
            fold.capacity.apply(fold.now_ms, queued, fold.facts)
            fold.demand.queue(fold.now_ms, queued, fold.facts, is_new=False)
            fold.waits.queue(pending.queued_ms, queued)
    rows = state.allocations.live_rows()
    columns = state.allocations.table.columns
    fold.allocations.victims.update(columns["id"][rows[columns["preempt_ms"][rows] > 0]].tolist())
    rows = rows[columns["index"][rows] <= index]
    _seed_migrations(fold.allocations.migrations, state, rows[columns["replaces"][rows] > 0])
    for part in fold.in_batches(rows):
        batch = AllocationBatch(state, part)
        grants = _to_columns([batch.record(row) for row in range(len(part))], fold.names)
        grants["waited_ms"] = np.array(
            [waits.get(each, 0) for each in grants["allocation_id"].tolist()]
        )
        quota_rows = columns["quota"][part].tolist()
        grants["payer"] = fold.names.encode([state.quotas.names[row] for row in quota_rows])
        fold.allocations.insert(grants, fold.now_ms)
    fold.flush()
    fold.index = index
    fold.chain = chain
    fold.complete_from_ms = complete_from_ms
    fold.guessing_until = state.index if index < state.index else 0


def inventory_events(state: State) -> Iterator[Event]:
    """Yield the input of `adopt_inventory`."""
    yield from work.counted(_opening_events(state, 0), 10)
    yield from (pending.queued for pending in work.counted(state.queue.requests.values(), 10))


def adopt_inventory(fold: Fold, events: Sequence[Event]) -> None:
    """Start the capacity model in rollups from release 0.2.0, which lack its details.

    The events describe a later state. They supply the details of the nodes and requests that the
    fold knows, and the blocks that it has yet to add supply the rest.
    """
    nodes = (each for each in events if isinstance(each, NodeRegistered))
    fold.add_gpu_models({each.node_id: each.devices for each in nodes if each.devices})
    fold.review()
    capacity = fold.capacity
    at_ms = fold.now_ms
    capacity.start(
        at_ms, (each for each in events if isinstance(each, QuotaSet | PoolSet | WeightsSet))
    )
    for event in events:
        if isinstance(event, NodeRegistered) and event.node_id in fold.supply.suppliers:
            capacity.apply(at_ms, event, fold.facts)
            if not fold.supply.suppliers[event.node_id].is_ready:
                capacity.apply(at_ms, NodeStateChanged(event.node_id, CORDONED), fold.facts)
        elif isinstance(event, Queued) and event.request_id in fold.demand.requests:
            members = fold.demand.requests[event.request_id].remaining
            capacity.apply(at_ms, event, fold.facts)
            capacity.blocked_requests.change(at_ms, event.request_id, members, members, fold.facts)
    fold.charge_capacity()
    capacity.is_stale = True


def _seed_migrations(migrations: Migrations, state: State, replacements: Array) -> None:
    """Record the migrations of some replacement rows, before those rows are charged."""
    allocations = state.allocations
    migrations.set_rules(state.rules_version)
    for row in replacements.tolist():
        replacement_id = allocations.get(row, "id")
        migrations.originals[replacement_id] = allocations.get(row, "replaces")
        if migrations.is_overlap_free:
            migrations.disown([replacement_id])
        shared = set(allocations.parts(row)).difference(state.supplied_parts(row))
        if shared and migrations.is_charged_once:
            kinds = (state.kinds.names[kind] for kind, _, _ in shared)
            migrations.shared[replacement_id] = tuple(sorted(kinds))


def _clear(fold: Fold) -> None:
    """Take back every level."""
    for rows in fold.in_batches(np.arange(len(fold.allocations))):
        fold.allocations.stop(rows, fold.now_ms)
    fold.allocations.clear()
    fold.demand.clear(fold.now_ms, fold.facts)
    events: list[Event] = [NodeRemoved(node_id) for node_id in fold.supply.suppliers]
    events += [ReservationEnded(number, "", "", "") for number in fold.reservations.bookings]
    events += [
        QuotaDeleted(name) for name in fold.labels.payers.parents if name not in (ROOT, DEFAULT)
    ]
    events += map(PoolDeleted, fold.capacity.inventory.pools)
    fold.apply(events)
    fold.flush()


def _opening_events(state: State, index: int) -> Iterator[Event]:
    """Yield events that rebuild the quota tree, the fleet and the reservations made up to `index`."""
    quotas = state.quotas
    fleet = state.fleet
    yield state.prices
    for row in quotas.rows_in_order():
        parent = quotas.parents[row]
        limits = quotas.named_limits(row).items()
        yield QuotaSet(
            quotas.names[row],
            quotas.names[parent] if parent >= 0 else "",
            tuple(sorted((state.kinds.names[column], amount) for column, amount in limits)),
            bool(quotas.implicit[row]),
            weight=quotas.weights[row],
            allowance=quotas.specs.get(row, NO_QUOTA_SPEC),
        )
    weights = fleet.matrix.weights[: len(state.kinds)].tolist()
    yield WeightsSet(state.kinds.vector(dict(enumerate(weights))))
    yield from state.pools.by_name.values()
    for row in fleet.rows_in_order():
        registered = fleet.registered[row]
        assert registered is not None, "fleet row has no registration event"
        yield registered
        yield NodeStateChanged(registered.node_id, fleet.states[row])
        if report := fleet.load_reports.by_row.get(row):
            yield report
        yield from fleet.card_cordons[row].records if row in fleet.card_cordons else ()
        if fleet.withheld_cards(row):
            yield fleet.card_watches[row]
    for reservation_id, reservation in state.reservations.by_id.items():
        if reservation.index <= index:
            yield reservation.event
            if reservation.open:
                yield ReservationOpened(reservation_id)


def _to_columns(allocations: list[Allocation], names: Names) -> Columns:
    columns = {
        name: names.encode([getattr(each, name) for each in allocations])
        for name in (*GRANT_NAMES, "demand", "devices", "suppliers")
    }
    for name in (*NUMBERS, "replaces", END_IMPOSED):
        if name != "waited_ms":
            columns[name] = np.array([getattr(each, name) for each in allocations], np.int64)
    return columns
