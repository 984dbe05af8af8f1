"""Keep the turns of waiting agents current; see `state.queue.agent_turns`."""

from collections.abc import Collection, Sequence

from raftalloc.core import work
from raftalloc.core.evolve import invalidation
from raftalloc.core.fairshare import agents, related
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.queue.agent_turns import ANY_WORK, AgentTurns, WaitingAgent
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State


def join(state: State, pending: PendingRequest) -> None:
    """Count a request for its agent, before it enters the queue."""
    if not agents.takes_turns(state):
        return
    waiting = state.queue.turns.waiting.get((pending.queued.agent_type, pending.queued.agent_id))
    selection = _selection(waiting) if waiting else 0
    rival = state.queue.turns.sole_agent(pending.queued.agent_type)
    rotated_all = agents.rotates_all(state)
    agent = _count_request(state, pending)
    if not waiting:
        agents.load_newcomer(state, agent)
        _update_rivals(state, rival, rotated_all=rotated_all)
    elif _selection(agent) != selection:
        agents.load_holdings(state, agent)
    if update_turn(state, agent) and waiting:
        invalidation.on_reordered(state)


def join_all(state: State, requests: Collection[PendingRequest]) -> None:
    """Do `join` for all requests, before the queue is built from them."""
    if not (requests and agents.takes_turns(state)):
        return
    turns = state.queue.turns
    for pending in work.counted(requests, 3):
        _count_request(state, pending)
    agents.load_all_holdings(state, turns.waiting)
    for agent in work.counted(turns.waiting.values(), 2):
        turns.set_turn(agent, agents.compute_turn(state, agent))


def restart(state: State) -> None:
    """Begin or stop taking turns. The caller must rebuild the buckets."""
    state.queue.turns = AgentTurns()
    for pending in work.counted(state.queue.requests.values(), 1):
        pending.agent = None
    join_all(state, state.queue.requests.values())


def _count_request(state: State, pending: PendingRequest) -> WaitingAgent:
    turns = state.queue.turns
    name = pending.queued.agent_type, pending.queued.agent_id
    agent = pending.agent = turns.waiting.get(name) or turns.add(name)
    _count_needs(state, agent, pending, +1)
    return agent


def _count_needs(state: State, agent: WaitingAgent, pending: PendingRequest, change: int) -> None:
    kinds = agents.requested_kinds(state, pending.queued)
    _count(agent.kinds, kinds, change)
    _count(agent.wants, related.wants_of(state, pending.queued, kinds), change)


def _count[Key](counts: dict[Key, int], keys: list[Key], change: int) -> None:
    for key in keys:
        counts[key] = counts.get(key, 0) + change
        if not counts[key]:
            del counts[key]


def _selection(agent: WaitingAgent) -> int:
    """Return a number that changes if one request changes which of its agent's allocations count."""
    return 0 if ANY_WORK in agent.wants else len(agent.wants)


def leave(state: State, pending: PendingRequest) -> None:
    """Stop counting a request that has left the queue."""
    agent = pending.agent
    if agent is None:
        return
    kind_count = len(agent.kinds)
    selection = _selection(agent)
    _count_needs(state, agent, pending, -1)
    if not agent.kinds:
        rotated_all = agents.rotates_all(state)
        state.queue.turns.remove(agent)
        rival = state.queue.turns.sole_agent(pending.queued.agent_type)
        _update_rivals(state, rival, rotated_all=rotated_all)
        return
    if has_new_selection := _selection(agent) != selection:
        agents.load_holdings(state, agent)
    if (has_new_selection or len(agent.kinds) < kind_count) and update_turn(state, agent):
        invalidation.on_reordered(state)


def _update_rivals(state: State, rival: WaitingAgent | None, *, rotated_all: bool) -> None:
    """Rank an agent that has begun or ceased to wait alone for its type, or all if that affects them."""
    affected: Collection[WaitingAgent] = [rival] if rival else []
    if agents.rotates_all(state) != rotated_all:
        affected = state.queue.turns.waiting.values()
    changed = [update_turn(state, agent) for agent in work.counted(affected, 3)]
    if any(changed):
        invalidation.on_reordered(state)


def charge(state: State, row: int, parts: Sequence[Part], sign: int) -> None:
    """Add (+1) or remove (-1) an allocation in its agent's holdings, if that agent waits."""
    cells = state.allocations.table.cells
    text = state.strings.text
    agent = state.queue.turns.waiting.get(
        (text(cells["agent_type"][row]), text(cells["agent"][row]))
    )
    if agent is None or not related.is_related(state, agent, row):
        return
    agents.add_amounts(agent, [(kind, sign * amount) for kind, amount, _ in parts])
    agent.served = max(agent.served, cells["token"][row])
    # Other changes reach the queue through the share of the agent's own quota.
    if update_turn(state, agent) and (cells["reservation_id"][row] or cells["replaces"][row]):
        invalidation.on_reordered(state)


def on_suppliers_redefined(state: State) -> None:
    """Find the holdings of the agents that name providers or GPU models, which may now match others."""
    selective = {
        name: agent
        for name, agent in work.counted(state.queue.turns.waiting.items(), 2)
        if any(want.is_selective for want in agent.wants)
    }
    if selective:
        agents.load_all_holdings(state, selective)
    for agent in work.counted(selective.values(), 3):
        update_turn(state, agent)


def on_capacity_changed(state: State) -> None:
    """Measure the holdings against the new size of the fleet."""
    turns = state.queue.turns
    totals = [agents.rounded_total(state, kind) for kind in range(len(state.kinds))]
    if totals != turns.totals:
        turns.totals = totals
        for agent in work.counted(turns.waiting.values(), 1):
            if agent.amounts:
                update_turn(state, agent)


def update_turn(state: State, agent: WaitingAgent) -> bool:
    """Rank an agent by its holdings and last service. Return whether its turn changed."""
    turn = agents.compute_turn(state, agent)
    if turn == agent.turn:
        return False
    for head in state.queue.set_turn(agent, turn):
        state.schedule_head_timers(head)
    return True
