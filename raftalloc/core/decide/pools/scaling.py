"""Order and retire the nodes of elastic pools.

An order is in the log before any machine is created, and only the call that made it learns of it.
A restart or failover can therefore lose an order, which then times out, but cannot repeat one.
Deletion works the other way around: a node stays `REMOVING` until its removal is confirmed.

The stages of a node are `ORDERED` -> `ACTIVE` <-> `IDLE` -> `REMOVING` -> `REMOVED`. An order that
fails or times out goes straight to `REMOVING`. An `IDLE` node can be retired once the pool's cooldown
has passed. With the rule `node_replacement`, that includes drained nodes.

A lost node is never retired at once. It has two routes to `REMOVING` with the reason `LOST`:

    allocations   decided by        retired
    none          _removal_reason   after it has become `IDLE` and its cooldown has passed
    some          _is_dead          after time for a restart, if none has a lease (`node_replacement` only)

`scheduler.pools.sizes` computes a pool's `PoolSize`, whose counts are:

    needed    the empty nodes that waiting work would fill, whether or not they exist yet
    desired   the target size: the nodes to keep plus `needed`, within the pool's minimum and maximum
    ready     the nodes that accept work
    ordered   the nodes that have yet to register
    total     all nodes, including ordered, unready and `REMOVING` ones; `max_nodes` limits this

A `PoolNodeChanged` is both the event and the stored record of a node that the autoscaler manages. Its
`deadline_ms` is when an `ORDERED` node times out, or when the cooldown of an `IDLE` one ends. `IDLE` is
also the reason given for retiring a surplus node.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.migration.moves import migrate
from raftalloc.core.decide.nodes import remove_node
from raftalloc.core.decide.pools.consolidation import plan_moves
from raftalloc.core.decide.reservations.guarantees import check_supplier
from raftalloc.core.decide.termination import end_lost_allocations
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Migrate, RemoveNode
from raftalloc.core.model.events import AWAITING_NODE, DRAINED, DRAINING, NodeStateChanged
from raftalloc.core.model.fleet.pools import (
    ACTIVE,
    FAILED,
    IDLE,
    LOST,
    MISMATCHED,
    ORDERED,
    REMOVED,
    REMOVING,
    TIMED_OUT,
    AbandonOrder,
    ConfirmRemoval,
    PoolNodeChanged,
    PoolSet,
    ScalePool,
    ordered_node_id,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.scheduler.pools.nodes import is_in_use, matches_template
from raftalloc.core.scheduler.pools.sizes import PoolSize, compute_pool_sizes
from raftalloc.core.state.root import State


def scale_pool(state: State, command: ScalePool) -> Decision:
    """Order and retire nodes, and move work so that more can be retired later.

    The outcome has the ID of the first new order and the number of orders, whose IDs are consecutive.
    """
    pool = state.pools.by_name.get(command.name)
    # Only an elastic pool has a capacity: that of its node template.
    if pool is None or not pool.capacity:
        return Rejection(rejections.UNKNOWN_POOL, "template" if pool else "name", command.name)
    size = compute_pool_sizes(state, [pool.name])[pool.name]
    changes = plan_scaling(state, pool, size)
    yield from changes
    # An order that never registered has no fleet row, and so nothing to clear.
    retired = [
        change.node_id
        for change in changes
        if change.stage == REMOVING and state.fleet.row(change.node_id) >= 0
    ]
    # Drain them all first, so that no reservation moves from one to another.
    for node_id in retired:
        yield NodeStateChanged(node_id, DRAINING)
    for node_id in retired:
        yield from end_lost_allocations(state, node_id)  # Only a dead node still has any.
        # A reservation that fits nowhere else waits for the pool to add a node again.
        yield from check_supplier(state, node_id, AWAITING_NODE)
    for move in plan_moves(state, pool, size):
        if isinstance(move, Migrate):
            yield from migrate(state, move)  # A command, whose outcome is not needed.
        else:
            yield move
    orders = [change.order_id for change in changes if change.stage == ORDERED]
    return Outcome(DONE, orders[0] if orders else 0, len(orders))


def is_scaling_due(state: State, pool: PoolSet, size: PoolSize) -> bool:
    """Return whether `ScalePool` would change anything."""
    return bool(plan_scaling(state, pool, size)) or any(plan_moves(state, pool, size))


def plan_scaling(state: State, pool: PoolSet, size: PoolSize) -> list[PoolNodeChanged]:
    """Return the changes of stage that are due."""
    # Nodes are judged against the size that machines really register, which can differ from the template.
    changes = list(_review_nodes(state, state.pools.as_registered(pool), size))
    order_count = min(size.desired - size.ready - size.ordered, pool.max_nodes - size.total)
    # Backoff after failed orders.
    order_count = min(order_count, state.pools.orders_allowed(pool, state.now_ms))
    deadline_ms = state.now_ms + pool.startup_ms
    for order_id in work.counted(_free_order_ids(state, pool.name, order_count), 2):
        node_id = ordered_node_id(pool.name, order_id)
        changes.append(PoolNodeChanged(node_id, pool.name, order_id, ORDERED, deadline_ms))
    return changes


def _free_order_ids(state: State, pool_name: str, count: int) -> range:
    """Return the next `count` consecutive IDs whose node names are not registered already.

    An ordered node is named after its order ID, and anyone may have registered that name. The range is
    empty if `count` is not positive.
    """
    first_id = end_id = state.next_id
    while end_id - first_id < count:
        work.spend(2)
        is_taken = state.fleet.row(ordered_node_id(pool_name, end_id)) >= 0
        end_id += 1
        if is_taken:
            first_id = end_id  # Start the run again after the taken name.
    return range(first_id, end_id)


def _review_nodes(state: State, pool: PoolSet, size: PoolSize) -> Iterator[PoolNodeChanged]:
    """Abandon late orders, start and stop cooldowns, and retire nodes, newest first."""
    surplus = size.ready - size.desired  # The ready nodes that the pool can still do without.
    cooldown_end_ms = state.now_ms + pool.cooldown_ms
    for node in work.counted(state.pools.managed_in(pool.name)[::-1], 10):
        row = state.fleet.row(node.node_id)
        is_due = node.deadline_ms <= state.now_ms
        if node.stage == ORDERED and is_due:
            yield _retire(node, TIMED_OUT)
        elif node.stage not in (ACTIVE, IDLE):
            continue  # Still on order, or already retired.
        elif _is_dead(state, pool, row):
            yield _retire(node, LOST)
        elif is_in_use(state, pool, row):
            if node.stage == IDLE:
                yield replace(node, stage=ACTIVE, deadline_ms=0)
        elif node.stage == ACTIVE or node.deadline_ms > cooldown_end_ms:
            # Start the cooldown, or shorten it because the pool's setting was lowered.
            yield replace(node, stage=IDLE, deadline_ms=cooldown_end_ms)
        elif is_due and (reason := _removal_reason(state, pool, size, row, surplus)):
            if reason not in (LOST, DRAINED):  # Such nodes were not counted as ready.
                surplus -= 1
            yield _retire(node, reason)


def _is_dead(state: State, pool: PoolSet, row: int) -> bool:
    """Return whether a lost node has had time to restart, and nothing else would end its work."""
    fleet = state.fleet
    allocations = state.allocations
    if not (state.rules.node_replacement and row in fleet.lost_ms and fleet.allocations[row]):
        return False
    # Allow the longest of the delays in which the machine could plausibly come back.
    wait_ms = max(pool.cooldown_ms, pool.startup_ms, state.queue.settings.lost_timeout_ms)
    if state.now_ms < fleet.lost_ms[row] + wait_ms:
        return False
    # Work with a lease either renews it, which shows that the machine is alive, or expires by itself.
    return not any(
        allocations.get(allocations.row(allocation_id), "lease_ttl_ms")
        for allocation_id in work.counted(allocations.ids_on_supplier(row), 2)
    )


def _removal_reason(state: State, pool: PoolSet, size: PoolSize, row: int, surplus: int) -> str:
    """Return why a node whose cooldown is over should go, or an empty string."""
    fleet = state.fleet
    if fleet.is_lost(row) and not fleet.returns_ms(row):  # Maintenance may restart it.
        return LOST
    if fleet.states[row] == DRAINING and state.rules.node_replacement:
        return DRAINED
    # An operator has cordoned or drained it, or a waiting gang needs the idle nodes.
    if not fleet.is_ready[row] or size.keeps_idle:
        return ""
    if state.reservations.booked_on(fleet.ids[row]):
        # The node is not in use, so its reservations are distant: they start more than
        # `startup_ms + cooldown_ms` from now, and a new node could serve them. The pool must be able to
        # order that node. With `max_nodes` 4, a total of 4 drops to 3 and leaves room for the order, but
        # a total of 5 does not. Waiting work (`size.needed`) could use up that room.
        can_grow_back = not size.needed and size.total <= pool.max_nodes
        return IDLE if surplus > 0 and can_grow_back else ""
    if _needs_replacing(state, pool, size, row):
        return MISMATCHED
    return IDLE if surplus > 0 else ""


def _needs_replacing(state: State, pool: PoolSet, size: PoolSize, row: int) -> bool:
    """Return whether work waits for a node that is not on order, and cannot use this idle one."""
    # While orders are outstanding, a gang may be waiting for them together with this node.
    if not size.needed or size.ordered:
        return False
    required = pool
    if state.rules.node_replacement:
        # The node need only be as large as the waiting work, not as the whole template.
        required = replace(pool, capacity=size.largest_load)
    return not matches_template(state, required, row)


def _retire(node: PoolNodeChanged, reason: str) -> PoolNodeChanged:
    return replace(node, stage=REMOVING, deadline_ms=0, reason=reason)


def abandon_order(state: State, command: AbandonOrder) -> Decision:
    """Retire an order, unless its node has registered after all."""
    node = state.pools.managed.get(command.node_id)
    if node is None or node.stage != ORDERED:
        return Outcome(DONE)
    yield _retire(node, FAILED)
    return Outcome(DONE, count=1)


def confirm_removal(state: State, command: ConfirmRemoval) -> Decision:
    """Remove a retired node. For any other node, including one already removed, do nothing."""
    if not state.pools.is_retired(command.node_id):
        return Outcome(DONE)
    if state.fleet.row(command.node_id) >= 0:
        yield from remove_node(state, RemoveNode(command.node_id, force=True))
    yield replace(state.pools.managed[command.node_id], stage=REMOVED)
    return Outcome(DONE, count=1)
