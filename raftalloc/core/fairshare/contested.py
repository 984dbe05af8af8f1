"""Select the holdings that count towards a quota's share: those that it takes from other quotas.

Four things do not count:

- a kind that no quota outside the subtree holds or requests, unless the subtree is the only active one;
- what its open reservations have not granted, which would otherwise rank their own draws last;
- what is in use in the pools that are dedicated to that subtree alone; and
- usage within the nominal quota. A pool's usage is part of that, as it is for borrowing and reclaim.

The first makes a share depend on other quotas. `refresh` notices when that changes any share.

Call this module through `counting`, since older rules count differently.
"""

from copy import copy
from dataclasses import replace
from operator import add

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import rules5
from raftalloc.core.fairshare.hierarchy import historical_usage, is_group, ranking_path, top_rows
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.state.quotas.shares import DedicatedPools, ShareCache, SoleUsers
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.quotas.usage_history import Amounts
from raftalloc.core.state.root import State

DEPENDS_ON_OTHERS = True
"""Whether the usage of one quota can change the share of an unrelated one."""


def counted_usage(state: State, row: int, usage: Amounts, unit: int) -> Amounts:
    """Return the part of a subtree's usage that counts. `unit` is the scale of holding one unit for ever.

    With `~row`, the usage is that charged directly to a group, which has no pool or nominal of its own.
    """
    by_kind = sole_users(state)
    # Most kinds have no sole user.
    kinds = (kind for kind in usage if by_kind.get(kind) == () or counts_kind(state, row, kind))
    counted = {kind: usage[kind] for kind in kinds}
    if not has_exemptions(state):
        return counted
    exempt = exempt_usage(state, row)
    left = {kind: amount - unit * exempt.item(kind) for kind, amount in counted.items()}
    return {kind: amount for kind, amount in left.items() if amount > 0}


def has_exemptions(state: State) -> bool:
    return bool(state.pools.by_tenant or state.quotas.lending.active or state.reservations.by_id)


def exempt_usage(state: State, row: int) -> Column:
    """Return the usage that does not count even if others want it, by kind column."""
    find = _unborrowed_usage if state.rules.idle_reservations_exempt else rules5.exempt_usage
    exempt = find(state, row)
    if row >= 0 and state.pools.by_tenant:
        exempt = np.maximum(pool_usage(state, row), exempt)
    return exempt


def _unborrowed_usage(state: State, row: int) -> Column:
    """Return what open reservations have not granted, plus the usage that borrows nothing, by kind column."""
    quotas = state.quotas
    exempt: Column = quotas.held[max(row, ~row)]
    if row < 0:
        exempt = exempt - quotas.held[list(quotas.child_rows.get(~row, ()))].sum(axis=0)
    elif quotas.lending.active:
        nominal, load = quotas.lending.quota[row], quotas.lending.load[row]
        private_usage = quotas.used[row] + quotas.held[row] - load
        exempt = exempt + nominal + private_usage
        if not nominal[GPU_COLUMN]:  # The nominal of a model covers only cards of that model.
            exempt[GPU_COLUMN] += np.minimum(nominal, load)[list(state.kinds.models)].sum()
    return exempt[: len(state.kinds)]


# Kinds


def counts_kind(state: State, row: int, kind: int) -> bool:
    """Return whether another quota holds or requests a kind. Tracked past usage counts as held.

    If a quota is the only active one, its share affects no order and includes all its holdings.
    """
    by_kind = sole_users(state)
    if row not in by_kind.get(kind, (row,)) or all(row in users for users in by_kind.values()):
        return True
    if not state.quotas.history.enabled:
        return False
    everyone, unit = historical_usage(state, state.quotas.row(ROOT))
    own, _ = historical_usage(state, max(row, ~row))
    return row in top_rows(state) or everyone.get(kind, 0) - own.get(kind, 0) >= unit


def sole_users(state: State) -> SoleUsers:
    if state.caches.shares.is_contest_stale:
        refresh(state)
    return state.caches.shares.sole_users


def refresh(state: State) -> None:
    """Find the sole users again, and drop the cached shares if they differ."""
    cache = state.caches.shares
    found = _find_sole_users(state)
    history = _uncontested_history(state, found)
    if history != cache.uncontested_history or changes_shares(state, cache.sole_users, found):
        cache.clear_shares()
        cache.has_contest_changed = True
    cache.sole_users = found
    cache.uncontested_history = history
    cache.is_contest_stale = False


def _uncontested_history(state: State, by_kind: SoleUsers) -> Amounts:
    """Return the cluster's past usage of the kinds for which `counts_kind` reads it."""
    if not state.quotas.history.enabled:
        return {}
    everyone, _ = historical_usage(state, state.quotas.row(ROOT))
    return {kind: amount for kind, amount in everyone.items() if by_kind.get(kind) != ()}


def changes_shares(state: State, before: SoleUsers, after: SoleUsers) -> bool:
    """Return whether a change of sole users may change which holdings count."""
    if before == after:
        return False
    if state.quotas.history.enabled or _alone(before) != _alone(after):
        return True
    return _with_several_users(state, before) != _with_several_users(state, after)


def _alone(by_kind: SoleUsers) -> list[int]:
    """Return the positions outside of which nothing is held or requested."""
    first = next(iter(by_kind.values()), ())
    return [each for each in first if all(each in users for users in by_kind.values())]


def _with_several_users(state: State, by_kind: SoleUsers) -> SoleUsers:
    """Drop the kinds that only one agent type uses. Like unused kinds, they affect no share."""
    groups = state.quotas.child_rows
    return {kind: users for kind, users in by_kind.items() if not users or users[0] in groups}


