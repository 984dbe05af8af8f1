"""Entries that no replica can apply, and how the group passes over one (docs/troubleshooting.md).

Somebody marks the entry as skipped in the Raft log of a majority of the replicas, while they are stopped (`raftalloc
log skip`). Each tells the others once a second which entries it skips, and passes over an entry only once a majority
does: one that was marked alone goes no further, and so serves nothing that the others may come to contradict. A replica
that hears of an entry from a majority skips it too, so that no replica applies what the others did not; and a replica
that stopped at an entry before waits a moment, before it tries again, for them to say so.

An entry that a majority has applied must not be skipped any more. A replica on which it was marked all the same stops
itself: it can neither pass over the entry nor take back what its log says.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.errors import DataDirectoryError
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sized

    from raftalloc.ports import Clock

logger = get_logger(__name__)

HOLD_SECONDS: Final = 6.0
"""So long an entry at which this replica stopped is not tried again: the others speak once a second."""
SKIPS_MAX: Final = 64


class SkippingLog(Protocol):
    """What of `raft.member.Member` this stands on."""

    @property
    def skips(self) -> Mapping[int, str]:
        """Why entries are skipped, by index."""

    @property
    def first_index(self) -> int:
        """Of the oldest entry that the log has, or would have; 0: it is not open."""

    @property
    def members(self) -> Sized:
        """The group as this replica knows it."""

    def learn_skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Skip this entry too."""


class Skips:
    """What this replica knows of entries to be skipped. Event loop only."""

    def __init__(
        self, *, clock: Clock, stopped_at: int, decided: Callable[[], int] = lambda: 0
    ) -> None:
        """`stopped_at`: index of the entry that this replica could not apply when it last ran; 0: none.

        decided: the index up to which the state stands, and nothing is decided again.
        """
        self._clock = clock
        self._decided = decided
        self.waits_for = 0
        """An entry that is skipped here, and goes no further for want of a majority; 0: none."""
        self._held_index = stopped_at
        self._held_until: float | None = None
        self._log: SkippingLog | None = None
        self._heard: dict[int, dict[str, str]] = {}
        self._applied: dict[str, range] = {}

    def attach(self, log: SkippingLog) -> None:
        """Whose log it is."""
        self._log = log

    def group_size(self) -> int:
        """How many members the group has, as far as is known here."""
        return 1 if self._log is None else len(self._log.members)

    def known(self) -> dict[int, str]:
        """Those of our log, the newest SKIPS_MAX."""
        skips = {} if self._log is None else self._log.skips
        return {index: skips[index] for index in sorted(skips)[-SKIPS_MAX:]}

    def first_index(self) -> int:
        """Of our log; what was skipped before it is forgotten."""
        return 0 if self._log is None else self._log.first_index

    def skippers(self, index: int) -> list[str]:
        """Other replicas that are known to skip this entry."""
        return sorted(self._heard.get(index, ()))

    def hear(self, replica_id: str, skips: Mapping[int, str], applied: range = range(0)) -> None:
        """Another replica skips these, and none else of `applied`: entries that its log has, and its state."""
        self._applied[replica_id] = applied
        for index, reason in skips.items():
            if index not in self._heard and len(self._heard) >= SKIPS_MAX:
                del self._heard[min(self._heard)]
            self._heard.setdefault(index, {})[replica_id] = reason
        self.look()

    def _is_agreed(self, index: int) -> bool:
        """Whether a majority skips it, this replica among them."""
        agreed = 2 * (1 + len(self._heard.get(index, ()))) > self.group_size()
        if agreed:
            self.waits_for = 0
            return True
        self._refuse_applied(index)
        if self.waits_for != index:
            self.waits_for = index
            logger.warning(
                "this entry is skipped here, and not yet by a majority: nothing behind it is applied; "
                "skip it on another replica too",
                index=index,
                skipping=self.skippers(index),
            )
        return False

    def _refuse_applied(self, index: int) -> None:
        """Raises DataDirectoryError where a majority has applied an entry that is skipped here."""
        skippers = self.skippers(index)
        applied = [
            name
            for name, its in sorted(self._applied.items())
            if index in its and name not in skippers
        ]
        if 2 * len(applied) > self.group_size():
            raise DataDirectoryError(
                f"entry {index} is marked as skipped in this replica's Raft log, but {', '.join(applied)} have gone "
                "beyond it and do not skip it: it is too late for that; move this replica's data directory away, let "
                "it start empty and give it its seat again (raftalloc replica replace)"
            )

    def look(self) -> None:
        """Learn what a majority skips, as soon as the entry is in our log."""
        log = self._log
        if log is None or not self._heard:
            return
        for index, reasons in self._heard.items():
            if 2 * len(reasons) > self.group_size() and index not in log.skips:
                name = min(reasons)
                if log.learn_skip(index, self._clock.wall_ms(), f"as {name}: {reasons[name]}"):
                    logger.warning(
                        "skip an entry as the others do", index=index, replicas=len(reasons)
                    )

    def may_apply(self, index: int) -> bool:
        """False while it is still worth waiting for the others' word on this entry, or it must be waited for.

        Raises DataDirectoryError where it is skipped here, and a majority has applied it.
        """
        if self._log is not None and index in self._log.skips:
            return index <= self._decided() or self._is_agreed(index)
        if index != self._held_index:
            return True
        now = self._clock.monotonic()
        if self._held_until is None:
            logger.warning(
                "this entry stopped this replica before; waiting for the others", index=index
            )
            self._held_until = now + HOLD_SECONDS
        if now < self._held_until:
            return False
        self._held_index = 0
        return True
