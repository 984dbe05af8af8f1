"""Savings, bottlenecks and forecasts agree on small fleets whose right advice is plain."""

import pytest

from raftalloc.analytics.analysis import packing, trends
from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.rollups.capacity.tracker import BACKFILLED
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.frames import pack, unpack
from raftalloc.analytics.rollups.seeding import adopt_inventory, inventory_events
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.api.v1.analytics_pb2 import TrendsRequest
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.commands import (
    IN,
    WORST_FIT,
    Constraint,
    Cordon,
    DeleteQuota,
    RemoveNode,
    Uncordon,
)
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.replay.counterfactual.effect import replay_relief
from tests.analytics.analysis.advice import causes, costs, for_pool, in_pool, outlook, removals
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve

GB = 1024
WAITS = {"wait_ms": 30 * DAY * 1000}
A100 = {"gpu_models": ("A100",)}


def nodes(count, **settings):
    return [node(f"n{number}", cpu=8000, **settings) for number in range(count)]


def held(fleet, *commands, until=2 * HOUR):
    log = RecordedLog(*fleet)
    for command in commands:
        log.at(1, command)
    log.at(until)
    return log


def restart(log, *, as_released=False):
    saved = unpack(log.fold.save())
    if as_released:
        del saved["capacity"]
    log.fold = Fold(log.fold.writer.store, Limits(), pack(saved))


def test_a_nightly_job_keeps_its_node_and_shows_its_true_peak():
    log = RecordedLog(node("big", cpu=64_000), node("spare", cpu=64_000))
    for day in range(9):
        log.at(day * DAY + 4000, allocate(cpu=64_000, duration_ms=600_000))
    log.at(9 * DAY)
    restart(log)
    (saving,) = costs(log).savings
    assert saving.suggestion == "drain and remove 1 node, not needed in 9 days: spare"
    assert saving.amount == 64 * 24 * 9
    assert removals(log, since=9 * DAY - HOUR) == ["spare"]
    assert log.analyze(trends, TrendsRequest(kind="cpu")).trends[1].peak == 64
    log.at(9 * DAY, RemoveNode("spare"))
    (cpu,) = outlook(log, "cpu").kinds
    assert (max(cpu.history), cpu.capacity, cpu.exhausted_ms) == (64, 64, 0)
    assert removals(log) == []


def test_a_node_that_is_full_of_another_kind_stays():
    log = held([node("n", cpu=32_000, memory=64 * GB)], allocate(cpu=2000, memory=64 * GB))
    assert list(costs(log).savings) == []


def test_a_node_that_is_gone_or_new_is_not_suggested():
    log = held([node("g", ("T4",) * 4)], until=DAY)
    assert removals(log) == ["g"]
    log.at(DAY, RemoveNode("g"), node("new", cpu=8000))
    log.at(DAY + HOUR)
    assert list(costs(log).savings) == []


@pytest.mark.parametrize("loss", [RemoveNode("n0"), Cordon("n0")])
def test_an_idle_node_stays_in_place_of_one_that_ran_work(loss):
    small = [node(name, cpu=4000) for name in "xy"]
    log = held(nodes(3) + small, allocate(cpu=8000, duration_ms=60_000))
    log.at(3 * HOUR, loss)
    assert removals(log) == ["n1", "x", "y"]


def test_a_node_with_an_upcoming_reservation_stays():
    booking = reserve(cpu=8000, start_ms=EPOCH_MS + 20 * DAY * 1000, duration_ms=60_000)
    assert removals(held(nodes(2), booking, until=10 * DAY), since=9 * DAY) == ["n1"]


@pytest.mark.parametrize(("constraints", "spare"), [((), 6), ((Constraint("a", IN, ("b",)),), 0)])
def test_lightly_used_nodes_are_spare_unless_their_work_has_constraints(constraints, spare):
    job = allocate(cpu=1000, count=8, policy=WORST_FIT, constraints=constraints)
    assert len(removals(held(nodes(8, attributes=(("a", "b"),)), job))) == spare


