"""What the state itself calls for now: expire, open and close windows, drain, age, admit, forget.

Event-triggered rules are in `requests` and `operations`; the rules here are state-triggered (the split is
h11's): they fire when the state is such, whoever brought it there, until nothing more fires. Bounded: what does
not fit into one settle goes on at the next entry, since what is due stays due.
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
"""Deadlines that fire in one settle: a tenth of a second at most, less than an election waits."""
ROUNDS_MAX = 4
"""How often one settle goes round: what starts may take what was promised to those behind it."""
SESSIONS_EVERY_MS = 30_000
"""Sessions and keys may outlive KEEP_MS by so much: one event forgets many."""


Expire = Callable[[int], int]
"""Ends up to so many allocations that are due first, all at once, and tells of them itself; answers how many."""


def settle(state: State, expire: Expire, *, last: bool = False) -> Generator[Event, None, None]:
    """Fire until nothing is due and nothing that waits could start. last: of this entry."""
    if state.fleet.version != state.weighed_version:
        # First: windows that open look for room by the score, and old weights do not fit a new fleet.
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
    if state.budgets.to_look:  # who is spared may have to end for a budget, and at once
        yield from over_budget.cut(state)
        if state.deadlines.due(state.now_ms) and fired < FIRED_MAX:
            yield from settle(state, expire)
    for allocation_id in sorted(state.leases.bereft):  # which is derived, and so is its order
        yield stayed(state, allocation_id)


def _fire_due(state: State, expire: Expire, fired: int) -> Generator[Event, None, int]:
    """Fire what is due, FIRED_MAX at most in one settle; answers how many have fired so far."""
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
            alone_until, pause = fired + pause, 2 * pause  # so it is rarely asked in vain
        yield from _fire(state, item)
        fired += 1
    return fired


def _spare(state: State) -> Generator[Event, None, None]:
    """Victims whose preemptor holds no claim any more: it went away, has started, or cannot be given the place.

    Those of a budget are looked at where it changes (`budgeting`).
    """
    for preemptor in sorted(state.leases.victims):  # which is derived, and so is its order
        promise = state.promises.by_id.get(preemptor)
        if preemptor > 0 and (promise is None or not promise.made.held):
            for allocation_id in state.leases.victims_of(preemptor):
                yield spared(state, allocation_id)


def due_ms(state: State) -> int:
    """When `settle` will next have something to do by itself; 0: never."""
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
    """What ends an allocation whose deadline has come."""
    if 0 < state.leases.get(row, "preempt_ms") <= state.now_ms:
        return PREEMPTED
    ends_ms, expires_ms = state.leases.get(row, "ends_ms"), state.leases.get(row, "expires_ms")
    if not 0 < ends_ms <= state.now_ms:
        return LEASE_EXPIRED if 0 < expires_ms <= state.now_ms else MIGRATED
    reservation = state.reservations.by_id.get(state.leases.get(row, "reservation_id"))
    drawn = reservation is not None and reservation.made.end_ms <= state.now_ms
    return RESERVATION_ENDED if drawn else DURATION_ENDED


def _is_excused(state: State, row: int) -> bool:
    """Whether a victim of a quota that held too much may stay, since enough has gone."""
    return not state.leases.get(row, "preemptor") and over_quota.is_excused(state, row)


def _is_lost(state: State, row: int) -> bool:
    """Whether what an allocation stands on is not heard of."""
    suppliers = state.leases.parts(row) if row >= 0 else []
    return any(state.fleet.states[supplier] == LOST for _, _, supplier in suppliers)


def _drain(state: State, node_id: str) -> Generator[Event, None, None]:
    """The deadline of a drain: what is left ends, open windows with it, and the node stays cordoned."""
    for allocation_id in state.leases.on(state.fleet.row(node_id)):
        yield ended(state, state.leases.row(allocation_id), DRAINED)
    for reservation in state.reservations.on(node_id):
        if reservation.open:
            yield from end_window(state, reservation, BROKEN)
    yield NodeStateChanged(node_id, CORDONED)


def _admit(state: State) -> Generator[Event, None, None]:
    """Try what waits, and remember what blocked it.

    Only derived fields are written here: none of them is in the bytes.
    """
    if not state.queue.requests:
        state.freed.clear()
        return
    blocked, finished = yield from admit(state)
    in_use = state.queue.lines.all_slots()
    for slot, stop in blocked.items():
        if not in_use[slot]:
            continue  # the line was blocked, and then its last request was withdrawn
        line = queue_buckets.UNKNOWN if stop.by_others else stop.line
        state.queue.lines.block(slot, line, stop.quota_row)
    if finished:
        state.freed.clear()


def stale_weights(state: State) -> tuple[tuple[str, int], ...] | None:
    """New weights for best_fit where the fleet has changed by more than an eighth since the last; None: not yet."""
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
