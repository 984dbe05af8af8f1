"""Idempotency: the outcome of every attempt that named itself, kept for its retries (design 9.17).

Two ways to name an attempt:
- (session, sequence): sessions are opened by a command, so an unknown session is an expired one and never a new one. Of
  each session the latest WINDOW sequences are kept, in whichever order they come; an older one is KEY_EXPIRED.
- a free-form key, hashed by the shell to 16 bytes. When its outcome goes, a tombstone stays behind for TOMBSTONE_MS.

Either way the answer to an attempt whose outcome is no longer kept is KEY_EXPIRED, never a second grant.

Outcomes of one session's attempts by their sequence, in order of arrival: one by one, or runs of them as columns.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Answered

Mask = NDArray[np.bool_]
Kept = tuple[Answered, int]
"""An outcome, and the log index at which it was given."""


@dataclass(slots=True)
class Run:
    """Granted or done, all at one index: (attempts,) each. sequence rises. gone: so many of the first are forgotten."""

    session: int
    index: int
    sequence: Column
    digest: Column
    status: Column
    subject: Column
    count: Column
    token: Column
    gone: int = 0

    def at(self, place: int) -> Kept:
        """One of them."""
        answered = Answered(
            self.session,
            self.sequence.item(place),
            "",
            self.digest.item(place),
            self.status.item(place),
            self.subject.item(place),
            self.count.item(place),
            self.token.item(place),
        )
        return answered, self.index

    def values(self, first: int) -> list[Any]:
        """The fields of `Answered` up to the last that is not at its default, of those from `first` on."""
        attempts = len(self.sequence) - first
        columns = (self.sequence, self.digest, self.status, self.subject, self.count, self.token)
        sequence, *rest = (column[first:] for column in columns)
        return [[self.session] * attempts, sequence, [""] * attempts, *rest]

    def find(self, sequence: int) -> int:
        """Its place, or -1."""
        if not self.sequence[self.gone] <= sequence <= self.sequence[-1]:
            return -1
        place = int(np.searchsorted(self.sequence, sequence))
        return place if self.sequence[place] == sequence and place >= self.gone else -1

    def among(self, sequences: Column) -> Mask:
        """(sequences,): which of them are here."""
        kept = self.sequence[self.gone :]
        if sequences.max() < kept[0] or sequences.min() > kept[-1]:
            return np.zeros(len(sequences), np.bool_)
        places = np.minimum(np.searchsorted(kept, sequences), len(kept) - 1)
        found: Mask = kept[places] == sequences
        return found


class Attempts:
    """What is remembered."""

    __slots__ = ("_count", "_order", "_runs", "_single", "latest")

    def __init__(self) -> None:
        """Nothing yet."""
        self._single: dict[int, Kept] = {}
        self._order: deque[int | Run] = deque()
        self._runs: deque[Run] = deque()
        self._count = 0
        self.latest = 0
        """The highest sequence that ever came."""

    def get(self, sequence: int) -> Kept | None:
        """The outcome of an attempt, or None."""
        if sequence > self.latest:
            return None
        found = self._single.get(sequence)
        if found is None:
            for run in self._runs:
                place = run.find(sequence)
                if place >= 0:
                    return run.at(place)
        return found

    def knows(self, sequences: Column) -> Mask:
        """(sequences,), at least one: of which an outcome is kept."""
        found = np.zeros(len(sequences), np.bool_)
        if self._single:
            found = np.fromiter(map(self._single.__contains__, sequences.tolist()), np.bool_)
        for run in self._runs:
            found |= run.among(sequences)
        return found

    def add(self, sequence: int, kept: Kept) -> None:
        """The latest."""
        self._single[sequence] = kept
        self._order.append(sequence)
        self._count += 1
        self.latest = max(self.latest, sequence)

    def add_run(self, run: Run) -> None:
        """The latest, as they lie."""
        self._order.append(run)
        self._runs.append(run)
        self._count += len(run.sequence)
        self.latest = max(self.latest, int(run.sequence[-1]))

    def forget(self, floor: int) -> None:
        """Let go of the oldest, up to the first whose sequence is above `floor`."""
        while self._order:
            first = self._order[0]
            if isinstance(first, Run):
                if first.sequence[first.gone] > floor:
                    return
                gone = int(np.searchsorted(first.sequence, floor, "right"))
                self._count -= gone - first.gone
                first.gone = gone
                if gone < len(first.sequence):
                    return
                self._runs.popleft()
            elif first > floor:
                return
            else:
                del self._single[first]
                self._count -= 1
            self._order.popleft()

    def __len__(self) -> int:
        return self._count

    def parts(self) -> list[list[Kept] | tuple[Run, int]]:
        """All of them, in order of arrival: what came one by one, and runs with the place of the first that is kept.

        What comes and goes after this call does not show.
        """
        found: list[list[Kept] | tuple[Run, int]] = []
        for each in self._order:
            if isinstance(each, Run):
                found.append((each, each.gone))
            elif found and isinstance(found[-1], list):
                found[-1].append(self._single[each])
            else:
                found.append([self._single[each]])
        return found


WINDOW = 4096
"""Sequences of a session, up to the highest, that are remembered; some older ones may be, as they lie."""
KEEP_MS = 600_000
"""How long an idle session, and the outcome of a free-form key, is kept, in log time."""
TOMBSTONE_MS = 86_400_000
GAP_MS_MIN = 1_000
"""A shorter time without a leader is not given back to sessions and keys: it is nothing beside KEEP_MS."""
SESSIONS_MAX = 16_384
KEYS_MAX = 262_144
"""Free-form keys, tombstones included. When they are used up new ones are refused: forgetting one could grant twice."""


@dataclass(slots=True)
class Session:
    """floor: sequences up to it are expired. outcomes: in order of arrival."""

    session: int
    principal: str
    used_ms: int
    floor: int = 0
    outcomes: Attempts = field(default_factory=Attempts)


class Sessions:
    """Sessions by id and keys by hash, each in order of last use. Outcomes are kept as (Answered, log index)."""

    def __init__(self) -> None:
        """Start with none."""
        self.sessions: OrderedDict[int, Session] = OrderedDict()
        self.keys: OrderedDict[str, tuple[Answered, int, int]] = OrderedDict()
        self.tombstones: OrderedDict[str, int] = OrderedDict()

    def open(self, session: int, principal: str, now_ms: int) -> None:
        """A new session."""
        self.sessions[session] = Session(session, principal, now_ms)

    def record(self, answered: Answered, index: int, now_ms: int) -> None:
        """Keep an outcome for its retries."""
        if answered.key:
            self.keys[answered.key] = (answered, index, now_ms)
        session = self.sessions.get(answered.session)
        if session is None:
            return
        session.outcomes.add(answered.sequence, (answered, index))
        self._used(session, now_ms)

    def record_run(self, run: Run, now_ms: int) -> None:
        """Keep the outcomes of many attempts of one session, as if they came one by one."""
        session = self.sessions[run.session]
        session.outcomes.add_run(run)
        self._used(session, now_ms)

    def _used(self, session: Session, now_ms: int) -> None:
        session.used_ms = now_ms
        self.sessions.move_to_end(session.session)
        # By sequence, however late they come: one that is under way must not be pushed out by those behind it.
        session.floor = max(session.floor, session.outcomes.latest - WINDOW)
        session.outcomes.forget(session.floor)

    def expire(self, before_ms: int) -> None:
        """Forget sessions idle since before_ms, and outcomes of keys as old, which leave a tombstone."""
        while self.sessions:
            ident, session = next(iter(self.sessions.items()))
            if session.used_ms >= before_ms:
                break
            del self.sessions[ident]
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

    def give_back(self, gap_ms: int, now_ms: int) -> None:
        """Nobody could use a session, or repeat an attempt, for so long: it does not count. O(sessions + keys)."""
        for session in self.sessions.values():
            session.used_ms = min(session.used_ms + gap_ms, now_ms)
        for key, (answered, index, at_ms) in self.keys.items():
            self.keys[key] = (answered, index, min(at_ms + gap_ms, now_ms))
        for key, at_ms in self.tombstones.items():
            self.tombstones[key] = min(at_ms + gap_ms, now_ms)

    def oldest_ms(self) -> int:
        """When the session or key that expires first was last used; 0: there is none.

        A tombstone counts as used TOMBSTONE_MS later than its key was, so that it is forgotten so much later.
        """
        times = []
        if self.sessions:
            times.append(next(iter(self.sessions.values())).used_ms)
        if self.keys:
            times.append(next(iter(self.keys.values()))[2])
        if self.tombstones:
            times.append(next(iter(self.tombstones.values())) + TOMBSTONE_MS)
        return min(times, default=0)

    def keys_count(self) -> int:
        """Free-form keys, tombstones included."""
        return len(self.keys) + len(self.tombstones)
