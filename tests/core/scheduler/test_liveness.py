"""Under an endless stream of small requests, a large one starts, whatever features are in use."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Release, SetQueue, Tick
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import QUEUED
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_PACK,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
)
from raftalloc.core.scheduler.screening import pruning
from tests.core.support.commands import allocate, node, provider, reserve, vector
from tests.core.support.harness import Harness
from tests.core.support.replicas import AllReplicas
from tests.marks import campaign
from tools.support.choices import SeededRandom

STEP_MS = 60_000
RUN_STEPS = 4
AGEING_STEPS = 3
WAIT_MS = 10_000 * STEP_MS
FOUR_CORES = vector({"cpu": 4000})
SMALL = ("size", "small")
PREEMPTION = SetQueue(preemption=commands.LOWER_PRIORITY, reclaim=commands.RECLAIM_NOMINAL)
BOTTLENECKS = {
    "node": {},
    "device": {},
    "provider": {},
    "anti_affinity": {},
    "limit": {"limits": FOUR_CORES},
    "borrowing": {"allowance": QuotaSpec(nominal=(("cpu", 3000),), borrowing=(("cpu", 1000),))},
    "allocations": {"allowance": QuotaSpec(allocations_max=4)},
    "agent": {"allowance": QuotaSpec(agent_limits=FOUR_CORES)},
    "agent_allocations": {"allowance": QuotaSpec(agent_allocations_max=4)},
}
"""Each admits four small requests, or the large one. The values configure the shared quota."""


class EagerPruningReplicas(AllReplicas):
    """The other replicas prune even small groups of buckets, which must change no decision."""

    def _apply_to_replicas(self, *args):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pruning, "GROUP_MIN", 2)
            super()._apply_to_replicas(*args)


def releases_due(harness, now_ms):
    """Release the allocations that have run their time. The scheduler cannot foresee this."""
    return [
        Release(grant.allocation_id, grant.token, grant.agent_id)
        for at_ms, grant in harness.timed_events(Granted)
        if at_ms <= now_ms - RUN_STEPS * STEP_MS
        and harness.state.allocations.row(grant.allocation_id) >= 0
    ]


def build_cluster(rng, bottlenecks):
    quota = {}
    for name in bottlenecks:
        quota |= BOTTLENECKS[name]
    settings = SetQueue(
        order=rng.choice(list(commands.ORDER_NAMES)),
        backfill=rng.choice(list(commands.BACKFILL_NAMES)),
        ageing_ms=AGEING_STEPS * STEP_MS,
    )
    setup = [
        settings,
        node(
            "n1",
            ("A100",) * 2,
            cpu=4000 if "node" in bottlenecks else 64_000,
            memory=10_000,
            disk=10,
        ),
        provider("llm", api_quota=4000),
        commands.ApplyQuotas(
            (QuotaNode("org", "root", **quota), QuotaNode("a", "org"), QuotaNode("b", "org"))
        ),
    ]
    if rng.choice(range(100)) < 30:
        setup.append(reserve("other", cpu=1000, start_ms=WAIT_MS, duration_ms=STEP_MS))
    return setup


def demand(bottlenecks, units):
    amounts = {"cpu": 1000 * units}
    if "device" in bottlenecks:
        amounts["gpu"] = 500 * units
    if "provider" in bottlenecks:
        amounts["api_quota"] = 1000 * units
    return amounts


def large_request(rng, bottlenecks):
    forms = [(4, True, 0), (6, True, 4)]
    if not any("allocations" in name for name in bottlenecks):
        forms += [(1, False, 0), (3, False, 0)]
    count, gang, gang_min = rng.choice(forms)
    amounts = demand(bottlenecks, 1 if gang else 4)
    terms = PlacementSpec(gang_min=gang_min, gang_layout=rng.choice((0, GANG_PACK)) if gang else 0)
    if "anti_affinity" in bottlenecks:
        terms = replace(terms, affinity=(Affinity("", SMALL, anti=True),))
    elif rng.choice(range(100)) < 20:
        terms = replace(terms, spread=(Spread("", ("size", "large")),))
    if rng.choice(range(100)) < 30:
        terms, amounts = (
            replace(terms, alternatives=(Alternative(vector(amounts)),)),
            {"cpu": 10**6},
        )
    return allocate(
        "agent",
        agent_type=rng.choice("ab"),
        priority=rng.choice(range(commands.LOW, commands.CRITICAL + 1)),
        duration_ms=rng.choice((0, 2 * STEP_MS)),
        wait_ms=WAIT_MS,
        count=count,
        gang=gang,
        terms=terms,
        **amounts,
    )


def run_stream(bottleneck, seed):
    rng, harness = (
        SeededRandom(100 * seed + list(BOTTLENECKS).index(bottleneck)),
        Harness(now_ms=0, replicas=EagerPruningReplicas),
    )
    bottlenecks = [rng.choice(list(BOTTLENECKS)), bottleneck][rng.choice(range(2)) :]
    harness.advance_and_submit(STEP_MS, *build_cluster(rng, bottlenecks))
    durations = rng.choice(([0], [RUN_STEPS * STEP_MS], [0, RUN_STEPS * STEP_MS]))
    pending = rng.choice(([0], [WAIT_MS], [0, WAIT_MS]))

    def small():
        return allocate(
            "agent",
            agent_type=rng.choice("ab"),
            priority=rng.choice((commands.LOW, commands.CRITICAL)),
            duration_ms=rng.choice(durations),
            wait_ms=rng.choice(pending),
            terms=PlacementSpec(labels=(SMALL,) if "anti_affinity" in bottlenecks else ()),
            memory=rng.choice(range(1, 10)),
            **demand(bottlenecks, 1),
        )

    for step in range(1, RUN_STEPS + 1):
        harness.advance_and_submit(step * STEP_MS, small())
    request = large_request(rng, bottlenecks)
    if request.priority == commands.CRITICAL:  # Otherwise small requests may pass its hold.
        harness.advance_and_submit(RUN_STEPS * STEP_MS, rng.choice((Tick(), PREEMPTION)))
    large = harness.advance_and_submit(RUN_STEPS * STEP_MS, request)
    assert large.status == QUEUED
    overdue_step = RUN_STEPS + (5 - request.priority) * AGEING_STEPS
    for step in range(RUN_STEPS + 1, overdue_step + RUN_STEPS + 1):
        now_ms = step * STEP_MS
        unrelated = allocate("other", disk=1)
        outcome = harness.advance_and_submit(
            now_ms, *releases_due(harness, now_ms), small(), small(), unrelated
        )
        assert outcome.rejection is None
        if any(grant.request_id == large.subject for _, grant in harness.timed_events(Granted)):
            return
    pytest.fail(f"starved by {bottlenecks}: {request}, {harness.state.queue.settings}")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(campaign(short=1, long=10)))
@pytest.mark.parametrize("bottleneck", BOTTLENECKS)
def test_overdue_request_starts_once_current_holders_end(bottleneck, seed):
    run_stream(bottleneck, seed)


def run_contention(seed):
    """Several large requests compete while nodes and settings change, and some holders stay."""
    rng, harness = SeededRandom(seed), Harness(now_ms=0, replicas=EagerPruningReplicas)
    bottlenecks = [rng.choice(list(BOTTLENECKS)) for _ in range(2)]
    harness.advance_and_submit(
        STEP_MS, *build_cluster(rng, bottlenecks), node("n2", cpu=4000, memory=10_000)
    )
    changes = [
        commands.Cordon("n2"),
        commands.Uncordon("n2"),
        SetQueue(ageing_ms=STEP_MS),
        PREEMPTION,
    ]
    changes += [SetQueue(backfill=mode) for mode in commands.BACKFILL_NAMES]
    wait_ms = rng.choice((0, 6 * STEP_MS))
    for now_ms in range(STEP_MS, 30 * STEP_MS, STEP_MS):
        batch = [each for each in releases_due(harness, now_ms) if rng.choice(range(100)) < 50]
        batch += [
            allocate(
                rng.choice(("agent", "peer")),
                agent_type=rng.choice(("a", "b", "other")),
                duration_ms=rng.choice((0, 0, 1, 5)) * STEP_MS,
                wait_ms=wait_ms,
                cpu=rng.choice(range(200, 1501)),
            )
            for _ in range(4)
        ]
        batch += [
            each
            for each in (large_request(rng, bottlenecks), rng.choice(changes))
            if rng.choice(range(100)) < 25
        ]
        batch.sort(key=lambda _: rng.choice(range(100)))
        harness.advance_and_submit(now_ms, *batch)
    return harness.timed_events(Granted)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=6)))
def test_replicas_agree_when_holds_compete_and_expire(seed):
    assert run_contention(seed)
