"""Make the unreserved kinds of a draw an ordinary request to the fleet (the rule `ordinary_draws`).

A draw's *fleet part* asks for only those kinds, under the reservation's quota, on the nodes where the
reserved kinds remain. Backfill and preemption treat it as one more option of the waiting request, so it gets
plans, holds and victims at the request's priority. It exists only while the reservation could supply the rest.

For example, a request for 4 GPUs and 4 CPUs names a reservation of the 4 GPUs of `n1`. Its fleet part is a
request for 4 CPUs on `n1`.

Naming a reservation must not delay a request, although another node may have room before `n1`. So
such a request has a second option, its *fallback*: an ordinary allocation that follows the window's end.
A request that names none has its own options for that.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from typing import Any

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.placement_spec import GANG_ANY
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.backfill.blocking_plan import check_held
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_rejection,
    compile_pending,
    end_time_ms,
    exceeded_limits,
    known_choices,
    quota_blocker,
    required_members,
    try_start,
)
from raftalloc.core.scheduler.grants import Fallback, check_agent_type
from raftalloc.core.scheduler.model_choices import split_by_model
from raftalloc.core.scheduler.rejections import capacity_rejection
from raftalloc.core.scheduler.reservations.draws import (
    draw_rules,
    from_reservation,
    overruns,
    windows,
)
from raftalloc.core.scheduler.reservations.draws.unreserved import (
    DrawPlan,
    check_bypassed_quotas,
    largest_amounts,
    split_request,
)
from raftalloc.core.state.queue.buckets import CAPACITY
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.reservations.access import may_draw
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State

Choice = tuple[Queued, Demand]


@dataclass(frozen=True, slots=True)
class FleetPart(Queued):
    """The request for a draw's unreserved kinds. It is never stored.

    `agent_type` is the reservation's, and `reservation_id` the ID of its group.

    Attributes:
        requester: The request's own agent type, which selects its pools.
        node_limits: As in `Demand`. Empty if the reserved kinds do not determine the node.
        is_throttleable: Whether it avoids throttled nodes. A reserved node is used regardless.
        may_outlive: Whether the request did not name the reservation, and so need not end with it.
    """

    requester: str = ""
    node_limits: tuple[tuple[int, int], ...] = ()
    is_throttleable: bool = False
    may_outlive: bool = False


def start_choices(state: State, queued: Queued) -> Iterator[Choice]:
    """Yield `known_choices` and the options that reservations add, those first."""
    if isinstance(queued, FleetPart):
        yield from _choices_of(state, queued)
        return
    for group, option in _drawable(state, queued):
        if part := _build_waiting_part(state, group, option):
            for run in _runs(state, group, part):
                yield from _choices_of(state, run)
            for fallback in _fallback_runs(state, group, option):
                yield from known_choices(state, fallback)
    if not queued.reservation_id:
        yield from known_choices(state, queued)


def choices_within_quota(state: State, queued: Queued) -> Iterator[Choice]:
    """Yield the `start_choices` that quotas allow now."""
    for option, demand in start_choices(state, queued):
        if quota_blocker(state, option, demand, required_members(state, option)) is None:
            yield option, demand


def can_start(state: State, queued: Queued) -> bool:
    """Return whether the fleet has what a pending request needs of it, for a draw or otherwise."""
    for group, option in _drawable(state, queued):
        part = _build_waiting_part(state, group, option)
        if part and (_place(state, group, queued, part, ()) or find_fallback(state, group, option)):
            return True
    if queued.reservation_id:
        return False
    return not isinstance(try_start(state, queued, compile_pending(state, queued)), Blocked)


def is_still_drawable(state: State, plan: PlannedStart) -> bool:
    """Return whether a reservation could still supply the rest of what a draw has a plan for."""
    event = plan.event
    rows = [state.fleet.row(node_id) for node_id in event.nodes]
    return any(
        (option.demand, option.reservation_id) == (event.demand, event.reservation_id)
        and (not demand.node_limits or all(row in dict(demand.node_limits) for row in rows))
        for option, demand in start_choices(state, state.queue.requests[event.request_id].queued)
    )


def may_draw_in_part(state: State, queued: Queued) -> bool:
    """Return whether a request that names no reservation may have a fleet part."""
    if queued.reservation_id or not draw_rules.of(state).HAS_FLEET_PARTS:
        return False
    return state.shares_reservation(queued.agent_type)


def _drawable(state: State, queued: Queued) -> Iterator[tuple[Group, Queued]]:
    """Yield each open group that a request may draw from now, with each option that may."""
    if queued.needs_fleet:
        group = state.reservations.find_group(queued.reservation_id)
        if (
            group is not None
            and may_draw(state, group.first.event, queued.principal, queued.agent_type)
            and not windows.find_later_window(state, group, queued)
        ):
            yield group, queued
    elif may_draw_in_part(state, queued):
        names = state.tenant_names(queued.agent_type)
        for group in windows.shared_groups(state, state.reservations.shared, names):
            if windows.ends_in_time(state, group, queued):
                options = windows.sharing_options(state, queued)
                yield from ((group, option) for _, option, _ in options)


def _build_waiting_part(state: State, group: Group, queued: Queued) -> FleetPart | None:
    """Return the fleet part of a waiting request, if the group could supply the rest of its next start."""
    reserved, rest = split_request(state, largest_amounts(group), queued)
    is_open = group.first.open and group.first.until_ms > state.now_ms
    if rest is None or not (is_open and group.amounts.may_fit(reserved.demand)):
        return None
    if check_bypassed_quotas(state, group.first.event.agent_type, rest):
        return None
    demand = compile_pending(state, reserved)
    members = _fewest_members(state, queued)
    if len(from_reservation.assign_members(state, group, reserved, demand, members)) < members:
        return None
    whole = compile_pending(state, queued)
    if from_reservation.check_draw_quota(state, group.first, queued, whole, members):
        return None
    claimed = _claimed(state, group, queued)
    room = _count_room(group, demand, claimed)
    left = overruns.drawable_by_kind(state, group, queued.priority)
    total = min([sum(room.values()), *_counts_beside_overruns(left, demand, claimed)])
    if total < members:
        return None
    return replace(_build_part(state, group, rest, demand, room), count=min(queued.count, total))


def _fewest_members(state: State, queued: Queued) -> int:
    """Return the fewest members that can start. A gang that names its reservation is never reduced."""
    is_whole = queued.gang and queued.reservation_id
    return queued.count if is_whole else required_members(state, queued)


def _claimed(state: State, group: Group, queued: Queued) -> Counter[tuple[int, str]]:
    """Return the reserved amounts that other preemptors are about to draw, by reservation ID and kind."""
    plans = state.planned_starts
    claimed: Counter[tuple[int, str]] = Counter()
    for request_id in work.counted(plans.claims, 2):
        claim = plans.by_id[request_id].event
        if claim.reservation_id != group.first.group_id or request_id == queued.request_id:
            continue
        for node_id in claim.nodes:
            on_node = state.reservations.on_supplier(node_id)
            own = (each for each in on_node if each.group_id == claim.reservation_id)
            reservation_id = next(own, group.first).event.reservation_id
            for kind, amount in state.queue.requests[request_id].queued.demand:
                claimed[reservation_id, kind] += amount
    return claimed


def _count_room(
    group: Group, reserved: Demand, claimed: Counter[tuple[int, str]]
) -> dict[int, int]:
    """Return how many members the remaining amounts cover, by reservation ID."""
    room = {}
    fitting = group.amounts.fitting(reserved.resources, if_undrawn=False)
    for reservation, most in work.counted(fitting, 2):
        reservation_id = reservation.event.reservation_id
        counts = [
            (reservation.remaining[kind] - claimed[reservation_id, kind]) // amount
            for kind, amount in (reserved.resources if claimed else ())
        ]
        is_placed = reservation.event.node_id or not reserved.node_parts
        if is_placed and (count := min(counts, default=most)) > 0:
            room[reservation_id] = count
    return room


def _counts_beside_overruns(
    left: dict[str, int], reserved: Demand, claimed: Counter[tuple[int, str]]
) -> Iterator[int]:
    """Yield how many members each kind with an overrun has room for, so that no victim ends in vain."""
    for kind, amount in reserved.resources:
        if kind in left:
            promised = sum(each for (_, name), each in claimed.items() if name == kind)
            yield (left[kind] - promised) // amount


def _needs_node(state: State, queued: Queued) -> bool:
    is_on_node = any(state.kinds.scope(kind) == NODE for kind, _ in queued.demand)
    return is_on_node and not queued.terms.unplaced


def _build_part(
    state: State, group: Group, rest: Queued, reserved: Demand, room: dict[int, int]
) -> FleetPart:
    terms = replace(rest.terms, alternatives=())
    if rest.reservation_id:
        terms = replace(terms, gang_min=0)
    node_limits: tuple[tuple[int, int], ...] = ()
    if not _needs_node(state, rest):  # The rules that choose nodes apply to the reserved kinds.
        terms = replace(terms, spread=(), affinity=(), gang_layout=GANG_ANY)
    elif reserved.node_parts:
        node_limits = tuple(
            (state.fleet.row(group.by_id[reservation_id].event.node_id), count)
            for reservation_id, count in room.items()
        )
    values: dict[str, Any] = _fields_of(rest) | {
        "agent_type": group.first.event.agent_type,
        "reservation_id": group.first.group_id,
        "terms": terms,
    }
    is_throttleable = reserved.throttleable and not reserved.node_parts
    return FleetPart(
        **values,
        requester=rest.agent_type,
        node_limits=node_limits,
        is_throttleable=is_throttleable,
        may_outlive=not rest.reservation_id,
    )


def _fields_of(queued: Queued) -> dict[str, Any]:
    return {field.name: getattr(queued, field.name) for field in fields(Queued)}


def _compile(state: State, part: FleetPart) -> Demand:
    demand = compile_pending(state, replace(part, agent_type=part.requester))
    return replace(demand, node_limits=part.node_limits, throttleable=part.is_throttleable)


def _choices_of(state: State, part: FleetPart) -> list[Choice]:
    demand = _compile(state, part)
    return split_by_model(state, part, demand) or [(part, demand)]


def _runs[AnyRequest: Queued](
    state: State, group: Group, request: AnyRequest
) -> Iterator[AnyRequest]:
    """Yield a request that ends with the window, and then one that another reservation may end sooner.

    One that may outlive the window is placed as it is, like any request.
    """
    end_ms = group.first.event.end_ms
    left_ms = end_ms - state.now_ms
    may_outlive = isinstance(request, FleetPart) and request.may_outlive
    if may_outlive or not end_ms or 0 < request.duration_ms <= left_ms:
        yield request
        return
    yield replace(request, duration_ms=left_ms)
    if not request.duration_ms and 0 < state.earliest_cutoff_ms(state.now_ms) < end_ms:
        yield request


def _fallback_runs(state: State, group: Group, queued: Queued) -> Iterator[Queued]:
    """Yield the fallbacks of a named draw that is tied to the nodes of its reservation."""
    booking = group.first.event
    reserved, rest = split_request(state, largest_amounts(group), queued)
    if not (queued.reservation_id and rest and _needs_node(state, reserved)):
        return
    if not _needs_node(state, rest) or check_agent_type(state, queued.agent_type):
        return
    # It must get the kind of node and GPU that it would have drawn.
    models = [model for model in queued.gpu_models if model in booking.gpu_models]
    if queued.gpu_models and booking.gpu_models and not models:
        return
    fallback = replace(
        Fallback(**_fields_of(queued)),
        window_id=group.first.group_id,
        own_end_ms=end_time_ms(state, queued),
        reservation_id=0,
        needs_fleet=False,
        gpu_models=tuple(models) or queued.gpu_models or booking.gpu_models,
        constraints=queued.constraints + booking.constraints,
        terms=replace(
            queued.terms, alternatives=(), gang_min=0, pool=queued.terms.pool or booking.pool
        ),
    )
    yield from _runs(state, group, fallback)


def find_fallback(state: State, group: Group, queued: Queued) -> tuple[Queued, Placement] | None:
    """Return a fallback that can start now in place of a named draw, and its first placement."""
    if not (queued.needs_fleet and any(_drawable(state, queued))):
        return None
    if _build_waiting_part(state, group, queued) is None:
        return None
    end_ms = group.first.event.end_ms
    for run in _fallback_runs(state, group, queued):
        result = try_start(state, run, compile_pending(state, run))
        if isinstance(result, Blocked):
            continue
        if run.duration_ms or not end_ms or 0 < result[0].end_ms <= end_ms:
            return run, result[0]
    return None


def plan_mixed(
    state: State,
    group: Group,
    queued: Queued,
    fewest: int,
    most: int,
    extra_starts: tuple[PlannedStart, ...] = (),
) -> DrawPlan | FleetPart | None:
    """Plan between `fewest` and `most` members of a draw with unreserved kinds, to start together now.

    Return None if the reserved kinds do not suffice. Return the fleet part if that is blocked.
    `extra_starts` are plans to respect in addition to those in the state.
    """
    reserved_request, rest = split_request(state, largest_amounts(group), queued)
    assert rest is not None, "the draw has no unreserved kinds"
    reserved = compile_pending(state, reserved_request)
    room = _count_room(group, reserved, Counter())
    # The amounts give an upper bound. Suppliers and GPUs are checked only on the chosen nodes, as in
    # `from_reservation.assign_members`. Each round lowers `room`, so the loop ends.
    while sum(room.values()) >= fewest:
        part = _build_part(state, group, rest, reserved, room)
        ids = []
        if not part.node_limits:
            ids = from_reservation.assign_members(state, group, reserved_request, reserved, most)
            if len(ids) < fewest:
                return None
            most = len(ids)
        part = _starting_together(part, fewest, most)
        placements = _place(state, group, queued, part, extra_starts)
        if not placements:
            return part
        if not part.node_limits:
            return DrawPlan(reserved, ids[: len(placements)], placements)
        by_row = {row: each for (row, _), each in zip(part.node_limits, room, strict=True)}
        ids = [by_row[placement.node] for placement in placements]
        short = from_reservation.find_short(state, group, reserved, ids)
        if not short:
            return DrawPlan(reserved, ids, placements)
        room = {each: count for each, count in (room | short).items() if count}
    return None


def _starting_together(part: FleetPart, fewest: int, most: int) -> FleetPart:
    """Make a gang of the members that are to start at once. Only a real gang has a layout."""
    layout = part.terms.gang_layout if part.gang else GANG_ANY
    terms = replace(part.terms, gang_min=fewest if fewest < most else 0, gang_layout=layout)
    return replace(part, count=most, gang=most > 1, terms=terms)


def _place(
    state: State,
    group: Group,
    queued: Queued,
    part: FleetPart,
    extra_starts: tuple[PlannedStart, ...],
) -> list[Placement]:
    """Place a fleet part now, around the plans that rank ahead of `queued`. Return nothing if it is blocked."""
    demand = _compile(state, part)
    for run in _runs(state, group, part):
        result = try_start(state, run, demand, extra_starts, ranked_as=queued)
        if not (isinstance(result, Blocked) or _check_burst(state, run, demand, result)):
            return result
    return []


def _check_burst(
    state: State, run: FleetPart, demand: Demand, placements: list[Placement]
) -> Rejection | None:
    """Reject placements that need a burst above a limit, because nothing could end a draw's burst."""
    if end_ms := placements[0].end_ms:
        run = replace(run, duration_ms=end_ms - state.now_ms)
    shortfall = next(exceeded_limits(state, run, demand, len(placements)), None)
    return checks.to_rejection(state, shortfall) if shortfall else None


def explain_blocked(
    state: State,
    group: Group,
    queued: Queued,
    part: FleetPart,
    extra_starts: tuple[PlannedStart, ...] = (),
) -> Rejection:
    """Return why `plan_mixed` could not place a fleet part."""
    demand = _compile(state, part)
    run = next(_runs(state, group, part))
    result = try_start(state, run, demand, extra_starts, ranked_as=queued)
    if not isinstance(result, Blocked):
        burst = _check_burst(state, run, demand, result)
        assert burst is not None, "`_place` has refused the same placements"
        return burst
    if held := check_held(state, run, demand, extra_starts):
        return held
    if result.reason != CAPACITY or not part.node_limits:
        return build_rejection(state, demand, result)
    return capacity_rejection(state, demand, result.members, eligible_nodes(state, demand))
