"""Changes to the quota tree, and the enforcement of each quota setting."""

import pytest

from raftalloc.core import machine
from raftalloc.core.model.commands import ApplyQuotas, CommandEnvelope, Entry, Release
from raftalloc.core.model.events import Granted, QuotaDeleted, QuotaSet
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaPassed, QuotaSpec
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, REJECTED
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import views
from tests.core.support.commands import allocate, code_of, node, not_none, quota
from tests.core.support.harness import Harness, new_state

CPU = (("cpu", 4000),)


def apply(*definitions: QuotaNode, deleted: tuple[tuple[str, int], ...] = ()) -> ApplyQuotas:
    return ApplyQuotas(definitions, deleted)


@pytest.fixture
def harness() -> Harness:
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=16_000))
    harness.submit_at(
        1001, apply(QuotaNode("org", "root"), QuotaNode("team", "org"), QuotaNode("a", "team", CPU))
    )
    harness.submit_at(1002, allocate("a", cpu=3000))
    return harness


def names(harness: Harness) -> list[str]:
    return [q.name for q in views.quotas(harness.state)]


INVALID_CHANGES = {
    "unknown parent": (apply(QuotaNode("x", "nowhere")), "UNKNOWN_QUOTA"),
    "descendant as parent": (apply(QuotaNode("org", "a")), "QUOTA_CYCLE"),
    "cycle across changes": (apply(QuotaNode("org", "team"), QuotaNode("team", "org")), "QUOTA_CYCLE"),
    "parent for root": (apply(QuotaNode("root", "org")), "QUOTA_CYCLE"),
    "delete in use": (apply(deleted=(("a", -1),)), "QUOTA_IN_USE"),
    "delete with children": (apply(deleted=(("team", -1),)), "QUOTA_IN_USE"),
    "delete root": (apply(deleted=(("root", -1),)), "QUOTA_IN_USE"),
    "delete unknown": (apply(deleted=(("x", -1),)), "UNKNOWN_QUOTA"),
    "deleted parent": (apply(QuotaNode("a", "team"), deleted=(("team", -1),)), "QUOTA_IN_USE"),
    "stale update": (apply(QuotaNode("a", "team", version=1)), "QUOTA_CHANGED"),
    "stale delete": (apply(deleted=(("a", 1),)), "QUOTA_CHANGED"),
}  # fmt: skip


@pytest.mark.parametrize("name", INVALID_CHANGES)
def test_invalid_change_is_rejected_atomically(harness, name):
    command, code = INVALID_CHANGES[name]
    before = views.quotas(harness.state)
    with_more = ApplyQuotas((QuotaNode("fine", "root"), *command.nodes), command.deleted)
    assert code_of(harness.submit_at(2000, with_more)) == code
    assert views.quotas(harness.state) == before


def test_concurrent_update_with_a_stale_version_is_rejected(harness):
    seen = not_none(views.quota(harness.state, "a")).version
    one = QuotaNode("a", "team", (("cpu", 5000),), version=seen)
    other = QuotaNode("a", "team", (("cpu", 6000),), version=seen)
    assert harness.submit_at(2000, apply(one)).status == DONE
    rejected = harness.submit_at(2001, apply(other))
    assert code_of(rejected) == "QUOTA_CHANGED"
    assert rejected.rejection == Rejection(
        "QUOTA_CHANGED", "version", "a", (("given", seen), ("version", rejected.index - 1))
    )
    assert dict(not_none(views.quota(harness.state, "a")).limits) == {"cpu": 5000}


def test_subtree_moves_with_its_usage(harness):
    tree = (QuotaNode("other", "root", (("cpu", 1000),)), QuotaNode("team", "other"))
    assert harness.submit_at(2000, apply(*tree)).status == DONE
    assert dict(not_none(views.quota(harness.state, "other")).used) == {"cpu": 3000}
    assert dict(not_none(views.quota(harness.state, "org")).used) == {}
    assert code_of(harness.submit_at(2001, allocate("a", cpu=1))) == "QUOTA_EXCEEDED", (
        "usage is above the limit"
    )
    harness.submit_at(2002, Release(1, 1, "a"))
    assert harness.submit_at(2003, allocate("a", cpu=1000)).status == GRANTED


