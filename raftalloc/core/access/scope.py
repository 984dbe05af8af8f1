"""The part of the cluster that a caller may see."""

from collections.abc import KeysView, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, Final

from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Scope:
    """Quota subtrees and pools, by name. A scope holds no rows, so it applies to any state.

    Attributes:
        quotas: The roots of the visible subtrees. Work belongs to the tenant of its agent type.
        pools: Pools whose nodes are visible together with all work on them.
        parents: `(root, parent)` pairs. In the past, a listed root under any other parent was an
            earlier quota of the same name.
    """

    quotas: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    is_cluster_wide: bool = False
    parents: tuple[tuple[str, str], ...] = field(default=(), compare=False)

    @property
    def confined_to(self) -> tuple[str, ...]:
        """The subtrees that the caller's requests must be charged to; empty if any quota will do."""
        return () if self.pools else self.quotas

    def covers(self, state: State, agent_type: str) -> bool:
        """Return whether an agent type or quota lies in one of the subtrees."""
        return self.is_cluster_wide or any(
            name in self.quotas for name in state.tenant_names(agent_type)
        )

    def with_lineage(self, state: State) -> Scope:
        """Fill in `parents` from the current state."""
        own = state.quotas.lineage.own_parents
        return replace(
            self, parents=tuple((name, each) for name in self.quotas for each in own(name))
        )

    def find_root(self, path: Sequence[str]) -> str:
        """Return the highest root on a past path that starts at `root`, or an empty string."""
        for parent, name in pairwise(("", *path)):
            if name in self.quotas and (
                parent == DEFAULT
                or (name, parent) in self.parents
                or name not in dict(self.parents)
            ):
                return name
        return ""

    def as_of(self, state: State) -> Scope:
        """Drop the roots whose names belong to earlier quotas in a past state."""
        kept = (name for name in self.quotas if self.find_root(state.tenant_names(name)[::-1]))
        return replace(self, quotas=tuple(kept))

    @classmethod
    def unpack(cls, values: Sequence[Any]) -> Scope:
        """Rebuild a scope that was sent to a worker process as `astuple(scope)`."""
        quotas, pools, is_cluster_wide, parents = values
        return cls(tuple(quotas), tuple(pools), is_cluster_wide, tuple(map(tuple, parents)))

    def quota_names(self, state: State) -> KeysView[str]:
        """Return the name of every quota in the subtrees, including implicit ones."""
        quotas = state.quotas
        if self.is_cluster_wide:
            return dict.fromkeys(filter(None, quotas.names)).keys()
        rows = [row for name in self.quotas if (row := quotas.row(name)) >= 0]
        for row in rows:  # The list grows as children are found.
            rows.extend(quotas.child_rows.get(row, ()))
        return dict.fromkeys((*self.quotas, *(quotas.names[row] for row in rows))).keys()


CLUSTER_WIDE: Final = Scope(is_cluster_wide=True)
