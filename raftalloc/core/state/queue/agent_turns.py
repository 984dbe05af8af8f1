"""The agents that have pending requests, and the order in which they take turns.

An agent's *turn* is `(holdings, last service)`, and the lowest goes first. `fairshare.agents` computes
it. Agents do not get queue buckets of their own, since every scheduling pass pays for each bucket.
Instead, a bucket that several agents share keeps one line per agent, and its head is the first request
of the agent with the lowest turn.

Only the last services are stored. The rest is derived from the requests and allocations.
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import islice
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import Constraint

AgentName = tuple[str, str]
"""`(agent type, agent ID)`."""
AgentTurn = tuple[int, int]
HOLDINGS, LAST_SERVICE = 0, 1
"""The indexes of the parts of a turn."""
FIRST_TURN: AgentTurn = (0, 0)
"""The turn of an agent that holds nothing and has not been served."""
REMEMBERED_MAX = 1_024
"""Agents without pending requests whose last service is kept. The others count as new."""
_NUMBERS_MIN = 64
_Entry = tuple[int, int, int, int]
"""`(*turn, first request ID, agent number)`."""


class Want(NamedTuple):
    """A kind that an agent waits for, and the providers or GPU models that it accepts."""

    kind: int
    names: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()

    @property
    def is_selective(self) -> bool:
        return bool(self.names or self.constraints)


ANY_WORK = Want(-1)
"""The want of a request for which all of its agent's allocations count."""


@dataclass(slots=True, eq=False)
class WaitingAgent:
    """An agent with pending requests.

    Attributes:
        number: Its column in `AgentTurns.table`. It is never 0, and differs between replicas.
        served: The highest fencing token that it is known to have held, and at least `newcomer_service`.
        kinds: The number of its pending requests for each kind column.
        wants: The same for each want. They select the allocations that count; see `fairshare.related`.
        amounts: The sum of those allocations, by kind column.
        slots: The buckets in which it has a line.
    """

    name: AgentName
    number: int
    served: int
    turn: AgentTurn = FIRST_TURN
    kinds: dict[int, int] = field(default_factory=dict)
    wants: dict[Want, int] = field(default_factory=dict)
    amounts: dict[int, int] = field(default_factory=dict)
    slots: dict[int, None] = field(default_factory=dict)


class AgentTurns:
    """The waiting agents. It stays empty unless the queue order makes agents take turns.

    Attributes:
        remembered: The last service of the agents that stopped waiting most recently, so that one that
            submits a request at a time cannot always go first. It is emptied with the queue.
        by_type: The waiting agents by agent type and ID.
        table: The turns, of shape (2, agent numbers). Number 0 always has `FIRST_TURN`.
        totals: The fleet capacity for which the turns were last checked.
    """

    def __init__(self) -> None:
        self.waiting: dict[AgentName, WaitingAgent] = {}
        self.remembered: OrderedDict[AgentName, int] = OrderedDict()
        self.by_type: dict[str, dict[str, WaitingAgent]] = {}
        self.table: Column = np.zeros((2, _NUMBERS_MIN), np.int64)
        self.totals: list[int] = []
        self._free: list[int] = []

    def add(self, name: AgentName) -> WaitingAgent:
        number = self._free.pop() if self._free else len(self.waiting) + 1
        if number == self.table.shape[1]:
            self.table = np.hstack([self.table, np.zeros_like(self.table)])
        agent = self.waiting[name] = WaitingAgent(name, number, self.remembered.pop(name, 0))
        self.by_type.setdefault(name[0], {})[name[1]] = agent
        return agent

    def remove(self, agent: WaitingAgent) -> None:
        del self.waiting[agent.name]
        agent_type, agent_id = agent.name
        del self.by_type[agent_type][agent_id]
        if not self.by_type[agent_type]:
            del self.by_type[agent_type]
        self.set_turn(agent, FIRST_TURN)
        self._free.append(agent.number)
        if not self.waiting:
            self.remembered.clear()
            self._free.clear()
            self.table = np.zeros((2, _NUMBERS_MIN), np.int64)
        elif agent.served:
            self.remembered[agent.name] = agent.served
            if len(self.remembered) > REMEMBERED_MAX:
                self.remembered.popitem(last=False)

    def has_rival(self, name: AgentName) -> bool:
        """Return whether another agent of the same type waits."""
        agents = self.by_type.get(name[0], ())
        return len(agents) > (name[1] in agents)

    def sole_agent(self, agent_type: str) -> WaitingAgent | None:
        """Return the waiting agent of a type that has exactly one."""
        agents = self.by_type.get(agent_type, {})
        return next(iter(agents.values())) if len(agents) == 1 else None

    def set_turn(self, agent: WaitingAgent, turn: AgentTurn) -> None:
        agent.turn = turn
        self.table[0, agent.number], self.table[1, agent.number] = turn

    def services(self) -> list[tuple[str, str, int]]:
        """Return `(agent type, agent ID, last service)` for a snapshot, in the same order on every replica."""
        served = [(*name, each.served) for name, each in self.waiting.items() if each.served]
        return sorted(served) + [(*name, token) for name, token in self.remembered.items()]


class AgentLines:
    """The requests of one bucket, by agent number and then in arrival order."""

    def __init__(self) -> None:
        self.by_agent: dict[int, OrderedDict[int, None]] = {}
        # An entry in the heap is stale unless it is also in `_entries`.
        self._heap: list[_Entry] = []
        self._entries: dict[int, _Entry] = {}

    def add(self, agent: WaitingAgent, request_id: int) -> None:
        if agent.number in self.by_agent:
            self.by_agent[agent.number][request_id] = None
        else:
            self.by_agent[agent.number] = OrderedDict({request_id: None})
            self.update(agent)

    def remove(self, agent: WaitingAgent, request_id: int) -> None:
        line = self.by_agent[agent.number]
        del line[request_id]
        if line:
            self.update(agent)
        else:
            del self.by_agent[agent.number]
            del self._entries[agent.number]
            self._compact()

    def update(self, agent: WaitingAgent) -> None:
        """Rank an agent's line by its current turn and first request."""
        entry = (*agent.turn, next(iter(self.by_agent[agent.number])), agent.number)
        self._entries[agent.number] = entry
        heappush(self._heap, entry)
        self._compact()

    def _compact(self) -> None:
        if len(self._heap) > 2 * len(self._entries) + 8:
            work.spend(len(self._entries) // 10)
            self._heap = list(self._entries.values())
            heapify(self._heap)

    def first(self) -> int:
        """Return the ID of the request whose turn it is."""
        while not self._is_current(self._heap[0]):
            work.spend(1)
            heappop(self._heap)
        return self._heap[0][2]

    def in_order(self) -> Iterator[int]:
        """Yield the request IDs by turn and arrival, in O(log n) each. Nothing may change meanwhile."""
        heap = self._heap
        # Each item is a node of the heap with its index, or else the rest of a line with index -1.
        frontier: list[tuple[_Entry, int, Iterator[int] | None]] = [(heap[0], 0, None)]
        while frontier:
            entry, index, rest = heappop(frontier)
            held, served, request_id, number = entry
            if rest is None:
                for child in range(2 * index + 1, min(2 * index + 3, len(heap))):
                    heappush(frontier, (heap[child], child, None))
                if not self._is_current(entry):
                    work.spend(1)
                    continue
                rest = islice(self.by_agent[number], 1, None)
            yield request_id
            if next_id := next(rest, 0):
                heappush(frontier, ((held, served, next_id, number), -1, rest))

    def _is_current(self, entry: _Entry) -> bool:
        return self._entries.get(entry[3]) is entry