def test_limits_below_usage_are_accepted_and_block_new_grants(harness):
    low = QuotaSpec(nominal=(("cpu", 1000),), borrowing=(("cpu", 0),))
    assert harness.submit_at(2000, apply(QuotaNode("a", "team", allowance=low))).status == DONE
    assert code_of(harness.submit_at(2001, allocate("a", cpu=1))) == "QUOTA_EXCEEDED"
    assert dict(not_none(views.quota(harness.state, "a")).borrowed) == {"cpu": 2000}


def test_parents_and_children_can_be_added_and_deleted_together(harness):
    made = (QuotaNode("leaf", "middle"), QuotaNode("middle", "top"), QuotaNode("top", "root"))
    assert harness.submit_at(2000, apply(*made)).count == 3
    assert [e.name for e in harness.last_events(QuotaSet)] == ["top", "middle", "leaf"]
    assert (
        harness.submit_at(2001, apply(deleted=(("top", -1), ("leaf", -1), ("middle", -1)))).count
        == 3
    )
    assert [e.name for e in harness.last_events(QuotaDeleted)] == ["leaf", "middle", "top"]


def test_unchanged_quota_emits_no_event(harness):
    assert harness.submit_at(2000, apply(QuotaNode("a", "team", CPU))).count == 0
    assert harness.last_events(QuotaSet) == []


def test_initial_tree_is_applied_once():
    harness = Harness(oracle=True)
    first, second = (ApplyQuotas((QuotaNode(name, "root"),), initial=True) for name in "ab")
    harness.submit_at(1000, first)
    harness.submit_at(1001, second)
    assert names(harness) == ["root", "default", "a"]


def test_initial_tree_is_ignored_if_quotas_exist():
    harness = Harness(oracle=True)
    harness.submit_at(1000, quota("root", cpu=5000))
    harness.submit_at(1001, ApplyQuotas((QuotaNode("a", "root"),), initial=True))
    assert names(harness) == ["root", "default"]


def test_a_tree_too_large_is_rejected(harness, monkeypatch):
    monkeypatch.setattr("raftalloc.core.quota.count_limit.QUOTAS_MAX", 6)
    many = [QuotaNode(f"t{at}", "root") for at in range(3)]
    assert code_of(harness.submit_at(2000, apply(*many))) == "LIMIT_REACHED"


@pytest.mark.slow
def test_million_quota_tree_is_rejected_without_leftovers():
    state, statuses, at_once = new_state(), [], 16_000
    for index, first in enumerate(range(0, 6 * at_once, at_once), 1):
        definitions = tuple(
            QuotaNode(f"t{at}", "root", CPU) for at in range(first, first + at_once)
        )
        before = state.quotas.count(), state.quotas.limit.nbytes
        outcome = machine.apply(
            state, Entry(1000, "r1", (CommandEnvelope(apply(*definitions)),)), index
        ).outcomes[0]
        statuses.append(outcome.status)
        if outcome.status != DONE:
            assert code_of(outcome) == "LIMIT_REACHED"
            assert (state.quotas.count(), state.quotas.limit.nbytes) == before
    assert statuses == [DONE] * 4 + [REJECTED] * 2


def test_overflowing_sum_of_nominal_quotas_is_rejected(harness):
    most = QuotaSpec(nominal=(("cpu", 1 << 59),))
    definitions = [QuotaNode(f"t{at}", "root", allowance=most) for at in range(3)]
    assert code_of(harness.submit_at(2000, apply(*definitions))) == "LIMIT_REACHED"


def test_a_tree_too_deep_is_rejected(harness):
    chain = [QuotaNode(f"t{at}", f"t{at - 1}" if at else "root") for at in range(32)]
    assert code_of(harness.submit_at(2000, apply(*chain))) == "LIMIT_REACHED"


