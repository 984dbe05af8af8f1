"""The explanation of a job array says how many members a submission would start."""

from dataclasses import replace
from itertools import dropwhile

import pytest

from raftalloc.core.model.commands import CommandEnvelope, Origin
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from raftalloc.server.convert.explain import for_request
from raftalloc.service.reads.whatif import Fork
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve, vector
from tests.core.support.harness import DAY, Harness
from tests.core.support.remedies import VariedCluster
from tests.marks import campaign


def explain(harness, request):
    return for_request(harness.state, request, Origin().principal, 0)


def submit_to_copy(state, request):
    return Fork(state).submit(CommandEnvelope(replace(request, wait_ms=0)))


def count_started(state, request):
    outcome = submit_to_copy(state, request).outcome
    return 0 if outcome.rejection else outcome.count


@pytest.mark.parametrize(
    ("setup", "extra", "starting", "cause"),
    [
        ((), {}, 8, "no node has enough free cpu for the others"),
        ((quota("a", cpu=24_000),), {}, 3, "a: 800 cores requested, 24 available"),
        (
            (quota("org", cpu=16_000), quota("a", "org")),
            {},
            2,
            "org: 800 cores requested, 16 available",
        ),
        (
            (quota_with("a", allocations_max=5),),
            {},
            5,
            "a: 100 requested, 5 more allowed at a time",
        ),
        (
            (provider("p", db_connections=4000),),
            {"db_connections": 1000},
            4,
            "no provider has enough free db_connections for the others",
        ),
    ],
)
def test_array_that_starts_in_part_must_wait(setup, extra, starting, cause):
    harness = Harness(node("n", cpu=64_000), *setup)
    request = allocate(cpu=8000, count=100, **extra)
    found = explain(harness, request)
    assert found.verdict == found.VERDICT_MUST_WAIT
    assert (found.starting_count, found.members_count) == (starting, 100)
    assert [each.message for each in found.blockers] == [cause]
    assert [each.message for each in found.changes] == [f"reduce count by {100 - starting}"]
    assert explain(harness, replace(request, count=starting)).verdict == found.VERDICT_FITS_NOW


def test_members_on_alternatives_and_gpu_models_add_up():
    harness = Harness(node("n", ("T4",) * 4 + ("A100",) * 4, cpu=8000))
    harness.submit(quota("a", **{"gpu:t4": 1000, "gpu:a100": 2000, "cpu": 5000}))
    terms = PlacementSpec(alternatives=(Alternative(vector({"cpu": 2000})),))
    request = allocate(cpu=1000, gpu=1000, count=20, terms=terms)
    assert explain(harness, request).starting_count == count_started(harness.state, request) == 4


def test_members_that_draw_from_a_shared_reservation_count():
    harness = Harness(node("n", cpu=8000, memory=6144), quota("a"))
    harness.submit(reserve("r", cpu=4000, start_ms=0, duration_ms=DAY, shared_with=("a",)))
    request = allocate(cpu=1000, memory=1024, count=20)
    assert explain(harness, request).starting_count == count_started(harness.state, request) == 6


def test_predicted_members_equal_those_of_a_submission():
    partial = 0
    for seed in range(campaign(short=40, long=2000)):
        cluster = VariedCluster(seed)
        for _ in range(3):
            request = cluster.draw_request()
            request = replace(
                request, gang=False, count=9, terms=replace(request.terms, gang_min=0)
            )
            step = submit_to_copy(cluster.harness.state, request)
            events = [type(record.event) for _, _, record in step.events]
            started = events.count(Granted)
            predicted = explain(cluster.harness, request).starting_count
            # A plan that is made between two members depends on grants that a query cannot make.
            is_exact = Promised not in dropwhile(lambda each: each is not Granted, events)
            assert predicted == started or not (is_exact and started), seed
            partial += 0 < started < 9
    assert partial > 10