@pytest.mark.slow
def test_a_node_that_the_forecast_needs_stays():
    log = RecordedLog(*nodes(6))
    for day in range(10):
        log.at(day * DAY, allocate(cpu=2000))
    log.at(10 * DAY)
    assert removals(log) == ["n5"]  # 20 cores now, and 34 in a week.
    log.at(10 * DAY, RemoveNode("n5"))
    assert not outlook(log, "cpu").kinds[0].exhausted_ms


@pytest.mark.parametrize(
    ("sizes", "is_long", "spare"),
    [
        ([(5, 5), (5, 5), (1, 1)], False, 20),
        ([(5, 5), (5, 5), (1, 1)], True, 2),
        ([(6, 3), (3, 7), (1, 1)], False, 19),
    ],
)
def test_idle_nodes_go_unless_that_would_repack_a_full_pool(sizes, is_long, spare, monkeypatch):
    if is_long:
        monkeypatch.setattr(packing, "GRANTS_MAX", 2)
    full = nodes(2, memory=8 * GB, **in_pool("full"))
    idle = [node(f"idle{number}", cpu=8000, memory=32 * GB) for number in range(20)]
    jobs = [
        allocate(cpu=cores * 1000, memory=gb * GB, **for_pool("full"))
        for cores, gb in (*sizes, (8, 8))
    ]

    def placements(log):
        return log.fold.allocations.history().decode("node_id")

    log = held(idle + full, *jobs)
    restart(log)
    removed = removals(log)
    assert len(removed) == spare
    assert any("idle0" in each for each in costs(log).warnings) == (spare < 20)
    assert placements(held(idle + full, *map(RemoveNode, removed), *jobs)) == placements(log)


def test_a_wait_for_quota_does_not_keep_an_idle_fleet(monkeypatch):
    monkeypatch.setattr(packing, "GRANTS_MAX", 0)
    large = [node(f"large{number}", cpu=8000, memory=64 * GB) for number in range(20)]
    job = allocate(cpu=4000, memory=GB, **WAITS)
    log = held([*nodes(2, memory=8 * GB), *large, quota("a", cpu=4000)], job, job, job)
    assert len(removals(log)) == 20


def test_the_spare_nodes_of_every_pool_are_listed():
    fleet = [node(f"n{number}", cpu=8000, **in_pool(f"p{number}")) for number in range(12)]
    assert len(removals(held(fleet))) == 12


BLOCKED = {
    "fragmented": (nodes(8), allocate(cpu=1000, count=8, policy=WORST_FIT)),
    "out_of_service": (nodes(2), allocate(cpu=8000), Cordon("n1")),
    "reserved": (
        nodes(2),
        allocate(cpu=8000),
        reserve("b", cpu=8000, start_ms=0, duration_ms=10**9),
    ),
    "reserved later": (
        nodes(2),
        allocate(cpu=8000),
        reserve("b", cpu=8000, start_ms=EPOCH_MS + DAY * 1000, duration_ms=60_000),
    ),
    "scaling": ([SetPool("cloud", capacity=(("cpu", 8000),), max_nodes=2)],),
}


@pytest.mark.parametrize("waits", [WAITS, {}], ids=["waits", "rejected"])
@pytest.mark.parametrize("case", BLOCKED)
def test_capacity_that_exists_is_neither_added_nor_removed(case, waits):
    log = held(*BLOCKED[case], allocate(cpu=8000, duration_ms=2 * DAY * 1000, **waits))
    (found,) = causes(log)
    assert (found.cause, found.increase, found.add_nodes) == (case.split()[0], 0, 0)
    assert found.nodes == ([] if case in ("fragmented", "scaling") else ["n1"])
    assert removals(log) == []
    assert outlook(log, "cpu").kinds[0].shortages == [found.description]


@pytest.mark.parametrize("waits", [WAITS, {}], ids=["waits", "rejected"])
@pytest.mark.parametrize(("duration", "booked"), [(0, 8000), (DAY, 8000), (9 * DAY, 1000)])
def test_a_reservation_that_is_too_late_or_too_small_is_not_the_cause(duration, booked, waits):
    booking = reserve("b", cpu=booked, start_ms=EPOCH_MS + 5 * DAY * 1000, duration_ms=60_000)
    running = allocate(cpu=4000, duration_ms=3 * HOUR * 1000)
    ahead = allocate(cpu=8000, duration_ms=60_000, **WAITS)
    log = held(nodes(1), booking, running, ahead, until=2)
    restart(log)
    (behind,) = log.at(2, allocate(cpu=2000, duration_ms=duration * 1000, **waits))
    assert behind.rejection is not None
    log.at(HOUR)
    assert [each.cause for each in causes(log)] == ["resource"]


