"""Resize a live allocation atomically and in place.

The allocation keeps its node, providers, fencing token, end time and the devices it still needs.
Decreases are freed immediately. Increases must be within quota and free until the end time, net of
reservations and planned starts. Added devices must match the models already held.
"""

from __future__ import annotations

from raftalloc.core.decide.allocations import Decision, find_held
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import FIRST_FIT, Origin, Resize
from raftalloc.core.model.events import READY, Resized
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, NODE, Vector, scope_of
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.placement.pipeline import choose_provider, free_until
from raftalloc.core.quota import checks
from raftalloc.core.quota.checks import Charge, booked_peak
from raftalloc.core.quota.delegation import token_of
from raftalloc.core.scheduler.rejections import quota_rejection
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.root import State

Devices = tuple[tuple[int, int], ...]


def resize(state: State, command: Resize, origin: Origin) -> Decision:
    """Replace an allocation's demand, or reject the command without changing it."""
    row = find_held(state, command.allocation_id, command.token, command.agent_id, origin)
    if isinstance(row, Rejection):
        return row
    blocked = _not_resizable(state, row, command.demand) or _over_quota(state, row, command.demand)
    if blocked is not None:
        return blocked
    room = Room(state)
    room.ahead = state.promises
    suppliers = _suppliers(state, room, row, command.demand)
    if isinstance(suppliers, Rejection):
        return suppliers
    devices = _devices(state, room, row, dict(command.demand).get(GPU, 0))
    if devices is None:
        return _no_devices(state, room, row, command.demand)
    if command.demand != _held(state, row):
        yield _resized(state, row, command.demand, suppliers, devices)
    return Outcome(DONE, command.allocation_id, 1, command.token)


def _held(state: State, row: int) -> Vector:
    return tuple((state.kinds.names[kind], amount) for kind, amount, _ in state.leases.parts(row))


def _resized(
    state: State, row: int, demand: Vector, suppliers: tuple[str, ...], devices: Devices
) -> Resized:
    leases, names = state.leases, state.names
    node = leases.get(row, "node")
    return Resized(
        allocation_id=leases.get(row, "id"),
        demand=demand,
        suppliers=suppliers,
        devices=tuple((str(device), units) for device, units in devices),
        agent_id=names.text(leases.get(row, "agent")),
        workflow_id=names.text(leases.get(row, "workflow")),
        node_id=state.fleet.ids[node] if node >= 0 else "",
    )


def _not_resizable(state: State, row: int, demand: Vector) -> Rejection | None:
    """Reject a resize that is invalid regardless of capacity."""
    leases, ident = state.leases, str(state.leases.get(row, "id"))
    for kind, _ in demand:
        if state.kinds.column(kind) < 0:
            return Rejection(rejections.UNKNOWN_KIND, f"resources.{kind}", kind)
    if leases.get(row, "reservation_id"):
        return Rejection(rejections.NOT_RESIZABLE, "reservation_id", ident)
    if leases.get(row, "preempt_ms"):
        return Rejection(rejections.NOT_RESIZABLE, "preempt_ms", ident)
    if leases.get(row, "replacement"):
        return Rejection(rejections.NOT_RESIZABLE, "replacement", ident)
    on_node = any(scope_of(kind) == NODE for kind, _ in demand)
    if on_node != (leases.get(row, "node") >= 0):
        return Rejection(rejections.NOT_RESIZABLE, "resources", ident)
    return None


def _more(state: State, row: int, demand: Vector) -> list[tuple[int, int]]:
    """Return `(column, increase)` for each kind that grows."""
    held = dict(_held(state, row))
    grown = [(kind, amount - held.get(kind, 0)) for kind, amount in demand]
    return [(state.kinds.column(kind), more) for kind, more in grown if more > 0]


def _over_quota(state: State, row: int, demand: Vector) -> Rejection | None:
    """Check the increases against quotas, from the leaf up."""
    ends_ms = state.leases.get(row, "ends_ms")
    for quota in state.quotas.chain(state.leases.get(row, "quota")):
        for column, more in _more(state, row, demand):
            if state.quotas.limit[quota, column] == NO_LIMIT or quota in state.quotas.soft:
                continue
            booked = booked_peak(state, quota, column, state.now_ms, ends_ms)
            if state.quotas.free(quota, column) - booked < more:
                used = state.quotas.taken(quota, column) + booked
                return quota_rejection(state, quota, column, more, used)
    ruled = state.quotas.allowances or state.delegations.by_id
    return _over_allowance(state, row, demand) if ruled else None


