"""The jump that keeps a restored cluster from repeating a log index, an ID or a fencing token.

A restore cannot know what the old cluster issued after the data was saved, nor what an earlier
restore of the same data issued. It therefore continues from a number that depends only on the time:
`JUMP_PER_MS` for each millisecond since `EPOCH_MS`. Leaders issue at most `ISSUED_PER_MS_MAX`, so no
cluster catches up with that number. The factor of two allows for clock errors.

The restore writes its entry at that index, and the counters follow the index (`begin_entry`). This
needs no new command, event or field, so it works under every rules version.
"""

from typing import Final

from raftalloc.core.model.quotas.calendars import format_utc

RESTORE_PRINCIPAL: Final = "system:restore"
"""The proposer and the actor of a restore's entry. No replica or caller can have this name."""
EPOCH_MS: Final = 1_735_689_600_000
"""2025-01-01 UTC."""
JUMP_PER_MS: Final = 8_000
"""Keeps the numbers below 2**53, and so exact in JSON, until 2060."""
ISSUED_PER_MS_MAX: Final = JUMP_PER_MS // 2
JUMP_MIN: Final = 1 << 20
"""The smallest jump. Raft's own entries, which have no block, skip only a few indexes."""
BLIND_JUMP: Final = 10**12
"""The jump if the clock is unusable: about three days at `ISSUED_PER_MS_MAX`."""
LEASE_GRACE_MS: Final = 5_000
"""A restore extends leases by the lost period and this. Readers of old logs rely on the value."""


def lost_from_ms(restored_ms: int, gap_ms: int) -> int:
    """Return the time of a backup's last entry, given the time and gap of its restore."""
    return restored_ms - max(0, gap_ms - LEASE_GRACE_MS)


def describe_loss(from_ms: int, until_ms: int) -> str:
    return f"a restore lost the period from {format_utc(from_ms)} to {format_utc(until_ms)}"


def was_issued(subject_id: int, next_id: int) -> bool:
    """Return whether an ID is known to have been issued. A restore may have skipped a far lower one."""
    return max(0, next_id - BLIND_JUMP) < subject_id < next_id


def is_clock_behind(highest: int, wall_ms: int) -> bool:
    """Return whether the time is before the restore that led to the number `highest`."""
    return (wall_ms - EPOCH_MS) * JUMP_PER_MS < highest


def restore_index(highest: int, wall_ms: int) -> int:
    """Return the index of a restore's entry, given the highest index, ID or token in its data."""
    if is_clock_behind(highest, wall_ms):
        return highest + BLIND_JUMP
    return max((wall_ms - EPOCH_MS) * JUMP_PER_MS, highest + JUMP_MIN)
