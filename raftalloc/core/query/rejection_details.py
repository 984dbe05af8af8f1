"""Add details from the current state to a rejection before returning it to the caller.

The stored rejection is left unchanged, because replicas of every version must produce the same
bytes.
"""

from collections import Counter
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.decide.reservations.lifecycle import admit, build_planner
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, CommandEnvelope, Origin, Reserve
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, base_kind
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.rejections.messages import NODES_NAMED_MAX
from raftalloc.core.model.rejections.record import ReservedQuota
from raftalloc.core.model.resources.sum_kinds import is_sum_kind
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.reservations import compile_reserved
from raftalloc.core.placement.topology import eligible_nodes, unknown_attributes
from raftalloc.core.query.budget_renewal import with_budget_details
from raftalloc.core.query.hidden_causes import with_hidden_cause, with_reservation_taints
from raftalloc.core.query.late_reservations import find_keeper, find_late
from raftalloc.core.query.lost_nodes import usage_on_lost_nodes
from raftalloc.core.query.own_reservations import find_drawable
from raftalloc.core.query.unready_nodes import (
    has_unready,
    unready_for_request,
    unready_for_reservation,
)
from raftalloc.core.quota import checks, durations
from raftalloc.core.scheduler.capacity_waits.waits import expected_to_end
from raftalloc.core.scheduler.feasibility import compile_request
from raftalloc.core.scheduler.reservations.booking.budgets import check_booking
from raftalloc.core.scheduler.reservations.booking.search import Plan, Planner
from raftalloc.core.scheduler.reservations.draws import overruns
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.quotas.tenancy import Agent, tenant_of
from raftalloc.core.state.reservations.access import may_draw, resolve_name
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State


def add_rejection_details(
    state: State, envelope: CommandEnvelope, rejection: Rejection, view: TenantView | None = None
) -> Rejection:
    """Name the missing node attribute, owning principal or unready nodes that are the cause.

    For a reservation, also name the earliest window that fits, and the work in its way. That is only the
    caller's own work, unless `view` shows more.
    """
    work.spend()
    rejection = with_subtypes(state, rejection)
    command = envelope.command
    if isinstance(command, Allocate):
        command = durations.with_default(state, command)
        rejection = with_hidden_cause(state, command, envelope.origin, rejection)
    if isinstance(command, Reserve):
        rejection = with_reservation_taints(state, command, rejection)
    lacks_budget = rejection.code == rejections.BUDGET_EXCEEDED
    if isinstance(command, Reserve) and rejections.may_fit_later(rejection) and not lacks_budget:
        rejection = _with_earliest_start(state, command, envelope.origin.principal, rejection)
        rejection = _with_tentative(state, command, envelope.origin.principal, rejection, view)
    if isinstance(command, Allocate) and rejection.code == rejections.UNSATISFIABLE:
        rejection = _with_reserved_nodes(state, command, envelope.origin.principal, rejection)
    if lacks_budget:
        spender = getattr(command, "caller", command)
        return with_budget_details(state, spender, envelope.origin.principal, rejection)
    if rejection.code == rejections.WRONG_OWNER and rejection.field != rejections.HOLDER:
        return _with_owner(state, envelope.origin.principal, rejection)
    if rejection.code == rejections.QUOTA_EXCEEDED and isinstance(command, Allocate):
        rejection = _with_reservation(state, command, envelope.origin.principal, rejection)
    if state.reservations.at_risk and isinstance(command, Allocate):
        rejection = _with_late(state, command, envelope.origin, rejection)
    if rejection.code == rejections.QUOTA_EXCEEDED and state.fleet.lost_ms:
        tenant = tenant_of(state, envelope.origin.principal, getattr(command, "agent_type", ""))
        return _with_lost_nodes(state, Agent(getattr(command, "agent_id", ""), tenant), rejection)
    if (rejection.code, rejection.field) == (rejections.NO_CAPACITY, "resources"):
        unknown = unknown_attributes(state, command.terms) if isinstance(command, Allocate) else ()
        if unknown:
            return replace(rejection, field=rejections.TERMS, subject=unknown[0])
    if rejection.code == rejections.NO_CAPACITY and isinstance(command, Allocate):
        rejection = _with_drawable(state, command, envelope.origin, rejection)
    if rejection.code == rejections.NO_CAPACITY and isinstance(command, Allocate | Reserve):
        rejection = _with_capacity(state, command, envelope.origin, rejection)
    if rejection.code == rejections.NO_CAPACITY and has_unready(state):
        if isinstance(command, Allocate):
            queued = to_queued(state, command, envelope.origin)
            return replace(rejection, unready=unready_for_request(state, queued))
        if isinstance(command, Reserve):
            return replace(rejection, unready=unready_for_reservation(state, command))
    return rejection


