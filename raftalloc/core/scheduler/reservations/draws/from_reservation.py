"""Allocate from an open reservation.

A draw takes part of the capacity held on the reservation's rows and devices. It needs no quota or
fleet capacity check, because both were set aside when the reservation opened. Allocation counts and
most budgets are not set aside, so they are checked.

The main entry points:

    plan_reserved       chooses a reservation for each member of a request, or rejects it
    assign_members      chooses them for as many members as fit, without checking quotas
    check_draw_quota    checks the overruns, allocation counts, per-agent limits and budgets
    draw_placement      gives one checked member its suppliers and GPUs
    check_growth        checks a resize of a draw
    check_replacement   checks a migration of a draw

A reservation of several nodes is a group, with one reservation per node. `assign_members` spreads a
request's members over them. With `if_undrawn`, it pretends that nothing is drawn, and so answers
whether the request could ever fit. Only such a request may keep capacity from others while it waits.

A reservation's supplier can change when it is placed again, and is missing while it is at risk.
Three things bound a draw:

    _check_remaining               earlier draws have left enough of the reserved amounts
    _check_available               there is a supplier, and preempted work has vacated it
    _check_suppliers_and_devices   the supplier suits the request and is serving, and the GPUs fit

The code `RESERVATION_AT_RISK` is wider than that term. `_check_available` also returns it when the
supplier exists, but does not have the amount vacant yet.

A `Reservation` has several sets of amounts. Here, 2 GPUs of 1000 units are reserved, a draw takes half
of the first, and then the reservation moves to another node while the draw stays behind:

                                                     opened       drawn        moved
    event.devices   booked, by GPU                   1000, 1000   1000, 1000   1000, 1000
    remaining       undrawn, by kind                 2000         1500         1500
    held            set aside on suppliers, by kind  2000         1500         2000
    devices         set aside on the node, by GPU    1000, 1000   500, 1000    1000, 1000

So every draw lowers `remaining`, but only a draw on the current supplier lowers `held` and `devices`.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CRITICAL, FIRST_FIT
from raftalloc.core.model.events import AWAITING_CAPACITY, Queued
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.scheduling.placement_spec import GANG_ANY
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import choose_by_policy
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.placement.own_cards import OwnUnits, own_units
from raftalloc.core.placement.providers import chosen_providers
from raftalloc.core.quota import checks
from raftalloc.core.quota.request_costs import Candidates
from raftalloc.core.scheduler.feasibility import required_members
from raftalloc.core.scheduler.rejections import constraint_rejection
from raftalloc.core.scheduler.reservations.draws import overruns
from raftalloc.core.state.quotas.tenancy import agent_of
from raftalloc.core.state.reservations.table import SERVING_STATES, Group, Reservation
from raftalloc.core.state.root import State


def plan_reserved(
    state: State, group: Group, queued: Queued, demand: Demand, limits: Column | None = None
) -> list[int] | Rejection:
    """Return the reservation ID for every member of a request, or a rejection.

    `limits` caps the members on each node, by fleet row. It is ignored for a group of one.
    """
    subject = str(queued.reservation_id)
    booking = group.first.event
    if len(group.by_id) == 1:
        rejection = _check_draw(state, group.first, queued, demand)
        return rejection or [booking.reservation_id] * queued.count
    ids = assign_members(state, group, queued, demand, queued.count, limits=limits)
    if len(ids) == queued.count:
        return check_draw_quota(state, group.first, queued, demand, len(ids)) or ids
    # If no node can take a single member, the reason of the most promising one says more.
    closest = _closest_to_fitting(state, group, queued, demand)
    numbers = (("members", queued.count), ("members_possible", len(ids)))
    rejection = _check_draw(state, closest, replace(queued, count=1), demand)
    return rejection or Rejection(rejections.RESERVATION_EXHAUSTED, "count", subject, numbers)


def _closest_to_fitting(state: State, group: Group, queued: Queued, demand: Demand) -> Reservation:
    """Return a reservation that can supply one member, or else has the amounts for one."""
    ids = _fill(state, group, demand, 1, if_undrawn=False)
    if ids:
        return group.by_id[ids[0]]
    fitting = group.amounts.fitting(queued.demand, if_undrawn=False)
    return next((reservation for reservation, _ in fitting), group.first)


def assign_members(
    state: State,
    group: Group,
    queued: Queued,
    demand: Demand,
    members: int,
    *,
    if_undrawn: bool = False,
    limits: Column | None = None,
) -> list[int]:
    """Return a reservation ID for as many of `members` as fit, filling the nodes in order.

    With `if_undrawn`, assume that the group is open and that nothing is drawn from it. With topology
    rules or a gang layout, gang placement chooses the nodes instead of the order.
    """
    if not (demand.node_parts and (demand.spec.has_topology_rules or demand.spec.gang_layout)):
        return _fill(state, group, demand, members, if_undrawn=if_undrawn, limits=limits)
    fitting = work.counted(_fitting(state, group, demand, if_undrawn, limits), 2)
    # The most members that each reservation may take, by its ID.
    room = {reservation.event.reservation_id: min(count, members) for reservation, count in fitting}
    # The amounts give an upper bound. Checking suppliers and GPUs costs more, so do that only for the
    # chosen nodes, and repeat if one falls short. Each round lowers `room`, so the loop ends.
    while True:
        ids = _place_in_room(state, room, queued, demand, members)
        short = find_short(state, group, demand, ids, if_undrawn=if_undrawn)
        if not short:
            return ids
        room |= short


def find_short(
    state: State, group: Group, demand: Demand, ids: list[int], *, if_undrawn: bool = False
) -> dict[int, int]:
    """Return the members possible in each reservation that cannot supply all that `ids` assign to it."""
    count_fitting = _count_undrawn if if_undrawn else _count_available
    short = {}
    for reservation_id, assigned in Counter(ids).items():
        count = count_fitting(state, group.by_id[reservation_id], demand, assigned)
        if count < assigned:
            short[reservation_id] = count
    return short


def _fitting(
    state: State, group: Group, demand: Demand, if_undrawn: bool, limits: Column | None
) -> Iterator[tuple[Reservation, int]]:
    """Yield each reservation whose amounts cover a member, and how many members they cover."""
    for reservation, most in group.amounts.fitting(demand.resources, if_undrawn=if_undrawn):
        if limits is not None:
            most = min(most, limits.item(state.fleet.row(reservation.event.node_id)))
        if most > 0:
            yield reservation, most


def _fill(
    state: State,
    group: Group,
    demand: Demand,
    members: int,
    *,
    if_undrawn: bool,
    limits: Column | None = None,
) -> list[int]:
    """Assign members without topology rules, by filling one reservation after another."""
    count_fitting = _count_undrawn if if_undrawn else _count_available
    ids: list[int] = []
    matches = state.fleet.constraint_mask(demand.constraints_and_pool)
    for reservation, most in _fitting(state, group, demand, if_undrawn, limits):
        work.spend(2)
        if demand.node_parts and not matches[state.fleet.row(reservation.event.node_id)]:
            continue
        count = count_fitting(state, reservation, demand, min(most, members - len(ids)))
        ids += [reservation.event.reservation_id] * count
        if len(ids) == members:
            break
    return ids


def _place_in_room(
    state: State, room: dict[int, int], queued: Queued, demand: Demand, members: int
) -> list[int]:
    """Apply topology rules and gang layouts, given the members that fit in each reservation."""
    fleet = state.fleet
    capacity = FreeCapacity(state).copy()
    by_id = state.reservations.by_id
    work.spend(50 + len(room) // 2 + len(fleet.ids) // 20)
    by_row = {
        fleet.row(by_id[reservation_id].event.node_id): reservation_id for reservation_id in room
    }
    by_row.pop(-1, None)  # Reservations that have no node.
    counts = np.array([room[reservation_id] for reservation_id in by_row.values()], np.int64)
    # Reuse gang placement on a made-up fleet, where each node has room for just its count.
    capacity.planned_starts = None
    capacity.free[:] = 0
    capacity.device_free = np.where(fleet.model_mask(()), DEVICE_UNITS, 0)
    for column, amount in demand.node_parts:
        capacity.free[list(by_row), column] = amount * counts
    layout = demand.spec.gang_layout if queued.gang else GANG_ANY
    # Keep only the hard rules. Scores mean nothing on that fleet, and the providers are already chosen.
    spec = replace(demand.spec, scorers=(), gang_layout=layout)
    on_nodes = replace(demand, provider_parts=(), policy=FIRST_FIT, spec=spec, throttleable=False)
    placements = place_gang(
        state, capacity, on_nodes, members, required_members(state, queued), end_ms=0
    )
    return [by_row[placement.node] for placement in placements or ()]


def _count_available(state: State, reservation: Reservation, demand: Demand, most: int) -> int:
    """Count the members that a reservation can supply now. Its remaining amounts must cover `most`."""

    def is_blocked(count: int) -> bool:
        device_checks = count if demand.gpu else 0
        work.spend(20 + 20 * device_checks)
        return bool(
            _check_available(state, reservation, demand, count)
            or _check_suppliers_and_devices(state, reservation, demand, count)
        )

    if not is_blocked(most):
        return most
    # The range starts at 1, so the index of the first blocked count is the last count that fits.
    return bisect_left(range(1, most), x=True, key=is_blocked)


def _count_undrawn(state: State, reservation: Reservation, demand: Demand, most: int) -> int:
    """Count the members that a reservation could supply if unused. Its amounts must cover `most`."""
    work.spend(20)
    is_placed = all(reservation.supplier(kind) for kind, _ in demand.resources)
    if not is_placed or _check_suppliers(state, reservation, demand):
        return 0
    if not demand.gpu:
        return most
    models = state.fleet.model_mask(*demand.cards)[state.fleet.row(reservation.event.node_id)]
    units = [amount for device, amount in reservation.event.devices if models[int(device)]]
    # A fraction of a GPU must fit on one device. Larger requests take whole devices.
    if demand.gpu < DEVICE_UNITS:
        return min(most, sum(amount // demand.gpu for amount in units))
    return min(most, units.count(DEVICE_UNITS) * DEVICE_UNITS // demand.gpu)


def check_draw_quota(
    state: State,
    reservation: Reservation,
    queued: Queued,
    demand: Demand,
    members: int,
    *,
    if_undrawn: bool = False,
) -> Rejection | None:
    """Check the quota rules that a reservation does not set aside. `if_undrawn` leaves out overruns."""
    if not if_undrawn and (rejection := _check_overruns(state, reservation, queued, members)):
        return rejection
    if not (state.quotas.specs or state.has_budgets or queued.terms.budget):
        return None
    queued = replace(queued, count=members)
    return (
        _check_counts(state, reservation, queued)
        or _check_agent_limits(state, reservation, queued, demand)
        or _check_budgets(state, reservation, queued, demand)
    )


def _check_draw(
    state: State, reservation: Reservation, queued: Queued, demand: Demand
) -> Rejection | None:
    """Return a rejection unless one reservation can supply every member of the request."""
    subject = str(queued.reservation_id)
    if not reservation.open:
        booking = reservation.event
        times = [("start_ms", booking.start_ms), ("end_ms", booking.end_ms)]
        if state.reservations.is_late(reservation, state.now_ms):
            times.append(("late_ms", state.now_ms - booking.start_ms))
        return Rejection(rejections.RESERVATION_NOT_OPEN, "reservation_id", subject, tuple(times))
    return (
        _check_remaining(reservation, queued)
        or _check_available(state, reservation, demand, queued.count)
        or _check_suppliers_and_devices(state, reservation, demand, queued.count)
        or check_draw_quota(state, reservation, queued, demand, queued.count)
    )


def check_growth(
    state: State, reservation: Reservation, growth: Queued, demand: Demand
) -> Rejection | None:
    """Return a rejection unless a reservation can add amounts to a draw. Devices are not checked.

    This serves a resize. `growth` requests only the added amounts.
    """
    return (
        _check_remaining(reservation, growth)
        or _check_overruns(state, reservation, growth, 1)
        or _check_available(state, reservation, demand, 1)
        or _check_suppliers(state, reservation, demand)
        or _check_agent_limits(state, reservation, growth, demand)
        or _check_budgets(state, reservation, growth, demand)
    )


def _check_remaining(reservation: Reservation, queued: Queued) -> Rejection | None:
    """Check that earlier draws have left enough of each kind."""
    for kind, amount in queued.demand:
        remaining = reservation.remaining.get(kind, 0)
        if remaining < amount * queued.count:
            requested = min(amount * queued.count, NUMBER_MAX)  # For all members together.
            subject = str(queued.reservation_id)
            numbers = ((f"asked.{kind}", requested), (f"left.{kind}", remaining))
            return Rejection(
                rejections.RESERVATION_EXHAUSTED, f"resources.{kind}", subject, numbers
            )
    return None


def is_left_behind(state: State, row: int) -> bool:
    """Return whether a draw uses a supplier that its reservation has moved away from."""
    reservation = state.reservations.by_id[state.allocations.get(row, "reservation_id")]
    return any(
        state.fleet.ids[supplier] != reservation.supplier(state.kinds.names[kind])
        for kind, _, supplier in state.allocations.parts(row)
        if state.kinds.names[kind] in reservation.held
    )


def check_replacement(state: State, row: int, demand: Demand) -> Rejection | None:
    """Return a rejection unless a draw's reservation has room for its replacement.

    `row` is the allocation row of the draw that migrates.
    """
    reservation = state.reservations.by_id[state.allocations.get(row, "reservation_id")]
    # Provider amounts need new room only if the reservation has changed their provider.
    moving = tuple(
        (kind, amount)
        for kind, amount, supplier in state.allocations.parts(row)
        if not state.fleet.is_node[supplier]
        and state.kinds.names[kind] in reservation.held
        and state.fleet.ids[supplier] != reservation.supplier(state.kinds.names[kind])
    )
    rejection = _check_available(state, reservation, replace(demand, provider_parts=moving), 1)
    return rejection or _check_suppliers_and_devices(state, reservation, demand, 1)


def _check_available(
    state: State, reservation: Reservation, demand: Demand, count: int
) -> Rejection | None:
    """Check that the reserved capacity has suppliers, and that departing work has vacated it.

    Only with the rule `guaranteed_reservations` can a reservation be booked over running work, or lack
    a supplier.
    """
    if not state.rules.guaranteed_reservations:
        return None
    reservation_id = reservation.event.reservation_id
    matrix = state.fleet.matrix
    numbers = (("id", reservation_id),)
    for column, amount in demand.requested_parts:
        kind = state.kinds.names[column]
        row = state.fleet.row(reservation.supplier(kind))
        if row < 0:
            return _no_supplier_rejection(state, reservation)
        # `held` is what the reservation has set aside there. Victims may still be using it.
        vacant = matrix.capacity.item(row, column) - matrix.used.item(row, column)
        if min(vacant, reservation.held[kind]) < amount * count:
            return Rejection(
                rejections.RESERVATION_AT_RISK, "resources", state.fleet.ids[row], numbers
            )
    return None


def _no_supplier_rejection(state: State, reservation: Reservation) -> Rejection:
    """Return a rejection whose field tells why a reservation has no supplier."""
    reservation_id = reservation.event.reservation_id
    numbers = (("id", reservation_id),)
    risk = state.reservations.at_risk[reservation_id]
    failed_node = risk.node_id
    if risk.reason == AWAITING_CAPACITY:  # A tentative booking still lacks room.
        return Rejection(rejections.RESERVATION_AT_RISK, "tentative", failed_node, numbers)
    if not failed_node:  # An elastic pool has yet to add the node.
        return Rejection(rejections.RESERVATION_AT_RISK, "pool", reservation.event.pool, numbers)
    return Rejection(rejections.RESERVATION_AT_RISK, "reservation_id", failed_node, numbers)


def _check_overruns(
    state: State, reservation: Reservation, queued: Queued, members: int
) -> Rejection | None:
    group = state.reservations.groups[reservation.group_id]
    shortfalls = overruns.find_shortfalls(state, group, queued, members)
    return checks.to_rejection(state, shortfalls[0]) if shortfalls else None


def _check_counts(state: State, reservation: Reservation, queued: Queued) -> Rejection | None:
    """Check the limits on the number of allocations, along the owner's quota path."""
    if not state.rules.guaranteed_reservations:
        return None
    # A charge without amounts can exceed only the limits on counts.
    charge = checks.Charge(
        queued.agent_type, queued.agent_id, (), queued.count, until_ms=0, tenant=queued.tenant
    )
    chain = list(state.quotas.chain(state.quotas.row(reservation.event.agent_type)))
    shortfall = next(checks.exceeded_rules(state, charge, chain), None)
    return checks.to_rejection(state, shortfall) if shortfall else None


