"""One line says what is short, who holds it and how long others have waited."""

import asyncio
from itertools import islice
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, queue_pb2
from raftalloc.core.model.commands import HIGH, Cordon, DeleteQuota
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import holders as holder_scans
from raftalloc.core.query import shortages as survey
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.explanation.overtaking import OVERTAKEN
from raftalloc.server.servicers import shortages
from tests.core.support.budgets import set_quota
from tests.core.support.commands import allocate, node, provider, reserve
from tests.core.support.harness import Harness
from tests.server.auth.support import run, two_tenants
from tools.support.waiting import WAIT_TIMEOUT_S

HOUR_MS = 3_600_000
FLEET = (
    node("box", ("A100", "A100", "T4", "T4", "T4"), cpu=16_000),
    provider("postgresql", db_connections=20_000),
    provider("redis", db_connections=200_000),
    provider("orders", **{"db_connections.orders": 20_000}),
    provider("maps", **{"api_quota.maps": 20_000, "query_capacity.maps": 20_000}),
    provider("warehouse", **{"db_connections.read": 20_000, "db_connections.write": 20_000}),
    node("store", **{"disk.ssd": 20_480}),
    allocate("cache", db_connections=100_000, gpu=3000, gpu_models=("T4",)),
)
POSTGRESQL = {"db_connections": 10_000, "terms": PlacementSpec(providers=("postgresql",))}
A100 = {"gpu": 1000, "gpu_models": ("A100",)}
WAITS = "3 waiting, longest 18m"
HELD = f"{WAITS}; held by etl"


def jobs(count, /, **demand):
    return [allocate("etl", wait_ms=HOUR_MS, **demand)] * count


def lines(*commands):
    state = Harness(*FLEET, *commands, replicas=None).state
    response = queue_pb2.GetQueueResponse()
    list(shortages.add_to_queue(state, response, None, state.now_ms + 18 * 60_000, ""))
    return [each.message for each in response.shortages]


@pytest.mark.parametrize(
    ("demand", "expected"),
    [
        (POSTGRESQL | {"cpu": 1000}, "postgresql: 20 of 20 connections"),
        ({"db_connections.orders": 10_000}, "orders: 20 of 20 connections"),
        ({"api_quota.maps": 10_000}, "maps: 20 of 20 requests/min"),
        (
            {"db_connections.read": 10_000},
            "warehouse: 20 of 20 connections of db_connections.read",
        ),
        ({"disk.ssd": 10_240}, "store: 20 of 20 GB of disk.ssd"),
        ({"cpu": 7000}, "box: 14 of 16 cores"),
        ({"cpu": 2000, "count": 3, "gang": True}, "box: 12 of 16 cores"),
        (A100, "box: 2 of 2 A100 GPUs"),
    ],
)
def test_line_names_the_suppliers_and_only_their_holders(demand, expected):
    assert lines(*jobs(5, **demand)) == [f"{expected} in use, {HELD}"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"limits": {"cpu": 1}}, f"quota org: 1 of 1 core in use, {HELD}"),
        ({"limits": {"gpu:a100": 1}}, f"quota org: 1 of 1 a100 GPU in use, {HELD}"),
        ({"allocations_max": 1}, f"quota org: 1 of 1 allocation in use, {HELD}"),
        (
            {"agent_limits": {"cpu": 1}},
            "per-agent limit of quota org: 1 core, 3 waiting from etl, longest 18m",
        ),
    ],
)
def test_line_names_the_rule_of_a_quota(settings, expected):
    quotas = set_quota("org", **settings), set_quota("etl", parent="org")
    assert lines(*quotas, *jobs(4, cpu=1000, **A100)) == [expected]


@pytest.mark.parametrize(
    ("holdings", "expected"),
    [
        ({"web": 20}, "held by web"),
        ({"web": 11, "etl": 9}, "most held by web"),
        ({"web": 10, "etl": 10}, "held by etl and web, 10 each"),
        ({"web": 8, "etl": 8, "ads": 4}, "most held by etl and web, 8 each"),
        ({"web": 6, "etl": 6, "ads": 6}, "held by ads, etl and web, 6 each"),
        (dict.fromkeys("edcba", 4), "held by a, b, c and 2 more, 4 each"),
    ],
)
def test_line_names_the_holders_that_tie(holdings, expected):
    held = [
        allocate(team, **POSTGRESQL | {"db_connections": amount * 1000})
        for team, amount in holdings.items()
    ]
    (line,) = lines(*held, *jobs(3, **POSTGRESQL))
    assert line.endswith(f"{WAITS}; {expected}")


def customers_at_their_limit(**counts):
    """Return a state in which each customer has submitted some jobs, of which two may run."""
    harness = Harness(
        node("box", cpu=90_000), set_quota("customer", agent_allocations_max=2), replicas=None
    )
    for name, count in counts.items():
        harness.submit(*[allocate(name, agent_type="customer", cpu=1000, wait_ms=HOUR_MS)] * count)
    return harness.state