def with_subtypes(state: State, rejection: Rejection) -> Rejection:
    """List the offered kinds under an exceeded sum, or beside a kind that nothing offers."""
    kind = _kind_of(rejection)
    if rejection.code == rejections.QUOTA_EXCEEDED and is_sum_kind(kind):
        total = kind
    elif rejection.code == rejections.UNKNOWN_KIND:
        total = state.kinds.sum_name(rejection.subject)
    elif rejection.code == rejections.UNSATISFIABLE and (f"largest.{kind}", 0) in rejection.numbers:
        total = state.kinds.sum_name(kind)
    else:
        return rejection
    offered = [
        name for name, amount in zip(state.kinds.names, state.fleet.totals, strict=False) if amount
    ]
    if not total or kind in offered:
        return rejection
    return replace(
        rejection,
        subtypes=tuple(sorted(name for name in offered if state.kinds.sum_name(name) == total)),
    )


def _with_capacity(
    state: State, command: Allocate | Reserve, origin: Origin, rejection: Rejection
) -> Rejection:
    """Add the total of the short kind on the suppliers that the command may use."""
    if f"free.{rejection.subject}" not in dict(rejection.numbers):
        return rejection
    demand = (
        compile_request(state, to_queued(state, command, origin))
        if isinstance(command, Allocate)
        else compile_reserved(state, command, command.demand)
    )
    column = state.kinds.column(rejection.subject)
    if not isinstance(demand, Demand) or demand.roles or column < 0:
        return rejection
    if column in dict(demand.provider_parts):
        rows = np.array(ready_providers(state, demand, column), np.int64)
    else:
        rows = np.flatnonzero(eligible_nodes(state, demand))
    if rejection.subject == GPU and demand.size_constraints:
        cards = state.fleet.installed_mask(*demand.requested_cards)[rows]
        return replace(rejection, capacity=int(cards.sum()) * DEVICE_UNITS)
    return replace(rejection, capacity=exact_sum(state.fleet.matrix.capacity[:, column].take(rows)))


def _with_earliest_start(
    state: State, command: Reserve, principal: str, rejection: Rejection
) -> Rejection:
    planner = build_planner(state, command, principal)
    # A reservation in use cannot take another window.
    if command.earliest or rejection.field == "name" or isinstance(planner, Rejection):
        return rejection
    plan = planner.earliest(max(command.start_ms, state.now_ms))
    if isinstance(plan, Rejection) or check_booking(state, command, plan):
        return rejection
    return replace(
        rejection, numbers=(*rejection.numbers, (rejections.EARLIEST_START, plan.start_ms))
    )