def test_only_the_reservation_in_the_way_is_named():
    now = reserve("b", cpu=8000, start_ms=0, duration_ms=9 * DAY * 1000)
    later = reserve("b", cpu=8000, start_ms=EPOCH_MS + 5 * DAY * 1000, duration_ms=60_000)
    job = allocate(cpu=8000, duration_ms=DAY * 1000)
    (found,) = causes(held(nodes(2), now, later, job, job))
    assert (found.cause, found.nodes) == ("reserved", ["n0"])


@pytest.mark.slow
def test_rejections_are_demand_until_capacity_is_added():
    log = held(nodes(1), allocate(cpu=8000), until=1)
    for hour in range(76):
        log.at(hour * HOUR + 60, *[allocate(cpu=4000)] * 5)
    (cpu,) = outlook(log, "cpu").kinds
    assert (cpu.shortages, set(cpu.history)) == (["cpu capacity"], {12})
    assert 0 < cpu.exhausted_ms <= EPOCH_MS + log.now * 1000
    log.at(log.now, node("more", cpu=8000))
    assert not outlook(log, "cpu").kinds[0].exhausted_ms


def test_a_rejected_model_is_short_on_a_node_that_mixes_models():
    job = allocate(gpu=1000, duration_ms=DAY * 500, **A100)
    log = held([node("mixed", ("A100", "T4"))], job, job)
    assert outlook(log, "gpu").kinds[0].shortages == ["A100 gpu capacity"]
    log.at(13 * HOUR)
    assert not outlook(log, "gpu").kinds[0].shortages


@pytest.mark.parametrize("amount", [600, 1000])
def test_gpus_are_short_while_only_scraps_of_each_are_free(amount):
    running = allocate(gpu=600, count=3), allocate(gpu=600, duration_ms=DAY * 500)
    log = held([node("g", ("T4",) * 4)], *running, allocate(gpu=amount))
    assert outlook(log, "gpu").kinds[0].shortages == ["gpu capacity"]
    log.at(13 * HOUR)
    assert not outlook(log, "gpu").kinds[0].shortages


@pytest.mark.parametrize(("count", "increase", "spare"), [(10, 32, 2), (5, 8, 0)])
def test_a_raised_limit_fits_the_nodes_that_stay(count, increase, spare):
    log = held([*nodes(count), quota("a", cpu=32_000)], allocate(cpu=4000, count=30, **WAITS))
    assert (causes(log)[0].increase, len(removals(log))) == (increase, spare)


@pytest.mark.slow
def test_a_burst_beyond_the_reviews_keeps_exact_totals_and_its_largest_request():
    log = held([*nodes(1), quota("a", cpu=8000)], allocate(cpu=8000), until=1)
    for size in range(1, 81):
        log.at(1, allocate(cpu=size * 100), allocate("b", cpu=size, **WAITS))
    log.at(101)
    found = {
        each.cause: (each.wait_seconds, each.rejections, each.increase) for each in causes(log)
    }
    assert found == {"resource": (8000, 0, 8), "quota": (0, 80, 8)}


def test_a_cordoned_node_is_no_capacity_until_it_returns():
    fleet = [node(name, memory=64 * GB) for name in "ab"]
    jobs = allocate(memory=64 * GB), allocate(memory=32 * GB, **WAITS)
    log = held(fleet, Cordon("b"), *jobs, until=4 * DAY)
    (memory,) = outlook(log, "memory").kinds
    assert (memory.capacity, memory.history[-1]) == (64, 96)
    assert memory.shortages == ["memory out of service"]
    assert causes(log)[0].suggestion == "return b to service"
    log.at(4 * DAY, Uncordon("b"))
    assert not outlook(log, "memory").kinds[0].exhausted_ms
    assert causes(log)[0].suggestion.startswith("none")


