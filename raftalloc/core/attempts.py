"""Outcomes of one session's attempts by their sequence, in order of arrival: one by one, or runs of them as columns."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columns import Column
from raftalloc.core.events import Answered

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
