"""Custom counted resources, from registration to reports."""

import os

import pytest

from raftalloc import InvalidRequest, Rejected, ResourceRequest
from raftalloc.core.model.quantities import BASE_KINDS, KINDS_MAX
from raftalloc.core.model.resources.custom_kinds import is_custom_kind

SETUP = """
quotas:
  crawler: {max_browser: 3, cpu: 4}
pools:
  crawling: {dedicated_to: [crawler]}
prices:
  rates: {browser: 2}
nodes:
  box: {cpu: 8, browser: 4}
providers:
  licences: {matlab: 2}
"""


@pytest.fixture
def manager(embedded, tmp_path):
    (tmp_path / "setup.yaml").write_text(SETUP)
    with embedded().sync as manager:
        manager.apply_config(tmp_path / "setup.yaml")
        yield manager


@pytest.mark.parametrize(
    "name", ["browser", "tpu", "ssh_connections", "licence.matlab", "sand-box"]
)
def test_own_names_are_available(name):
    assert is_custom_kind(name)


@pytest.mark.parametrize(
    "name", [*BASE_KINDS, "cpus", "cup", "memroy", "mem", "cost", "gpu.a100", "A"]
)
def test_built_in_names_and_their_misspellings_are_not(name):
    assert not is_custom_kind(name)


@pytest.mark.slow
def test_capacity_and_quota_limit_custom_kinds(manager):
    held = manager.acquire(browser=3, matlab=1, agent_id="crawler_1")
    assert held.suppliers == {"browser": "box", "matlab": "licences"}
    assert manager.get_quota_usage("crawler").browser.used == 3
    with pytest.raises(Rejected, match="quota crawler exceeded for browser"):
        manager.acquire(browser=1, agent_id="crawler_1")
    with pytest.raises(Rejected, match="not enough matlab"):
        manager.acquire(matlab=2, agent_id="other")
    explanation = manager.explain(ResourceRequest(agent_id="other", resources={"browser": 2}))
    assert "browser" in explanation.changes[0].message


def test_local_applies_only_to_a_nodes_kind(manager):
    assert manager.acquire(matlab=1, agent_id="a", local=True).node_id == ""
    manager.register_node("here", {"browser": 9}, attributes={"hostname": os.uname().nodename})
    assert manager.acquire(browser=1, agent_id="a", local=True).node_id == "here"


def test_only_registration_creates_a_kind(manager):
    for misspelled in (
        lambda: manager.acquire(browsr=1, agent_id="a"),
        lambda: manager.allocate_many(
            [ResourceRequest(agent_id="a", resources={"browsr": 1})] * 9, largest_first=True
        ),
        lambda: manager.set_quota("team", {"browsr": 1}),
        lambda: manager.set_prices({"browsr": 1}),
        lambda: manager.usage_report(rates={"browsr": 1}),
        lambda: manager.reserve_resources("w", "earliest", "1h", {"browsr": 1}),
    ):
        with pytest.raises(InvalidRequest, match="did you mean browser"):
            misspelled()


def test_kind_keeps_its_scope_after_a_restart(embedded, manager):
    manager.close()
    with embedded().sync as reopened, pytest.raises(Rejected, match="both nodes and providers"):
        reopened.register_node("other", {"matlab": 1})


def test_number_of_kinds_is_limited(manager):
    room = KINDS_MAX - len(BASE_KINDS) - 2
    manager.register_node("many", {f"kind{number}": 1 for number in range(room)})
    with pytest.raises(Rejected, match="64"):
        manager.register_node("more", {"another": 1})


@pytest.mark.slow
def test_export_applies_without_changes(manager, tmp_path):
    (tmp_path / "export.yaml").write_text(manager.export_config())
    assert not manager.apply_config(tmp_path / "export.yaml")


@pytest.mark.slow
def test_budget_limits_a_custom_kind(manager):
    manager.set_quota("tester", {}, budgets={"browser": "1h/day"})
    with pytest.raises(Rejected, match="budget"):
        manager.acquire(browser=1, agent_id="tester_1", duration="2h")


@pytest.mark.slow
def test_unused_kinds_make_room_for_new_ones(manager):
    room = KINDS_MAX - len(BASE_KINDS) - 2
    for batch in ("first", "second", "third"):
        manager.register_node("many", {f"{batch}{number}": 1 for number in range(room)})
        manager.acquire({f"{batch}0": 1}, agent_id="a").release()
        manager.register_node("many", {"cpu": 1})
    with pytest.raises(InvalidRequest, match="first0"):
        manager.acquire({"first0": 1}, agent_id="a")
    assert manager.analyze_bottlenecks() is not None
