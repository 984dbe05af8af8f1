"""Stored command outcomes, which make retries idempotent.

A command identifies itself in one of two ways:

- (session, sequence). Sessions are opened explicitly, so an unknown session has expired. Each keeps
  the outcomes of its highest `SEQUENCE_WINDOW` sequence numbers, whatever their arrival order.
- An idempotency key, which the server hashes to 16 bytes. An expired key leaves a tombstone for
  `TOMBSTONE_MS`. From rules version 2, it is stored as `principal/hash`, so that each principal has
  its own keys.

In both cases, a retry whose outcome has expired gets `KEY_EXPIRED` rather than a second grant.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Answered

Mask = NDArray[np.bool_]
StoredOutcome = tuple[Answered, int]
"""An outcome and its log index."""

SEQUENCE_WINDOW = 4096
"""Sequence numbers retained per session. Older ones may linger if they arrived out of order."""
RETENTION_MS = 600_000
"""Retention of idle sessions and of keyed outcomes, on the cluster clock."""
TOMBSTONE_MS = 86_400_000
GAP_MS_MIN = 1_000
"""Shorter leader outages are negligible against `RETENTION_MS` and do not extend it."""
SESSIONS_MAX = 16_384
KEYS_MAX = 262_144
"""Maximum keys, including tombstones. New keys are then rejected, because evicting one could cause
a double grant.
"""


@dataclass(slots=True)
class OutcomeBatch:
    """Successful outcomes from one log entry, as (attempts,) columns sorted by sequence.

    The first `evicted` outcomes have expired.
    """

    session: int
    index: int
    sequence: Column
    digest: Column
    status: Column
    subject: Column
    count: Column
    token: Column
    evicted: int = 0

    def at(self, position: int) -> StoredOutcome:
        """Build the outcome at a position."""
        outcome = Answered(
            self.session,
            self.sequence.item(position),
            "",
            self.digest.item(position),
            self.status.item(position),
            self.subject.item(position),
            self.count.item(position),
            self.token.item(position),
        )
        return outcome, self.index

    def between(self, start: int, stop: int) -> OutcomeBatch:
        """Return a view of the positions [start, stop)."""
        columns = (self.sequence, self.digest, self.status, self.subject, self.count, self.token)
        views: list[Any] = [column[start:stop] for column in columns]
        return OutcomeBatch(self.session, self.index, *views)

    def values(self, first: int) -> list[Any]:
        """Return the `Answered` columns from position `first`, omitting the rejection fields."""
        attempts = len(self.sequence) - first
        columns = (self.sequence, self.digest, self.status, self.subject, self.count, self.token)
        sequence, *rest = (column[first:] for column in columns)
        return [[self.session] * attempts, sequence, [""] * attempts, *rest]

    def find(self, sequence: int) -> int:
        """Return the position of a sequence number, or -1."""
        if not self.sequence[self.evicted] <= sequence <= self.sequence[-1]:
            return -1
        position = int(np.searchsorted(self.sequence, sequence))
        return position if self.sequence[position] == sequence and position >= self.evicted else -1

    def contains(self, sequences: Column) -> Mask:
        """Return a mask of the sequence numbers that are in this batch."""
        stored = self.sequence[self.evicted :]
        if sequences.max() < stored[0] or sequences.min() > stored[-1]:
            return np.zeros(len(sequences), np.bool_)
        positions = np.minimum(np.searchsorted(stored, sequences), len(stored) - 1)
        found: Mask = stored[positions] == sequences
        return found


class SessionOutcomes:
    """One session's outcomes in arrival order, stored singly or in columnar batches."""

    __slots__ = ("_batches", "_count", "_order", "_single", "max_sequence")

    def __init__(self) -> None:
        self._single: dict[int, StoredOutcome] = {}
        self._order: deque[int | OutcomeBatch] = deque()
        self._batches: deque[OutcomeBatch] = deque()
        self._count = 0
        self.max_sequence = 0
        """The highest sequence number seen."""

    def get(self, sequence: int) -> StoredOutcome | None:
        """Return the stored outcome for a sequence number, or None."""
        if sequence > self.max_sequence:
            return None
        found = self._single.get(sequence)
        if found is None:
            for batch in self._batches:
                position = batch.find(sequence)
                if position >= 0:
                    return batch.at(position)
        return found

    def contains(self, sequences: Column) -> Mask:
        """Return a mask of the `sequences` (not empty) that have a stored outcome."""
        found = np.zeros(len(sequences), np.bool_)
        if self._single:
            found = np.fromiter(map(self._single.__contains__, sequences.tolist()), np.bool_)
        for batch in self._batches:
            found |= batch.contains(sequences)
        return found

    def add(self, sequence: int, stored: StoredOutcome) -> None:
        self._single[sequence] = stored
        self._order.append(sequence)
        self._count += 1
        self.max_sequence = max(self.max_sequence, sequence)

    def add_batch(self, batch: OutcomeBatch) -> None:
        """Append a batch without copying it."""
        self._order.append(batch)
        self._batches.append(batch)
        self._count += len(batch.sequence)
        self.max_sequence = max(self.max_sequence, int(batch.sequence[-1]))

    def evict(self, floor: int) -> None:
        """Evict outcomes in arrival order, stopping at the first sequence above `floor`."""
        while self._order:
            first = self._order[0]
            if isinstance(first, OutcomeBatch):
                if first.sequence[first.evicted] > floor:
                    return
                evicted = int(np.searchsorted(first.sequence, floor, "right"))
                self._count -= evicted - first.evicted
                first.evicted = evicted
                if evicted < len(first.sequence):
                    return
                self._batches.popleft()
            elif first > floor:
                return
            else:
                del self._single[first]
                self._count -= 1
            self._order.popleft()

    def __len__(self) -> int:
        return self._count

    def to_snapshot(self) -> list[list[StoredOutcome] | tuple[OutcomeBatch, int]]:
        """Return lists of single outcomes and (batch, first position) pairs, in arrival order.

        Later additions and evictions do not affect the result.
        """
        found: list[list[StoredOutcome] | tuple[OutcomeBatch, int]] = []
        for item in self._order:
            if isinstance(item, OutcomeBatch):
                found.append((item, item.evicted))
            elif found and isinstance(found[-1], list):
                found[-1].append(self._single[item])
            else:
                found.append([self._single[item]])
        return found


