"""Bounds on admission: the conditions for any grant, and the requests that must start.

Between the bounds, the scheduler may hold resources for other requests. The property tests of
starvation and preemption check those decisions by brute force.
"""

from dataclasses import replace

from raftalloc.core.model import commands, events
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC
from tests.core.oracle.constraints import holds
from tests.core.oracle.queue_order import Pending
from tests.core.oracle.quota_spec import agent_limits_of
from tests.core.oracle.reference import Request, World, parts

Source = events.Queued | commands.Allocate
"""A pending or a new request."""
IMPOSED_END_MIN_MS = 600_000
SHORT_RUN_MS_MAX = 300_000
_NEW_ID = 1 << 60


def members_of(source: Source) -> int:
    return source.count if source.gang else 1


def end_of(world: World, source: Source) -> int:
    return world.now_ms + source.duration_ms if source.duration_ms else 0


def as_pending(world: World, source: Source) -> Pending:
    if isinstance(source, events.Queued):
        return world.waiting[source.request_id]
    queued = events.Queued(
        _NEW_ID, source.count, source.gang, source.agent_id, source.agent_type, "", "", source.priority,
        source.demand, source.gpu_models, source.constraints, source.duration_ms, 0, source.policy, 0, 0,
    )  # fmt: skip
    return Pending(queued, 0, world.now_ms)


def plans_ahead(world: World, source: Source) -> list[events.Promised]:
    """Return other requests' claims, and the plans of requests that rank higher."""
    own = as_pending(world, source)
    return [
        plan
        for owner, plan in world.plans.items()
        if owner != own.queued.request_id
        and (plan.held or world.is_ahead(world.waiting[owner], own))
    ]


def respected_plans(world: World, source: Source) -> list[events.Promised]:
    """Return the plans that a request certainly must not delay."""
    own = world.plans.get(getattr(source, "request_id", 0))
    if own and own.held:
        return []
    settings = world.queue
    may_evict = (
        settings.preemption != commands.NO_PREEMPTION or settings.reclaim != commands.NO_RECLAIM
    )
    is_short = settings.backfill != commands.NO_BACKFILL and (
        0 < source.duration_ms <= min(settings.ageing_ms / 12, SHORT_RUN_MS_MAX)
    )
    may_pass = may_evict or is_short
    plans = [plan for plan in plans_ahead(world, source) if not (plan.expires_ms and may_pass)]
    return [_binding_part(world, source, plan) for plan in plans] + world.holds(source.priority + 1)


def _binding_part(world: World, source: Source, plan: events.Promised) -> events.Promised:
    """Zero the spare kinds of a plan, unless they are certainly kept from a request."""
    if plan.awaits_quota and source.priority > world.waiting[plan.request_id].queued.priority:
        return replace(plan, demand=tuple((kind, 0) for kind, _ in plan.demand), devices=())
    interval_ms = world.queue.ageing_ms or events.QueueSet().ageing_ms
    is_brief = source.duration_ms <= interval_ms * (4 if plan.expires_ms else 1)
    may_be_awaited = any(
        live.grant.agent_id == source.agent_id
        and set(live.grant.suppliers) & {*plan.suppliers, *plan.standby_nodes}
        for live in world.live.values()
    )
    if not (may_be_awaited or (is_brief and not plan.is_near)):
        return plan
    demand = tuple((kind, 0 if kind in plan.spare_kinds else n) for kind, n in plan.demand)
    return replace(plan, demand=demand)


def earliest_backfill_turn(world: World, pending: Pending) -> Pending:
    """Return the first longer request behind a plan, whose turn `pending` may take, or itself."""
    longer = [
        other
        for other in world.waiting.values()
        if 0 < pending.queued.duration_ms < other.queued.duration_ms
        and pending.queued.priority >= other.queued.priority
        and world.queue.order != commands.FIFO
        and plans_ahead(world, other.queued)
    ]
    return min([pending, *longer], key=world.rank)