def _find_sole_users(state: State) -> SoleUsers:
    quotas = state.quotas
    root = quotas.row(ROOT)
    requested = state.queue.buckets.requested
    totals = map(add, quotas.used[root].tolist(), quotas.held[root].tolist())
    rivals = state.caches.shares.rivals
    found: SoleUsers = {}
    for kind, (name, total) in enumerate(zip(state.kinds.names, totals, strict=False)):
        if agent_types := requested.get(name):
            pair = rivals.get(name)
            has_rivals = pair is not None and pair[0] in agent_types and pair[1] in agent_types
            found[kind] = () if has_rivals else _sole_requesters(state, kind, total)
        elif total and kind not in state.kinds.derived:
            found[kind] = _sole_holders(state, kind, total)
    return found


def _sole_requesters(state: State, kind: int, total: int) -> tuple[int, ...]:
    """Return the positions that have all holdings of a kind, and all requests for it."""
    name = state.kinds.names[kind]
    agent_types = list(state.queue.buckets.requested[name])
    known = state.caches.shares.requester_positions
    if name not in known or known[name][0] != agent_types:
        if not (common := _common_positions(state, name, agent_types)):
            return ()
        known[name] = agent_types, common
    return _holding_all(state, known[name][1], kind, total)


def _common_positions(state: State, name: str, agent_types: list[str]) -> tuple[int, ...]:
    """Return the positions of all the agent types that request a kind, or record two rivals for it."""
    first, *others = agent_types
    common = _positions(state, state.quotas.row(first))
    for other in others:
        work.spend(3)
        positions = _positions(state, state.quotas.row(other))
        common = tuple(each for each in common if each in positions)
        if not common:
            state.caches.shares.rivals[name] = first, other
            return ()
    return common


def _sole_holders(state: State, kind: int, total: int) -> tuple[int, ...]:
    quotas = state.quotas
    work.spend(5 + len(quotas.names) // 200)
    # The quotas that hold everything form one chain.
    (rows,) = (quotas.used[:, kind] + quotas.held[:, kind] == total).nonzero()
    chain = tuple(rows.tolist())
    known = state.caches.shares.chain_positions
    if chain not in known:
        # Take the deepest quota. Older rules compare lengths, by which a group ties with its child.
        depth = _depth if state.rules.nested_sole_users else len
        known[chain] = max((_positions(state, row) for row in chain), key=depth)
    return _without_shared_group(state, known[chain], kind)


def _depth(positions: tuple[int, ...]) -> int:
    return sum(row >= 0 for row in positions)


def _holding_all(
    state: State, positions: tuple[int, ...], kind: int, total: int
) -> tuple[int, ...]:
    quotas = state.quotas
    users = tuple(each for each in positions if quotas.charged(max(each, ~each), kind) == total)
    return _without_shared_group(state, users, kind)


def _without_shared_group(state: State, users: tuple[int, ...], kind: int) -> tuple[int, ...]:
    """Drop the position of a group's own work if its children hold some of the kind."""
    quotas = state.quotas
    if users and users[0] < 0:
        for child in work.counted(quotas.child_rows[~users[0]], 1):
            if quotas.charged(child, kind):
                return users[1:]
    return users


def _positions(state: State, row: int) -> tuple[int, ...]:
    """Return the competing quotas that a quota's own work belongs to, leaf first."""
    if row < 0 or row in top_rows(state):
        return ()
    path = tuple(ranking_path(state, row))
    return (~row, *path) if is_group(state, row) else path


def assuming_request(state: State, queued: Queued) -> State:
    """Return a state in which a new request's kinds count as requested. Use it only to compute shares."""
    current = sole_users(state)
    changed = {}
    for name, _ in queued.mean_demand():
        kind = state.kinds.column(name)
        if kind >= 0 and current.get(kind) != ():
            positions = _positions(state, state.quotas.row(queued.agent_type))
            users = tuple(each for each in current.get(kind, positions) if each in positions)
            if users != current.get(kind):
                changed[kind] = users
    if not (changed and changes_shares(state, current, current | changed)):
        return state
    hypothetical = copy(state)
    cache = ShareCache(sole_users=current | changed, is_contest_stale=False)
    hypothetical.caches = replace(state.caches, shares=cache)
    return hypothetical


# Dedicated pools


def pool_usage(state: State, row: int) -> Column:
    """Return what is allocated or held in the pools of a subtree alone, by kind column."""
    pools = dedicated_pools(state)
    if row not in pools.fleet_rows:
        members = [
            each for pool in pools.by_owner.get(row, ()) for each in state.fleet.members(pool)
        ]
        pools.fleet_rows[row] = np.array(members, np.int64)
    members_array = pools.fleet_rows[row]
    matrix = state.fleet.matrix
    kinds = len(state.kinds)
    work.spend(10 + len(members_array) // 20)
    usage: Column = (matrix.used[members_array, :kinds] + matrix.held[members_array, :kinds]).sum(0)
    return usage


def dedicated_pools(state: State) -> DedicatedPools:
    """Return the owners of each pool: the quotas that contain everything that it is dedicated to."""
    cache = state.caches.shares
    if cache.pools is None:
        cache.pools = DedicatedPools()
        for pool in work.counted(state.pools.by_name.values(), 5):
            paths = [_positions(state, state.quotas.row(name)) for name in pool.dedicated_to]
            common = (
                row for path in paths[:1] for row in path if all(row in each for each in paths)
            )
            cache.pools.owners[pool.name] = [row for row in common if row >= 0]
            for row in cache.pools.owners[pool.name]:
                cache.pools.by_owner.setdefault(row, []).append(pool.name)
    return cache.pools


def pool_owners(state: State, fleet_row: int) -> list[int]:
    """Return the quotas whose shares leave out the usage of a node or provider, leaf first."""
    return dedicated_pools(state).owners.get(state.fleet.pool(fleet_row), [])
