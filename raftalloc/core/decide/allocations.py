"""Handle the `Allocate`, `Renew`, `Release` and `Cancel` commands."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import COUNT_MAX, Allocate, Cancel, Origin, Release, Renew
from raftalloc.core.model.events import (
    CANCELLED,
    LEASE_EXPIRED,
    MIGRATED,
    RELEASED,
    Ended,
    Event,
    Queued,
    Renewed,
    Withdrawn,
)
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.timeline import profile_of
from raftalloc.core.quota import checks
from raftalloc.core.quota.checks import Charge, Short, booked_peak
from raftalloc.core.quota.delegation import token_of
from raftalloc.core.scheduler.admission import ensure_quota, grant, quota_limit, start_members
from raftalloc.core.scheduler.feasibility import Blocked, ask_of, never, quota_blocker, rejection_of
from raftalloc.core.scheduler.from_reservation import draw_blocker, draw_placement
from raftalloc.core.scheduler.rejections import quota_rejection
from raftalloc.core.state import queue, queue_buckets
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.root import State

Decision = Generator[Event, None, Outcome | Rejection]


def as_queued(state: State, command: Allocate, origin: Origin) -> Queued:
    """Convert a command to a request with the next free ID."""
    return Queued(
        request_id=state.next_id,
        count=command.count,
        gang=command.gang and command.count > 1,
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        workflow_id=command.workflow_id,
        principal=origin.principal,
        priority=command.priority,
        demand=command.demand,
        gpu_models=command.gpu_models,
        constraints=command.constraints,
        duration_ms=command.duration_ms,
        lease_ttl_ms=command.lease_ttl_ms,
        policy=command.policy,
        reservation_id=command.reservation_id,
        deadline_ms=state.now_ms + command.wait_ms,
        protected=command.protected,
        terms=command.terms,
        requeue=command.requeue,
    )


def allocate(
    state: State, command: Allocate, origin: Origin, started: int = 0, most: int = COUNT_MAX
) -> Decision:
    """Grant the members that fit and queue the rest if allowed, or reject the request.

    A job array can be decided in chunks. The latest `started` grants are its earlier members, and
    at most `limit` more start in this call.
    """
    queued = as_queued(state, command, origin)
    if started:
        queued = replace(queued, request_id=queued.request_id - started)
    ask = ask_of(state, queued)
    if not isinstance(ask, Ask):
        return Rejection(rejections.UNKNOWN_KIND, f"resources.{ask}", ask)
    if command.reservation_id:
        return (yield from _draw(state, queued, ask))
    too_many = quota_limit(state, command.agent_type)
    if too_many is not None:
        return too_many
    stop = None if started else _blocked_like_others(state, queued, ask)
    if stop is None:
        started, stop = yield from start_members(state, queued, ask, started, 0, most)
    if stop is None:
        return _granted(state, queued.request_id, started)
    rejection = rejection_of(state, ask, stop)
    if not started:
        impossible = never(state, queued, ask)
        if impossible is not None or not command.wait_ms:
            return impossible or rejection
    return (yield from _wait(state, queued, started, rejection, may_wait=command.wait_ms > 0))


def _blocked_like_others(state: State, queued: Queued, ask: Ask) -> Blocked | None:
    """Skip placement if an identical request is pending and nothing was freed since.

    Return the blocker, or None if placement must run. It always must when reservations, planned
    starts or budgets make the duration matter.
    """
    if not state.queue.requests:
        return None
    if state.promises.by_id or state.reservations.any_booked() or state.tell_runs_apart:
        return None
    if state.freed.any():
        return None
    if state.queue.lines.like(queued) is None:
        return None
    members = queued.count if queued.gang else 1
    # Recompute the blocker: the bucket's cached one may be stale and is not in snapshots.
    return quota_blocker(state, queued, ask, members) or Blocked(queue_buckets.ROOM, members)


def _wait(
    state: State, queued: Queued, started: int, rejection: Rejection, *, may_wait: bool
) -> Decision:
    """Queue the unstarted members. An array that cannot wait keeps its partial grant."""
    full = state.waiting_count() >= queue.WAITING_MAX
    if started and (full or not may_wait):
        return _granted(state, queued.request_id, started)
    if full:
        limit = (("limit", queue.WAITING_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "wait_ms", "waiting requests", limit)
    yield from ensure_quota(state, queued.agent_type)
    yield replace(queued, started=started)
    if started:
        return _granted(state, queued.request_id, started)
    return Outcome(QUEUED, queued.request_id, rejection=rejection)


def _granted(state: State, request_id: int, count: int) -> Outcome:
    """Build the outcome for `count` consecutive allocations starting at `request_id`."""
    first = state.leases.row(request_id)
    return Outcome(GRANTED, request_id, count, state.leases.get(first, "token"))


# Drawing from a reservation


def _draw(state: State, queued: Queued, ask: Ask) -> Decision:
    """Grant all members from an open reservation, or reject. A draw never waits."""
    blocked = draw_blocker(state, queued, ask)
    if blocked is not None:
        return blocked
    for member in range(queued.count):
        yield grant(state, queued, draw_placement(state, queued, ask), member, 0)
    return _granted(state, queued.request_id, queued.count)


# Renewal, release and cancellation


def find_held(
    state: State, allocation_id: int, token: int, agent_id: str, origin: Origin
) -> int | Rejection:
    """Return a live allocation's row after checking its owner and fencing token."""
    subject = str(allocation_id)
    row = state.leases.row(allocation_id)
    if row < 0:
        return gone(state, allocation_id)
    names, leases = state.names, state.leases
    holder = (names.text(leases.get(row, "principal")), names.text(leases.get(row, "agent")))
    if holder != (origin.principal, agent_id):
        return Rejection(rejections.WRONG_OWNER, "agent_id", f"allocation {subject}")
    if leases.get(row, "token") != token:
        return Rejection(rejections.STALE_TOKEN, "fencing_token", subject, (("given", token),))
    return row


