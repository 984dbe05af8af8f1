"""A remedy, applied with real commands, admits the request that it is shown for."""

from collections import Counter
from dataclasses import replace

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Origin
from raftalloc.core.model.events import Granted
from raftalloc.core.model.scheduling.placement_spec import GangRole, PlacementSpec
from raftalloc.server.convert.explain import for_pending, for_request
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, Harness
from tests.core.support.remedies import EAST, IN_EAST, VariedCluster, follow_remedies
from tests.marks import campaign


def queue(harness, agent="a", **settings):
    return harness.submit(allocate(agent, wait_ms=DAY, **settings)).subject


def remedy(harness, request_id):
    return [each.message for each in for_pending(harness.state, request_id, 0).changes]


def overtakers(harness, request_id):
    changes = for_pending(harness.state, request_id, 0).changes
    return [
        each for change in changes if change.what == "OVERTAKING" for each in change.request_ids
    ]


@pytest.mark.parametrize("size", [{"memory": 4096}, {"cpu": 2000, "memory": 1}])
def test_omitting_the_changes_keeps_the_causes(size):
    harness = Harness(node("n", cpu=2000, memory=4096), allocate(cpu=1000, memory=4096))
    _, request_id = (queue(harness, **size) for _ in range(2))
    full = for_pending(harness.state, request_id, 0)
    assert full.changes
    assert full.sets
    full.ClearField("changes")
    assert for_pending(harness.state, request_id, 0, without_changes=True) == full
    assert for_pending(harness.state, request_id, 0, without_overtakers=True).sets == full.sets


def test_remedy_names_the_requests_ahead_and_behind():
    harness = Harness(node("n", memory=4096), allocate(memory=4096))
    first, second, third = (queue(harness, memory=4096) for _ in range(3))
    release = "release 4 GB of memory on n"
    assert remedy(harness, first) == [
        release,
        "2 requests behind it may need the same nodes, providers or quota (ID 3, 4)",
    ]
    assert remedy(harness, second) == [
        release,
        "1 request ahead of it could take the resources first (ID 2)",
        "1 request behind it may need the same nodes, providers or quota (ID 4)",
    ]
    assert (
        remedy(harness, third)[1]
        == "2 requests ahead of it could take the resources first (ID 2, 3)"
    )


def test_requests_for_other_nodes_kinds_and_quotas_are_no_rivals():
    harness = Harness(node("east", cpu=1000, attributes=IN_EAST), allocate(cpu=1000))
    harness.submit(node("west", cpu=2000, memory=1024, disk=9000), quota("q", disk=1024))
    harness.submit(allocate(cpu=2000, memory=1024), allocate("q", disk=1024))
    queue(harness, cpu=1000, constraints=EAST)
    queue(harness, memory=1024)
    assert remedy(harness, queue(harness, cpu=2000)) == ["release 2 cores on west"]
    assert remedy(harness, queue(harness, "q", disk=1024)) == ["raise the quota q by 1 GB of disk"]


def test_request_that_lacks_only_a_provider_has_no_rival_for_nodes():
    harness = Harness(node("n", ("T4",), cpu=8000), provider("p", db_connections=2000))
    harness.submit(allocate(cpu=1000, db_connections=2000), allocate(cpu=4000, gpu=1000))
    queue(harness, cpu=8000)
    queue(harness, cpu=2000, gpu=1000)
    request = allocate(db_connections=1000)
    changes = for_request(harness.state, request, Origin().principal, 0).changes
    assert [each.message for each in changes] == ["release 1 connection on p"]
    own = queue(harness, cpu=1000, db_connections=1000)
    assert remedy(harness, own) == ["release 1 connection on p"]
    harness.release(1)
    assert own not in harness.state.queue.requests


def test_request_that_lacks_only_its_quota_has_no_rival_for_nodes():
    harness = Harness(node("n", cpu=8000), quota("q", cpu=1000))
    harness.submit(allocate("q", cpu=1000), allocate(cpu=4000))
    queue(harness, cpu=8000)
    own = queue(harness, "q", cpu=1000)
    assert remedy(harness, own) == ["raise the quota q by 1 core"]
    harness.submit(quota("q", cpu=2000))
    assert own not in harness.state.queue.requests


