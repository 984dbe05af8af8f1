"""Check that a peer's records add up, since the rate of an incorrect allocator means nothing."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from tools.bench.peers.peer import PeerFailed
from tools.bench.support.job import Batched, nodes

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

Amounts = tuple[int, int]
"""Millicores and MiB of memory."""


@dataclass(frozen=True, slots=True)
class Accounts:
    """Free capacity by node, quota usage by agent, and (node, agent, cpu, memory) per allocation."""

    free: Mapping[int, Amounts]
    used: Mapping[int, Amounts]
    held: Iterable[tuple[int, int, int, int]]


class Audited(Batched, Protocol):
    """A peer that runs the job in batches and exposes its records."""

    async def accounts(self) -> Accounts:
        """Read the records. No batch may be in flight."""


async def audit(job: Audited, size: int, callers: int) -> None:
    """Check the records with allocations live, and again after their release. Raises PeerFailed."""
    held = await asyncio.gather(*(job.cycle(number, None) for number in range(callers)))
    compare(await job.accounts(), size * callers)
    await asyncio.gather(*(job.cycle(*each, last=True) for each in enumerate(held)))
    compare(await job.accounts(), 0)


def compare(accounts: Accounts, count: int) -> None:
    """Raise PeerFailed unless `count` allocations match the node and quota totals, without overcommitment."""
    on_node: defaultdict[int, Amounts] = defaultdict(lambda: (0, 0))
    of_agent: defaultdict[int, Amounts] = defaultdict(lambda: (0, 0))
    number = 0
    for node, agent, cpu, memory in accounts.held:
        number += 1
        for sums, key in ((on_node, node), (of_agent, agent)):
            sums[key] = sums[key][0] + cpu, sums[key][1] + memory
    if number != count:
        raise PeerFailed(f"{number} allocations are recorded, not {count}")
    for node, capacity in enumerate(nodes()):
        free, allocated = accounts.free[node], on_node[node]
        if min(free) < 0 or (free[0] + allocated[0], free[1] + allocated[1]) != capacity:
            raise PeerFailed(
                f"node {node} has {capacity}, of which {allocated} are held and {free} are free"
            )
    for agent in {*accounts.used, *of_agent}:
        if accounts.used.get(agent, (0, 0)) != of_agent[agent]:
            raise PeerFailed(
                f"agent {agent} holds {of_agent[agent]}, not {accounts.used.get(agent)}"
            )
