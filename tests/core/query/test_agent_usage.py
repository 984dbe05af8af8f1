"""Per-agent usage under a quota equals the sum of the grants."""

from collections import Counter

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.query import agent_usage, views
from raftalloc.core.query import reservations as reservation_views
from raftalloc.core.query.agent_usage import NO_RULE, AgentUsage
from tests.core.oracle.sums import amount_of
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import Harness
from tests.core.support.walk import Walk
from tools.support.choices import SeededRandom


def usage_from_grants(walk_state, under: str) -> dict[tuple[str, str], Counter[str]]:
    found: dict[tuple[str, str], Counter[str]] = {}
    below = {quota.name for quota in views.quotas(walk_state, with_implicit=True, under=under)}
    for one in views.allocations(walk_state, limit=1 << 30):
        window = reservation_views.reservation(walk_state, one.reservation_id)
        charged = window.agent_type if window else one.agent_type
        if charged in below and not one.replaces:  # A migration is charged once.
            held = found.setdefault((one.agent_id, charged), Counter())
            held.update(dict(one.demand))
            held[""] += 1
    for window in reservation_views.reservations(walk_state):
        if window.open and window.agent_type in below:
            held = found.setdefault((window.agent_id, window.agent_type), Counter())
            held.update(dict(window.remaining))
    sums = [kind for kind in walk_state.kinds.names if kind.endswith(".*")]
    for held in found.values():
        held += Counter({total: amount_of(held.items(), total) for total in sums})
    return found


def reported_usage(uses: list[AgentUsage]) -> dict[tuple[str, str], Counter[str]]:
    return {
        (use.agent_id, use.quota): Counter({**dict(use.used), "": use.allocations}) for use in uses
    }


@pytest.mark.heavy
def test_usage_matches_the_grants_in_random_histories():
    seen = 0
    for seed in range(1, 5):
        walk, rng = Walk(), SeededRandom(seed)
        walk.setup(rng)
        for step in range(80):
            walk.step(rng)
            if step % 20 != 19:
                continue
            walk.flush()
            state = walk.harness.state
            for under in ("root", "default", "t0"):
                uses, left_out = agent_usage.list_agent_usage(state, under, limit=1000)
                assert left_out == 0
                assert reported_usage(uses) == usage_from_grants(state, under), (seed, step, under)
                seen += len(uses)
    assert seen > 20


def test_limits_come_from_the_nearest_quota_and_name_it():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=64_000, memory=65_536))
    org = QuotaSpec(agent_limits=(("cpu", 9000), ("memory", 4096)), agent_allocations_max=7)
    team = QuotaSpec(agent_limits=(("cpu", 5000),))
    tree = (
        QuotaNode("org", "root", allowance=org),
        QuotaNode("team", "org", allowance=team),
        QuotaNode("a", "team"),
    )
    harness.submit_at(1001, ApplyQuotas(tree))
    harness.submit_at(1002, *[allocate("a_1", agent_type="a", cpu=1000)] * 3)
    harness.submit_at(1002, allocate("a_2", agent_type="a", cpu=2000), allocate("b", cpu=1000))
    (first, second), left_out = agent_usage.list_agent_usage(harness.state, "org", limit=10)
    assert (first.agent_id, first.allocations, first.used) == ("a_1", 3, (("cpu", 3000),))
    assert first.limits == (("cpu", 5000), ("memory", 4096))
    assert first.limited_by == (("cpu", "team"), ("memory", "org"))
    assert (first.allocations_max, second.agent_id, left_out) == (7, "a_2", 0)
    (only,), left_out = agent_usage.list_agent_usage(harness.state, "root", limit=1)
    assert left_out == 2
    (b,), _ = agent_usage.list_agent_usage(harness.state, "b", limit=10)
    assert (only.agent_id, b.allocations_max) == ("a_1", NO_RULE)
    assert agent_usage.list_agent_usage(harness.state, "nowhere", limit=10) == ([], 0)


def test_open_reservation_counts_for_its_owner():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=8000))
    harness.submit_at(1000, reserve("r", cpu=3000, start_ms=2000, duration_ms=5000))
    assert agent_usage.list_agent_usage(harness.state, "root", limit=9) == ([], 0)
    harness.submit_at(2000, commands.Tick())
    (use,), _ = agent_usage.list_agent_usage(harness.state, "root", limit=9)
    assert (use.agent_id, use.allocations, use.used) == ("r", 0, (("cpu", 3000),))
