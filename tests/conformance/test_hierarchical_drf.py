"""Hierarchical DRF must not starve a leaf or favor a group with many small members.

Both examples of how a naive tree fails are from Volcano's docs/design/hdrf.md, which follows Bhattacharya et
al., "Hierarchical Scheduling for Diverse Datacenter Workloads" (SoCC'13).
"""

from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.fairshare import drf
from raftalloc.core.fairshare.drf import build_group
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.support.commands import allocate, node, not_none, quota
from tests.core.support.harness import Harness
from tests.marks import campaign

FAIR = commands.SetQueue(order=commands.FAIR_SHARE, ageing_ms=0)


def tree(harness: Harness, parents: dict[str, str]) -> None:
    harness.submit_at(1000, *(quota(name, parent) for name, parent in parents.items()))


def start_order(
    harness: Harness, capacity: dict[str, int], tasks: dict[str, dict[str, int]]
) -> list[str]:
    """Fill one node and return agent types in task start order."""
    harness.submit_at(1000, FAIR, node("n1", **capacity), allocate("x", **capacity))
    requests = [allocate(name, count=200, wait_ms=90_000, **task) for name, task in tasks.items()]
    harness.submit_at(1001, *requests)
    harness.submit_at(1002, commands.Release(1, 1, "x"))
    return [grant.agent_type for grant in harness.last_events(Granted)]


def test_volcano_sibling_usage_is_rescaled_to_the_requester():
    """(10, 0) scaled by 0.5 / 1 is (5, 0), so the group's share is one half."""
    group = build_group(1000, [(1000, {0: 10}), (1000, {1: 5})], [10, 10], 1)
    assert Fraction(*group.share((5, 10), 1)) == Fraction(1, 2)
    assert Fraction(*group.share((10, 10), 0)) == 1


def test_volcano_leaf_gets_half_of_its_kind():
    """n1 and n2_2 split the GPUs evenly although n2_1 holds all cores."""
    harness = Harness()
    tree(harness, {"n1": "", "n2": "", "n2_1": "n2", "n2_2": "n2"})
    tasks = {"n2_1": {"cpu": 1000}, "n1": {"memory": 1000}, "n2_2": {"memory": 1000}}
    order = start_order(harness, {"cpu": 10_000, "memory": 10_000}, tasks)
    assert {name: order.count(name) for name in tasks} == {"n1": 5, "n2_2": 5, "n2_1": 10}


def test_volcano_leaf_gets_half_of_released_capacity():
    """In a naive tree n2, which holds all cores, would never regain a unit of the other resource."""
    harness = Harness()
    tree(harness, {"n1": "", "n2": "", "n2_1": "n2", "n2_2": "n2"})
    start_order(
        harness, {"cpu": 10_000, "memory": 10_000}, {"n2_1": {"cpu": 1000}, "n1": {"memory": 1000}}
    )
    assert dict(not_none(views.quota(harness.state, "n1")).used) == {"memory": 10_000}
    harness.submit_at(1003, allocate("n2_2", count=20, wait_ms=90_000, memory=1000))
    live = views.allocations(harness.state, agent_type="n1", limit=100)
    order = []
    for each in live:
        harness.submit_at(1004, commands.Release(each.allocation_id, each.token, "n1"))
        order += [grant.agent_type for grant in harness.last_events(Granted)]
    assert order == ["n2_2"] * 5 + ["n1"] * 5


def test_volcano_saturated_leaf_gives_its_sibling_no_advantage():
    """Cores are split in thirds. n3_2 and n4 split the other resource evenly, not 2:1."""
    harness = Harness()
    tree(harness, {"n1": "", "n2": "", "n3": "", "n3_1": "n3", "n3_2": "n3", "n4": ""})
    other = {"memory": 1000}
    tasks = {name: {"cpu": 1000} for name in ("n1", "n2", "n3_1")} | {"n3_2": other, "n4": other}
    order = start_order(harness, {"cpu": 12_000, "memory": 12_000}, tasks)
    counts = {name: order.count(name) for name in tasks}
    assert counts == {"n1": 4, "n2": 4, "n3_1": 4, "n3_2": 6, "n4": 6}


def test_many_small_members_give_a_group_no_advantage():
    """Naive rescaling would serve all twenty members of one team before an equally weighted team."""
    harness = Harness()
    tree(harness, {"a": "", "b": "", "a1": "a"} | {f"b{n}": "b" for n in range(20)})
    tasks = {name: {"cpu": 1000} for name in ("a1", *(f"b{n}" for n in range(20)))}
    order = start_order(harness, {"cpu": 20_000}, tasks)
    assert order.count("a1") == 10
    assert all(order.count(f"b{n}") <= 1 for n in range(20))


