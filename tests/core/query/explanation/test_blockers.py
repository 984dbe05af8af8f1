"""An independent verifier accepts the blocker analysis of directed and random states."""

import functools
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftalloc.core.codec.entries import decode_entry
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Allocate, Constraint, Origin
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE, GRANTED, Blocker, BlockerSets, Change
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.state.root import State
from tests.core.oracle.blockers import meets_plans, verify
from tests.core.oracle.quota_remedies import raised
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import HOUR, MINUTE, Harness, new_state
from tests.marks import campaign
from tests.service.support.past_states import random_entries

if TYPE_CHECKING:
    from collections.abc import Sequence

EAST = (Constraint("zone", commands.IN, ("east",)),)


def analyze(state: State, request: Allocate) -> BlockerSets:
    return find_blocker_sets(state, to_queued(state, request, Origin()))


@pytest.fixture
def harness() -> Harness:
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("small", cpu=4000, memory=8192, attributes=(("zone", "east"),)))
    harness.submit_at(
        1000, node("large", cpu=8000, memory=4096), node("gone", cpu=8000, memory=8192)
    )
    harness.submit_at(1000, provider("p", api_quota=1000), commands.Cordon("gone"))
    harness.submit_at(1001, allocate("x", cpu=3000, constraints=EAST))
    harness.submit_at(1001, allocate("y", cpu=6000, memory=1024))
    return harness


def test_request_that_fits_has_no_blockers(harness: Harness):
    request = allocate("a", cpu=1000)
    assert analyze(harness.state, request) == BlockerSets((), ())
    assert verify(harness.state, request, BlockerSets((), ())) == []


def test_analysis_gives_minimal_filters_and_the_smallest_shortfall(
    harness: Harness,
):
    request = allocate("a", cpu=3000)
    found = analyze(harness.state, request)
    # small has 1 of 4 free and large has 2 of 8. gone is empty, and blocked only by its cordon.
    assert found.sets == (
        (Blocker("NODE_STATE", "", "", 1, 2), Blocker("NO_CAPACITY", "", "cpu", 3000, 2000)),
    )
    assert found.changes == (Change("FREE", "large", "cpu", 1000),)
    assert verify(harness.state, request, found) == []


def test_constraint_limits_the_analysis_to_matching_nodes(harness: Harness):
    request = allocate("a", cpu=2000, constraints=EAST)
    found = analyze(harness.state, request)
    assert found.changes == (Change("FREE", "small", "cpu", 1000),)
    assert verify(harness.state, request, found) == []
    nowhere = (Constraint("zone", commands.IN, ("moon",)),)
    request = allocate("a", cpu=2000, constraints=nowhere)
    found = analyze(harness.state, request)
    assert found.sets == ((Blocker("CONSTRAINTS", "zone", "", 1, 0, nodes="with zone=moon"),),)
    assert found.changes == (Change("ADD", "", "cpu", 2000, conditions="with zone=moon"),)


def test_each_quota_and_provider_is_a_separate_blocker_set(harness: Harness):
    harness.submit_at(
        1002, quota("org", cpu=1500), quota("a", "org", cpu=1000), quota("root", cpu=9500)
    )
    request = allocate("a", cpu=2000, api_quota=1500)
    found = analyze(harness.state, request)
    assert [blockers[0].subject for blockers in found.sets] == ["a", "org", "root", ""]
    assert found.changes == (
        Change("RAISE_QUOTA", "a", "cpu", 1000, rule="limit"),
        Change("RAISE_QUOTA", "org", "cpu", 500, rule="limit"),
        Change("RAISE_QUOTA", "root", "cpu", 1500, rule="limit"),
        Change("GROW", "p", "api_quota", 500),
    )
    assert verify(harness.state, request, found) == []


def quota_blocked_request(harness: Harness) -> Allocate:
    """Return a request that several quotas block, including `team` by both its limit and its borrowing limit."""
    org = QuotaSpec(nominal=(("cpu", 1000),), borrowing=(("cpu", 500),))
    team = QuotaSpec(
        borrowing=(("cpu", 300),), agent_limits=(("cpu", 1200),), agent_allocations_max=0
    )
    tree = (
        QuotaNode("org", "root", allowance=org),
        QuotaNode("team", "org", limits=(("cpu", 1100),), allowance=team),
        QuotaNode("a", "team", allowance=QuotaSpec(allocations_max=0)),
    )
    assert harness.submit_at(1002, commands.ApplyQuotas(tree)).status == DONE
    return allocate("a", cpu=2000)


def test_each_violated_quota_rule_has_its_own_blocker_and_remedy(harness: Harness):
    request = quota_blocked_request(harness)
    found = analyze(harness.state, request)
    assert found.changes == (
        Change("RAISE_QUOTA", "team", "cpu", 900, rule="limit"),
        Change("RAISE_QUOTA", "team", "cpu", 1700, rule="borrowing"),
        Change("RAISE_QUOTA", "org", "cpu", 500, rule="borrowing"),
        Change("RAISE_QUOTA", "a", "", 1, rule="allocations"),
        Change("RAISE_QUOTA", "team", "cpu", 800, rule="agent"),
        Change("RAISE_QUOTA", "team", "", 1, rule="agent_allocations"),
    )
    assert verify(harness.state, request, found) == []