def _check_agent_limits(
    state: State, reservation: Reservation, queued: Queued, demand: Demand
) -> Rejection | None:
    """Check per-agent limits for a draw from a shared or named reservation.

    The owner is exempt: the whole reservation was checked against its limits when it was booked.
    """
    booking = reservation.event
    is_owner = agent_of(state, queued).owns(state, booking.agent_id, booking.agent_type)
    if is_owner or not (booking.shared_with or state.templates.name(booking.template_id)):
        return None
    # The cards are chosen later, so count them against every reserved model.
    models = state.booked_models(reservation) if demand.gpu and booking.devices else ()
    # A per-agent limit also counts the agent's upcoming reservations of a higher priority than the
    # charge, which would preempt it (`checks.booked_during`). None preempts a draw, so pass `CRITICAL`,
    # for which only the late ones are counted.
    charge = checks.Charge(
        queued.agent_type,
        queued.agent_id,
        demand.parts + tuple((column, demand.gpu) for column in models),
        queued.count,
        until_ms=0,
        priority=CRITICAL,
        tenant=queued.tenant,
    )
    chain = list(state.quotas.chain(state.quotas.row(booking.agent_type)))
    shortfalls = checks.check_agent_limits(state, charge, chain)
    shortfall = next((exceeded for exceeded in shortfalls if exceeded.rule == checks.AGENT), None)
    return checks.to_rejection(state, shortfall) if shortfall else None


