"""A data directory and a backup written by release 0.1.0 open without loss and accept new writes."""

import json
import shutil
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import free_ports
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.security.key_files import create_key_file
from tests.compat.deployment import Deployment
from tests.compat.surface import differences
from tests.keys import file_contents

pytestmark = pytest.mark.cluster

FIXTURES = Path(__file__).with_name("fixtures")
EXPECTED = json.loads((FIXTURES / "expected.json").read_text(encoding="utf-8"))


def assert_complete_and_usable(deployment):
    with deployment.running():
        results = {query: deployment.online(query) for query in EXPECTED["queries"]}
        assert list(differences(EXPECTED["queries"], results)) == []
        # This fits the quota only after the stored allocation is released.
        request = "submit cpu=6 --agent auditor_3"
        assert "QUOTA_EXCEEDED" in json.dumps(deployment.online(request, exit_code=1))
        first, *others = EXPECTED["queries"]["allocation list"]["allocations"]
        deployment.online(f"allocation release {first['id']}")
        deployment.online(request)
    with deployment.running():
        *kept, new = deployment.online("allocation list")["allocations"]
    assert [one["id"] for one in kept] == [one["id"] for one in others]
    assert new["agent_id"] == "auditor_3"
    assert new["fencing_token"] > max(one["fencing_token"] for one in others)


@pytest.mark.slow
def test_released_data_directory_opens(tmp_path, capfd):
    shutil.copytree(FIXTURES / "data", tmp_path / "data")
    deployment = Deployment(tmp_path, free_ports(3))
    verified = deployment.offline("log verify data/n1")
    assert list(differences(EXPECTED["log verify"], verified)) == []
    assert_complete_and_usable(deployment)
    # Recovery falls back to the event log if it cannot read a snapshot, which would hide a format change.
    (snapshot,) = FIXTURES.glob("data/n1/events/snapshots/snap-*")
    assert f"snapshot_index={int(snapshot.name.removeprefix('snap-'))}" in capfd.readouterr().err


@pytest.mark.slow
def test_released_data_directory_can_be_encrypted(tmp_path, monkeypatch):
    shutil.copytree(FIXTURES / "data", tmp_path / "data")
    monkeypatch.setenv("RAFTALLOC_ENCRYPTION_KEY_FILE", str(tmp_path / "keys"))
    create_key_file(tmp_path / "keys")
    deployment = Deployment(tmp_path, free_ports(3))
    with deployment.running():
        results = {query: deployment.online(query) for query in EXPECTED["queries"]}
    assert list(differences(EXPECTED["queries"], results)) == []
    assert not any(b"auditor" in content for content in file_contents(tmp_path / "data").values())


@pytest.mark.slow
def test_released_data_directory_restores_on_the_newest_rules(tmp_path):
    deployment = Deployment(tmp_path, free_ports(3), "restored")
    restored = deployment.offline(f"restore '{FIXTURES}/data/n1' -c cluster.toml")
    assert restored["index"] == EXPECTED["log verify"]["last_index"]
    with deployment.running():
        results = {query: deployment.online(query) for query in EXPECTED["queries"]}
        deployment.online("submit cpu=1 --agent new_1")
        (status,) = deployment.online("status")["replicas"].values()
    assert list(differences(EXPECTED["queries"], results)) == []
    assert status["rules_version"] == RULES_VERSION
    assert int(status["grants_total"]) == restored["restore_index"] + 1


@pytest.mark.slow
def test_released_backup_restores(tmp_path):
    shutil.copy(FIXTURES / "backup.bin", tmp_path)
    deployment = Deployment(tmp_path, free_ports(3), "restored")
    restored = deployment.offline("restore backup.bin -c cluster.toml")
    assert list(differences(EXPECTED["restore"], restored)) == []
    assert_complete_and_usable(deployment)
