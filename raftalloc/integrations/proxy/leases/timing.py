"""Decide when a holder must renew, and when it is told that its allocation will end."""

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation

INTERVAL_MS_MAX: Final = 10_000
"""A holder learns of a notice only when it renews, so this is well within the default grace period."""
_RENEWALS_PER_LEASE: Final = 3
_NOTICES_PER_DURATION: Final = 5
"""The notice of a short duration is at most this fraction of it."""


class End(NamedTuple):
    """A scheduled end. The state is `ending` from `notice_ms`, or at once if that is 0."""

    at_ms: int
    reason: str
    notice_ms: int = 0


def renewal_interval_ms(allocation: Allocation) -> int:
    """Return the time between renewals, which is also the length of a waiter's poll."""
    return min(allocation.lease_ttl_ms // _RENEWALS_PER_LEASE, INTERVAL_MS_MAX) or INTERVAL_MS_MAX


def find_end(allocation: Allocation) -> End | None:
    """Return the earliest end that renewals cannot prevent."""
    interval_ms = renewal_interval_ms(allocation)
    outage = allocation.outage
    # Maintenance can be weeks away. The cluster gives its own notice when it is near.
    is_near = outage.cause == "drain" or allocation.preempt_ms
    duration_ms = allocation.ends_ms - allocation.granted_ms
    last_part_ms = min(interval_ms, duration_ms // _NOTICES_PER_DURATION)
    ends = [  # A drain also gives a preemption notice, so it comes first.
        End(outage.at_ms, "DRAINED", 0 if is_near else outage.at_ms - interval_ms),
        End(allocation.preempt_ms, "TERMINATED" if allocation.terminated_by else "PREEMPTED"),
        End(allocation.migrate_ms, "MIGRATED"),
        End(allocation.ends_ms, "DURATION_ENDED", allocation.ends_ms - last_part_ms),
    ]
    return min((each for each in ends if each.at_ms), key=lambda each: each.at_ms, default=None)


def renewal_delay_ms(allocation: Allocation, end: End | None, now_ms: int) -> int:
    """Return the time until the next renewal, which is no later than the notice of an end."""
    renewed_ms = allocation.expires_ms - allocation.lease_ttl_ms
    if allocation.expires_ms in (0, allocation.ends_ms):  # No renewal can extend it.
        renewed_ms = now_ms
    due_ms = min(renewed_ms, now_ms) + renewal_interval_ms(allocation)
    if end is not None:
        due_ms = min(due_ms, end.notice_ms if now_ms < end.notice_ms else end.at_ms)
    return max(0, due_ms - now_ms)
