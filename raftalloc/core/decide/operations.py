"""Record leader changes, jumps in cluster time and backups."""

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model.cluster.operations import (
    LOST,
    PLAUSIBLE_STEP_MS,
    STEP,
    BackupRecorded,
    RecordBackup,
    RetentionSuspended,
    TimeConfirmed,
)
from raftalloc.core.model.cluster.restores import RESTORE_PRINCIPAL
from raftalloc.core.model.commands import TakeLead
from raftalloc.core.model.events import LeaderTook
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.state.root import State


def take_lead(state: State, command: TakeLead) -> Decision:
    """Record a new leader, and the cause of any gap in cluster time before it.

    The cause is `LOST` for the time that a restore lost, `STEP` for a clock step, and otherwise empty.
    Only the rule `outage_accounting` records the first, and stops history from expiring (suspends
    retention) after an implausibly long gap.
    """
    is_after_restore = (
        command.replica_id == RESTORE_PRINCIPAL or state.operations.awaits_first_leader
    )
    if state.rules.outage_accounting and is_after_restore:
        skipped = LOST
    elif command.step:
        skipped = STEP
    else:
        skipped = ""
    if state.rules.outage_accounting and command.gap_ms > PLAUSIBLE_STEP_MS:
        yield RetentionSuspended(command.gap_ms)  # First, since retention can run during a pause.
    yield LeaderTook(command.replica_id, command.gap_ms, skipped, command.restart)
    return Outcome(DONE)


def confirm_time(state: State) -> Decision:
    """Accept an implausibly large jump in cluster time, which resumes retention."""
    if step_ms := state.operations.unconfirmed_step_ms:
        yield TimeConfirmed(step_ms)
    return Outcome(DONE)


def record_backup(command: RecordBackup) -> Decision:
    yield BackupRecorded(command.backup_index)
    return Outcome(DONE)
