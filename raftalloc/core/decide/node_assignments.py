"""Handle `Rebind` and `ReplaceVictims`, which an external scheduler such as kube-scheduler sends.

That scheduler has the last word on where its work runs, and `Rebind` records its choice. If the
node lacks capacity, allocations of the same workflow that do not run there yet are *displaced*:
they move to another node, or to the placeholder `UNPLACED`. If that is not enough, a node that
only this workflow uses is overcommitted. Other clients and reservations never lose capacity.

With the rule `firm_claims`, a preemptor's claim is independent of the queue order.

GPU amounts are in units of `DEVICE_UNITS` per device.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision, find_owned_allocation
from raftalloc.core.decide.resize import would_exceed_quota
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Origin
from raftalloc.core.model.events import Event, Resized, Sought
from raftalloc.core.model.fleet.node_assignments import UNPLACED, Rebind, ReplaceVictims
from raftalloc.core.model.quantities import (
    DEVICE_UNITS,
    GPU,
    KINDS_PER_REQUEST_MAX,
    NODE,
    Vector,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.devices import Devices, choose_devices
from raftalloc.core.placement.external import ensure_unplaced_node, free_without, in_workflow
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.pipeline import place
from raftalloc.core.preemption.review import review_claim
from raftalloc.core.preemption.search import search_again
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_replacement_request,
    load_saved_request,
)
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.reservations.draws.from_reservation import free_device_units
from raftalloc.core.state.root import State


def replace_victims(state: State, command: ReplaceVictims, origin: Origin) -> Decision:
    """Repeat a preemptor's victim search without some allocations.

    The search leaves out the given victim and those in `command.excluded`.
    The outcome's count is 1 if the given victim was spared.
    """
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    preemptor = state.allocations.get(row, "preemptor")
    if not state.has_firm_claim(preemptor):
        # Not the victim of a request that can search again.
        return Outcome(DONE, command.allocation_id)
    other_rows = map(state.allocations.row, command.excluded)
    excluded = [row, *(other for other in other_rows if other >= 0)]
    yield from search_again(state, state.queue.requests[preemptor], excluded)
    is_spared = not state.allocations.get(row, "preemptor")
    return Outcome(DONE, command.allocation_id, int(is_spared))


def rebind(state: State, command: Rebind, origin: Origin) -> Decision:
    """Move an allocation to the given node, and find other nodes for those that it displaces.

    An empty `command.demand` keeps its amounts. The outcome counts the allocations that moved.
    """
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    get = state.allocations.get
    current = _node_demand(state, row)
    demand = command.demand or current
    node = state.fleet.row(command.node_id)
    if rejection := _check_movable(state, row, demand):
        return rejection
    if (node, demand) == (get(row, "node"), current):
        return Outcome(DONE, command.allocation_id)
    displaced: list[int] = []
    if command.node_id == UNPLACED:
        yield from _move(state, row, UNPLACED, demand, ())
    else:
        if rejection := _check_node(state, row, command.node_id):
            return rejection
        result = _select_displaced(state, row, demand, command)
        if isinstance(result, Rejection):
            return result
        devices, displaced = result
        yield from _move(state, row, command.node_id, demand, devices)
        for other in displaced:
            yield from _place_again(state, other)
    yield from _review_claims(state, [row, *displaced])
    return Outcome(DONE, command.allocation_id, 1 + len(displaced))


def _review_claims(state: State, moved_rows: list[int]) -> Iterator[Event]:
    """Review the claims whose victims have moved, since those may no longer free what is needed."""
    preemptors = dict.fromkeys(state.allocations.get(row, "preemptor") for row in moved_rows)
    for preemptor in preemptors:
        if state.has_firm_claim(preemptor):
            # A claim is stored as the preemptor's planned start.
            yield from review_claim(state, state.planned_starts.by_id[preemptor].event)
            yield Sought(preemptor, state.now_ms)  # Makes its next victim search due now.


def _node_demand(state: State, row: int) -> Vector:
    """Return the resources that an allocation takes from its node."""
    names = state.kinds.names
    return tuple(
        (names[kind], amount)
        for kind, amount, _ in state.allocations.parts(row)
        if state.kinds.scope(names[kind]) == NODE
    )


def _check_movable(state: State, row: int, demand: Vector) -> Rejection | None:
    """Reject unknown kinds, a migration in progress, and a demand that the allocation cannot have."""
    for kind, _ in demand:
        if state.kinds.column(kind) < 0:
            return Rejection(rejections.UNKNOWN_KIND, f"resources.{kind}", kind)
        if kind in state.kinds.custom_on_providers:
            return Rejection(rejections.WRONG_SCOPE, f"resources.{kind}", kind)
    get = state.allocations.get
    current = _node_demand(state, row)
    is_resized = demand != current
    # The new demand replaces the node kinds, and the provider kinds stay.
    kind_count = get(row, "kind_count") - len(current) + len(demand)
    changes_budgeted_amounts = is_resized and get_budget_token(state, row)  # A delegated budget.
    if get(row, "replacement"):
        field = "replacement"
    elif get(row, "replaces"):
        field = "replaces"
    elif is_resized and get(row, "reservation_id"):
        field = "reservation_id"
    # An allocation with only provider resources has no node to change.
    elif not current or kind_count > KINDS_PER_REQUEST_MAX or changes_budgeted_amounts:
        field = "resources"
    else:
        return None
    return Rejection(rejections.NOT_RESIZABLE, field, str(get(row, "id")))


def _check_node(state: State, row: int, node_id: str) -> Rejection | None:
    """Reject an unknown or retired node, or a move into a pool that is dedicated to other tenants."""
    node = state.fleet.row(node_id)
    if node < 0 or not state.fleet.is_node[node]:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", node_id)
    if state.pools.is_retired(node_id):
        return Rejection(rejections.NODE_STATE, "node_id", node_id)
    agent_type = state.strings.text(state.allocations.get(row, "agent_type"))
    if node != state.allocations.get(row, "node") and not state.may_use(agent_type, node):
        return Rejection(rejections.POOL_DEDICATED, "pool", state.fleet.pool(node))
    return None


def _select_displaced(
    state: State, row: int, demand: Vector, command: Rebind
) -> tuple[Devices, list[int]] | Rejection:
    """Return the allocation's devices on the node, and the rows that must leave it, newest first.

    Only allocations of the same principal and workflow are displaced, and not those in `command.running`.
    A shortage that remains is rejected if others use the node, and is otherwise accepted.
    """
    allocations = state.allocations
    get = state.allocations.get
    node = state.fleet.row(command.node_id)
    rows = np.array([*map(allocations.row, allocations.ids_on_supplier(node))], np.int64)
    own_rows = rows[in_workflow(state, rows, get(row, "principal"), get(row, "workflow"))].tolist()
    staying_ids = dict.fromkeys((command.allocation_id, *command.running))
    movable = []
    for other in work.counted(own_rows, 2):
        is_migrating = get(other, "replacement") or get(other, "replaces")
        if get(other, "id") not in staying_ids and not is_migrating:
            movable.append(other)
    displaced: list[int] = []
    devices, shortage = _fit(state, row, demand, node, displaced)
    while shortage and movable:
        newest = movable.pop()
        # The subject of the shortage is the kind that is short.
        frees_missing_kind = shortage.subject in dict(_node_demand(state, newest))
        if frees_missing_kind:
            displaced.append(newest)
            devices, shortage = _fit(state, row, demand, node, displaced)
    has_other_users = (
        len(own_rows) < len(rows)
        or state.fleet.matrix.held[node].any()  # Capacity set aside for open reservations.
        or state.reservations.any_upcoming_on(command.node_id)
    )
    if shortage and has_other_users:
        return shortage
    return devices, displaced


def _fit(
    state: State, row: int, demand: Vector, node: int, displaced: list[int]
) -> tuple[Devices, Rejection | None]:
    """Try a demand on a node without the `displaced` rows.

    Return the chosen devices, if enough are free, and the first shortage, if any.
    """
    get = state.allocations.get
    gpu = dict(demand).get(GPU, 0)
    # The current amounts on this node. The allocation may keep them even if the node is overcommitted.
    current = dict(_node_demand(state, row)) if node == get(row, "node") else {}
    # If it is on this node already, its own amounts count as free too.
    leaving = [row, *displaced] if current else displaced
    free, device_free = free_without(state, node, leaving, get(row, "ends_ms"))
    reservation = state.reservations.by_id.get(get(row, "reservation_id"))
    if reservation and reservation.event.node_id == state.fleet.ids[node]:
        # A draw takes the reserved kinds from its reservation, not from the node's free capacity.
        for kind, amount in reservation.held.items():
            free[state.kinds.column(kind)] = amount
        if GPU in reservation.held:
            device_free = free_device_units(state, reservation, reservation.devices)
    devices: Devices = ()
    # With the same node and GPU amount, it keeps its devices: whole ones, or a fraction of one.
    if gpu == current.get(GPU):
        devices = tuple(
            (device, min(gpu, DEVICE_UNITS)) for device in state.allocations.devices(row)
        )
    elif gpu:
        saved = load_saved_request(state, row)
        models = state.fleet.model_mask(saved.gpu_models, saved.terms.card_range)[node]
        if state.kinds.models and not models.any():
            # Quotas may have narrowed the saved models, but the other scheduler has the last word.
            models = state.fleet.model_mask((), saved.terms.card_range)[node]
        devices = choose_devices(device_free, models, gpu) or ()
    for kind, amount in demand:
        # GPU units that are free in total are of no use unless suitable devices were found.
        lacks_devices = kind == GPU and not devices
        available = 0 if lacks_devices else max(0, free.item(state.kinds.column(kind)))
        if amount > max(available, current.get(kind, 0)):
            # The most on one node (`free_most`) and the total are equal, since there is one candidate.
            numbers = (
                (f"asked.{kind}", amount),
                (f"free_most.{kind}", available),
                (f"free.{kind}", available),
            )
            return devices, Rejection(rejections.NO_CAPACITY, f"resources.{kind}", kind, numbers)
    return devices, None


def _place_again(state: State, row: int) -> Iterator[Event]:
    """Move a displaced allocation to another node, or to `UNPLACED` if none has room.

    This happens at once, so that no pending request takes the capacity first.
    """
    request = replace(build_replacement_request(state, row), demand=_node_demand(state, row))
    capacity = FreeCapacity(state)
    capacity.planned_starts = state.planned_starts  # Leave what is kept for pending requests.
    ends_ms = state.allocations.get(row, "ends_ms")
    placement = place(state, capacity, compile_pending(state, request), ends_ms)
    if placement:
        node_id = state.fleet.ids[placement.node]
        yield from _move(state, row, node_id, request.demand, placement.devices)
    else:
        yield from _move(state, row, UNPLACED, request.demand, ())


def _move(
    state: State, row: int, node_id: str, demand: Vector, devices: Devices
) -> Iterator[Event]:
    """Give an allocation another node and node demand. It keeps its provider resources."""
    if node_id == UNPLACED:
        yield from ensure_unplaced_node(state)
    get = state.allocations.get
    text = state.strings.text
    parts = [(kind, amount, node_id) for kind, amount in demand]
    parts += [
        (state.kinds.names[kind], amount, state.fleet.ids[supplier])
        for kind, amount, supplier in state.allocations.parts(row)
        if supplier != get(row, "node")
    ]
    parts.sort()  # A demand is sorted by kind, and its suppliers are in the same order.
    exceeds_quota = (
        state.rules.overruns_count_as_draws
        and not get(row, "reservation_id")
        and would_exceed_quota(state, row, demand, state.fleet.row(node_id), devices)
    )
    yield Resized(
        allocation_id=get(row, "id"),
        demand=tuple((kind, amount) for kind, amount, _ in parts),
        suppliers=tuple(supplier for _, _, supplier in parts),
        devices=tuple((str(device), units) for device, units in devices),
        agent_id=text(get(row, "agent")),
        workflow_id=text(get(row, "workflow")),
        node_id=node_id,
        exceeds_quota=exceeds_quota,
    )
