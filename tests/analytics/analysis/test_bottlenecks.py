"""A bottleneck planted in a trace is ranked first, and its suggested change helps in a replay."""

import heapq
from dataclasses import replace
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.analytics.analysis import bottlenecks
from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.analysis.wording import describe_cause
from raftalloc.analytics.rollups import facts
from raftalloc.analytics.rollups.budget_scopes import scoped_blocker
from raftalloc.api.v1.analytics_pb2 import BottlenecksRequest
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.commands import MEDIUM, ApplyQuotas, Tick
from raftalloc.core.model.events import Refused
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.blockers import Blocker
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import InvalidRequest
from raftalloc.replay.counterfactual.effect import replay_relief
from tests.analytics.analysis.recorded import EPOCH_MS, HOUR, RecordedLog
from tests.core.support.budgets import set_quota
from tests.core.support.commands import allocate, node, quota, reserve
from tests.marks import heavy_after_first

GB = 1024
IN_BATCH_POOL = (("pool", "batch"),)


def rate_limit(per_minute, scope=""):
    rate = throttle.Rate("tokens", per_minute, 60_000, per_minute)
    return throttle.SetRateLimit("llm", scope, throttle.LimitSpec((rate,)))


def cluster(gpus=16, memory=512, etl_cpu=64, batch_cpu=64, tokens=100_000, more=()):
    """By default only the quota of `noise` is short, so that a planted cause has a rival."""
    return [
        node("gpu", ("A100",) * gpus, cpu=128_000, memory=memory * GB),
        node("batch", cpu=batch_cpu * 1000, attributes=IN_BATCH_POOL),
        quota("etl", cpu=etl_cpu * 1000),
        quota("noise", cpu=1000),
        rate_limit(tokens),
        *more,
    ]


def replay_trace(setup, wait_ms=HOUR * 1000, rules=RULES_VERSION):
    """Run half an hour of training, ETL and batch jobs, with LLM calls that poll while throttled."""
    rng, log = Random(3), RecordedLog(*setup, rules=rules)
    jobs = {
        "train": {"gpu": 1000, "cpu": 2000, "memory": 8 * GB},
        "etl": {"cpu": 4000, "memory": 16 * GB},
        "batch": {"cpu": 4000, "terms": PlacementSpec(pool="batch")},
    }
    arrivals = [
        (
            rng.uniform(0, 1800),
            allocate(name, duration_ms=rng.randint(60, 300) * 1000, wait_ms=wait_ms, **job),
        )
        for name, job in jobs.items()
        for _ in range(40)
    ]
    arrivals += [
        (at, allocate("noise", cpu=1000, duration_ms=9000, wait_ms=wait_ms)) for at in (5, 6, 7)
    ]
    caller = throttle.Caller("llm", "chat", "chat", MEDIUM)
    arrivals += [
        (at, throttle.AcquirePermit(caller, f"call{at}", (("tokens", 1000),), wait=wait_ms > 0))
        for at in range(10, 50 if rules > 1 else 0)
    ]
    due = [(at, number, command) for number, (at, command) in enumerate(arrivals)]
    heapq.heapify(due)
    while due:
        at, number, command = heapq.heappop(due)
        (outcome,) = log.at(at, command)
        if isinstance(command, throttle.AcquirePermit) and command.wait and outcome.rejection:
            delay_ms = min(outcome.rejection.number("retry_after_ms"), throttle.POLL_MS)
            heapq.heappush(due, (at + delay_ms / 1000, number, command))
    log.at(2 * HOUR)
    return log


def rank(log, **options):
    return list(log.analyze(bottlenecks, BottlenecksRequest(), **options).bottlenecks)


PER_AGENT = ApplyQuotas(
    (QuotaNode("train", "root", allowance=QuotaSpec(agent_limits=(("gpu", 2000),))),)
)
DEDICATED = (
    node("vip", ("A100",) * 8, cpu=64_000, memory=512 * GB),
    pools.SetPool("vip", dedicated_to=("noise",)),
    pools.MoveNodes(("vip",), "vip"),
)
PLANTED = {
    ("resource", "gpu", ""): cluster(gpus=2),
    ("resource", "memory", ""): cluster(memory=64),
    ("quota", "cpu", "etl"): cluster(etl_cpu=8),
    ("pool", "cpu", "batch"): cluster(batch_cpu=8),
    ("agent_limit", "gpu", "train"): cluster(more=[PER_AGENT]),
    ("dedicated_pool", "gpu", "vip"): cluster(gpus=2, more=DEDICATED),
    ("rate_limit", "tokens", "llm"): cluster(tokens=20_000),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "wait_ms", heavy_after_first([HOUR * 1000, 0]), ids=["waits", "rejections"]
)
@pytest.mark.parametrize("cause", PLANTED, ids="-".join)
def test_a_planted_bottleneck_is_first_and_its_suggestion_helps(cause, wait_ms, run):
    log = replay_trace(PLANTED[cause], wait_ms)
    first, *others = rank(log)
    assert (first.cause, first.kind, first.name) == cause
    assert "noise" in [each.name for each in others]
    assert first.share > 0.7
    assert (first.wait_seconds > 0, first.rejections > 0) == (wait_ms > 0, wait_ms == 0)
    if first.cause == "rate_limit":
        with pytest.raises(InvalidRequest, match="cannot simulate"):
            run(replay_relief(log, first, EPOCH_MS))
        return
    effect = run(replay_relief(log, first, EPOCH_MS))
    assert effect.increase == first.increase
    if wait_ms:
        assert effect.after.p90_wait < effect.before.p90_wait / 2
    else:
        assert effect.after.rejected < effect.before.rejected


