"""Assignment of resource kinds to matrix columns.

The nine base kinds always have columns. A subtype, such as `disk.nvme`, takes the next
column, up to `KINDS_MAX`, when a node, provider or quota first names it. A custom kind, such as
`browser`, does so when it is first offered, which also fixes whether nodes or providers supply it.
A derived kind, such as `gpu:a100` or `disk.*`, has a column for the quotas' sake, without any capacity.
At the limit, a new kind takes the column of an unused one (`state.unused_kinds`).
"""

from collections.abc import Iterable, Mapping, Sequence

from raftalloc.core.model.quantities import BASE_KINDS, PROVIDER, Vector, base_kind, kind_scope
from raftalloc.core.model.resources.gpu_models import MODEL_PREFIX, covers, is_model_kind
from raftalloc.core.model.resources.sum_kinds import (
    counts_against,
    has_kubernetes_name,
    is_sum_kind,
    sum_kind_of,
)

_COVERING_MAX = 1024


class Kinds:
    """A two-way mapping between kind names and columns.

    Attributes:
        scopes: The scope of each column.
        models: The GPU model that each model kind names, by column.
        sums: The columns that each sum kind adds up, by column.
        sum_of: The reverse of `sums`.
        derived: The columns of the model kinds and the sum kinds.
        from_kubernetes: The subtypes that are in no sum. Without the rule `complete_sums`, it is None and
            their names decide.
    """

    __slots__ = (
        "_columns",
        "_covering",
        "custom_on_providers",
        "derived",
        "from_kubernetes",
        "models",
        "names",
        "scopes",
        "sum_of",
        "sums",
    )

    def __init__(
        self, names: Sequence[str] = BASE_KINDS, custom_on_providers: Sequence[str] = ()
    ) -> None:
        self.custom_on_providers = list(custom_on_providers)
        self.names = list(names)
        self.from_kubernetes: list[str] | None = None
        self._index()

    def _index(self) -> None:
        self._columns = {name: column for column, name in enumerate(self.names)}
        self.scopes = tuple(map(self.scope, self.names))
        self.models = {
            column: name.removeprefix(MODEL_PREFIX)
            for column, name in enumerate(self.names)
            if is_model_kind(name)
        }
        self.sums = {
            column: [each for each, kind in enumerate(self.names) if self.sum_name(kind) == name]
            for column, name in enumerate(self.names)
            if is_sum_kind(name)
        }
        self.sum_of = {each: column for column, summed in self.sums.items() for each in summed}
        self.derived = (*self.models, *self.sums)
        self._covering: dict[tuple[str, ...], tuple[int, ...]] = {}

    def define(self, kind: str, *, provider: bool = False, replaces: str = "") -> int:
        """Assign the next column, or that of the kind it `replaces`, to a new kind and return it."""
        assert kind == replaces or kind not in self._columns, "kind is already defined"
        if replaces:
            self.names[self._columns[replaces]] = kind
            self.custom_on_providers = [
                each for each in self.custom_on_providers if each != replaces
            ]
            if self.from_kubernetes and replaces in self.from_kubernetes:
                self.from_kubernetes.remove(replaces)
        else:
            self.names.append(kind)
        if provider:
            self.custom_on_providers.append(kind)
        self._index()
        return self._columns[kind]

    def set_kubernetes_kinds(self, kinds: Iterable[str]) -> None:
        self.from_kubernetes = sorted(kinds)
        self._index()

    def sum_name(self, kind: str) -> str:
        """Return the sum that includes a kind, whether or not a quota names it, or "" for none."""
        known = self.from_kubernetes
        is_left_out = has_kubernetes_name(kind) if known is None else kind in known
        return "" if is_left_out else sum_kind_of(kind)

    def with_subtypes(self) -> dict[int, tuple[int, ...]]:
        """Return the columns in the sum of each kind that has a subtype, by that kind's column."""
        found: dict[int, tuple[int, ...]] = {}
        for column, kind in enumerate(self.names):
            base = self.column(base_kind(kind))
            if base not in (-1, column) and self.sum_name(kind):
                found[base] = (*found.get(base, (base,)), column)
        return found

    def counts_against(self, kind: str, limited: str) -> bool:
        """Return whether a requested kind may count against a limit on any sort of kind."""
        return (
            self.sum_name(kind) == limited
            if is_sum_kind(limited)
            else counts_against(kind, limited)
        )

    def summed_despite_name(self) -> list[str]:
        """Return the subtypes that are in a sum although they are named like Kubernetes kinds."""
        return [kind for kind in self.names if has_kubernetes_name(kind) and self.sum_name(kind)]

    def model_columns(self, *models: str) -> tuple[int, ...]:
        """Return the columns of the model kinds that cover any of these models of cards."""
        if models not in self._covering:
            if len(self._covering) >= _COVERING_MAX:
                self._covering.clear()
            self._covering[models] = tuple(
                column
                for column, name in self.models.items()
                if any(covers(name, model) for model in models)
            )
        return self._covering[models]

    def sum_amounts(self, parts: Iterable[tuple[int, int]]) -> dict[int, int]:
        """Return what `(column, amount)` pairs count against sum kinds, by column."""
        totals: dict[int, int] = {}
        for column, amount in parts:
            if amount and column in self.sum_of:
                totals[self.sum_of[column]] = totals.get(self.sum_of[column], 0) + amount
        return totals

    def with_sums(self, vector: Vector) -> Vector:
        """Append the amounts of sum kinds to a vector that has none."""
        if not self.sums:
            return vector
        return vector + self.vector(self.sum_amounts(self.columns(vector).items()))

    def supplied_columns(self) -> list[int]:
        """Return the columns other than derived kinds, which only repeat them."""
        return [column for column in range(len(self.names)) if column not in self.derived]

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
