"""Files beside the copied example take effect, or a warning names them."""

import shutil

import pytest

from raftalloc import SyncResourceManager
from raftalloc.config import load_config
from raftalloc.errors import ConfigError
from raftalloc.server.setup.plan import Plan
from scripts.reference import ROOT

LIMITS = "limits:\n  agent_types:\n    policy_analyzer: {cpu: 8}\n"


@pytest.fixture
def main(tmp_path):
    (tmp_path / "resource_limits.yaml").write_text(LIMITS)
    example = ROOT / "config/resource_manager.yaml.example"
    return shutil.copy(example, tmp_path / "resource_manager.yaml")


def notes(path):
    plan = Plan(load_config(path, {}, embedded=True))
    plan.initial_commands()
    return plan.notes


def test_a_file_beside_the_example_overrides_it(main):
    commands = Plan(load_config(main, {}, embedded=True)).initial_commands()
    assert "(('api_quota', 4000000), ('cpu', 8000), ('memory', 49152))" in repr(commands)
    assert notes(main) == []


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("#", "resource_limits.yaml is not read"),
        ("include: [resource_limits.yaml] #", "overrides limits.agent_types.policy_analyzer.cpu"),
    ],
)
def test_a_file_without_effect_is_named(main, line, problem):
    main.write_text(main.read_text().replace("overrides:", line))
    (note,) = notes(main)
    assert problem in note


def test_capacity_above_the_rate_limit_is_named(main):
    policies = "policies: {throttling: {api_rate_limit: 600}}"
    main.with_name("allocation_policies.yaml").write_text(policies)
    assert "api_quota=1000/min, but rate limit llm allows 600/min" in notes(main)[0]


def test_five_agents_fit_under_the_rate_limit_without_a_warning(main, caplog):
    policies = "policies: {throttling: {api_rate_limit: 1000}}"
    main.with_name("allocation_policies.yaml").write_text(policies)
    with SyncResourceManager(config_path=main) as manager:
        held = [
            manager.acquire(cpu=4, api_quota=1000, agent_id=f"agent{number}") for number in range(5)
        ]
        assert all(held)
    assert [each.message for each in caplog.records if each.levelname == "WARNING"] == []


def test_a_file_cannot_override_itself(main):
    main.write_text("overrides: resource_manager.yaml")
    with pytest.raises(ConfigError, match="includes itself"):
        notes(main)
