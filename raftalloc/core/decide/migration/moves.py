"""Migrate an allocation make-before-break.

A replacement is granted first, on another node, with the same placement spec and end time and a
higher fencing token. Both use node capacity, but the original alone is charged to quotas, budgets
and shared providers until it ends. (Without the rule `migration_charged_once`, both are.) A dearer
replacement commits the difference in price to cost budgets.
The holder receives a `Migrating` event, moves its work and releases the original. If the migration
has a deadline (0 means none), the original ends then regardless, with reason `MIGRATED`.

The migration is aborted and the original kept if the replacement ends first or its node is lost at
the deadline. Until then, `renewal.replacement_expiry_ms` lets the replacement outlast the original.

A draw must stay with its reservation. It can migrate only when it is *left behind*: the reservation
has moved to another node or provider, and the replacement follows it there.

The allocation table links the two by ID: the original's `replacement`, and the replacement's
`replaces`. Both are 0 outside a migration.
"""

from collections.abc import Container, Generator
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Mask
from raftalloc.core.decide.allocations import Decision, build_ended_event, not_live_rejection
from raftalloc.core.decide.renewal import replacement_expiry_ms
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Migrate
from raftalloc.core.model.events import (
    MIGRATION_UNDONE,
    READY,
    Event,
    Granted,
    Migrating,
    Queued,
    Stayed,
)
from raftalloc.core.model.events.preemption import FOR_NODE
from raftalloc.core.model.nested import decode_nested
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.model.scheduling.saved_request import (
    NO_REQUEUE,
    RequeueSpec,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.quota import grant_changes
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_replacement_request,
    load_saved_request,
    shared_providers,
)
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_rejection,
    compile_pending,
    compile_request,
    try_relocate,
)
from raftalloc.core.scheduler.grants import build_grant
from raftalloc.core.scheduler.rejections import capacity_rejection
from raftalloc.core.scheduler.reservations.booking.elastic import lift_imposed_end
from raftalloc.core.scheduler.reservations.draws.from_reservation import (
    check_replacement,
    is_left_behind,
)
from raftalloc.core.scheduler.reservations.draws.unreserved import (
    DrawPlan,
    place_unreserved,
    split_request,
)
from raftalloc.core.state.queue import buckets
from raftalloc.core.state.root import State

MIGRATION_MS: Final = 300_000
"""The time that holders get to move, where no operator has chosen a deadline."""


def migrate(state: State, command: Migrate) -> Decision:
    """Grant a replacement and notify the holder. A repeat returns the same replacement.

    `command.to` is the target node. If it is empty, placement chooses one.
    """
    row = state.allocations.row(command.allocation_id)
    if row < 0:
        return not_live_rejection(state, command.allocation_id)
    replacement = state.allocations.row(state.allocations.get(row, "replacement"))
    deadline_ms = state.now_ms + command.grace_ms if command.grace_ms else 0
    if replacement >= 0 and command.to in ("", _node_id(state, replacement)):
        if is_called_off(state, row):
            yield build_retimed_event(state, row, deadline_ms)
        return _build_outcome(state, replacement)
    rejection = check_migratable(state, row, command.to)
    if rejection is not None:
        return rejection
    allowed_nodes = target_mask(state, state.allocations.get(row, "node"), command.to)
    result = place_replacement(state, row, allowed_nodes)
    if isinstance(result, Rejection):
        return result
    yield from start_migration(state, row, *result, deadline_ms)
    return _build_outcome(state, state.allocations.row(state.allocations.get(row, "replacement")))


def is_called_off(state: State, row: int) -> bool:
    """Return whether an allocation's replacement has the migration's deadline. See `drain_changes`."""
    replacement = state.allocations.row(state.allocations.get(row, "replacement"))
    return replacement >= 0 and state.allocations.get(replacement, "migrate_ms") > 0


def build_retimed_event(state: State, row: int, deadline_ms: int) -> Migrating:
    """Build the event that gives a migration another deadline."""
    get = state.allocations.get
    return Migrating(
        get(row, "id"),
        get(row, "replacement"),
        deadline_ms,
        state.strings.text(get(row, "agent")),
        state.strings.text(get(row, "workflow")),
        _node_id(state, row),
    )


def build_stayed_event(state: State, allocation_id: int) -> Stayed:
    """Build the event that aborts a migration."""
    allocations = state.allocations
    names = state.strings
    row = allocations.row(allocation_id)
    return Stayed(
        allocation_id,
        names.text(allocations.get(row, "agent")),
        names.text(allocations.get(row, "workflow")),
        _node_id(state, row),
    )


def undo_migration(state: State, allocation_id: int, replacement: int) -> Generator[Event]:
    """Keep an allocation and end its replacement, given by row."""
    stayed = build_stayed_event(state, allocation_id)
    ended = build_ended_event(state, replacement, MIGRATION_UNDONE)
    # `Stayed` unlinks the two. A replacement is uncharged only while that link lasts, so it must
    # end first. Without the rule `migration_charged_once` it is charged, and the events keep
    # the order that older releases wrote.
    if state.is_uncharged(replacement):
        yield ended
        yield stayed
    else:
        yield stayed
        yield ended


