"""The paths agree on invalid and conflicting commands in a tiny fleet.

The fast path computes with all commands before it knows which are rejected. An exception there would stop
every replica.
"""

from dataclasses import replace

import pytest

from raftalloc.core.invariants import check
from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    COUNT_MAX,
    Command,
    CommandEnvelope,
    Origin,
    Release,
    Renew,
)
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quantities import AMOUNT_MAX, DURATION_MS_MAX
from raftalloc.core.model.quotas.periods import DAY, ROLLING
from raftalloc.core.model.quotas.quota_spec import PREEMPT, Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE, GRANTED, REJECTED
from tests.core.fastpath.support import cpu, events_of, window
from tests.core.support.commands import allocate, node, quota
from tests.core.support.harness import Harness
from tests.core.support.replicas import FastPathReplica
from tests.marks import campaign, slow_after_first
from tools.support.choices import RandomSource, SeededRandom

SEEDS = campaign(short=4, long=300)
TREE = {"p": "root", "a": "p", "b": "p", "c": "root"}
MIDNIGHT_MS = 86_400_000
QUOTA_SPECS = (
    *[QuotaSpec()] * 8,
    QuotaSpec(cpu(3), lending=cpu(1)),
    QuotaSpec(cpu(AMOUNT_MAX), borrowing=cpu(AMOUNT_MAX)),
    QuotaSpec(agent_limits=cpu(4), allocations_max=9),
    QuotaSpec(agent_allocations_max=3, soft=True),
    QuotaSpec(budgets=(Budget("cpu", 30, DAY),)),
    QuotaSpec(budgets=(Budget("cpu", 100, ROLLING, 60_000, PREEMPT),)),
)


def harness_with_pending_request() -> tuple[Harness, Release]:
    """Queue a request that is ordered by fair share and needs a planned start."""
    harness = Harness(replicas=FastPathReplica)
    harness.apply(1, [node("n", cpu=8, memory=20), *(quota(*each) for each in TREE.items())])
    held = harness.apply(
        1, [allocate("a", cpu=1), allocate("b", cpu=1, duration_ms=5000)]
    ).outcomes[0]
    harness.apply(1, [allocate("b", cpu=7, wait_ms=99_000)])
    return harness, Release(held.subject, held.token, "a")


def test_double_release_counts_once_in_fair_share():
    harness, release = harness_with_pending_request()
    outcomes = harness.apply(1, [release, release, allocate("c", memory=1)]).outcomes
    assert [each.status for each in outcomes] == [DONE, REJECTED, GRANTED]


def test_array_demand_beyond_int64_is_handled():
    harness, _ = harness_with_pending_request()
    assert (
        harness.apply(1, [allocate("c", memory=AMOUNT_MAX, count=COUNT_MAX)]).outcomes[0].status
        == REJECTED
    )


def request(rng: RandomSource) -> Command:
    amount = rng.choice((1, 1, 1, 1, 2, 7, AMOUNT_MAX))
    kinds = rng.choice(
        (["cpu"], ["cpu"], ["memory"], ["cpu", "memory"], ["api_quota"], ["cpu", "disk"])
    )
    return replace(
        allocate(rng.choice("ax")),
        demand=tuple((kind, amount) for kind in kinds),
        agent_type=rng.choice("aabbccpz"),
        count=rng.choice((1, 1, 1, 1, 3, COUNT_MAX if amount == AMOUNT_MAX else 1)),
        gang=rng.choice(range(9)) == 0,
        priority=rng.choice((commands.MEDIUM,) * 4 + (commands.LOW, commands.HIGH)),
        duration_ms=rng.choice((0, 1, 2000, 5000, 20_000, DURATION_MS_MAX)),
        lease_ttl_ms=rng.choice((0, 0, 2000, DURATION_MS_MAX)),
        wait_ms=rng.choice((0, 2000, 99_000)) * (amount > 1),
    )


def holder_command(rng: RandomSource, harness: Harness, granted: list[Granted]) -> Command:
    """Return a command on an allocation that may have ended, be foreign or not exist yet."""
    known = [(each.allocation_id, each.token, each.agent_id) for each in granted[-9:]]
    object_id, token, agent = rng.choice(
        [*known, (harness.state.next_id, harness.state.token + 1, "a"), ((1 << 63) - 1, 1, "a")]
    )
    token, agent = rng.choice([(token, agent)] * 6 + [(1, agent), (token, "nobody")])
    return (
        Release(object_id, token, agent) if rng.choice(range(4)) else Renew(object_id, token, agent)
    )


def operator_command(rng: RandomSource, now_ms: int) -> Command:
    name = rng.choice(list(TREE))
    choices: tuple[Command, ...] = (
        commands.ApplyQuotas(
            (
                QuotaNode(
                    name, TREE[name], rng.choice(((), cpu(6))), allowance=rng.choice(QUOTA_SPECS)
                ),
            )
        ),
        commands.SetQueue(
            order=rng.choice(commands.ORDERS),
            backfill=rng.choice(commands.BACKFILLS),
            half_life_ms=rng.choice((0, 0, 60_000)),
        ),
        commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0, grace_ms=1000),
        window(now_ms + rng.choice((0, 1000)), name, cpu=2),
        node(
            "m",
            cpu=rng.choice((3, 30)),
            memory=rng.choice((20, AMOUNT_MAX)),
            disk=rng.choice((0, 5)),
        ),
        commands.Cordon("m"),
        commands.RemoveNode("m"),
    )
    return rng.choice(choices)


@pytest.mark.parametrize("seed", slow_after_first(range(SEEDS)))
def test_paths_agree_on_hostile_batches(seed: int):
    rng, harness, now_ms = SeededRandom(seed), Harness(replicas=FastPathReplica), MIDNIGHT_MS - 6000
    tree = tuple(
        QuotaNode(name, above, allowance=rng.choice(QUOTA_SPECS)) for name, above in TREE.items()
    )
    fleet = [
        node("n", cpu=8, memory=20),
        node("m", cpu=6, disk=5),
        node("api", provider=True, api_quota=9),
    ]
    session = (
        harness.apply(now_ms, [commands.OpenSession(), *fleet, commands.ApplyQuotas(tree)])
        .outcomes[0]
        .subject
    )
    granted: list[Granted] = []
    sequence = 9
    for _ in range(20):
        now_ms += rng.choice((0, 0, 1, 999, 1000, 2000, 60_000))
        batch = [CommandEnvelope(operator_command(rng, now_ms))] * rng.choice((0, 0, 1))
        for _ in range(rng.choice((1, 4, 9))):
            command = (
                request(rng) if rng.choice(range(5)) < 3 else holder_command(rng, harness, granted)
            )
            sequence += 1
            named = replace(Origin(), session=session, sequence=sequence - rng.choice((0, 0, 0, 3)))
            batch += [
                CommandEnvelope(command, rng.choice((Origin(), Origin(), named)))
            ] * rng.choice((1, 1, 1, 2))
        granted += events_of(harness.apply(now_ms, batch), Granted)
    assert granted
    assert check(harness.replicas.fast) == []
