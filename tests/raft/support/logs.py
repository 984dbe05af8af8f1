"""Helpers to open, fill and compare Raft logs on a simulated disk."""

import random  # noqa: TID251 - seeded, for the faults of the disk
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity, segment_name
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring
from tools.simulation.disk import SimulatedDisk

if TYPE_CHECKING:
    from raftalloc.raft.wal.log_state import Entry

DIRECTORY = "data/raft"
IDENTITY = Identity("group", "a")
SEGMENT_BYTES = 8192


class LogState(NamedTuple):
    """The entries, term and vote that a log holds."""

    base: int
    entries: tuple[Entry, ...]
    term: int
    vote: str | None


def log_state(journal: Journal) -> LogState:
    return LogState(
        journal.first_index,
        tuple(journal[:]),
        journal.getCurrentTerm(),
        journal.getVotedForNodeId(),
    )


def new_disk(seed: int = 1) -> SimulatedDisk:
    return SimulatedDisk(random.Random(seed))


def open_journal(
    disk: SimulatedDisk,
    *,
    identity: Identity = IDENTITY,
    segment_bytes: int = SEGMENT_BYTES,
    keyring: Keyring = NO_ENCRYPTION,
) -> Journal:
    numbers = random.Random(len(disk.files))
    return Journal(
        disk,
        DIRECTORY,
        identity,
        token=numbers.randbytes,
        segment_bytes=segment_bytes,
        keyring=keyring,
    )


def append(journal: Journal, *commands: bytes, term: int = 1) -> None:
    for command in commands:
        journal.add(command, journal.last_index + 1, term)


def segment_path(sequence: int) -> str:
    return f"{DIRECTORY}/{segment_name(sequence)}"


def segment_names(disk: SimulatedDisk) -> list[str]:
    return [name for name in disk.list(DIRECTORY) if name.endswith(".wal")]


def segment_content(disk: SimulatedDisk, sequence: int) -> bytearray:
    """Return the mutable bytes of a segment, for tests to corrupt."""
    return disk.files[segment_path(sequence)].content
