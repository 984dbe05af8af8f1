"""Limits on `kind.*`, from the set-up file to reports."""

import pytest

from raftalloc import ConfigError, InvalidRequest, Rejected

SETUP = """
quotas:
  team: {disk.*: 100Gi, licence.*: 1, agent_limits: {disk.*: 80Gi}}
nodes:
  box: {disk.hdd: 3000, disk.ssd: 500, licence.matlab: 2}
"""


@pytest.fixture
def manager(embedded, tmp_path):
    (tmp_path / "setup.yaml").write_text(SETUP)
    with embedded().sync as manager:
        manager.apply_config(tmp_path / "setup.yaml")
        yield manager


def test_limit_shows_in_usage_rejections_and_advice(manager):
    with manager.acquire({"disk.hdd": 60}, agent_id="team_1"):
        assert manager.get_quota_usage("team")["disk.*"].used == 60
        with pytest.raises(Rejected, match=r"disk\.hdd, disk\.ssd"):
            manager.acquire({"disk.ssd": 60}, agent_id="team_2")
    (bottleneck,) = manager.analyze_bottlenecks().bottlenecks
    assert bottleneck.kind == "disk.*"
    assert bottleneck.increase >= 20


def test_export_applies_without_changes(manager, tmp_path):
    (tmp_path / "export.yaml").write_text(manager.export_config())
    assert not manager.apply_config(tmp_path / "export.yaml")


def test_only_limits_can_name_a_sum(manager, tmp_path):
    (tmp_path / "prices.yaml").write_text("prices: {rates: {disk.*: 1}}")
    for call in (
        lambda: manager.acquire({"disk.*": 1}, agent_id="a"),
        lambda: manager.register_node("n", {"disk.*": 1}),
        lambda: manager.set_quota("a", {}, nominal={"disk.*": 1}),
        lambda: manager.set_quota("a", {}, budgets={"disk.*": "1h/day"}),
        lambda: manager.set_quota("a", {"api_quota.*": "100/day"}),
        lambda: manager.apply_config(tmp_path / "prices.yaml"),
    ):
        with pytest.raises((ConfigError, InvalidRequest), match="subtypes"):
            call()
    for kind in ("gpu.*", "unknown.*", "disk.s*"):
        with pytest.raises(InvalidRequest, match="not a valid resource kind"):
            manager.set_quota("a", {kind: 1})


def test_either_spelling_edits_the_limit_on_a_sum(manager):
    manager.set_quota("team", {"disk": 200})
    assert manager.get_quota_usage("team")["disk.*"].limit == 200
    manager.set_quota("other", {"disk": 100})
    manager.set_quota("other", {"disk.*": 300})
    manager.acquire({"disk.hdd": 300}, agent_id="other_1").release()
    manager.set_quota("other", {"disk": None})
    manager.acquire({"disk.hdd": 900}, agent_id="other_1").release()
