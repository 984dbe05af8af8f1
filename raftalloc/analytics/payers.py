"""Attribute costs using the quota hierarchy."""

from collections.abc import Iterator, Sequence
from typing import Final

from raftalloc.core.state.quotas.tree import DEFAULT, QUOTA_DEPTH_MAX, ROOT

SPLIT_CHILDREN_MAX: Final = 1_000
"""Maximum children that share an unused reservation's cost. Above this, the parent pays."""


class Payers:
    """The parent of each quota. Lookups are cached until the tree changes."""

    def __init__(self) -> None:
        self.parents: dict[str, str] = {ROOT: "", DEFAULT: ROOT}
        self._paths: dict[str, tuple[str, ...]] = {}
        self._heirs: dict[str, tuple[str, ...]] = {}

    def set_parent(self, name: str, parent: str) -> None:
        """Add or reparent a quota."""
        if self.parents.get(name) != parent and name != ROOT:
            self.parents[name] = parent
            self._forget()

    def remove(self, name: str) -> None:
        """Remove a quota. Its agent type is then charged under `default`."""
        self.parents.pop(name, None)
        self._forget()

    def path(self, agent_type: str) -> tuple[str, ...]:
        """Return an agent type and its ancestors, root first."""
        path = self._paths.get(agent_type)
        if path is None:
            path = (agent_type, *self._ancestors(agent_type))[::-1]
            if agent_type in self.parents:
                self._paths[agent_type] = path
        return path

    def heirs(self, name: str) -> tuple[str, ...]:
        """Return the children that share the cost of a quota's unused reservation.

        As in Slurm, it is charged to those entitled to use it. Without heirs, the quota pays.
        """
        if name not in self._heirs:
            children = sorted(child for child, parent in self.parents.items() if parent == name)
            self._heirs[name] = tuple(children) if len(children) <= SPLIT_CHILDREN_MAX else ()
        return self._heirs[name]

    def _forget(self) -> None:
        self._paths.clear()
        self._heirs.clear()

    def _ancestors(self, name: str) -> Iterator[str]:
        for _ in range(QUOTA_DEPTH_MAX):
            name = self.parents.get(name, DEFAULT if name != ROOT else "")
            if not name:
                return
            yield name


def split_evenly(owner: str, heirs: Sequence[str], amount: int) -> Iterator[tuple[str, int]]:
    """Split an amount among the heirs, of which the first get the remainder, or charge the owner."""
    payers = heirs or (owner,)
    share, remainder = divmod(amount, len(payers))
    for position, payer in enumerate(payers):
        yield payer, share + (position < remainder)
