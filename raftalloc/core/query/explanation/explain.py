"""Explain a pending or hypothetical request, reporting every blocker.

Each excluded node is counted under the first placement filter that it fails (see
`placement.filters`). Conflicts with future reservations come last, as `reserved`.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.fairshare import drf
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.core.model.events import NODE_LOST, Promised, Queued
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.records import (
    FITS_NOW,
    MUST_WAIT,
    NEVER_FITS,
    AdjustmentStatus,
    Blocker,
    Explanation,
)
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.rejections.messages import NODES_NAMED_MAX, describe, describe_late
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import node_filters
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.placement.pipeline import fit_for_duration
from raftalloc.core.placement.pools import (
    ready_providers,
)
from raftalloc.core.placement.roles import blocking_role, count_placeable
from raftalloc.core.placement.topology import eligible_nodes, unknown_attributes
from raftalloc.core.query.card_cordons import cordon_blockers
from raftalloc.core.query.conditions import (
    describe_conditions,
    describe_untainted,
    describe_usable_nodes,
)
from raftalloc.core.query.deciding_share import resource_share
from raftalloc.core.query.draw_prediction import predict_named, predict_shared
from raftalloc.core.query.explanation.arrays import predict_array
from raftalloc.core.query.explanation.overtaking import overtaking_blockers
from raftalloc.core.query.explanation.preemption import preemption_blockers
from raftalloc.core.query.hidden_causes import with_hidden_cause
from raftalloc.core.query.late_reservations import find_keeper, find_late
from raftalloc.core.query.lost_nodes import usage_on_lost_nodes
from raftalloc.core.query.pool_growth import pool_blockers
from raftalloc.core.query.rejection_details import with_subtypes
from raftalloc.core.query.unready_nodes import maintenance_blockers, unready_for_request
from raftalloc.core.query.withheld_cards import withheld_blockers
from raftalloc.core.quota import adjustment, checks, durations
from raftalloc.core.quota.burst import burst_remaining_ms
from raftalloc.core.quota.claims import claimed_quota
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.backfill.blocking_plan import KEPT_FOR_WAIT, check_held
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    build_charge,
    build_rejection,
    check_satisfiable,
    compile_request,
    end_time_ms,
    exceeded_limits,
    placed_demand,
    primary_choices,
    request_options,
    try_relocate,
    try_start,
)
from raftalloc.core.scheduler.model_choices import narrow
from raftalloc.core.scheduler.order import listing
from raftalloc.core.scheduler.order.requesters import requester_key
from raftalloc.core.scheduler.rejections import max_gpu_available
from raftalloc.core.scheduler.reservations.booking.elastic import lift_imposed_end
from raftalloc.core.scheduler.reservations.draws import named_draws, overruns
from raftalloc.core.scheduler.reservations.draws.draw_plans import next_members
from raftalloc.core.scheduler.reservations.draws.sharing import find_suitable
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan
from raftalloc.core.scheduler.reservations.imposed_end import shortest_run
from raftalloc.core.scheduler.roles import role_requests
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start
from raftalloc.core.state.quotas.shares import to_millionths
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.reservations.access import UNKNOWN_NAME, unknown_name_rejection
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State

NO_PROVIDER = "NO_PROVIDER"
NO_DEVICE = "NO_DEVICE"
CONSTRAINTS = "CONSTRAINTS"
NO_ATTRIBUTE = "NO_ATTRIBUTE"
NODE_STATE = "NODE_STATE"
NODE_NOT_READY = "NODE_NOT_READY"
RESERVED = "RESERVED"
AWAITED = "AWAITED"
PROMISED = "PROMISED"
"""Blocker codes used in addition to the rejection codes."""


def explain(
    state: State, command: Allocate, *, principal: str = "local", view: TenantView | None = None
) -> Explanation:
    """Predict the result of submitting a request now as `principal`."""
    if never := durations.check_request(state, command):
        blocker = Blocker(never.code, never.subject, "", 0, 0, message=describe(never))
        return Explanation(
            NEVER_FITS, (blocker,), state.fleet.node_count, (), 0, "", 0, never=never
        )
    command = durations.with_default(state, command)
    queued = to_queued(state, command, Origin(principal))
    if queued.reservation_id == UNKNOWN_NAME:
        never = unknown_name_rejection(command)
        blocker = Blocker(never.code, never.subject, "", 0, 0)
        return Explanation(
            NEVER_FITS, (blocker,), state.fleet.node_count, (), 0, "", 0, never=never
        )
    explanation = _explain_with_quota_context(state, queued, view)
    if explanation.never:
        never = with_hidden_cause(state, command, Origin(principal), explanation.never)
        return replace(explanation, never=never)
    if queued.count == 1 or queued.gang or queued.reservation_id:
        return explanation
    if explanation.verdict != FITS_NOW:
        return replace(explanation, members=queued.count)
    starting, blockers = predict_array(state, queued)
    verdict = FITS_NOW if starting == queued.count else MUST_WAIT
    return replace(
        explanation, verdict=verdict, blockers=blockers, members=queued.count, starting=starting
    )


def explain_pending(
    state: State,
    request_id: int,
    view: TenantView | None = None,
    *,
    without_overtakers: bool = False,
) -> Explanation | None:
    """Explain a pending request, or return None if the ID is not pending."""
    pending = state.queue.requests.get(request_id)
    if pending is None:
        return None
    position = listing.position(state, request_id)
    explanation = _explain_with_quota_context(state, pending.queued, view, position=position)
    if explanation.verdict != MUST_WAIT or state.recovery.paused_index or without_overtakers:
        return explanation
    blockers = explanation.blockers + overtaking_blockers(state, pending)
    return replace(explanation, blockers=blockers)


def _explain_with_quota_context(
    state: State, queued: Queued, view: TenantView | None, *, position: int = 0
) -> Explanation:
    if state.recovery.paused_index:
        return explain_queued(state, queued, position=position)
    explanation = explain_queued(state, queued, position=position)
    if explanation.verdict == MUST_WAIT:
        blockers = explanation.blockers
        blockers += preemption_blockers(state, queued, blockers)
        blockers += cordon_blockers(state, queued, view)
        explanation = replace(
            explanation, blockers=blockers + withheld_blockers(state, queued, view)
        )
    if explanation.never:
        explanation = replace(explanation, never=with_subtypes(state, explanation.never))
    if state.quotas.adjustments.rules:
        explanation = replace(
            explanation, rules=tuple(_relevant_adjustments(state, queued.agent_type))
        )
    if not state.queue.uses_shares():
        return explanation
    levels = drf.named_levels(state, requester_key(state, queued))
    return replace(
        explanation,
        levels=tuple((name, to_millionths(share)) for name, share in levels),
        resource_share=resource_share(state, queued, view),
    )


def _relevant_adjustments(state: State, agent_type: str) -> Iterator[tuple[str, AdjustmentStatus]]:
    """Yield the active and upcoming adjustments on an agent type's quota path."""
    for row in state.quotas.chain(state.quotas.charged_row(agent_type)):
        for status in adjustment.rule_statuses(state, row):
            if status.steps or status.due_ms:
                yield state.quotas.names[row], status


