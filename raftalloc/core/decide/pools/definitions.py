"""Define and delete pools, and move nodes between them.

A pool with a `capacity` is elastic: that is the size of its node template.

A pool also exists without a definition, as long as nodes name it in their attributes. Its `version`
is the log index of its last change. A command gives the version that it expects, `CREATE` if the pool
must be new, or `ANY_VERSION`.
"""

from collections.abc import Iterator
from dataclasses import fields, replace
from itertools import accumulate

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.kinds import define_kinds
from raftalloc.core.decide.pools import evictions
from raftalloc.core.decide.reservations.guarantees import check_supplier
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Event
from raftalloc.core.model.fleet.pools import (
    CREATE,
    MOVED,
    POOLS_MAX,
    REMOVED,
    DeletePool,
    MoveNodes,
    NodeMoved,
    PoolDeleted,
    PoolSet,
    SetPool,
    with_pool,
)
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.pools import growth_left
from raftalloc.core.scheduler.pools.nodes import template_serves
from raftalloc.core.state.root import State


def set_pool(state: State, command: SetPool) -> Decision:
    """Create or replace a pool. Running work stays; other tenants' reservations move out."""
    existing = state.pools.by_name.get(command.name)
    pool = PoolSet(**{field.name: getattr(command, field.name) for field in fields(command)})
    rejection = _check_change(state, command, existing)
    if rejection is None and existing is not None:
        rejection = _check_promised_nodes(state, existing, pool)
    if rejection is not None:
        return rejection
    rejection = yield from define_kinds(state, dict(command.capacity), "template", offered_by=NODE)
    if rejection is not None:
        return rejection
    is_changed = existing is None or existing != replace(pool, version=existing.version)
    if is_changed:
        yield replace(pool, version=state.index)
        # The pool may now be dedicated to other tenants, so check each member's reservations.
        node_ids = sorted(state.fleet.ids[row] for row in state.fleet.members(pool.name))
        for node_id in work.counted(node_ids, 5):
            yield from check_supplier(state, node_id)
    return Outcome(DONE)


def _check_change(state: State, command: SetPool, existing: PoolSet | None) -> Rejection | None:
    """Reject a version conflict, too many pools, or the removal of a template that is in use."""
    if existing is None:
        if command.version not in (CREATE, ANY_VERSION):
            return Rejection(rejections.UNKNOWN_POOL, "name", command.name)
        if len(state.pools.by_name) >= POOLS_MAX:
            return Rejection(rejections.LIMIT_REACHED, "name", "pools", (("limit", POOLS_MAX),))
        return None
    if command.version == CREATE:
        return Rejection(rejections.POOL_EXISTS, "name", command.name)
    if command.version not in (ANY_VERSION, existing.version):
        numbers = (("given", command.version), ("version", existing.version))
        return Rejection(rejections.POOL_CHANGED, "version", command.name, numbers)
    if not command.capacity:  # Without a template, the autoscaler could not remove its nodes.
        return _check_no_managed_nodes(state, command.name)
    return None


def _check_promised_nodes(state: State, old: PoolSet, new: PoolSet) -> Rejection | None:
    """Reject a template or maximum that leaves out reservations which wait for the pool to grow.

    Such a reservation was accepted without a node, on the promise that one is ordered before its start.
    """
    if not old.capacity:
        return None  # Only an elastic pool makes such promises.
    at_risk = map(state.reservations.by_id.__getitem__, state.reservations.at_risk)
    waiting = [
        reservation
        for reservation in work.counted(at_risk, 20)
        if not reservation.event.node_id and template_serves(state, old, reservation)
    ]
    if not waiting:
        return None
    # Sweep over the starts and ends to find the most that overlap. At equal times, ends sort first.
    edges = [(reservation.event.start_ms, +1) for reservation in waiting]
    edges += [(reservation.until_ms, -1) for reservation in waiting]
    peak_overlap = max(accumulate(change for _, change in sorted(edges)))
    # The pool needs its present nodes (the maximum less the growth left), and one for each overlapping
    # reservation. It never promised more than its old maximum.
    nodes_needed = min(old.max_nodes - growth_left(state, old) + peak_overlap, old.max_nodes)
    if new.max_nodes >= nodes_needed and all(
        template_serves(state, new, reservation) for reservation in waiting
    ):
        return None
    numbers = (("reservations", len(waiting)), ("nodes", nodes_needed))
    return Rejection(rejections.POOL_IN_USE, "max_nodes", old.name, numbers)


