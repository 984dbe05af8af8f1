"""Per-agent limits and the usage counted against them.

For each kind, the nearest quota at or above the agent type that sets a per-agent limit applies. It
counts all of the agent's usage in that subtree, under any agent type. A limit that its quota marks
as nested does not hide the next one above it: both apply.

Usage is derived from active allocations and open reservations. It is computed when the first
per-agent limit is set and tracked only while one exists.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from zlib import crc32

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quotas.quota_spec import NO_COUNT_LIMIT

_AGENT_CELLS = 4_096


def agent_cell(agent: str) -> int:
    """Return an agent's index in `AgentUsageTracker.versions`. Several agents may share one."""
    return crc32(agent.encode(errors="surrogatepass")) % _AGENT_CELLS


@dataclass(slots=True)
class AgentUsage:
    """One agent's allocation count and amounts (by kind column) under one quota."""

    allocations: int = 0
    amounts: dict[int, int] = field(default_factory=dict)


class AgentUsageTracker:
    """The per-agent limits of all quotas, and every agent's usage.

    Attributes:
        limits: The limits on amounts, by quota row and kind column.
        count_limits: The limits on the number of allocations, by quota row.
        nested: The quotas whose limits apply in addition to their ancestors'. `Quotas.set_spec`
            maintains it.
        by_agent: Usage by agent ID, then by (charged quota row, agent type). It is not summed into
            the ancestors.
        versions: By `agent_cell`, a positive number that grows when an agent's usage or any limit changes.
    """

    __slots__ = ("by_agent", "count_limits", "limits", "nested", "versions")

    def __init__(self) -> None:
        self.limits: dict[int, dict[int, int]] = {}
        self.count_limits: dict[int, int] = {}
        self.nested: dict[int, None] = {}
        self.by_agent: dict[str, dict[tuple[int, str], AgentUsage]] = {}
        self.versions: Column = np.ones(_AGENT_CELLS, np.int64)

    @property
    def active(self) -> bool:
        """Whether any quota sets a per-agent limit."""
        return bool(self.limits or self.count_limits)

    def set_limits(self, row: int, limits: Mapping[int, int], count: int) -> None:
        """Replace a quota's per-agent limits. If none existed before, the caller must rebuild usage."""
        self.versions += 1
        if limits:
            self.limits[row] = dict(limits)
        else:
            self.limits.pop(row, None)
        if count != NO_COUNT_LIMIT:
            self.count_limits[row] = count
        else:
            self.count_limits.pop(row, None)
        if not self.active:
            self.by_agent.clear()

    def change(
        self,
        agent: str,
        agent_type: str,
        row: int,
        amounts: Mapping[int, int],
        *,
        allocations: int = 0,
    ) -> None:
        """Add signed amounts to an agent's usage under a quota."""
        self.versions[agent_cell(agent)] += 1
        usages = self.by_agent.setdefault(agent, {})
        usage = usages.setdefault((row, agent_type), AgentUsage())
        usage.allocations += allocations
        for column, amount in amounts.items():
            usage.amounts[column] = usage.amounts.get(column, 0) + amount
            if not usage.amounts[column]:
                del usage.amounts[column]
        if not usage.allocations and not usage.amounts:
            del usages[row, agent_type]
            if not usages:
                del self.by_agent[agent]

    def for_agent(self, agent: str) -> dict[tuple[int, str], AgentUsage]:
        """Return an agent's usage by quota row and agent type.

        The row is usually the agent type's own. An allocation from a shared reservation is charged to
        the reservation's quota instead.
        """
        return self.by_agent.get(agent, {})

    def effective_limits(self, chain: list[int]) -> Iterator[tuple[int, int, int]]:
        """Yield (quota row, column, limit) for the limits that apply in a leaf-first chain."""
        overridden: dict[int, None] = {}  # The kinds for which a nearer quota's limit is final.
        for row in chain:
            for column, limit in self.limits.get(row, {}).items():
                if column not in overridden:
                    if row not in self.nested:
                        overridden[column] = None
                    yield row, column, limit

    def effective_count_limits(self, chain: list[int]) -> Iterator[tuple[int, int]]:
        """Yield (quota row, limit) for the limits on allocation count that apply."""
        for row in chain:
            if row in self.count_limits:
                yield row, self.count_limits[row]
                if row not in self.nested:
                    return