def place_replacement(
    state: State, row: int, allowed_nodes: Mask | None
) -> tuple[Queued, Placement] | Rejection:
    """Return the request and placement for an allocation's replacement, or a rejection.

    It takes only suppliers whose prices the allocation's budgets can pay.
    """
    result = _place(state, row, allowed_nodes)
    if isinstance(result, Rejection):
        return result
    too_dear = _check_price(state, row, result[1])
    if too_dear is None:
        return result
    result = _place(state, row, grant_changes.affordable_nodes(state, row, allowed_nodes))
    if isinstance(result, Rejection):
        return too_dear
    return _check_price(state, row, result[1]) or result


def _check_price(state: State, row: int, placement: Placement) -> Rejection | None:
    parts = [
        (kind, amount, placement.suppliers[kind])
        for kind, amount, _ in state.allocations.parts(row)
    ]
    return grant_changes.check_move(state, row, parts)


def _place(
    state: State, row: int, allowed_nodes: Mask | None
) -> tuple[Queued, Placement] | Rejection:
    queued = build_replacement_request(state, row)
    demand = compile_request(state, queued)
    assert isinstance(demand, Demand), "a live allocation has an unknown resource kind"
    if reservation_id := state.allocations.get(row, "reservation_id"):
        return _place_draw(
            state, row, replace(queued, reservation_id=reservation_id), allowed_nodes
        )
    # Providers that can still serve are shared with the original, so they need no more capacity.
    if shared := shared_providers(state, row):
        demand = _without_provider_kinds(demand, shared)
    result = try_relocate(state, queued, demand, allowed_nodes)
    if not isinstance(result, Blocked):
        result.suppliers.update(shared)
        return queued, result
    if result.reason == buckets.CAPACITY:
        # Describe the shortage for one member, on the allowed nodes only.
        return capacity_rejection(state, demand, 1, allowed_nodes)
    return build_rejection(state, demand, result)


def _without_provider_kinds(demand: Demand, columns: Container[int]) -> Demand:
    parts = tuple((kind, amount) for kind, amount in demand.provider_parts if kind not in columns)
    return replace(demand, provider_parts=parts)


def _place_draw(
    state: State, row: int, queued: Queued, allowed_nodes: Mask | None
) -> tuple[Queued, Placement] | Rejection:
    """Place the replacement of a draw on the suppliers that its reservation has moved to."""
    reserved_demand = state.reservations.by_id[queued.reservation_id].event.demand
    # A draw can also have *unreserved* kinds, which its reservation lacks and the fleet supplies.
    reserved, unreserved = split_request(state, reserved_demand, queued)
    plan = DrawPlan(
        reserved=compile_pending(state, reserved),
        reservation_ids=[queued.reservation_id],
        unreserved=[],
    )
    if rejection := check_replacement(state, row, plan.reserved):
        return rejection
    shared: dict[int, int] = {}  # The providers that it shares with the original, by kind column.
    if unreserved is not None:
        demand = compile_pending(state, unreserved)
        shared = shared_providers(state, row)
        completed = place_unreserved(state, queued, plan, _without_provider_kinds(demand, shared))
        if isinstance(completed, Rejection):
            return completed
        plan = completed
    placement = plan.placement(state, queued, member=0)
    placement = replace(placement, suppliers=shared | placement.suppliers)
    # The reservation dictates the node, so a draw cannot go to any other target.
    if allowed_nodes is not None and placement.node >= 0 and not allowed_nodes[placement.node]:
        allocation_id = str(state.allocations.get(row, "id"))
        return Rejection(rejections.NOT_MIGRATABLE, "reservation_id", allocation_id)
    return queued, placement


def check_migratable(state: State, row: int, to: str) -> Rejection | None:
    """Check the allocation and the target node, regardless of capacity."""
    if rejection := check_allocation(state, row):
        return rejection
    if has_strict_layout(state, row):
        allocation_id = str(state.allocations.get(row, "id"))
        return Rejection(rejections.NOT_MIGRATABLE, "gang_layout", allocation_id)
    return _check_target(state, row, to)


def has_strict_layout(state: State, row: int) -> bool:
    """Return whether an allocation's gang must be all in one topology domain, or each in its own."""
    layout = load_saved_request(state, row).terms.gang_layout
    return layout in (GANG_STRICT_PACK, GANG_STRICT_SPREAD)


