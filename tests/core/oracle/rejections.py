"""Check by exhaustive search that a rejection is justified and gives a true reason."""

from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.commands import CommandEnvelope
from tests.core.oracle import admission
from tests.core.oracle.quota_spec import agent_limits_of, over_counts
from tests.core.oracle.reference import Request, Reservation, World
from tests.core.oracle.sums import Amounts, budgeted_amount

IDEMPOTENCY_CODES = (rejections.KEY_EXPIRED, rejections.KEY_REUSED, rejections.KEYS_EXHAUSTED)


def check_rejection(world: World, event: events.Refused, envelope: CommandEnvelope) -> None:
    code, command = event.code, envelope.command
    assert code in rejections.CODES
    if code in (*IDEMPOTENCY_CODES, rejections.LIMIT_REACHED):
        return
    match command:
        case _ if code == rejections.UNKNOWN_KIND:
            assert any(kind not in world.known_kinds() for kind, _ in command.demand)
        case commands.Allocate(reservation_id=0):
            check_blocked(world, command, code)
            if code == rejections.NO_CAPACITY:
                _check_shortage(world, event.field, command)
        case commands.Allocate():
            _check_draw(world, code, command, envelope.origin.principal)
        case commands.Reserve():
            _check_booking(world, event, command)
        case commands.DelegateBudget():
            world.check_delegation_rejection(code, command)
        case _:
            assert code != rejections.UNSATISFIABLE


def check_blocked(world: World, command: commands.Allocate, code: str | None) -> None:
    """Check a request that was rejected with `code`, or queued if that is None."""
    request, members = Request.of(command), admission.members_of(command)
    run = request, members, admission.end_of(world, command)
    assert all(kind in world.known_kinds() for kind, _ in command.demand)
    if code == rejections.UNKNOWN_QUOTA:
        assert world.quotas["default"].allowance.refuse_unknown
        return
    assert not admission.must_start(world, command), f"{command} fits"
    if code == rejections.UNSATISFIABLE:
        assert world.members_on_empty_fleet(request) < members
    elif code == rejections.QUOTA_EXCEEDED:
        assert world.over_quota(*run) or admission.quota_may_be_held(world, command)
    elif code == rejections.BUDGET_EXCEEDED:
        assert world.over_budget(*run)
    elif code:
        assert code == rejections.NO_CAPACITY
        assert admission.imposed_ends(world, command) or not world.over_quota(*run), (
            "quota is checked first"
        )


def _check_shortage(world: World, field: str, command: commands.Allocate) -> None:
    """The field that a capacity rejection names must be the cause."""
    request = Request.of(command)
    rows = [row for row in world.rows if world.could_serve(row, request)]
    fits_briefly = world.place(request, world.now_ms + 1) is not None
    name, _, kind = field.partition(".")
    if kind:
        assert all(world.free(row, kind) < dict(request.demand)[kind] for row in rows)
    elif name == "gpu_models":
        assert not any(world.devices_fit(row, request) for row in rows)
    elif name == "resources":
        assert not fits_briefly
    elif name == "queue":
        assert admission.plans_ahead(world, command)
        assert fits_briefly
    elif name == "priority":
        assert world.holds(command.priority)
        assert fits_briefly
    elif name == "count":
        assert admission.members_of(command) > 1
        assert fits_briefly
    else:
        assert name == "duration_ms"
        assert fits_briefly