def test_waits_are_exact_and_include_requests_that_never_started(run):
    job = allocate(gpu=1000, duration_ms=600_000, wait_ms=HOUR * 1000)
    log = RecordedLog(node("n", ("T4",)))
    log.at(0, job, job, job, allocate(gpu=1000, wait_ms=30_000))
    log.at(900)
    (found,) = rank(log)
    assert (found.wait_seconds, found.rejections) == (600 + 900 + 30, 1)
    effect = run(replay_relief(log, found, 1, increase=3))
    assert (effect.before.p90_wait, effect.before.rejected, effect.before.granted) == (900, 1, 2)
    assert (effect.after.p90_wait, effect.after.rejected, effect.after.granted) == (0, 0, 4)


def test_a_replayed_increase_survives_a_later_change_of_the_quota(run):
    job = allocate("a", cpu=1000)
    log = RecordedLog(node("n", cpu=64_000), quota("a", cpu=1000))
    log.at(1, job, job, job)
    log.at(2, quota("a", cpu=2000), job, job, job)
    effect = run(replay_relief(log, rank(log)[0], 1, increase=1))
    assert (effect.before.granted, effect.after.granted) == (2, 3)


def test_the_scarcest_kind_is_blamed_when_several_are_short():
    log = RecordedLog(node("n", ("T4",), cpu=4000))
    log.at(1, allocate(cpu=3000, gpu=1000), allocate(cpu=2000, gpu=1000))
    assert [each.description for each in rank(log)] == ["gpu capacity"]


def test_a_shortage_of_one_gpu_model_is_blamed_on_gpus():
    log = RecordedLog(node("n", ("A100", *["T4"] * 8), cpu=3000))
    log.at(1, *[allocate(cpu=1000, gpu=1000, gpu_models=("A100",))] * 2)
    assert [each.description for each in rank(log)] == ["A100 gpu capacity"]


@pytest.mark.parametrize("wait_ms", [0, HOUR * 1000])
def test_advice_for_gpu_memory_adds_only_cards_that_are_large_enough(wait_ms):
    small = node("small", ("T4",) * 8, attributes=(("gpu.memory_gb", "16"),))
    log = RecordedLog(small, node("large", ("A100",), attributes=(("gpu.memory_gb", "80"),)))
    terms = PlacementSpec(gpu_memory_mib=40 * 1024)
    log.at(1, *[allocate(gpu=1000, terms=terms, wait_ms=wait_ms)] * 4)
    log.at(30)
    (bottleneck,) = rank(log)
    assert "A100" in bottleneck.suggestion
    assert bottleneck.increase == 1


def test_a_request_behind_a_planned_start_shares_its_cause():
    log, waits = RecordedLog(node("n", ("T4",), cpu=4000)), {"wait_ms": HOUR * 1000}
    log.at(1, allocate(gpu=1000, duration_ms=60_000), allocate(cpu=4000, gpu=1000, **waits))
    (behind,) = log.at(2, allocate(cpu=1000, **waits))
    assert behind.rejection is not None
    log.at(30)
    assert [(each.kind, each.wait_seconds) for each in rank(log)] == [("gpu", 29 + 28)]


@pytest.mark.slow
def test_a_subtree_sees_only_its_own_causes():
    log = replay_trace(cluster(gpus=2))
    (found,) = rank(log, view=View("noise", has_fleet=False))
    assert found.description == "cpu limit of quota noise"


@pytest.mark.slow
def test_tenant_cannot_see_another_tenants_pool_name():
    log = replay_trace(cluster(gpus=2, more=DEDICATED))
    (found,) = rank(log, view=View(has_fleet=False), scope=Scope(("train",)))
    assert (found.description, found.name) == ("gpu held by another tenant's pool", "")
    assert found.increase > 0


@pytest.mark.slow
def test_rules_1_waits_are_reported_as_unattributed():
    log = replay_trace(cluster(gpus=2)[:-1], rules=1)
    assert [each.cause for each in rank(log)] == ["unknown"]


def test_wait_for_a_named_reservation_is_reported_as_such():
    log = RecordedLog(node("n1", cpu=8000))
    (booked,) = log.at(1, reserve(cpu=4000, start_ms=EPOCH_MS + 3_600_000, duration_ms=3_600_000))
    log.at(2, allocate(cpu=1000, reservation_id=booked.subject, wait_ms=7_200_000))
    log.at(1800, Tick())
    assert [each.cause for each in rank(log)] == ["reservation"]


