"""Random histories with every kind of reservation, on a small fleet that keeps changing."""

from dataclasses import replace

from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    ALL_NODES,
    LOW,
    LOWER_PRIORITY,
    CancelReservation,
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    Migrate,
    RemoveNode,
    Resize,
    SetQueue,
    TakeLead,
    Terminate,
    Uncordon,
)
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_SPREAD,
    Alternative,
    PlacementSpec,
)
from raftalloc.core.model.scheduling.reservation_templates import (
    TRIGGER_NAMES,
    ExtendSeries,
    FireTrigger,
)
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve, vector
from tests.core.support.harness import MINUTE, Harness
from tools.simulation.rng import RandomSource

NODES, PROVIDERS = ("n1", "n2", "n3", "n4"), ("p1", "p2")
WORKFLOWS = ("w", "x", "y")
STEP_MS = 5 * MINUTE
PERIOD_MS = 4 * STEP_MS
"""The interval between the occurrences of every series."""


def random_setup(rng):
    return [
        *(random_supplier(rng, name) for name in NODES + PROVIDERS),
        quota_with("a", agent_limits=(("cpu", 20),), budgets=(Budget("api_quota", 10**9),)),
        quota("a", cpu=24),
        quota("team"),
        quota("b", "team"),
        quota("c", "team", cpu=1),
        SetQueue(preemption=LOWER_PRIORITY),
    ]


def random_supplier(rng, name):
    if name in PROVIDERS:
        return provider(name, api_quota=rng.choice((4, 8)))
    return node(name, (rng.choice("AAB"),) * rng.randint(1, 2), cpu=rng.choice((4, 8)))


def random_demand(rng):
    extra = rng.choice(({}, {}, {"api_quota": 2}, {"gpu": 500}, {"gpu": 1000}))
    return {"cpu": rng.randint(1, 4), **extra}


def random_request(rng):
    count = rng.choice((1, 1, 2, 3))
    gang_terms = [PlacementSpec(gang_layout=GANG_STRICT_SPREAD), PlacementSpec(gang_min=1)]
    gang = count > 1 and rng.random() < 0.5
    smaller = PlacementSpec(alternatives=(Alternative((("cpu", 1),)),))
    return allocate(
        rng.choice("abc"),
        workflow_id=rng.choice(WORKFLOWS),
        priority=rng.choice((LOW, *commands.PRIORITIES)),
        duration_ms=rng.choice((0, 1, 2, 4)) * STEP_MS,
        wait_ms=rng.choice((0, 4 * STEP_MS)),
        count=count,
        gang=gang,
        requeue=rng.random() < 0.2,
        terms=rng.choice([PlacementSpec()] * 3 + [smaller] + gang_terms * gang),
        **random_demand(rng),
    )


def random_window(rng, now_ms):
    """Return a reservation that is booked at once."""
    return reserve(
        rng.choice("aab"),
        priority=rng.choice(commands.PRIORITIES),
        start_ms=rng.choice((0, now_ms + rng.randrange(4) * STEP_MS)),
        duration_ms=rng.choice((0, 1, 1, 2, 2, 3, 3, 4)) * STEP_MS,
        nodes=rng.choice((1, 1, 2, 2, 3, ALL_NODES)),
        gpu_models=rng.choice(((), (), (), ("A",))),
        shared_with=rng.choice(((), ("team",), ("a", "b", "c"))),
        idle_ms=rng.choice((0, 0, STEP_MS)),
        **({} if rng.random() < 0.15 else random_demand(rng)),
    )


def random_reservation(rng, now_ms):
    window = random_window(rng, now_ms)
    on, name = rng.choice(list(TRIGGER_NAMES)), rng.choice(WORKFLOWS)
    return rng.choice(
        (
            window,
            replace(window, earliest=True),
            replace(window, cron="*/20 * * * *", duration_ms=window.duration_ms or STEP_MS),
            replace(window, trigger=name, trigger_on=on, wait_ms=rng.choice((2, 8)) * STEP_MS),
        )
    )


def random_extension(rng, template, now_ms):
    """Repeat some starts, as a new leader would, and perhaps bring others too late."""
    first = max((template.through_ms or now_ms) // PERIOD_MS - rng.randint(0, 1), 1)
    starts = range(first * PERIOD_MS, now_ms + 2 * PERIOD_MS, PERIOD_MS)
    return ExtendSeries(template.event.reservation_id, tuple(starts))


def random_resize(rng, state, row):
    get = state.allocations.get
    agent_id, demand = state.strings.text(get(row, "agent")), vector(random_demand(rng))
    return Resize(get(row, "id"), get(row, "token"), agent_id, demand)


def random_command(rng, state, now_ms):
    name, live = rng.choice(NODES + PROVIDERS), rng.choice([0, *state.allocations.rows])
    known = [0, *state.reservations.by_id, *state.templates.by_id]
    disruptions = (
        MarkLost(name),
        MarkReturned(name),
        Drain(name, now_ms + STEP_MS, moves=True),
        Cordon(name),
        RemoveNode(name, force=True),
        Migrate(live, grace_ms=rng.choice((0, MINUTE))),
        SetQueue(preemption=rng.choice(commands.PREEMPTIONS), order=rng.choice(commands.ORDERS)),
        TakeLead("r2", MINUTE),
    )
    choices = [
        *[random_request(rng)] * 7,
        *[random_reservation(rng, now_ms)] * 4,
        *[rng.choice(disruptions), Terminate(live, "test")] * 2,
        random_supplier(rng, name),
        Uncordon(name),
        FireTrigger(rng.choice(WORKFLOWS)),
        CancelReservation(rng.choice(known)),
        replace(random_request(rng), reservation_id=rng.choice(known), wait_ms=0, requeue=False),
    ]
    if live:
        choices += [random_resize(rng, state, state.allocations.row(live))] * 2
    series = [each for each in state.templates.by_id.values() if each.event.cron]
    if series:
        choices += [random_extension(rng, rng.choice(series), now_ms)] * 2
    return rng.choice(choices)


def random_entry(rng, state, now_ms):
    return [random_command(rng, state, now_ms) for _ in range(rng.choice((1, 1, 2, 4)))]


def random_pause_ms(rng):
    return rng.choice((0, 0, 0, 10_000, 30_000, MINUTE, STEP_MS))


def walk(seed, steps):
    """Return a cluster that has been through a random history, without checking it."""
    rng = RandomSource(seed, "reservation kinds")
    harness = Harness(*random_setup(rng), replicas=None)
    for _ in range(steps):
        harness.now_ms += random_pause_ms(rng)
        harness.submit(*random_entry(rng, harness.state, harness.now_ms))
    return harness
