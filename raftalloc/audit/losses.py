"""Recognize the log entry of a restore, and the period that it lost."""

from typing import NamedTuple

from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.restores import RESTORE_PRINCIPAL, describe_loss, lost_from_ms
from raftalloc.core.model.commands import TakeLead


class Loss(NamedTuple):
    """The time from the last entry of a backup to its restore."""

    from_ms: int
    until_ms: int

    def overlaps(self, since_ms: int, until_ms: int) -> bool:
        """An `until_ms` of 0 means no end."""
        return since_ms <= self.until_ms and not 0 < until_ms <= self.from_ms

    def describe(self) -> str:
        return describe_loss(*self)


def find_loss(block: entries.Block) -> Loss | None:
    """Return the period that ends with a block, if that is a restore's."""
    try:
        entry = entries.decode_entry(block.entry)
    except ValueError:  # A skipped entry.
        return None
    for envelope in entry.envelopes if entry.proposer == RESTORE_PRINCIPAL else ():
        if isinstance(envelope.command, TakeLead):
            return Loss(lost_from_ms(block.at_ms, envelope.command.gap_ms), block.at_ms)
    return None
