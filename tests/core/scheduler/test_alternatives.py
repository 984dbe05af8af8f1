"""Explanations, planned starts and preemption for requests with alternatives."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.codec.entries import decode_entry
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.core.model.events import Granted, Preempting, Promised
from raftalloc.core.model.records import FITS_NOW, Blocker, BlockerSets, Change
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from raftalloc.core.query.explanation import explain
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.state.root import State
from tests.core.oracle.blockers import meets_plans, verify
from tests.core.support.commands import allocate, node, provider, quota, vector
from tests.core.support.harness import Harness
from tests.marks import campaign
from tests.service.support.past_states import random_entries


def alternative(*amounts: dict[str, int]) -> PlacementSpec:
    return PlacementSpec(alternatives=tuple(Alternative(vector(each)) for each in amounts))


@pytest.fixture
def harness() -> Harness:
    return Harness()


def analyze(state: State, request: Allocate) -> BlockerSets:
    return find_blocker_sets(state, to_queued(state, request, Origin()))


def options_of(request: Allocate) -> list[Allocate]:
    """Return each alternative as a separate request."""
    plain = replace(request, terms=replace(request.terms, alternatives=()))
    others = [replace(plain, demand=each.demand) for each in request.terms.alternatives]
    return [plain, *others]


def check_analysis(state: State, request: Allocate) -> BlockerSets:
    """Verify each alternative's analysis, and that the smallest remedy is the one suggested."""
    found = analyze(state, request)
    analyses = [analyze(state, option) for option in options_of(request)]
    for option, one in zip(options_of(request), analyses, strict=True):
        assert verify(state, option, one) == []
    if not all(one.sets for one in analyses):
        assert found == BlockerSets((), ())
        return found
    assert {blocker.alternative for each in found.sets for blocker in each} == {
        *range(len(analyses))
    }
    for number, one in enumerate(analyses):
        own_blockers = [each for each in found.sets if each[0].alternative == number]
        assert [strip(blockers) for blockers in own_blockers] == list(one.sets)
    efforts = [
        (any(change.what in ("ADD", "GROW") for change in one.changes), len(one.changes), number)
        for number, one in enumerate(analyses)
    ]
    least = min(efforts)[2]
    assert {change.alternative for change in found.changes} == {least}
    assert strip(found.changes) == analyses[least].changes
    return found


def strip(items: Any) -> Any:
    return tuple(replace(item, alternative=0) for item in items)


def test_analysis_covers_each_alternative_and_gives_the_smallest_remedy(harness: Harness):
    harness.submit_at(1_000, node("n1", cpu=4000, memory=4096), provider("p", api_quota=1000))
    harness.submit_at(1_001, allocate("x", cpu=3000), quota("a", cpu=2500, memory=512))
    request = allocate("a", cpu=3000, terms=alternative({"memory": 1024}, {"api_quota": 5000}))
    found = check_analysis(harness.state, request)
    assert found.sets == (
        (Blocker("QUOTA_EXCEEDED", "a", "cpu", 3000, 2500, rule="limit"),),
        (Blocker("NO_CAPACITY", "", "cpu", 3000, 1000),),
        (Blocker("QUOTA_EXCEEDED", "a", "memory", 1024, 512, 1, rule="limit"),),
        (Blocker("NO_PROVIDER", "", "api_quota", 5000, 1000, 2),),
    )
    assert found.changes == (Change("RAISE_QUOTA", "a", "memory", 512, 1, rule="limit"),)
    reported = explain.explain(harness.state, request)
    assert sorted({blocker.alternative for blocker in reported.blockers}) == [0, 1, 2]


def test_fitting_alternative_leaves_no_blockers(harness: Harness):
    harness.submit_at(1_000, node("n1", cpu=4000, memory=4096))
    request = allocate("a", cpu=9000, terms=alternative({"cpu": 8000}, {"memory": 1024}))
    assert check_analysis(harness.state, request) == BlockerSets((), ())
    reported = explain.explain(harness.state, request)
    assert (reported.verdict, reported.chosen, reported.alternative) == (FITS_NOW, "n1", 2)