def has_quota_rules(world: World, agent_type: str) -> bool:
    quotas = [world.quotas[name] for name in world.chain(agent_type)]
    return any(quota.limits or quota.allowance != NO_QUOTA_SPEC for quota in quotas)


def quota_may_be_held(world: World, source: Source) -> bool:
    """Return whether a plan or the agent's own reservation may need quota that is free now."""
    is_booked = any(each.made.agent_id == source.agent_id for each in world.reservations.values())
    if is_booked and agent_limits_of(world, world.chain(source.agent_type)):
        return True
    return has_quota_rules(world, source.agent_type) and bool(plans_ahead(world, source))


def imposed_ends(world: World, source: Source) -> list[int]:
    """Return the reservation starts at which a request without a duration may be ended."""
    return [] if source.duration_ms or source.terms.budget else distant_starts(world)


def distant_starts(world: World) -> list[int]:
    starts = {each.made.start_ms for each in world.reservations.values()}
    from_ms = world.now_ms + max(IMPOSED_END_MIN_MS, world.queue.grace_ms + 1)
    return sorted(at_ms for at_ms in starts if at_ms >= from_ms)


def fits_until(world: World, source: Source, end_ms: int, plans=()) -> bool:
    request, members = Request.of(source), members_of(source)
    return world.variant(respected=plans).fits(request, members, end_ms) and not world.over_quota(
        request, members, end_ms
    )


def must_start(world: World, source: Source) -> bool:
    """Return whether a request fits, even allowing for everything that may be held for others."""
    ends = [end_of(world, source)]
    if not world.plans and not any(world.budgets()):
        ends += imposed_ends(world, source)
    return any(_certainly_fits(world, source, end_ms) for end_ms in ends)


def _certainly_fits(world: World, source: Source, end_ms: int) -> bool:
    return (
        fits_until(world, source, end_ms)
        and not quota_may_be_held(world, source)
        and fits_until(
            world, source, end_ms, plans_ahead(world, source) + world.holds(source.priority)
        )
    )


def check_end_time(world: World, grant: events.Granted, source: Source) -> None:
    assert grant.end_imposed == (grant.ends_ms != end_of(world, source))
    if grant.end_imposed:
        assert grant.ends_ms in imposed_ends(world, source)
        assert not _certainly_fits(world, source, 0), "an end was imposed without need"


def check_placement(world: World, grant: events.Granted, request: Request, plans) -> None:
    """A grant must fit around `plans`. If no other plan may matter, it must be the policy's choice."""
    constrained = world.variant(respected=plans)
    check_fits(constrained, grant, request)
    knows_holds = all(hold in plans for hold in world.holds(grant.priority))
    if knows_holds and not any(
        plan.held or plan.expires_ms or plan.spare_kinds for plan in world.plans.values()
    ):
        expected = constrained.place(request, grant.ends_ms)
        assert (grant.node_id, grant.suppliers, grant.devices) == expected, f"expected {expected}"


def check_fits(world: World, grant: events.Granted, request: Request) -> None:
    """The requested kinds must be free on the grant's suppliers for its whole run."""
    for row, kind, amount in parts(grant):
        if (kind, amount) in request.demand:
            assert world.could_serve(row, request)
            for at_ms in world.moments(row, grant.ends_ms):
                assert world.free(row, kind, at_ms) >= amount, f"{row} lacks {kind} at {at_ms}"
    for device, units in grant.devices:
        model = world.rows[grant.node_id].event.devices[int(device)]
        assert not request.models or model in request.models
        for at_ms in world.moments(grant.node_id, grant.ends_ms):
            assert world.devices_free(grant.node_id, at_ms)[int(device)] >= units


def matches(world: World, node_id: str, constraints) -> bool:
    attributes = dict(world.rows[node_id].event.attributes)
    return all(holds(attributes.get(each.key), each) for each in constraints)