@pytest.fixture(scope="module")
def a100_shortage():
    fleet = [
        node("fast", ("A100",) * 2, cpu=8000, **in_pool("train")),
        node("slow", ("T4",) * 8, **in_pool("infer")),
    ]
    jobs = allocate(gpu=2000, cpu=8000, **A100), allocate("b", gpu=2000, **A100, **WAITS)
    log = held(fleet, *jobs, until=4 * DAY - 60)
    log.at(4 * DAY, *[allocate(cpu=1000)] * 5)
    return log


def test_a_gpu_model_is_short_beside_idle_gpus_of_another(a100_shortage):
    response = outlook(a100_shortage, "gpu")
    assert response.kinds[0].shortages == ["A100 gpu capacity"]
    parts = [
        (each.pool, each.gpu_model, each.capacity, each.history[-1:], bool(each.exhausted_ms))
        for each in response.pools
    ]
    assert parts == [("infer", "T4", 8, [], False), ("train", "A100", 2, [4], True)]
    assert removals(a100_shortage) == ["slow"]


def test_a_pool_selects_its_own_advice(a100_shortage):
    log, train, infer = a100_shortage, View(pool="train"), View(pool="infer")
    assert (len(causes(log, view=train)), causes(log, view=infer)) == (2, [])
    assert (removals(log, view=train), removals(log, view=infer)) == ([], ["slow"])
    assert (costs(log, view=infer).total, costs(log, view=infer).idle) == (0, 8 * 2 * 96)
    gpus = [outlook(log, "gpu", view=view).kinds[0] for view in (train, infer)]
    assert [(each.capacity, len(each.shortages)) for each in gpus] == [(2, 1), (8, 0)]


def test_a_replay_adds_the_blocked_model_and_compares_only_its_requests(a100_shortage, run):
    (found,) = (each for each in causes(a100_shortage, 3 * DAY) if each.kind == "gpu")
    assert found.suggestion == "add 1 node like fast (2 A100 GPUs) to pool train"
    effect = run(replay_relief(a100_shortage, found, EPOCH_MS + 3 * DAY * 1000))
    assert effect.before.p90_wait > 3 * DAY
    assert (effect.before.rejected, effect.after.p90_wait) == (0, 0)


def test_a_tenant_sees_its_own_shortage_and_no_node(a100_shortage):
    tenant = {"view": View(has_fleet=False), "scope": Scope(("b",))}
    (found,) = causes(a100_shortage, **tenant)
    assert (found.suggestion, found.like_node) == ("add 2 A100 GPUs", "")
    response = outlook(a100_shortage, "", **tenant)
    assert [each.shortages for each in response.kinds] == [["A100 gpu capacity"]]
    assert not response.pools
    assert not outlook(a100_shortage, "", **tenant | {"scope": Scope(("c",))}).kinds


@pytest.mark.parametrize(
    ("cause", "limit"),
    [
        ("quota", lambda amount: quota("q", cpu=amount)),
        ("agent_limit", lambda amount: quota_with("q", agent_limits=(("cpu", amount),))),
    ],
)
def test_each_interval_of_a_wait_goes_to_the_cause_at_that_time(cause, limit, run):
    jobs = allocate("q", cpu=4000), allocate(cpu=4000), allocate("q", cpu=4000, **WAITS)
    log = held([*nodes(1), limit(4000)], *jobs, until=601)
    (both,) = causes(log)
    assert both.suggestion == (
        "raise the limit by 4 cores and, as the fleet was short too, add 1 node like n0 (8 cores)"
    )
    assert run(replay_relief(log, both, 1)).after.p90_wait == 0
    restart(log)
    log.at(601, limit(100_000))
    log.at(601 + 5 * HOUR)
    assert [(each.cause, each.wait_seconds) for each in causes(log)] == [
        ("resource", 5 * HOUR),
        (cause, 600),
    ]
    assert [each.cause for each in causes(log, 4 * HOUR)] == ["resource"]


def test_a_wait_for_quota_is_a_shortage_of_the_quota_only():
    log = held([*nodes(1), quota("a", cpu=4000)], allocate(cpu=4000, count=5, **WAITS))
    (fleet,) = outlook(log, "cpu").kinds
    assert (fleet.shortages, fleet.history[-1]) == ([], 4)
    (own,) = outlook(log, "cpu", {"cpu": 4000}, view=View("a", has_fleet=False)).kinds
    assert own.shortages == ["cpu limit of quota a"]