def gone(state: State, allocation_id: int) -> Rejection:
    """Build the rejection for an allocation that has expired, has ended or never existed."""
    subject = str(allocation_id)
    ended = state.leases.ended.get(allocation_id)
    if ended is not None and ended.reason == LEASE_EXPIRED:
        return Rejection(
            rejections.LEASE_EXPIRED, "allocation_id", subject, (("ended_ms", ended.ended_ms),)
        )
    if ended is not None or 0 < allocation_id < state.next_id:
        numbers = (("ended_ms", ended.ended_ms),) if ended else ()
        return Rejection(rejections.ALREADY_ENDED, "allocation_id", subject, numbers)
    return Rejection(rejections.UNKNOWN_ALLOCATION, "allocation_id", subject)


def renew(state: State, command: Renew, origin: Origin) -> Decision:
    """Renew the lease and optionally extend the duration."""
    row = find_held(state, command.allocation_id, command.token, command.agent_id, origin)
    if isinstance(row, Rejection):
        return row
    leases = state.leases
    ttl, ends = leases.get(row, "lease_ttl_ms"), leases.get(row, "ends_ms")
    if not ttl and not command.extension_ms:
        return Rejection(rejections.NO_LEASE, "allocation_id", str(command.allocation_id))
    if command.extension_ms and ends:
        blocked = _extension_blocker(state, row, ends, ends + command.extension_ms)
        if blocked is not None:
            return blocked
        ends += command.extension_ms
    expires = max(leases.get(row, "expires_ms"), state.now_ms + ttl) if ttl else 0
    yield Renewed(command.allocation_id, min(expires, ends) if expires and ends else expires, ends)
    return Outcome(DONE, command.allocation_id, 1, command.token)


