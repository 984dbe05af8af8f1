"""Preemption compared with Slurm, Kubernetes, Nomad and Kueue.

Slurm, doc/html/preempt.shtml, "Future Ideas": choose the fewest victims, which Slurm itself does not do.

Kubernetes, pickOneNodeForPreemption in pkg/scheduler/framework/preemption/preemption.go: each rule in order,
except PodDisruptionBudgets, which have no counterpart. Its sum of (priority + MaxInt32 + 1) is two rules here:
fewer victims, then lower priorities.

Nomad, scheduler/feasible/preemption.go, greedily adds the victim closest in size to the request. raftalloc
compares sets of victims and picks the same one in Nomad's example. If several would each suffice, it picks the
newest.

Nomad, nomad/blocked_evals.go: capacity freed while a request is being evaluated must not be missed.

kueue#14543: a victim evicts its preemptor, despite the proof sketch in keps/1714-fair-sharing. That cannot
happen here because victims have strictly lower priority.
"""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM, Constraint, SetQueue
from raftalloc.core.model.events import Ended, Granted, Preempting
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

IMMEDIATE_PREEMPTION = SetQueue(
    preemption=commands.LOWER_PRIORITY, grace_ms=0, min_run_ms=0, order=commands.PRIORITY
)


@pytest.fixture
def harness() -> Harness:
    harness = Harness(oracle=True)
    harness.submit_at(1000, IMMEDIATE_PREEMPTION)
    return harness


def on(name: str) -> tuple[Constraint, ...]:
    return (Constraint("name", commands.IN, (name,)),)


def nodes(harness: Harness, *names: str, cpu: int = 1000) -> None:
    for name in names:
        harness.submit_at(1000, node(name, cpu=cpu, attributes=(("name", name),)))


def test_slurm_preempts_only_the_youngest_job(harness):
    """Jobs 17, 18 and 19 each hold one of five nodes. A three-node job needs to preempt only 19."""
    nodes(harness, "n1", "n2", "n3", "n4", "n5")
    for at_ms, job in enumerate(("17", "18", "19"), 1001):
        harness.submit_at(at_ms, allocate(job, cpu=1000, constraints=on(f"n{int(job) - 16}")))
    harness.submit_at(
        2000, allocate("high", cpu=1000, count=3, gang=True, priority=HIGH, wait_ms=9000)
    )
    assert [e.agent_id for e in harness.last_events(Ended)] == ["19"]
    assert sorted(g.node_id for g in harness.last_events(Granted)) == ["n3", "n4", "n5"]


CASES = {
    # The (priority, cpu, grant time) of the allocations on n1 and n2. Each rule selects n2.
    "lowest highest priority": (((HIGH, 1000, 1),), ((MEDIUM, 500, 1), (MEDIUM, 500, 2))),
    "fewest": (((MEDIUM, 500, 1), (MEDIUM, 500, 2)), ((MEDIUM, 1000, 1),)),
    "lowest sum": (((HIGH, 500, 1), (MEDIUM, 500, 2)), ((HIGH, 500, 1), (LOW, 500, 2))),
    "latest start": (((HIGH, 500, 1), (LOW, 500, 5)), ((HIGH, 500, 3), (LOW, 500, 4))),
}


@pytest.mark.parametrize("rule", CASES)
def test_kubernetes_node_selection_rule(harness, rule):
    nodes(harness, "n1", "n2")
    held = [
        (*each, name) for name, some in zip(("n1", "n2"), CASES[rule], strict=True) for each in some
    ]
    for priority, cpu, at_ms, name in sorted(held, key=lambda each: each[2]):
        request = allocate("v", cpu=cpu, priority=priority, constraints=on(name))
        harness.submit_at(1000 + at_ms, request)
    harness.submit_at(2000, allocate("x", cpu=1000, priority=CRITICAL, wait_ms=9000))
    assert {e.node_id for e in harness.last_events(Preempting)} == {"n2"}
    assert [g.node_id for g in harness.last_events(Granted)] == ["n2"]