@pytest.mark.parametrize(
    ("job", "suggestion"),
    [
        ({"gpu": 8000}, "add 1 node like g0 (8 H100 GPUs)"),
        ({"gpu": 8000, "count": 2, "gang": True}, "add 2 nodes like g0 (16 H100 GPUs)"),
        (
            {"gpu": 8000, "count": 5, "gang": True},
            "correct the gangs, or add nodes until 5 members fit (8 GPUs each)",
        ),
        (
            {"db_connections": 30_000},
            "add 30 connections to db, if it can serve that much",
        ),
        ({"gpu": 16_000}, "correct the requests, or add a node that matches them (16 GPUs)"),
        (
            {"cpu": 8000, **for_pool("cloud")},
            "raise the maximum size of pool cloud by 1 node (8 cores)",
        ),
        (
            {"gpu": 8000, "constraints": (Constraint("node_id", IN, ("g0",)),)},
            "let the requests use other nodes than those that they name",
        ),
    ],
)
def test_the_advice_fits_one_large_rejection_among_small_grants(job, suggestion):
    fleet = [
        SetPool("cloud", capacity=(("cpu", 8000),), max_nodes=1),
        *nodes(1, **in_pool("cloud")),
        *(node(f"g{number}", ("H100",) * 8) for number in range(2)),
        provider("db", db_connections=40_000),
    ]
    load = allocate(gpu=7000, db_connections=10_000, count=2), allocate(cpu=10, count=100)
    assert [each.suggestion for each in causes(held(fleet, *load, allocate(**job)))] == [suggestion]


def test_rollups_without_peaks_stay_readable_and_give_no_advice():
    jobs = allocate(cpu=8000), allocate(cpu=8000, **WAITS)
    log = held([*nodes(1), node("idle", ("T4",))], *jobs, until=4 * DAY)
    restart(log, as_released=True)
    (found,) = causes(log)
    assert (found.wait_seconds, found.increase) == (4 * DAY - 1, 0)
    adopt_inventory(log.fold, list(inventory_events(log.state)))
    log.at(5 * DAY)
    (found,), (cpu,) = causes(log), outlook(log, "cpu").kinds
    assert (found.wait_seconds, found.like_node) == (5 * DAY - 1, "n0")
    assert (cpu.shortages, len(cpu.history)) == (["cpu capacity"], 120)
    assert removals(log) == []
    assert "no peaks" in costs(log).warnings[0]
    log.at(12 * DAY)
    assert removals(log, since=5 * DAY) == ["idle"]


def test_a_deleted_quota_passes_its_backfill_trait_to_its_parent():
    log = RecordedLog(node("n", cpu=1000))
    for name in ("first", "second"):
        log.at(1, quota(name))
        log.at(1, *[allocate(agent=name, cpu=1000, duration_ms=1000, **WAITS)] * 3)
    log.at(HOUR, DeleteQuota("first"))
    log.at(DAY + 1)
    traits = log.fold.capacity.traits.since(0)
    paths = {path for path, trait in traits if trait == BACKFILLED}
    assert paths == {("root",), ("root", "second")}


def test_peaks_of_a_removed_pool_expire_with_the_daily_totals():
    log = RecordedLog(node("n", cpu=1000, **in_pool("old")), limits=Limits(days=3))
    log.at(1, allocate(cpu=1000, duration_ms=1000, **for_pool("old")))
    log.at(HOUR, RemoveNode("n"))
    capacity = log.fold.capacity
    log.at(2 * DAY)
    assert capacity.sizes.since(0)
    log.at(5 * DAY)
    assert capacity.sizes.since(0) == {}
    assert capacity.demand.since(0) == {}


