"""The quota tree as far as it says who pays: parents by name."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftalloc.core.state.quotas import DEFAULT, QUOTA_DEPTH_MAX, ROOT

SHARERS_MAX: Final = 1_000
"""Nodes below one that share what it booked and did not use; where there are more it pays by itself."""


class Payers:
    """Who stands below whom. `team` is cached until the tree changes."""

    def __init__(self, level: int) -> None:
        """level: of the nodes that are called teams; 0 is root, 1 what stands directly below it."""
        self.level = level
        self.parents: dict[str, str] = {ROOT: "", DEFAULT: ROOT}
        self._teams: dict[str, str] = {}

    def set(self, name: str, parent: str) -> None:
        """A node stands below another from now on."""
        if self.parents.get(name) != parent and name != ROOT:
            self.parents[name] = parent
            self._teams.clear()

    def remove(self, name: str) -> None:
        """A node is gone; who is called so is charged under `default`."""
        self.parents.pop(name, None)
        self._teams.clear()

    def team(self, agent_type: str) -> str:
        """The node at `level` above an agent type; the agent type itself where it stands higher."""
        found = self._teams.get(agent_type)
        if found is None:
            path = [agent_type, *self._above(agent_type)]
            found = path[max(0, len(path) - 1 - self.level)]
            self._teams[agent_type] = found
        return found

    def split(self, name: str, amount: int) -> Iterator[tuple[str, int]]:
        """An amount in equal shares over the nodes directly below one, the first a unit more where it must be.

        Who may use what was booked, and does not, pays for it (Slurm, reservations). A node with nothing below it pays
        alone.
        """
        below = sorted(child for child, parent in self.parents.items() if parent == name)
        if not below or len(below) > SHARERS_MAX:
            yield name, amount
            return
        share, rest = divmod(amount, len(below))
        for place, child in enumerate(below):
            yield child, share + (place < rest)

    def _above(self, name: str) -> Iterator[str]:
        for _ in range(QUOTA_DEPTH_MAX):
            name = self.parents.get(name, DEFAULT if name != ROOT else "")
            if not name:
                return
            yield name