def llm_call(workflow, tokens, number=0, **options):
    caller = throttle.Caller("llm", "chat", "chat", MEDIUM, workflow_id=workflow)
    return throttle.AcquirePermit(caller, f"{workflow}{number}", (("tokens", tokens),), **options)


def budgeted(**budgets):
    return RecordedLog(node("n", cpu=8000), rate_limit(100_000), set_quota("chat", **budgets))


BOTH_BUDGETS = {"budgets": {"tokens": "200/day"}, "workflow_budgets": {"tokens": "80"}}


def test_workflow_budget_is_told_apart_from_that_of_its_quota():
    log = budgeted(**BOTH_BUDGETS)
    log.at(1, llm_call("runaway", 80), llm_call("runaway", 1, 1), llm_call("runaway", 1, 2))
    log.at(2, llm_call("second", 80), llm_call("third", 50))
    workflow, whole = rank(log)
    assert workflow.description == "tokens budget of workflow runaway in quota chat"
    assert (workflow.scope, workflow.workflows, workflow.rejections) == ("workflow", ["runaway"], 2)
    assert "--workflow-budget" in workflow.suggestion
    assert (whole.description, whole.rejections) == ("tokens budget of quota chat", 1)


def test_rejected_workflows_share_one_cause_and_the_most_rejected_is_first():
    log = budgeted(workflow_budgets={"tokens": "80"})
    log.at(1, *(llm_call(name, 81, number) for number, name in enumerate("abcdee")))
    (found,) = rank(log)
    assert found.description == "tokens budget of workflows e, a, b and 2 more in quota chat"


def test_allocation_that_exceeds_a_workflow_budget_is_counted_once():
    log = budgeted(budgets={"cpu": "100h/day"}, workflow_budgets={"cpu": "1h"})
    job = allocate("chat", cpu=2000, duration_ms=HOUR * 1000)
    log.at(1, replace(job, workflow_id="long"))
    (found,) = rank(log)
    assert (found.description, found.rejections) == ("cpu budget of workflow long in quota chat", 1)


def test_delegated_budget_is_told_apart_from_that_of_its_quota():
    event = Refused("BUDGET_EXCEEDED", "terms.budget_token", "chat", (("asked_time.gpu", 9),))
    cause = Blocker.decode(scoped_blocker(event))
    assert describe_cause(cause) == "gpu budget delegated from quota chat"


@pytest.mark.parametrize(
    ("budgets", "owner"),
    [
        ({"budgets": {"tokens": "80/day"}}, "quota chat"),
        ({"workflow_budgets": {"tokens": "80"}}, "a workflow in quota chat"),
        (BOTH_BUDGETS, "quota chat or of a workflow in it"),
    ],
)
def test_wait_for_a_held_budget_names_every_budget_that_may_cause_it(budgets, owner):
    log = budgeted(**budgets)
    log.at(1, llm_call("w", 60, hold_ms=60_000), llm_call("w", 60, 1, wait=True))
    (found,) = rank(log)
    assert found.description == f"tokens budget of {owner}, held for calls in progress"


def model_call(model, number=0, quota="chat"):
    caller = throttle.Caller("llm", quota, quota, MEDIUM, model=model)
    return throttle.AcquirePermit(caller, f"{quota}{model}{number}", (("tokens", 10),))


def test_unpriced_model_is_named_with_the_prices_that_admit_its_calls():
    log = budgeted(budgets={"cost": "5/day"})
    log.at(1, model_call("my model"), model_call("my model", 1))
    (found,) = rank(log)
    assert found.description == "no price for llm (model my model), which a cost budget requires"
    assert (found.name, found.scope, found.rejections) == ("llm", "model:my model", 2)
    assert "llm:input_tokens=PRICE llm:output_tokens=PRICE --model 'my model'`" in found.suggestion


def test_unpriced_api_without_a_model_is_offered_a_price_for_requests():
    log = budgeted(budgets={"cost": "5/day"})
    log.at(1, model_call(""))
    (found,) = rank(log)
    assert "`llm:requests=PRICE`" in found.suggestion


def test_unpriced_calls_are_shown_only_to_their_own_tenant():
    log = budgeted(budgets={"cost": "5/day"})
    log.at(1, set_quota("other", budgets={"cost": "5/day"}))
    log.at(2, model_call("mine"), model_call("theirs", quota="other"))
    (found,) = rank(log, scope=Scope(("chat",)))
    assert found.scope == "model:mine"


def test_unpriced_models_beyond_the_bound_share_one_cause(monkeypatch):
    monkeypatch.setattr(facts, "GROUPS_MAX", 1)
    log = budgeted(budgets={"cost": "5/day"})
    log.at(1, *map(model_call, "abc"))
    assert [(each.name, each.rejections) for each in rank(log)] == [("(others)", 2), ("llm", 1)]