def test_default_quota_can_reject_unknown_agent_types(harness):
    harness.submit_at(
        2000, apply(QuotaNode("default", "root", allowance=QuotaSpec(refuse_unknown=True)))
    )
    rejected = harness.submit_at(2001, allocate("stranger", cpu=1))
    assert rejected.rejection == Rejection("UNKNOWN_QUOTA", "agent_type.unknown", "stranger")
    assert harness.submit_at(2002, allocate("a", cpu=1)).status == GRANTED


# Per-agent limits and allocation counts


def test_per_agent_limit_blocks_only_that_agent(harness):
    each = QuotaSpec(agent_limits=(("cpu", 1000),))
    harness.submit_at(2000, apply(QuotaNode("b", "root", allowance=each)))
    for agent in ("b_1", "b_2"):
        assert harness.submit_at(2001, allocate(agent, agent_type="b", cpu=1000)).status == GRANTED
    pending = harness.submit_at(2002, allocate("b_1", agent_type="b", cpu=500, wait_ms=9000))
    assert pending.status == QUEUED
    assert pending.rejection is not None
    numbers = (("asked.cpu", 500), ("limit.cpu", 1000), ("used.cpu", 1000))
    assert pending.rejection == Rejection("QUOTA_EXCEEDED", "agent_id", "b", numbers)
    assert (
        harness.submit_at(2003, allocate("b_3", agent_type="b", cpu=500, wait_ms=9000)).status
        == GRANTED
    )
    held = next(a for a in views.allocations(harness.state, limit=9) if a.agent_id == "b_1")
    harness.submit_at(2004, Release(held.allocation_id, held.token, "b_1"))
    assert [g.agent_id for g in harness.last_events(Granted)] == ["b_1"]


def test_nearest_quota_sets_the_per_agent_limit(harness):
    everyone, these = (QuotaSpec(agent_limits=(("cpu", amount),)) for amount in (1000, 2000))
    tree = (QuotaNode("root", "", allowance=everyone), QuotaNode("b", "root", allowance=these))
    harness.submit_at(2000, apply(*tree))
    assert harness.submit_at(2001, allocate("b", cpu=2000)).status == GRANTED
    assert code_of(harness.submit_at(2002, allocate("c", cpu=2000))) == "QUOTA_EXCEEDED"


def test_allocation_count_is_limited(harness):
    rules = QuotaSpec(allocations_max=3, agent_allocations_max=2)
    harness.submit_at(2000, apply(QuotaNode("b", "root", allowance=rules)))
    agents = ["b_1", "b_1", "b_1", "b_2", "b_3"]
    reported = [
        harness.submit_at(2001, allocate(identity, agent_type="b", cpu=1)) for identity in agents
    ]
    assert [one.status == GRANTED for one in reported] == [True, True, False, True, False]
    fields = [one.rejection.field for one in reported if one.rejection]
    assert fields == ["agent_id.count", "count"]


def test_soft_quota_grants_and_reports_the_excess(harness):
    rules = QuotaSpec(agent_limits=(("cpu", 500),), allocations_max=0, soft=True)
    harness.submit_at(2000, apply(QuotaNode("b", "root", (("cpu", 1000),), allowance=rules)))
    assert harness.submit_at(2001, allocate("b", cpu=1500)).status == GRANTED
    marks = [(e.rule, e.kind, e.limit, e.used) for e in harness.last_events(QuotaPassed)]
    assert marks == [
        ("limit", "cpu", 1000, 1500),
        ("allocations", "", 0, 1),
        ("agent", "cpu", 500, 1500),
    ]


def test_zero_weight_is_served_last(harness):
    harness.submit_at(2000, apply(QuotaNode("b", "root", weight=0)))
    harness.submit_at(2001, allocate("b", cpu=1000))
    assert not_none(views.quota(harness.state, "b")).share_millionths > 10**12
