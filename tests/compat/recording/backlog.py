"""Generate logs of a cluster with a deep queue, under default or nearly default settings.

Directed tests have few requests, and the random tester keeps its queue short. Neither shows much
of tie-breaking, backfill among many plans, ageing over hours, or state that has been idle for weeks.
"""

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted
from tests.core.support.commands import allocate, node, provider, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tools.simulation.rng import RandomSource

ROUNDS = 40
TEAMS = ("a", "b", "c")
SETTINGS = (
    c.SetQueue(),
    c.SetQueue(),
    c.SetQueue(backfill=c.EASY),
    c.SetQueue(preemption=c.LOWER_PRIORITY),
    c.SetQueue(reclaim=c.RECLAIM_NOMINAL),
    *(c.SetQueue(order=order) for order in c.ORDERS),
)
SETUP = (
    node("n1", cpu=16_000, memory=64_000),
    node("n2", cpu=16_000, memory=64_000),
    node("g1", ("A100",) * 4, cpu=8_000, memory=64_000),
    provider("p1", api_quota=10_000, attributes=(("zone", "east"),)),
    provider("p2", api_quota=10_000, attributes=(("zone", "west"),)),
    quota_with("a", nominal=(("cpu", 8_000),)),
    quota_with("b", nominal=(("cpu", 24_000),)),
)


def backlog_log(seed: int) -> list[c.Entry]:
    """Submit work faster than it ends for some hours, then leave the cluster idle for weeks."""
    rng = RandomSource(seed, "backlog")
    harness = Harness(*SETUP, SETTINGS[seed % len(SETTINGS)], replicas=None)
    harness.submit(c.OpenSession())
    (session,) = harness.state.sessions.sessions
    step_ms = rng.choice((MINUTE, 5 * MINUTE, 15 * MINUTE))
    for number in range(1, ROUNDS + 1):
        requests = [_request(rng) for _ in range(12 if number < 3 else rng.choice((0, 1, 2, 3)))]
        harness.submit_at(harness.now_ms + step_ms, c.Tick(), *requests)
        if rng.happens(0.08):
            start_ms = harness.now_ms + 4 * step_ms
            harness.submit(reserve("a", cpu=8_000, start_ms=start_ms, duration_ms=HOUR))
        if grants := harness.live_grants():
            harness.submit(
                _change(rng, rng.choice(grants)), origin=c.Origin("local", session, number)
            )
    for number, idle_ms in enumerate((DAY, 8 * DAY, 40 * DAY), ROUNDS + 1):
        harness.submit_at(harness.now_ms + idle_ms, c.Tick())
        harness.submit(_request(rng), origin=c.Origin("local", session, number))
    return harness.entries


def backfill_log(seed: int) -> list[c.Entry]:
    """Free one full node bit by bit, while small requests compete for the time before a plan."""
    rng = RandomSource(seed, "backfill")
    harness = Harness(node("n1", cpu=12_000), SETTINGS[seed % len(SETTINGS)], replicas=None)
    harness.submit(allocate("a", cpu=2_000, count=6, duration_ms=2 * HOUR))
    harness.submit(allocate("a", cpu=12_000, duration_ms=HOUR, wait_ms=DAY, priority=c.HIGH))
    for _ in range(12):
        cpu = rng.choice((1_000, 1_500, 2_000))
        duration_ms = rng.choice((10 * MINUTE, 10 * MINUTE, 30 * MINUTE, 4 * HOUR))
        harness.submit(allocate(rng.choice(TEAMS), cpu=cpu, duration_ms=duration_ms, wait_ms=DAY))
    for grant in harness.live_grants()[:3]:
        harness.release(grant.allocation_id)
        harness.advance(15 * MINUTE)
    return harness.entries


def _request(rng: RandomSource) -> c.Allocate:
    """Draw from few sizes and durations, so that many requests tie."""
    team = rng.choice((*TEAMS, *TEAMS, f"implicit{rng.randrange(5)}"))
    shape = rng.choice(
        (
            *[{"cpu": rng.choice((1_000, 2_000, 3_000, 4_000))}] * 5,
            *[{"cpu": rng.choice((12_000, 16_000))}] * 2,
            {"cpu": 2_000, "memory": 24_000},
            {"cpu": 1_000, "gpu": rng.choice((500, 1_000, 4_000))},
            {"cpu": 4_000, "count": 3, "gang": rng.happens(0.5)},
            {"api_quota": 4_000, "constraints": (c.Constraint("zone", c.IN, ("west",)),)},
        )
    )
    return allocate(
        f"{team}_{rng.randrange(2)}",
        agent_type=team,
        priority=rng.choice((c.LOW, c.MEDIUM, c.MEDIUM, c.MEDIUM, rng.choice(c.PRIORITIES))),
        duration_ms=rng.choice((0, 10 * MINUTE, 10 * MINUTE, 10 * MINUTE, 30 * MINUTE, 4 * HOUR)),
        lease_ttl_ms=rng.choice((0, 0, HOUR)),
        wait_ms=DAY,
        **shape,
    )


def _change(rng: RandomSource, grant: Granted) -> c.Command:
    command = rng.choice((c.Release, c.Release, c.Renew))
    return command(grant.allocation_id, grant.token, grant.agent_id)
