"""Former holders among random rivals. The harness compares the fast path and a restored replica."""

import random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import HIGH, LOW, LOWER_PRIORITY, MEDIUM, SetQueue, Terminate
from raftalloc.core.model.events import Granted
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from tests.core.support.cards import HOUR_MS, report, watched
from tests.core.support.commands import allocate, node, quota, reserve

AGENTS = "a", "b", "c"


def random_request(rng, harness, agent):
    lost = [each for card in harness.state.fleet.withheld_cards(0) for each in card.lost]
    owners = {each.allocation_id: each.agent_id for each in harness.events(Granted)}
    own = [each for each in lost if owners[each.allocation_id] == agent]
    demand = rng.choice([{"cpu": 2_000}, {"cpu": 1_000}, {}, {}])
    if not demand or rng.random() < 0.7:
        demand["gpu"] = rng.choice([300, 500, 1_000, 1_000, 2_000])
    draws = sorted(harness.state.reservations.by_id) if rng.random() < 0.3 else []
    requeue = not draws and rng.random() < 0.3
    return allocate(
        agent,
        **demand,
        priority=rng.choice([LOW, MEDIUM, HIGH]),
        count=rng.choice([1, 1, 1, 2]),
        gang=rng.random() < 0.5,
        duration_ms=rng.choice([0, 3_000, 20_000]),
        wait_ms=rng.choice([30_000, HOUR_MS]),
        reservation_id=draws[0] if draws else 0,
        requeue=requeue,
        same_process=requeue,
        lost_grants=tuple(NamedGrant(e.allocation_id, e.token, e.granted_ms) for e in own),
    )


@pytest.mark.parametrize("seed", [*range(8), 43])
def test_only_its_former_holder_regains_a_card(seed):
    rng = random.Random(seed)
    queue = SetQueue(preemption=LOWER_PRIORITY, grace_ms=2_000, min_run_ms=0, ageing_ms=10_000)
    other = node("other", ("T4",), cpu=2_000)
    setup = rng.sample([queue, other, quota("a", gpu=2_000)], rng.randint(1, 3))
    harness = watched(*setup, cards=3, oracle=False)
    for _ in range(70):
        live = [each.allocation_id for each in harness.live_grants()]
        step = rng.random()
        if step < 0.35 and harness.state.pending_count() < 6:
            harness.submit(random_request(rng, harness, rng.choice(AGENTS)))
        elif step < 0.5 and live:
            harness.submit(Terminate(rng.choice(live), "test"))
        elif step < 0.65 and live:
            harness.release(rng.choice(live))
        elif step < 0.72:
            report(harness, *rng.choices([0, 830], k=3))
        elif step < 0.74:
            start_ms = harness.now_ms + 5_000
            harness.submit(reserve("a", gpu=1_000, start_ms=start_ms, duration_ms=60_000))
        else:
            harness.advance(rng.choice([1, 1_000, 7_000, 14_000]))
    owners = {each.allocation_id: each.agent_id for each in harness.events(Granted)}
    for grant in harness.events(Granted):
        assert {owners[each] for each in grant.wish.regained} <= {grant.agent_id}
