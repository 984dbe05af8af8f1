"""Register and remove nodes and providers, and change their state.

A node that stops reporting is lost. A ready node then changes to the state `LOST`. A cordoned or
draining one keeps its state, and with the rule `lost_node_tracking` its loss is recorded in
`fleet.lost_ms`.

Providers have fleet rows too. `check_supplier` moves the reservations that a changed node or
provider can no longer serve.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.decide import forced_ends
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.cards import return_cards
from raftalloc.core.decide.kinds import can_have_either_scope, define_kinds
from raftalloc.core.decide.migration.drain_changes import follow_drain
from raftalloc.core.decide.migration.drains import start_drain
from raftalloc.core.decide.reservations import maintenance
from raftalloc.core.decide.reservations.guarantees import check_supplier, serve_awaiting
from raftalloc.core.decide.reservations.rules1 import relocate_reservation
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    MergeNode,
    RegisterNode,
    RemoveNode,
    Uncordon,
)
from raftalloc.core.model.events import (
    CANCELLED,
    CORDONED,
    DRAINING,
    LOST,
    NODE_REMOVED,
    READY,
    Event,
    NodeContactChanged,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
)
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.fleet.pools import ACTIVE, ORDERED, REMOVING, with_pool
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX, NODE, PROVIDER, kind_scope
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.root import State

ROWS_MAX = 1 << 20
"""Maximum number of nodes and providers combined."""


def register_node(state: State, command: RegisterNode) -> Decision:
    """Add or update a node or provider. An identical registration is not recorded again."""
    return _register(state, node_layers.from_plain_command(command))


def merge_node(state: State, command: MergeNode) -> Decision:
    """Register a node with the command's values and those that other sources have set.

    `register_node` replaces all values instead. See `model.fleet.node_layers` for the precedence of sources.
    """
    existing = state.fleet.find(command.node_id)
    if existing is not None and existing.provider != command.provider:
        return Rejection(rejections.WRONG_SCOPE, "provider", command.node_id)
    node = node_layers.merge(existing, command)
    if isinstance(node, Rejection):
        return node
    return (yield from _register(state, node))


def _register(state: State, node: NodeRegistered) -> Decision:
    """Validate and record a registration, then update what depends on the node."""
    # Both keep their values from before the registration: -1 and None for a new node.
    row = state.fleet.row(node.node_id)
    existing = state.fleet.find(node.node_id)
    rejection = _check_registration(state, node, existing) or _check_fleet_totals(state, node, row)
    if rejection is None and state.rules.stable_cards:
        rejection = check_allocated_cards(state, node)
    if rejection is not None:
        return rejection
    scope = PROVIDER if node.provider else NODE
    rejection = yield from define_kinds(state, dict(node.capacity), "capacity", offered_by=scope)
    if rejection is not None:
        return rejection
    event = replace(node, attributes=_effective_attributes(state, node))
    if event != existing:
        yield event
    managed = state.pools.managed.get(node.node_id)
    if managed is not None and managed.stage == ORDERED:
        # The ordered machine has arrived, so its order can no longer time out.
        yield replace(managed, stage=ACTIVE, deadline_ms=0)
        yield from serve_awaiting(state, managed.pool)
    if existing is None and state.pools.is_retired(node.node_id):
        yield NodeStateChanged(node.node_id, DRAINING)  # Its machine is about to be deleted.
    # A registration shows that a lost node is back. A cordoned or draining one keeps its state.
    if row >= 0 and state.fleet.states[row] == LOST:
        yield NodeStateChanged(node.node_id, READY)
    elif row in state.fleet.lost_ms:
        yield NodeContactChanged(node.node_id, lost=False)
    if existing is not None and existing != event:
        yield from maintenance.follow_capacity(state, node.node_id)
        yield from check_supplier(state, node.node_id)
    return Outcome(DONE)


def _check_registration(
    state: State, node: NodeRegistered, existing: NodeRegistered | None
) -> Rejection | None:
    """Reject a mix-up of node and provider, or one more row than the fleet may have."""
    scope = PROVIDER if node.provider else NODE
    for kind, _ in node.capacity:
        if kind_scope(kind) != scope and not can_have_either_scope(state, kind):
            return Rejection(rejections.WRONG_SCOPE, f"capacity.{kind}", kind)
    takes_ordered_node_id = node.provider and node.node_id in state.pools.managed
    if takes_ordered_node_id or (existing is not None and existing.provider != node.provider):
        return Rejection(rejections.WRONG_SCOPE, "provider", node.node_id)
    if existing is None and state.fleet.node_count + state.fleet.provider_count >= ROWS_MAX:
        return Rejection(rejections.LIMIT_REACHED, "node_id", "nodes", (("limit", ROWS_MAX),))
    return None


def check_allocated_cards(state: State, node: NodeRegistered) -> Rejection | None:
    """Reject a registration that changes the card of an allocated device, which would free that card."""
    existing = state.fleet.find(node.node_id)
    # On Kubernetes, the kubelet chooses the cards.
    if existing is None or node_layers.CLUSTER_ATTRIBUTE in dict(node.attributes):
        return None
    devices = state.fleet.allocated_devices(node.node_id)
    pairs = zip(identify_cards(existing, devices), identify_cards(node, devices), strict=True)
    if all(old.matches(new) for old, new in pairs):
        return None
    return Rejection(rejections.NODE_STATE, "devices", node.node_id)


def _effective_attributes(state: State, node: NodeRegistered) -> tuple[tuple[str, str], ...]:
    """Return the attributes to record, with the pool that the cluster has assigned, if any.

    A node that was moved or ordered stays in that pool whatever it reports. An ordered node also
    inherits the attributes of its pool's template, unless it sets them itself.
    """
    if managed := state.pools.managed.get(node.node_id):
        inherited = dict(state.pools.by_name[managed.pool].attributes) | dict(node.attributes)
        return with_pool(tuple(inherited.items()), managed.pool)
    pool = state.pools.assigned.get(node.node_id)
    return node.attributes if pool is None else with_pool(node.attributes, pool)


def _check_fleet_totals(state: State, node: NodeRegistered, row: int) -> Rejection | None:
    """Reject a capacity increase that could push fleet totals past `FLEET_AMOUNT_MAX`.

    The limit keeps sums over the fleet within int64. Usage can exceed a lowered capacity, so what must
    be bounded is the sum over rows of max(capacity, usage), which no grant increases. Total capacity
    plus total usage is an upper bound on that.
    """
    fleet = state.fleet
    quotas = state.quotas
    root = quotas.row(ROOT)
    for kind, amount in node.capacity:
        column = state.kinds.column(kind)
        before = int(fleet.matrix.capacity[row, column]) if row >= 0 and column >= 0 else 0
        if column < 0 or amount <= before:
            continue
        # The root quota counts all allocations (`used`) and open reservations (`held`).
        taken = int(quotas.used[root, column] + quotas.held[root, column])
        if fleet.totals[column] - before + amount + taken > FLEET_AMOUNT_MAX:
            limit = ((f"limit.{kind}", FLEET_AMOUNT_MAX),)
            return Rejection(rejections.LIMIT_REACHED, f"capacity.{kind}", kind, limit)
    return None


def change_node_state(
    state: State, command: Cordon | Uncordon | Drain | MarkLost | MarkReturned
) -> Decision:
    """Apply a node state transition. An unchanged state is not recorded again."""
    row = state.fleet.row(command.node_id)
    if row < 0:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", command.node_id)
    if isinstance(command, Cordon | Uncordon) and state.pools.is_retired(command.node_id):
        return Rejection(rejections.NODE_STATE, "stage", command.node_id)
    current = state.fleet.states[row]
    match command:
        case MarkLost():
            if current != READY:  # It keeps its state, since it already accepts no allocations.
                return (yield from _set_contact(state, row, lost=True))
            yield from _set_state(state, row, LOST)
        case MarkReturned():
            if current != LOST:  # Coming back does not undo a cordon or drain.
                return (yield from _set_contact(state, row, lost=False))
            yield from _set_state(state, row, READY)
        case _ if current == LOST:
            # It cannot be cordoned, uncordoned or drained until it is back.
            return Rejection(rejections.NODE_STATE, "node_id", command.node_id)
        case Cordon():
            yield from _set_state(state, row, CORDONED)
        case Uncordon():
            # The end of a drain must not hand out the cards that it took.
            if current == READY and not state.rules.named_card_returns:
                yield from return_cards(state, row)
            for window in state.reservations.maintenance_on(command.node_id):
                if window.open:
                    yield from maintenance.end_window(state, window, CANCELLED)
            # It may have been lost meanwhile.
            yield from _set_state(state, row, LOST if row in state.fleet.lost_ms else READY)
        case Drain():
            return (yield from _drain(state, row, command))
    return Outcome(DONE)


def _set_state(state: State, row: int, target: int, deadline_ms: int = 0) -> Iterator[Event]:
    """Record a new state or drain deadline, and move the reservations that the node cannot serve."""
    fleet = state.fleet
    node_id = fleet.ids[row]
    if (target, deadline_ms) != (fleet.states[row], fleet.deadlines_ms[row]):
        yield NodeStateChanged(node_id, target, deadline_ms)
        if state.rules.moves_follow_drains:
            yield from follow_drain(state, row)
        if target in (DRAINING, LOST):  # A cordoned node still serves its reservations.
            yield from check_supplier(state, node_id)


def _drain(state: State, row: int, command: Drain) -> Decision:
    """Close a node to new work. The outcome counts the migrations started."""
    yield from _set_state(state, row, DRAINING, command.deadline_ms)
    if command.moves:  # Migrate the work instead of waiting for its end.
        moved = yield from start_drain(state, row, command.deadline_ms)
        return Outcome(DONE, count=moved)
    if row in state.fleet.drains:
        # Without a retry time, this stops an earlier drain's moves.
        yield DrainTried(command.node_id)
    return Outcome(DONE)


def _set_contact(state: State, row: int, *, lost: bool) -> Decision:
    """Record that a cordoned or draining node was lost or came back."""
    if state.rules.lost_node_tracking and lost != (row in state.fleet.lost_ms):
        yield NodeContactChanged(state.fleet.ids[row], lost)
        yield from check_supplier(state, state.fleet.ids[row])
    return Outcome(DONE)


def remove_node(state: State, command: RemoveNode) -> Decision:
    """Remove a node or provider. `force` also evicts its allocations and reservations."""
    row = state.fleet.row(command.node_id)
    if row < 0:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", command.node_id)
    ids = state.allocations.ids_on_supplier(row)
    reservations = state.reservations.booked_on(command.node_id)
    if (ids or reservations) and not command.force:
        numbers = (("allocations", len(ids)), ("reservations", len(reservations)))
        return Rejection(rejections.NODE_IN_USE, "node_id", command.node_id, numbers)
    # Drain first so that reservations cannot be placed on this row again.
    yield NodeStateChanged(command.node_id, DRAINING)
    for window in state.reservations.maintenance_on(command.node_id):
        yield from maintenance.end_window(state, window, CANCELLED)
    # Ending a window can end a migration's replacement, so list the allocations again.
    yield from forced_ends.end_all(state, state.allocations.ids_on_supplier(row), NODE_REMOVED)
    # A reservation that cannot move stays at risk with this rule, and ends as broken without it.
    if state.rules.guaranteed_reservations:
        yield from check_supplier(state, command.node_id, NODE_REMOVED)
    else:
        for reservation in reservations:
            yield from relocate_reservation(state, reservation)
    yield NodeRemoved(command.node_id)
    managed = state.pools.managed.get(command.node_id)
    # The autoscaler still has to delete the machine.
    if managed is not None and managed.stage != REMOVING:
        yield replace(managed, stage=REMOVING, deadline_ms=0, reason=NODE_REMOVED)
    return Outcome(DONE, count=len(ids))
