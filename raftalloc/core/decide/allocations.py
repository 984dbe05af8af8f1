"""Handle the `Allocate`, `Release`, `Cancel` and `RenewWait` commands.

A request that names a reservation draws from it. Any other tries the reservations that are shared
with its quota, then the fleet, and then those reservations again as a last resort.

A `Queued` describes any request being decided; it joins the queue only if it is yielded. A request
sets aside one consecutive ID for each member, and its own ID is that of the first. `agent_type` names
the quota that is charged.
"""

from collections.abc import Generator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.restores import was_issued
from raftalloc.core.model.commands import (
    COUNT_MAX,
    Allocate,
    Cancel,
    Origin,
    Release,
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
    WaitRenewed,
    Withdrawn,
)
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.providers import (
    all_demands,
    check_named_providers,
    constraints_select_providers,
)
from raftalloc.core.quota import durations
from raftalloc.core.scheduler.attribution import attribute
from raftalloc.core.scheduler.backfill.blocking_plan import check_held
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_rejection,
    check_satisfiable,
    check_throttled_alternatives,
    compile_request,
    quota_blocker,
)
from raftalloc.core.scheduler.former_holders import with_former_grants
from raftalloc.core.scheduler.grants import check_agent_type, ensure_quota
from raftalloc.core.scheduler.model_choices import split_by_model
from raftalloc.core.scheduler.reservations.draws import named_draws, sharing, sized_draws
from raftalloc.core.scheduler.size_options import first_option
from raftalloc.core.scheduler.starting import start_members
from raftalloc.core.state.queue import buckets, pending
from raftalloc.core.state.quotas.tenancy import check_not_deleted, tenant_of
from raftalloc.core.state.reservations.access import (
    UNKNOWN_NAME,
    resolve_name,
    unknown_name_rejection,
)
from raftalloc.core.state.root import State

Decision = Generator[Event, None, Outcome | Rejection]
"""A running handler, which yields the command's events and returns its result."""


def to_queued(state: State, command: Allocate, origin: Origin) -> Queued:
    """Convert a command to a request with the next free ID."""
    # A reservation can be given by name or by ID. A name that matches none becomes `UNKNOWN_NAME`.
    named_id = resolve_name(state, command, origin.principal) if command.reservation else 0
    terms = command.terms
    if command.constraints and constraints_select_providers(
        state, all_demands(command.demand, terms)
    ):
        terms = replace(terms, constrains_providers=True)
    if command.same_process and state.rules.former_holders:
        terms = replace(terms, same_process=True)
    queued = Queued(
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
        terms=terms,
        requeue=command.requeue,
        tenant=tenant_of(state, origin.principal, command.agent_type),
        renews_wait=command.renews_wait,
    )
    if terms.gpu_memory_mib:
        queued = _with_first_share(state, queued)
    if command.lost_grants and state.rules.former_holders:
        queued = with_former_grants(state, queued, command.lost_grants)
    return queued


def _with_first_share(state: State, queued: Queued) -> Queued:
    """Give a request for GPU memory the share by which it is listed and ranked while it waits.

    That share is final if placement does not choose among the fleet's cards.
    """
    if queued.reservation_id:
        return sized_draws.fix_share(state, queued)
    first = first_option(state, queued, or_larger=True)
    return first if queued.terms.unplaced else replace(queued, demand=first.demand)


def allocate(
    state: State, command: Allocate, origin: Origin, started: int = 0, limit: int = COUNT_MAX
) -> Decision:
    """Grant the members that fit and queue the rest if allowed, or reject the request.

    A job array can be decided in chunks. The latest `started` grants are its earlier members, and
    at most `limit` more start in this call.
    """
    if rejection := check_not_deleted(state, origin.principal, command.agent_type):
        return rejection
    if rejection := durations.check_request(state, command):
        return rejection
    command = durations.with_default(state, command)
    queued = to_queued(state, command, origin)
    if started:  # Each earlier member took one ID, and the request has that of the first.
        queued = replace(queued, request_id=queued.request_id - started)
    elif command.terms.exclusive and _is_busy(state, origin.principal, command.agent_id):
        return Rejection(rejections.AGENT_BUSY, "agent_id", command.agent_id)
    demand = compile_request(state, queued)
    if not isinstance(demand, Demand):  # It is the name of the unknown kind.
        return Rejection(rejections.UNKNOWN_KIND, f"resources.{demand}", demand)
    if command.terms.providers and (
        rejection := check_named_providers(state, command.demand, command.terms)
    ):
        return rejection
    if queued.reservation_id:
        return (yield from _draw(state, command, queued))
    if rejection := check_agent_type(state, command.agent_type):
        return rejection

    has_shared_reservation = state.shares_reservation(command.agent_type)
    if has_shared_reservation:
        started = yield from sharing.draw_new(state, queued, started)
        # A gang starts in one step, so it has no members left to start.
        if started and queued.gang:
            return _granted_outcome(state, queued.request_id, started)
    blocker = None if started else _known_blocker(state, queued, demand)
    if blocker is None:
        started, blocker = yield from start_members(
            state, queued, demand, started, waited_ms=0, limit=limit
        )
    if blocker is not None and has_shared_reservation:
        started = yield from sharing.draw_new(state, queued, started, is_last_resort=True)
    # Without a blocker, all members or `limit` of them have started. With one, the last resort may
    # have completed the request.
    if blocker is None or started == queued.count or (started and queued.gang):
        return _granted_outcome(state, queued.request_id, started)
    return (yield from _queue_or_reject(state, command, queued, demand, blocker, started))


