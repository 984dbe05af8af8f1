"""A limit on `kind.*` caps the sum of a kind and its subtypes."""

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.fastpath import sum_guard
from raftalloc.core.model.commands import (
    HIGH,
    LOW,
    LOWER_PRIORITY,
    NO_PREEMPTION,
    CommandEnvelope,
    Origin,
    RemoveNode,
    Resize,
    SetQueue,
    SwitchRules,
)
from raftalloc.core.model.events import Ended, Granted, ReservationMade
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.rejections import QUOTA_EXCEEDED
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.server.convert import explain
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tools.support.choices import SeededRandom
from tools.support.released_rules import required_rules


def disks(**amounts):
    return {f"disk.{name}": amount for name, amount in amounts.items()}


NODE = node("n", disk=1000, **disks(hdd=1000, ssd=1000))
LIMIT = quota("a", **{"disk.*": 10})
AGENT_LIMIT = quota_with("a", agent_limits=(("disk.*", 10),))


@pytest.mark.parametrize("limit", [LIMIT, AGENT_LIMIT])
@pytest.mark.parametrize(
    "command",
    [
        allocate("a", disk=5),
        allocate("a", **disks(hdd=2, ssd=3)),
        allocate("a", **disks(new=5)),
        allocate("a", count=5, gang=True, **disks(ssd=1)),
        reserve("a", start_ms=HOUR, duration_ms=HOUR, **disks(ssd=5)),
        Resize(1, 1, "a", (("disk.hdd", 6), ("disk.ssd", 5))),
    ],
)
def test_limit_covers_earlier_work_and_later_subtypes(limit, command):
    harness = Harness(NODE, allocate("a", **disks(hdd=6)), limit, node("m", **disks(new=9)))
    assert code_of(harness.submit(command)) == QUOTA_EXCEEDED
    assert harness.submit(allocate("a", **disks(new=4))).status == GRANTED


def test_resize_at_the_limit_can_exchange_subtypes():
    harness = Harness(NODE, LIMIT, allocate("a", **disks(hdd=10)))
    assert harness.submit(Resize(1, 1, "a", (("disk.ssd", 10),))).rejection is None


def test_draw_counts_only_its_unreserved_subtypes_again():
    harness = Harness(NODE, LIMIT, reserve("a", start_ms=0, duration_ms=HOUR, **disks(hdd=6)))
    assert (
        code_of(harness.submit(allocate("a", reservation_id=1, **disks(hdd=1, ssd=5))))
        == QUOTA_EXCEEDED
    )
    assert harness.submit(allocate("a", reservation_id=1, **disks(hdd=6, ssd=4))).status == GRANTED


def test_burst_raises_the_sum():
    harness = Harness(NODE, quota_with("a", burst=1500, burst_ms=HOUR), LIMIT)
    assert harness.submit(allocate("a", priority=HIGH, **disks(hdd=10, ssd=5))).status == GRANTED
    assert code_of(harness.submit(allocate("a", priority=HIGH, disk=1))) == QUOTA_EXCEEDED


def test_plain_limit_covers_no_subtype_under_rules_11():
    harness = Harness(NODE, LIMIT, quota("b", disk=1), rules=11)
    assert harness.submit(allocate("b", **disks(hdd=99))).status == GRANTED


def test_kubernetes_kinds_are_in_no_sum():
    own = {"cpu.pods": 1, "cpu.rdma_hca": 1, "cpu.example_com_fpga": 1, "memory.hugepages-2mi": 1}
    harness = Harness(
        node("n", **own, **{"cpu.x86_64": 1}), quota("a", **{"cpu.*": 0, "memory.*": 0})
    )
    assert harness.submit(allocate("a", **own)).status == GRANTED
    assert code_of(harness.submit(allocate("a", **{"cpu.x86_64": 1}))) == QUOTA_EXCEEDED


EPYC = {"cpu.amd_epyc_9654": 60}
FPGA = {"cpu.example_com_fpga": 2}
FOUR_CORES = quota("a", **{"cpu.*": 4})


@pytest.mark.parametrize("kind", [*EPYC, "cpu.x86_64_v3", "cpu.rdma_hca", "memory.hugepages-2mi"])
@pytest.mark.parametrize("per_agent", [False, True])
def test_sum_covers_any_subtype_of_an_ordinary_node(kind, per_agent):
    limits = {"cpu.*": 4, "memory.*": 4}
    limit = quota_with("a", agent_limits=vector(limits)) if per_agent else quota("a", **limits)
    harness = Harness(node("k8s", **{"cpu.pods": 9}, **FPGA), node("n", **{kind: 64}), limit)
    assert code_of(harness.submit(allocate("a", **{kind: 60}))) == QUOTA_EXCEEDED