@pytest.mark.parametrize(
    ("buckets_max", "waiting"), [(9, "5 waiting from 3"), (2, "4 waiting from 2")]
)
def test_line_names_the_agent_with_the_most_waiters(monkeypatch, buckets_max, waiting):
    monkeypatch.setattr(survey, "BUCKETS_MAX", buckets_max)
    state = customers_at_their_limit(bolt=3, dune=3, acme=5, cora=1)
    response = queue_pb2.GetQueueResponse()
    list(shortages.add_to_queue(state, response, None, state.now_ms, ""))
    (line,) = response.shortages
    assert f"{waiting} agents; most from acme; longest 1s" in line.message


@pytest.mark.parametrize("change", ["nothing", "queue", "fleet"])
def test_long_survey_lets_the_state_change_between_its_slices(monkeypatch, change):
    monkeypatch.setattr(survey, "UNSLICED_BUCKETS_MAX", 0)
    monkeypatch.setattr(survey, "_SLICE_BUCKETS", 1)
    waiting = [allocate(f"t{n}", cpu=1000 * n, wait_ms=HOUR_MS) for n in range(1, 5)]
    harness = Harness(node("box", cpu=4000), allocate("holder", cpu=4000), *waiting, replicas=None)
    engine = SimpleNamespace(state=harness.state)
    changes = {
        "nothing": [],
        "queue": jobs(1, cpu=500),
        "fleet": [node("tiny", cpu=1)],
    }

    def read(state, response):
        return shortages.add_to_queue(state, response, None, 0, "")

    async def scenario():
        before, sliced, after = (queue_pb2.GetQueueResponse() for _ in range(3))
        list(read(harness.state, before))
        task = asyncio.create_task(shortages.run_in_slices(engine, lambda now: read(now, sliced)))
        await asyncio.sleep(0)
        assert not task.done()
        for command in changes[change]:
            harness.submit(command)
        await task
        list(read(harness.state, after))
        assert before.shortages
        assert (before == after) == (change == "nothing")
        assert sliced == (after if change == "fleet" else before)

    asyncio.run(scenario())


def test_sliced_survey_outlives_its_quota_and_its_requests(monkeypatch):
    monkeypatch.setattr(survey, "UNSLICED_BUCKETS_MAX", 0)
    monkeypatch.setattr(survey, "_SLICE_BUCKETS", 1)
    brief = {"agent_type": "team", "wait_ms": 1000}
    for slices in range(1, 4):
        harness = Harness(
            node("box", cpu=9000), set_quota("team", limits={"cpu": 2}), replicas=None
        )
        harness.submit(allocate("holder", agent_type="team", cpu=2000, duration_ms=30_000))
        harness.submit(allocate("a", cpu=1000, **brief), allocate("b", cpu=2000, **brief))
        response = queue_pb2.GetQueueResponse()
        steps = shortages.add_to_queue(harness.state, response, None, 0, "")
        assert len(list(islice(steps, slices))) == slices
        harness.advance(60_000)
        harness.submit(DeleteQuota("team"))
        assert harness.state.quotas.row("team") < 0
        list(steps)
        assert [each.quota for each in response.shortages] == ["team"]


def test_sliced_survey_forgets_a_bucket_that_has_emptied(monkeypatch):
    monkeypatch.setattr(survey, "UNSLICED_BUCKETS_MAX", 0)
    harness = Harness(node("box", cpu=4000), allocate("holder", cpu=4000), replicas=None)
    harness.submit(allocate("brief", cpu=1000, wait_ms=1000), *jobs(1, cpu=2000))
    found = survey.Survey(harness.state, None)
    steps = found.examine()
    harness.advance(60_000)
    list(steps)
    (shortage,) = found.shortages
    (pending,) = harness.state.queue.requests.values()
    assert list(found.waiting_slots(shortage)) == [pending.slot]


@pytest.mark.parametrize("demand", [{"cpu": 1000}, A100])
@pytest.mark.parametrize("idle_holder", [None, 0, 3])
def test_sample_of_holders_does_not_change_the_search_for_a_deadlock(
    monkeypatch, demand, idle_holder
):
    monkeypatch.setattr(holder_scans, "_SAMPLE_ROWS", 2)
    harness = Harness(node("box", ("A100",) * 6, cpu=6000), replicas=None)
    harness.submit(*(allocate(f"a{n}", **demand) for n in range(6)))
    waiters = (n for n in range(6) if n != idle_holder)
    harness.submit(*(allocate(f"a{n}", wait_ms=HOUR_MS, **demand) for n in waiters))
    cards = (demand.get("gpu_models", ()), (), ())
    shortage = holder_scans.Shortage(next(iter(demand)), cards=cards)
    assert holder_scans.all_holders_wait(harness.state, shortage) == (idle_holder is None)


