"""Keep leases from expiring because their renewals waited behind a long operation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

if TYPE_CHECKING:
    from raftalloc.service.fsm.engine import Engine

PAUSE_MS_MIN: Final = 250
"""A shorter pause counts as ordinary latency, which a client allows for when it renews."""


class LeaseGrace:
    """Decides when the leader treats the time spent in long steps as an outage."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._seen_seconds = 0.0
        self._extended: set[tuple[int, int]] = set()

    @property
    def is_due(self) -> bool:
        """Whether `take_gap_ms` has to be called before another entry is timestamped."""
        return self._paused_ms >= PAUSE_MS_MIN

    @property
    def _paused_ms(self) -> int:
        return int((self._engine.gate.paused_seconds - self._seen_seconds) * 1000)

    def reset(self) -> None:
        """Forget earlier pauses, which a new leader's own extension covers."""
        self._seen_seconds = self._engine.gate.paused_seconds

    def take_gap_ms(self, now_ms: int) -> int:
        """Return the time paused since the last call if that endangers a lease, or else 0.

        A lease that was not renewed after its last extension is no reason for another, so that
        abandoned leases still expire under sustained load.
        """
        gap_ms = self._paused_ms
        self.reset()
        if gap_ms < PAUSE_MS_MIN:
            return 0
        allocations = self._engine.state.allocations
        rows = allocations.live_rows()
        columns = allocations.table.columns
        expires = columns["expires_ms"][rows]
        ends = columns["ends_ms"][rows]
        due = np.flatnonzero((expires > 0) & (expires != ends) & (expires <= now_ms + PAUSE_MS_MIN))
        endangered = set(zip(rows[due].tolist(), expires[due].tolist(), strict=True))
        endangered |= {
            (-pending.queued.request_id, pending.expires_ms)  # Negated, to differ from any row.
            for pending in self._engine.state.queue.leased()
            if pending.expires_ms <= now_ms + PAUSE_MS_MIN
        }
        if endangered <= self._extended:
            return 0
        self._extended = {(row, expires_ms + gap_ms) for row, expires_ms in endangered}
        return gap_ms
