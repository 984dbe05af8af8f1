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
from raftalloc.core.model.commands import Cancel, CommandEnvelope, Entry, Release
from raftalloc.core.model.events import Granted, Preempting
from raftalloc.core.model.records import GRANTED
from tests.core.preemption.harness import GRACE, PreemptionHarness, low, quotas, team, urgent
from tests.core.preemption.random_clusters import (
    random_cluster,
    random_request,
)
from tests.core.support.commands import node, provider
from tests.core.support.replicas import AllReplicas
from tests.marks import campaign

pytestmark = pytest.mark.slow


def disrupt(rng, harness):
    """Sometimes start migrations, and take a node or provider out of service."""
    for allocation_id in sorted(harness.state.allocations.rows):
        if rng.random() < 0.15:
            harness.submit(commands.Migrate(allocation_id))
    name = rng.choice(("n0", "n1", "p0"))
    outages = commands.Cordon(name), commands.MarkLost(name), commands.Drain(name, moves=True)
    if rng.random() < 0.3:
        harness.submit(rng.choice(outages))


def members_started(snapshot, ended, request):
    """Count an array's members, or 1 for a gang, that start after releasing `ended`."""
    state = decode_state(snapshot)
    batch = [Cancel(number, each.queued.agent_id) for number, each in state.queue.requests.items()]
    for grant in ended:
        row, get = state.allocations.row(grant.allocation_id), state.allocations.get
        if replacement := get(row, "replacement"):
            token = get(state.allocations.row(replacement), "token")
            batch.append(Release(replacement, token, grant.agent_id))
        batch.append(Release(grant.allocation_id, grant.token, grant.agent_id))
    envelopes = tuple(map(CommandEnvelope, [*batch, replace(request, wait_ms=0)]))
    outcome = apply(state, Entry(state.now_ms, "test", envelopes), state.index + 1).outcomes[-1]
    return 0 if outcome.status != GRANTED else 1 if request.gang else outcome.count


def check_against_brute_force(seed):
    """Return whether the seed led to a preemption."""
    rng = Random(seed)
    harness, gangs = random_cluster(rng, replicas=None)
    holders = harness.events(Granted)
    disrupt(rng, harness)
    if harness.notified():  # A drain has chosen victims, which are not the request's.
        return False
    request, snapshot = random_request(rng), encode_state(harness.state)
    if members_started(snapshot, (), request):
        return False

    def keeps_gangs_viable(ended):
        left = [each.request_id for each in holders if each not in ended]
        return all(left.count(gang) >= gangs[gang] for gang in left)

    def subsets(grants):
        every = (each for size in range(len(grants) + 1) for each in combinations(grants, size))
        return filter(keeps_gangs_viable, every)

    request_id = harness.submit(request).subject
    harness.tick_after()
    eligible = [each for each in holders if each.priority < request.priority and not each.protected]
    victims = [each for each in holders if each.allocation_id in harness.preempted()]
    started = min(harness.started(request_id), 1 if request.gang else request.count)
    assert all(each in eligible for each in victims), seed
    assert keeps_gangs_viable(victims), seed
    for each in (grant for grant in harness.events(Granted) if grant.replaces):
        halves = each.allocation_id, each.replaces
        assert len({half in harness.preempted() for half in halves}) == 1, seed
    assert started or not harness.notified(), seed
    # An array uses one alternative per grace period.
    wanted = 1 if request.gang or request.terms.alternatives else request.count
    for ended in subsets(eligible) if started < wanted else ():
        assert members_started(snapshot, ended, request) <= started, f"{seed}: could start"
    # An earlier alternative is preferred even if a later one needs fewer victims.
    for ended in subsets(victims) if not request.terms.alternatives else ():
        if len(ended) < len(victims):
            assert members_started(snapshot, ended, request) < started, f"{seed}: not minimal"
    return bool(victims)