def test_raising_the_rules_counts_running_work_but_no_kubernetes_kind():
    nodes = node("k8s", **{"cpu.pods": 9}, **FPGA), node("n", **EPYC)
    harness = Harness(*nodes, FOUR_CORES, allocate("a", **FPGA), rules=8)
    assert harness.submit(allocate("a", **EPYC)).status == GRANTED

    harness.submit(SwitchRules(9))
    state = harness.state
    assert state.quotas.used[state.quotas.row("a"), state.kinds.column("cpu.*")] == 60


def test_kind_leaves_the_sum_when_a_kubernetes_node_offers_it():
    harness = Harness(node("n", **FPGA), quota("a", **{"cpu.*": 2}), allocate("a", **FPGA))
    request = harness.submit(allocate("a", wait_ms=60_000, **FPGA)).subject

    harness.submit(node("k8s", **{"cpu.pods": 9}, **FPGA))
    assert harness.live_grants()[-1].request_id == request


def test_kubernetes_kind_stays_outside_the_sum_while_its_nodes_are_gone():
    harness = Harness(node("k8s", **{"cpu.pods": 9}, **FPGA), FOUR_CORES, RemoveNode("k8s"))
    assert decode_state(encode_state(harness.state)).kinds.sum_name(*FPGA) == ""


@pytest.mark.parametrize("limit", [LIMIT, AGENT_LIMIT])
def test_limit_needs_rules_8(limit):
    assert required_rules(limit) == 8


@pytest.mark.parametrize("limit", [LIMIT, AGENT_LIMIT])
@pytest.mark.parametrize(("team", "grants", "is_fast"), [("a", 5, False), ("b", 20, True)])
def test_only_batches_under_the_limit_leave_the_fast_path(
    monkeypatch, limit, team, grants, is_fast
):
    recounts = []
    recount = sum_guard.recount
    monkeypatch.setattr(sum_guard, "recount", lambda state: recounts.append(recount(state)))
    harness = Harness(NODE, limit, quota_with("b", nominal=(("disk.hdd", 5),)))
    harness.submit(*[allocate(team, duration_ms=MINUTE, **disks(hdd=1, ssd=1))] * 20)
    harness.advance(HOUR)
    assert len(harness.events(Ended)) == grants
    assert bool(recounts) == is_fast


@pytest.mark.parametrize("amounts", [{"disk": 1}, disks(hdd=11), disks(tape=1)])
def test_rejection_lists_the_subtypes(amounts):
    harness = Harness(node("n", **disks(hdd=99, ssd=99)), LIMIT)
    envelope = CommandEnvelope(allocate("a", **amounts), Origin())
    rejection = add_rejection_details(harness.state, envelope, harness.submit(envelope).rejection)
    assert rejection.subtypes == ("disk.hdd", "disk.ssd")


def test_explanation_advises_raising_the_sum():
    harness = Harness(NODE, LIMIT, allocate("a", **disks(hdd=6)))
    response = explain.for_request(harness.state, allocate("a", **disks(ssd=7)), "local", 0)
    assert [(each.kind, each.amount) for each in response.changes] == [("disk.*", 3)]


def run_backlog(seed, limited, kinds):
    """Return the grants, ends and bookings of a random backlog under a limit."""
    rng = SeededRandom(seed)
    settings = SetQueue(preemption=rng.choice([NO_PREEMPTION, LOWER_PRIORITY]))
    harness = Harness(NODE, settings, quota("a", **{limited: 10}), replicas=None)
    for number in range(25):
        amount = rng.choice([1, 2, 3, 7])
        fields = {kinds[amount % len(kinds)]: amount, "priority": rng.choice([LOW, HIGH])}
        duration_ms = rng.choice([3, 10, 40]) * MINUTE
        if number % 8 == 3:
            harness.submit(
                reserve(
                    "a", start_ms=harness.now_ms + 15 * MINUTE, duration_ms=duration_ms, **fields
                )
            )
        else:
            harness.submit(
                allocate("a", duration_ms=duration_ms * (number % 3), wait_ms=DAY, **fields)
            )
        harness.advance(2 * MINUTE)
        if number % 2 and (live := harness.live_grants()):
            harness.release(live[0].allocation_id)
    changes = harness.timed_events(Granted | Ended)
    return [(at_ms, each.allocation_id) for at_ms, each in changes], harness.values(
        ReservationMade, "start_ms"
    )


@pytest.mark.parametrize("seed", range(4))
def test_sum_schedules_subtypes_as_a_plain_limit_schedules_one_kind(seed):
    assert run_backlog(seed, "disk.*", ["disk", "disk.hdd", "disk.ssd"]) == run_backlog(
        seed, "disk", ["disk"]
    )
