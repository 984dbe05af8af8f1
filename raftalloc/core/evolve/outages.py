"""Compensate for a gap in cluster time: an outage, a forward step, or the period that a restore lost.

Leases and sessions are extended under every rules version, in `evolve.allocations`. The restart of an
embedded replica extends no lease or slot, since the holders stopped with it. Durations, waits,
bearer tokens and reservations keep their times. The rest depends on the kind of gap:

                          outage                       step           restore
    grace periods         extended, from one minute    extended       as for an outage
    rate limits           refill                       do not refill  refill
    budgets and reports   charged until work's end     not charged    not charged
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final, assert_never

from raftalloc.core import work
from raftalloc.core.evolve import invalidation
from raftalloc.core.evolve.queue import apply_scheduling_event
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO, ResourcePrices
from raftalloc.core.model.cluster.operations import (
    STEP,
    BackupRecorded,
    OperationsEvent,
    RetentionSuspended,
    TimeConfirmed,
)
from raftalloc.core.model.cluster.restores import RESTORE_PRINCIPAL
from raftalloc.core.model.events import LeaderTook
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.quota import spending, window_costs
from raftalloc.core.quota.request_costs import total_load
from raftalloc.core.state.deadlines import RateTimerType, TimerType
from raftalloc.core.state.quotas.accounts import Waiver
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Health, Tally, join_subject
from raftalloc.core.throttle.buckets import stored_limit

LONG_OUTAGE_MS: Final = 60_000
"""A shorter outage, such as a failover, leaves the announced ends of grace periods as they are."""


def apply_operations_event(state: State, event: OperationsEvent) -> None:
    before = state.operations
    match event:
        case RetentionSuspended():
            total_ms = before.unconfirmed_step_ms + event.step_ms
            state.operations = replace(before, unconfirmed_step_ms=total_ms)
        case TimeConfirmed():
            state.operations = replace(before, unconfirmed_step_ms=0)
        case BackupRecorded():
            state.operations = replace(before, backup_ms=state.now_ms)
        case _:
            assert_never(event)


def apply_gap(state: State, event: LeaderTook) -> None:
    is_restore = event.replica_id == RESTORE_PRINCIPAL
    state.operations = replace(state.operations, awaits_first_leader=is_restore)
    gap_ms = min(event.gap_ms, state.now_ms - state.freed.previous_entry_ms)
    if state.budgets.by_row:
        _waive_charges(state, state.now_ms - gap_ms if event.skipped else state.now_ms)
    if event.skipped == STEP or gap_ms >= LONG_OUTAGE_MS:
        _extend_notices(state, gap_ms)
        _extend_node_and_quota_deadlines(state, gap_ms)
        state.meters.extend_retention(gap_ms)
    if event.skipped == STEP:
        _shift_throttle(state, gap_ms)
    elif not event.restart:
        _extend_slots(state, gap_ms)


def _waive_charges(state: State, skipped_from_ms: int) -> None:
    """Charge no work or window past its end, none from `skipped_from_ms` on, and each at its time's prices."""
    columns = state.allocations.table.columns
    rows = state.charged_rows(state.allocations.live_rows())
    price_time_ms = state.budgets.prices.until_ms if state.rules.scheduled_prices else 0
    repriced = rows if 0 < price_time_ms < skipped_from_ms else rows[:0]
    rows = rows[(columns["ends_ms"][rows] > 0) & (columns["ends_ms"][rows] < skipped_from_ms)]
    of_windows = list(_window_waivers(state, skipped_from_ms))
    if not (len(rows) or len(repriced) or of_windows) and skipped_from_ms == state.now_ms:
        return
    budgets = state.budgets
    get = state.allocations.get
    owners = [
        (row, name) for row in budgets.by_row for name in ("", *budgets.workflows.get(row, ()))
    ]
    waivers = {
        owner: [
            [Waiver(skipped_from_ms, state.now_ms, each.rate)] for each in budgets.stored(*owner)
        ]
        for owner in work.counted(owners, 3)
    }
    for row in work.counted(rows.tolist(), 20):
        ends_ms = max(get(row, "ends_ms"), state.freed.previous_entry_ms)
        chain = state.quotas.chain(get(row, "quota"))
        for quota, workflow, accounts in spending.allocation_accounts(state, chain, row):
            for position, account in enumerate(accounts):
                if rate := account.rate_of(spending.allocation_load(state, row, account)):
                    waivers[quota, workflow][position].append(
                        Waiver(ends_ms, skipped_from_ms, rate)
                    )
    for row in work.counted(repriced.tolist(), 20):
        parts = state.allocations.parts(row)
        until_ms = min(skipped_from_ms, get(row, "ends_ms") or skipped_from_ms)
        whole, unpaid = (
            list(_price_changes(state, partial(spending.cost_load, state, each), until_ms))
            for each in (parts, spending.unpaid_parts(parts, spending.prepaid_columns(state, row)))
        )
        chain = state.quotas.chain(get(row, "quota"))
        for quota, workflow, accounts in spending.allocation_accounts(state, chain, row):
            for position, account in enumerate(accounts):
                # A workflow whose work is free has no stored accounts.
                if account.budget.kind == COST and (quota, workflow) in waivers:
                    waivers[quota, workflow][position] += whole if workflow else unpaid
    for quota, waiver in work.counted(of_windows, 2):
        for position, account in enumerate(budgets.stored(quota)):
            if account.pays_for_windows:
                waivers[quota, ""][position].append(waiver)
    for owner, by_account in work.counted(waivers.items(), 10):
        budgets.waive(*owner, by_account, state.now_ms)
    invalidation.wake_all(state)  # Committed amounts were not spent after all.


