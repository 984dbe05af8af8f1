"""Renew a grant that may have reached the client late, before the caller uses it.

After a lost reply or a pause, the lease may have expired, and another agent may hold the resources.
"""

from __future__ import annotations

import asyncio
import copy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.members import call_each
from raftalloc.client.handles.pending import GONE_CODES, LEASE_EXPIRED
from raftalloc.client.handles.replacements import follow_migrations, release_with_replacements
from raftalloc.client.rpc.retry import loop_time
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, Unavailable

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client
    from raftalloc.client.handles.decision import Decision
    from raftalloc.client.handles.waiting.deadline import WaitDeadline

RENEWALS_MAX: Final = 3
"""A renewal can be late too. If all are, the handle reports an unconfirmed lease."""


async def renew_if_late(client: Client, decision: Decision, deadline: WaitDeadline) -> Decision:
    """Return the decision with at least half of each lease left, or with the members that have ended."""
    for _ in range(RENEWALS_MAX):
        if not _may_be_late(decision):
            break
        decision = await deadline.read(partial(_renew_members, client, decision))
    return decision


async def release_if_lapsed(client: Client, decision: Decision, deadline: WaitDeadline) -> Decision:
    """If a member has expired, release the others, so that the caller can repeat its request."""
    if not any(each.end_reason == LEASE_EXPIRED for each in decision.allocations):
        return decision
    survivors = [each for each in decision.allocations if each.state != each.STATE_ENDED]
    if survivors:
        await deadline.read(
            partial(call_each, survivors, partial(release_with_replacements, client))
        )
    return replace(decision, has_lapsed=True)


async def resume_leases(
    client: Client, listed: Sequence[types_pb2.Allocation], renewed_ids: Container[int]
) -> tuple[list[types_pb2.Allocation], dict[int, float | None]]:
    """Renew listed leases, which may be about to expire, unless the client already renews them.

    Returns:
        The allocations that are still live, and the loop time at which each new lease began, by ID.
    """
    resumed = [each for each in listed if each.lease_ttl_ms and each.id not in renewed_ids]
    outcomes = await asyncio.gather(*(_resume(client, each) for each in resumed))
    latest = {each.id: each for each in listed}
    leased_at: dict[int, float | None] = {}
    for old, (new, began_at) in zip(resumed, outcomes, strict=True):
        latest.pop(old.id, None)
        if new.state != new.STATE_ENDED:
            latest[new.id] = new
            leased_at[new.id] = began_at
    return [latest[each] for each in sorted(latest)], leased_at


async def _resume(
    client: Client, allocation: types_pb2.Allocation
) -> tuple[types_pb2.Allocation, float | None]:
    sent_at = loop_time()
    try:
        return await _renew(client, allocation), sent_at
    except (Unavailable, OutcomeUnknown):  # The handle reports an unconfirmed lease, and retries.
        return allocation, sent_at - allocation.lease_ttl_ms / 1000
    except RaftallocError:  # The handle reports this after its own renewal.
        return allocation, None


def _may_be_late(decision: Decision) -> bool:
    members = decision.allocations
    if not members or not members[0].lease_ttl_ms:
        return False
    if any(each.state == each.STATE_ENDED and each.end_reason != "MIGRATED" for each in members):
        return False
    half_lease_s = members[0].lease_ttl_ms / 2000
    return decision.leased_at is None or loop_time() - decision.leased_at > half_lease_s


async def _renew_members(client: Client, decision: Decision) -> Decision:
    sent_at = loop_time()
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
        return ended
