"""Decide whether a log entry must first extend leases by the leader's stalls."""

from typing import TYPE_CHECKING, Final

from raftalloc.core import machine

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.service.fsm.outage_meter import OutageMeter

EXTENSION_MS_MIN: Final = 250
"""An extension rewrites every lease, which a shorter one does not justify."""


def due_extension_ms(outages: OutageMeter, state: State, at_ms: int) -> int:
    """Return the time by which an entry with the timestamp `at_ms` must extend leases, or 0."""
    gap_ms = outages.uncompensated_ms
    if gap_ms < EXTENSION_MS_MIN:
        return 0
    return gap_ms if outages.has_long_stall or _has_expired_lease(state, at_ms) else 0


def _has_expired_lease(state: State, at_ms: int) -> bool:
    if not 0 < machine.next_due_ms(state) <= at_ms:
        return False
    rows = state.allocations.live_rows()
    columns = state.allocations.table.columns
    expires = columns["expires_ms"][rows]
    # A lease that lasts until its allocation's end cannot be extended.
    is_expired = (expires > 0) & (expires <= at_ms) & (expires != columns["ends_ms"][rows])
    if is_expired.any():
        return True
    return any(pending.expires_ms <= at_ms for pending in state.queue.leased())