def test_kubernetes_tie_goes_to_the_first_node(harness):
    nodes(harness, "n1", "n2")
    harness.submit_at(1001, allocate("v", cpu=1000, count=2))
    harness.submit_at(2000, allocate("x", cpu=1000, priority=HIGH, wait_ms=9000))
    assert [e.node_id for e in harness.last_events(Preempting)] == ["n1"]


def test_kubernetes_spares_unneeded_victims(harness):
    """Spare as many lower-priority allocations as possible, highest priority first."""
    nodes(harness, "n1", cpu=4000)
    for priority in (LOW, MEDIUM, LOW, MEDIUM):
        harness.submit_at(1001, allocate("v", cpu=1000, priority=priority))
    harness.submit_at(2000, allocate("x", cpu=2000, priority=HIGH, wait_ms=9000))
    assert [e.allocation_id for e in harness.last_events(Preempting)] == [1, 3]


def test_nomad_example_selects_the_same_victim(harness):
    held = ((2048, 512, 4096), (1024, 400, 1024), (8192, 200, 1024), (2048, 500, 4096))
    cpu, memory, disk = map(sum, zip(*held, strict=True))
    harness.submit_at(1000, node("n1", cpu=cpu, memory=memory, disk=disk))
    for number, (cpu, memory, disk) in enumerate(held):
        harness.submit_at(
            1001 + number, allocate("v", cpu=cpu, memory=memory, disk=disk, priority=LOW)
        )
    request = allocate("x", cpu=2048, memory=512, disk=4096, priority=HIGH, wait_ms=9000)
    harness.submit_at(2000, request)
    assert [e.allocation_id for e in harness.last_events(Preempting)] == [1]


@pytest.mark.slow
def test_kueue_a_victim_never_evicts_its_preemptor(harness):
    nodes(harness, "n1", cpu=4000)
    harness.submit_at(
        1001, allocate("a", cpu=3000, priority=LOW), allocate("a", cpu=1000, priority=LOW)
    )
    harness.submit_at(
        1002, allocate("b", cpu=4000, priority=MEDIUM, wait_ms=9000, duration_ms=5000)
    )
    assert len(harness.last_events(Preempting)) == 2
    assert [g.agent_type for g in harness.last_events(Granted)] == ["b"]
    resubmitted = [allocate("a", cpu=cpu, priority=LOW, wait_ms=90_000) for cpu in (3000, 1000)]
    harness.submit_at(1003, *resubmitted)
    for at_ms in range(1004, 6000, 500):
        harness.submit_at(at_ms, commands.Tick())
        assert harness.last_events(Preempting) == []
    harness.submit_at(6002, commands.Tick())
    assert sorted(g.demand for g in harness.last_events(Granted)) == [
        (("cpu", 1000),),
        (("cpu", 3000),),
    ]


def test_kueue_equal_priority_does_not_preempt(harness):
    nodes(harness, "n1", cpu=4000)
    harness.submit_at(1001, allocate("a", cpu=3000), allocate("a", cpu=1000))
    harness.submit_at(1002, allocate("b", cpu=4000, wait_ms=9000))
    harness.submit_at(5000, commands.Tick())
    assert harness.last_events(Preempting) == []


@pytest.mark.parametrize("release_first", [True, False])
def test_nomad_release_in_the_same_entry_is_not_missed(harness, release_first):
    nodes(harness, "n1")
    harness.submit_at(1001, allocate("a", cpu=1000))
    batch = [commands.Release(1, 1, "a"), allocate("b", cpu=1000, wait_ms=9000)]
    harness.submit_at(1002, *(batch if release_first else reversed(batch)))
    assert [g.agent_type for g in harness.last_events(Granted)] == ["b"]


def test_nomad_new_node_starts_a_pending_request(harness):
    nodes(harness, "n1")
    harness.submit_at(1001, allocate("a", cpu=1000))
    harness.submit_at(1002, allocate("b", cpu=1000, wait_ms=9000), node("n2", cpu=1000))
    assert [(g.agent_type, g.node_id) for g in harness.last_events(Granted)] == [("b", "n2")]
