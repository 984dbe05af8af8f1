"""Compute an agent's turn, which orders the requests whose quotas have equal shares.

The agent that holds least goes first: its holdings are the largest fraction of the fleet that it has of
any kind that it waits for. Among equals, the one whose last grant is oldest goes first.
Only the allocations that `related` selects count.

An agent that waits alone for its type has the first turn. Types with equal shares therefore keep the order
of arrival. Otherwise every newcomer would pass the old requests, and outdate their plans.

With the rule `newcomers_take_turns`, an agent that begins to wait passes only the agent that was served last, so a
stream of new IDs cannot starve earlier agents. While any type has several waiting agents, the last grant also
counts for a type's only waiting agent, which would otherwise win every tie.
"""

from collections.abc import Iterable, Mapping

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import related
from raftalloc.core.model.events import Queued
from raftalloc.core.state.queue.agent_turns import FIRST_TURN, AgentName, AgentTurn, WaitingAgent
from raftalloc.core.state.root import State

_WHOLE = 1 << 52
"""Holdings of the whole fleet."""
_TOTAL_BITS = 8


def takes_turns(state: State) -> bool:
    """Return whether the queue order makes agents take turns."""
    return state.rules.agent_turns and state.queue.uses_shares()


def rounded_total(state: State, kind: int) -> int:
    """Return the leading bits of a kind's capacity, so that a new node rarely changes every turn."""
    total = state.fleet.totals[kind]
    shift = max(total.bit_length() - _TOTAL_BITS, 0)
    return total >> shift << shift


def compute_turn(state: State, agent: WaitingAgent) -> AgentTurn:
    if state.queue.turns.has_rival(agent.name):
        return turn_in_type(state, agent)
    return (0, agent.served) if rotates_all(state) else FIRST_TURN


def rotates_all(state: State) -> bool:
    """Return whether the agents that wait alone for their types take turns too."""
    turns = state.queue.turns
    return len(turns.waiting) > len(turns.by_type) and state.rules.newcomers_take_turns


def newcomer_service(state: State) -> int:
    """Return the earliest last service that an agent can have if it begins to wait now."""
    return max(state.token - 1, 0) if state.rules.newcomers_take_turns else 0


def turn_in_type(state: State, agent: WaitingAgent) -> AgentTurn:
    """Return the turn that an agent has beside another of its type."""
    held = 0
    for kind, amount in agent.amounts.items():
        if kind in agent.kinds:
            # A kind with no capacity left in the fleet counts as fully used.
            held = max(held, amount * _WHOLE // max(rounded_total(state, kind), amount))
    return held, agent.served


def requested_kinds(state: State, queued: Queued) -> list[int]:
    """Return the known kind columns of a request's primary demand."""
    columns = (state.kinds.column(kind) for kind, _ in queued.mean_demand())
    return [column for column in columns if column >= 0]


def turn_of(state: State, queued: Queued, *, is_in_type: bool = False) -> AgentTurn:
    """Return the turn of a new or pending request's agent. `is_in_type` assumes a rival of its type."""
    turns = state.queue.turns
    name = queued.agent_type, queued.agent_id
    if agent := turns.waiting.get(name):
        return turn_in_type(state, agent) if is_in_type else agent.turn
    if not (is_in_type or turns.has_rival(name) or rotates_all(state)):
        return FIRST_TURN
    agent = WaitingAgent(name, 0, turns.remembered.get(name, 0))
    agent.kinds = dict.fromkeys(requested_kinds(state, queued), 1)
    agent.wants = dict.fromkeys(related.wants_of(state, queued, list(agent.kinds)), 1)
    load_newcomer(state, agent)
    return turn_in_type(state, agent) if is_in_type else compute_turn(state, agent)


def load_newcomer(state: State, agent: WaitingAgent) -> None:
    """Find the allocations and the last service of an agent that begins to wait."""
    agent.served = max(agent.served, newcomer_service(state))
    load_holdings(state, agent)


def load_holdings(state: State, agent: WaitingAgent) -> None:
    """Find the allocations that count for an agent."""
    agent.amounts.clear()
    type_number, id_number = map(state.strings.find, agent.name)
    if min(type_number, id_number) < 0:
        return  # The table stores interned strings, so no allocation has this agent.
    table = state.allocations.table
    work.spend(5 + table.high_water // 1_000)
    (rows,) = (table.columns["agent"][: table.high_water] == id_number).nonzero()
    # A free row has no ID.
    rows = rows[
        (table.columns["agent_type"][rows] == type_number) & (table.columns["id"][rows] > 0)
    ]
    _add_holdings(state, agent, state.charged_rows(rows))


def load_all_holdings(state: State, agents: Mapping[AgentName, WaitingAgent]) -> None:
    """Find the allocations of many agents that already wait, in one pass."""
    columns = state.allocations.table.columns
    rows = state.charged_rows(state.allocations.live_rows())
    work.spend(len(rows) // 10)
    keys = columns["agent_type"][rows].astype(np.int64) << 32 | columns["agent"][rows]
    order = keys.argsort(kind="stable")
    rows, keys = rows[order], keys[order]
    for agent in work.counted(agents.values(), 2):
        agent.amounts.clear()
        type_number, id_number = map(state.strings.find, agent.name)
        if min(type_number, id_number) >= 0:
            key = type_number << 32 | id_number
            _add_holdings(state, agent, rows[keys.searchsorted(key) : keys.searchsorted(key + 1)])


def _add_holdings(state: State, agent: WaitingAgent, rows: Column) -> None:
    if len(rows):
        rows = rows[related.select_related(state, agent, rows)]
    if not len(rows):
        return
    work.spend(20 + len(rows) // 20)
    columns = state.allocations.table.columns
    agent.served = max(agent.served, int(columns["token"][rows].max()))
    width = int(columns["kind_count"][rows].max())
    totals = np.zeros(len(state.kinds), np.int64)
    # The amounts beyond an allocation's last part are 0.
    np.add.at(totals, columns["kinds"][rows, :width], columns["amounts"][rows, :width])
    add_amounts(agent, enumerate(totals.tolist()))


def add_amounts(agent: WaitingAgent, changes: Iterable[tuple[int, int]]) -> None:
    """Add `(kind column, signed amount)` pairs to an agent's holdings."""
    for kind, change in changes:
        if amount := agent.amounts.get(kind, 0) + change:
            agent.amounts[kind] = amount
        else:
            agent.amounts.pop(kind, None)
