"""Store one session's outcomes compactly, in arrival order.

A client numbers the commands of its session in sequence. Their outcomes are kept so that a retry
gets the same answer. Commands can arrive out of order, so the rows are not sorted by sequence
number.

A session can hold thousands of outcomes, and a cluster thousands of sessions. An outcome is therefore
a row of seven int64 values (56 bytes) in one buffer per session, and becomes an object only when a
retry asks for it. The few outcomes that carry a rejection keep its details in a dictionary.
"""

from struct import Struct
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.records import Outcome
from raftalloc.core.model.rejections import Rejection

COLUMNS: Final = ("sequence", "index", "digest", "status", "subject", "count", "token")
"""The values of a row. `index` is the log index, and the others are fields of `Answered`."""
SEQUENCE: Final = COLUMNS.index("sequence")
INDEX: Final = COLUMNS.index("index")
_ROW: Final = Struct(f"<{len(COLUMNS)}q")
_SEQUENCE: Final = Struct("<q")
"""The first value of a row."""

Rows = NDArray[np.int64]
"""Outcomes in a contiguous array of shape (outcomes, len(COLUMNS))."""


class StoredOutcome(NamedTuple):
    """The outcome for a retry, and the fingerprint of the command that produced it."""

    outcome: Outcome
    digest: int


class FrozenOutcomes(NamedTuple):
    """A session's outcomes at one moment, with their rejections by sequence number."""

    rows: Rows
    rejections: dict[int, Rejection]


class SessionOutcomes:
    """One session's outcomes. They are appended at the back and evicted from the front."""

    __slots__ = ("_buffer", "_is_shared", "_rejections", "max_sequence")

    def __init__(self) -> None:
        # Deleting from the front of a bytearray does not move the rest.
        self._buffer = bytearray()
        self._rejections: dict[int, Rejection] = {}  # By sequence number.
        self._is_shared = False
        """Whether a snapshot may be reading the buffer and the rejections."""
        self.max_sequence = 0
        """The highest sequence number ever added, even if it has since been evicted."""

    def __len__(self) -> int:
        return len(self._buffer) // _ROW.size

    def get(self, sequence: int) -> StoredOutcome | None:
        """Return the stored outcome for a sequence number, or None."""
        if sequence > self.max_sequence:
            return None
        (positions,) = (self._sequences() == sequence).nonzero()
        if not len(positions):
            return None
        _, index, digest, status, subject, count, token = self._row(positions.item(0))
        rejection = self._rejections.get(sequence)
        outcome = Outcome(status, subject, count, token, rejection, index, replayed=True)
        return StoredOutcome(outcome, digest)

    def contains(self, sequences: Column) -> NDArray[np.bool_]:
        """Return a mask of the `sequences` that have a stored outcome."""
        return np.isin(sequences, self._sequences())

    def add(self, sequence: int, *other_columns: int) -> None:
        """Append one outcome, given its values in the order of `COLUMNS`."""
        self._unshare()
        self._buffer += _ROW.pack(sequence, *other_columns)
        self.max_sequence = max(self.max_sequence, sequence)

    def add_rows(self, rows: Rows, max_sequence: int) -> None:
        """Append outcomes whose highest sequence number is `max_sequence`."""
        self._unshare()
        self._buffer += rows.data
        self.max_sequence = max(self.max_sequence, max_sequence)

    def add_rejection(self, sequence: int, rejection: Rejection) -> None:
        """Store the rejection of an outcome. Equal ones in a row share an object."""
        self._unshare()
        # A client that polls gets the same rejection many times.
        previous = next(reversed(self._rejections.values()), None)
        self._rejections[sequence] = previous if previous and previous == rejection else rejection

    def evict(self, floor: int) -> None:
        """Evict outcomes in arrival order, stopping at the first sequence above `floor`.

        An outcome at or below `floor` that arrived after that one stays until a later call.
        """
        count = self._count_leading_up_to(floor)
        if not count:
            return
        self._unshare()
        if self._rejections:
            for sequence in self._sequences()[:count].tolist():
                self._rejections.pop(sequence, None)
        del self._buffer[: count * _ROW.size]

    def freeze(self) -> FrozenOutcomes:
        """Return a copy-on-write view, which later additions and evictions do not affect."""
        self._is_shared = True
        rows = np.frombuffer(self._buffer, np.int64).reshape(-1, len(COLUMNS))
        return FrozenOutcomes(rows, self._rejections)

    def _unshare(self) -> None:
        """Copy the storage before a write, if `freeze` has handed it out."""
        if self._is_shared:
            self._buffer = self._buffer.copy()
            self._rejections = self._rejections.copy()
            self._is_shared = False

    def _count_leading_up_to(self, floor: int) -> int:
        """Count the outcomes before the first whose sequence is above `floor`."""
        if self.max_sequence <= floor:
            return len(self)
        # The outcome of `max_sequence` is above the floor, so the searches below find a row.
        # Most calls evict at most one outcome, and an array would cost more than two reads.
        for position in range(2):
            if _SEQUENCE.unpack_from(self._buffer, position * _ROW.size)[0] > floor:
                return position
        return int((self._sequences() > floor).argmax())

    def _row(self, position: int) -> tuple[int, ...]:
        return _ROW.unpack_from(self._buffer, position * _ROW.size)

    def _sequences(self) -> Column:
        """Return a view of the sequence column. The buffer cannot be resized while it exists."""
        return np.frombuffer(self._buffer, np.int64)[SEQUENCE :: len(COLUMNS)]