def _with_tentative(
    state: State, command: Reserve, principal: str, rejection: Rejection, view: TenantView | None
) -> Rejection:
    """Mark a future window that only work without an end keeps from being booked."""
    is_single_window = not (command.cron or command.trigger or command.earliest)
    if command.tentative or not is_single_window or rejection.field == "name":
        return rejection
    if command.start_ms <= state.now_ms:
        return rejection
    tentative = replace(command, tentative=True)
    planner = build_planner(state, tentative, principal)
    if isinstance(planner, Rejection):
        return rejection
    plan = admit(state, tentative, planner.at(command.start_ms), principal)
    if isinstance(plan, Rejection):
        return rejection
    get = state.allocations.get
    names = [
        f"allocation {get(row, 'id')} of {state.strings.text(get(row, 'agent'))}"
        for row in work.counted(_rows_in_the_way(state, planner, plan, rejection), 10)
        if state.strings.text(get(row, "principal")) == principal
        or (view is not None and view.sees_id(get(row, "id")))
    ]
    return replace(rejection, fits_tentatively=True, in_the_way=_list_first(names))


def _rows_in_the_way(state: State, planner: Planner, plan: Plan, rejection: Rejection) -> list[int]:
    """Return the allocation rows without an end that hold what a tentative plan lacks, largest first."""
    allocations = state.allocations
    short_kind = _kind_of(rejection)
    kinds = [short_kind] if short_kind else [kind for slot, _ in plan.slots for kind, _ in slot]
    bases = dict.fromkeys(map(base_kind, work.counted(kinds, 1)))
    suppliers = dict.fromkeys(row for rows in plan.occupied for row in rows)
    quota = rejection.subject if rejection.code == rejections.QUOTA_EXCEEDED else ""
    endless = np.setdiff1d(expected_to_end(state, FOREVER_MS, state.now_ms), planner.evictable)
    held: Counter[int] = Counter()
    for row in work.counted(endless.tolist(), 10):
        agent_type = state.strings.text(allocations.get(row, "agent_type"))
        is_in_quota = bool(quota) and quota in state.tenant_names(agent_type)
        for column, amount, supplier in allocations.parts(row):
            if base_kind(state.kinds.names[column]) in bases and (
                is_in_quota or supplier in suppliers
            ):
                held[row] += amount
    return [row for row, _ in held.most_common()]


def _with_reserved_nodes(
    state: State, command: Allocate, principal: str, rejection: Rejection
) -> Rejection:
    """Name the reservation's nodes if the constraints of a draw rule out all of them."""
    if rejection.field != "constraints" or not (command.reservation_id or command.reservation):
        return rejection
    group = state.reservations.resolve(
        command.reservation_id or resolve_name(state, command, principal)
    )
    node_ids = [each.event.node_id for each in work.counted(group, 1) if each.event.node_id]
    if not (node_ids and may_draw(state, group[0].event, principal, command.agent_type)):
        return rejection
    rows = [state.fleet.row(node_id) for node_id in node_ids]
    # `run` and `local=True` pin the host name, so their users gave no constraint.
    pins = tuple(each for each in command.constraints if each.key == "hostname")
    if not state.fleet.constraint_mask(pins)[rows].any():
        return replace(rejection, field="reservation", reserved_nodes=_list_nodes(node_ids))
    is_allowed = state.fleet.constraint_mask(command.constraints)[rows]
    pool = command.terms.pool
    if any(
        ok and pool in ("", state.fleet.pool(row)) for ok, row in zip(is_allowed, rows, strict=True)
    ):
        return rejection
    return replace(rejection, reserved_nodes=_list_nodes(node_ids))


def _list_nodes(node_ids: list[str]) -> str:
    return ("node " if len(node_ids) == 1 else "nodes ") + _list_first(node_ids)


def _list_first(names: list[str]) -> str:
    others = len(names) - NODES_NAMED_MAX
    return ", ".join(names[:NODES_NAMED_MAX]) + (f" and {others} more" if others > 0 else "")


def _with_drawable(
    state: State, command: Allocate, origin: Origin, rejection: Rejection
) -> Rejection:
    """Name the caller's open reservation that has the capacity which the request lacks."""
    if not state.reservations.groups:
        return rejection
    if reservation_id := find_drawable(state, to_queued(state, command, origin)):
        return replace(rejection, reserved=ReservedQuota(reservation_id, "", 0))
    return rejection