def explain_queued(
    state: State, queued: Queued, *, position: int = 0, allowed_nodes: Mask | None = None
) -> Explanation:
    """Explain a request. `allowed_nodes` is the `(rows,)` mask of migration targets."""
    if state.recovery.paused_index:
        # Do not try placement, which may be the code that failed.
        paused = Blocker(rejections.SCHEDULING_PAUSED, "", "", 1, 0)
        return Explanation(MUST_WAIT, (paused,), state.fleet.node_count, (), 0, "", position)
    demand = compile_request(state, queued)
    nodes = state.fleet.node_count
    if not isinstance(demand, Demand):
        amount = max(dict(each.demand).get(demand, 0) for each in role_requests(queued))
        blocker = Blocker(rejections.UNKNOWN_KIND, demand, demand, amount, 0)
        unknown = Rejection(rejections.UNKNOWN_KIND, f"resources.{demand}", demand)
        return Explanation(NEVER_FITS, (blocker,), nodes, (), 0, "", position, never=unknown)
    if queued.reservation_id:
        return _explain_draw(state, queued, position)
    if allowed_nodes is None and (
        draw := _explain_shared_draw(state, queued, is_last_resort=False)
    ):
        return draw
    choices = primary_choices(state, queued, demand) if allowed_nodes is None else [demand]
    if choices == [demand]:
        return _explain_choice(state, queued, demand, demand, position, allowed_nodes)
    # The verdict and the placement are those of the whole request. Each choice adds its blockers.
    explanations = [_explain_choice(state, queued, demand, each, position) for each in choices]
    explanations.sort(key=lambda each: -each.feasible)
    blockers = dict.fromkeys(
        blocker
        for each in explanations
        for blocker in each.blockers
        if not _is_another_models(blocker)
    )
    return replace(explanations[0], blockers=tuple(blockers))