def _check_no_managed_nodes(state: State, name: str) -> Rejection | None:
    managed = len(state.pools.managed_in(name))
    if managed:
        return Rejection(rejections.POOL_IN_USE, "template", name, (("nodes", managed),))
    return None


def delete_pool(state: State, command: DeletePool) -> Decision:
    """Delete a pool that has no members, and that no request or reservation names."""
    name = command.name
    nodes = len(state.fleet.members(name))
    if name not in state.pools.by_name and not nodes:
        return Rejection(rejections.UNKNOWN_POOL, "name", name)
    if rejection := _check_no_managed_nodes(state, name):
        return rejection
    pending = work.counted(state.queue.requests.values(), 1)
    requests = sum(request.queued.terms.pool == name for request in pending)
    reservations = sum(
        reservation.event.pool == name for reservation in state.reservations.by_id.values()
    )
    reservations += sum(template.event.pool == name for template in state.templates.by_id.values())
    if nodes or requests or reservations:
        numbers = (("nodes", nodes), ("requests", requests), ("reservations", reservations))
        return Rejection(rejections.POOL_IN_USE, "name", name, numbers)
    yield PoolDeleted(name)
    return Outcome(DONE)


def move_nodes(state: State, command: MoveNodes) -> Decision:
    """Move all nodes or none to a pool (empty for none), then relocate the work that may not stay."""
    node_ids = list(dict.fromkeys(command.node_ids))
    rejection = _check_move(state, node_ids, command.pool)
    if rejection is not None:
        return rejection
    for node_id in node_ids:
        yield from evictions.cancel(state, node_id)  # That of an earlier move is now outdated.
        yield from _relabel(state, node_id, command.pool)
    # Reservations move first: they have first call on capacity, and the allocations granted from them
    # can only follow them.
    for node_id in work.counted(node_ids, 5):
        yield from check_supplier(state, node_id)
    for node_id in work.counted(node_ids, 5):
        # `command.running` says whether to keep, migrate or preempt the work that may not stay.
        yield from evictions.start(state, node_id, command.running, command.timeout_ms)
    return Outcome(DONE, count=len(node_ids))


def _check_move(state: State, node_ids: list[str], pool: str) -> Rejection | None:
    if pool and pool not in state.pools.by_name and not state.fleet.members(pool):
        return Rejection(rejections.UNKNOWN_POOL, "pool", pool)
    for node_id in node_ids:
        if state.fleet.row(node_id) < 0:
            return Rejection(rejections.UNKNOWN_NODE, "node_ids", node_id)
        if state.pools.is_retired(node_id):
            return Rejection(rejections.NODE_STATE, "stage", node_id)
    return None


def _relabel(state: State, node_id: str, pool: str) -> Iterator[Event]:
    """Assign a node to a pool. The autoscaler stops managing a node that leaves its pool."""
    row = state.fleet.row(node_id)
    registered = state.fleet.registered[row]
    previous = state.fleet.pool(row)
    assert registered is not None, "a known node is not registered"
    managed = state.pools.managed.get(node_id)
    # `previous` may be merely what the node reported. An assignment also outlasts its next registration,
    # so it is recorded even if the pool stays the same.
    assigned_pool = managed.pool if managed else state.pools.assigned.get(node_id)
    if pool == assigned_pool:
        return
    if managed:
        yield replace(managed, stage=REMOVED, deadline_ms=0, reason=MOVED)  # The machine is kept.
    yield NodeMoved(node_id, pool, previous)
    if pool != previous:
        # Membership is an attribute of the node, so it changes through a new registration.
        yield replace(registered, attributes=with_pool(registered.attributes, pool))
