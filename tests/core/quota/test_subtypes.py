"""A limit, a per-agent limit or a budget on a kind covers the kind's subtypes."""

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.invariants import check
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted, Preempting
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.rules import RULES_11, RULES_12
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from tests.core.support.budgets import set_quota, spent
from tests.core.support.commands import allocate, code_of, node, provider
from tests.core.support.harness import DAY, HOUR, Harness

FLEET = node("n", **{"disk": 1_000, "disk.nvme": 1_000, "disk.hdd": 1_000})
CALL = 60_000
"""One call, in the unit-seconds of a budget."""


def request(**amounts):
    return allocate(**{kind.replace("_", "."): amount for kind, amount in amounts.items()})


def quota(limits=(), **spec):
    return commands.ApplyQuotas((QuotaNode("a", "", limits, allowance=QuotaSpec(**spec)),))


@pytest.mark.parametrize("order", ["quota first", "fleet first", "stored by rules 11"])
@pytest.mark.parametrize(
    "capped",
    [quota((("disk", 100),)), quota(agent_limits=(("disk", 100),))],
    ids=["limit", "agent"],
)
def test_limit_covers_the_sum(capped, order):
    steps = (capped, FLEET) if order == "quota first" else (FLEET, capped)
    harness = Harness(*steps, rules=RULES_11 if "stored" in order else RULES_12)
    assert harness.submit(request(disk_nvme=60)).status == GRANTED
    harness.submit(commands.SwitchRules(RULES_12))
    assert code_of(harness.submit(request(disk_hdd=50))) == "QUOTA_EXCEEDED"
    assert code_of(harness.submit(request(disk=50))) == "QUOTA_EXCEEDED"
    assert harness.submit(request(disk_hdd=40)).status == GRANTED
    restored = decode_state(encode_state(harness.state))
    assert check(restored) == []
    assert (restored.quotas.limit == harness.state.quotas.limit).all()


def test_quota_shows_only_the_named_limit_and_follows_its_change():
    harness = Harness(FLEET, quota((("disk", 100),)), request(disk_nvme=60))
    harness.submit(quota((("disk", 200),)))
    assert harness.submit(request(disk_hdd=140)).status == GRANTED
    shown = views.quota(harness.state, "a")
    assert shown.limits == shown.effective_limits == (("disk", 200),)
    assert (dict(shown.used)["disk"], shown.available) == (200, (("disk", 0),))
    harness.submit(quota())
    assert harness.submit(request(disk_hdd=500)).status == GRANTED


def test_limit_on_a_subtype_covers_no_sibling():
    harness = Harness(FLEET, quota((("disk", 500), ("disk.nvme", 100))))
    assert code_of(harness.submit(request(disk_nvme=200))) == "QUOTA_EXCEEDED"
    assert harness.submit(request(disk_hdd=400)).status == GRANTED


def test_kubernetes_kinds_stay_out_of_the_sum():
    offers = {"cpu": 8_000, "cpu.pods": 110_000, "memory": 64, "memory.hugepages-2mi": 64}
    harness = Harness(quota((("cpu", 1_000), ("memory", 1))), node("n", **offers))
    pod = allocate(**{"cpu": 1_000, "cpu.pods": 1_000, "memory": 1, "memory.hugepages-2mi": 8})
    assert harness.submit(pod).status == GRANTED


def test_budget_counts_and_preempts_subtypes():
    offer = provider("llm", **{"api_quota.openai": 10**9})
    harness = Harness(set_quota("a", budgets={"api_quota": "100/day"}), offer)
    hour = allocate(duration_ms=HOUR, **{"api_quota.openai": 900_000})
    assert code_of(harness.submit(hour)) == "BUDGET_EXCEEDED"
    harness.submit(allocate(**{"api_quota.openai": 10_000}))
    harness.advance(HOUR // 6)
    assert spent(harness.state, "a") == [100]
    assert harness.values(Preempting, "allocation_id") == harness.values(Granted, "allocation_id")


def delegating_harness(**options):
    """Return a budget of 1,000 calls a day, of which the token "t" has 120 and "u" has the rest."""
    offer = provider("llm", **{"api_quota.openai": 10**9})
    harness = Harness(offer, set_quota("a", budgets={"api_quota": "1000/day"}), **options)
    for token, calls in ("t", 120), ("u", 880):
        harness.submit(
            commands.DelegateBudget(token, "a", "a", (("api_quota", calls * CALL),), DAY)
        )
    return harness


def delegated_hour(calls_per_minute, **fields):
    amounts = {"api_quota.openai": calls_per_minute * 1_000}
    return allocate(duration_ms=HOUR, terms=PlacementSpec(budget="t"), **amounts, **fields)


def calls_left(harness):
    return harness.state.delegations.by_token["t"].remaining["api_quota"] // (CALL * 1_000)


def test_delegation_pays_for_subtypes():
    harness = delegating_harness(oracle=True)
    assert harness.submit(delegated_hour(3)).rejection.field == "terms.budget_token"
    held = harness.submit(delegated_hour(2))
    assert (held.status, calls_left(harness)) == (GRANTED, 0)
    harness.replicas.restore_follower()
    harness.submit(delegated_hour(1, wait_ms=HOUR))
    harness.advance(HOUR // 2)
    assert len(harness.events(Granted)) == 1
    harness.release(held.subject)
    assert (len(harness.events(Granted)), calls_left(harness)) == (2, 0)


def test_delegation_of_rules_11_neither_pays_for_subtypes_nor_takes_from_others():
    harness = delegating_harness(rules=RULES_11)
    held = harness.submit(delegated_hour(3))
    harness.submit(commands.SwitchRules(RULES_12))
    harness.replicas.restore_follower()
    harness.release(held.subject)
    assert calls_left(harness) == 120
    assert code_of(harness.submit(delegated_hour(3))) == "BUDGET_EXCEEDED"
