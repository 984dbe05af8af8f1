"""What each agent holds under which quota, and how much it may: limits per agent.

The nearest node above an agent type that sets a limit for a kind decides, and counts all that the agent holds at and
below that node, under whatever type. Kept only while some node limits agents; derived from what is live and held, and
counted up once when the first such limit is set.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from raftalloc.core.model.quota_spec import NO_COUNT


@dataclass(slots=True)
class Holding:
    """What one agent holds under one quota row: allocations, and canonical units by column."""

    allocations: int = 0
    amounts: dict[int, int] = field(default_factory=dict)


class Holders:
    """Limits per agent by row of the tree, and holdings by agent and row."""

    __slots__ = ("by_agent", "counts", "limits")

    def __init__(self) -> None:
        """Start without limits."""
        self.limits: dict[int, dict[int, int]] = {}
        self.counts: dict[int, int] = {}
        self.by_agent: dict[str, dict[int, Holding]] = {}

    @property
    def active(self) -> bool:
        """Whether any node limits agents."""
        return bool(self.limits or self.counts)

    def rule(self, row: int, limits: Mapping[int, int], count: int) -> None:
        """Replace the limits per agent of a node. The caller counts holdings up where these are the first."""
        if limits:
            self.limits[row] = dict(limits)
        else:
            self.limits.pop(row, None)
        if count != NO_COUNT:
            self.counts[row] = count
        else:
            self.counts.pop(row, None)
        if not self.active:
            self.by_agent.clear()

    def change(
        self, agent: str, row: int, amounts: Mapping[int, int], *, allocations: int = 0
    ) -> None:
        """An agent holds more, or less, under a row."""
        rows = self.by_agent.setdefault(agent, {})
        holding = rows.setdefault(row, Holding())
        holding.allocations += allocations
        for column, amount in amounts.items():
            holding.amounts[column] = holding.amounts.get(column, 0) + amount
            if not holding.amounts[column]:
                del holding.amounts[column]
        if not holding.allocations and not holding.amounts:
            del rows[row]
            if not rows:
                del self.by_agent[agent]

    def of(self, agent: str) -> dict[int, Holding]:
        """What an agent holds, by row."""
        return self.by_agent.get(agent, {})

    def deciding(self, chain: list[int]) -> Iterator[tuple[int, int, int]]:
        """(row, column, limit) of each kind that is limited for agents under the first node of a chain."""
        seen: dict[int, None] = {}
        for row in chain:
            for column, limit in self.limits.get(row, {}).items():
                if column not in seen:
                    seen[column] = None
                    yield row, column, limit

    def deciding_count(self, chain: list[int]) -> tuple[int, int] | None:
        """(row, limit) of the number of allocations of each agent; None: any number."""
        for row in chain:
            if row in self.counts:
                return row, self.counts[row]
        return None
