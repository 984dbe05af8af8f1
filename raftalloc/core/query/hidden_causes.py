"""Add to a request's rejection what its stored form leaves out: taints, a tighter limit or a spent budget."""

from dataclasses import replace

import numpy as np

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Origin, Reserve
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.quotas.periods import COST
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
from raftalloc.core.placement.reservations import compile_reserved
from raftalloc.core.query.budget_renewal import with_spending
from raftalloc.core.query.conditions import describe_conditions, taints_to_tolerate, tolerating_all
from raftalloc.core.query.request_prices import describe_price
from raftalloc.core.scheduler.feasibility import (
    end_time_ms,
    known_options,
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
            rejection = with_spending(state, command, origin.principal, rejection)
            if rejection.number(f"left_time.{COST}") and not command.reservation_id:
                price = describe_price(state, to_queued(state, command, origin))
                return replace(rejection, price=price)
        case rejections.UNSATISFIABLE | rejections.NO_CAPACITY:
            if state.kinds.scope(rejection.subject) == NODE:
                nodes = describe_conditions(command.terms.pool, command.constraints)
                rejection = replace(rejection, nodes=nodes) if nodes else rejection
            if state.fleet.count_untolerated_taints(command.terms.tolerations).any():
                return _with_taints(state, to_queued(state, command, origin), rejection)
    return rejection


def with_reservation_taints(state: State, command: Reserve, rejection: Rejection) -> Rejection:
    """Name the taints of the only nodes that could hold a reservation, which cannot tolerate any."""
    if rejection.code != rejections.UNSATISFIABLE:
        return rejection
    if rejection.field not in ("constraints", "tolerations"):
        return rejection
    demand = compile_reserved(state, command, command.demand)
    if isinstance(demand, Demand) and (taints := _taints_when_idle(state, demand, 1)):
        return replace(rejection, field="resources", subject="", taints=taints)
    return rejection


def _with_taints(state: State, queued: Queued, rejection: Rejection) -> Rejection:
    """Name the taints without which one of a request's options would fit, now or on an idle fleet."""
    if queued.terms.roles or queued.reservation_id:
        return rejection
    members = required_members(state, queued)
    for option, demand in known_options(state, queued):
        if not demand.node_parts:
            continue
        if rejection.code == rejections.NO_CAPACITY:
            if taints := _taints_now(state, option, demand, members):
                return replace(rejection, taints=taints)
        elif taints := _taints_when_idle(state, demand, members):
            return replace(rejection, field="tolerations", subject="", taints=taints)
    # A large enough node is tainted and lacks something else, so neither is the cause.
    is_confined = queued.constraints or queued.terms.pool
    if rejection.field == "constraints" and rejection.subject and not is_confined:
        return replace(rejection, field=f"resources.{rejection.subject}")
    return rejection


def _taints_when_idle(state: State, demand: Demand, members: int) -> tuple[str, ...]:
    tolerant = tolerating_all(demand)
    if max_members_when_empty(state, tolerant) < members:
        return ()
    rows = np.flatnonzero(matching_nodes(state, tolerant))
    return taints_to_tolerate(state, demand, rows, members_when_empty(state, demand, rows), members)


def _taints_now(state: State, option: Queued, demand: Demand, members: int) -> tuple[str, ...]:
    tolerant = tolerating_all(demand)
    capacity = FreeCapacity(state)
    rows = np.flatnonzero(feasible_nodes(state, capacity, tolerant))
    room = members_per_node(state, capacity, demand, rows)
    taints = taints_to_tolerate(state, demand, rows, room, members)
    if taints and place_members(
        state, capacity, option, tolerant, end_time_ms(state, option), members
    ):
        return taints
    return ()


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
