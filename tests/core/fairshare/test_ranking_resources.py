"""Teams that wait for a provider, GPUs or a shared limit are compared by their shares of that."""

from collections import Counter

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted, Preempting
from raftalloc.core.model.records import ResourceShare
from raftalloc.core.model.scheduling.placement_spec import Alternative, GangRole, PlacementSpec
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.fairshare.support import job, order, team
from tests.core.support.commands import node, provider, quota, quota_with, reserve
from tests.core.support.harness import HOUR, MINUTE, Harness


def on(*providers, **fields):
    return {"cpu": 1, "db_connections": 1, "terms": PlacementSpec(providers=providers), **fields}


def fleet(*setup, **options):
    """Build a fleet of which `audit` holds most cores, and some of Redis."""
    databases = provider("pg", db_connections=4), provider("redis", db_connections=1_000)
    other_work = job("audit_0", **on("redis", cpu=120, db_connections=25))
    return Harness(node("box", cpu=200), *databases, *setup, other_work, **options)


def divide(harness, blocker, etl, audit=None, count=4):
    """Queue requests of both teams behind a blocker, release it, and count their grants."""
    blocker_id = harness.submit(job("old_1", **blocker)).subject
    harness.submit(*[job("etl_1", **etl)] * count, *[job("audit_1", **audit or etl)] * count)
    harness.release(blocker_id)
    return Counter(grant.agent_type for grant in harness.last_events(Granted))


ALL_OF_PG = on("pg", db_connections=4)
GPU_WORKER = GangRole(count=1, demand=(("gpu", 1_000),))
EVEN = {"etl": 2, "audit": 2}


def test_capacity_that_is_freed_at_once_is_divided_evenly():
    assert divide(fleet(), ALL_OF_PG, on("pg")) == EVEN


def test_rules_7_compare_dominant_shares():
    assert divide(fleet(rules=7), ALL_OF_PG, on("pg")) == {"etl": 4}


@pytest.mark.parametrize("settings", [{"past_weight": 1_000}, {"order": c.FAIR_TREE}])
def test_historical_usage_compares_dominant_shares(settings):
    harness = fleet(c.SetQueue(half_life_ms=HOUR, **settings))
    assert divide(harness, ALL_OF_PG, on("pg")) == {"etl": 4}


def test_raising_the_rules_reorders_the_queue():
    harness = fleet(job("etl_1", **ALL_OF_PG), rules=7)
    harness.submit(job("etl_1", **on("pg")), job("audit_1", **on("pg")))
    assert order(harness) == ["etl_1", "audit_1"]
    harness.submit(c.SwitchRules(8))
    assert order(harness) == ["audit_1", "etl_1"]


def test_views_have_the_share_that_decides_beside_the_dominant_one():
    harness = fleet(job("audit_1", **on("pg")), *[job("etl_1", **on("pg"))] * 4)
    request_id = harness.submit(job("audit_1", **on("pg"))).subject
    first, _ = views.queue(harness.state)
    assert first.share_millionths == 605_000
    assert first.resource_share == ResourceShare("pg", (("audit", 250_000),))
    assert explain_pending(harness.state, request_id).resource_share == first.resource_share


def test_a_nominal_quota_still_goes_first():
    harness = fleet(team("etl", db_connections=4))
    assert divide(harness, ALL_OF_PG, on("pg")) == {"etl": 4}


def test_a_team_loses_nothing_by_accepting_fewer_providers():
    harness = fleet(provider("replica", db_connections=4))
    harness.submit(job("etl_1", **on("replica", db_connections=4)))
    assert divide(harness, ALL_OF_PG, on("pg", "replica"), on("pg")) == {"audit": 4}


def test_a_request_at_its_own_limit_does_not_merge_the_providers_that_it_accepts():
    harness = fleet(quota("web", cpu=1), job("web_1", cpu=1), job("web_1", **on()))
    assert divide(harness, ALL_OF_PG, on("pg")) == EVEN


def test_a_request_for_any_provider_does_not_change_the_contest_for_one():
    harness = fleet(job("web_1", **on(db_connections=1_000, priority=c.LOW)))
    assert divide(harness, ALL_OF_PG, on("pg")) == EVEN


def test_a_team_competes_for_the_model_of_its_alternative():
    harness = fleet(node("fast", ("H100",) * 4), node("other", ("A100",)))
    harness.submit(job("web_1", gpu=1_000, gpu_models=("A100",)))
    fallback = PlacementSpec(alternatives=(Alternative((("gpu", 1_000),), ("H100",)),))
    etl = {"gpu": 1_000, "gpu_models": ("H100",)}
    audit = {"gpu": 1_000, "gpu_models": ("A100",), "terms": fallback}
    harness.submit(
        job("web_1", cpu=1)
    )  # This makes the cores of `audit` count in its dominant share.
    assert divide(harness, {"gpu": 4_000}, etl, audit) == EVEN


