"""Compare starvation protection with brute force on small fleets with random features.

The oracle ends every allocation on a copy of the state and submits the large requests there. What
starts in the copy must also start under a stream of small requests, as soon as the allocations that
were running when it became overdue have ended.

Backfill trusts durations. If holders end long before theirs, work that was backfilled behind them
must end too, so only the first start is required, a few run times later. The overdue rank lasts for
one start too, except under FIFO.
"""

from dataclasses import replace
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope, Entry, Release
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.preemption.harness import HOUR, low
from tests.core.preemption.random_clusters import (
    LABEL,
    random_cluster,
    random_demand,
    random_request,
)
from tests.core.support.replicas import AllReplicas
from tests.marks import campaign

STEP_MS = 30_000
RUN_STEPS = 3


def members_on_empty_fleet(harness, requests):
    state = decode_state(encode_state(harness.state))
    batch = [
        Release(each.allocation_id, each.token, each.agent_id) for each in harness.events(Granted)
    ]
    batch += [replace(each, wait_ms=0) for each in requests]
    entry = Entry(state.now_ms, "test", tuple(map(CommandEnvelope, batch)))
    outcomes = apply(state, entry, state.index + 1).outcomes[-len(requests) :]
    return [each.count if each.status == GRANTED else 0 for each in outcomes]


def is_overtaken(harness, request, request_id):
    later = (grant for grant in harness.events(Granted) if grant.request_id > request_id)
    return any(kind in dict(request.demand) for grant in later for kind, _ in grant.demand)


def check_against_brute_force(seed, replicas=None):
    """Return whether a request that could start had to wait until it was overdue."""
    rng = Random(seed)
    harness, _ = random_cluster(
        rng,
        rng.choice(((0, STEP_MS, RUN_STEPS * STEP_MS), (0, 2 * STEP_MS), (0, HOUR, 4 * HOUR))),
        replicas=replicas,
        preemption=commands.NO_PREEMPTION,
        order=rng.choice(commands.ORDERS),
        backfill=rng.choice(list(commands.BACKFILL_NAMES)),
        ageing_ms=STEP_MS,
    )
    large = random_request(rng, rng.choice(commands.PRIORITIES))
    # Under these terms, how many members fit depends on where the first ones happened to start.
    is_path_dependent = (
        large.terms.alternatives
        or large.terms.has_topology_rules
        or (large.gang and (large.terms.gang_min or large.terms.gang_layout))
    )
    requests = [large] * (1 if is_path_dependent else rng.randint(1, 3))
    expected = members_on_empty_fleet(harness, requests)
    if is_path_dependent:
        expected = [min(expected[0], 1)]
    if not expected[0] or any(not rule.anti for rule in large.terms.affinity):
        return False  # The second kind needs a holder to stay.

    def small():
        demand = {
            kind: min(amount, 500 if kind == "gpu" else 1)
            for kind, amount in random_demand(rng).items()
        }
        return low(
            rng.choice("abc"),
            priority=rng.choice(commands.PRIORITIES),
            duration_ms=rng.choice(durations),
            wait_ms=rng.choice(pending),
            terms=PlacementSpec(labels=(LABEL,) * (rng.random() < 0.3)),
            **demand,
        )

    durations, pending = rng.choice(([0], [RUN_STEPS * STEP_MS], [0, RUN_STEPS * STEP_MS])), [0]
    harness.submit(*(small() for _ in range(8)))
    release_steps, may_end_early = {}, False

    def schedule_releases(step):
        nonlocal may_end_early
        for grant in harness.events(Granted):
            is_punctual = 0 < grant.ends_ms < HOUR
            if not is_punctual and grant.request_id not in ids:
                release_steps.setdefault(grant.allocation_id, step + rng.randint(1, RUN_STEPS))
                may_end_early |= grant.ends_ms > 0

    ids = [harness.submit(each).subject for each in requests]
    pending = rng.choice(([0], [HOUR], [0, HOUR]))
    overdue_step, had_to_wait = commands.CRITICAL + 1 - large.priority, False
    was_overtaken = False
    for step in range(1, overdue_step + 4 * RUN_STEPS):
        schedule_releases(step - 1)
        harness.tick_after(STEP_MS)
        for each in sorted(release_steps):  # One at a time, so that the stream can take each.
            if release_steps[each] == step:
                harness.release(each)
                harness.submit(small(), small())
        harness.submit(small(), small())
        covers_bucket = harness.state.queue.settings.order == commands.FIFO and not may_end_early
        if sum(map(harness.started, ids)) >= (sum(expected) if covers_bucket else 1):
            return had_to_wait
        if not was_overtaken and is_overtaken(harness, large, ids[-1]):
            # Waiting alone earns no rank: it is given at the first review after an overtaking.
            was_overtaken = True
            overdue_step = max(overdue_step, step + 1)
        had_to_wait = step >= overdue_step
        if step >= overdue_step + RUN_STEPS and not may_end_early:
            break
    raise AssertionError(f"{seed}: {large} x {len(ids)}, {harness.state.queue.settings}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(20), pytest.param(range(20, campaign(short=80, long=300)), marks=pytest.mark.heavy)],
)
def test_overdue_requests_start_once_the_current_holders_have_ended(seeds):
    waited = sum(
        check_against_brute_force(seed, AllReplicas if seed % 50 == 49 else None) for seed in seeds
    )
    assert waited > len(seeds) // 10
