"""Random clusters and requests for property tests."""

from raftalloc.core.model import commands
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_LAYOUT_NAMES,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
)
from tests.core.preemption.harness import PreemptionHarness, low, quotas, team, urgent
from tests.core.support.commands import node, provider, reserve, vector
from tests.core.support.harness import HOUR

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


def random_cluster(rng, durations=(0, HOUR, 4 * HOUR), **settings):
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
    harness, gangs = PreemptionHarness(*fleet, tree, **settings), {}
    if rng.random() < 0.3:
        harness.submit(reserve("c", start_ms=2 * HOUR, duration_ms=HOUR, **random_demand(rng)))
    for _ in range(9):
        count, minimum = rng.choice([(1, 0)] * 6 + [(2, 0), (3, 2)])
        holder = low(
            rng.choice("abc"),
            priority=rng.choice((1, 1, 1, 2, 2, 3)),
            protected=rng.random() < 0.1,
            duration_ms=rng.choice(durations),
            count=count,
            gang=count > 1,
            terms=PlacementSpec(labels=(LABEL,) * (rng.random() < 0.3), gang_min=minimum),
            **random_demand(rng),
        )
        if harness.state.live_count() < 6:
            gangs[harness.submit(holder).subject] = minimum or count
    return harness, gangs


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