def test_a_tighter_limit_of_its_own_does_not_shut_a_team_out():
    harness = fleet(quota("audit", cpu=122))
    assert divide(harness, ALL_OF_PG, on("pg")) == EVEN


def test_stranded_cores_do_not_make_a_provider_the_ranking_resource():
    harness = fleet(*(node(f"n{number}", cpu=39) for number in range(9)))
    assert divide(harness, {"cpu": 80}, on("pg", cpu=40)) == {"etl": 2}


def test_a_limit_on_allocations_is_shared_by_their_number():
    harness = fleet(quota_with("org", allocations_max=4), team("etl", "org"), team("audit", "org"))
    harness.submit(*[job("etl_1", cpu=1)] * 4, job("audit_1", cpu=1))
    assert order(harness) == ["audit_1", "etl_1"]


def test_a_limit_on_a_gpu_model_is_shared():
    limit = c.SetQuota("org", "", (("gpu:h100", 4_000),))
    teams = [team(name, "org") for name in ("etl", "audit", "old")]
    harness = fleet(node("fast", ("H100",) * 16, cpu=16), limit, *teams)
    assert divide(harness, {"gpu": 4_000}, {"gpu": 1_000, "cpu": 1}) == EVEN


@pytest.mark.parametrize(
    "task",
    [
        {"gpu": 500, "cpu": 1},
        {"gpu": 500, "cpu": 1, "count": 2, "gang": True},
        {"gpu": 1_000, "cpu": 1, "terms": PlacementSpec(gpu_memory_mib=40_960)},
        {"cpu": 1, "count": 2, "gang": True, "terms": PlacementSpec(roles=(GPU_WORKER,))},
    ],
    ids=["share", "gang", "memory", "roles"],
)
def test_gpus_are_shared_in_every_form_of_request(task):
    harness = fleet(node("fast", ("H100",) * 4, cpu=16, attributes=(("gpu.memory_gb", "80"),)))
    assert divide(harness, {"gpu": 4_000}, task, count=8) == {"etl": 4, "audit": 4}


def test_a_draw_competes_for_its_unreserved_provider():
    harness = fleet()
    window = harness.submit(reserve("audit", cpu=10, start_ms=1_000, duration_ms=HOUR)).subject
    assert divide(harness, ALL_OF_PG, on("pg"), on("pg", reservation_id=window)) == EVEN


def test_a_new_request_respects_the_plan_of_a_team_with_less_of_the_provider():
    harness = fleet(job("etl_1", **on("pg", duration_ms=HOUR)))
    harness.submit(job("audit_1", **ALL_OF_PG))
    harness.submit(job("etl_2", **on("pg")))
    assert order(harness) == ["audit_1", "etl_2"]


@pytest.mark.parametrize(("held", "victims"), [(2, 0), (4, 2)])
def test_fair_reclaim_leaves_a_team_its_share_of_the_provider(held, victims):
    harness = fleet(c.SetQueue(reclaim=c.RECLAIM_FAIR))
    harness.submit(*[job("audit_1", **on("pg"))] * held, *[job("etl_1", **on("pg"))] * 6)
    harness.advance(5 * MINUTE)
    assert len(harness.events(Preempting)) == victims


def test_an_agents_unrelated_work_costs_it_no_turns():
    harness = fleet()
    harness.submit(*(job(f"audit_{agent}", **ALL_OF_PG) for _ in range(4) for agent in (1, 0)))
    served = []
    for _ in range(4):
        holder = harness.live_grants()[-1]
        harness.submit(job("audit_0", cpu=1))
        harness.release(holder.allocation_id)
        served.append(harness.live_grants()[-1].agent_id)
    assert served == ["audit_0", "audit_1"] * 2


def test_an_agents_cores_count_while_it_waits_for_cores():
    harness = fleet(job("web_1", cpu=80))
    harness.submit(job("audit_0", **on("pg")), job("audit_1", **on("pg")))
    assert order(harness) == ["audit_1", "audit_0"]


def test_unrelated_batches_take_the_fast_path_beside_a_plan():
    harness = fleet(*(node(f"n{number}", cpu=8, disk=1) for number in range(5)), quota("web"))
    harness.submit(job("etl_1", **on("pg", duration_ms=HOUR)))
    harness.submit(job("audit_1", **ALL_OF_PG), job("etl_2", **on("pg", cpu=8, disk=1)))
    assert harness.state.planned_starts.by_id
    harness.submit(*[job("web_1", cpu=9, priority=c.LOW)] * 8)
    assert harness.replicas.last_batched == 8
