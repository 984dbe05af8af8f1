"""The in-memory Raft state obtained by applying WAL records in order."""

from dataclasses import dataclass, field

from raftalloc.raft.wal.records import (
    BASE,
    COMMIT,
    ENTRY,
    INCARNATION,
    PROMISE,
    SKIP,
    TRUNCATE,
    VOTE,
    Record,
)

Entry = tuple[bytes, int, int]
"""(command, index, term), as in pysyncobj."""


class Impossible(Exception):
    """A record contradicts the records before it."""


@dataclass(slots=True)
class LogState:
    """Consecutive entries, with the term, vote and other persistent state.

    Attributes:
        start: Index of `entries[0]`. While recovering a log whose oldest segments were deleted, it
            exceeds `base` until the corresponding BASE record is read.
        base: First retained index. Earlier entries are in a snapshot.
        base_term: Term of the entry at `base - 1`.
        base_members: Encoded configuration as of that entry, or empty if none was recorded.
        skips: The reason for each skipped entry, by index.
        skipped_ms: The time of each skip, by index. It may outlive the skip.
    """

    entries: list[Entry] = field(default_factory=list)
    start: int = 1
    base: int = 1
    base_term: int = 0
    base_members: bytes = b""
    current_term: int = 0
    vote: str | None = None
    commit: int = 0
    skips: dict[int, str] = field(default_factory=dict)
    skipped_ms: dict[int, int] = field(default_factory=dict, compare=False)
    incarnation: bytes = b""
    promise: bytes = b""

    @property
    def next_index(self) -> int:
        """The index of the next entry to append."""
        return self.start + len(self.entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry, retained or compacted."""
        return self.entries[-1][2] if self.entries else self.base_term

    def append(self, command: bytes, index: int, term: int) -> None:
        """Append an entry, or raise `Impossible` if it is out of sequence."""
        entries = self.entries
        prev_term = entries[-1][2] if entries else self.base_term
        if index != self.start + len(entries) or term < prev_term:
            raise Impossible(
                f"entry {index} of term {term} follows {self.next_index - 1} of term {prev_term}"
            )
        entries.append((command, index, term))

    def apply_records(self, records: list[Record]) -> None:
        """Apply records in order. Raises `Impossible` on an inconsistent record."""
        entries = self.entries
        expected = self.start + len(entries)
        term = self.last_term
        for kind, a, b, payload in records:
            if kind == ENTRY:
                if a != expected or b < term:
                    raise Impossible(f"entry {a} of term {b} follows {expected - 1} of term {term}")
                entries.append((payload, a, b))
                expected = a + 1
                term = b
            else:
                self._apply_metadata_record(kind, a, b, payload)
                expected = self.start + len(entries)
                term = self.last_term

    def _apply_metadata_record(self, kind: int, a: int, b: int, payload: bytes) -> None:
        if kind == VOTE:
            if a < self.current_term:
                raise Impossible(f"term {a} follows term {self.current_term}")
            self.current_term, self.vote = a, payload[1:].decode() if payload else None
        elif kind == TRUNCATE:
            self.truncate(a)
        elif kind == BASE:
            self.rebase(a, b, payload)
        elif kind == COMMIT:
            self.commit = a
        elif kind == SKIP:
            if a >= self.next_index:
                raise Impossible(f"cannot skip entry {a}: the log ends at {self.next_index - 1}")
            self.skips[a] = payload.decode()
            self.skipped_ms[a] = b
        elif kind == INCARNATION:
            self.incarnation = payload
        elif kind == PROMISE:
            self.promise = payload
        else:
            raise Impossible(f"unknown record kind {kind}")

    def truncate(self, last_index: int) -> None:
        """Discard the entries after `last_index`."""
        if not self.base - 1 <= last_index < self.next_index:
            raise Impossible(
                f"cannot truncate to {last_index}, outside {self.base}..{self.next_index - 1}"
            )
        self._keep_skips(self.base, last_index)
        if last_index < self.start:
            # The truncation point is in a deleted segment. A later BASE record covers the gap.
            self.entries.clear()
            self.start = last_index + 1
        else:
            del self.entries[last_index + 1 - self.start :]

    def rebase(self, first_index: int, term_before: int, members: bytes = b"") -> None:
        """Discard entries before `first_index`, which may be beyond the end of the log."""
        if first_index < self.base:
            raise Impossible(f"the first index decreased from {self.base} to {first_index}")
        self.base = first_index
        self.base_term = term_before
        self.base_members = members
        self._keep_skips(first_index, self.next_index)
        if first_index >= self.next_index:
            self.entries.clear()
            self.start = first_index
        elif first_index > self.start:
            del self.entries[: first_index - self.start]
            self.start = first_index

    def _keep_skips(self, first: int, last: int) -> None:
        if self.skips:
            self.skips = {
                index: reason for index, reason in self.skips.items() if first <= index <= last
            }


def vote_record(term: int, vote: str | None) -> Record:
    """Build the record for the current term and vote."""
    return (VOTE, term, 0, b"" if vote is None else b"+" + vote.encode())