def _queue_or_reject(
    state: State, command: Allocate, queued: Queued, demand: Demand, blocker: Blocked, started: int
) -> Decision:
    """Decide the members that could not start, and record what blocked them.

    The reason given is the first that applies: the request can never fit (`impossible`), it fits but
    the capacity is kept for a pending request (`kept_for_other`), or something is short now.
    """
    work.spend(200)
    # An alternative demand that only a throttled node blocks is the more useful explanation.
    throttled = check_throttled_alternatives(state, queued)
    shortage = throttled or build_rejection(state, demand, blocker)
    lacks_room = _lacks_room(queued, blocker, shortage)
    kept_for_other = None if lacks_room else check_held(state, queued, demand)
    rejection = kept_for_other or shortage
    if not started:
        impossible = check_satisfiable(state, queued, demand)
        if impossible is not None and sharing.find_suitable(state, queued):
            impossible = None  # A shared reservation can serve it.
        if impossible is not None or not command.wait_ms:
            # `attribute` encodes the scarce resource or quota for the event's `blocker` field.
            cause = attribute(state, demand, impossible or shortage, kept_for_other)
            return replace(impossible or rejection, blocker=cause)
    # The request waits, or it is a partly started array, which `_enqueue` handles even if it may not.
    queued = replace(
        queued, started=started, blocker=attribute(state, demand, shortage, kept_for_other)
    )
    result = yield from _enqueue(state, queued, rejection, may_wait=command.wait_ms > 0)
    waiting = state.queue.requests.get(queued.request_id)
    if waiting and lacks_room and state.rules.screened_buckets:
        # Spare the next admission pass a search of the whole fleet for this bucket.
        lacks_provider = state.kinds.column(shortage.subject) in dict(demand.provider_parts)
        # Without a total order, the status could affect decisions; see `screening.rules7`.
        status = (
            buckets.PROVIDER if lacks_provider and state.rules.total_order else buckets.CAPACITY
        )
        state.queue.buckets.block(waiting.slot, status, -1)
    return result


def _lacks_room(queued: Queued, blocker: Blocked, shortage: Rejection) -> bool:
    """Return whether no supplier has the amounts free, so that neither plans nor the duration matter."""
    has_one_cause = queued.terms.is_simple and not blocker.has_other_causes
    is_short = shortage.code == rejections.NO_CAPACITY and shortage.field.startswith("resources")
    return has_one_cause and is_short


