"""Build quota and capacity rejections that identify the shortage and its size.

The rejection's field names the cause. `model.rejections` formats the message.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core.model import rejections
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.filters import feasible, possible_members
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.placement.topology import standing
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column, exact_sum
from raftalloc.core.state.root import State


def quota_rejection(state: State, row: int, column: int, asked: int, used: int) -> Rejection:
    """Build `QUOTA_EXCEEDED`. `used` includes held amounts and the peak booked amount."""
    quotas, kind = state.quotas, state.kinds.names[column]
    numbers = (
        (f"asked.{kind}", min(asked, NUMBER_MAX)),
        (f"limit.{kind}", int(quotas.limit[row, column])),
        (f"used.{kind}", used),
    )
    return Rejection(rejections.QUOTA_EXCEEDED, f"resources.{kind}", quotas.names[row], numbers)


def unsatisfiable(state: State, ask: Ask, members: int) -> Rejection:
    """Build `UNSATISFIABLE` for a demand that would not fit an empty fleet.

    The field gives the cause:

        resources.KIND  the largest node or provider is too small
        constraints     the nodes that are large enough fail the constraints
        gpu_models      no node has enough matching devices
        count           one member fits, but not the gang
        resources       no single node has every kind
    """
    fleet = state.fleet
    may = fleet.is_node & fleet.constraint_mask(ask.constraints_and_pool)
    matching = np.flatnonzero(may & (fleet.taints_minded(ask.terms.tolerations) == 0))
    if ask.node_parts and not len(matching):
        away = _kept_away(state, ask, may)
        if away is not None:
            return away
    providers = np.array(fleet.providers(), np.int64)
    for column, amount in ask.parts:
        on_node = (column, amount) in ask.node_parts
        rows = matching if on_node else providers
        largest = int(fleet.matrix.capacity[rows, column].max(initial=0))
        if largest >= amount:
            continue
        others = fleet.matrix.capacity[np.flatnonzero(fleet.is_node), column]
        if on_node and int(others.max(initial=0)) >= amount:
            return off_constraints(state, column, amount, largest=largest, matching=len(matching))
        kind = state.kinds.names[column]
        numbers = ((f"asked.{kind}", amount), (f"largest.{kind}", largest))
        return Rejection(rejections.UNSATISFIABLE, f"resources.{kind}", kind, numbers)
    possible = possible_members(state, ask)
    if possible:
        gang = (("members", members), ("members_possible", min(possible, NUMBER_MAX)))
        return Rejection(rejections.UNSATISFIABLE, "count", "", gang)
    if ask.gpu:
        empty = np.where(fleet.model_mask(()), DEVICE_UNITS, 0)
        most = most_on_devices(empty[matching], fleet.model_mask(ask.models)[matching], ask.gpu)
        if most < ask.gpu:
            numbers = (("asked.gpu", ask.gpu), ("largest.gpu", most))
            return Rejection(rejections.UNSATISFIABLE, "gpu_models", "gpu", numbers)
    return Rejection(
        rejections.UNSATISFIABLE, "resources", "", (("nodes_matching", len(matching)),)
    )


def _kept_away(state: State, ask: Ask, may: Mask) -> Rejection | None:
    """Return `UNSATISFIABLE` if the pool is empty or taints exclude every matching node."""
    fleet, pool = state.fleet, ask.terms.pool
    numbers = (("nodes_matching", int(may.sum())),)
    if pool and not np.any(fleet.is_node & fleet.constraint_mask(ask.constraints_and_pool[-1:])):
        return Rejection(rejections.UNSATISFIABLE, "pool", pool, numbers)
    if may.any():
        return Rejection(rejections.UNSATISFIABLE, "tolerations", "", numbers)
    return None


def off_constraints(
    state: State, column: int, amount: int, *, largest: int, matching: int
) -> Rejection:
    """Build `UNSATISFIABLE` for constraints that match no node of sufficient size."""
    kind = state.kinds.names[column]
    numbers = (
        (f"asked.{kind}", amount),
        (f"largest.{kind}", largest),
        ("nodes_matching", matching),
    )
    return Rejection(rejections.UNSATISFIABLE, "constraints", kind, numbers)


def no_capacity(state: State, ask: Ask, members: int, among: Mask | None = None) -> Rejection:
    """Build `NO_CAPACITY`, optionally restricted to the `(rows,)` mask `allowed_nodes`.

    The field gives the cause:

        resources.KIND  no node or provider has enough free
        gpu_models      too little is free on matching devices
        resources       each kind is free somewhere, but not all on one node
        count           the whole gang does not fit
        duration_ms     a reservation needs the capacity before the request would end
    """
    fleet = state.fleet
    ready = standing(state, ask) if among is None else standing(state, ask) & among
    nodes = np.flatnonzero(ready)
    providers = np.array([r for r in fleet.providers() if fleet.is_ready[r]], np.int64)
    counts = (("members", members), ("nodes_ready", len(nodes)))
    for column, amount in ask.parts:
        rows = nodes if (column, amount) in ask.node_parts else providers
        free = fleet.matrix.free[rows, column]
        if int(free.max(initial=0)) >= amount:
            continue
        kind = state.kinds.names[column]
        numbers = (
            (f"asked.{kind}", amount),
            (f"free_most.{kind}", int(free.max(initial=0))),
            (f"free.{kind}", exact_sum(np.maximum(free, 0))),
        )
        return Rejection(rejections.NO_CAPACITY, f"resources.{kind}", kind, numbers + counts)
    if ask.gpu:
        models = fleet.model_mask(ask.models)[nodes]
        most = most_on_devices(fleet.device_free[nodes], models, ask.gpu)
        if most < ask.gpu:
            devices = (("asked.gpu", ask.gpu), ("free_most.gpu", most))
            return Rejection(rejections.NO_CAPACITY, "gpu_models", "gpu", devices + counts)
    able = len(providers)
    if ask.node_parts:
        able = int((feasible(state, Room(state), ask) & ready).sum())
    field = "count" if members > 1 else "duration_ms"
    field = field if able else "resources"
    return Rejection(rejections.NO_CAPACITY, field, "", (*counts, ("nodes_able", able)))


def most_on_devices(free: Column, models: Mask, gpu: int) -> int:
    """Return the most GPU units on any node: on one device for a fraction, else whole ones.

    `free` and `models` have shape `(rows, devices)`.
    """
    if gpu < DEVICE_UNITS:
        return int(np.where(models, free, 0).max(initial=0))
    whole = np.sum((free == DEVICE_UNITS) & models, axis=1)
    return int(whole.max(initial=0)) * DEVICE_UNITS