def _over_allowance(state: State, row: int, demand: Vector) -> Rejection | None:
    """Check borrowing, agent and budget rules. A resize leaves allocation counts unchanged."""
    leases, text = state.leases, state.names.text
    names = text(leases.get(row, "agent_type")), text(leases.get(row, "agent"))
    more, ends_ms = tuple(_more(state, row, demand)), leases.get(row, "ends_ms")
    charge = Charge(*names, more, 1, ends_ms, token=token_of(state, row))
    chain = list(state.quotas.chain(leases.get(row, "quota")))
    for short in checks.beyond_limits(state, charge, chain):
        if short.rule not in checks.COUNTED:
            return checks.rejection(state, short)
    return None


def _suppliers(state: State, room: Room, row: int, demand: Vector) -> tuple[str, ...] | Rejection:
    """Return each kind's supplier. A new cluster-wide kind uses the first provider that fits."""
    leases, ids = state.leases, state.fleet.ids
    now = {state.kinds.names[kind]: supplier for kind, _, supplier in leases.parts(row)}
    more, ends_ms = dict(_more(state, row, demand)), leases.get(row, "ends_ms")
    suppliers: list[str] = []
    for kind, _ in demand:
        column = state.kinds.column(kind)
        supplier = now.get(kind, leases.get(row, "node") if scope_of(kind) == NODE else -1)
        wanted = more.get(column, 0)
        if supplier < 0:
            supplier = choose_provider(state, room, column, wanted, FIRST_FIT, ends_ms)
        refused = _no_room(state, room, supplier, column, wanted, ends_ms) if wanted else None
        if refused is not None:
            return refused
        suppliers.append(ids[supplier])
    return tuple(suppliers)


def _no_room(
    state: State, room: Room, supplier: int, column: int, wanted: int, ends_ms: int
) -> Rejection | None:
    """Return a rejection unless the supplier can provide the increase until `ends_ms`."""
    kind = state.kinds.names[column]
    free = int(free_until(state, room, supplier, ends_ms)[0][column]) if supplier >= 0 else 0
    if supplier >= 0 and state.fleet.states[supplier] != READY:
        return Rejection(rejections.NODE_STATE, "allocation_id", state.fleet.ids[supplier])
    if free >= wanted:
        return None
    most = max(0, free)
    numbers = (
        (f"asked.{kind}", min(wanted, NUMBER_MAX)),
        (f"free_most.{kind}", most),
        (f"free.{kind}", most),
    )
    return Rejection(rejections.NO_CAPACITY, f"resources.{kind}", kind, numbers)


def _devices(state: State, room: Room, row: int, gpu: int) -> Devices | None:
    """Select devices for the new GPU amount, current ones first, or return None."""
    if not gpu:
        return ()
    leases, node = state.leases, state.leases.get(row, "node")
    free = free_until(state, room, node, leases.get(row, "ends_ms"))[1].copy()
    own = leases.devices(row)
    for device in own:
        free[device] += leases.get(row, "device_amount")
    candidates = _candidates(state, node, own)
    if gpu < DEVICE_UNITS:
        fits = [d for d in candidates if free[d] >= gpu and (not own or d in own)]
        return ((fits[0], gpu),) if fits else None
    whole = [d for d in candidates if free[d] == DEVICE_UNITS][: gpu // DEVICE_UNITS]
    kept = all(d in whole for d in own[: len(whole)])
    if len(whole) * DEVICE_UNITS != gpu or not kept:
        return None
    return tuple((device, DEVICE_UNITS) for device in sorted(whole))


def _candidates(state: State, node: int, own: list[int]) -> list[int]:
    """List the held devices, then others of the same models (any model if none is held)."""
    event = state.fleet.registered[node]
    models = event.devices if event else ()
    of_own = dict.fromkeys(models[device] for device in own if device < len(models))
    others = [d for d, model in enumerate(models) if d not in own and (model in of_own or not own)]
    return [device for device in own if device < len(models)] + others


def _no_devices(state: State, room: Room, row: int, demand: Vector) -> Rejection:
    free: Column = room.device_free[state.leases.get(row, "node")]
    numbers = (("asked.gpu", dict(demand)[GPU]), ("free_most.gpu", int(free.max(initial=0))))
    return Rejection(rejections.NO_CAPACITY, "gpu_models", GPU, numbers)