def test_weights_apply_at_every_level():
    harness = Harness()
    tree(harness, {"a": "", "b": "", "a1": "a", "a2": "a", "b1": "b"})
    harness.submit_at(
        1000, commands.SetQuota("a", "", (), 3000), commands.SetQuota("a2", "a", (), 2000)
    )
    order = start_order(
        harness, {"cpu": 40_000}, {name: {"cpu": 1000} for name in ("b1", "a1", "a2")}
    )
    assert {name: order.count(name) for name in ("a1", "a2", "b1")} == {
        "a1": 10,
        "a2": 20,
        "b1": 10,
    }


def test_parent_usage_competes_with_its_children():
    harness = Harness()
    tree(harness, {"a": "", "a1": "a", "b": ""})
    order = start_order(
        harness, {"cpu": 12_000}, {name: {"cpu": 1000} for name in ("a", "a1", "b")}
    )
    assert {name: order.count(name) for name in ("a", "a1", "b")} == {"a": 3, "a1": 3, "b": 6}
    assert Fraction(*drf.quota_share(harness.state, "a")) == Fraction(1, 2)


def test_types_under_default_compete_with_teams():
    harness = Harness()
    tree(harness, {"a": "", "a1": "a"})
    order = start_order(
        harness, {"cpu": 12_000}, {name: {"cpu": 1000} for name in ("u1", "u2", "a1")}
    )
    assert {name: order.count(name) for name in ("u1", "u2", "a1")} == {"u1": 4, "u2": 4, "a1": 4}


@st.composite
def trees(draw: st.DrawFn) -> dict[str, str]:
    parents: dict[str, str] = {}
    for number in range(draw(st.integers(2, 8))):
        parents[f"t{number}"] = draw(st.sampled_from(["", "", *parents]))
    return parents


def grants_after(harness: Harness, *batch: commands.Command) -> list[Granted]:
    harness.apply(harness.now_ms + 1, batch)
    return harness.last_events(Granted)


@pytest.mark.heavy
@settings(max_examples=campaign(short=8, long=50), deadline=None)
@given(
    parents=trees(), data=st.data(), weights=st.lists(st.sampled_from((500, 1000, 3000)), min_size=8, max_size=8)
)  # fmt: skip
def test_no_type_starves_in_random_trees(parents, data, weights):
    """Every type is served repeatedly while tasks end and are resubmitted."""
    harness = Harness(replicas=None)
    grants_after(harness, FAIR, node("n1", cpu=12_000, memory=12_000))
    for name, weight in zip(parents, weights, strict=False):
        grants_after(harness, commands.SetQuota(name, parents[name], (), weight))
    kinds = {name: data.draw(st.sampled_from(("cpu", "memory"))) for name in parents}
    requests = {name: allocate(name, wait_ms=90_000, **{kinds[name]: 1000}) for name in parents}
    waiting, turns = list(parents), dict.fromkeys(parents, 0)
    running: list[Granted] = []
    for step in range(120):
        if step > 24:
            ended = running.pop(data.draw(st.integers(0, 3)) if step % 9 == 0 else 0)
            waiting += _started(running, grants_after(harness, _release(ended)))
        for name in waiting:
            turns[name] += step > 24
        waiting = _started(running, grants_after(harness, *[requests[name] for name in waiting]))
    assert min(turns.values()) > 0


def _release(grant: Granted) -> commands.Release:
    return commands.Release(grant.allocation_id, grant.token, grant.agent_type)


def _started(running: list[Granted], grants: list[Granted]) -> list[str]:
    running += grants
    return [grant.agent_type for grant in grants]


def test_explain_shows_the_share_of_each_level():
    harness = Harness(oracle=True)
    tree(harness, {"a": "", "a1": "a", "a2": "a"})
    harness.submit_at(1000, FAIR, node("n1", cpu=10_000, memory=10_000))
    harness.submit_at(1001, allocate("a1", cpu=4000), allocate("a2", cpu=1000, memory=9000))
    harness.submit_at(1002, allocate("a1", cpu=9000, wait_ms=90_000))
    explanation = not_none(explain_pending(harness.state, 3))
    assert explanation.levels == (("a", 500_000), ("a1", 400_000))
    harness.submit_at(1003, commands.SetQueue(order=commands.PRIORITY))
    assert not_none(explain_pending(harness.state, 3)).levels == ()