def _check_draw(world: World, code: str, command: commands.Allocate, principal: str) -> None:
    """The owner of an open reservation gets its remainder, except for the documented reasons."""
    reservation = world.reservations.get(command.reservation_id)
    demand = [(kind, amount * command.count) for kind, amount in command.demand]
    if reservation is None:
        assert code == rejections.UNKNOWN_RESERVATION
    elif reservation.made.principal != principal:
        assert code == rejections.WRONG_OWNER
    elif command.wait_ms and code == rejections.UNKNOWN_QUOTA:
        assert world.quotas["default"].allowance.refuse_unknown
    elif command.wait_ms:
        assert code == rejections.RESERVATION_EXHAUSTED
        assert _exceeds(command, dict(reservation.made.demand))
    elif not reservation.open:
        assert code == rejections.RESERVATION_NOT_OPEN
    elif code == rejections.NO_CAPACITY:
        assert _is_kept_for_a_draw(world, command.reservation_id)
    elif code == rejections.UNSATISFIABLE:
        assert not _suppliers_match(world, reservation, command)
    elif code == rejections.QUOTA_EXCEEDED:
        chain = world.chain(reservation.made.agent_type)
        has_claims = any(plan.held for plan in world.plans.values())
        assert has_claims or over_counts(world, Request.of(command), chain, command.count)
    elif code == rejections.BUDGET_EXCEEDED:
        chain = world.chain(reservation.made.agent_type)
        assert _has_budget(world, chain, demand)
    elif "gpu" in dict(demand):  # The remaining units may be spread over several devices.
        assert code in (rejections.RESERVATION_AT_RISK, rejections.RESERVATION_EXHAUSTED)
    elif code == rejections.RESERVATION_AT_RISK:
        needs = [(reservation.supplier(kind), kind, amount) for kind, amount in demand]
        assert any(not row or world.vacant(row, kind) < amount for row, kind, amount in needs)
    else:
        assert code == rejections.RESERVATION_EXHAUSTED
        assert any(world.undrawn(reservation)[kind] < amount for kind, amount in demand)


def check_waiting_draw(world: World, queued: events.Queued) -> None:
    """A draw waits only if its reservation is large enough and may be unable to serve it now."""
    reservation = world.reservations[queued.reservation_id]
    made, chain = reservation.made, world.chain(reservation.made.agent_type)
    assert made.principal == queued.principal
    assert not _exceeds(queued, dict(made.demand))
    if not reservation.open or _is_kept_for_a_draw(world, queued.reservation_id):
        return
    rows = {kind: reservation.supplier(kind) for kind, _ in queued.demand}
    members = admission.members_of(queued) if queued.request_id in world.waiting else queued.count
    assert (
        "gpu" in rows
        or any(
            not rows[kind]
            or min(world.vacant(rows[kind], kind), world.undrawn(reservation)[kind])
            < amount * members
            for kind, amount in queued.demand
        )
        or not _suppliers_match(world, reservation, queued)
        or any(plan.held for plan in world.plans.values())
        or over_counts(world, Request.of(queued), chain, members)
        or _has_budget(world, chain, queued.demand)
    ), f"draw {queued.request_id} is pending but fits"


def _has_budget(world: World, chain: list[str], demand: Amounts) -> bool:
    budgets = world.budgets()
    return any(quota in chain and budgeted_amount(demand, each.kind) for quota, each in budgets)


def _suppliers_match(world: World, reservation: Reservation, source: admission.Source) -> bool:
    suppliers = (reservation.supplier(kind) for kind, _ in source.demand)
    return all(Request.of(source).matches(world.rows[each]) for each in suppliers if each)


def _exceeds(source: admission.Source, amounts) -> bool:
    members = admission.members_of(source)
    return any(amount * members > amounts[kind] for kind, amount in source.demand)


def _is_kept_for_a_draw(world: World, reservation_id: int) -> bool:
    left = world.undrawn(world.reservations[reservation_id])
    return any(
        "gpu" in dict(each.queued.demand) or _exceeds(each.queued, left)
        for each in world.waiting.values()
        if each.queued.reservation_id == reservation_id
    )


def _check_booking(world: World, event: events.Refused, command: commands.Reserve) -> None:
    code = event.code
    kept_for = dict(event.numbers).get("request")
    window = Request.of(command), command.start_ms, command.start_ms + command.duration_ms
    if code == rejections.WINDOW_PAST:
        assert command.start_ms < world.now_ms
    elif code == rejections.QUOTA_EXCEEDED and kept_for:
        assert admission.has_quota_rules(world, command.agent_type)
        assert kept_for in world.plans or world.waiting[kept_for].queued.priority > command.priority
    elif code == rejections.QUOTA_EXCEEDED:
        has_agent_limits = agent_limits_of(world, world.chain(command.agent_type))
        assert world.window_over_quota(*window) or world.plans or has_agent_limits
    else:
        assert code in (rejections.NO_CAPACITY, rejections.UNSATISFIABLE)
        is_kept = world.waits_above(command) or world.plans or world.holds(command.priority)
        assert is_kept or world.place_window(*window) is None