def test_request_that_waits_for_its_quota_brings_no_rival_for_nodes_back():
    harness = Harness(node("n", cpu=8000), provider("p", db_connections=2000), quota("q", cpu=1000))
    harness.submit(allocate(cpu=1000, db_connections=2000), allocate(cpu=4000))
    harness.submit(allocate("q", cpu=1000))
    queue(harness, cpu=8000)
    queue(harness, "q", cpu=1000)
    own = queue(harness, cpu=1000, db_connections=1000)
    assert remedy(harness, own) == ["release 1 connection on p"]


@pytest.mark.parametrize(
    "rival",
    [
        pytest.param({"cpu": 6000}, id="quota that the release frees"),
        pytest.param({"cpu": 3000, "count": 2, "gang": True}, id="gang"),
    ],
)
def test_request_that_the_release_would_start_is_a_rival_for_the_node(rival):
    harness = Harness(node("n", cpu=8000), provider("p", db_connections=2000), quota("q", cpu=6000))
    harness.submit(allocate("q", cpu=2000, db_connections=2000))
    rival_id = queue(harness, "q", **rival)
    own = queue(harness, "other", cpu=4000, db_connections=1000)
    assert remedy(harness, own)[-1].endswith(f"(ID {rival_id})")


@pytest.mark.parametrize(
    ("held", "rival"),
    [
        pytest.param({"api_quota": 1000}, {"api_quota": 1000}, id="another provider"),
        pytest.param({}, {}, id="number of allocations"),
    ],
)
@pytest.mark.parametrize(("cores", "is_rival"), [(8000, True), (9000, False)])
def test_request_that_the_release_starts_on_an_idle_node_is_a_rival(held, rival, cores, is_rival):
    harness = Harness(node("n", cpu=9000), allocate(cpu=1000), provider("l", api_quota=1000))
    harness.submit(
        provider("p", db_connections=1000), quota_with("q", allocations_max=1 + len(held))
    )
    holder = harness.submit(allocate("q", db_connections=1000, **held)).subject
    rival_id = queue(harness, "q", cpu=cores, **rival)
    own = queue(harness, "other", cpu=4000, db_connections=1000)
    assert remedy(harness, own)[-1].endswith(f"(ID {rival_id})") == is_rival
    harness.release(holder)
    assert (own in harness.state.queue.requests) == is_rival


def test_waiting_migration_that_would_fill_the_freed_node_is_a_rival():
    harness = Harness(node("old", cpu=8000), allocate(cpu=8000, priority=commands.HIGH))
    harness.submit(node("n", cpu=8000), provider("p", db_connections=1000))
    harness.submit(allocate(cpu=4000, db_connections=1000))
    harness.submit(commands.Drain("old", harness.state.now_ms + HOUR, moves=True))
    assert remedy(harness, queue(harness, cpu=1000, db_connections=1000)) == [
        "release 1 connection on p",
        "waiting migrations and reservations are ahead of it (1)",
    ]


def test_waiting_migration_is_a_rival_only_for_what_it_needs():
    harness = Harness(node("old", cpu=8000), allocate(cpu=8000, priority=commands.HIGH))
    harness.submit(node("n", cpu=4000), provider("p", db_connections=1000))
    harness.submit(allocate(db_connections=1000), allocate(cpu=2000))
    harness.submit(commands.Drain("old", harness.state.now_ms + HOUR, moves=True))
    own = queue(harness, cpu=1000, db_connections=1000)
    assert remedy(harness, own) == ["release 1 connection on p"]
    assert (
        remedy(harness, queue(harness, cpu=4000))[-1]
        == "waiting migrations and reservations are ahead of it (1)"
    )


def test_smaller_request_may_overtake_between_two_releases():
    harness = Harness(node("n", cpu=4000), allocate(cpu=2000, count=2))
    large, small = queue(harness, cpu=4000), queue(harness, cpu=2000)
    assert overtakers(harness, large) == [small]


