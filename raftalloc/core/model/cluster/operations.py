"""Steps of cluster time, the suspension of retention after a long one, and the last backup.

Storage format: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass
from typing import Final

STEP: Final = "step"
LOST: Final = "lost"
"""The values of `LeaderTook.skipped`."""
PLAUSIBLE_STEP_MS: Final = 30 * 86_400_000
"""A longer step or outage may be a wrong clock, which must not cost the history."""


@dataclass(frozen=True, slots=True)
class ConfirmTime:
    """Confirm that cluster time is right, which resumes retention."""


@dataclass(frozen=True, slots=True)
class RecordBackup:
    """Record that a backup of the state at `backup_index` is complete."""

    backup_index: int


@dataclass(frozen=True, slots=True)
class RetentionSuspended:
    """Cluster time moved forward by over 30 days. Nothing is deleted by age until it is confirmed.

    Attributes:
        step_ms: Length of the step or outage.
    """

    step_ms: int


@dataclass(frozen=True, slots=True)
class TimeConfirmed:
    """An operator confirmed cluster time, and retention resumed.

    Attributes:
        step_ms: Total length of the confirmed steps.
    """

    step_ms: int


@dataclass(frozen=True, slots=True)
class BackupRecorded:
    """A client finished writing a backup.

    Attributes:
        backup_index: The last log index in the backup.
    """

    backup_index: int


OperationsEvent = RetentionSuspended | TimeConfirmed | BackupRecorded


@dataclass(frozen=True, slots=True)
class Operations:
    """The replicated state of these events.

    Attributes:
        unconfirmed_step_ms: Total length of the steps that suspend retention, or 0.
        backup_ms: Time of the last recorded backup, or 0.
        awaits_first_leader: Whether the cluster was restored and has not served since.
    """

    unconfirmed_step_ms: int = 0
    backup_ms: int = 0
    awaits_first_leader: bool = False
