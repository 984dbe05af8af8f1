"""Existing data stays on rules version 1 until it is raised. New data starts on version 2."""

from __future__ import annotations

import json
import shutil

import pytest
from typer.testing import CliRunner

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import free_ports
from raftalloc.cli.main import app
from raftalloc.server.wiring import components
from tests.compat.test_fixtures import FIXTURES
from tests.compat.write_fixtures import Deployment

NEW_FEATURES = ("limit set openai requests=600/min", "queue set --cpu-threshold 80")
REMEDY = "admin raise-rules 2"


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("source", ["data", "backup"])
def test_released_data_rejects_new_features_until_raised(source, tmp_path, capfd, monkeypatch):
    monkeypatch.chdir(tmp_path)
    deployment = Deployment(tmp_path, free_ports(3))
    if source == "data":
        shutil.copytree(FIXTURES / "data", tmp_path / "data")
    else:
        shutil.copy(FIXTURES / "backup.bin", tmp_path)
        deployment.offline("restore backup.bin -c cluster.toml")

    def cli(command, exit_code=0):
        result = CliRunner().invoke(
            app, [*command.split(), "--endpoint", deployment.endpoint, "--timeout", "60"]
        )
        assert result.exit_code == exit_code, result.output
        return " ".join(result.output.split())

    with deployment.running():
        for command in NEW_FEATURES:
            assert REMEDY in cli(command, exit_code=1)
        assert json.loads(cli("limit list --json"))["limits"] == []
        assert REMEDY in cli("status")
        assert "raise-rules" in capfd.readouterr().err
        cli(REMEDY)
    with deployment.running():
        for command in NEW_FEATURES:
            cli(command)
        assert REMEDY not in cli("status")
    assert "raise-rules" not in capfd.readouterr().err


async def rules_version(manager):
    return (await manager.client.admin.status()).rules_version


def test_new_data_starts_on_version_2(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            assert await rules_version(manager) == 2

    run(scenario())


@pytest.mark.parametrize(
    "action",
    [
        lambda manager: manager.raise_rules(),
        lambda manager: manager.set_rate_limit("openai", requests="600/min"),
        lambda manager: manager.set_queue(cpu_threshold=80),
    ],
    ids=["method", "new command", "new field"],
)
def test_embedded_data_moves_on_request_or_first_use(action, run, tmp_path, monkeypatch):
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
            assert await rules_version(manager) == 2

    run(scenario())