@dataclass(slots=True)
class Session:
    """A client session. Sequence numbers up to `floor` have expired."""

    session: int
    principal: str
    used_ms: int
    floor: int = 0
    outcomes: SessionOutcomes = field(default_factory=SessionOutcomes)


class Sessions:
    """Sessions by ID and idempotency keys by hash, each ordered by last use."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, Session] = OrderedDict()
        self.keys: OrderedDict[str, tuple[Answered, int, int]] = OrderedDict()
        self.tombstones: OrderedDict[str, int] = OrderedDict()
        self.key_counts: Counter[str] = Counter()
        """Derived: keys and tombstones by principal."""

    def open(self, session: int, principal: str, now_ms: int) -> None:
        self.sessions[session] = Session(session, principal, now_ms)

    def record(self, outcome: Answered, index: int, now_ms: int) -> None:
        """Store an outcome for retries."""
        if outcome.key:
            self.keys[outcome.key] = (outcome, index, now_ms)
            self.count_key(outcome.key, +1)
        session = self.sessions.get(outcome.session)
        if session is None:
            return
        session.outcomes.add(outcome.sequence, (outcome, index))
        self._touch(session, now_ms)

    def count_key(self, key: str, delta: int) -> None:
        principal = key.rpartition("/")[0]
        self.key_counts[principal] += delta
        if not self.key_counts[principal]:
            del self.key_counts[principal]

    def record_batch(
        self, batch: OutcomeBatch, rejected: Mapping[int, Answered], now_ms: int
    ) -> None:
        """Store a batch of one session's outcomes, with the same effect as `record` on each.

        `rejected` has the complete outcomes of its rejections, by ascending sequence.
        """
        session = self.sessions[batch.session]
        start = 0
        for sequence, outcome in rejected.items():
            position = batch.find(sequence)
            if start < position:
                session.outcomes.add_batch(batch.between(start, position))
            session.outcomes.add(sequence, (outcome, batch.index))
            start = position + 1
        if start < len(batch.sequence):
            session.outcomes.add_batch(
                batch.between(start, len(batch.sequence)) if start else batch
            )
        self._touch(session, now_ms)

    def _touch(self, session: Session, now_ms: int) -> None:
        session.used_ms = now_ms
        self.sessions.move_to_end(session.session)
        # Evict by sequence number, not arrival count, so that other commands cannot push out one
        # that is still in flight within the window.
        session.floor = max(session.floor, session.outcomes.max_sequence - SEQUENCE_WINDOW)
        session.outcomes.evict(session.floor)

    def expire(self, before_ms: int) -> None:
        """Drop sessions and keys last used before `before_ms`. Keys leave tombstones."""
        while self.sessions:
            session_id, session = next(iter(self.sessions.items()))
            if session.used_ms >= before_ms:
                break
            del self.sessions[session_id]
        while self.keys:
            key, (_, _, at_ms) = next(iter(self.keys.items()))
            if at_ms >= before_ms:
                break
            del self.keys[key]
            self.tombstones[key] = at_ms
        while self.tombstones:
            key, at_ms = next(iter(self.tombstones.items()))
            if at_ms >= before_ms - TOMBSTONE_MS:
                break
            del self.tombstones[key]
            self.count_key(key, -1)

    def extend_retention(self, gap_ms: int, now_ms: int) -> None:
        """Extend retention by an outage in which clients could not retry. O(sessions + keys)."""
        for session in self.sessions.values():
            session.used_ms = min(session.used_ms + gap_ms, now_ms)
        for key, (outcome, index, at_ms) in self.keys.items():
            self.keys[key] = (outcome, index, min(at_ms + gap_ms, now_ms))
        for key, at_ms in self.tombstones.items():
            self.tombstones[key] = min(at_ms + gap_ms, now_ms)

    def oldest_ms(self) -> int:
        """Return the oldest last-use time of any session or key, or 0 if there are none.

        A tombstone counts as used `TOMBSTONE_MS` after its key, which delays its expiry by that
        much.
        """
        if not (self.sessions or self.keys or self.tombstones):
            return 0
        times = []
        if self.sessions:
            times.append(next(iter(self.sessions.values())).used_ms)
        if self.keys:
            times.append(next(iter(self.keys.values()))[2])
        if self.tombstones:
            times.append(next(iter(self.tombstones.values())) + TOMBSTONE_MS)
        return min(times)

    def keys_count(self) -> int:
        """Return the number of idempotency keys, including tombstones."""
        return len(self.keys) + len(self.tombstones)
