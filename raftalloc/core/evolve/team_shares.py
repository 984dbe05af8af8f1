"""Count what each team receives of a limit, under the rule `team_limiter_shares`.

Older rules keep no team trees, and neither do allocations' own rates. Their holders all queue as one team.
"""

from typing import Final

from raftalloc.core import work
from raftalloc.core.model.throttling.throttle import add_costs
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.state.throttle.teams import Counts, Team, TeamTree
from raftalloc.core.throttle.callers import ALLOCATION_RANK
from raftalloc.core.throttle.fair_queue import ROUND_MS
from raftalloc.core.throttle.team_order import service_ns, team_path

LAG_NS_MAX: Final = ROUND_MS * 1_000_000
"""The service that a team can make up for. Busy holders collect the tokens of one round in any order."""
SLOT_LAG_MS_MAX: Final = 60_000
"""The slot time by which a team can be ahead, or behind while it is busy. It only breaks ties."""


def start_team_shares(state: State) -> None:
    """Enter the holders that predate the rule."""
    for provider in state.throttle.providers.values():
        for record in work.counted(provider.holders.values(), 20):
            update_teams(state, provider, None, record, is_request=False)


def set_weight(state: State, row: int, weight: int) -> None:
    """Set a quota's weight, also in the trees. At a low weight, its next token request may be far off."""
    if weight == state.quotas.weights[row]:
        return
    state.quotas.weights[row] = weight
    path = team_path(state, state.quotas.names[row])
    for provider in state.throttle.providers.values():
        for tree in work.counted(provider.trees.values(), 2):
            tree.reweigh(path)


def update_teams(
    state: State,
    provider: Provider,
    old: RateDrawn | None,
    new: RateDrawn | None,
    *,
    is_request: bool,
) -> None:
    """Replace a holder's record in the trees. Only a token request's grant and use are charged."""
    if not state.rules.team_limiter_shares:
        return
    kept: tuple[str, ...] = ()
    if new and new.rank != ALLOCATION_RANK:
        if old and (old.agent_type, old.rank) == (new.agent_type, new.rank):
            kept = new.scopes
        for scope in new.scopes:
            replaced = old if old and kept and scope in old.scopes else None
            _enter(state, provider, scope, replaced, new, is_request=is_request)
    if old and old.rank != ALLOCATION_RANK:
        for scope in old.scopes:
            if scope not in kept:
                _leave(provider, scope, old, state.now_ms)


def _enter(
    state: State,
    provider: Provider,
    scope: str,
    old: RateDrawn | None,
    new: RateDrawn,
    *,
    is_request: bool,
) -> None:
    key = scope, new.rank
    tree = provider.trees[key] = provider.trees.get(key) or TeamTree(scope)
    team = tree.place(team_path(state, new.agent_type), new.clock or provider.clock, state.now_ms)
    team.clock = max(team.clock, new.clock)
    change = tree.index(team, old, new)
    is_grant = is_request and bool(new.granted)
    before = old.held if old else ()
    after = add_costs(new.held, new.charged)
    service = 0
    if is_request and after != before:
        limit = provider.limits[scope]
        service = service_ns(limit, after) - service_ns(limit, before)
    for node, parent in team.lineage():
        parent.dequeue(node)
        _charge_service(node, parent, service, is_grant=is_grant)
        _charge_slots(node, parent, change, state.now_ms, is_grant=is_grant)
        parent.enqueue(node, change)


def _leave(provider: Provider, scope: str, record: RateDrawn, now_ms: int) -> None:
    tree = provider.trees[scope, record.rank]
    team = tree.teams[record.agent_type]
    change = tree.index(team, record, None)
    for node, parent in team.lineage():
        parent.dequeue(node)
        _charge_slots(node, parent, change, now_ms, is_grant=False)
        parent.enqueue(node, change)
        if not node.holders:
            _forget(node, parent)
    if not team.holders:
        del tree.teams[team.name]
    if not tree.teams:
        del provider.trees[scope, record.rank]


def _charge_service(node: Team, parent: Team, service: int, *, is_grant: bool) -> None:
    """Advance a tag, or take back the service of tokens that went unused."""
    if is_grant:
        node.tag = max(node.tag, parent.clock - node.weighted(LAG_NS_MAX))
        parent.clock = max(parent.clock, node.tag)
    step = node.weighted(service)
    node.tag += step
    if step < 0 and node.tag < parent.clock:
        # The clock goes back too, or the next grant would mistake the refund for idleness.
        parent.clock = max(node.tag, parent.clock + step)


def _charge_slots(node: Team, parent: Team, change: Counts, now_ms: int, *, is_grant: bool) -> None:
    """Count the time for which slots were held, before their number changes."""
    is_idle = not (node.waiters or node.slots)
    if change.slots or is_grant or is_idle:
        lag = node.weighted(SLOT_LAG_MS_MAX)
        lowest = parent.slot_clock - (0 if is_idle else lag)
        node.slot_tag = min(max(node.slot_tag_at(now_ms), lowest), parent.slot_clock + lag)
        node.counted_ms = now_ms
    if is_grant:
        parent.slot_clock = max(parent.slot_clock, node.slot_tag)


def _forget(node: Team, parent: Team) -> None:
    """Move the clocks on by a departed team's lead, so that a stream of newcomers starves no one."""
    weight = max(parent.waiting_weight, node.weight)
    parent.clock += max(0, node.tag - parent.clock) * node.weight // weight
    parent.slot_clock += max(0, node.slot_tag - parent.slot_clock) * node.weight // weight