def _with_reservation(
    state: State, command: Allocate, principal: str, rejection: Rejection
) -> Rejection:
    """Name the earliest reservation that the caller may use, and whose quota the request lacks."""
    if command.reservation_id or command.reservation:
        return rejection
    kind = _kind_of(rejection)
    asked = rejection.number(f"asked.{kind}")
    excess = asked + rejection.number(f"used.{kind}") - rejection.number(f"limit.{kind}")
    end_ms = state.now_ms + command.duration_ms if command.duration_ms else FOREVER_MS
    groups = work.counted(state.reservations.groups.values(), 10)
    for group in sorted(groups, key=lambda each: each.first.event.start_ms):
        booking = group.first.event
        is_open = group.first.open
        amounts = group.amounts.remaining if is_open else group.amounts.reserved
        if (
            kind in amounts
            and booking.start_ms < end_ms
            and not state.reservations.is_late(group.first, state.now_ms)
            and (
                overruns.most_drawable(state, group, command.priority)[kind] >= asked
                if is_open
                else amounts[kind].sum() >= excess
            )
            and rejection.subject in state.tenant_names(booking.agent_type)
            and may_draw(state, booking, principal, command.agent_type)
        ):
            number = booking.template_id or group.first.group_id
            start_ms = 0 if is_open else booking.start_ms
            return replace(
                rejection, reserved=ReservedQuota(number, state.templates.name(number), start_ms)
            )
    return rejection


def _kind_of(rejection: Rejection) -> str:
    return next((name.partition(".")[2] for name, _ in rejection.numbers if "." in name), "")


def _with_late(state: State, command: Allocate, origin: Origin, rejection: Rejection) -> Rejection:
    """Name the late reservation that the request draws from, or that keeps its quota."""
    if rejection.code == rejections.RESERVATION_NOT_OPEN:
        return replace(rejection, late=find_late(state, int(rejection.subject)))
    if rejection.code != rejections.QUOTA_EXCEEDED or rejection.reserved:
        return rejection
    rule = checks.AGENT if rejection.field.startswith("agent_id") else checks.LIMIT
    queued = to_queued(state, command, origin)
    return replace(
        rejection, late=find_keeper(state, queued, rejection.subject, _kind_of(rejection), rule)
    )


def _with_lost_nodes(state: State, caller: Agent, rejection: Rejection) -> Rejection:
    kind = _kind_of(rejection)
    agent = caller if rejection.field.startswith("agent_id") else None
    nodes = [node for node, _ in usage_on_lost_nodes(state, rejection.subject, kind, agent)]
    return replace(rejection, lost_nodes=_list_nodes(nodes)) if nodes else rejection


def _with_owner(state: State, caller: str, rejection: Rejection) -> Rejection:
    """Add the owner, parsing the stored subject as a type and an ID: `allocation 7`."""
    object_type, _, object_id = rejection.subject.partition(" ")
    owner = _find_owner(state, object_type, int(object_id))
    if owner in ("", caller):
        return rejection  # It has ended, or belongs to another agent of this principal.
    numbers = (("id", int(object_id)),)
    return replace(rejection, field=rejections.PRINCIPAL, subject=owner, numbers=numbers)


def _find_owner(state: State, object_type: str, object_id: int) -> str:
    """Return the owning principal, or an empty string if the object does not exist."""
    if object_type == "allocation":
        row = state.allocations.row(object_id)
        return state.strings.text(state.allocations.get(row, "principal")) if row >= 0 else ""
    if object_type == "request":
        pending = state.queue.requests.get(object_id)
        return pending.queued.principal if pending else ""
    if object_type == "reservation":
        reservation = state.find_reservation(object_id)
        return reservation.principal if reservation else ""
    delegation = state.delegations.by_id.get(object_id)
    return delegation.event.principal if delegation else ""
