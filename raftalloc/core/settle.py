"""State-triggered transitions: expiry, reservation windows, drains, ageing and admission.

`decide` handles transitions triggered by commands. The ones here fire whenever their condition
holds, until a fixed point is reached (the same split as in h11). Work per call is bounded; anything
left over stays due for the next call.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from raftalloc.core.decide.allocations import ended
from raftalloc.core.decide.migration import drain_again, stayed
from raftalloc.core.decide.reservations import complete_window, end_window, open_window
from raftalloc.core.model.events import (
    BROKEN,
    CORDONED,
    DEADLINE,
    DRAINED,
    DURATION_ENDED,
    LEASE_EXPIRED,
    LOST,
    MIGRATED,
    MIGRATION_UNDONE,
    PREEMPTED,
    RESERVATION_ENDED,
    Aged,
    Event,
    NodeMeasured,
    NodeStateChanged,
    PastReset,
    SessionsExpired,
    WeightsSet,
    Withdrawn,
)
from raftalloc.core.model.quantities import NODE, scope_of
from raftalloc.core.preemption import over_budget, over_quota
from raftalloc.core.preemption.priority import spared
from raftalloc.core.preemption.search import seek
from raftalloc.core.quota import adjustment, burst, delegation
from raftalloc.core.scheduler.admission import admit
from raftalloc.core.scheduler.backfill import late, mend
from raftalloc.core.scheduler.requeue import asked_again
from raftalloc.core.state import deadlines, queue_buckets
from raftalloc.core.state.deadlines import Item
from raftalloc.core.state.delegations import EXPIRED
from raftalloc.core.state.matrix import WEIGHT_UNIT
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import KEEP_MS

FIRED_MAX = 1_000
"""Maximum timers per `settle`, which keeps it well below the election timeout."""
ROUNDS_MAX = 4
"""Maximum passes per `settle`. A grant can invalidate later requests' planned starts, which needs
another pass.
"""
SESSIONS_EVERY_MS = 30_000
"""Extra retention for sessions and keys, so that one event expires many of them."""


Expire = Callable[[int], int]
"""Ends up to N of the earliest due allocations in a batch, logs their events and returns the count."""


def settle(state: State, expire: Expire, *, last: bool = False) -> Generator[Event, None, None]:
    """Fire due timers and admit pending requests. `last` marks the entry's final call."""
    if state.fleet.version != state.weighed_version:
        # Update the weights first: opening a reservation may rank nodes by score.
        weights = stale_weights(state)
        if weights is not None:
            yield WeightsSet(weights)
        state.weighed_version = state.fleet.version
    if 0 < state.quotas.resets_ms() <= state.now_ms:
        yield PastReset(state.quotas.past.reset)
    oldest_ms = state.sessions.oldest_ms()
    if oldest_ms and oldest_ms + KEEP_MS + SESSIONS_EVERY_MS <= state.now_ms:
        yield SessionsExpired(state.now_ms - KEEP_MS)
    if state.budgets.by_row:
        yield from over_budget.tell(state)
    fired = 0
    for _ in range(ROUNDS_MAX):
        if state.budgets.to_look:
            yield from over_budget.cut(state)
        if state.deadlines.due(state.now_ms) is not None:
            fired = yield from _fire_due(state, expire, fired)
        if state.promises.unchecked:
            yield from mend(state)
        if state.freed.any():
            yield from _admit(state)
        dropped = list(late(state)) if state.promises.by_id else []
        yield from dropped
        adjusted = last and (yield from adjustment.fire(state))
        due = adjusted or state.deadlines.due(state.now_ms)
        if not (state.promises.unchecked or dropped or due):
            break
    if state.quotas.bursting or state.quotas.bursts:
        yield from burst.check(state)
    if state.quotas.unchecked or state.quotas.overruns:
        yield from over_quota.check(state)
    if state.leases.victims:
        yield from _spare(state)
    if state.budgets.to_look:  # A spared victim may need immediate preemption for a budget.
        yield from over_budget.cut(state)
        if state.deadlines.due(state.now_ms) and fired < FIRED_MAX:
            yield from settle(state, expire)
    # Sort, because the order of a derived index can differ between replicas.
    for allocation_id in sorted(state.leases.bereft):
        yield stayed(state, allocation_id)


def _fire_due(state: State, expire: Expire, fired: int) -> Generator[Event, None, int]:
    """Fire due timers up to `FIRED_MAX`, and return the updated `fired` count."""
    alone_until, pause = 0, 1
    while fired < FIRED_MAX:
        item = state.deadlines.due(state.now_ms)
        if item is None:
            break
        if item[1] == deadlines.ALLOCATION and fired >= alone_until:
            together = expire(FIRED_MAX - fired)
            if together:
                fired, pause = fired + together, 1
                continue
            # Back off exponentially while batch expiry makes no progress.
            alone_until, pause = fired + pause, 2 * pause
        yield from _fire(state, item)
        fired += 1
    return fired


def _spare(state: State) -> Generator[Event, None, None]:
    """Spare victims whose preemptor was withdrawn, has started or otherwise lost its claim.

    `preemption.over_budget` handles budget victims.
    """
    # Sort, because the order of a derived index can differ between replicas.
    for preemptor in sorted(state.leases.victims):
        promise = state.promises.by_id.get(preemptor)
        if preemptor > 0 and (promise is None or not promise.made.held):
            for allocation_id in state.leases.victims_of(preemptor):
                yield spared(state, allocation_id)


