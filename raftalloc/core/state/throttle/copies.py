"""Index the copies of a limit, so that neither reading nor changing the limit visits them all.

A change of the limit starts a new generation. A copy stays in the generation in which it was last stored,
and each read replays the later changes. That gives the same buckets as changing every copy at once, so
the index affects no decision and is not in a snapshot.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from raftalloc.core.model.throttling.throttle import LimitSpec
from raftalloc.core.state.throttle.compaction import compacted

Measure = tuple[str, int, str]
"""A bucket's dimension and period, and the name of a measure of its use."""


class Change(NamedTuple):
    """A new configuration of a copied limit, which has no rates if the limit was deleted."""

    at_ms: int
    spec: LimitSpec


class Generation:
    """Copies with the same configuration, as a table with a column for each measure of use."""

    def __init__(self) -> None:
        self.scopes: list[str] = []
        self.rows: dict[str, int] = {}
        self._columns: dict[Measure, array[int]] = {}

    def put(self, scope: str, use: Mapping[Measure, int]) -> None:
        if scope not in self.rows:
            self.rows[scope] = len(self.scopes)
            self.scopes.append(scope)
            for column in self._columns.values():
                column.append(0)
        for measure in use:
            if measure not in self._columns:
                self._columns[measure] = array("q", [0]) * len(self.scopes)
        row = self.rows[scope]
        for measure, column in self._columns.items():
            column[row] = use.get(measure, 0)

    def discard(self, scope: str) -> None:
        """Remove a copy by moving the last row into its place."""
        row = self.rows.get(scope)
        if row is None:
            return
        self.scopes[row] = self.scopes[-1]
        self.rows[self.scopes.pop()] = row
        del self.rows[scope]
        for column in self._columns.values():
            column[row] = column[-1]
            column.pop()

    def release_memory(self) -> None:
        rows = compacted(self.rows)
        if rows is not self.rows:
            self.rows = rows
            self._columns = {measure: column[:] for measure, column in self._columns.items()}

    def most_used(self) -> list[str]:
        """Return the copies that have the highest value of some measure."""
        columns = self._columns.values() if self.scopes else ()
        rows = (int(np.frombuffer(column, np.int64).argmax()) for column in columns)
        return [self.scopes[row] for row in dict.fromkeys(rows)]


class Copies:
    """The stored copies of one limit. `changes[n]` ends `generations[n]`, and the last generation is current."""

    def __init__(self) -> None:
        self.generations = [Generation()]
        self.changes: list[Change] = []

    def __len__(self) -> int:
        return sum(len(generation.scopes) for generation in self.generations)

    def __iter__(self) -> Iterator[str]:
        return (scope for generation in self.generations for scope in generation.scopes)

    def add_change(self, change: Change) -> None:
        self.changes.append(change)
        self.generations.append(Generation())

    def capture(self) -> Copies:
        """Return an index that answers only `missed_changes`, as of now."""
        captured = Copies()
        for generation, change in zip(self.generations, self.changes, strict=False):
            captured.generations[-1].rows = generation.rows.copy()
            captured.add_change(change)
        return captured

    def missed_changes(self, scope: str) -> list[Change]:
        """Return the changes since a copy was stored, oldest first."""
        for position, generation in enumerate(self.generations):
            if scope in generation.rows:
                return self.changes[position:]
        return []

    def put(self, scope: str, use: Mapping[Measure, int]) -> None:
        """Record a copy that has the current configuration."""
        if self.changes:
            self.discard(scope)
        self.generations[-1].put(scope, use)

    def discard(self, scope: str) -> None:
        for generation in self.generations:
            generation.discard(scope)
        while self.changes and not self.generations[0].scopes:
            del self.generations[0], self.changes[0]
