"""Steps that book, change, trigger and cancel reservations of every form."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import reservations_pb2
from tools.money.ledger import HOUR_MS, ROLLING, UNIT
from tools.money.scenario import AGENT_TYPES, Reservation
from tools.money.steps import periods, quotas
from tools.money.steps.work import PRIORITIES, pick_resources

if TYPE_CHECKING:
    from tools.money.scenario import Scenario

TRIGGER = "incident"
BOOKER = "booker"


def _pick_duration_ms(scenario: Scenario) -> int:
    return scenario.rng.randint(60_000, scenario.rng.choice((2, 8, 30)) * HOUR_MS)


def _pick_request(scenario: Scenario) -> reservations_pb2.ReserveRequest:
    rng = scenario.rng
    resources = pick_resources(rng)
    if rng.happens(0.25):
        del resources["gpu"]
    return reservations_pb2.ReserveRequest(
        workflow_id="booking",
        agent_type=rng.choice(AGENT_TYPES),
        priority=rng.choice(PRIORITIES),
        resources=resources,
        nodes=2 if rng.happens(0.2) else 1,
        shared_with=[rng.choice((*AGENT_TYPES, "root"))] * rng.happens(0.3),
        idle_timeout_ms=HOUR_MS * rng.happens(0.1),
        duration_ms=_pick_duration_ms(scenario),
    )


async def reserve_or_change(scenario: Scenario) -> None:
    rng = scenario.rng
    changeable = [each for each in scenario.reservations if not each.template_id]
    if changeable and rng.happens(0.3):
        await _change(scenario, rng.choice(changeable).id)
        return
    request = _pick_request(scenario)
    match rng.choices(("fixed", "earliest", "standing", "recurring"), (4, 5, 1, 1))[0]:
        case "fixed":
            request.start_ms = scenario.pick_later_time()
            request.tentative = rng.happens(0.2)
        case "earliest":
            request.earliest = True
        case "standing":
            request.standing, request.duration_ms = True, 0
        case "recurring":
            request.cron = f"{rng.randrange(60)} {rng.randrange(24)} * * 0,1,3,5"
            request.duration_ms = rng.randint(60_000, 12 * HOUR_MS)
    await scenario.submit("Reservations/Reserve", request)


async def _change(scenario: Scenario, reservation_id: int) -> None:
    rng = scenario.rng
    lookup = reservations_pb2.GetReservationRequest(id=reservation_id)
    current = (await scenario.replica.call("Reservations/Get", lookup)).reservation
    request = current.definition
    request.id = reservation_id
    if request.standing or request.cron or rng.happens(0.5):
        request.resources.update(pick_resources(rng))
    elif current.state == Reservation.STATE_BOOKED and rng.happens(0.5):
        request.start_ms = scenario.pick_later_time()
    else:
        request.duration_ms += _pick_duration_ms(scenario)
    if await scenario.submit("Reservations/Reserve", request):
        scenario.note("changed reservation")


async def compete_for_a_later_period(scenario: Scenario) -> None:
    """Book two windows in a budget's next period, of which it can mostly afford only one."""
    rng, ledger = scenario.rng, scenario.ledger
    payers = [
        (budget, agent_type)
        for budget in ledger.budgets
        for agent_type in AGENT_TYPES
        if budget.quota in ledger.path(agent_type)
    ]
    if not payers:
        return
    budget, agent_type = rng.choice(payers)
    if budget.period == ROLLING:
        start_ms = ledger.now_ms + 2 * budget.length_ms
    else:
        start_ms = ledger.bounds(budget.period, ledger.now_ms)[1]
    price = ledger.prices.of_resource("gpu", "spot", start_ms) or 1
    gpu_ms = int(HOUR_MS * budget.amount / price * rng.randint(50, 90) / 100)
    nodes = 1 if gpu_ms < 4 * 10 * HOUR_MS else 2
    for _ in range(2):
        request = reservations_pb2.ReserveRequest(
            workflow_id="booking",
            agent_type=agent_type,
            resources={"gpu": 4 * UNIT},
            nodes=nodes,
            start_ms=start_ms + rng.randrange(HOUR_MS),
            duration_ms=max(60_000, gpu_ms // (4 * nodes)),
        )
        await scenario.submit("Reservations/Reserve", request)


async def move_quota_with_a_window(scenario: Scenario) -> None:
    """Move a quota without allocations into or out of a budget, while its reservation is open."""
    budgeted = [each.quota for each in scenario.ledger.budgets if each.quota != "root"]
    parents = ["root", scenario.rng.choice(budgeted or ["org"])]
    scenario.rng.shuffle(parents)
    await quotas.set_parent(scenario, BOOKER, parents[0])
    request = _pick_request(scenario)
    request.agent_type, request.earliest, request.duration_ms = BOOKER, True, HOUR_MS
    await scenario.submit("Reservations/Reserve", request)
    await quotas.set_parent(scenario, BOOKER, parents[1])
    await periods.pass_time(scenario)


async def trigger(scenario: Scenario) -> None:
    request = _pick_request(scenario)
    request.on_trigger = TRIGGER
    await scenario.submit("Reservations/Reserve", request)
    await scenario.submit("Reservations/Trigger", reservations_pb2.TriggerRequest(name=TRIGGER))


async def cancel(scenario: Scenario) -> None:
    if scenario.reservations:
        reservation_id = scenario.rng.choice(scenario.reservations).id
        request = reservations_pb2.CancelReservationRequest(id=reservation_id)
        await scenario.submit("Reservations/Cancel", request)
