"""Assignment of resource kinds to matrix columns.

The nine base kinds always have columns. A subtype, such as `disk.nvme`, permanently takes the next
column, up to `KINDS_MAX`, when a node, provider or quota first names it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftalloc.core.model.quantities import BASE_KINDS, Vector


class Kinds:
    """A two-way mapping between kind names and columns."""

    __slots__ = ("_columns", "names")

    def __init__(self, names: Sequence[str] = BASE_KINDS) -> None:
        self.names = list(names)
        self._columns = {name: column for column, name in enumerate(self.names)}

    def define(self, kind: str) -> int:
        """Assign the next column to a new kind and return it."""
        assert kind not in self._columns, "kind is already defined"
        self._columns[kind] = len(self.names)
        self.names.append(kind)
        return len(self.names) - 1

    def column(self, kind: str) -> int:
        """Return a kind's column, or -1 if it is undefined."""
        return self._columns.get(kind, -1)

    def columns(self, vector: Vector) -> dict[int, int]:
        """Convert a vector to amounts by column. All of its kinds must be defined."""
        return {self._columns[kind]: amount for kind, amount in vector}

    def vector(self, amounts: Mapping[int, int] | Sequence[int]) -> Vector:
        """Convert amounts by column to a sorted vector, dropping zeros."""
        items = amounts.items() if isinstance(amounts, Mapping) else enumerate(amounts)
        return tuple(
            sorted((self.names[column], int(amount)) for column, amount in items if amount)
        )

    def __len__(self) -> int:
        return len(self.names)
