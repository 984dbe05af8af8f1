"""Steps that start, change and end allocations."""

from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import allocator_pb2, queue_pb2, types_pb2
from tools.money.ledger import HOUR_MS, UNIT
from tools.money.scenario import AGENT_TYPES, Reservation

if TYPE_CHECKING:
    from tools.money.scenario import Scenario
    from tools.simulation.rng import RandomSource

PRIORITIES = (types_pb2.PRIORITY_LOW, types_pb2.PRIORITY_MEDIUM, types_pb2.PRIORITY_HIGH)


def pick_resources(rng: RandomSource) -> dict[str, int]:
    return {"gpu": rng.randint(1, 3) * UNIT, "cpu": rng.randint(1, 16) * UNIT // 2}


def pick_job(rng: RandomSource, agent_type: str = "") -> allocator_pb2.AllocateRequest:
    agent_type = agent_type or rng.choice(AGENT_TYPES)
    longest_ms = rng.choice((HOUR_MS, 8 * HOUR_MS, 30 * HOUR_MS))
    waits = rng.happens(0.4)
    return allocator_pb2.AllocateRequest(
        agent_id=f"{agent_type}_1",
        agent_type=agent_type,
        priority=rng.choice(PRIORITIES),
        resources=pick_resources(rng),
        duration_ms=rng.randint(60_000, longest_ms) if rng.happens(0.85) else 0,
        wait_ms=12 * HOUR_MS if waits else 0,
        on_preempt="ON_PREEMPT_REQUEUE" if waits and rng.happens(0.5) else "ON_PREEMPT_END",
    )


def _holder(allocation: types_pb2.Allocation) -> dict[str, Any]:
    return {
        "allocation_id": allocation.id,
        "fencing_token": allocation.fencing_token,
        "agent_id": allocation.agent_id,
    }


async def start(scenario: Scenario, job: allocator_pb2.AllocateRequest) -> None:
    response = await scenario.submit("Allocator/Allocate", job)
    if response and response.HasField("rejected"):
        scenario.note(response.rejected.code)


async def allocate(scenario: Scenario) -> None:
    await start(scenario, pick_job(scenario.rng))


async def allocate_batch(scenario: Scenario) -> None:
    jobs = [pick_job(scenario.rng) for _ in range(2)]
    jobs[0].count, jobs[0].gang = 2, scenario.rng.happens(0.5)
    request = allocator_pb2.AllocateBatchRequest(requests=jobs)
    await scenario.submit("Allocator/AllocateBatch", request)


async def allocate_stream(scenario: Scenario) -> None:
    await scenario.submit("Allocator/AllocateStream", pick_job(scenario.rng))


async def apply(scenario: Scenario) -> None:
    """Start many small jobs in one batch, as the fast path takes them."""
    rng = scenario.rng
    agent_type = rng.choice(AGENT_TYPES)
    job = allocator_pb2.AllocateRequest(
        agent_id=f"{agent_type}_1",
        resources={"cpu": UNIT // 2},
        duration_ms=rng.randint(60_000, 8 * HOUR_MS),
    )
    request = allocator_pb2.ApplyRequest(forms=[job], form=[1] * rng.choice((2, 20)))
    await scenario.submit("Allocator/Apply", request)


async def draw(scenario: Scenario) -> None:
    """Draw from a reservation, also as another quota, and also a kind that it lacks."""
    rng = scenario.rng
    states = Reservation.STATE_BOOKED, Reservation.STATE_OPEN
    if windows := [each for each in scenario.reservations if each.state in states]:
        window = rng.choice(windows)
        job = pick_job(rng, rng.choice((window.agent_type, "")))
        job.resources["gpu"], job.resources["cpu"] = UNIT, rng.randint(1, 4) * UNIT // 2
        job.reservation_id, job.wait_ms = window.id, 12 * HOUR_MS
        job.ClearField("on_preempt")
        await start(scenario, job)


async def release(scenario: Scenario) -> None:
    moving = [each for each in scenario.live if each.replacement_id]
    if candidates := (moving * 4 + scenario.live):
        request = allocator_pb2.ReleaseRequest(**_holder(scenario.rng.choice(candidates)))
        await scenario.submit("Allocator/Release", request)


def _pick_live(scenario: Scenario) -> types_pb2.Allocation:
    """Prefer draws and the few jobs with GPUs to a batch of small ones."""
    live = scenario.live
    weights = [1 + 10 * ("gpu" in each.resources) + 20 * bool(each.reservation_id) for each in live]
    return scenario.rng.choices(live, weights)[0]


async def resize(scenario: Scenario) -> None:
    if scenario.live:
        holder = _holder(_pick_live(scenario))
        request = allocator_pb2.ResizeRequest(resources=pick_resources(scenario.rng), **holder)
        await scenario.submit("Allocator/Resize", request)


async def extend(scenario: Scenario) -> None:
    if scenario.live:
        holder = _holder(_pick_live(scenario))
        extension_ms = scenario.rng.randint(60_000, 12 * HOUR_MS)
        request = allocator_pb2.RenewRequest(extension_ms=extension_ms, **holder)
        await scenario.submit("Allocator/Renew", request)


async def migrate(scenario: Scenario) -> None:
    if scenario.live:
        grace_ms = scenario.rng.choice((0, 60_000, HOUR_MS))
        allocation_id = _pick_live(scenario).id
        request = allocator_pb2.MigrateRequest(allocation_id=allocation_id, grace_ms=grace_ms)
        await scenario.submit("Allocator/Migrate", request)


async def rebind(scenario: Scenario) -> None:
    if scenario.live:
        node_id = scenario.rng.choice(sorted(scenario.classes))
        request = allocator_pb2.RebindRequest(node_id=node_id, **_holder(_pick_live(scenario)))
        await scenario.submit("Allocator/Rebind", request)


async def terminate(scenario: Scenario) -> None:
    if scenario.live:
        request = allocator_pb2.TerminateRequest(
            allocation_id=_pick_live(scenario).id,
            reason="a test",
            grace_ms=scenario.rng.choice((0, HOUR_MS)),
        )
        await scenario.submit("Allocator/Terminate", request)


async def _pick_waiting(scenario: Scenario) -> types_pb2.Allocation | None:
    """Return a waiting request. Without one, first request more than is likely to be free."""
    if not scenario.waiting:
        job = pick_job(scenario.rng)
        job.resources["gpu"], job.count, job.wait_ms = 3 * UNIT, 4, 12 * HOUR_MS
        await start(scenario, job)
    return scenario.rng.choice(scenario.waiting) if scenario.waiting else None


async def cancel(scenario: Scenario) -> None:
    if waiting := await _pick_waiting(scenario):
        request = allocator_pb2.CancelRequest(
            request_id=waiting.request_id, agent_id=waiting.agent_id
        )
        await scenario.submit("Allocator/Cancel", request)


async def prioritize(scenario: Scenario) -> None:
    if waiting := await _pick_waiting(scenario):
        request_id = waiting.request_id
        request = queue_pb2.PrioritizeRequest(request_id=request_id, priority="PRIORITY_CRITICAL")
        await scenario.submit("Queue/Prioritize", request)


async def set_preemption(scenario: Scenario) -> None:
    request = queue_pb2.SetQueueRequest(
        preemption="PREEMPTION_LOWER_PRIORITY",
        grace_ms=scenario.rng.choice((30_000, HOUR_MS)),
        min_run_ms=0,
    )
    await scenario.submit("Queue/SetQueue", request)


async def replace_victims(scenario: Scenario) -> None:
    """Request a whole node urgently, and look for other victims than the first."""
    await set_preemption(scenario)
    job = pick_job(scenario.rng)
    job.resources["gpu"], job.priority, job.wait_ms = 4 * UNIT, types_pb2.PRIORITY_CRITICAL, HOUR_MS
    job.count = 2
    await start(scenario, job)
    if victims := [each for each in scenario.live if each.preemptor_id]:
        request = allocator_pb2.ReplaceVictimsRequest(**_holder(victims[0]))
        await scenario.submit("Allocator/ReplaceVictims", request)
