"""Attribute costs using the quota hierarchy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftalloc.core.state.quotas import DEFAULT, QUOTA_DEPTH_MAX, ROOT

SPLIT_CHILDREN_MAX: Final = 1_000
"""Maximum children that share an unused reservation's cost. Above this, the parent pays."""


class Payers:
    """The parent of each quota. Team lookups are cached until the tree changes."""

    def __init__(self, level: int) -> None:
        """Treat the quotas at depth `level` as teams; the root is 0."""
        self.level = level
        self.parents: dict[str, str] = {ROOT: "", DEFAULT: ROOT}
        self._teams: dict[str, str] = {}

    def set_parent(self, name: str, parent: str) -> None:
        """Add or reparent a quota."""
        if self.parents.get(name) != parent and name != ROOT:
            self.parents[name] = parent
            self._teams.clear()

    def remove(self, name: str) -> None:
        """Remove a quota. Its agent type is then charged under `default`."""
        self.parents.pop(name, None)
        self._teams.clear()

    def team(self, agent_type: str) -> str:
        """Return the ancestor at depth `level`, or the agent type itself if it is shallower."""
        team = self._teams.get(agent_type)
        if team is None:
            path = [agent_type, *self._ancestors(agent_type)]
            team = path[max(0, len(path) - 1 - self.level)]
            self._teams[agent_type] = team
        return team

    def split(self, name: str, amount: int) -> Iterator[tuple[str, int]]:
        """Split an amount evenly among a quota's children; the first get the remainder.

        As in Slurm, an unused reservation is charged to those entitled to use it. A leaf quota pays
        the whole amount.
        """
        children = sorted(child for child, parent in self.parents.items() if parent == name)
        if not children or len(children) > SPLIT_CHILDREN_MAX:
            yield name, amount
            return
        share, remainder = divmod(amount, len(children))
        for position, child in enumerate(children):
            yield child, share + (position < remainder)

    def _ancestors(self, name: str) -> Iterator[str]:
        for _ in range(QUOTA_DEPTH_MAX):
            name = self.parents.get(name, DEFAULT if name != ROOT else "")
            if not name:
                return
            yield name