def check_competing_requests(seed, replicas=AllReplicas):
    """Return how many allocations were preempted, each for a request that then started."""
    rng = Random(seed)
    reclaim = rng.choice((commands.NO_RECLAIM, commands.RECLAIM_NOMINAL, commands.RECLAIM_FAIR))
    harness, _ = random_cluster(
        rng, replicas=replicas, reclaim=reclaim, order=rng.choice(commands.ORDERS)
    )
    disrupt(rng, harness)
    for step in range(8):
        if step < 5:
            harness.submit(*[random_request(rng, rng.randint(2, 4))] * rng.randint(1, 2))
        if harness.state.live_count() and rng.random() < 0.3:
            harness.release(rng.choice(sorted(harness.state.allocations.rows)))
        harness.tick_after(rng.choice((0, GRACE // 2, GRACE)))
        preemptors = {each.allocation_id: each.preemptor for each in harness.events(Preempting)}
        assert all(harness.started(preemptors[each]) for each in harness.preempted()), seed
    return len(harness.preempted())


def live_grants(harness):
    rows = harness.state.allocations.rows
    return [
        each for each in harness.events(Granted) if each.allocation_id in rows and not each.replaces
    ]


def check_whole_queue(seed):
    """After a burst of requests, none is left that ending lower priorities would admit."""
    rng = Random(seed)
    harness, _ = random_cluster(
        rng, replicas=None, backfill=commands.GREEDY, order=rng.choice(commands.ORDERS)
    )
    disrupt(rng, harness)
    requests = [random_request(rng, rng.randint(2, 4)) for _ in range(4)]
    # Ending a holder can take away an affinity target, so more victims are not always better.
    requests = [each for each in requests if all(rule.anti for rule in each.terms.affinity)]
    by_id = {harness.submit(each).subject: each for each in requests}
    for _ in range(12):  # Those that start can become victims in turn.
        harness.tick_after()
    snapshot = encode_state(harness.state)
    for request in map(by_id.get, harness.state.queue.requests):
        lower = [each for each in live_grants(harness) if each.priority < request.priority]
        eligible = [each for each in lower if not each.protected]
        assert not members_started(snapshot, eligible, request), seed
    return bool(harness.preempted())


def check_reclaim_against_brute_force(seed):
    """An owner starts if victims exist whose end leaves their own quotas the nominal amounts."""
    rng = Random(seed)
    kind, unit = rng.choice((("cpu", 1), ("gpu", 500), ("api_quota", 1)))
    nominal = {name: unit * rng.randint(least, 4) for name, least in (("a", 2), ("b", 0), ("c", 0))}
    harness = PreemptionHarness(
        *(node(f"n{n}", ("T4", "T4"), cpu=4, memory=99) for n in range(rng.randint(1, 2))),
        provider("p", api_quota=rng.randint(4, 8)),
        quotas(*(team(name, nominal={kind: amount}) for name, amount in nominal.items())),
        replicas=None,
        preemption=rng.choice((commands.NO_PREEMPTION, commands.LOWER_PRIORITY)),
        reclaim=rng.choice((commands.RECLAIM_NOMINAL, commands.RECLAIM_FAIR)),
    )

    def fields():
        demand = {kind: unit * rng.randint(1, 2)} | rng.choice(({}, {"memory": 1}))
        return demand | {"priority": rng.choice(commands.PRIORITIES)}

    def usage(grants, name):
        return sum(dict(each.demand)[kind] for each in grants if each.agent_type == name)

    harness.submit(*(low(rng.choice("abbcc"), **fields()) for _ in range(8)))
    disrupt(rng, harness)
    count = rng.randint(1, 3)
    request = urgent("a", count=count, gang=count > 1 and rng.random() < 0.5, **fields())
    holders, snapshot = live_grants(harness), encode_state(harness.state)
    if usage(holders, "a") + count * dict(request.demand)[kind] > nominal["a"]:
        return False
    drain_victims = harness.notified()
    request_id = harness.submit(request).subject
    harness.tick_after()
    started = min(harness.started(request_id), 1 if request.gang else count)
    assert started or harness.notified() == drain_victims, seed
    others = [each for each in holders if each.agent_type != "a"]
    for size in range(len(others) + 1) if harness.started(request_id) < count else ():
        for ended in combinations(others, size):
            left = [each for each in others if each not in ended]
            if all(usage(left, each.agent_type) >= nominal[each.agent_type] for each in ended):
                assert members_started(snapshot, ended, request) <= started, f"{seed}: could start"
    return bool(harness.preempted())


@pytest.mark.parametrize(
    "seeds",
    [range(40), pytest.param(range(40, campaign(short=80, long=200)), marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("check", [check_whole_queue, check_reclaim_against_brute_force])
def test_no_request_that_victims_would_admit_is_left_waiting(check, seeds):
    assert sum(map(check, seeds)) > len(seeds) // 10


@pytest.mark.parametrize(
    "seeds",
    [range(15), pytest.param(range(15, campaign(short=60, long=300)), marks=pytest.mark.heavy)],
)
def test_request_starts_within_one_grace_period_with_minimal_victims(seeds):
    assert sum(map(check_against_brute_force, seeds)) > len(seeds) // 6


@pytest.mark.heavy
def test_competing_requests_preempt_nothing_in_vain():
    assert (
        sum(
            check_competing_requests(seed, AllReplicas if seed < 15 else None)
            for seed in range(100)
        )
        > 100
    )