def test_sample_of_holders_leaves_out_the_holders_of_other_kinds(monkeypatch):
    monkeypatch.setattr(holder_scans, "_SAMPLE_ROWS", 2)
    harness = Harness(node("box", cpu=2000, memory=2), replicas=None)
    for n in range(2):
        harness.submit(allocate(f"a{n}", cpu=1000), allocate("other", memory=1))
    harness.submit(*(allocate(f"a{n}", wait_ms=HOUR_MS, cpu=1000) for n in range(2)))
    assert holder_scans.all_holders_wait(harness.state, holder_scans.Shortage("cpu"))


def test_explanation_counts_only_the_waiters_of_its_agent():
    state = customers_at_their_limit(acme=5, bolt=3, cora=1)
    queued = state.queue.requests[min(state.queue.requests)].queued
    (line,) = shortages.of_request(state, queued, None, state.now_ms)
    assert (line.waiting_count, line.most_waiting_from) == (3, "acme")


def test_only_the_agents_own_work_overtakes_at_a_per_agent_limit():
    harness = Harness(node("box", cpu=9000), set_quota("customer", agent_limits={"cpu": 2}))

    def submit(name, **fields):
        return harness.submit(allocate(name, agent_type="customer", wait_ms=HOUR_MS, **fields))

    def overtakers():
        blockers = explain_pending(harness.state, request).blockers
        return [each.requested for each in blockers if each.code == OVERTAKEN]

    submit("acme", cpu=1000)
    request = submit("acme", cpu=2000).subject
    submit("bolt", cpu=1000)
    assert overtakers() == []
    submit("acme", cpu=1000, priority=HIGH)
    assert overtakers() == [1]


def test_line_names_the_holders_of_a_sum_of_subtypes():
    quotas = set_quota("org", limits={"db_connections.*": 10}), set_quota("etl", parent="org")
    found = lines(*quotas, *jobs(4, **{"db_connections.orders": 10_000}))
    assert found == [f"quota org: 10 of 10 connections of db_connections.* in use, {HELD}"]


def test_line_says_that_a_provider_is_out_of_service():
    found = lines(Cordon("postgresql"), *jobs(3, **POSTGRESQL))
    assert found == [f"postgresql (not ready): 0 of 20 connections in use, {WAITS}"]


def test_line_separates_reserved_from_used():
    booking = reserve(cpu=8000, start_ms=1000, duration_ms=HOUR_MS)
    assert lines(booking, *jobs(4, cpu=8000)) == [
        f"box: 8 of 16 cores in use and 8 reserved, {HELD}"
    ]


def test_long_queue_hides_no_other_shortage(monkeypatch):
    monkeypatch.setattr(survey, "BUCKETS_MAX", 4)
    sizes = [allocate(cpu=9000 + extra, wait_ms=HOUR_MS) for extra in range(20)]
    assert f"postgresql: 20 of 20 connections in use, at least {HELD}" in lines(
        *sizes, *jobs(5, **POSTGRESQL)
    )


@pytest.mark.parametrize(
    ("own", "other", "held_by"),
    [(5, 15, "most held by other tenants"), (10, 10, "held by risk and other tenants, 10 each")],
)
def test_tenant_sees_only_its_own_holders_and_waiters(own, other, held_by):
    async def connect(client, team, name, amount):
        request = allocator_pb2.AllocateRequest(
            agent_id=f"{team}-{name}",
            agent_type=team,
            resources={"db_connections": amount * 1000},
            terms={"providers": [name]},
            wait_ms=HOUR_MS,
        )
        return (await client.allocator.allocate(request)).queued

    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        for name in ("postgresql", "redis"):
            await harness.admin.fleet.register_node(
                fleet_pb2.RegisterNodeRequest(
                    node_id=name, capacity={"db_connections": 20_000}, provider=True
                )
            )
        await connect(risk, "risk", "redis", 20)
        await connect(risk, "risk", "postgresql", own)
        for _ in range(2):
            await connect(trading, "trading", "postgresql", other)
        queued = await connect(risk, "risk", "postgresql", 5)
        await connect(risk, "risk", "redis", 1)
        queue = await risk.queue.get_queue(queue_pb2.GetQueueRequest(with_shortages=True))
        answer = await risk.allocator.explain(
            allocator_pb2.ExplainRequest(request_id=queued.request_id), timeout=WAIT_TIMEOUT_S
        )
        (line,) = answer.shortages
        assert "trading" not in f"{queue}{answer}"
        assert line.message.startswith(
            "postgresql: 20 of 20 connections in use, 1 of yours waiting"
        )
        assert line.message.endswith(f"; {held_by}")
        for holders in (line.holders, answer.holders, queued.why.holders):
            assert [each.agent_id for each in holders.agents] == ["risk-postgresql"]
        page = await risk.queue.list_queue(
            queue_pb2.ListQueueRequest(shortage_id=line.id, without_estimates=True)
        )
        assert [row.request.id for row in page.rows] == [queued.request_id]

    run(scenario)