@pytest.mark.slow
def test_applying_the_suggested_increases_admits_the_request(harness: Harness):
    request = quota_blocked_request(harness)
    for change in analyze(harness.state, request).changes:
        assert code_of(harness.submit_at(1003, request)) == "QUOTA_EXCEEDED"
        assert harness.submit_at(1003, raised(harness.state, change)).status == DONE
    assert harness.submit_at(1003, request).status == GRANTED


def test_remedy_for_root_raises_its_nominal_quota(harness: Harness):
    closed = QuotaNode("root", "", allowance=QuotaSpec(nominal=(("cpu", 9500),)))
    assert harness.submit_at(1002, commands.ApplyQuotas((closed,))).status == DONE
    request = allocate("a", cpu=2000)
    (change,) = analyze(harness.state, request).changes
    assert change == Change("RAISE_QUOTA", "root", "cpu", 1500, rule="borrowing")
    assert harness.submit_at(1003, raised(harness.state, change)).status == DONE
    assert harness.submit_at(1003, request).status == GRANTED


@pytest.mark.slow
def test_verifier_detects_omitted_rules_and_wrong_amounts(
    harness: Harness,
):
    request = quota_blocked_request(harness)
    found = analyze(harness.state, request)
    for row in range(len(found.changes)):
        sets = found.sets[:row] + found.sets[row + 1 :]
        assert verify(harness.state, request, replace(found, sets=sets))
        changes = found.changes[:row] + found.changes[row + 1 :]
        assert verify(harness.state, request, replace(found, changes=changes))
        for by in (-1, 1):
            one = replace(found.changes[row], amount=found.changes[row].amount + by)
            changes = (*found.changes[:row], one, *found.changes[row + 1 :])
            assert verify(harness.state, request, replace(found, changes=changes))


def test_analysis_counts_the_gang_members_that_fit(harness: Harness):
    request = allocate("a", cpu=1000, count=5, gang=True)
    found = analyze(harness.state, request)
    assert found.sets == ((Blocker("NO_CAPACITY", "count", "", 5, 3),),)
    assert found.changes == (Change("FEWER", "", "", 2),)
    assert analyze(harness.state, allocate("a", cpu=1000, count=3, gang=True)).sets == ()


@pytest.mark.parametrize(
    ("free_ms", "advised_ms"),
    [(30 * MINUTE - 48, 28 * MINUTE), (2 * MINUTE, MINUTE), (50 * HOUR, 49 * HOUR)],
)
def test_future_reservation_gives_a_duration_that_still_fits_a_minute_later(
    harness: Harness, free_ms, advised_ms
):
    harness.submit_at(1002, reserve("r", cpu=2000, start_ms=1002 + free_ms, duration_ms=1000))
    harness.submit_at(1002, commands.Cordon("small"))
    found = analyze(harness.state, allocate("a", cpu=1000, duration_ms=99 * HOUR))
    assert found.sets == ((Blocker("RESERVED", "", "", 1, 0),),)
    assert found.changes == (Change("SHORTER", "", "", advised_ms),)
    request = allocate("a", cpu=1000, duration_ms=advised_ms)
    assert harness.submit_at(1002 + MINUTE, request).rejection is None


def test_without_a_fleet_a_node_must_be_added():
    request = allocate("a", cpu=1000)
    state = new_state()
    found = analyze(state, request)
    assert found.changes == (Change("ADD", "", "cpu", 1000),)
    assert verify(state, request, found) == []


def test_remedy_restores_an_unready_provider_before_adding_one(harness: Harness):
    harness.submit_at(1002, commands.Cordon("p"))
    for calls, changes in (
        (100, (Change("READY", "p", "", 1),)),
        (1500, (Change("READY", "p", "", 1), Change("GROW", "p", "api_quota", 500))),
    ):
        request = allocate("a", cpu=1000, api_quota=calls)
        found = analyze(harness.state, request)
        assert found.changes == changes
        assert verify(harness.state, request, found) == []


def test_remedy_ignores_providers_of_other_kinds(harness: Harness):
    harness.submit_at(1002, provider("db", db_connections=50_000), commands.RemoveNode("p"))
    request = allocate("a", cpu=1000, api_quota=100)
    assert analyze(harness.state, request).changes == (Change("ADD", "", "api_quota", 100),)


def test_one_provider_that_comes_back_may_help_with_several_kinds(harness: Harness):
    """`p` is closest for calls and `q` for connections, but `q` also has enough calls."""
    harness.submit_at(1002, provider("q", api_quota=500, db_connections=5000))
    harness.submit_at(1002, commands.Cordon("p"), commands.Cordon("q"))
    request = allocate("a", cpu=1000, api_quota=100, db_connections=1000)
    found = analyze(harness.state, request)
    assert len(found.sets) == 2
    assert found.changes == (Change("READY", "q", "", 1),)
    assert verify(harness.state, request, found) == []


