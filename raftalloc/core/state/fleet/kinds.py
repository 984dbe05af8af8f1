"""Assignment of resource kinds to matrix columns.

The nine base kinds always have columns. A subtype, such as `disk.nvme`, permanently takes the next
column, up to `KINDS_MAX`, when a node, provider or quota first names it. A custom kind, such as
`browser`, does so when it is first offered, which also fixes whether nodes or providers supply it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftalloc.core.model.quantities import BASE_KINDS, PROVIDER, Vector, kind_scope


class Kinds:
    """A two-way mapping between kind names and columns. `scopes` has the scope of each column."""

    __slots__ = ("_columns", "custom_on_providers", "names", "scopes")

    def __init__(
        self, names: Sequence[str] = BASE_KINDS, custom_on_providers: Sequence[str] = ()
    ) -> None:
        self.custom_on_providers = list(custom_on_providers)
        self.names = list(names)
        self._columns = {name: column for column, name in enumerate(self.names)}
        self.scopes = tuple(map(self.scope, self.names))

    def define(self, kind: str, *, provider: bool = False) -> int:
        """Assign the next column to a new kind and return it."""
        assert kind not in self._columns, "kind is already defined"
        self._columns[kind] = len(self.names)
        self.names.append(kind)
        if provider:
            self.custom_on_providers.append(kind)
        self.scopes += (self.scope(kind),)
        return len(self.names) - 1

    def scope(self, kind: str) -> int:
        """Return `NODE` or `PROVIDER`."""
        return PROVIDER if kind in self.custom_on_providers else kind_scope(kind)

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
