"""No sequence of a scoped administrator's calls lets its subtree hold, spend or reclaim more.

The calls pass the server's checks in groups, as concurrent ones do. Greedy requests then measure
what the subtree can get, and the bounds are the numbers that the cluster's administrator gave.
"""

from contextlib import suppress
from dataclasses import replace

import pytest

from raftalloc.core.access.authority import Authority, Grant
from raftalloc.core.access.quota_changes import review
from raftalloc.core.access.quota_changes.tree import QuotaCommand
from raftalloc.core.decide.quotas import current_quota_node
from raftalloc.core.model import commands as c
from raftalloc.core.model.cluster import access
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quotas import adjustments
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE
from raftalloc.core.model.throttling import throttle
from raftalloc.errors import Forbidden
from raftalloc.server.auth.quotas import confine_change
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import Harness
from tests.marks import campaign, slow_after_first
from tools.support.choices import SeededRandom

LEAD = c.Origin("lead")
AUTHORITY = Authority("lead", access.MANAGE_QUOTAS, [Grant("admin", access.PERMISSIONS, "risk")])
CHILDREN = ("given", "a", "b", "c")
FLEET, NOMINAL, BORROWING, PER_AGENT, CALLS, BUDGET_S = 16, 6, 3, 4, 5, 10
HOUR = 3_600_000
PROVIDERS = ("rated", "concurrent", "priced", "counted", "flow")
"""Each allows `CALLS` calls, by a different kind of limit or budget."""


def cpu(amount):
    return (("cpu", amount),)


def rate_limit(provider, quota, amount, dimension="requests"):
    period_ms = 1_000 if dimension == throttle.SLOTS else 24 * HOUR
    spec = throttle.LimitSpec((throttle.Rate(dimension, amount, period_ms, amount),))
    return throttle.SetRateLimit(provider, f"quota:{quota}", spec)


def budgets(calls, seconds):
    """Return the settings that allow this many calls of one token to each budgeted provider."""
    daily = {"cost": f"{calls}/day", "tokens.counted": f"{calls}/day"}
    (parsed,) = set_quota("q", budgets=daily, workflow_budgets={"tokens.flow": calls}).nodes
    return {
        "budgets": (Budget("memory", seconds), *parsed.allowance.budgets),
        "workflow_budgets": parsed.allowance.workflow_budgets,
    }


def build_cluster(**options):
    given = budgets(CALLS, BUDGET_S)
    root = QuotaSpec(
        cpu(0), agent_limits=cpu(PER_AGENT), workflow_budgets=given["workflow_budgets"]
    )
    risk = QuotaSpec(cpu(NOMINAL - 2), cpu(BORROWING), budgets=given["budgets"])
    quotas = (
        QuotaNode("root", "", allowance=root),
        QuotaNode("risk", "", (("disk", 2),), allowance=risk),
        QuotaNode("given", "risk", allowance=QuotaSpec(cpu(2))),
        QuotaNode("trading", "", allowance=QuotaSpec(cpu(FLEET - NOMINAL))),
    )
    return Harness(
        node("n", cpu=FLEET, memory=100, disk=100),
        c.ApplyQuotas(quotas),
        c.SetQueue(reclaim=c.RECLAIM_NOMINAL, grace_ms=0, min_run_ms=0, per_hour=0),
        access.Bind("lead", "admin", "risk", "", c.CRITICAL),
        *(rate_limit(name, "risk", 1_000) for name in PROVIDERS),
        rate_limit("rated", "risk", CALLS),
        rate_limit("concurrent", "risk", CALLS, throttle.SLOTS),
        set_prices(
            dict.fromkeys(("cpu", "memory", "disk"), 0),
            {name: {"tokens": 1_000_000 * (name == "priced")} for name in PROVIDERS},
        ),
        **options,
    )


def random_node(rng, state, name):
    amount = cpu(rng.choice([0, 1, 2, 4, 100]))
    always = (adjustments.Condition(adjustments.PENDING_COUNT, 1_000, below=True),)
    rule = adjustments.Adjustment("r", always, adjustments.NOMINAL, rng.choice([-1, 50]))
    changes = [
        *({key: amount} for key in ("nominal", "nominal", "borrowing", "lending", "agent_limits")),
        {"nominal": amount, "adjustments": (rule,)},
        {"nominal": amount, "lending": cpu(0)},
        {"soft": True, "agent_limits": amount},
        {"nominal_from_parent": rng.choice([False, True]), "nested_agent_limits": False},
        {**budgets(1_000, 1_000), "soft": rng.choice([False, True])},
        {"burst": 100_000, "burst_ms": HOUR, "grace_ms": HOUR, "allocations_max": 1_000},
    ]
    current = current_quota_node(state, name) or QuotaNode(name, "risk")
    spec = replace(current.allowance, **rng.choice(changes))
    parent = rng.choice([current.parent] * 8 + [*CHILDREN, "risk", "trading", ""])
    return QuotaNode(name, parent, (("disk", 100),), rng.choice([1_000, 100_000]), spec)