@pytest.mark.parametrize("kind", ["db_connections", "cpu"])
@pytest.mark.parametrize("held", [(9, 5), (14,)])
def test_larger_team_may_overtake_if_a_release_makes_it_smaller(kind, held):
    harness = Harness(node("n", cpu=20, memory=99), provider("p", db_connections=20))
    harness.submit(*(allocate("etl", **{kind: each}) for each in held))
    harness.submit(allocate("audit", **{kind: 6}))
    rival = queue(harness, "etl", **{kind: 2})
    own = queue(harness, "audit", memory=1, **{kind: 2})
    assert overtakers(harness, own) == [rival]
    harness.release(1)
    assert harness.events(Granted)[-2].agent_type == "etl"


def test_larger_team_may_overtake_if_a_release_changes_the_ranking_resource():
    harness = Harness(node("n", cpu=20), provider("p", db_connections=20))
    harness.submit(allocate("etl", db_connections=7, count=2))
    harness.submit(allocate("audit", db_connections=6, cpu=19))
    rival, own = (queue(harness, team, db_connections=2, cpu=1) for team in ("etl", "audit"))
    assert overtakers(harness, own) == [rival]
    harness.release(1)
    assert own in harness.state.queue.requests


def test_larger_team_may_overtake_if_a_raised_quota_leaves_gpus_as_scarce():
    harness = Harness(node("n", ("T4",) * 2, cpu=99_000), quota("team", cpu=6000))
    harness.submit(quota("etl", "team"), quota("audit", "team"))
    harness.submit(allocate("etl", cpu=4000), allocate("audit", cpu=1000, gpu=1000))
    rival, own = (queue(harness, team, cpu=4000, gpu=1000) for team in ("etl", "audit"))
    assert overtakers(harness, own) == [rival]
    harness.submit(quota("team", cpu=9000))
    assert harness.events(Granted)[-1].agent_type == "etl"


def test_remedy_makes_room_for_a_whole_gang():
    harness = Harness(*(node(name, cpu=4000) for name in "xyz"), allocate(cpu=3000, count=3))
    gang = queue(harness, cpu=4000, count=2, gang=True)
    assert remedy(harness, gang) == ["release 3 cores on x", "release 3 cores on y"]


def test_every_kind_that_the_usable_nodes_lack_is_a_blocker():
    size = {"cpu": 1000, "gpu": 1000, "constraints": EAST}
    harness = Harness(node("east", ("T4",), cpu=1000, attributes=IN_EAST), allocate(**size))
    harness.submit(node("west", ("T4",), cpu=1000))
    found = for_pending(harness.state, queue(harness, **size), 0)
    assert [each.kind for each in found.blockers if each.code == "NO_CAPACITY"] == ["cpu", "gpu"]


def test_kinds_that_are_free_on_different_nodes_are_named_with_their_units():
    harness = Harness(node("cores", cpu=2000, memory=1024), node("ram", cpu=1000, memory=4096))
    harness.submit(node("both", cpu=2000, memory=4096), allocate(cpu=2000, memory=4096))
    found = for_pending(harness.state, queue(harness, cpu=2000, memory=4096), 0)
    assert [each.message for each in found.blockers] == [
        "2 cores requested, which some nodes lack; the most free on one node is 2",
        "4 GB of memory requested, which some nodes lack; the most free on one node is 4",
    ]


def test_busy_gpu_is_one_blocker_beside_a_node_that_another_filter_excludes():
    harness = Harness(node("east", ("T4",), attributes=IN_EAST), allocate(gpu=1000))
    harness.submit(node("west", cpu=1000))
    found = for_pending(harness.state, queue(harness, gpu=1000, constraints=EAST), 0)
    assert [each.code for each in found.blockers if each.kind == "gpu"] == ["NO_CAPACITY"]


def test_unknown_kind_of_a_role_is_a_blocker_beside_a_gpu_size():
    harness = Harness(node("n", ("T4",), cpu=1000, attributes=(("gpu.memory_gb", "16"),)))
    terms = PlacementSpec(gpu_memory_mib=1024, roles=(GangRole(1, (("slot", 2000),)),))
    gang = allocate(gpu=1000, count=2, gang=True, terms=terms)
    found = for_request(harness.state, gang, Origin().principal, 0)
    assert ("UNKNOWN_KIND", "slot") in [(each.code, each.kind) for each in found.blockers]