def _is_another_models(blocker: Blocker) -> bool:
    """Return whether a shortage of GPUs has enough available, as it counts the cards of all models."""
    is_shortage = (blocker.code, blocker.kind) == (rejections.NO_CAPACITY, GPU)
    return is_shortage and blocker.available >= blocker.requested


def _explain_choice(
    state: State,
    queued: Queued,
    demand: Demand,
    choice: Demand,
    position: int,
    allowed_nodes: Mask | None = None,
) -> Explanation:
    """Explain a request by the blockers of `choice`, which is its demand on some GPU models."""
    nodes = state.fleet.node_count
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    role, role_size = blocking_role(state, choice, members)
    excluded, feasible = _count_exclusions(state, shortest_run(state, queued), role, allowed_nodes)
    blockers = [
        *_quota_blockers(state, queued, choice, members, allowed_nodes),
        *_provider_blockers(state, role),
    ]
    if role.node_parts and not feasible:
        blockers += _node_blockers(
            state, role, _blocking_filters(state, role, allowed_nodes, excluded)
        )
    if allowed_nodes is not None:
        result: Placement | list[Placement] | Blocked = try_relocate(
            state, queued, demand, allowed_nodes
        )
        result = [result] if isinstance(result, Placement) else result
    else:
        result = try_start(state, queued, demand)
    extra_starts: tuple[PlannedStart, ...] = ()
    if isinstance(result, list) and allowed_nodes is None:
        plan_events = planning.plan_starts_ahead(state, queued, result)
        extra_starts = tuple(
            build_planned_start(event) for event in plan_events if isinstance(event, Promised)
        )
        result = try_start(state, queued, demand, extra_starts) if extra_starts else result
    if isinstance(result, list):
        result, _ = lift_imposed_end(state, queued, demand, result)
        row = result[0].node
        chosen = state.fleet.ids[row] if row >= 0 else ""
        explanation = Explanation(
            FITS_NOW, (), nodes, excluded, feasible, chosen, position, result[0].alternative
        )
        return replace(
            explanation,
            bursts=_bursts(state, queued, demand, result),
            imposed_end_ms=result[0].end_ms,
        )
    if allowed_nodes is None and (draw := _explain_shared_draw(state, queued, is_last_resort=True)):
        return draw
    impossible = check_satisfiable(state, queued, demand) or _check_attributes(state, demand)
    if allowed_nodes is None and (held := check_held(state, queued, demand, extra_starts)):
        rule = result.shortfall.rule if result.held_for and result.shortfall else ""
        promised = Blocker(PROMISED, str(held.number("request")), "", 1, 0, rule=rule)
        blockers.append(Blocker(AWAITED, "", "", 1, 0) if held == KEPT_FOR_WAIT else promised)
    if not blockers:
        code = build_rejection(state, demand, result).code
        blockers.append(_size_or_duration_blocker(state, role, role_size, code))
    if allowed_nodes is None:
        primary = replace(queued, terms=replace(queued.terms, alternatives=()))
        unready = unready_for_request(state, primary)[: max(members, NODES_NAMED_MAX)]
        blockers += [
            Blocker(NODE_NOT_READY, each.node_id, "", 1, 0, rule=each.condition) for each in unready
        ]
    if any(each.code == RESERVED and not each.rule for each in blockers):
        blockers += maintenance_blockers(state, queued, role)
    blockers += _alternative_blockers(state, queued)
    if allowed_nodes is None and (not feasible or (members > 1 and not result.shortfall)):
        blockers += pool_blockers(state, role, role_size)
    if allowed_nodes is None and (group := find_suitable(state, queued)):
        if _find_overruns(state, queued, members):
            # The request may use this reservation, so only the exceeded limit blocks it.
            blockers = [each for each in blockers if each.code != RESERVED]
        else:
            blockers.append(_shared_blocker(state, group, queued, members))
        impossible = None
    verdict = MUST_WAIT if impossible is None else NEVER_FITS
    distinct = tuple(dict.fromkeys(blockers))
    return Explanation(verdict, distinct, nodes, excluded, feasible, "", position, never=impossible)


