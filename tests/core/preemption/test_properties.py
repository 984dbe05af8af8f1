"""Compare the victim search with brute force on small fleets with random features.

The oracle releases a set of allocations on a copy of the state and submits the request there, so it
shares no code with the search.
"""

from dataclasses import replace
from itertools import combinations
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope, Entry, Release
from raftalloc.core.model.events import Granted, Preempting
from raftalloc.core.model.placement_spec import (
    GANG_LAYOUT_NAMES,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
)
from raftalloc.core.model.records import GRANTED
from tests.core.preemption.harness import GRACE, HOUR, Cluster, low, quotas, team, urgent
from tests.core.support.commands import node, provider, reserve, vector

LABEL = ("app", "db")


def random_demand(rng):
    optional = {
        "memory": rng.randint(1, 3),
        "gpu": rng.choice((500, 1000, 2000)),
        "api_quota": rng.randint(1, 3),
    }
    if rng.random() < 0.1:
        return {"api_quota": optional["api_quota"]}
    return {"cpu": rng.randint(1, 3)} | {k: n for k, n in optional.items() if rng.random() < 0.3}


def random_team(rng, name, parent):
    rules = {
        "limits": {"cpu": rng.randint(3, 8)},
        "nominal": {"cpu": rng.randint(1, 5)},
        "borrowing": {"cpu": rng.randint(3, 6)},
        "allocations_max": rng.randint(2, 5),
        "agent_limits": {"cpu": rng.randint(3, 6)},
    }
    return team(name, parent, **{key: value for key, value in rules.items() if rng.random() < 0.2})


def random_cluster(rng, **settings):
    """Return a busy cluster and the minimum size of each gang in it."""
    fleet = [
        node(
            f"n{n}",
            ("T4", "A10"),
            cpu=rng.randint(3, 5),
            memory=4,
            attributes=(("zone", rng.choice("xy")),),
        )
        for n in range(rng.randint(1, 3))
    ]
    fleet += [provider(f"p{n}", api_quota=4) for n in range(rng.randint(1, 2))]
    tree = quotas(
        random_team(rng, "org", "root"), *(random_team(rng, name, "org") for name in "ab")
    )
    cluster, gangs = Cluster(*fleet, tree, **settings), {}
    if rng.random() < 0.3:
        cluster.send(reserve("c", start_ms=2 * HOUR, duration_ms=HOUR, **random_demand(rng)))
    for _ in range(9):
        count, minimum = rng.choice([(1, 0)] * 6 + [(2, 0), (3, 2)])
        holder = low(
            rng.choice("abc"),
            priority=rng.choice((1, 1, 1, 2, 2, 3)),
            protected=rng.random() < 0.1,
            duration_ms=rng.choice((0, HOUR, 4 * HOUR)),
            count=count,
            gang=count > 1,
            terms=PlacementSpec(labels=(LABEL,) * (rng.random() < 0.3), gang_min=minimum),
            **random_demand(rng),
        )
        if cluster.state.live_count() < 6:
            gangs[cluster.send(holder)] = minimum or count
    return cluster, gangs


def random_request(rng, priority=commands.HIGH):
    count, demand, terms = rng.choice((1, 1, 2, 3)), random_demand(rng), {}
    gang, key = count > 1 and rng.random() < 0.6, rng.choice(("", "zone"))
    if gang and "cpu" in demand:
        terms = {
            "gang_layout": rng.choice(list(GANG_LAYOUT_NAMES)),
            "gang_key": rng.choice(("", "zone")),
            "gang_min": rng.choice((0, 2)),
        }
    terms |= rng.choice(
        [
            *[{}] * 4,
            {"alternatives": (Alternative(vector({"cpu": 1, "memory": 4})),)},
            {"affinity": (Affinity(key, LABEL, anti=True),), "labels": (LABEL,)},
            {"affinity": (Affinity(key, LABEL),)},
            {"spread": (Spread(key, LABEL),), "labels": (LABEL,)},
        ]
    )
    return urgent(
        rng.choice("ab"),
        priority=priority,
        count=count,
        gang=gang,
        gpu_models=rng.choice(((), ("T4",))) if "gpu" in demand else (),
        duration_ms=rng.choice((0, HOUR, 4 * HOUR)),
        terms=PlacementSpec(**terms),
        **demand,
    )


