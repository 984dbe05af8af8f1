"""Data of any release moves to the newest rules without a command, unless they are held."""

import shutil
from pathlib import Path

import pytest

from raftalloc import ResourceManager
from raftalloc.cli.replicas.ports import free_ports
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.server.wiring import components
from tests.compat.deployment import Deployment

FIXTURES = Path(__file__).with_name("fixtures")
NEW_FEATURES = ("limit set openai requests=600/min", "queue set --cpu-threshold 80")
HOLD = "RAFTALLOC_UPGRADE_RULES"


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("source", ["data", "backup"])
def test_first_release_has_the_previous_rules_while_held_and_then_the_newest(
    source, tmp_path, monkeypatch
):
    deployment = Deployment(tmp_path, free_ports(3))
    if source == "data":
        shutil.copytree(FIXTURES / "data", tmp_path / "data")
    else:
        shutil.copy(FIXTURES / "backup.bin", tmp_path)
        deployment.offline("restore backup.bin -c cluster.toml")

    def cli(command, exit_code=0):
        result = deployment.invoke(
            f"{command} --endpoint {deployment.endpoint} --timeout 60", exit_code
        )
        return " ".join(result.output.split())

    monkeypatch.setenv(HOLD, "hold")
    with deployment.running():
        for command in NEW_FEATURES:
            cli(command)
        for command in ("price set cpu=1", "price set cpu=2", "limit set openai concurrency=3"):
            cli(command)
        assert f"stays on rules version {PREVIOUS_RULES} until n1" in cli("status")
    monkeypatch.delenv(HOLD)
    with deployment.running():
        cli("price set cpu=3")
        assert f'"rules_version": {RULES_VERSION}' in cli("status --json")
        assert "stays on rules" not in cli("status")


async def rules_version(manager):
    return (await manager.client.admin.status()).rules_version


def test_new_data_starts_on_the_newest_rules(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            assert await rules_version(manager) == RULES_VERSION

    run(scenario())


@pytest.mark.parametrize("stored", [1, 7, PREVIOUS_RULES])
def test_embedded_data_has_the_newest_rules_before_its_first_call(
    stored, run, tmp_path, monkeypatch
):
    async def scenario():
        with monkeypatch.context() as older_release:
            older_release.setattr(components, "RULES_VERSION", stored)
            async with ResourceManager(data_dir=tmp_path) as manager:
                assert await rules_version(manager) == stored
        async with ResourceManager(data_dir=tmp_path) as manager:
            assert await rules_version(manager) == RULES_VERSION

    run(scenario())


def test_held_replica_creates_data_on_the_previous_rules(run, tmp_path, monkeypatch):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            assert await rules_version(manager) == PREVIOUS_RULES

    monkeypatch.setenv(HOLD, "hold")
    run(scenario())