@pytest.mark.parametrize(
    ("held", "gpu", "models", "short"),
    [
        # (usage of two T4s and one A100, demand, accepted models, amount to release)
        ((1000, 1000, 1000), 1000, (), 1000),
        ((700, 1000, 1000), 500, (), 200),
        ((700, 800, 1000), 2000, ("T4",), 1500),
        ((1000, 1000, 0), 1000, ("T4",), 1000),
        ((1000, 1000, 300), 1000, ("A100",), 300),
    ],
)
def test_remedy_releases_busy_gpus_instead_of_adding_any(
    held: tuple[int, ...], gpu: int, models: tuple[str, ...], short: int
):
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", ("T4", "T4", "A100"), cpu=8000))
    for units, model in zip(held, ("T4", "T4", "A100"), strict=True):
        if units:
            assert harness.submit_at(1001, allocate("x", gpu=units, gpu_models=(model,))).token
    request = allocate("a", cpu=1000, gpu=gpu, gpu_models=models)
    assert analyze(harness.state, request).changes == (
        Change("FREE", "n1", "gpu", short, models=models),
    )


def test_remedy_adds_a_node_if_none_has_enough_gpus_of_the_model():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", ("T4", "A100"), cpu=8000))
    request = allocate("a", gpu=2000, gpu_models=("T4",))
    assert analyze(harness.state, request).changes == (
        Change("ADD", "", "gpu", 2000, models=("T4",)),
    )


def test_remedy_can_add_both_a_provider_and_a_node(harness: Harness):
    harness.submit_at(1002, commands.RemoveNode("p"))
    nowhere = (Constraint("zone", commands.IN, ("moon",)),)
    request = allocate("a", cpu=2000, api_quota=100, constraints=nowhere)
    found = analyze(harness.state, request)
    assert found.changes == (
        Change("ADD", "", "api_quota", 100),
        Change("ADD", "", "cpu", 2000, conditions="with zone=moon"),
    )
    assert verify(harness.state, request, found) == []


@functools.cache
def random_log(seed: int) -> Sequence[bytes]:
    return random_entries(seed)


@settings(max_examples=campaign(short=30, long=120), deadline=None)
@given(
    seed=st.integers(1, 2),
    share=st.integers(1, 100),
    cpu=st.sampled_from((0, 500, 1001, 4000, 9000)),
    memory=st.sampled_from((0, 512, 2048, 9000)),
    calls=st.sampled_from((0, 100, 1001, 5000)),
    agent=st.sampled_from(("a_0", "a_1", "new")),
    agent_type=st.sampled_from(("t0", "t1", "t2", "nobody")),
    constraints=st.sampled_from(((), EAST, (Constraint("generation", commands.GT, ("2",)),))),
)
@example(
    seed=1, share=4, cpu=0, memory=0, calls=100, agent="a_0", agent_type="t0", constraints=EAST
)
@pytest.mark.slow
def test_verifier_accepts_every_analysis(
    seed: int,
    share: int,
    cpu: int,
    memory: int,
    calls: int,
    agent: str,
    agent_type: str,
    constraints: tuple[Constraint, ...],
):
    entries = random_log(seed)
    state = new_state()
    for index, entry in enumerate(entries[: max(1, len(entries) * share // 100)], 1):
        apply(state, decode_entry(entry), index)
    if state.reservations.any_upcoming():
        return  # time-based blockers are tested above
    amounts = (("api_quota", calls), ("cpu", cpu), ("memory", memory))
    demand = tuple((kind, amount) for kind, amount in amounts if amount)
    if not demand or not all(state.kinds.column(kind) >= 0 for kind, _ in demand):
        return
    request = Allocate(agent, agent_type, "", 2, demand, constraints=constraints)
    found = analyze(state, request)
    if any(blocker.code == "PROMISED" for each in found.sets for blocker in each):
        assert meets_plans(state, request)
        return
    assert verify(state, request, found) == [], found


@pytest.mark.parametrize(
    "corrupt",
    [
        BlockerSets((), ()),
        BlockerSets(((Blocker("NO_CAPACITY", "", "cpu", 3000, 2000),),), ()),
        BlockerSets(
            ((Blocker("NODE_STATE", "", "", 1, 2), Blocker("NO_CAPACITY", "", "cpu", 3000, 2000)),),
            (Change("FREE", "large", "cpu", 999),),
        ),
        BlockerSets(
            ((Blocker("NODE_STATE", "", "", 1, 2), Blocker("NO_CAPACITY", "", "cpu", 3000, 2000)),),
            (Change("FREE", "large", "cpu", 1001),),
        ),
        BlockerSets(
            (
                (
                    Blocker("NODE_STATE", "", "", 1, 2),
                    Blocker("NO_CAPACITY", "", "cpu", 3000, 1999),
                ),
            ),
            (Change("FREE", "large", "cpu", 1000),),
        ),
    ],
)
def test_verifier_rejects_corrupted_analyses(harness: Harness, corrupt: BlockerSets):
    assert verify(harness.state, allocate("a", cpu=3000), corrupt)