def _check_budgets(
    state: State, reservation: Reservation, queued: Queued, demand: Demand
) -> Rejection | None:
    """Check the owner's budgets. The cost budgets of its quotas have paid for the reserved kinds."""
    booking = reservation.event
    # Without the rule `draw_budgets`, only the budgets of rate kinds (see `quota.commitments`) are
    # checked. That allows a loop: an exhausted budget preempts a draw, which is requeued, granted again
    # from a shared reservation, and preempted again. With no grace period, all this happens at one
    # instant. `over_budget.await_budget` then gives the requeued victim (`again_of`) a `blocker`, and
    # checking all budgets for such a request makes it wait.
    checks_all = state.rules.draw_budgets or bool(queued.again_of and queued.blocker)
    rates = tuple(
        (column, amount)
        for column, amount in demand.parts
        if state.rules.budget_commitments and rate_period_ms(state.kinds.names[column])
    )
    others = tuple(part for part in demand.parts if checks_all and part not in rates)
    # The draw's end, or 0 if it has no duration.
    until_ms = 0
    if queued.duration_ms:
        until_ms = min(reservation.until_ms, state.now_ms + queued.duration_ms)
    chain = list(state.quotas.chain(state.quotas.row(booking.agent_type)))
    # Without a duration, a draw commits rates until the window ends. Other kinds only need a balance.
    groups = [(rates, until_ms or booking.end_ms), (others, until_ms)]
    if until_ms and state.rules.committed_budgets:
        groups = [(demand.parts, until_ms)]  # A cost budget pays for both.
    for parts, end_ms in groups:
        charge = checks.Charge(
            booking.agent_type,
            queued.agent_id,
            parts,
            queued.count,
            end_ms,
            # The request's own delegated budget applies only with this rule.
            token=queued.terms.budget if state.rules.delegated_draws else "",
            workflow_id=queued.workflow_id,
            tenant=queued.tenant,
            candidates=Candidates(node=state.fleet.row(booking.node_id)),
        )
        if state.rules.reservations_spend:
            reserved = state.reservations.groups[reservation.group_id].amounts.reserved
            unpaid = tuple(part for part in parts if state.kinds.names[part[0]] not in reserved)
            charge = replace(charge, unpaid=replace(charge, parts=unpaid))
        if parts and (shortfall := next(checks.check_budgets(state, charge, chain), None)):
            return checks.to_rejection(state, shortfall)
    return None