def due_ms(state: State) -> int:
    """Return the next time that `settle` has work without a new command, or 0 if never."""
    firsts = state.deadlines.first(), state.budgets.deadlines.first()
    times = [item[0] for item in firsts if item]
    if state.budgets.to_look:
        times.append(state.now_ms)
    oldest_ms = state.sessions.oldest_ms()
    if oldest_ms:
        times.append(oldest_ms + KEEP_MS + SESSIONS_EVERY_MS)
    adjusts_ms = adjustment.next_ms(state) if state.quotas.adjustments.rules else 0
    if adjusts_ms:
        times.append(adjusts_ms)
    if state.quotas.resets_ms():
        times.append(state.quotas.resets_ms())
    promised = [promise.made.start_ms + 1 for promise in state.promises.by_id.values()]
    times += [max(at_ms, state.now_ms) for at_ms in promised]
    if (state.freed.any() and state.queue.requests) or state.promises.unchecked:
        times.append(state.now_ms)
    return min(times, default=0)


def _fire(state: State, item: Item) -> Generator[Event, None, None]:
    _, sort, subject = item
    if isinstance(subject, str):
        if sort == deadlines.OVERRUN:
            yield from over_quota.enforce(state, subject)
        elif sort == deadlines.BURST:
            yield burst.fall_due(state, subject)
        elif sort == deadlines.ADJUSTMENT:
            yield from adjustment.end(state, subject)
        elif sort == deadlines.MEASURED:
            yield NodeMeasured(subject)
        elif sort == deadlines.DRAIN_TRY:
            yield from drain_again(state, subject)
        else:
            yield from _drain(state, subject)
        return
    match sort:
        case deadlines.ALLOCATION:
            row = state.leases.row(subject)
            reason = _why_over(state, row)
            if reason == PREEMPTED and _is_excused(state, row):
                yield spared(state, subject)
                return
            again = asked_again(state, row) if reason == PREEMPTED else None
            replacement = state.leases.row(state.leases.get(row, "replacement"))
            if reason == MIGRATED and _is_lost(state, replacement):
                yield stayed(state, subject)
                yield ended(state, replacement, MIGRATION_UNDONE)
            else:
                yield ended(state, row, reason)
            if again is not None:
                yield again
        case deadlines.WAIT:
            waiting = state.queue.requests[subject]
            queued = waiting.queued
            yield Withdrawn(subject, DEADLINE, waiting.left, queued.agent_id, queued.workflow_id)
        case deadlines.SEEK:
            yield from seek(state, state.queue.requests[subject])
        case deadlines.DELEGATION:
            yield from delegation.end(state, subject, EXPIRED)
        case deadlines.AGE:
            waiting = state.queue.requests[subject]
            yield Aged(subject, state.queue.level_at(waiting, state.now_ms))
        case deadlines.RESERVATION_START:
            yield from open_window(state, state.reservations.by_id[subject])
        case _:
            yield from complete_window(state, state.reservations.by_id[subject])


def _why_over(state: State, row: int) -> str:
    """Return the end reason for an allocation whose deadline has passed."""
    if 0 < state.leases.get(row, "preempt_ms") <= state.now_ms:
        return PREEMPTED
    ends_ms, expires_ms = state.leases.get(row, "ends_ms"), state.leases.get(row, "expires_ms")
    if not 0 < ends_ms <= state.now_ms:
        return LEASE_EXPIRED if 0 < expires_ms <= state.now_ms else MIGRATED
    reservation = state.reservations.by_id.get(state.leases.get(row, "reservation_id"))
    drawn = reservation is not None and reservation.made.end_ms <= state.now_ms
    return RESERVATION_ENDED if drawn else DURATION_ENDED


def _is_excused(state: State, row: int) -> bool:
    """Return whether an over-quota victim can be spared because usage has fallen enough."""
    return not state.leases.get(row, "preemptor") and over_quota.is_excused(state, row)


def _is_lost(state: State, row: int) -> bool:
    """Return whether any of an allocation's suppliers is lost."""
    suppliers = state.leases.parts(row) if row >= 0 else []
    return any(state.fleet.states[supplier] == LOST for _, _, supplier in suppliers)


def _drain(state: State, node_id: str) -> Generator[Event, None, None]:
    """End a node's allocations and open reservations, and leave it cordoned."""
    for allocation_id in state.leases.on(state.fleet.row(node_id)):
        yield ended(state, state.leases.row(allocation_id), DRAINED)
    for reservation in state.reservations.on(node_id):
        if reservation.open:
            yield from end_window(state, reservation, BROKEN)
    yield NodeStateChanged(node_id, CORDONED)


def _admit(state: State) -> Generator[Event, None, None]:
    """Run an admission pass and record each bucket's blocker.

    Writing outside `evolve` is safe here because these fields are derived.
    """
    if not state.queue.requests:
        state.freed.clear()
        return
    blocked, finished = yield from admit(state)
    in_use = state.queue.lines.all_slots()
    for slot, stop in blocked.items():
        if not in_use[slot]:
            continue  # The bucket's last request was withdrawn after it was blocked.
        line = queue_buckets.UNKNOWN if stop.by_others else stop.line
        state.queue.lines.block(slot, line, stop.quota_row)
    if finished:
        state.freed.clear()


def stale_weights(state: State) -> tuple[tuple[str, int], ...] | None:
    """Return new `best_fit` weights if any has drifted by over an eighth, otherwise None."""
    fleet, stale = state.fleet, False
    weights: dict[int, int] = {}
    for column, kind in enumerate(state.kinds.names):
        if scope_of(kind) != NODE:
            continue
        total = fleet.totals[column]
        weights[column] = WEIGHT_UNIT // total if total else 0
        old = int(fleet.matrix.weights[column])
        stale = stale or abs(weights[column] - old) * 8 > old
    return state.kinds.vector(weights) if stale else None