def _is_busy(state: State, principal: str, agent_id: str) -> bool:
    """Return whether an agent has a live allocation or a pending exclusive request."""
    if (principal, agent_id) in state.queue.exclusive_counts:
        return True
    agent = state.strings.find(agent_id)
    if agent < 0:
        return False  # The table stores interned strings, so no allocation has this agent.
    columns = state.allocations.table.columns
    end = state.allocations.table.high_water
    work.spend(end // 1_000)
    (rows,) = (columns["agent"][:end] == agent).nonzero()
    is_owned = columns["principal"][rows] == state.strings.find(principal)
    # A free row has no ID.
    is_live = columns["id"][rows] > 0
    return bool((is_owned & is_live).any())


def _known_blocker(state: State, queued: Queued, demand: Demand) -> Blocked | None:
    """Skip placement if an identical request is pending and nothing was freed since.

    Return the blocker, or None if placement must run. It always must when reservations, planned
    starts or budgets make the duration matter.
    """
    if not state.queue.requests or queued.terms.has_open_share:
        return None
    if state.has_plans or state.reservations.any_upcoming() or state.has_budgets:
        return None
    if state.freed.any() or (state.kinds.models and split_by_model(state, queued, demand)):
        return None
    if state.queue.buckets.find(queued) is None:
        return None
    members = queued.count if queued.gang else 1
    # The bucket (the pending requests like this one) caches a blocker. Recompute it, since that one
    # may be stale and is not in snapshots.
    return quota_blocker(state, queued, demand, members) or Blocked(buckets.CAPACITY, members)


def _enqueue(state: State, queued: Queued, rejection: Rejection, *, may_wait: bool) -> Decision:
    """Queue the unstarted members. An array that cannot wait keeps its partial grant.

    `rejection` tells the caller what the request waits for. If none has started, `may_wait` is true.
    """
    started = queued.started
    queue_full = check_queue_limits(state, queued.principal)
    if started and (queue_full or not may_wait):
        return _granted_outcome(state, queued.request_id, started)
    if queue_full:
        return queue_full
    yield from ensure_quota(state, queued.agent_type)
    yield queued
    if started:
        return _granted_outcome(state, queued.request_id, started)
    return Outcome(QUEUED, queued.request_id, rejection=rejection)


def check_queue_limits(state: State, principal: str) -> Rejection | None:
    """Reject another pending request if the queue or the principal's share of it is full."""
    if state.pending_count() >= pending.PENDING_MAX:
        limit = (("limit", pending.PENDING_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "wait_ms", "waiting requests", limit)
    own_limit = state.access.principal_limits(principal).pending
    # A limit of 0 means none.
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
    queued = named_draws.mark_fleet_need(state, queued)
    rejection = yield from named_draws.start_new(state, queued)
    if rejection is None:
        return _granted_outcome(state, queued.request_id, queued.count)
    # Only with the rule `waiting_draws` can a request wait for its reservation.
    if not (command.wait_ms and state.rules.waiting_draws):
        return rejection
    if impossible := named_draws.check_waitable(state, queued):
        return impossible
    return (yield from _enqueue(state, queued, rejection, may_wait=True))


# Live allocations


def find_owned_allocation(
    state: State, allocation_id: int, token: int, agent_id: str, origin: Origin
) -> int | Rejection:
    """Return a live allocation's row after checking its owner and fencing token."""
    row = state.allocations.row(allocation_id)
    if row < 0:
        return not_live_rejection(state, allocation_id)
    names = state.strings
    cells = state.allocations.table.cells
    holder = names.text(cells["principal"][row]), names.text(cells["agent"][row])
    if holder != (origin.principal, agent_id):
        return Rejection(rejections.WRONG_OWNER, "agent_id", f"allocation {allocation_id}")
    if cells["token"][row] != token:
        subject = str(allocation_id)
        return Rejection(rejections.STALE_TOKEN, "fencing_token", subject, (("given", token),))
    return row


def not_live_rejection(state: State, allocation_id: int) -> Rejection:
    """Build the rejection for an allocation that has expired, has ended or never existed."""
    subject = str(allocation_id)
    # A tombstone records why a recent allocation ended. An older ID is only known to have been issued.
    tombstone = state.allocations.tombstones.get(allocation_id)
    if tombstone is not None and tombstone.reason == LEASE_EXPIRED:
        return Rejection(
            rejections.LEASE_EXPIRED, "allocation_id", subject, (("ended_ms", tombstone.ended_ms),)
        )
    if tombstone is not None or was_issued(allocation_id, state.next_id):
        numbers = (("ended_ms", tombstone.ended_ms),) if tombstone else ()
        return Rejection(rejections.ALREADY_ENDED, "allocation_id", subject, numbers)
    return Rejection(rejections.UNKNOWN_ALLOCATION, "allocation_id", subject)


def release(state: State, command: Release, origin: Origin) -> Decision:
    """End an allocation at its owner's request."""
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    # Releasing a migrating allocation completes its migration.
    reason = MIGRATED if state.allocations.get(row, "replacement") else RELEASED
    yield build_ended_event(state, row, reason)
    return Outcome(DONE, command.allocation_id, 1)


def build_ended_event(state: State, row: int, reason: str) -> Ended:
    """Build the `Ended` event for a live allocation."""
    cells = state.allocations.table.cells
    names = state.strings
    node = cells["node"][row]
    return Ended(
        cells["id"][row],
        reason,
        names.text(cells["agent"][row]),
        names.text(cells["workflow"][row]),
        state.fleet.ids[node] if node >= 0 else "",
    )


# Pending requests


def not_pending_rejection(state: State, request_id: int) -> Rejection:
    """Build the rejection for a request that has left the queue or never existed."""
    is_known = was_issued(request_id, state.next_id)
    code = rejections.NOT_WAITING if is_known else rejections.UNKNOWN_ALLOCATION
    return Rejection(code, "request_id", str(request_id))


def _find_owned_request(
    state: State, command: Cancel | RenewWait, origin: Origin
) -> pending.PendingRequest | Rejection:
    request = state.queue.requests.get(command.request_id)
    if request is None:
        return not_pending_rejection(state, command.request_id)
    queued = request.queued
    if (queued.principal, queued.agent_id) != (origin.principal, command.agent_id):
        return Rejection(rejections.WRONG_OWNER, "agent_id", f"request {command.request_id}")
    return request


def renew_wait(state: State, command: RenewWait, origin: Origin) -> Decision:
    """Renew a pending request's lease, without which a request with `renews_wait` is withdrawn."""
    request = _find_owned_request(state, command, origin)
    if isinstance(request, Rejection):
        return request
    if not request.expires_ms:
        return Rejection(rejections.NO_LEASE, "request_id", str(command.request_id))
    expires_ms = max(request.expires_ms, state.now_ms + request.queued.lease_ttl_ms)
    yield WaitRenewed(command.request_id, expires_ms)
    return Outcome(DONE, command.request_id)


def cancel(state: State, command: Cancel, origin: Origin) -> Decision:
    """Withdraw the members of a request that are still pending."""
    request = _find_owned_request(state, command, origin)
    if isinstance(request, Rejection):
        return request
    queued = request.queued
    remaining = request.remaining
    yield Withdrawn(command.request_id, CANCELLED, remaining, queued.agent_id, queued.workflow_id)
    return Outcome(DONE, command.request_id, remaining)
