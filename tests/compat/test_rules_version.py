"""Existing data keeps its rules version until it is raised. New data starts on the newest."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from raftalloc import ResourceManager
from raftalloc.cli.replicas.ports import free_ports
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.server.wiring import components
from tests.compat.deployment import Deployment

FIXTURES = Path(__file__).with_name("fixtures")
NEW_FEATURES = ("limit set openai requests=600/min", "queue set --cpu-threshold 80")
RAISE_TO_NEWEST = f"admin raise-rules {RULES_VERSION}"


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("source", ["data", "backup"])
def test_released_data_rejects_new_features_until_raised(source, tmp_path, capfd):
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

    with deployment.running():
        for command in NEW_FEATURES:
            assert "admin raise-rules 2" in cli(command, exit_code=1)
        assert json.loads(cli("limit list --json"))["limits"] == []
        assert RAISE_TO_NEWEST in cli("status")
        assert "raise-rules" in capfd.readouterr().err
        cli(RAISE_TO_NEWEST)
    with deployment.running():
        for command in NEW_FEATURES:
            cli(command)
        assert RAISE_TO_NEWEST not in cli("status")
    assert "raise-rules" not in capfd.readouterr().err


async def rules_version(manager):
    return (await manager.client.admin.status()).rules_version


def test_new_data_starts_on_the_newest_rules(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            assert await rules_version(manager) == RULES_VERSION

    run(scenario())


@pytest.mark.parametrize(
    ("action", "version"),
    [
        (lambda manager: manager.raise_rules(), RULES_VERSION),
        (lambda manager: manager.set_rate_limit("openai", requests="600/min"), 2),
        (lambda manager: manager.set_queue(cpu_threshold=80), 2),
    ],
    ids=["method", "new command", "new field"],
)
def test_embedded_data_moves_on_request_or_first_use(action, version, run, tmp_path, monkeypatch):
    async def scenario():
        with monkeypatch.context() as patched:
            patched.setattr(components, "RULES_VERSION", 1)
            async with ResourceManager(data_dir=tmp_path):
                pass
        async with ResourceManager(data_dir=tmp_path) as manager:
            await manager.set_quota("team", {"cpu": 1})
            await manager.set_queue(order="priority")
            assert await rules_version(manager) == 1
            await action(manager)
            assert await rules_version(manager) == version

    run(scenario())
