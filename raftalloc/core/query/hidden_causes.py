"""Add to a request's rejection what its stored form leaves out: taints, a tighter limit or a spent budget."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.rejections.record import AncestorLimit
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import (
    feasible_nodes,
    matching_nodes,
    max_members_when_empty,
    members_when_empty,
)
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import members_per_node
from raftalloc.core.query.budget_renewal import with_spending
from raftalloc.core.query.conditions import describe_conditions, taints_to_tolerate, tolerating_all
from raftalloc.core.scheduler.feasibility import (
    compile_request,
    end_time_ms,
    place_members,
    required_members,
)
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.root import State


def with_hidden_cause(
    state: State, command: Allocate, origin: Origin, rejection: Rejection
) -> Rejection:
    match rejection.code:
        case rejections.QUOTA_EXCEEDED:
            return _with_ancestor(state, rejection)
        case rejections.BUDGET_EXCEEDED:
            return with_spending(state, command, origin.principal, rejection)
        case rejections.UNSATISFIABLE | rejections.NO_CAPACITY:
            if state.kinds.scope(rejection.subject) == NODE:
                nodes = describe_conditions(command.terms.pool, command.constraints)
                rejection = replace(rejection, nodes=nodes) if nodes else rejection
            if state.fleet.count_untolerated_taints(command.terms.tolerations).any():
                return _with_taints(state, to_queued(state, command, origin), rejection)
    return rejection


def _with_taints(state: State, queued: Queued, rejection: Rejection) -> Rejection:
    """Name the taints without which a request would fit, now or on an idle fleet."""
    demand = compile_request(state, queued)
    if not isinstance(demand, Demand) or demand.roles or queued.reservation_id:
        return rejection
    if not demand.node_parts:
        return rejection
    tolerant = tolerating_all(demand)
    members = required_members(state, queued)
    if rejection.code == rejections.UNSATISFIABLE:
        rows = np.flatnonzero(matching_nodes(state, tolerant))
        taints = taints_to_tolerate(
            state, demand, rows, members_when_empty(state, demand, rows), members
        )
        if not taints or max_members_when_empty(state, tolerant) < members:
            return rejection
        return replace(rejection, field="tolerations", subject="", taints=taints)
    capacity = FreeCapacity(state)
    rows = np.flatnonzero(feasible_nodes(state, capacity, tolerant))
    room = members_per_node(state, capacity, demand, rows)
    taints = taints_to_tolerate(state, demand, rows, room, members)
    if taints and place_members(
        state, capacity, queued, tolerant, end_time_ms(state, queued), members
    ):
        return replace(rejection, taints=taints)
    return rejection


def _with_ancestor(state: State, rejection: Rejection) -> Rejection:
    """Name the ancestor whose limit leaves less room than the exceeded one."""
    if not (rejection.field.startswith("resources.") or rejection.field == "agent_id"):
        return rejection
    kind = rejection.numbers[0][0].partition(".")[2]
    room = rejection.number(f"limit.{kind}") - rejection.number(f"used.{kind}")
    ancestor = tightest_ancestor(state, state.quotas.row(rejection.subject), kind)
    if ancestor and ancestor.free < max(room, 0):
        return replace(rejection, ancestor=ancestor)
    return rejection


def tightest_ancestor(state: State, row: int, kind: str) -> AncestorLimit | None:
    """Return the hard limit above a quota that has the least room for a kind, if there is any."""
    quotas = state.quotas
    column = state.kinds.column(kind)
    columns = (column, quotas.sum_columns[column]) if column in quotas.sum_columns else (column,)
    _, *ancestors = quotas.chain(row)
    limits = (
        AncestorLimit(quotas.names[each], kind, limit, max(quotas.free(each, counted), 0))
        for each in ancestors
        for counted in columns
        if each not in quotas.soft and (limit := quotas.limit.item(each, counted)) != NO_LIMIT
    )
    return min(limits, key=lambda each: (each.free, each.limit), default=None)