def check_allocation(state: State, row: int) -> Rejection | None:
    """Reject non-migratable work, a draw that is not left behind, a victim, or either side of a migration."""
    allocations = state.allocations
    allocation_id = str(state.allocations.get(row, "id"))
    if load_saved_request(state, row).terms.non_migratable:
        return Rejection(rejections.NOT_MIGRATABLE, "non_migratable", allocation_id)
    reservation_id = allocations.get(row, "reservation_id")
    if reservation_id and not is_left_behind(state, row):
        numbers = (("reservation_id", reservation_id),)
        return Rejection(rejections.NOT_MIGRATABLE, "reservation_id", allocation_id, numbers)
    # The victim of an exceeded quota has a deadline but no preemptor. With the rule `single_notices`
    # it is rejected like any other victim; without it, it may migrate.
    is_victim = allocations.get(row, "preempt_ms" if state.rules.single_notices else "preemptor")
    # A drain's victim may still move, which is all that the drain needs.
    if is_victim and allocations.get(row, "preemptor") != FOR_NODE:
        return Rejection(rejections.NOT_MIGRATABLE, "preempt_ms", allocation_id)
    for field in ("replacement", "replaces"):
        if other_id := allocations.get(row, field):
            return Rejection(rejections.NOT_MIGRATABLE, field, allocation_id, ((field, other_id),))
    return None


def _check_target(state: State, row: int, to: str) -> Rejection | None:
    """Reject an allocation without a node, or a target that it cannot move to.

    The target must be another ready node, in a pool that the allocation's tenant may use.
    """
    allocation_id = str(state.allocations.get(row, "id"))
    target = state.fleet.row(to)
    if state.allocations.get(row, "node") < 0:
        return Rejection(rejections.NOT_MIGRATABLE, "allocation_id", allocation_id)
    if not to:
        return None  # Placement chooses the target.
    if target < 0 or not state.fleet.is_node[target]:
        return Rejection(rejections.UNKNOWN_NODE, "to", to)
    if target == state.allocations.get(row, "node"):
        return Rejection(rejections.NOT_MIGRATABLE, "to", allocation_id)
    if state.fleet.states[target] != READY:
        return Rejection(rejections.NODE_STATE, "to", to)
    if not state.may_use(state.strings.text(state.allocations.get(row, "agent_type")), target):
        return Rejection(rejections.POOL_DEDICATED, "pool", state.fleet.pool(target))
    return None


def target_mask(state: State, source_row: int, to: str) -> Mask:
    """Return a mask over fleet rows: the node `to` if given, else all but the source."""
    mask: Mask = np.zeros(len(state.fleet.is_node), np.bool_)
    if to:
        mask[state.fleet.row(to)] = True
    else:
        mask[:] = True
        mask[source_row] = False
    return mask


def start_migration(
    state: State,
    row: int,
    queued: Queued,
    placement: Placement,
    deadline_ms: int,
    *,
    for_drain: bool = False,
) -> Generator[Event]:
    """Grant the replacement, then notify the holder of the original."""
    if placement.end_ms and not queued.reservation_id:
        demand = compile_pending(state, queued)
        # Placement imposed an end, because a reservation needs the node later. If the reservations
        # can wait for new nodes of an elastic pool instead, that end is dropped, and `deferred`
        # holds the events that take them off this node.
        (placement,), deferred = lift_imposed_end(state, queued, demand, [placement])
        yield from deferred
    granted = _build_replacement(state, row, queued, placement, deadline_ms)
    node_id = _node_id(state, row)
    yield granted
    yield Migrating(
        granted.replaces,
        granted.allocation_id,
        deadline_ms,
        queued.agent_id,
        queued.workflow_id,
        node_id,
        for_drain,
    )


def _build_replacement(
    state: State, row: int, queued: Queued, placement: Placement, deadline_ms: int
) -> Granted:
    """Build the grant. With a deadline, its holder need not renew it until the original has ended."""
    granted = build_grant(state, queued, placement, member=0, waited_ms=0)
    expires_ms = granted.expires_ms
    if expires_ms:  # It has a lease.
        expires_ms = max(expires_ms, replacement_expiry_ms(state, row, deadline_ms))
        expires_ms = min(expires_ms, granted.ends_ms or expires_ms)  # Not past its end, if any.
    replaces = state.allocations.get(row, "id")
    # The replacement inherits two records of the original: `again`, how to queue it again after a
    # preemption, and `wish`, the saved request with its constraints and placement spec.
    requeue_spec_id = state.allocations.get(row, "again")
    requeue_spec = NO_REQUEUE
    if requeue_spec_id:
        requeue_spec = decode_nested(RequeueSpec, state.strings.text(requeue_spec_id))
    if state.rules.gang_identity:  # Only the original's saved request has the gang's ID.
        granted = replace(granted, wish=load_saved_request(state, row).without_regained())
    return replace(
        granted,
        expires_ms=expires_ms,
        replaces=replaces,
        again=requeue_spec,
        end_imposed=granted.end_imposed or row in state.allocations.imposed,
        shared_draw=bool(state.allocations.get(row, "shared_draw")),
    )


def _node_id(state: State, row: int) -> str:
    node = state.allocations.get(row, "node")
    return state.fleet.ids[node] if node >= 0 else ""


def _build_outcome(state: State, replacement: int) -> Outcome:
    """Return the ID and fencing token of the replacement in this row."""
    allocations = state.allocations
    return Outcome(
        DONE, allocations.get(replacement, "id"), 1, allocations.get(replacement, "token")
    )