def members_started(snapshot, ended, request):
    """Count an array's members, or 1 for a gang, that start after releasing `ended`."""
    state = decode_state(snapshot)
    batch = [Release(each.allocation_id, each.token, each.agent_id) for each in ended]
    envelopes = tuple(map(CommandEnvelope, [*batch, replace(request, wait_ms=0)]))
    outcome = apply(state, Entry(state.now_ms, "test", envelopes), state.index + 1).outcomes[-1]
    return 0 if outcome.status != GRANTED else 1 if request.gang else outcome.count


def check_against_brute_force(seed):
    """Return whether the seed led to a preemption."""
    rng = Random(seed)
    cluster, gangs = random_cluster(rng, checked=False)
    request, snapshot, holders = (
        random_request(rng),
        encode_state(cluster.state),
        cluster.of(Granted),
    )
    if members_started(snapshot, (), request):
        return False

    def strands_nobody(ended):
        left = [each.request_id for each in holders if each not in ended]
        return all(left.count(gang) >= gangs[gang] for gang in left)

    def subsets(grants):
        every = (each for size in range(len(grants) + 1) for each in combinations(grants, size))
        return filter(strands_nobody, every)

    request_id = cluster.send(request)
    cluster.advance()
    eligible = [each for each in holders if each.priority < request.priority and not each.protected]
    victims = [each for each in holders if each.allocation_id in cluster.preempted()]
    started = min(cluster.started(request_id), 1 if request.gang else request.count)
    assert all(each in eligible for each in victims), seed
    assert strands_nobody(victims), seed
    assert started or not cluster.notified(), seed
    # An array uses one alternative per grace period.
    wanted = 1 if request.gang or request.terms.alternatives else request.count
    for ended in subsets(eligible) if started < wanted else ():
        assert members_started(snapshot, ended, request) <= started, f"{seed}: could start"
    # An earlier alternative is preferred even if a later one needs fewer victims.
    for ended in subsets(victims) if not request.terms.alternatives else ():
        if len(ended) < len(victims):
            assert members_started(snapshot, ended, request) < started, f"{seed}: not minimal"
    return bool(victims)


def check_competing_requests(seed, checked=True):
    """Return how many allocations were preempted, each for a request that then started."""
    rng = Random(seed)
    reclaim = rng.choice((commands.NO_RECLAIM, commands.RECLAIM_NOMINAL, commands.RECLAIM_FAIR))
    cluster, _ = random_cluster(
        rng, checked=checked, reclaim=reclaim, order=rng.choice(commands.ORDERS)
    )
    for step in range(8):
        if step < 5:
            cluster.send(*[random_request(rng, rng.randint(2, 4))] * rng.randint(1, 2))
        if cluster.state.live_count() and rng.random() < 0.3:
            cluster.release(rng.choice(sorted(cluster.state.allocations.rows)))
        cluster.advance(rng.choice((0, GRACE // 2, GRACE)))
        preemptors = {each.allocation_id: each.preemptor for each in cluster.of(Preempting)}
        assert all(cluster.started(preemptors[each]) for each in cluster.preempted()), seed
    return len(cluster.preempted())


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 300), marks=pytest.mark.slow)])
def test_request_starts_within_one_grace_period_with_minimal_victims(seeds):
    assert sum(map(check_against_brute_force, seeds)) > len(seeds) // 6


@pytest.mark.slow
def test_competing_requests_preempt_nothing_in_vain():
    assert sum(check_competing_requests(seed, checked=seed < 15) for seed in range(100)) > 100