def _check_suppliers(state: State, reservation: Reservation, demand: Demand) -> Rejection | None:
    """Check the constraints, pools and states of the suppliers of the requested kinds."""
    fleet = state.fleet
    node = state.fleet.row(reservation.event.node_id)
    has_pools = state.rules.pools
    # Without the rule `pools`, a draw ignores the pool that it asks for.
    constraints = demand.constraints_and_pool if has_pools else demand.constraints
    if demand.node_parts and not fleet.constraint_mask(constraints)[node]:
        column, amount = demand.node_parts[0]
        return constraint_rejection(state, column, amount, largest=0, matching=0)
    for column, _ in demand.requested_parts:
        supplier = reservation.supplier(state.kinds.names[column])
        row = fleet.row(supplier)
        if fleet.states[row] not in SERVING_STATES:
            # Lost and draining nodes accept no new allocations.
            return Rejection(rejections.NODE_STATE, "reservation_id", supplier)
        if not fleet.access_mask(demand.admitted)[row]:
            return Rejection(rejections.POOL_DEDICATED, "pool", fleet.pool(row))
        if not fleet.is_node[row] and row not in chosen_providers(state, demand, column):
            return Rejection(rejections.UNSATISFIABLE, "reservation_id.provider", supplier)
    return None


def _check_suppliers_and_devices(
    state: State, reservation: Reservation, demand: Demand, count: int
) -> Rejection | None:
    """Check the suppliers and GPUs for `count` members. The caller has checked the amounts."""
    if rejection := _check_suppliers(state, reservation, demand):
        return rejection
    if demand.gpu and not _devices_suffice(state, reservation, demand, count):
        subject = str(reservation.event.reservation_id)
        # Unlike in `_check_remaining`, `asked.gpu` is for one member. `left.gpu` is still the total.
        numbers = (("asked.gpu", demand.gpu), ("left.gpu", reservation.remaining.get("gpu", 0)))
        return Rejection(rejections.RESERVATION_EXHAUSTED, "resources.gpu", subject, numbers)
    return None


