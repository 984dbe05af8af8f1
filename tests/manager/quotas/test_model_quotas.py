"""Quotas by GPU model, from the set-up file to reports."""

import pytest

from raftalloc import InvalidRequest, Rejected, ResourceRequest

SETUP = """
quotas:
  team: {"gpu:A100": 1, nominal: {"gpu:a100": 1}}
nodes:
  big: {gpu: 4, gpu_model: NVIDIA A100-SXM4}
  small: {gpu: 1, gpu_model: T4}
"""


@pytest.fixture
def manager(embedded, tmp_path):
    (tmp_path / "setup.yaml").write_text(SETUP)
    with embedded().sync as manager:
        manager.apply_config(tmp_path / "setup.yaml")
        yield manager


@pytest.mark.slow
def test_limit_shows_in_usage_rejections_and_explanations(manager):
    held = [manager.acquire(gpu=1, agent_id="team_1") for _ in range(2)]
    assert [each.node_id for each in held] == ["small", "big"]
    assert manager.get_quota_usage("team")["gpu:a100"].used == 1
    with pytest.raises(Rejected, match="quota team exceeded for gpu:a100"):
        manager.acquire(gpu=1, agent_id="team_1")
    explanation = manager.explain(ResourceRequest(agent_id="team_1", resources={"gpu": 1}))
    assert any("gpu:a100" in blocker.message for blocker in explanation.blockers)


def test_export_applies_without_changes(manager, tmp_path):
    (tmp_path / "export.yaml").write_text(manager.export_config())
    assert not manager.apply_config(tmp_path / "export.yaml")


def test_model_that_no_card_has_is_reported(manager, caplog):
    manager.set_quota("other", {"gpu:a1000": 1})
    assert "gpu:a1000 matches no card" in caplog.text


def test_only_quota_amounts_can_name_a_model(manager):
    with pytest.raises(InvalidRequest, match="gpu_models"):
        manager.acquire({"gpu:a100": 1}, agent_id="a")
    with pytest.raises(InvalidRequest, match="is a GPU model"):
        manager.register_node("n", {"gpu:a100": 1})
    with pytest.raises(InvalidRequest, match="cost"):
        manager.set_quota("team", {}, budgets={"gpu:a100": "1h/day"})


def test_bottleneck_names_the_model_and_its_quota(manager):
    for _ in range(3):
        manager.allocate_resources(ResourceRequest(agent_id="team_1", resources={"gpu": 1}))
    (bottleneck,) = manager.analyze_bottlenecks().bottlenecks
    assert (bottleneck.name, bottleneck.kind, bottleneck.increase) == ("team", "gpu:a100", 1)


def test_adjustment_raises_the_limit_of_a_model(manager):
    rule = "limit.gpu:a100>90%: limit.gpu:a100+1, for=10m, bound.gpu:a100=2"
    manager.set_quota("team", {"gpu:a100": 1}, adjustments={"full": rule})
    held = [manager.acquire(gpu=1, agent_id="team_1") for _ in range(3)]
    assert [each.node_id for each in held] == ["small", "big", "big"]
