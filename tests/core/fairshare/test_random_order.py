"""Random teams and agents on a crowded fleet: the oracle, the fast path and a restored replica agree."""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE, SetPool
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from tests.core.support.commands import allocate, node, provider, vector
from tests.core.support.harness import HOUR, MINUTE, Harness
from tests.marks import campaign, heavy_after_first
from tools.support.choices import SeededRandom

ORDERS = (c.PRIORITY_WITH_FAIRSHARE, c.PRIORITY_WITH_FAIRSHARE, c.FAIR_SHARE, c.FAIR_TREE)
TEAMS = ("a", "b", "c", "org")


def build_fleet(rng, *, has_pool):
    """The oracle does not model pools."""
    nominals = rng.choice(((0,), (0, 0, 4, 9)))
    quotas = tuple(
        QuotaNode(
            name, parent, allowance=QuotaSpec(nominal=vector({"cpu": cores}) if cores else ())
        )
        for name, parent in (("org", "root"), ("a", rng.choice(("root", "org"))), ("b", "root"))
        for cores in [rng.choice(nominals)]
    )
    own = node("own", cpu=6, attributes=((POOL_ATTRIBUTE, "own"),))
    settings = c.SetQueue(order=rng.choice(ORDERS), depth=rng.choice((1, 4)))
    fleet = node("n", cpu=12, disk=40), own, provider("db", db_connections=6)
    return Harness(settings, *fleet, c.ApplyQuotas(quotas), oracle=not has_pool)


def draw_request(rng):
    demands = [{"cpu": 1}] * 3 + [{"cpu": 5}, {"cpu": 10}, {"disk": 1}, {"disk": 1}]
    demands += [
        {"db_connections": 2},
        {"cpu": 1, "db_connections": 1},
        {"cpu": 1, "db_connections": 3},
    ]
    return allocate(
        f"agent{rng.choice(range(4))}",
        agent_type=rng.choice(TEAMS),
        priority=rng.choice((c.MEDIUM, c.MEDIUM, c.MEDIUM, c.HIGH)),
        duration_ms=rng.choice((0, 10 * MINUTE, HOUR, 9 * HOUR)),
        wait_ms=rng.choice((0, HOUR, 9 * HOUR)),
        **rng.choice(demands),
    )


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=4, long=200))))
def test_replicas_and_oracle_agree(seed):
    rng = SeededRandom(seed)
    has_pool = seed % 2 == 1
    harness = build_fleet(rng, has_pool=has_pool)
    for step in range(30):
        live = harness.live_grants()
        batch = []
        for _ in range(rng.choice((1, 4, 8))):
            if live and rng.choice((True, False, False)):
                grant = live.pop(rng.choice(range(len(live))))
                batch.append(c.Release(grant.allocation_id, grant.token, grant.agent_id))
            else:
                batch.append(draw_request(rng))
        if has_pool and step == 5:  # Other teams' work is still running there.
            batch.append(SetPool("own", dedicated_to=(rng.choice(TEAMS),)))
        harness.submit_at(harness.now_ms + rng.choice((1000, 1000, 30 * MINUTE)), *batch)
    assert any(grant.waited_ms for grant in harness.events(Granted))