def _extension_blocker(state: State, row: int, ends: int, new_ends: int) -> Rejection | None:
    """Check an extension against budgets, its own reservation and future bookings."""
    if state.tell_runs_apart:
        short = next(_extension_over_budget(state, row, new_ends - ends), None)
        if short is not None:
            return checks.rejection(state, short)
    reservation_id = state.leases.get(row, "reservation_id")
    if reservation_id:
        end_ms = state.reservations.by_id[reservation_id].made.end_ms
        if new_ends > end_ms:
            return Rejection(
                rejections.RESERVATION_NOT_OPEN,
                "extension_ms",
                str(reservation_id),
                (("end_ms", end_ms),),
            )
        return None
    if not state.reservations.any_booked():
        return None
    for kind, amount, supplier in state.leases.parts(row):
        for start_ms, free, device_free in profile_of(state, supplier):
            if not ends <= start_ms < new_ends:
                continue
            units = state.leases.get(row, "device_amount")
            node = state.leases.get(row, "node")
            devices = state.leases.devices(row) if supplier == node else []
            if free[kind] < amount or any(device_free[d] < units for d in devices):
                name = state.kinds.names[kind]
                numbers = ((f"asked.{name}", amount), (f"free_most.{name}", int(free[kind])))
                return Rejection(rejections.NO_CAPACITY, "extension_ms", name, numbers)
    return _extension_over_quota(state, row, new_ends)


def _extension_over_budget(state: State, row: int, longer_ms: int) -> Iterator[Short]:
    """Yield the budgets that the extra time alone would overrun."""
    leases = state.leases
    parts = tuple((kind, amount) for kind, amount, _ in leases.parts(row))
    charge = Charge("", "", parts, 1, state.now_ms + longer_ms, token=token_of(state, row))
    return checks.over_budget(state, charge, list(state.quotas.chain(leases.get(row, "quota"))))


def _extension_over_quota(state: State, row: int, new_ends: int) -> Rejection | None:
    """Check that limits still cover the reservations that the extension would overlap.

    The allocation itself is already charged.
    """
    for quota in state.quotas.chain(state.leases.get(row, "quota")):
        for kind, amount, _ in state.leases.parts(row):
            if state.quotas.limit[quota, kind] == NO_LIMIT or quota in state.quotas.soft:
                continue
            peak = booked_peak(state, quota, kind, state.now_ms, new_ends)
            if peak and state.quotas.free(quota, kind) < peak:
                used = state.quotas.taken(quota, kind) + peak
                return quota_rejection(state, quota, kind, amount, used)
    if state.quotas.lending.active:
        return _extension_over_lent(state, row, new_ends)
    return None


def _extension_over_lent(state: State, row: int, new_ends: int) -> Rejection | None:
    """Check that borrowing headroom covers the reservations the extension would overlap."""
    chain = list(state.quotas.chain(state.leases.get(row, "quota")))
    for kind, amount, _ in state.leases.parts(row):
        found = checks.available_until(state, chain, kind, new_ends)
        if found.amount < 0:
            short = checks.unlent(state, found, kind, amount)
            return checks.rejection(state, short)
    return None


def release(state: State, command: Release, origin: Origin) -> Decision:
    """End an allocation at its owner's request."""
    row = find_held(state, command.allocation_id, command.token, command.agent_id, origin)
    if isinstance(row, Rejection):
        return row
    # Releasing a migrating allocation completes its migration.
    yield ended(state, row, MIGRATED if state.leases.get(row, "replacement") else RELEASED)
    return Outcome(DONE, command.allocation_id, 1)


def ended(state: State, row: int, reason: str) -> Ended:
    """Build the `Ended` event for a live allocation."""
    leases, names = state.leases, state.names
    node = leases.get(row, "node")
    return Ended(
        leases.get(row, "id"),
        reason,
        names.text(leases.get(row, "agent")),
        names.text(leases.get(row, "workflow")),
        state.fleet.ids[node] if node >= 0 else "",
    )


def cancel(state: State, command: Cancel, origin: Origin) -> Decision:
    """Withdraw the members of a request that are still pending."""
    waiting = state.queue.requests.get(command.request_id)
    subject = str(command.request_id)
    if waiting is None:
        known = 0 < command.request_id < state.next_id
        code = rejections.NOT_WAITING if known else rejections.UNKNOWN_ALLOCATION
        return Rejection(code, "request_id", subject)
    queued = waiting.queued
    if (queued.principal, queued.agent_id) != (origin.principal, command.agent_id):
        return Rejection(rejections.WRONG_OWNER, "agent_id", f"request {subject}")
    left = waiting.left
    yield Withdrawn(command.request_id, CANCELLED, left, queued.agent_id, queued.workflow_id)
    return Outcome(DONE, command.request_id, left)