def test_an_unused_node_is_listed_with_the_reason_to_keep_it():
    fleet = [node("busy", cpu=64_000), node("idle", cpu=96_000), quota("a", cpu=4000)]
    log = held(fleet, allocate(cpu=4000), until=9 * DAY)
    assert [(each.node_id, each.kept_because) for each in costs(log).unused_nodes] == [("idle", "")]
    log.at(9 * DAY, allocate(cpu=1000))
    (unused,) = costs(log).unused_nodes
    assert unused.amount == 96 * 24 * 9
    assert "rejected" in unused.kept_because


def test_idle_cost_is_split_by_pool():
    pool = SetPool("vault", dedicated_to=("a",))
    log = held([*nodes(1), quota("a"), pool, node("v", cpu=16_000, **in_pool("vault"))])
    found = [(each.pool, each.amount, each.dedicated_to) for each in costs(log).idle_pools]
    assert found == [("vault", 32, ["a"]), ("", 16, [])]


@pytest.mark.parametrize(("limit", "also"), [(8000, 4), (10_000, 2), (12_000, 0)])
def test_advice_raises_every_limit_that_binds(limit, also):
    quotas = [quota("team", cpu=limit), quota("a", "team", cpu=8000)]
    log = held([*nodes(4), *quotas], allocate(cpu=8000), allocate(cpu=4000, **WAITS))
    (found,) = causes(log)
    assert ("quota team" in found.suggestion) == bool(also)
    assert found.suggestion.endswith(f"by {also or 4} cores")
    log.at(log.now, quota("team", cpu=limit + also * 1000), quota("a", "team", cpu=12_000))
    assert log.state.live_count() == 2


def test_the_forecast_has_a_shortage_that_a_quota_hides():
    log = held([*nodes(1), quota("a", cpu=8000)], allocate(cpu=8000), allocate(cpu=2000, **WAITS))
    assert outlook(log, "cpu").kinds[0].shortages == [
        "cpu capacity, besides the cpu limit of quota a"
    ]


@pytest.mark.parametrize("waits", [WAITS, {}], ids=["waits", "rejected"])
@pytest.mark.parametrize(
    ("limit", "used", "increase"), [(7, 4, 1), (3, 0, 1), (7, 6, 3), (4, 4, 4)]
)
@pytest.mark.parametrize("rule", ["quota", "agent_limit"])
def test_the_room_under_a_limit_counts(rule, limit, used, increase, waits):
    per_agent = quota_with("q", agent_limits=(("cpu", limit * 1000),))
    setup = [*nodes(4), quota("q", cpu=limit * 1000) if rule == "quota" else per_agent]
    holders = [allocate("q", cpu=used * 1000)] if used else []
    (found,) = causes(held(setup, *holders, allocate("q", cpu=4000, **waits)))
    assert (found.cause, found.increase) == (rule, increase)


def test_a_brief_peak_leaves_no_more_room_than_it_did():
    jobs = allocate("q", cpu=6000, duration_ms=35_000), allocate("q", cpu=4000)
    assert causes(held([*nodes(4), quota("q", cpu=7000)], *jobs))[0].increase == 3


def test_a_backlog_gets_more_than_its_first_request_lacks():
    jobs = allocate("q", cpu=4000), allocate("q", cpu=4000, count=5, **WAITS)
    assert causes(held([*nodes(4), quota("q", cpu=7000)], *jobs))[0].increase == 4


def test_a_node_in_service_is_the_template():
    jobs = allocate(cpu=8000, count=3), allocate(cpu=4000)
    log = held([node("old", cpu=16_000), node("new", cpu=8000)], *jobs, until=HOUR)
    log.at(HOUR + 1, Cordon("old"))
    assert causes(log)[0].suggestion == "add 1 node like new (8 cores)"


@pytest.mark.parametrize(
    ("cpu", "suggestion"),
    [(2000, "raise the maximum size of pool cloud by 1 node (2 cores)"), (4000, "add 4 cores")],
)
def test_an_elastic_pool_grows_by_its_present_template(cpu, suggestion):
    before = SetPool("cloud", capacity=(("cpu", 4000),), max_nodes=1)
    after = SetPool("cloud", capacity=(("cpu", 2000),), max_nodes=1, version=ANY_VERSION)
    fleet = [before, node("n", cpu=4000, **in_pool("cloud")), after]
    assert causes(held(fleet, allocate(cpu=4000), allocate(cpu=cpu)))[0].suggestion == suggestion