def _size_or_duration_blocker(state: State, demand: Demand, members: int, code: str) -> Blocker:
    """Explain a request of which one member fits now, but not all or not for the whole run."""
    capacity = FreeCapacity(state)
    for column, amount in () if demand.roles else demand.supplied_parts:
        is_on_node = (column, amount) in demand.node_parts
        rows = (
            np.flatnonzero(eligible_nodes(state, demand))
            if is_on_node
            else ready_providers(state, demand, column)
        )
        possible = sum((np.maximum(capacity.free[rows, column], 0) // amount).tolist())
        if possible < members:
            requested, available = (min(amount * n, NUMBER_MAX) for n in (members, possible))
            return Blocker(code, "", state.kinds.names[column], requested, available)
    capacity.planned_starts = None  # Ignore reservations.
    if demand.roles:
        placeable = count_placeable(state, capacity, demand)
    else:
        placeable = len(place_gang(state, capacity, demand, members, 1, 0) or ())
    if placeable == members and state.reservations.any_upcoming():
        return Blocker(RESERVED, "", "", 1, 0)
    return Blocker(code, "count", "", members, placeable)


def _check_attributes(state: State, demand: Demand) -> Rejection | None:
    """Report a required attribute that no node has. Such a request may still queue."""
    unknown = unknown_attributes(state, demand.spec)
    if not unknown or not demand.node_parts or demand.spec.alternatives:
        return None
    return Rejection(rejections.NO_CAPACITY, rejections.TERMS, unknown[0])


def _bursts(
    state: State, queued: Queued, demand: Demand, placements: list[Placement]
) -> tuple[tuple[str, int], ...]:
    """Return `(quota name, burst deadline)` for the limits that starting now would exceed."""
    if not state.quotas.burstable:
        return ()
    option = placed_demand(state, queued, demand, placements[0])
    if placements[0].models and not option.roles:
        option = narrow(state, option, placements[0].models)
    exceeded = exceeded_limits(state, queued, option, len(placements))
    rows = dict.fromkeys(each.row for each in exceeded)
    honoured_ms = queued.duration_ms if state.rules.honoured_bursts else 0
    return tuple(
        (state.quotas.names[row], state.now_ms + max(burst_remaining_ms(state, row), honoured_ms))
        for row in rows
    )


def _alternative_blockers(state: State, queued: Queued) -> list[Blocker]:
    return [
        replace(blocker, alternative=number)
        for number, option, _ in request_options(state, queued)
        if number
        for blocker in explain_queued(state, option).blockers
    ]


def _explain_shared_draw(
    state: State, queued: Queued, *, is_last_resort: bool
) -> Explanation | None:
    """Explain a new request that a shared reservation would serve, or return None."""
    if queued.request_id in state.queue.requests or not state.shares_reservation(queued.agent_type):
        return None
    draw = predict_shared(state, queued, is_last_resort=is_last_resort)
    if draw is None:
        return None
    return _explain_planned_draw(state, queued, draw.plan, draw.alternative)


def _unopened_blocker(state: State, subject: str) -> Blocker:
    late = find_late(state, int(subject))
    message = describe_late(late) if late else ""
    return Blocker(rejections.RESERVATION_NOT_OPEN, subject, "", 0, 0, message=message)


def _find_overruns(state: State, queued: Queued, members: int) -> list[checks.Shortfall]:
    """Return the exceeded limits that keep a request from a shared reservation which has room for it."""
    group = find_suitable(state, queued) if state.allocations.exceeding_quota else None
    if group is None or not group.first.open:
        return []
    reserved = (pair for pair in queued.demand if pair[0] in group.amounts.reserved)
    has_room = group.amounts.may_fit(reserved)
    return overruns.find_shortfalls(state, group, queued, members) if has_room else []


def _shared_blocker(state: State, group: Group, queued: Queued, members: int) -> Blocker:
    """Name a shared reservation that the request waits for, and the kind that it has least of."""
    subject = str(group.first.group_id)
    if not group.first.open:
        return _unopened_blocker(state, subject)
    remaining = {kind: int(each.sum()) for kind, each in group.amounts.remaining.items()}
    reserved = [pair for pair in queued.demand if pair[0] in remaining] or queued.demand
    kind, amount = min(reserved, key=lambda pair: remaining.get(pair[0], 0) // pair[1])
    requested = min(amount * members, NUMBER_MAX)
    return Blocker(
        rejections.RESERVATION_EXHAUSTED, subject, kind, requested, remaining.get(kind, 0)
    )


def _explain_planned_draw(
    state: State, queued: Queued, plan: DrawPlan, alternative: int = 0
) -> Explanation:
    reservation_id = plan.reservation_ids[0]
    row = plan.placement(state, queued, 0).node
    chosen = state.fleet.ids[row] if row >= 0 else ""
    nodes = state.fleet.node_count
    found = Explanation(FITS_NOW, (), nodes, (), 1 if chosen else 0, chosen, 0, alternative)
    return replace(found, reservation_id=state.reservations.by_id[reservation_id].group_id)


def _explain_draw(state: State, queued: Queued, position: int) -> Explanation:
    """Explain a request that names a reservation."""
    nodes = state.fleet.node_count
    members = next_members(queued) if position else named_draws.mark_fleet_need(state, queued)
    blocked = predict_named(state, members)
    if not isinstance(blocked, Rejection):
        return _explain_planned_draw(state, queued, blocked)
    if fallback := named_draws.find_fallback(state, members):
        return explain_queued(state, fallback[0], position=position)
    kind = blocked.subject if blocked.subject in dict(queued.demand) else ""
    kind = blocked.field.partition(".")[2] or kind
    requested = blocked.number(f"asked.{kind}")
    remaining = blocked.number(f"left.{kind}")
    unused_quota = blocked.number(f"limit.{kind}") - blocked.number(f"used.{kind}")
    remaining = max(remaining, unused_quota, blocked.number(f"free_most.{kind}"))
    blocker = Blocker(blocked.code, blocked.subject, kind, requested, remaining)
    if blocked.code == rejections.RESERVATION_NOT_OPEN:
        blocker = _unopened_blocker(state, blocked.subject)
    if blocked.field == rejections.HELD_FOR or blocked.number("request"):
        blocker = Blocker(PROMISED, str(blocked.number("request")), "", 1, 0)
    permanent = blocked.code in (rejections.UNKNOWN_RESERVATION, rejections.WRONG_OWNER)
    never = blocked if permanent else None
    if state.rules.waiting_draws:
        never = named_draws.check_waitable(state, queued)
    verdict = NEVER_FITS if never else MUST_WAIT
    return Explanation(verdict, (blocker,), nodes, (), 0, "", position, never=never)


def quota_shortfalls(
    state: State, queued: Queued, demand: Demand, members: int, allowed_nodes: Mask | None
) -> list[checks.Shortfall]:
    """Return the quota rules that block a request even with an imposed end."""
    if allowed_nodes is not None and state.rules.migration_charged_once:
        return []  # A migration is already charged.

    def find(run: Queued) -> list[checks.Shortfall]:
        charge = build_charge(state, run, demand, members, end_time_ms(state, run))
        return list(checks.find_shortfalls(state, charge))

    shortfalls = find(shortest_run(state, queued)) if find(queued) else []
    # A draw needs a smaller raise of the limit than an ordinary grant, so report the draw's shortfall.
    exceeded = _find_overruns(state, queued, members)
    columns = [each.column for each in exceeded]
    return [*exceeded, *(each for each in shortfalls if each.column not in columns)]


def _quota_blockers(
    state: State, queued: Queued, demand: Demand, members: int, allowed_nodes: Mask | None
) -> list[Blocker]:
    """Return the violated rules, then the lost nodes, reservations and claims that use them up."""
    shortfalls = quota_shortfalls(state, queued, demand, members, allowed_nodes)
    blockers = [checks.to_blocker(state, shortfall) for shortfall in shortfalls]
    lost = {}
    for each in (each for each in blockers if each.code == rejections.QUOTA_EXCEEDED):
        agent = checks.limited_agent(state, queued, each.rule)
        for node_id, usage in usage_on_lost_nodes(state, each.subject, each.kind, agent):
            lost[node_id, each.kind] = Blocker(NODE_LOST, node_id, each.kind, usage, 0)
    set_aside = {
        blocker: None for each in shortfalls for blocker in _quota_set_aside(state, queued, each)
    }
    return [*blockers, *lost.values(), *set_aside]


def _quota_set_aside(state: State, queued: Queued, rule: checks.Shortfall) -> Iterator[Blocker]:
    """Name what keeps quota that no allocation uses, if the request would otherwise have enough."""
    if rule.rule in checks.BUDGET_RULES:
        return
    quotas = state.quotas
    reserved = 0
    agent = checks.limited_agent(state, queued, rule.rule)
    claimed = claimed_quota(state, rule.row, rule.column, queued.request_id, agent)
    if rule.column >= 0 and agent is None:
        end_ms = end_time_ms(state, shortest_run(state, queued))
        reserved = checks.booked_peak(state, rule.row, rule.column, state.now_ms, end_ms)
        reserved += quotas.held.item(rule.row, rule.column)
    short = checks.to_blocker(state, rule)
    if late := find_keeper(state, queued, short.subject, short.kind, rule.rule):
        yield Blocker(RESERVED, "", "", 1, 0, rule=rule.rule, message=describe_late(late))
    if rule.free + claimed + reserved < rule.requested:
        return
    if reserved and not late:
        yield Blocker(RESERVED, "", "", 1, 0, rule=rule.rule)
    for request_id in sorted(state.planned_starts.claims) if claimed else ():
        owner = state.queue.requests[request_id].queued
        is_inside = quotas.in_subtree(quotas.charged_row(owner.agent_type), rule.row)
        is_counted = agent is None or agent.owns(state, owner.agent_id, owner.agent_type)
        if is_inside and is_counted and request_id != queued.request_id:
            yield Blocker(PROMISED, str(request_id), "", 1, 0, rule=rule.rule)
            return


def _is_held_by_open_reservation(state: State, rows: Column, column: int, amount: int) -> bool:
    matrix = state.fleet.matrix
    free = matrix.free[rows, column]
    reserved = matrix.held[rows, column] - state.fleet.withheld_amounts(rows, column)
    return bool((free < amount).all() and (free + reserved >= amount).any())


def _provider_blockers(state: State, demand: Demand) -> list[Blocker]:
    blockers = []
    fleet = state.fleet
    for column, amount in demand.provider_parts:
        rows = np.array(ready_providers(state, demand, column), np.int64)
        free = int(fleet.matrix.free[rows, column].max(initial=0))
        if free < amount:
            kind = state.kinds.names[column]
            blockers.append(Blocker(NO_PROVIDER, "", kind, amount, free))
            blockers += [
                Blocker(NODE_LOST, node_id, kind, usage, 0)
                for node_id, usage in usage_on_lost_nodes(state, ROOT, kind)
                if fleet.is_node[fleet.row(node_id)]
            ]
            if _is_held_by_open_reservation(state, rows, column, amount):
                blockers.append(Blocker(RESERVED, "", "", 1, 0))
    return blockers


def _blocking_filters(
    state: State, demand: Demand, allowed_nodes: Mask | None, excluded: tuple[tuple[str, int], ...]
) -> list[tuple[str, int]]:
    """Extend the exclusion counts with filters that fail all nodes but were never first.

    A shortage also counts if it affects all the nodes that the request may use.
    """
    counts = dict(excluded)
    nodes = np.flatnonzero(state.fleet.is_node)
    if state.fleet.row(UNPLACED) >= 0 and counts["state"] and len(nodes) > 1:
        counts["state"] -= 1  # Its cordon blocks nothing.
    eligible = eligible_nodes(state, demand)
    lacks_gpus = False
    for name, passes in filter_masks(state, FreeCapacity(state), demand, allowed_nodes):
        if name == "capacity.gpu":
            lacks_gpus = not passes[nodes].any()
        # The device filter is redundant if no node has enough free GPU capacity.
        redundant = name == "device" and not any(demand.cards) and lacks_gpus
        if not counts[name] and not redundant and not passes[nodes].any():
            counts[name] = len(nodes)
        is_shortage = name.startswith("capacity.") or (name == "device" and any(demand.cards))
        if not counts[name] and is_shortage and not passes[eligible].any():
            counts[name] = int(eligible.sum())
    return list(counts.items())


def _node_blockers(state: State, demand: Demand, excluded: list[tuple[str, int]]) -> list[Blocker]:
    """Build one blocker for each filter that excluded nodes."""
    blockers = []
    fleet = state.fleet
    ready = np.flatnonzero(eligible_nodes(state, demand))
    for name, count in excluded:
        if not count:
            continue
        if name == "reserved":
            blockers.append(Blocker(RESERVED, "", "", 1, 0))
        elif name == "device" or name.startswith("capacity."):
            blockers.append(shortage_blocker(state, demand, name, ready))
            column = state.kinds.column(name.partition(".")[2])
            amount = dict(demand.node_parts).get(column)
            if amount and _is_held_by_open_reservation(state, ready, column, amount):
                blockers.append(Blocker(RESERVED, "", "", 1, 0))
        elif name != "taint" or count == fleet.node_count or describe_untainted(state, demand):
            blockers.append(filter_blocker(state, demand, name, fleet.node_count - count))
    if any(each.code == NO_DEVICE and each.available < each.requested for each in blockers):
        return [each for each in blockers if not _is_another_models(each)]
    return blockers


def shortage_blocker(state: State, demand: Demand, name: str, rows: Column) -> Blocker:
    """Describe a capacity or device filter by the most that is free on one of the nodes `rows`."""
    fleet = state.fleet
    nodes = describe_usable_nodes(state, demand)
    if name == "device":
        models = fleet.model_mask(*demand.cards)
        subject = "|".join(demand.models)
        if subject and not fleet.installed_mask(*demand.cards).any():
            message = f"no node has a GPU of model {' or '.join(demand.models)}"
            message += " with enough memory" if demand.spec.card_range else ""
            return Blocker(NO_DEVICE, subject, GPU, demand.gpu, 0, message=message)
        available = max_gpu_available(fleet.device_free[rows], models[rows], demand.gpu)
        return Blocker(NO_DEVICE, subject, GPU, demand.gpu, available, nodes=nodes)
    kind = name.partition(".")[2]
    column = state.kinds.column(kind)
    requested = dict(demand.node_parts)[column]
    available = int(fleet.matrix.free[rows, column].max(initial=0))
    return Blocker(rejections.NO_CAPACITY, "", kind, requested, available, nodes=nodes)


def filter_blocker(state: State, demand: Demand, name: str, passing: int) -> Blocker:
    """Describe any other filter, which `passing` nodes pass."""
    nodes = ""
    if name == "constraint":
        nodes = describe_conditions("", demand.constraints)
    elif name == "pool":
        nodes = describe_conditions(demand.spec.pool, ())
    elif name == "taint":
        nodes = describe_untainted(state, demand)
    return Blocker(*describe_filter(state, name, demand), "", 1, passing, nodes=nodes)


def describe_filter(state: State, name: str, demand: Demand) -> tuple[str, str]:
    """Map a filter name to `(code, subject)`, such as `spread.zone` to `SPREAD`, `zone`.

    The code is `NO_ATTRIBUTE` if no node has the attribute. A pool's subject is its name.
    """
    if name == "state":
        return NODE_STATE, ""
    if name == "constraint":
        return CONSTRAINTS, ",".join(dict.fromkeys(each.key for each in demand.constraints))
    if name == "throttled":
        return rejections.NODE_THROTTLED, ""
    if name == "dedicated":
        return rejections.POOL_DEDICATED, ""
    rule, _, key = name.partition(".")
    if rule in ("spread", "affinity") and key in unknown_attributes(state, demand.spec):
        return NO_ATTRIBUTE, key
    return rule.upper(), demand.spec.pool if rule == "pool" else key


def filter_masks(
    state: State, capacity: FreeCapacity, demand: Demand, allowed_nodes: Mask | None
) -> Iterator[tuple[str, Mask]]:
    """Yield the migration target mask, if any, then the placement filters."""
    if allowed_nodes is not None:
        yield "elsewhere", allowed_nodes
    yield from node_filters(state, capacity, demand)


def _count_exclusions(
    state: State, queued: Queued, demand: Demand, allowed_nodes: Mask | None
) -> tuple[tuple[tuple[str, int], ...], int]:
    """Return `(filter, nodes excluded)` in filter order, and the number of feasible nodes."""
    if not demand.node_parts:
        return (), 0
    fleet = state.fleet
    capacity = FreeCapacity(state)
    remaining = fleet.is_node.copy()
    excluded: list[tuple[str, int]] = []
    for name, passes in filter_masks(state, capacity, demand, allowed_nodes):
        excluded.append((name, int((remaining & ~passes).sum())))
        remaining &= passes
    reserved = _count_reserved(state, capacity, remaining, queued, demand)
    excluded.append(("reserved", reserved))
    return tuple(excluded), int(remaining.sum()) - reserved


def _count_reserved(
    state: State, capacity: FreeCapacity, remaining: Mask, queued: Queued, demand: Demand
) -> int:
    """Count the nodes that fit now but are reserved before the request would end."""
    if not state.reservations.any_upcoming():
        return 0
    rows = [state.fleet.row(node_id) for node_id in state.reservations.upcoming_suppliers()]
    return sum(
        1
        for row in rows
        if remaining[row]
        and fit_for_duration(state, capacity, row, demand, end_time_ms(state, queued)) is None
    )