def test_alternative_with_an_unknown_kind_reports_it(harness: Harness):
    harness.submit_at(1_000, node("n1", cpu=4000))
    request = allocate("a", cpu=9000, terms=alternative({"disk__tape": 5}))
    found = analyze(harness.state, request)
    assert found.sets[-1] == (Blocker("UNKNOWN_KIND", "disk.tape", "disk.tape", 5, 0, 1),)
    assert found.changes == (Change("GROW", "n1", "cpu", 5000),)


@pytest.mark.heavy
@settings(max_examples=campaign(short=30, long=120), deadline=None)
@given(
    seed=st.integers(1, 2),
    share=st.integers(1, 100),
    amounts=st.lists(
        st.fixed_dictionaries(
            {},
            optional={
                "cpu": st.sampled_from((500, 1001, 4000, 9000)),
                "memory": st.sampled_from((512, 2048, 9000)),
                "api_quota": st.sampled_from((100, 1001, 5000)),
            },
        ).filter(bool),
        min_size=2,
        max_size=4,
    ),
    agent_type=st.sampled_from(("t0", "t1", "nobody")),
)
def test_verifier_accepts_the_analysis_of_each_alternative(
    seed: int, share: int, amounts: list[dict[str, int]], agent_type: str
):
    entries = random_entries(seed)
    state = State.genesis()
    for index, entry in enumerate(entries[: max(1, len(entries) * share // 100)], 1):
        apply(state, decode_entry(entry), index)
    request = Allocate("a", agent_type, "", 2, vector(amounts[0]), terms=alternative(*amounts[1:]))
    if state.reservations.any_upcoming() or meets_plans(state, request):
        return  # this verifier does not model time
    check_analysis(state, request)


def test_earliest_alternative_is_planned_and_starts_on_time(harness: Harness):
    harness.submit_at(1_000, node("n1", cpu=4000), node("n2", memory=8192, cpu=500))
    harness.submit_at(1_000, allocate("x", cpu=3000, duration_ms=20_000))
    harness.submit_at(1_000, allocate("y", memory=8000, duration_ms=9_000))
    request = allocate(
        "a", cpu=4000, wait_ms=600_000, duration_ms=5_000, priority=commands.HIGH,
        terms=alternative({"memory": 4096}),
    )  # fmt: skip
    harness.submit_at(1_000, request)
    # Before a request may overtake it, its earlier alternative gets a planned start.
    harness.submit_at(2_000, allocate("b", cpu=1000, duration_ms=1_000))
    (promised,) = harness.last_events(Promised)
    assert (promised.demand, promised.start_ms) == ((("memory", 4096),), 10_000)
    assert promised.nodes == ("n2",)
    # Backfilled work must end by that time.
    harness.submit_at(3_001, allocate("d", memory=4096, duration_ms=60_000))
    assert harness.last_events(Granted) == []
    harness.submit_at(10_000, commands.Tick())
    (granted,) = harness.last_events(Granted)
    assert (granted.agent_id, granted.alternative, granted.node_id) == ("a", 1, "n2")


def test_quota_blocked_alternative_is_not_planned(harness: Harness):
    harness.submit_at(
        1_000, node("n1", cpu=4000), node("n2", memory=8192, cpu=500), quota("a", memory=10)
    )
    harness.submit_at(1_000, allocate("x", cpu=3000, duration_ms=20_000))
    harness.submit_at(1_000, allocate("y", memory=8000, duration_ms=9_000))
    request = allocate(
        "a", cpu=4000, wait_ms=600_000, duration_ms=5_000, priority=commands.HIGH,
        terms=alternative({"memory": 4096}),
    )  # fmt: skip
    harness.submit_at(1_000, request)
    harness.submit_at(2_000, allocate("b", cpu=1000, duration_ms=1_000))
    (promised,) = harness.last_events(Promised)
    assert (promised.demand, promised.start_ms) == ((("cpu", 4000),), 21_000)


def test_alternative_is_planned_if_quota_blocks_the_primary_demand(harness: Harness):
    harness.submit_at(1_000, node("n1", cpu=4000, memory=8192), quota("a", cpu=10))
    harness.submit_at(1_000, allocate("a", cpu=10, duration_ms=900_000))
    harness.submit_at(1_000, allocate("y", memory=8000, duration_ms=9_000))
    request = allocate(
        "a", cpu=10, memory=4096, wait_ms=600_000, duration_ms=5_000, priority=commands.HIGH,
        terms=alternative({"memory": 4096}),
    )  # fmt: skip
    harness.submit_at(1_000, request)
    harness.submit_at(2_000, allocate("b", memory=100, duration_ms=1_000))
    (promised,) = harness.last_events(Promised)
    assert (promised.demand, promised.start_ms) == ((("memory", 4096),), 10_000)


def test_preemption_serves_the_first_alternative_that_victims_can_admit(harness: Harness):
    settings = commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0, grace_ms=5_000)
    harness.submit_at(1_000, settings, node("n1", cpu=4000, memory=4096), quota("a", memory=10))
    harness.submit_at(1_000, allocate("x", cpu=4000, memory=4096, priority=commands.LOW))
    request = allocate(
        "a", cpu=9000, wait_ms=600_000, priority=commands.HIGH,
        terms=alternative({"memory": 4096}, {"cpu": 3000}, {"cpu": 1000}),
    )  # fmt: skip
    harness.submit_at(2_000, request)
    assert len(harness.last_events(Preempting)) == 1
    (claim,) = harness.last_events(Promised)
    assert (claim.demand, claim.held) == ((("cpu", 3000),), True)
    harness.submit_at(7_000, commands.Tick())
    (granted,) = harness.last_events(Granted)
    assert (granted.demand, granted.alternative) == ((("cpu", 3000),), 2)


amount = st.sampled_from((500, 1000, 2000, 3000, 4000))
wanted = st.fixed_dictionaries(
    {
        "agent": st.sampled_from(("a", "b", "c")),
        "priority": st.integers(1, 4),
        "first": amount,
        "others": st.lists(st.tuples(st.sampled_from(("cpu", "memory")), amount), max_size=3),
        "wait_ms": st.sampled_from((0, 60_000)),
        "duration_ms": st.sampled_from((0, 3_000, 9_000)),
        "count": st.sampled_from((1, 1, 2)),
        "gang": st.booleans(),
        "requeue": st.booleans(),
    }
)


@pytest.mark.heavy
@settings(max_examples=campaign(short=20, long=80), deadline=None)
@given(steps=st.lists(st.tuples(st.integers(0, 4_000), wanted), min_size=4, max_size=14))
def test_replicas_agree_under_random_commands(steps: list[tuple[int, dict[str, Any]]]):
    """Restored and folded states have the same bytes and keep the invariants."""
    made = Harness()
    queue_settings = commands.SetQueue(
        preemption=commands.LOWER_PRIORITY, min_run_ms=0, grace_ms=2_000
    )
    nodes = (node("n1", cpu=4000, memory=2048), node("n2", cpu=2000, memory=4096))
    made.submit_at(1_000, queue_settings, *nodes, quota("c", cpu=3000))
    at_ms = 1_000
    for later_ms, fields in steps:
        at_ms += later_ms
        fields = dict(fields)
        others = [{kind: units} for kind, units in fields.pop("others")]
        request = allocate(
            fields.pop("agent"), cpu=fields.pop("first"), terms=alternative(*others), **fields
        )
        made.submit_at(at_ms, request)
    for _ in range(6):
        at_ms += 2_500
        made.submit_at(at_ms, commands.Tick())
