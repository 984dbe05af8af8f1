"""Handle the `Allocate`, `Renew`, `RenewWait`, `Release` and `Cancel` commands."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    COUNT_MAX,
    Allocate,
    Cancel,
    Origin,
    Release,
    Renew,
    RenewWait,
)
from raftalloc.core.model.events import (
    CANCELLED,
    LEASE_EXPIRED,
    MIGRATED,
    RELEASED,
    Ended,
    Event,
    Queued,
    Renewed,
    WaitRenewed,
    Withdrawn,
)
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.restores import was_issued
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.timeline import capacity_profile
from raftalloc.core.quota import checks
from raftalloc.core.quota.checks import Charge, Shortfall, booked_peak
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.quota.spending import allocation_workflow
from raftalloc.core.scheduler.admission import (
    check_agent_type,
    ensure_quota,
    start_members,
)
from raftalloc.core.scheduler.attribution import attribute
from raftalloc.core.scheduler.backfill.held import check_held
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_rejection,
    check_satisfiable,
    check_throttled_alternatives,
    compile_request,
    quota_blocker,
)
from raftalloc.core.scheduler.rejections import quota_rejection
from raftalloc.core.scheduler.reservations.draws import named_draws, sharing
from raftalloc.core.state.queue import buckets as queue_buckets
from raftalloc.core.state.queue import pending as queue
from raftalloc.core.state.quotas.tenancy import allocation_tenant, check_not_deleted, tenant_of
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.reservations.access import (
    UNKNOWN_NAME,
    resolve_name,
    unknown_name_rejection,
)
from raftalloc.core.state.root import State

Decision = Generator[Event, None, Outcome | Rejection]


def to_queued(state: State, command: Allocate, origin: Origin) -> Queued:
    """Convert a command to a request with the next free ID."""
    named_id = resolve_name(state, command, origin.principal) if command.reservation else 0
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
        reservation_id=named_id or command.reservation_id,
        deadline_ms=state.now_ms + command.wait_ms,
        protected=command.protected,
        terms=command.terms,
        requeue=command.requeue,
        tenant=tenant_of(state, origin.principal, command.agent_type),
        renews_wait=command.renews_wait,
    )


def allocate(
    state: State, command: Allocate, origin: Origin, started: int = 0, limit: int = COUNT_MAX
) -> Decision:
    """Grant the members that fit and queue the rest if allowed, or reject the request.

    A job array can be decided in chunks. The latest `started` grants are its earlier members, and
    at most `limit` more start in this call.
    """
    if deleted := check_not_deleted(state, origin.principal, command.agent_type):
        return deleted
    queued = to_queued(state, command, origin)
    if started:
        queued = replace(queued, request_id=queued.request_id - started)
    elif command.terms.exclusive and _is_busy(state, origin.principal, command.agent_id):
        return Rejection(rejections.AGENT_BUSY, "agent_id", command.agent_id)
    demand = compile_request(state, queued)
    if not isinstance(demand, Demand):
        return Rejection(rejections.UNKNOWN_KIND, f"resources.{demand}", demand)
    if queued.reservation_id:
        return (yield from _draw(state, command, queued))
    type_rejection = check_agent_type(state, command.agent_type)
    if type_rejection is not None:
        return type_rejection
    is_member = state.shares_reservation(command.agent_type)
    if is_member:
        started = yield from sharing.draw_new(state, queued, started)
        if started and queued.gang:
            return _granted_outcome(state, queued.request_id, started)
    blocker = None if started else _known_blocker(state, queued, demand)
    if blocker is None:
        started, blocker = yield from start_members(state, queued, demand, started, 0, limit)
    if blocker is not None and is_member:
        started = yield from sharing.draw_new(state, queued, started, is_last_resort=True)
    if blocker is None or started == queued.count or (started and queued.gang):
        return _granted_outcome(state, queued.request_id, started)
    throttled = check_throttled_alternatives(state, queued)
    shortage = throttled or build_rejection(state, demand, blocker)
    held = check_held(state, queued, demand)
    rejection = held or shortage
    if not started:
        impossible = check_satisfiable(state, queued, demand)
        if impossible is not None and sharing.find_suitable(state, queued):
            impossible = None
        if impossible is not None or not command.wait_ms:
            cause = attribute(state, demand, impossible or shortage, held)
            return replace(impossible or rejection, blocker=cause)
    queued = replace(queued, started=started, blocker=attribute(state, demand, shortage, held))
    return (yield from _enqueue(state, queued, rejection, may_wait=command.wait_ms > 0))


def _is_busy(state: State, principal: str, agent_id: str) -> bool:
    """Return whether an agent has a live allocation or a pending exclusive request."""
    if (principal, agent_id) in state.queue.exclusive_counts:
        return True
    agent = state.strings.find(agent_id)
    if agent < 0:
        return False
    columns = state.allocations.table.columns
    end = state.allocations.table.high_water
    work.spend(end // 1_000)
    (rows,) = (columns["agent"][:end] == agent).nonzero()
    is_owned = columns["principal"][rows] == state.strings.find(principal)
    return bool((is_owned & (columns["id"][rows] > 0)).any())


def _known_blocker(state: State, queued: Queued, demand: Demand) -> Blocked | None:
    """Skip placement if an identical request is pending and nothing was freed since.

    Return the blocker, or None if placement must run. It always must when reservations, planned
    starts or budgets make the duration matter.
    """
    if not state.queue.requests:
        return None
    if state.has_plans or state.reservations.any_upcoming() or state.has_budgets:
        return None
    if state.freed.any():
        return None
    if state.queue.buckets.find(queued) is None:
        return None
    members = queued.count if queued.gang else 1
    # Recompute the blocker: the bucket's cached one may be stale and is not in snapshots.
    return quota_blocker(state, queued, demand, members) or Blocked(queue_buckets.CAPACITY, members)


def _enqueue(state: State, queued: Queued, rejection: Rejection, *, may_wait: bool) -> Decision:
    """Queue the unstarted members. An array that cannot wait keeps its partial grant."""
    started = queued.started
    full = check_queue_limits(state, queued.principal)
    if started and (full or not may_wait):
        return _granted_outcome(state, queued.request_id, started)
    if full:
        return full
    yield from ensure_quota(state, queued.agent_type)
    yield queued
    if started:
        return _granted_outcome(state, queued.request_id, started)
    return Outcome(QUEUED, queued.request_id, rejection=rejection)


def check_queue_limits(state: State, principal: str) -> Rejection | None:
    """Reject another pending request if the queue or the principal's share of it is full."""
    if state.pending_count() >= queue.PENDING_MAX:
        limit = (("limit", queue.PENDING_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "wait_ms", "waiting requests", limit)
    own_limit = state.access.principal_limits(principal).pending
    if 0 < own_limit <= state.queue.principal_counts[principal]:
        limit = (("limit", own_limit),)
        return Rejection(rejections.PRINCIPAL_LIMIT, "wait_ms", "pending requests", limit)
    return None


def _granted_outcome(state: State, request_id: int, count: int) -> Outcome:
    """Build the outcome for `count` consecutive allocations starting at `request_id`."""
    first = state.allocations.row(request_id)
    return Outcome(GRANTED, request_id, count, state.allocations.get(first, "token"))


# Drawing from a reservation


def _draw(state: State, command: Allocate, queued: Queued) -> Decision:
    """Grant all members from an open reservation, or else queue or reject the request."""
    if queued.reservation_id == UNKNOWN_NAME:
        return unknown_name_rejection(command)
    rejection = yield from named_draws.start_new(state, queued)
    if rejection is None:
        return _granted_outcome(state, queued.request_id, queued.count)
    if not (command.wait_ms and state.rules.flexible_draws):
        return rejection
    if impossible := named_draws.check_waitable(state, queued):
        return impossible
    return (yield from _enqueue(state, queued, rejection, may_wait=True))


# Renewal, release and cancellation


def find_owned_allocation(
    state: State, allocation_id: int, token: int, agent_id: str, origin: Origin
) -> int | Rejection:
    """Return a live allocation's row after checking its owner and fencing token."""
    subject = str(allocation_id)
    row = state.allocations.row(allocation_id)
    if row < 0:
        return not_live_rejection(state, allocation_id)
    names = state.strings
    allocations = state.allocations
    holder = (
        names.text(allocations.get(row, "principal")),
        names.text(allocations.get(row, "agent")),
    )
    if holder != (origin.principal, agent_id):
        return Rejection(rejections.WRONG_OWNER, "agent_id", f"allocation {subject}")
    if allocations.get(row, "token") != token:
        return Rejection(rejections.STALE_TOKEN, "fencing_token", subject, (("given", token),))
    return row


def not_live_rejection(state: State, allocation_id: int) -> Rejection:
    """Build the rejection for an allocation that has expired, has ended or never existed."""
    subject = str(allocation_id)
    tombstone = state.allocations.tombstones.get(allocation_id)
    if tombstone is not None and tombstone.reason == LEASE_EXPIRED:
        return Rejection(
            rejections.LEASE_EXPIRED, "allocation_id", subject, (("ended_ms", tombstone.ended_ms),)
        )
    if tombstone is not None or was_issued(allocation_id, state.next_id):
        numbers = (("ended_ms", tombstone.ended_ms),) if tombstone else ()
        return Rejection(rejections.ALREADY_ENDED, "allocation_id", subject, numbers)
    return Rejection(rejections.UNKNOWN_ALLOCATION, "allocation_id", subject)


def renew(state: State, command: Renew, origin: Origin) -> Decision:
    """Renew the lease and optionally extend the duration."""
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    allocations = state.allocations
    ttl = allocations.get(row, "lease_ttl_ms")
    ends_ms = allocations.get(row, "ends_ms")
    if not ttl and not command.extension_ms:
        return Rejection(rejections.NO_LEASE, "allocation_id", str(command.allocation_id))
    if command.extension_ms and ends_ms:
        blocked = _check_extension(state, row, ends_ms, ends_ms + command.extension_ms)
        if blocked is None and state.is_uncharged(row):
            blocked = yield from _extend_original(state, row, ends_ms + command.extension_ms)
        if blocked is not None:
            return blocked
        ends_ms += command.extension_ms
    expires = max(allocations.get(row, "expires_ms"), state.now_ms + ttl) if ttl else 0
    yield Renewed(
        command.allocation_id, min(expires, ends_ms) if expires and ends_ms else expires, ends_ms
    )
    return Outcome(DONE, command.allocation_id, 1, command.token)


def _extend_original(
    state: State, replacement: int, new_ends_ms: int
) -> Generator[Event, None, Rejection | None]:
    """Extend the allocation that bears a replacement's charge, so that it pays for the extra time."""
    original_id = state.allocations.get(replacement, "replaces")
    row = state.allocations.row(original_id)
    ends_ms = state.allocations.get(row, "ends_ms")
    if not 0 < ends_ms < new_ends_ms:
        return None
    blocked = _check_extension(state, row, ends_ms, new_ends_ms)
    if blocked is None:
        yield Renewed(original_id, state.allocations.get(row, "expires_ms"), new_ends_ms)
    return blocked


def _check_extension(state: State, row: int, ends_ms: int, new_ends_ms: int) -> Rejection | None:
    """Check an extension against budgets, its own reservation and future bookings."""
    if state.has_budgets and not state.is_uncharged(row):
        shortfall = next(_check_extension_budgets(state, row, new_ends_ms - ends_ms), None)
        if shortfall is not None:
            return checks.to_rejection(state, shortfall)
    reservation_id = state.allocations.get(row, "reservation_id")
    if reservation_id:
        end_ms = state.reservations.by_id[reservation_id].until_ms
        if new_ends_ms > end_ms:
            return Rejection(
                rejections.RESERVATION_NOT_OPEN,
                "extension_ms",
                str(reservation_id),
                (("end_ms", end_ms),),
            )
        return None
    if not state.reservations.any_upcoming():
        return None
    for kind, amount, supplier in state.supplied_parts(row):
        for start_ms, free, device_free in capacity_profile(state, supplier):
            if not ends_ms <= start_ms < new_ends_ms:
                continue
            units = state.allocations.get(row, "device_amount")
            node = state.allocations.get(row, "node")
            devices = state.allocations.devices(row) if supplier == node else []
            if free[kind] < amount or any(device_free[d] < units for d in devices):
                name = state.kinds.names[kind]
                numbers = ((f"asked.{name}", amount), (f"free_most.{name}", int(free[kind])))
                return Rejection(rejections.NO_CAPACITY, "extension_ms", name, numbers)
    return _check_extension_limits(state, row, new_ends_ms)


def _check_extension_budgets(state: State, row: int, extension_ms: int) -> Iterator[Shortfall]:
    """Yield the budgets that the extra time alone would overrun."""
    allocations = state.allocations
    parts = tuple((kind, amount) for kind, amount, _ in allocations.parts(row))
    until_ms = state.now_ms + extension_ms
    token = get_budget_token(state, row)
    duration_ms = allocations.get(row, "ends_ms") - allocations.get(row, "granted_ms")
    charge = Charge(
        "",
        "",
        parts,
        1,
        until_ms,
        token=token,
        extends_ms=duration_ms,
        workflow_id=allocation_workflow(state, row),
        tenant=allocation_tenant(state, row),
    )
    return checks.check_budgets(
        state, charge, list(state.quotas.chain(allocations.get(row, "quota")))
    )


def _check_extension_limits(state: State, row: int, new_ends_ms: int) -> Rejection | None:
    """Check that limits still cover the reservations that the extension would overlap.

    The allocation itself is already charged.
    """
    for quota in state.quotas.chain(state.allocations.get(row, "quota")):
        for kind, amount, _ in state.allocations.parts(row):
            if state.quotas.limit[quota, kind] == NO_LIMIT or quota in state.quotas.soft:
                continue
            peak = booked_peak(state, quota, kind, state.now_ms, new_ends_ms)
            if peak and state.quotas.free(quota, kind) < peak:
                used = state.quotas.charged(quota, kind) + peak
                return quota_rejection(state, quota, kind, amount, used)
    if state.quotas.lending.active:
        return _check_extension_borrowing(state, row, new_ends_ms)
    return None


def _check_extension_borrowing(state: State, row: int, new_ends_ms: int) -> Rejection | None:
    """Check that borrowing headroom covers the reservations the extension would overlap."""
    chain = list(state.quotas.chain(state.allocations.get(row, "quota")))
    for kind, amount, _ in state.allocations.parts(row):
        headroom = checks.available_until(state, chain, kind, new_ends_ms)
        if headroom.amount < 0:
            shortfall = checks.borrowing_shortfall(state, headroom, kind, amount)
            return checks.to_rejection(state, shortfall)
    return None


def release(state: State, command: Release, origin: Origin) -> Decision:
    """End an allocation at its owner's request."""
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    # Releasing a migrating allocation completes its migration.
    yield build_ended_event(
        state, row, MIGRATED if state.allocations.get(row, "replacement") else RELEASED
    )
    return Outcome(DONE, command.allocation_id, 1)


def build_ended_event(state: State, row: int, reason: str) -> Ended:
    """Build the `Ended` event for a live allocation."""
    allocations = state.allocations
    names = state.strings
    node = allocations.get(row, "node")
    return Ended(
        allocations.get(row, "id"),
        reason,
        names.text(allocations.get(row, "agent")),
        names.text(allocations.get(row, "workflow")),
        state.fleet.ids[node] if node >= 0 else "",
    )


def _find_owned_request(
    state: State, command: Cancel | RenewWait, origin: Origin
) -> queue.PendingRequest | Rejection:
    pending = state.queue.requests.get(command.request_id)
    subject = str(command.request_id)
    if pending is None:
        known = was_issued(command.request_id, state.next_id)
        code = rejections.NOT_WAITING if known else rejections.UNKNOWN_ALLOCATION
        return Rejection(code, "request_id", subject)
    queued = pending.queued
    if (queued.principal, queued.agent_id) != (origin.principal, command.agent_id):
        return Rejection(rejections.WRONG_OWNER, "agent_id", f"request {subject}")
    return pending


def renew_wait(state: State, command: RenewWait, origin: Origin) -> Decision:
    """Renew a pending request's lease."""
    pending = _find_owned_request(state, command, origin)
    if isinstance(pending, Rejection):
        return pending
    if not pending.expires_ms:
        return Rejection(rejections.NO_LEASE, "request_id", str(command.request_id))
    expires_ms = max(pending.expires_ms, state.now_ms + pending.queued.lease_ttl_ms)
    yield WaitRenewed(command.request_id, expires_ms)
    return Outcome(DONE, command.request_id)


def cancel(state: State, command: Cancel, origin: Origin) -> Decision:
    """Withdraw the members of a request that are still pending."""
    pending = _find_owned_request(state, command, origin)
    if isinstance(pending, Rejection):
        return pending
    queued = pending.queued
    remaining = pending.remaining
    yield Withdrawn(command.request_id, CANCELLED, remaining, queued.agent_id, queued.workflow_id)
    return Outcome(DONE, command.request_id, remaining)