def _window_waivers(state: State, skipped_from_ms: int) -> Iterator[tuple[int, Waiver]]:
    """Yield the waivers of the open reservations, each with the row of a quota that pays."""
    for payers, reservation in window_costs.paid_by(state, state.budgets.cost_rows):
        if not reservation.open:
            continue
        work.spend(20)
        load_at = partial(total_load, parts=window_costs.billed_parts(state, reservation))
        until_ms = min(skipped_from_ms, reservation.until_ms)
        waivers = list(_price_changes(state, load_at, until_ms))
        if until_ms < skipped_from_ms:
            rate = load_at(state.budgets.prices.resources) // SCALED_PER_PICO
            waivers.append(
                Waiver(max(until_ms, state.freed.previous_entry_ms), skipped_from_ms, rate)
            )
        yield from ((quota, waiver) for quota in payers for waiver in waivers)


def _price_changes(
    state: State, load_at: Callable[[ResourcePrices], int], until_ms: int
) -> Iterator[Waiver]:
    """Yield a load's saving under each price that took effect in the gap. A rise is negative."""
    table = state.budgets.prices
    load = load_at(table.resources)
    for from_ms, prices in work.counted(reversed(table.scheduled), 5):
        if from_ms < until_ms:
            saving = load - load_at(prices)
            yield Waiver(from_ms, until_ms, saving // SCALED_PER_PICO)
            until_ms = from_ms


def _extend_notices(state: State, gap_ms: int) -> None:
    """Postpone preemptions, with their claims, and migrations. A reservation keeps its times."""
    allocations = state.allocations
    columns = state.allocations.table.columns
    rows = allocations.live_rows()
    rows = rows[(columns["preempt_ms"][rows] > 0) | (columns["migrate_ms"][rows] > 0)]
    for row in work.counted(rows.tolist()):
        preemptor = allocations.get(row, "preemptor")
        if preemptor in state.reservations.by_id or preemptor == FOR_CLOSED_WINDOW:
            continue
        for column in ("preempt_ms", "migrate_ms"):
            if deadline_ms := allocations.get(row, column):
                allocations.set(row, column, deadline_ms + gap_ms)
        allocations.update_deadline(row)
        invalidation.on_victim_changed(state, row)
    for request_id in work.counted(sorted(state.planned_starts.claims)):
        claim = state.planned_starts.by_id[request_id].event
        apply_scheduling_event(state, replace(claim, **_later(claim, gap_ms, "start_ms", "end_ms")))


def _extend_node_and_quota_deadlines(state: State, gap_ms: int) -> None:
    fleet = state.fleet
    quotas = state.quotas
    for row, deadline_ms in work.counted(enumerate(fleet.deadlines_ms), 1):
        if deadline_ms and not fleet.returns_ms(row):  # A maintenance window keeps its times.
            fleet.deadlines_ms[row] += gap_ms
            state.deadlines.push(deadline_ms + gap_ms, TimerType.DRAIN, fleet.ids[row])
    for row, lost_ms in work.counted(fleet.lost_ms.items(), 1):
        fleet.lost_ms[row] = min(lost_ms + gap_ms, state.now_ms)
    state.schedule_lost_timeouts(fleet.lost_ms)
    for row, deadline_ms in work.counted(quotas.overruns.items(), 2):
        quotas.set_overrun(row, deadline_ms + gap_ms)
        state.deadlines.push(deadline_ms + gap_ms, TimerType.OVERRUN, quotas.names[row])


def _extend_slots(state: State, gap_ms: int) -> None:
    """Keep the concurrency slots that could not be renewed, since their calls may still be running."""
    for provider in work.counted(state.throttle.providers.values(), 2):
        for record in work.counted(provider.holders.values(), 5):
            if (record.held or record.running) and provider.counts_running(record.scopes):
                expires_ms = record.expires_ms + gap_ms
                state.throttle.put_holder(replace(record, expires_ms=expires_ms))
                subject = join_subject(record.name, record.holder)
                state.throttle.schedule(expires_ms, RateTimerType.HOLD, subject)


def _shift_throttle(state: State, step_ms: int) -> None:
    """Move every time in the rate limits, since no time has passed for their providers."""
    for provider in work.counted(state.throttle.providers.values(), 10):
        provider.health = _shift_health(provider.health, step_ms)
        for circuit, health in work.counted(provider.circuits.items(), 5):
            provider.circuits[circuit] = _shift_health(health, step_ms)
        for circuit, tally in work.counted(list(provider.tallies.items()), 10):
            provider.tallies[circuit] = _shift_tally(tally, step_ms)
        for circuit, seconds in work.counted(list(provider.traffic.items()), 10):
            provider.traffic[circuit] = tuple((at_ms + step_ms, calls) for at_ms, calls in seconds)
        for scope in work.counted(provider.limits, 10):
            limit = stored_limit(provider, scope)
            shifted = limit._replace(
                updated_ms=min(limit.updated_ms + step_ms, state.now_ms),
                leases=tuple((lessee, until_ms + step_ms) for lessee, until_ms in limit.leases),
                **_later(limit, step_ms, "sweep_ms"),
            )
            provider.put_limit(shifted)
        for holder in work.counted(provider.holders.values(), 15):
            times = _later(holder, step_ms, "expires_ms", "claim_until_ms", "fallback_until_ms")
            times |= _later(holder, step_ms, "asleep_since_ms", "deadline_ms", "probe_until_ms")
            state.throttle.put_holder(replace(holder, **times))
    state.throttle.rebuild_deadlines()


def _shift_health(health: Health, step_ms: int) -> Health:
    names = "open_until_ms", "increase_ms", "episode_until_ms", "paused_until_ms"
    counts = health.counts._replace(**_later(health.counts, step_ms, "since_ms"))
    return health._replace(
        counts=counts, **_later(health, step_ms, *names, "probe_ms", "remove_ms")
    )


def _shift_tally(tally: Tally, step_ms: int) -> Tally:
    counts = tally.counts._replace(since_ms=tally.counts.since_ms + step_ms)
    seen = (
        each._replace(**_later(each, step_ms, "seen_ms", "healthy_ms")) for each in tally.witnesses
    )
    return tally._replace(
        counts=counts, witnesses=tuple(seen), **_later(tally, step_ms, "healthy_ms")
    )


def _later(record: object, gap_ms: int, *names: str) -> dict[str, Any]:
    """Return those of a record's times that are set, moved by `gap_ms`."""
    return {name: at_ms + gap_ms for name in names if (at_ms := getattr(record, name))}
