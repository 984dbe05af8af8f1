"""A delegated budget is never overspent, whatever happens to it."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    ApplyQuotas,
    DelegateBudget,
    Origin,
    Release,
    Renew,
    Resize,
    ReturnBudget,
    TakeLead,
    Tick,
)
from raftalloc.core.model.events import DelegationEnded
from raftalloc.core.model.quotas.periods import DAY
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.rejections import describe
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.support.commands import allocate, code_of, node
from tests.core.support.harness import Harness
from tests.core.support.walk import TYPES, Walk
from tests.marks import campaign
from tools.support.choices import SeededRandom

HOUR = 3_600_000
CPU_HOUR = 3_600_000


@pytest.fixture
def harness() -> Harness:
    """A team with ten core-hours a day, and two agent types below it."""
    harness = Harness(oracle=True)
    budget = QuotaSpec(budgets=(Budget("cpu", 10 * CPU_HOUR, DAY),))
    team = QuotaNode("team", "root", allowance=budget)
    harness.submit_at(0, node("n1", cpu=64_000))
    harness.submit_at(0, ApplyQuotas((team, QuotaNode("boss", "team"), QuotaNode("child", "team"))))
    return harness


def delegate(token: str, hours: int, parent: str = "", agent: str = "boss") -> DelegateBudget:
    return DelegateBudget(token, agent, agent, (("cpu", hours * CPU_HOUR),), 20 * HOUR, parent)


def delegated_request(
    token: str, cores: int, hours: int, agent: str = "child"
) -> commands.Allocate:
    return allocate(
        agent, cpu=cores * 1000, duration_ms=hours * HOUR, terms=PlacementSpec(budget=token)
    )


def remaining_hours(harness: Harness, token: str) -> int:
    """Return a delegation's balance in whole core-hours."""
    found: int = harness.state.delegations.by_token[token].remaining["cpu"]
    return found // (1000 * CPU_HOUR)


def test_bearer_cannot_exceed_the_delegated_amount(harness):
    harness.submit_at(0, delegate("t", 4))
    assert harness.submit_at(0, delegated_request("t", 1, 3)).count == 1
    rejected = harness.submit_at(0, delegated_request("t", 2, 1))
    assert code_of(rejected) == "BUDGET_EXCEEDED"
    assert (rejected.rejection.field, rejected.rejection.subject) == ("terms.budget_token", "team")
    assert rejected.rejection.number("asked_time.cpu") == 7_200_000
    assert rejected.rejection.number("left_time.cpu") == 3_600_000
    assert harness.submit_at(0, delegated_request("t", 1, 1)).count == 1
    assert remaining_hours(harness, "t") == 0


def test_delegated_amount_is_unavailable_to_others(harness):
    harness.submit_at(0, delegate("t", 4))
    assert (
        code_of(harness.submit_at(0, allocate("boss", cpu=7000, duration_ms=HOUR)))
        == "BUDGET_EXCEEDED"
    )
    assert harness.submit_at(0, allocate("boss", cpu=6000, duration_ms=HOUR)).count == 1
    assert code_of(harness.submit_at(HOUR, delegate("u", 1))) == "BUDGET_EXCEEDED"
    assert harness.submit_at(HOUR, delegated_request("t", 4, 1)).count == 1


def test_unused_balance_is_refunded(harness):
    harness.submit_at(0, delegate("t", 4))
    harness.submit_at(0, delegated_request("t", 2, 2))
    harness.submit_at(HOUR, Release(2, 1, "child"))
    assert remaining_hours(harness, "t") == 2
    assert harness.submit_at(HOUR, ReturnBudget(1)).subject == 1
    assert harness.last_events(DelegationEnded)[0].left == (("cpu", 2 * CPU_HOUR),)
    assert code_of(harness.submit_at(HOUR, delegated_request("t", 1, 1))) == "BUDGET_EXCEEDED"
    assert harness.submit_at(HOUR, allocate("boss", cpu=8000, duration_ms=HOUR)).count == 1


def test_nested_delegations_end_with_their_parent_and_refund_upwards(harness):
    harness.submit_at(0, delegate("t", 8))
    harness.submit_at(0, delegate("u", 5, "t", "child"))
    harness.submit_at(0, delegate("v", 3, "u", "child"))
    assert code_of(harness.submit_at(0, delegate("w", 3, "u", "child"))) == "BUDGET_EXCEEDED"
    harness.submit_at(0, delegated_request("v", 1, 2))
    harness.submit_at(HOUR, ReturnBudget(2))
    assert [event.delegation_id for event in harness.last_events(DelegationEnded)] == [3, 2]
    assert remaining_hours(harness, "t") == 6
    harness.submit_at(HOUR, Release(4, 1, "child"))
    assert remaining_hours(harness, "t") == 7, (
        "one hour was used, and the other returns to the nearest ancestor"
    )
    assert list(harness.state.delegations.by_id) == [1]