def draw_placement(state: State, queued: Queued, demand: Demand) -> Placement:
    """Place one member on the reservation's rows and devices."""
    reservation = state.reservations.by_id[queued.reservation_id]
    suppliers = {
        column: state.fleet.row(reservation.supplier(state.kinds.names[column]))
        for column, _ in demand.requested_parts
    }
    node = state.fleet.row(reservation.event.node_id) if demand.node_parts else -1
    devices = _choose_reserved_devices(state, reservation, reservation.devices, demand)
    assert devices is not None, "the reservation's devices were checked but do not fit"
    return Placement(node, suppliers, devices)


def _devices_suffice(state: State, reservation: Reservation, demand: Demand, count: int) -> bool:
    """Return whether the reserved GPUs can take `count` members, one after another."""
    units_by_device = dict(reservation.devices)
    for _ in range(count):
        devices = _choose_reserved_devices(state, reservation, units_by_device, demand)
        if devices is None:
            return False
        for device, amount in devices:
            units_by_device[device] -= amount
    return True


def _choose_reserved_devices(
    state: State, reservation: Reservation, remaining: dict[int, int], demand: Demand
) -> tuple[tuple[int, int], ...] | None:
    """Select one member's devices. `remaining` is as in `free_device_units`."""
    if not demand.gpu:
        return ()
    row = state.fleet.row(reservation.event.node_id)
    models = state.fleet.model_mask(*demand.cards)[row]
    own = own_units(state, demand.spec) if demand.spec.former_grants else None
    free = free_device_units(state, reservation, remaining, own)
    if own:
        is_own = np.array([(row, device) in own for device in range(len(models))])
        if devices := choose_by_policy(state, demand, free, models & is_own):
            return devices
    return choose_by_policy(state, demand, free, models)


def free_device_units(
    state: State, reservation: Reservation, remaining: dict[int, int], own: OwnUnits | None = None
) -> Column:
    """Return how much of the `remaining` units on each GPU of a reservation's node can be drawn.

    `remaining` is not `reservation.remaining`. It is `reservation.devices`, less what the request's
    earlier members would take. `own` has the withheld units that the request may have.
    """
    row = state.fleet.row(reservation.event.node_id)
    free: Column = np.zeros_like(state.fleet.device_free[row])
    for device, amount in remaining.items():
        # Preempted allocations may still be using the device. If 1000 units are held and 600 vacant,
        # 400 cannot be drawn yet.
        vacant = DEVICE_UNITS - state.fleet.device_used.item(row, device)
        vacant -= state.fleet.withheld_units(row, device) - (own[row, device] if own else 0)
        free[device] = amount - max(0, reservation.devices[device] - vacant)
    return free