def random_call(rng, state):
    name = rng.choice([*CHILDREN * 4, "risk", "trading", "root"])
    names = dict.fromkeys([name, rng.choice(CHILDREN)])
    return rng.choice(
        [
            *[c.ApplyQuotas((random_node(rng, state, name),))] * 4,
            *[c.ApplyQuotas(tuple(random_node(rng, state, each) for each in names))] * 2,
            c.SetQuota(name, rng.choice([*CHILDREN, "risk", "default"]), ()),
            c.DeleteQuota(name),
            rate_limit(
                rng.choice(PROVIDERS), name, 1_000, rng.choice(["requests", throttle.SLOTS])
            ),
            throttle.DeleteRateLimit(rng.choice(PROVIDERS), f"quota:{name}"),
            allocate("waiter", agent_type=name, disk=2, wait_ms=3_000),
        ]
    )


def call(harness, *commands):
    """Authorize all commands against the same state, then apply those that passed."""
    allowed = []
    for each in commands:
        with suppress(Forbidden):
            AUTHORITY.check(harness.state, each)
            is_quota = isinstance(each, QuotaCommand)
            allowed.append(confine_change(harness.state, AUTHORITY, each) if is_quota else each)
    return harness.apply(harness.now_ms, allowed, LEAD).outcomes


def held(harness, kind="cpu", principal="lead"):
    grants = (each for each in harness.live_grants() if each.principal == principal)
    return sum(dict(each.demand).get(kind, 0) for each in grants)


def cores_in_use(state):
    return state.fleet.matrix.used[:, state.kinds.column("cpu")].sum()


def check_rights(harness):
    types, brief = (*CHILDREN, "risk"), {"duration_ms": 60_000}

    def greedy(names, count, **fields):
        return [
            allocate(f"{name}{number}", agent_type=name, cpu=1, **brief, **fields)
            for name in names
            for number in range(count)
        ]

    def run(mine=(), theirs=()):
        call(harness, *mine)
        harness.submit(c.Tick(), *theirs)
        harness.advance(5_000)

    run([allocate("one", agent_type=name, cpu=1, **brief) for name in types * 5])
    assert held(harness) == PER_AGENT
    run(greedy(types, 10, priority=c.CRITICAL))
    assert held(harness) <= NOMINAL + BORROWING
    run(theirs=greedy(["trading"], FLEET - NOMINAL, wait_ms=4_000))
    assert held(harness, principal="local") == FLEET - NOMINAL, "the lender cannot reclaim"
    harness.advance(120_000)

    window = {"start_ms": 0, "shared_with": ("risk",), "duration_ms": 100_000}
    run(
        [
            reserve(f"booker{n}", agent_type=name, cpu=2, **window)
            for n, name in enumerate(types * 2)
        ]
    )
    run(greedy(types, 1))
    grants = [each for each in harness.live_grants() if each.demand == cpu(1)]
    for size in (2, PER_AGENT + 1):
        run([c.Resize(each.allocation_id, each.token, each.agent_id, cpu(size)) for each in grants])
    run(greedy(types, 10))
    assert 0 < cores_in_use(harness.state) <= NOMINAL + BORROWING
    harness.advance(120_000)

    run(theirs=greedy(["trading"], FLEET))
    lent = held(harness, principal="local") - (FLEET - NOMINAL)
    # The administrator may have given up the nominal quota of `given`.
    assert lent >= NOMINAL - 2, "idle quota is withheld"
    run(greedy(types, 7, wait_ms=4_000))
    assert held(harness) <= NOMINAL

    for name in types * 3:
        run([allocate("spender", agent_type=name, memory=1, duration_ms=4_000)])
    assert 0 < 4 * harness.values(Granted, "agent_id").count("spender") <= BUDGET_S

    cost = ("requests", 1), ("tokens", 1)
    for provider in PROVIDERS:
        callers = (
            throttle.Caller(provider, "a", name, c.CRITICAL) for name in types + ("risk",) * CALLS
        )
        hold_ms = 5_000 * (provider == "concurrent")
        permits = (
            throttle.AcquirePermit(each, f"p{n}", cost, hold_ms=hold_ms)
            for n, each in enumerate(callers)
        )
        assert sum(each.status == DONE for each in call(harness, *permits)) == CALLS, provider


def check_seed(seed, **options):
    rng, harness = SeededRandom(seed), build_cluster(**options)
    call(harness, allocate("risk", disk=2))
    for _ in range(rng.choice(range(3, 40))):
        call(harness, *(random_call(rng, harness.state) for _ in range(rng.choice([1, 2, 3]))))
        harness.advance(1_000)
        assert held(harness, "disk") == 2
    check_rights(harness)


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=10, long=1_000))))
def test_subtree_gets_no_more_than_it_was_given(seed):
    check_seed(seed, **({} if seed % 15 == 14 else {"replicas": None}))


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("name", "fault"),
    [("find_problem", lambda *_: ""), ("with_divided_rights", lambda _, command: command)],
)
def test_property_fails_without_the_review(monkeypatch, name, fault):
    monkeypatch.setattr(review, name, fault)
    with pytest.raises(AssertionError):
        [check_seed(seed, replicas=None) for seed in range(40)]
