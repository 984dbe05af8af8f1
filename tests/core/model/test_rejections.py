"""Rejection codes, fields and subjects. Wording is in rejection_wording.json; update it with `--rewrite`."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from raftalloc.core.decide import idempotency, kinds, nodes, quotas, sessions
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.accounting.costs import ReportUse, SetPrices
from raftalloc.core.model.cluster import access
from raftalloc.core.model.cluster.recovery import PauseScheduling
from raftalloc.core.model.commands import (
    AdjustSpending,
    CommandEnvelope,
    Constraint,
    Origin,
    ReturnBudget,
)
from raftalloc.core.model.events import Refused
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.rejections import CODES, Rejection, describe, suggest_remedy
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger
from raftalloc.core.model.throttling import throttle
from raftalloc.core.quota import count_limit
from raftalloc.core.scheduler import grants
from raftalloc.core.scheduler.reservations.booking import search
from raftalloc.core.state.queue import pending as queue
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve
from tests.core.support.harness import Harness
from tests.core.support.walk import Walk
from tests.core.throttle.harness import caller, cost, rate
from tools.support.choices import SeededRandom


@pytest.fixture(autouse=True)
def _fail_on_missing_placeholder(monkeypatch):
    """Fail if a message template uses a number that the rejection lacks."""

    def missing(self, key):
        raise AssertionError(f"no number for {key}")

    monkeypatch.setattr(rejections.messages._Placeholders, "__missing__", missing)


@pytest.fixture
def harness():
    """Build a small fleet with allocation 1 (token 1), future reservation 2 and session 3."""
    harness = Harness()
    harness.submit_at(
        1000, node("n1", ("T4", "A100"), cpu=4000, memory=1024), node("n2", memory=8192)
    )
    harness.submit_at(1000, provider("p", api_quota=1000), quota("q", cpu=500), quota("r", "q"))
    harness.submit_at(1000, allocate("a", cpu=1000, lease_ttl_ms=60_000))
    harness.submit_at(
        1000, reserve("a", cpu=2000, start_ms=5000, duration_ms=1000), commands.OpenSession()
    )
    return harness


@pytest.fixture
def check_wording(request):
    path = Path(__file__).with_name("rejection_wording.json")

    def check(name, rejection):
        expected = json.loads(path.read_text(encoding="utf-8"))
        actual = [describe(rejection), suggest_remedy(rejection)]
        if request.config.getoption("--rewrite"):
            expected[name] = actual
            path.write_text(json.dumps(expected, indent=2, sort_keys=True) + "\n", encoding="utf-8")
        assert actual == expected[name]

    return check


BUDGET = QuotaSpec(budgets=(Budget("cpu", 9_000_000),))
EAST = (Constraint("zone", commands.IN, ("east",)),)


def apply(*definitions: QuotaNode, **more: Any) -> commands.ApplyQuotas:
    return commands.ApplyQuotas(definitions, **more)


CASES = {
    "PRICES_CHANGED": (SetPrices((), (), "USD", digest="stale"), ("digest", "")),
    "RATE_LIMIT_CHANGED": (
        throttle.SetRateLimit("llm", "", throttle.LimitSpec((rate(10),)), digest="stale"),
        ("digest", ""),
    ),
    "QUOTA_CHANGED": (
        apply(QuotaNode("q", "root", version=7)),
        ("version", "q"),
    ),
    "QUOTA_EXCEEDED": (
        allocate("q", cpu=501),
        ("resources.cpu", "q"),
    ),
    "NO_CAPACITY": (
        allocate("a", cpu=3500),
        ("resources.cpu", "cpu"),
    ),
    "UNSATISFIABLE": (
        allocate("a", memory=9216),
        ("resources.memory", "memory"),
    ),
    "UNSATISFIABLE constraints": (
        allocate("a", cpu=100, constraints=EAST),
        ("constraints", "cpu"),
    ),
    "UNSATISFIABLE gpu_models": (
        allocate("a", gpu=2000, gpu_models=("T4",)),
        ("gpu_models", "gpu"),
    ),
    "UNSATISFIABLE count": (
        allocate("a", cpu=2000, count=3, gang=True),
        ("count", ""),
    ),
    "UNSATISFIABLE count of a provider": (
        allocate("a", api_quota=400, count=3, gang=True),
        ("count", ""),
    ),
    "UNSATISFIABLE resources": (
        allocate("a", cpu=100, memory=2048),
        ("resources", ""),
    ),
    "UNKNOWN_KIND": (allocate("a", disk__nvme=1), ("resources.disk.nvme", "disk.nvme")),
    "WRONG_SCOPE": (node("n3", api_quota=5), ("capacity.api_quota", "api_quota")),
    "WRONG_SCOPE of a row": (provider("n1", api_quota=5), ("provider", "n1")),
    "UNKNOWN_ALLOCATION": (
        commands.Release(99, 1, "a"),
        ("allocation_id", "99"),
    ),
    "UNKNOWN_ALLOCATION of a request": (
        commands.Cancel(99, "a"),
        ("request_id", "99"),
    ),
    "STALE_TOKEN": (commands.Renew(1, 9, "a"), ("fencing_token", "1")),
    "WRONG_OWNER": (
        commands.Renew(1, 1, "b"),
        ("agent_id", "allocation 1"),
    ),
    "NOT_WAITING": (commands.Cancel(1, "a"), ("request_id", "1")),
    "UNKNOWN_NODE": (commands.Cordon("n9"), ("node_id", "n9")),
    "NODE_IN_USE": (commands.RemoveNode("n1"), ("node_id", "n1")),
    "UNKNOWN_QUOTA": (commands.DeleteQuota("x"), ("agent_type", "x")),
    "UNKNOWN_QUOTA as parent": (commands.SetQuota("x", "y", ()), ("parent", "y")),
    "QUOTA_IN_USE": (
        commands.DeleteQuota("a"),
        ("agent_type", "a"),
    ),
    "QUOTA_IN_USE of root": (
        commands.DeleteQuota("root"),
        ("agent_type", "root"),
    ),
    "QUOTA_CYCLE": (commands.SetQuota("q", "r", ()), ("parent", "q")),
    "QUOTA_CYCLE of root": (
        commands.SetQuota("root", "q", ()),
        ("parent", "root"),
    ),
    "UNKNOWN_RESERVATION": (commands.CancelReservation(99), ("id", "99")),
    "UNKNOWN_RESERVATION of a draw": (
        allocate("a", cpu=1, reservation_id=99),
        ("reservation_id", "99"),
    ),
    "RESERVATION_NOT_OPEN": (
        allocate("a", cpu=1, reservation_id=2),
        ("reservation_id", "2"),
    ),
    "WINDOW_PAST": (
        reserve("a", cpu=1, start_ms=900, duration_ms=1),
        ("start_ms", ""),
    ),
    "RULES_UNKNOWN": (
        commands.SwitchRules(0),
        ("version", "0"),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_rejection_has_its_field_subject_and_message(harness, check_wording, name):
    command, expected = CASES[name]
    rejected = harness.submit_at(1000, command)
    assert rejected.status == REJECTED
    assert rejected.rejection.code == name.split()[0]
    assert (rejected.rejection.field, rejected.rejection.subject) == expected
    check_wording(name, rejected.rejection)
    assert harness.last_events(Refused)[0].numbers == rejected.rejection.numbers


SET_LIMIT = throttle.SetRateLimit("llm", "", throttle.LimitSpec((rate(10),)))
ACQUIRE = throttle.AcquirePermit(caller(), "p1", cost(1))
ACQUIRE_TOKENS = throttle.AcquirePermit(caller(), "p1", cost(1, tokens=9))

LATER: dict[str, tuple[list[Any], int, tuple[str, str]]] = {
    "ALREADY_ENDED": (
        [commands.Release(1, 1, "a"), commands.Renew(1, 1, "a")],
        1001,
        ("allocation_id", "1"),
    ),
    "LEASE_EXPIRED": (
        [commands.Tick(), commands.Renew(1, 1, "a")],
        90_000,
        ("allocation_id", "1"),
    ),
    "AGENT_BUSY": (
        [allocate("a", cpu=1, terms=PlacementSpec(exclusive=True))],
        1001,
        ("agent_id", "a"),
    ),
    "NO_LEASE": (
        [allocate("b", cpu=1), commands.Renew(4, 2, "b")],
        1001,
        ("allocation_id", "4"),
    ),
    "NOT_RESIZABLE": (
        [allocate("b", cpu=1), commands.Resize(4, 2, "b", (("api_quota", 1),))],
        1001,
        ("resources", "4"),
    ),
    "NOT_MIGRATABLE": (
        [allocate("b", api_quota=1), commands.Migrate(4)],
        1001,
        ("allocation_id", "4"),
    ),
    "NODE_STATE": (
        [commands.MarkLost("n1"), commands.Cordon("n1")],
        1001,
        ("node_id", "n1"),
    ),
    "RESERVATION_IN_USE": (
        [
            reserve("z", start_ms=0, duration_ms=10, cpu=1, name="night"),
            allocate("z", cpu=1, reservation="night"),
            reserve("z", start_ms=0, duration_ms=20, cpu=1, name="night", priority=1),
        ],
        1000,
        ("name", "night"),
    ),
    "PROTECTION_LIMIT": (
        [
            access.Bind("root", "admin", "", "", commands.CRITICAL),
            access.Unbind("local", "admin"),
            reserve("z", start_ms=0, duration_ms=32 * 86_400_000, cpu=1, limited_protection=True),
        ],
        1000,
        ("duration_ms", "local"),
    ),
    "RESERVATION_AT_RISK": (
        [commands.Cordon("n2"), commands.Drain("n1"), allocate("a", cpu=1, reservation_id=2)],
        5000,
        ("reservation_id", "n1"),
    ),
    "RESERVATION_EXHAUSTED": (
        [commands.Tick(), allocate("a", cpu=700, count=3, reservation_id=2)],
        5000,
        ("resources.cpu", "2"),
    ),
    "RESERVATION_EXHAUSTED of another kind": (
        [commands.Tick(), allocate("a", gpu=500, reservation_id=2)],
        5000,
        ("resources.gpu", "2"),
    ),
    "NO_CAPACITY gpu_models": (
        [allocate("b", gpu=1000, gpu_models=("A100",)), allocate("b", gpu=300, gpu_models=("A100",))],
        1001,
        ("gpu_models", "gpu"),
    ),
    "NO_CAPACITY count": (
        [allocate("b", cpu=2000, duration_ms=9), allocate("b", cpu=1000, count=2, gang=True, duration_ms=9)],
        1001,
        ("count", ""),
    ),
    "NO_CAPACITY duration_ms": (
        [commands.Tick(), allocate("b", cpu=2000)],
        1001,
        ("duration_ms", ""),
    ),
    "NO_CAPACITY extension_ms": (
        [allocate("b", cpu=1000, duration_ms=4000), reserve("b", cpu=1000, start_ms=5500, duration_ms=9),
         commands.Renew(4, 2, "b", 5000)],
        1001,
        ("extension_ms", "cpu"),
    ),
    "NO_CAPACITY resources": (
        [allocate("b", memory=1000, cpu=100), allocate("b", memory=1000, cpu=100)],
        1001,
        ("resources", ""),
    ),
    "KEY_EXPIRED": (
        [commands.Tick(), CommandEnvelope(commands.Tick(), Origin("local", 99, 1))],
        1001,
        ("idempotency.session", ""),
    ),
    "KEY_REUSED": (
        [CommandEnvelope(commands.Tick(), Origin(key="k")), CommandEnvelope(commands.Cordon("n1"), Origin(key="k"))],
        1001,
        ("idempotency", ""),
    ),
    "SCHEDULING_PAUSED": ([PauseScheduling(), allocate("a", cpu=1)], 1001, ("", "6")),
    "UNKNOWN_RATE_LIMIT": ([throttle.DeleteRateLimit("llm", "")], 1001, ("name", "llm")),
    "UNKNOWN_RATE_LIMIT of a caller": ([ACQUIRE], 1001, ("caller.name", "llm")),
    "COST_EXCEEDS_BURST": (
        [SET_LIMIT, throttle.AcquirePermit(caller(), "p1", cost(11))],
        1001,
        ("requests", "requests on llm"),
    ),
    "UNKNOWN_BUDGET": (
        [set_quota("a"), AdjustSpending("a", "cost", -1, "why")],
        1001,
        ("kind", "a"),
    ),
    "DURATION_EXCEEDED": (
        [quota_with("a", max_duration_ms=60_000), allocate("a", cpu=1, duration_ms=90_000)],
        1001,
        ("duration_ms", "a"),
    ),
    "UNPRICED_MODEL": (
        [SET_LIMIT, set_quota("default", budgets={"cost": "5/day"}), ACQUIRE],
        1001,
        ("caller.model", "llm:input_tokens=PRICE llm:output_tokens=PRICE"),
    ),
    "MODEL_NOT_ALLOWED": (
        [
            SET_LIMIT,
            quota_with("default", models=("gpt-5*", "o3")),
            throttle.AcquirePermit(dataclasses.replace(caller(), model="gpt-4"), "p1", cost(1)),
        ],
        1001,
        ("caller.model", "default: gpt-5*, o3"),
    ),
    "BUDGET_EXCEEDED by a call": (
        [SET_LIMIT, set_quota("default", budgets={"tokens": "5/day"}), ACQUIRE_TOKENS],
        1001,
        ("usage", "default"),
    ),
    "BUDGET_EXCEEDED by a workflow's call": (
        [SET_LIMIT, set_quota("default", workflow_budgets={"tokens": 5}), ACQUIRE_TOKENS],
        1001,
        ("caller.workflow_id", "default"),
    ),
    "BUDGET_EXCEEDED by a workflow": (
        [
            set_prices({"cpu": 2}),
            set_quota("default", workflow_budgets={"cost": 0.5}),
            allocate("b", cpu=500, duration_ms=3_600_000),
        ],
        1001,
        ("workflow_id", "default"),
    ),
    "QUOTA_EXCEEDED by a call": (
        [SET_LIMIT, set_quota("default", limits={"api_quota.llm": 0}), ACQUIRE],
        1001,
        ("caller", "default"),
    ),
    "STALE_DRAW": (
        [SET_LIMIT, *(throttle.DrawRate(caller(), "h1", n, (), need=cost(1)) for n in (2, 1))],
        1001,
        ("sequence", "h1"),
    ),
    "NO_RATE_GRANTED": (
        [throttle.AcquirePermit(caller(allocation=1), "p1", cost(1))],
        1001,
        ("caller.allocation_id", ""),
    ),
    "NO_RATE_GRANTED of another provider": (
        [allocate("a", api_quota=1000), throttle.AcquirePermit(caller(allocation=4), "p1", cost(1))],
        1001,
        ("caller.name", "p"),
    ),
    "NODE_THROTTLED": (
        [commands.SetQueue(cpu_threshold=80), commands.MeasureNode("n1", (("cpu", 900),), 60_000),
         allocate("b", cpu=1)],
        1001,
        ("cpu_threshold", "n1"),
    ),
    "UNKNOWN_DELEGATION": ([ReturnBudget(9)], 1001, ("delegation_id", "9")),
    "BUDGET_EXCEEDED": (
        [apply(QuotaNode("q", "root", allowance=BUDGET)), allocate("q", cpu=1500, duration_ms=7_200_000)],
        1001,
        ("duration_ms", "q"),
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", LATER)
def test_rejection_after_setup_has_its_field_subject_and_message(harness, check_wording, name):
    batch, at_ms, expected = LATER[name]
    rejected = harness.submit_at(at_ms, *batch)
    assert rejected.status == REJECTED
    assert rejected.rejection.code == name.split()[0]
    assert (rejected.rejection.field, rejected.rejection.subject) == expected
    check_wording(name, rejected.rejection)


LIMITS = {
    "kinds": (kinds, "KINDS_MAX", 9, node("n3", disk__x=1), ("capacity", "kinds")),
    "nodes": (nodes, "ROWS_MAX", 3, node("n3", cpu=1), ("node_id", "nodes")),
    "quotas": (count_limit, "QUOTAS_MAX", 2, quota("new"), ("agent_type", "quotas")),
    "quotas by a request": (grants, "QUOTAS_MAX", 2, allocate("new", cpu=1), ("agent_type", "quotas")),
    "levels of quotas": (quotas, "QUOTA_DEPTH_MAX", 1, quota("new"), ("parent", "levels of quotas")),
    "waiting requests": (
        queue, "PENDING_MAX", 0, allocate("a", cpu=3500, wait_ms=9), ("wait_ms", "waiting requests"),
    ),
    "reservations": (
        search, "RESERVATIONS_MAX", 1, reserve("a", cpu=1, start_ms=9000, duration_ms=1),
        ("workflow_id", "reservations"),
    ),
    "cpu": (nodes, "FLEET_AMOUNT_MAX", 6000, node("n3", cpu=3000), ("capacity.cpu", "cpu")),
}  # fmt: skip


@pytest.mark.parametrize("name", LIMITS)
def test_limit_rejection_names_the_limit(harness, check_wording, name, monkeypatch):
    module, limit, value, command, expected = LIMITS[name]
    monkeypatch.setattr(module, limit, value)
    rejected = harness.submit_at(1000, command)
    assert rejected.rejection.code == "LIMIT_REACHED"
    assert (rejected.rejection.field, rejected.rejection.subject) == expected
    check_wording(f"LIMIT_REACHED {name}", rejected.rejection)


def test_full_session_table_is_reported_before_rules_4(check_wording, monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 1)
    rejected = Harness(commands.OpenSession(), rules=3).submit(commands.OpenSession())
    assert rejected.rejection == Rejection("LIMIT_REACHED", "session", "sessions", (("limit", 1),))
    check_wording("LIMIT_REACHED sessions", rejected.rejection)


def test_keys_exhausted_reports_the_maximum(harness, check_wording, monkeypatch):
    monkeypatch.setattr(idempotency, "KEYS_MAX", 0)
    rejected = harness.submit_at(1000, CommandEnvelope(commands.Tick(), Origin(key="k")))
    assert rejected.rejection == Rejection("KEYS_EXHAUSTED", "idempotency.key", "", (("limit", 0),))
    check_wording("KEYS_EXHAUSTED", rejected.rejection)


THROTTLE_CAPS = {
    "THROTTLE_FULL of limits": (
        "raftalloc.core.throttle.limits.LIMITS_MAX",
        [throttle.SetRateLimit("llm", f"agent:{agent}", SET_LIMIT.spec) for agent in "ab"],
        "limit",
    ),
    "THROTTLE_FULL of holders": (
        "raftalloc.core.model.throttling.throttle.HOLDERS_MAX",
        [throttle.AcquirePermit(caller(), permit, cost(1)) for permit in "abc"],
        rejections.HOLDER,
    ),
}


@pytest.mark.parametrize("name", THROTTLE_CAPS)
def test_throttle_full_names_the_cap(harness, check_wording, name, monkeypatch):
    cap, batch, field = THROTTLE_CAPS[name]
    monkeypatch.setattr(cap, 2)
    rejected = harness.submit_at(1000, SET_LIMIT, *batch)
    assert rejected.rejection == Rejection("THROTTLE_FULL", field, "llm", (("limit", 2),))
    check_wording(name, rejected.rejection)


SECURE = pools.SetPool("secure", dedicated_to=("audit",))
MOVE = pools.MoveNodes(("n2",), "secure")
ELASTIC = pools.SetPool("burst", capacity=(("cpu", 1),), min_nodes=1, max_nodes=1, startup_ms=1000)
POOL_CASES = {
    "UNKNOWN_POOL": [MOVE],
    "UNKNOWN_POOL without a template": [SECURE, pools.ScalePool("secure")],
    "POOL_EXISTS": [SECURE, SECURE],
    "POOL_CHANGED": [SECURE, pools.SetPool("secure", version=1)],
    "POOL_IN_USE": [SECURE, MOVE, pools.DeletePool("secure")],
    "POOL_IN_USE by orders": [ELASTIC, pools.ScalePool("burst"), pools.DeletePool("burst")],
    "POOL_DEDICATED": [SECURE, MOVE, allocate(memory=8192)],
    "KIND_NOT_HELD": [ReportUse(1, 1, "a", 0, (("gpu", 1),), ())],
    "UNKNOWN_TRIGGER": [FireTrigger("breach")],
    "UNSATISFIABLE nodes": [reserve(start_ms=9000, duration_ms=1, nodes=3)],
    "NO_CAPACITY nodes": [reserve(start_ms=5000, duration_ms=1, nodes=2)],
}


@pytest.mark.parametrize("name", POOL_CASES)
def test_pool_and_reservation_rejections(harness, check_wording, name):
    rejected = harness.submit_at(1000, *POOL_CASES[name])
    assert rejected.rejection.code == name.split()[0]
    check_wording(name, rejected.rejection)


ACCESS_CASES = {
    "UNKNOWN_ROLE": [access.Bind("alice", "agnet", "", "", commands.HIGH)],
    "UNKNOWN_BINDING": [access.Unbind("alice")],
    "UNKNOWN_TOKEN": [access.RevokeToken(7)],
    "ROLE_IN_USE": [
        access.SetRole("r", (access.VIEW,)),
        access.SetDefaultRole("r"),
        access.DeleteRole("r"),
    ],
    "LAST_ADMIN": [access.Unbind("local")],
    "PRINCIPAL_LIMIT": [access.SetPrincipalLimits("local", sessions=1), commands.OpenSession()],
}


@pytest.mark.parametrize("name", ACCESS_CASES)
def test_access_rejections(harness, check_wording, name):
    rejected = harness.submit_at(1000, *ACCESS_CASES[name])
    assert rejected.rejection.code == name
    check_wording(name, rejected.rejection)


def test_every_code_has_a_case():
    cases = (*CASES, *LATER, *THROTTLE_CAPS, *POOL_CASES, *ACCESS_CASES)
    shown = {name.split()[0] for name in cases}
    assert shown | {"LIMIT_REACHED", "KEYS_EXHAUSTED"} == set(CODES)


@pytest.mark.parametrize("code", CODES)
def test_every_code_has_a_remedy(code):
    assert suggest_remedy(Rejection(code))


@pytest.mark.parametrize(
    ("rejection", "waiting_helps"),
    [
        (Rejection("QUOTA_EXCEEDED"), True),
        (Rejection("NO_CAPACITY", "duration_ms"), True),
        (Rejection("UNSATISFIABLE"), False),
        (Rejection("UNKNOWN_NODE"), False),
    ],
)
def test_remedy_suggests_waiting_only_if_it_can_help(rejection, waiting_helps):
    assert "wait" not in suggest_remedy(rejection)
    reported = suggest_remedy(rejection, may_wait=True)
    assert ("`wait`" in reported) == waiting_helps
    assert reported.endswith(suggest_remedy(rejection))


@pytest.mark.parametrize("wait_ms", [0, 60_000])
def test_remedy_never_suggests_waiting_for_more_than_the_whole_quota(harness, wait_ms):
    harness.submit_at(1000, quota("a", cpu=2000))
    request = allocate("a", cpu=2001, wait_ms=wait_ms)
    rejected = harness.submit_at(1000, request).rejection
    assert "wait" not in suggest_remedy(rejected, may_wait=True)
    assert "release" not in suggest_remedy(rejected)
    rejected = harness.submit_at(1000, allocate("a", cpu=2000)).rejection
    assert "`wait`" in suggest_remedy(rejected, may_wait=True)
    spent = Rejection("BUDGET_EXCEEDED", numbers=(("asked_time.cpu", 2), ("budget_time.cpu", 1)))
    assert "wait" not in suggest_remedy(spent, may_wait=True)


@pytest.mark.slow
def test_random_rejections_render_completely():
    walk, rng = Walk(), SeededRandom(11)
    walk.setup(rng)
    reported: list[str] = []
    for _ in range(150):
        walk.step(rng)
        if not walk.batch:
            outcomes = walk.harness.result.outcomes
            reported += [describe(each.rejection) for each in outcomes if each.rejection]
    assert len(reported) > 30
    assert not [message for message in reported if "{" in message]


def test_every_code_has_exactly_one_spec():
    constants = [name for name, value in vars(rejections).items() if name == value]
    assert sorted(spec.code for spec in rejections.SPECS) == sorted(constants)


def test_counts_are_not_scaled_when_a_quota_is_named_after_a_resource_kind():
    numbers = (("asked", 1), ("limit", 2), ("used", 2))
    gpu, team = (
        describe(Rejection("QUOTA_EXCEEDED", "count", name, numbers)) for name in ("gpu", "team")
    )
    assert gpu == team.replace("team", "gpu")


def test_number_lookup_by_name():
    rejection = Rejection("WINDOW_PAST", numbers=(("late_ms", 7),))
    assert rejection.number("late_ms") == 7
    assert rejection.number("early_ms") == 0
