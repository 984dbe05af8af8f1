"""Renew a grant that may have reached the client late, before the caller uses it.

After a lost reply or a pause, the lease may have expired, and another agent may hold the resources.
"""

import asyncio
import copy
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.keepalive import renewal_interval
from raftalloc.client.handles.members import call_each
from raftalloc.client.handles.pending import GONE_CODES, LEASE_EXPIRED
from raftalloc.client.handles.replacements import follow_migrations, release_with_replacements
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client
    from raftalloc.client.handles.decision import Decision

RENEWALS_MAX: Final = 3
"""A renewal can be late too. If all are, the handle reports an unconfirmed lease."""
ESTIMATED_REMAINDER_MIN: Final = 1 / 3
"""The least fraction of a lease that is assumed to be left, so that a wrong clock causes no immediate warning."""
RESUME_DELAY_S: Final = 2.0
"""A script that lists allocations and ends within this time renews nothing, unless the lease is very short."""


async def renew_if_late(client: Client, decision: Decision, deadline: WaitDeadline) -> Decision:
    """Return the decision with at least half of each lease left, or with the members that have ended."""
    for _ in range(RENEWALS_MAX):
        if not _may_be_late(decision):
            break
        # The long pauses that relieve a congested cluster could outlast the lease.
        interval_s = renewal_interval(decision.allocations[0].lease_ttl_ms / 1000)
        decision = await deadline.read(partial(_renew_members, client, decision), interval_s)
    return decision


async def release_if_lapsed(client: Client, decision: Decision, deadline: WaitDeadline) -> Decision:
    """If a member has expired, release the others, so that the caller can repeat its request."""
    if not any(each.end_reason == LEASE_EXPIRED for each in decision.allocations):
        return decision
    survivors = [each for each in decision.allocations if not _is_lost(each)]
    if survivors:
        await deadline.read(
            partial(call_each, survivors, partial(release_with_replacements, client))
        )
    return replace(decision, has_lapsed=True)


async def try_renew_if_late(client: Client, decision: Decision) -> Decision:
    """Like `renew_if_late`, but in an outage leave the renewal, and any warning, to the handle."""
    # Estimated first, so that the time spent on a failed renewal counts against the lease.
    starts = [estimate_lease_start(each) for each in decision.allocations if each.lease_ttl_ms]
    with suppress(Unavailable, OutcomeUnknown):
        decision = await renew_if_late(client, decision, WaitDeadline(client, 0))
    # A replay is also left unrenewed if one of its members has ended.
    if decision.leased_at is not None or not starts:
        return decision
    return replace(decision, leased_at=min(starts))


def estimate_lease_start(allocation: types_pb2.Allocation) -> float:
    """Return the loop time at which a lease began, from its expiry and this machine's wall clock.

    A clock that is ahead brings the next renewal forward. One that is behind by less than two thirds
    of the lease period still leaves that renewal in time.
    """
    ttl_s = allocation.lease_ttl_ms / 1000
    remaining_s = (allocation.expires_ms - time.time_ns() // 10**6) / 1000
    remaining_s = max(remaining_s, ESTIMATED_REMAINDER_MIN * ttl_s)
    return loop_time() + min(remaining_s, ttl_s) - ttl_s


def plan_resumption(allocation: types_pb2.Allocation) -> tuple[float, float]:
    """Return the loop times at which a listed lease counts as begun, and from which it may be renewed.

    The caller may be a restarted agent or only a status script. So even a due renewal waits briefly,
    and then has as long again before the lease counts as unconfirmed.
    """
    ttl_s = allocation.lease_ttl_ms / 1000
    delay_s = min(RESUME_DELAY_S, renewal_interval(ttl_s))
    leased_at = max(estimate_lease_start(allocation), loop_time() + 2 * delay_s - ttl_s)
    return leased_at, loop_time() + delay_s


def _is_lost(member: types_pb2.Allocation) -> bool:
    """A member that has migrated lives on in its replacement."""
    return member.state == member.STATE_ENDED and member.end_reason != "MIGRATED"


def _may_be_late(decision: Decision) -> bool:
    members = decision.allocations
    if not members or not members[0].lease_ttl_ms:
        return False
    if any(map(_is_lost, members)):
        return False
    half_lease_s = members[0].lease_ttl_ms / 2000
    return decision.leased_at is None or loop_time() - decision.leased_at > half_lease_s


async def _renew_members(client: Client, decision: Decision) -> Decision:
    sent_at = loop_time()
    with client._router.renewing(decision.allocations[0].lease_ttl_ms / 1000):
        members = await asyncio.gather(*(_renew(client, each) for each in decision.allocations))
    return replace(decision, allocations=tuple(members), leased_at=sent_at)


async def _renew(client: Client, member: types_pb2.Allocation) -> types_pb2.Allocation:
    """Return the renewed member or its replacement, or the member as ended."""
    try:
        return (await client.allocator.renew(build_renew_request(member))).allocation
    except Rejected as error:
        if error.code not in GONE_CODES:
            raise
        latest = await follow_migrations(client, member.id)
        if latest.fencing_token > member.fencing_token:
            return await _renew(client, latest)
        ended = copy.copy(member)
        ended.state = ended.STATE_ENDED
        ended.end_reason = LEASE_EXPIRED if error.code == LEASE_EXPIRED else latest.end_reason
        ended.terminated_by = latest.terminated_by
        ended.termination_reason = latest.termination_reason
        return ended