@pytest.mark.parametrize("has_card", [True, False])
def test_draw_of_gpu_memory_needs_a_card_on_the_reserved_node(has_card):
    sized = (("gpu.memory_gb", "16"),)
    harness = Harness(node("reserved", ("T4",) * has_card, cpu=2000, attributes=sized))
    harness.submit(reserve(cpu=2000, start_ms=0, duration_ms=HOUR))
    harness.submit(node("other", ("A",), cpu=1000, attributes=(("gpu.memory_gb", "40"),)))
    request = allocate(cpu=2000, gpu=1000, terms=PlacementSpec(gpu_memory_mib=8192))
    changes = for_request(harness.state, request, Origin().principal, 0).changes
    assert ("DRAW" in [each.what for each in changes]) == has_card
    assert (harness.submit(replace(request, reservation_id=1)).rejection is None) == has_card


@pytest.mark.parametrize("roles", [(), (GangRole(1, (("cpu", 500),)),)])
def test_no_draw_is_advised_for_a_request_that_cannot_name_a_reservation(roles):
    harness = Harness(node("n", cpu=2000), reserve(cpu=2000, start_ms=0, duration_ms=HOUR))
    gang = allocate(cpu=1000, count=2, gang=True, terms=PlacementSpec(roles=roles))
    changes = for_request(harness.state, gang, Origin().principal, 0).changes
    assert ("DRAW" in [each.what for each in changes]) == (not roles)


SEEDS_BY_SIDE_EFFECT = {
    "hold_awaiting_a_provider": 58,
    "new_plan": 158,
    "freed_plan": 174,
    "uncontested_kind": 283,
    "freed_capacity": 803,
    "shifted_plans": 878,
    "freed_before_a_draw": 1263,
    "uncontested_in_own_group": 1392,
    "shorter_backfill": 1726,
    "own_team_starts_first": 700067,
    "successor_planned_before_a_draw": 800051,
    "gang_planned_before_a_draw": 900285,
    "rival_starts_while_others_are_cancelled": 900249,
    "release_reranks_a_rival": 900473,
    "raised_quota_reranks_the_request": 1000372,
    "raised_quota_reorders_one_team": 1000562,
    "other_dominant_kind_in_a_group": 1000511,
    "plan_that_only_another_lane_would_move": 2001370,
    "hold_that_another_lane_would_prevent": 2001428,
    "hold_awaiting_a_lower_priority": 3000055,
    "plan_after_the_request_moves": 3000162,
    "quota_taken_on_another_node": 3001775,
    "own_plan_before_resubmitting": 4001346,
    "plan_of_another_kind_before_a_reservation": 4001956,
    "holder_of_a_provider_frees_a_node": 1170,
    "freed_node_moves_a_plan": 1963,
}


@pytest.mark.parametrize("seed", SEEDS_BY_SIDE_EFFECT.values(), ids=SEEDS_BY_SIDE_EFFECT)
def test_remedy_allows_for_its_own_side_effects(seed):
    for request_id, changes, is_admitted in follow_remedies(seed):
        assert is_admitted or not changes, request_id


def test_remedy_allows_for_a_kind_that_a_later_rival_leaves_uncontested():
    assert all(is_admitted for _, _, is_admitted in follow_remedies(230, VariedCluster))


@pytest.mark.slow
def test_every_remedy_admits_its_request():
    seen, blocked = Counter(), 0
    for seed in range(campaign(short=40, long=2000)):
        for request_id, changes, is_admitted in follow_remedies(seed):
            assert is_admitted or not changes, (
                seed,
                request_id,
                [each.message for each in changes],
            )
            seen.update({each.what for each in changes} or {"nothing"})
            blocked += 1
    assert seen.keys() >= {"FREE", "READY", "ADD", "RAISE_QUOTA", "FEWER", "AHEAD", "OVERTAKING"}
    assert seen["nothing"] < 0.02 * blocked


@pytest.mark.slow
def test_every_remedy_for_a_confined_request_admits_it_a_minute_later():
    seen = Counter()
    for seed in range(campaign(short=30, long=1000)):
        for request_id, changes, is_admitted in follow_remedies(seed, VariedCluster):
            assert is_admitted or not changes, (seed, request_id, changes)
            seen.update(each.what for each in changes)
    assert seen.keys() >= {"FREE", "ADD", "RAISE_QUOTA", "FEWER", "SHORTER"}