def test_delegation_expires_even_across_a_failover(harness):
    harness.submit_at(0, delegate("t", 4))
    harness.submit_at(0, delegated_request("t", 1, 1))
    harness.submit_at(5 * HOUR, TakeLead("r2", 4 * HOUR))
    assert remaining_hours(harness, "t") == 3, "a late timer must not increase the spending"
    harness.submit_at(20 * HOUR, Tick())
    assert [event.reason for event in harness.last_events(DelegationEnded)] == ["EXPIRED"]


def test_extension_and_resize_are_charged(harness):
    harness.submit_at(0, delegate("t", 4))
    harness.submit_at(0, delegated_request("t", 1, 1))
    assert code_of(harness.submit_at(0, Renew(2, 1, "child", 4 * HOUR))) == "BUDGET_EXCEEDED"
    harness.submit_at(0, Renew(2, 1, "child", HOUR))
    assert remaining_hours(harness, "t") == 2
    assert (
        code_of(harness.submit_at(0, Resize(2, 1, "child", (("cpu", 3000),)))) == "BUDGET_EXCEEDED"
    )
    harness.submit_at(0, Resize(2, 1, "child", (("cpu", 2000),)))
    assert remaining_hours(harness, "t") == 0


INVALID_COMMANDS = {
    "agent type outside the quota": (
        delegated_request("t", 1, 1, "outsider"),
        "BUDGET_EXCEEDED",
    ),
    "unknown token": (delegated_request("x", 1, 1), "BUDGET_EXCEEDED"),
    "no duration": (delegated_request("t", 1, 0), "BUDGET_EXCEEDED"),
    "reused token": (delegate("t", 1), "KEY_REUSED"),
    "unknown parent": (delegate("u", 1, "x"), "UNKNOWN_DELEGATION"),
    "quota without a budget": (delegate("u", 1, agent="outsider"), "UNKNOWN_DELEGATION"),
    "return unknown delegation": (ReturnBudget(77), "UNKNOWN_DELEGATION"),
}


@pytest.mark.parametrize("name", INVALID_COMMANDS)
def test_invalid_command_is_rejected(harness, name):
    command, code = INVALID_COMMANDS[name]
    harness.submit_at(0, delegate("t", 4))
    rejected = harness.submit_at(0, command)
    assert code_of(rejected) == code
    assert "{" not in describe(rejected.rejection)


def test_only_the_issuer_can_return_a_delegation(harness):
    harness.submit_at(0, delegate("t", 4))
    assert code_of(harness.submit_at(0, ReturnBudget(1), origin=Origin("other"))) == "WRONG_OWNER"


@pytest.mark.parametrize("seed", range(campaign(short=1, long=8)))
@pytest.mark.heavy
def test_random_history_matches_the_oracle(seed):
    """The oracle derives each balance from the grants alone."""
    walk, rng = Walk(oracle=True), SeededRandom(seed)
    walk.setup(rng)
    plenty = QuotaSpec(budgets=(Budget("cpu", CPU_HOUR, DAY),))
    walk.submit(
        rng, ApplyQuotas(tuple(QuotaNode(name, "root", allowance=plenty) for name in TYPES))
    )
    actions = (
        *[walk.delegate] * 6, *[walk.change_allocation] * 3, walk.allocate, walk.burst, walk.set_budgets, walk.advance,
        walk.advance_to_deadline, walk.failover,
    )  # fmt: skip
    for _ in range(90):
        rng.choice(actions)(rng)
    walk.flush()
    assert walk.world.delegations
    assert walk.world.taken


@pytest.mark.parametrize("seed", range(campaign(short=2, long=12)))
@pytest.mark.heavy
def test_random_commands_never_overspend(harness, seed):
    """The invariants sum every delegation after each entry, on applied, folded and restored states."""
    rng, now_ms, tokens = SeededRandom(seed), 0, [""]
    for step in range(150):
        live = harness.state.allocations.rows
        action = rng.choice(
            ("hand", "ask", "ask", "ask", "wait", "release", "renew", "back", "restore")
        )
        now_ms += rng.choice((0, 0, 1, HOUR // 3, HOUR))
        token, agent = rng.choice(tokens), rng.choice(("boss", "child"))
        if action == "hand":
            tokens.append(f"t{step}")
            harness.submit_at(now_ms, delegate(tokens[-1], rng.choice((1, 2, 4)), token, agent))
        elif action in ("ask", "wait") or not live:
            harness.submit_at(
                now_ms,
                delegated_request(token, rng.choice((1, 2, 3)), rng.choice((1, 2, 5)), agent),
            )
        elif action == "back":
            harness.submit_at(
                now_ms, ReturnBudget(rng.choice([*harness.state.delegations.by_id, 0]))
            )
        elif action == "restore":
            harness.replicas.restore_follower()
        else:
            object_id = rng.choice(sorted(live))
            row = harness.state.allocations.row(object_id)
            owner = harness.state.strings.text(harness.state.allocations.get(row, "agent"))
            held = object_id, harness.state.allocations.get(row, "token"), owner
            harness.submit_at(
                now_ms, Release(*held) if action == "release" else Renew(*held, HOUR // 2)
            )
