"""The order in which commands and managers look for the user's cluster."""

import json
import os
from pathlib import Path

import pytest

from raftalloc import ConfigError, SyncResourceManager
from raftalloc.agent.host import process_start_ticks
from raftalloc.cli.discovery import DEFAULT_ENDPOINTS, find_endpoints
from raftalloc.cli.local_cluster import LocalCluster, Process
from raftalloc.cli.output import Exit
from raftalloc.config import find_client_tls
from raftalloc.config.user import (
    SavedConnection,
    connection_path,
    load_allocator_records,
    save_connection,
)
from raftalloc.manager.backend import Target, find_cluster
from raftalloc.security.files import Pem

SAVED = SavedConnection(("saved.invalid:7001",), "alice")
NO_ARGUMENTS = Target(None, None, None, None)


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)


def record_cluster(directory: Path, pid: int = 0) -> LocalCluster:
    """Record a cluster as `up` does. This process stands in for its replica."""
    config = LocalCluster.create(directory, replicas=1, any_ports=True).config
    process = Process(pid or os.getpid(), process_start_ticks(os.getpid()))
    cluster = LocalCluster(directory, config, {"n1": process})
    cluster.ensure_certificates()
    cluster._write_run_file()
    cluster.record_for_user()
    return cluster


def save(connection: SavedConnection = SAVED) -> None:
    save_connection(connection, Pem(b"ca", b"certificate", b"key"))


def test_each_source_overrides_the_later_ones(tmp_path, monkeypatch):
    assert find_endpoints()[1].kind == "default"
    running = record_cluster(tmp_path / "a")
    assert find_endpoints()[0] == tuple(running.endpoints)
    save()
    assert find_endpoints()[0] == SAVED.endpoints
    local = record_cluster(Path("local"))
    assert find_endpoints()[0] == tuple(local.endpoints)
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", "a:1,b:2")
    assert find_endpoints(["a:1,b:2"])[1].kind == "environment"
    assert find_endpoints(["c:3"])[1].kind == "option"


def test_endpoints_find_the_certificates_of_their_own_cluster(tmp_path):
    first = record_cluster(tmp_path / "a")
    second = record_cluster(tmp_path / "b")
    save()
    assert find_client_tls(first.endpoints) == first.tls
    assert find_client_tls(second.endpoints) == second.tls
    assert find_client_tls(SAVED.endpoints) == SAVED.tls
    assert find_client_tls(["other.invalid:7001"]) is None


def test_dead_cluster_is_ignored_and_forgotten(tmp_path):
    cluster = record_cluster(tmp_path / "a", pid=1 << 30)
    assert find_client_tls(cluster.endpoints) is None
    assert find_endpoints()[0] == DEFAULT_ENDPOINTS
    assert load_allocator_records() == []


def test_several_running_clusters_are_named_instead_of_guessed(tmp_path, raftalloc):
    record_cluster(tmp_path / "a")
    record_cluster(tmp_path / "b")
    result = raftalloc("node", "list", "--json")
    assert result.exit_code == Exit.USAGE
    assert f"{tmp_path / 'a'}, {tmp_path / 'b'}" in json.loads(result.stdout)["error"]["message"]


def test_manager_uses_a_saved_connection_but_not_a_running_cluster(tmp_path):
    record_cluster(tmp_path / "a")
    assert find_cluster(NO_ARGUMENTS) is None
    save()
    assert find_cluster(NO_ARGUMENTS) == Target(None, SAVED.endpoints, None, SAVED.tls)


def test_manager_keeps_its_embedded_data_and_warns_on_a_joined_machine(caplog):
    with SyncResourceManager():
        assert not caplog.text
    save(SavedConnection(SAVED.endpoints, "alice", node_id="gpu2"))
    with SyncResourceManager() as manager:
        assert manager.client.endpoints == ("in-process",)
    assert "the node gpu2" in caplog.text


def test_embedded_manager_warns_about_a_cluster_in_another_directory(tmp_path, caplog):
    cluster = record_cluster(tmp_path / "a")
    with SyncResourceManager():
        assert f"config_path={cluster.config.path!r}" in caplog.text


@pytest.mark.parametrize("content", ["", "[]", '{"endpoints": "a:1"}', '{"endpoints": []}'])
def test_damaged_connection_is_an_error_and_not_a_private_allocator(content):
    save()
    connection_path().write_text(content)
    with pytest.raises(ConfigError, match="is damaged"):
        find_cluster(NO_ARGUMENTS)
    assert find_client_tls(["other.invalid:7001"]) is None


@pytest.mark.slow
@pytest.mark.cluster
def test_commands_but_not_down_find_a_cluster_from_any_directory(tmp_path, raftalloc):
    directory = str(tmp_path / "team" / "local")
    try:
        started = raftalloc("up", "-d", directory, "-n", "1", "--detach", "--any-ports")
        assert started.exit_code == Exit.OK, started.output
        assert "--directory" in raftalloc("down").stdout
        status = json.loads(raftalloc("status", "--json").stdout)
    finally:
        raftalloc("down", "-d", directory)
    assert status["leader"] == "n1"
    assert status["connection"] == {"source": "running", "path": directory}
    assert find_endpoints()[0] == DEFAULT_ENDPOINTS
