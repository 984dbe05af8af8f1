"""Recovery mode, in which timers and admission are paused so that an operator can remove a fault.

These commands and events exist under every rules version, because a stopped cluster cannot raise
its rules. They are written only after an operator has asked for the mode.

Storage format: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass
from typing import Final

FAILED_INDEXES_MAX: Final = 64
PAUSE_PREFIX: Final = "[pause] "
"""Begins the reason of a skip mark that also starts recovery mode. It is stored in the Raft log."""


@dataclass(frozen=True, slots=True)
class PauseScheduling:
    """Enter recovery mode. As the first command of an entry, it precedes the timers that are due."""


@dataclass(frozen=True, slots=True)
class ResumeScheduling:
    """Leave recovery mode."""


@dataclass(frozen=True, slots=True)
class SchedulingPaused:
    """The cluster entered recovery mode, which pauses timers and admission.

    Attributes:
        failed_index: The log entry that could not be applied and was skipped, or 0 if none was.
    """

    failed_index: int = 0


@dataclass(frozen=True, slots=True)
class SchedulingResumed:
    """The cluster left recovery mode, and leases were extended as after an outage.

    Attributes:
        gap_ms: Length of the pause.
    """

    gap_ms: int


@dataclass(frozen=True, slots=True)
class RecoveryState:
    """The replicated state of recovery mode.

    Attributes:
        paused_index: The entry at which the current pause began, or 0 if scheduling runs.
        paused_ms: The cluster time of that entry.
        failed_indexes: The latest entries that a pause replaced. A replica that catches up learns
            them from its peers.
    """

    paused_index: int = 0
    paused_ms: int = 0
    failed_indexes: tuple[int, ...] = ()


NEVER_PAUSED: Final = RecoveryState()
