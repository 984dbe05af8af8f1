"""The paths agree with reservations, lending, allocation counts, bursts, budgets and soft quotas."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftalloc.core.encoding.results import Outcomes
from raftalloc.core.invariants import check
from raftalloc.core.machine import ApplyResult
from raftalloc.core.model import commands
from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quotas.periods import COST, LIFETIME, ROLLING
from raftalloc.core.model.quotas.quota_spec import (
    NO_COUNT_LIMIT,
    PREEMPT,
    REFUSE,
    Budget,
    QuotaNode,
    QuotaSpec,
)
from raftalloc.core.model.records import GRANTED
from tests.core.fastpath.support import cpu, events_of, large, nodes_of, random_batch, window
from tests.core.support.commands import allocate, node, quota, vector
from tests.core.support.harness import Harness
from tests.core.support.replicas import FastPathReplica
from tests.core.support.walk import QUOTAS, TYPES, Walk
from tests.marks import heavy_after_first
from tools.support.choices import RandomSource, SeededRandom


def rules(walk: Walk, rng: RandomSource) -> None:
    """Set quota rules that are small enough for the batches to reach."""
    kind, name = (
        rng.choice(("cpu", "memory", "api_quota")),
        rng.choice((*QUOTAS, "root", "default")),
    )
    amounts = [rng.choice((None, None, 0, 25, 400, 3000)) for _ in range(4)]
    limits, nominal, borrowing, lending = (
        vector({} if each is None else {kind: each}) for each in amounts
    )
    allowance = rng.choice(
        (
            QuotaSpec(nominal, borrowing, lending),
            QuotaSpec(nominal, borrowing, lending),
            QuotaSpec(nominal, borrowing, soft=True),
            QuotaSpec(
                allocations_max=rng.choice((NO_COUNT_LIMIT, 5, 30)),
                soft=rng.choice((True, False)),
            ),
            QuotaSpec(burst=2000, burst_ms=500, refuse_unknown=name == "default"),
        )
    )
    walk.submit(rng, commands.ApplyQuotas((QuotaNode(name, "", limits, allowance=allowance),)))


def metered_quotas(walk: Walk, rng: RandomSource) -> None:
    """Set per-agent limits and budgets that the batches reach."""
    kind, name = rng.choice(("cpu", "memory", "api_quota")), rng.choice((*QUOTAS, "root"))
    budget = Budget(
        kind,
        rng.choice((0, 50, 5000, 10**6)),
        ROLLING,
        60_000,
        rng.choice((REFUSE, REFUSE, PREEMPT)),
    )
    allowance = QuotaSpec(
        agent_limits=rng.choice(((), vector({kind: 40}), vector({kind: 900}))),
        agent_allocations_max=rng.choice((NO_COUNT_LIMIT, NO_COUNT_LIMIT, 3, 20)),
        budgets=rng.choice(((), (budget,))),
        soft=rng.choice((True, False, False, False)),
    )
    walk.submit(rng, commands.ApplyQuotas((QuotaNode(name, "", allowance=allowance),)))


def book(walk: Walk, rng: RandomSource) -> None:
    demand = {rng.choice(("cpu", "cpu", "memory", "api_quota")): rng.choice((300, 900, 1900, 3500))}
    walk.submit(
        rng,
        window(walk.now_ms + rng.choice((0, 500, 5000, 60_000)), rng.choice(TYPES), **demand),
    )


def run_quota_walk(
    seed: int, batches: int, rules: Callable[[Walk, RandomSource], None] = rules
) -> tuple[int, int]:
    """Return the numbers of commands batched under quota rules and beside reservations."""
    walk, rng = Walk(), SeededRandom(seed)
    walk.setup(rng)
    rules(walk, rng)
    state, under, beside = walk.harness.state, 0, 0
    between = (
        rules,
        rules,
        book,
        book,
        large,
        Walk.draw,
        Walk.change_fleet,
        Walk.configure_queue,
        Walk.advance,
        Walk.advance_to_deadline,
    )
    for _ in range(batches):
        rng.choice(between)(walk, rng)
        walk.flush()
        before = walk.harness.replicas.batched
        random_batch(walk, rng)
        under += (walk.harness.replicas.batched - before) * bool(state.quotas.specs)
        beside += (walk.harness.replicas.batched - before) * bool(state.reservations.by_id)
    return under, beside


@pytest.mark.slow
@pytest.mark.parametrize("seed", heavy_after_first(range(2)))
def test_commands_are_batched_under_reservations_and_quota_rules(seed):
    assert min(run_quota_walk(seed, 30)) > 20


@pytest.mark.parametrize("seed", heavy_after_first(range(2)))
@pytest.mark.slow
def test_commands_are_batched_under_budgets_and_per_agent_limits(seed):
    assert run_quota_walk(seed, 30, metered_quotas)[0] > 20


def tallied_quotas(walk: Walk, rng: RandomSource) -> None:
    """Set prices with fractional rates, and budgets that the batches reach."""
    picos = (0, 70_001, 1_800_000, 10**8 + 7)
    prices = tuple(Price(kind, "", rng.choice(picos)) for kind in ("api_quota", "cpu", "memory"))
    walk.submit(rng, SetPrices(prices, (), "USD"))
    at_zero = rng.choice((REFUSE, REFUSE, PREEMPT))
    cost = Budget(COST, rng.choice((1, 20, 500, 10**9)), ROLLING, 60_000, at_zero)
    cores = Budget("cpu", rng.choice((50, 10**6)), ROLLING, 60_000, at_zero)
    lifetime = replace(cost, period=LIFETIME, length_ms=0)
    spec = QuotaSpec(
        budgets=rng.choice(((), (cost,), (cost, cores))),
        workflow_budgets=rng.choice(((), (lifetime,), (cost, cores))),
        soft=rng.choice((True, False, False, False, False)),
    )
    name = rng.choice((*QUOTAS, "root"))
    walk.submit(rng, commands.ApplyQuotas((QuotaNode(name, "", allowance=spec),)))


@pytest.mark.heavy
def test_random_commands_are_batched_under_tallied_budgets():
    assert run_quota_walk(0, 30, tallied_quotas)[0] > 20


def batched_grants(harness: Harness, applied: ApplyResult) -> int:
    """Assert that no grant took the slow path, and return the number of grants."""
    outcomes, granted = harness.replicas.fast_outcomes, len(events_of(applied, Granted))
    assert isinstance(outcomes, Outcomes)
    assert len(outcomes) - outcomes.slow_path_count == granted
    return granted


@pytest.mark.parametrize(
    ("own", "granted"),
    [
        (QuotaSpec(cpu(4)), 4 + 6),
        (QuotaSpec(cpu(4), lending=cpu(1)), 4 + 6),
        (QuotaSpec(cpu(4), borrowing=cpu(2)), 4 + 2),
        (QuotaSpec(cpu(4), allocations_max=3), 3),
    ],
)
def test_batch_uses_nominal_and_borrowed_quota_exactly(own, granted):
    harness, tree = (
        Harness(replicas=FastPathReplica),
        {"root": QuotaSpec(cpu(0)), "a": own, "b": QuotaSpec(cpu(9), lending=cpu(6))},
    )
    definitions = tuple(QuotaNode(name, "", allowance=each) for name, each in tree.items())
    harness.apply(1, [node("n", cpu=100), commands.ApplyQuotas(definitions)])
    assert batched_grants(harness, harness.apply(2, [allocate("a", cpu=1)] * 15)) == granted


def test_batch_leaves_reserved_capacity_and_quota_free():
    harness = Harness(replicas=FastPathReplica)
    harness.apply(
        1, [node("n1", cpu=10), node("n2", cpu=20), quota("a", cpu=14), window(1000, cpu=7)]
    )
    short, long = allocate("a", cpu=1, duration_ms=500), allocate("a", cpu=1)
    applied = harness.apply(2, [short, short, *[long] * 9])
    assert batched_grants(harness, applied) == 7
    assert nodes_of(applied) == ["n1"] * 5 + ["n2"] * 2


def test_provider_best_fit_accounts_for_reservations():
    harness = Harness(replicas=FastPathReplica)
    providers = [node(f"p{most}", provider=True, api_quota=most) for most in (100, 50)]
    harness.apply(1, [*providers, window(1000, api_quota=90)])
    granted = events_of(harness.apply(2, [allocate("a", api_quota=5)] * 4), Granted)
    assert [event.suppliers for event in granted] == [("p100",)] * 2 + [("p50",)] * 2


def harness_with_quota(allowance: QuotaSpec, cores: int = 100) -> Harness:
    harness = Harness(replicas=FastPathReplica)
    harness.apply(
        1, [node("n", cpu=cores), commands.ApplyQuotas((QuotaNode("a", "", allowance=allowance),))]
    )
    return harness


@pytest.mark.parametrize(
    "own", [QuotaSpec(agent_limits=cpu(5)), QuotaSpec(agent_allocations_max=5)]
)
@pytest.mark.parametrize("cores", [100, 3])
def test_per_agent_limit_counts_releases_in_the_same_batch(own, cores):
    harness, requests = harness_with_quota(own, cores), [allocate("a", cpu=1)] * 9
    first = harness.apply(2, requests)
    assert batched_grants(harness, first) == min(5, cores)
    releases = [commands.Release(each.subject, each.token, "a") for each in first.outcomes[:2]]
    assert len(events_of(harness.apply(3, [*releases, releases[0], *requests]), Granted)) == 2
    assert check(harness.replicas.fast) == []


def test_a_batch_spends_a_budget_until_it_has_run_out():
    harness = harness_with_quota(QuotaSpec(budgets=(Budget("cpu", 200),), agent_limits=cpu(50)))
    short = allocate("a", cpu=1, duration_ms=10_000)
    assert batched_grants(harness, harness.apply(1_000, [short] * 9)) == 9
    applied = harness.apply(2_000, [short] * 12)
    assert [each.status for each in applied.outcomes].count(GRANTED) == 11, "90 of 200 are taken"
    assert check(harness.replicas.fast) == []
