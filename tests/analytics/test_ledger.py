"""The ledger assigns every unit-millisecond of capacity to exactly one account."""

from collections import Counter

import pytest

from raftalloc.analytics import ledger as ledgers
from raftalloc.analytics.ledger import RESERVED, USED
from raftalloc.core.model.commands import ApplyQuotas, CommandEnvelope
from raftalloc.core.model.quotas.periods import MONTH
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from tests.analytics import reference_ledger
from tests.analytics.ledger_checks import (
    assert_balanced,
    build_ledger,
)
from tests.analytics.random_logs import random_log
from tests.core.oracle.budgets import start_of
from tests.core.support import reservation_walk
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import HOUR, MINUTE, Harness
from tests.core.support.walk import START_MS, Walk
from tests.marks import campaign
from tools.support.choices import SeededRandom


@pytest.mark.parametrize("seed", range(campaign(short=2, long=6)))
@pytest.mark.slow
def test_ledger_balances_over_any_period_of_a_random_log(seed: int):
    log, end_ms = random_log(seed, 120)
    middle = START_MS + (end_ms - START_MS) // 3
    for from_ms, until_ms in ((START_MS, end_ms), (middle, end_ms + 777), (middle, middle + 5000)):
        assert_balanced(log, from_ms, until_ms)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=2, long=4)))
def test_the_ledger_balances_with_every_kind_of_reservation(seed: int):
    cluster = reservation_walk.walk(seed, 80)
    for from_ms in (1000, cluster.now_ms // 2):
        assert_balanced(cluster.history, from_ms, cluster.now_ms)


@pytest.mark.parametrize(
    ("settings", "activation", "reserved_cpu_hours"),
    [
        ({"nodes": 2, "cpu": 2}, [], 4),
        ({"nodes": 2}, [], 16),
        ({"cpu": 2, "duration_ms": 0}, [], 2 * 9),
        ({"cpu": 2, "duration_ms": 0, "idle_ms": HOUR}, [], 2 * 2),
        ({"cpu": 2, "cron": "0 1,5 * * *"}, [ExtendSeries(1, (HOUR, 5 * HOUR))], 4),
        ({"cpu": 2, "trigger": "go", "wait_ms": HOUR}, [FireTrigger("go")], 2),
        ({"cpu": 2, "shared_with": ("member",)}, [], 2),
    ],
    ids=["several nodes", "whole", "standing", "idle", "series", "conditional", "shared"],
)
def test_undrawn_time_is_charged_to_the_owner(settings, activation, reserved_cpu_hours: int):
    booking = reserve("owner", **{"start_ms": HOUR, "duration_ms": HOUR, **settings})
    cluster = Harness(node("n1", cpu=8), node("n2", cpu=8), booking, *activation, replicas=None)
    cluster.advance_to(HOUR + 30 * MINUTE)
    named = 0 if booking.shared_with else 1
    cluster.submit(allocate("member", cpu=2, duration_ms=30 * MINUTE, reservation_id=named))
    cluster.advance_to(10 * HOUR)
    lines = build_ledger(cluster.history, ledgers.AGENT, 1000, 10 * HOUR).lines()
    charged = {(line.group, line.account): line.unit_ms for line in lines if line.group}
    assert charged == {("member", USED): HOUR, ("owner", RESERVED): (reserved_cpu_hours - 1) * HOUR}


KINDS = ("cpu", "memory", "gpu", "api_quota", "api_quota.openai")
HUGE_BUDGETS = QuotaSpec(budgets=tuple(Budget(kind, 10**14, MONTH, warnings=()) for kind in KINDS))
TREE = (("org", "root"), ("team", "org"), ("t0", "team"), ("t1", "team"), ("t2", "org"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(campaign(short=1, long=4)))
def test_budget_spending_equals_ledger_debits(seed: int):
    walk, rng = Walk(replicas=None), SeededRandom(seed)
    log = walk.harness.history
    definitions = tuple(QuotaNode(name, parent, allowance=HUGE_BUDGETS) for name, parent in TREE)
    walk.batch.append(CommandEnvelope(ApplyQuotas(definitions)))
    walk.setup(rng)
    actions = (
        *[walk.allocate] * 4, *[walk.change_allocation] * 3, *[walk.advance] * 2, walk.advance_to_deadline,
        walk.simple_batch, walk.burst,
        walk.reserve, walk.draw, walk.change_fleet, walk.configure_queue, walk.failover,
    )  # fmt: skip
    for _ in range(120):
        rng.choice(actions)(rng)
    walk.flush()
    state, end_ms = walk.harness.state, walk.harness.state.now_ms
    from_ms = max(START_MS, start_of(MONTH, end_ms))
    total = dict.fromkeys(KINDS, 0)
    for level, names in ((2, ("team", "t2")), (1, ("org",))):
        debited: Counter = Counter()
        for line in build_ledger(log, "team", from_ms, end_ms, level).lines():
            debited[line.group, line.kind] += line.unit_ms * (line.account == USED)
        for name in names:
            accounts = state.budgets.by_row[state.quotas.row(name)]
            spent = {one.budget.kind: one.spent_at(end_ms) for one in accounts}
            expected = {kind: debited[name, kind] for kind in KINDS}
            expected["api_quota"] += expected["api_quota.openai"]  # A budget covers the subtypes.
            assert spent == expected
            assert any(spent.values()) or from_ms > START_MS
            if name != "org":
                total = {kind: total[kind] + spent[kind] for kind in KINDS}
    assert total == spent, "the children's spending adds up to their parent's"


@pytest.mark.slow
def test_adjacent_periods_add_up():
    log, end_ms = random_log(0, 80)
    split_ms = START_MS + (end_ms - START_MS) // 2
    whole = build_ledger(log, "agent", START_MS, end_ms)
    total: Counter = Counter()
    for part in (
        build_ledger(log, "agent", START_MS, split_ms),
        build_ledger(log, "agent", split_ms, end_ms),
    ):
        for line in part.lines():
            total[line.group, line.account, line.kind, line.node_class] += line.unit_ms
    assert total == Counter({
        (line.group, line.account, line.kind, line.node_class): line.unit_ms
        for line in whole.lines()
    })  # fmt: skip


def test_imbalance_is_reported_as_a_discrepancy():
    log, end_ms = random_log(0, 80)
    ledger = build_ledger(log, "kind", START_MS, end_ms)
    key = next(key for key in ledger._lines if key[1] == USED)
    ledger._lines[key] += 1
    assert ledger.discrepancies() == {key[2]: -1}


def test_groups_beyond_the_limit_share_one_line(monkeypatch):
    monkeypatch.setattr(reference_ledger, "GROUPS_MAX", 1)
    agents = [allocate(name, cpu=1) for name in "abc"]
    cluster = Harness(node("n", cpu=4), *agents, now_ms=1000, replicas=None)
    ledger = build_ledger(cluster.history, "agent", 1, 1010)
    used = {line.group: line.unit_ms for line in ledger.lines() if line.account == USED}
    assert used == {"a": 10, reference_ledger.OTHERS: 20}
    assert ledger.discrepancies() == {}
