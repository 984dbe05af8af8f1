"""The order in which commands and managers look for the user's cluster."""

import json
import os
import re
import shlex
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from google.protobuf import descriptor_pool

from raftalloc import ConfigError, Rejected, SyncResourceManager, Unavailable
from raftalloc.cli import connection
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.output import Exit
from raftalloc.config import find_client_tls
from raftalloc.config.user import SavedConnection, connection_path, save_connection
from raftalloc.manager.backend import Target, find_cluster
from raftalloc.manager.setup_guard import SETUP_METHODS
from raftalloc.security.files import Pem

SAVED = SavedConnection(("saved.invalid:7001",), "alice")
NO_ARGUMENTS = Target(None, None, None, None)


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)


@pytest.fixture
def settings():
    path = Path("settings.yaml").absolute()
    path.write_text("nodes: {box: {cpu: 4}}")
    return path


def record_cluster(directory: Path, **options) -> LocalCluster:
    """Leave a cluster as `up` and a reboot do."""
    cluster = LocalCluster.create(directory, replicas=1, any_ports=True, **options)
    cluster.ensure_certificates()
    cluster._write_run_file()
    cluster.record_for_user()
    return cluster


def save(connection: SavedConnection = SAVED) -> None:
    save_connection(connection, Pem(b"ca", b"certificate", b"key"))


def found_by_all() -> list[str]:
    """Return the endpoints on which a command and a manager agree."""
    endpoints = connection.find_cluster(None, None).endpoints
    assert find_cluster(NO_ARGUMENTS).endpoints == endpoints
    return list(endpoints)


def test_each_source_overrides_the_later_ones(tmp_path, monkeypatch):
    assert connection.find_cluster(None, None).source.kind == "default"
    assert find_cluster(NO_ARGUMENTS) is None
    started = record_cluster(tmp_path / "a")
    assert found_by_all() == started.endpoints
    save()
    assert found_by_all() == list(SAVED.endpoints)
    local = record_cluster(Path("local"))
    assert found_by_all() == local.endpoints
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", "a:1,b:2")
    assert found_by_all() == ["a:1", "b:2"]
    assert connection.find_cluster(None, ["a:1,b:2"]).source.kind == "environment"
    assert connection.find_cluster(None, ["c:3"]).source.kind == "option"


def test_endpoints_find_the_certificates_of_their_own_cluster(tmp_path):
    first = record_cluster(tmp_path / "a")
    second = record_cluster(tmp_path / "b")
    save()
    assert find_client_tls(first.endpoints) == first.tls
    assert find_client_tls(second.endpoints) == second.tls
    assert find_client_tls(SAVED.endpoints) == SAVED.tls
    assert find_client_tls(["other.invalid:7001"]) is None


@pytest.mark.parametrize("words", [["status"], ["node", "list"], ["run", "cpu=1"]])
def test_command_names_the_restart_of_a_stopped_cluster(tmp_path, raftalloc, words):
    record_cluster(tmp_path / "a b")
    job = ["--", "true"] if "run" in words else []
    result = raftalloc(*words, "--timeout", "0.1", *job)
    assert result.exit_code == Exit.UNAVAILABLE
    assert (
        f"is stopped; restart it with `raftalloc up --detach -d '{tmp_path}/a b'`" in result.output
    )


@pytest.mark.parametrize("config_path", [None, "settings.yaml"])
@pytest.mark.parametrize(
    "call",
    [
        lambda manager: manager.initialize(),
        lambda manager: manager.start_resource_tracking(),
        lambda manager: manager.acquire(cpu=1, agent_id="a"),
        lambda manager: manager.acquire(gpu="10Gi", agent_id="a", local=True),
    ],
)
def test_manager_names_the_restart_of_a_stopped_cluster(tmp_path, settings, config_path, call):
    record_cluster(tmp_path / "a", include=settings)
    manager = SyncResourceManager(config_path=config_path, timeout=0.1)
    with pytest.raises(Unavailable, match=f"`raftalloc up --detach -d {tmp_path}/a`"):
        call(manager)
    manager.close()


def test_invited_user_is_not_told_to_start_a_cluster(tmp_path, raftalloc):
    cluster = record_cluster(tmp_path / "a")
    cluster.forget()
    files = cluster.tls
    pem = Pem(*(Path(each).read_bytes() for each in (files.ca, files.certificate, files.key)))
    save_connection(SavedConnection(tuple(cluster.endpoints), "alice"), pem)
    printed = raftalloc("node", "list", "--timeout", "0.1").output
    assert "ask its owner" in printed
    assert "raftalloc up" not in printed


def test_file_of_a_cluster_that_is_down_is_embedded_only_on_request(tmp_path, settings, raftalloc):
    record_cluster(tmp_path / "a", include=settings)
    raftalloc("down", "-d", str(tmp_path / "a"))
    with pytest.raises(ConfigError, match=f"raftalloc up --detach -d {tmp_path}/a") as raised:
        SyncResourceManager(config_path=settings).list_nodes()
    data_dir = re.search("data_dir='(.*?)'", str(raised.value))[1]
    with SyncResourceManager(config_path=settings, data_dir=data_dir) as manager:
        assert manager.client.endpoints == ("in-process",)


def test_deleted_cluster_is_forgotten(tmp_path):
    record_cluster(tmp_path / "a")
    shutil.rmtree(tmp_path / "a")
    assert find_cluster(NO_ARGUMENTS) is None


def test_cluster_without_its_settings_is_an_error_until_down(tmp_path, settings, raftalloc):
    record_cluster(tmp_path / "a", include=settings)
    settings.unlink()
    with pytest.raises(ConfigError, match=f"raftalloc down -d {tmp_path}/a"):
        find_cluster(NO_ARGUMENTS)
    assert raftalloc("down", "-d", str(tmp_path / "a")).exit_code == Exit.OK
    assert find_cluster(NO_ARGUMENTS) is None


@pytest.mark.parametrize("is_invited", [False, True])
def test_up_leaves_the_ports_of_a_stopped_cluster_free(tmp_path, raftalloc, is_invited):
    cluster = record_cluster(tmp_path / "a")
    if is_invited:
        cluster.forget()
        save(SavedConnection(tuple(cluster.endpoints), "alice"))
    Path("local").mkdir()
    shutil.copy(cluster.config.path, "local")
    result = raftalloc("up", "--detach")
    assert "a new, empty cluster cannot start" in result.output
    assert ("ask its owner" if is_invited else f"up --detach -d {tmp_path}/a") in result.output
    assert not Path("local/data").exists()


def test_up_refuses_the_file_of_a_running_embedded_replica(settings, raftalloc):
    with SyncResourceManager(config_path=settings):
        result = raftalloc("up", "--detach", "--any-ports", "--config", str(settings))
    assert f"in use by pid {os.getpid()}" in result.output
    assert not Path("local/data").exists()


def test_several_running_clusters_are_named_instead_of_guessed(tmp_path, raftalloc):
    record_cluster(tmp_path / "a")
    record_cluster(tmp_path / "b")
    result = raftalloc("node", "list", "--json")
    assert result.exit_code == Exit.USAGE
    assert f"{tmp_path / 'a'}, {tmp_path / 'b'}" in json.loads(result.stdout)["error"]["message"]
    with pytest.raises(ConfigError, match="several clusters"):
        find_cluster(NO_ARGUMENTS)


def run_before_up() -> None:
    with SyncResourceManager() as manager, pytest.raises(Rejected):
        manager.acquire(cpu=1, agent_id="a", local=True)


def test_failed_run_does_not_hide_a_later_cluster(tmp_path, monkeypatch, caplog):
    run_before_up()
    cluster = record_cluster(tmp_path / "a")
    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(find_cluster, [NO_ARGUMENTS] * 3))
    assert not caplog.text
    monkeypatch.delattr("raftalloc.server.blank_data.is_blank")  # The result is cached.
    assert found_by_all() == cluster.endpoints


def test_blank_data_counts_while_it_is_open(tmp_path):
    with SyncResourceManager():
        record_cluster(tmp_path / "a")
        assert find_cluster(NO_ARGUMENTS) is None


@pytest.mark.parametrize(
    "change",
    [
        lambda manager: manager.register_node("postgres", {"db_connections": 1}, provider=True),
        lambda manager: manager.set_quota("site", {}),
        lambda manager: manager.set_quota("default", {"cpu": 0}),
        lambda manager: manager.set_queue(grace="2s"),
        lambda manager: manager.create_pool("spare"),
    ],
)
def test_data_that_was_blank_counts_after_a_change(tmp_path, change):
    run_before_up()
    record_cluster(tmp_path / "a")
    assert find_cluster(NO_ARGUMENTS)
    with SyncResourceManager(data_dir="raftalloc-data/local") as manager:
        change(manager)
    assert find_cluster(NO_ARGUMENTS) is None


def test_unreadable_data_counts(tmp_path):
    run_before_up()
    record_cluster(tmp_path / "a")
    shutil.rmtree("raftalloc-data/local/raft")
    assert find_cluster(NO_ARGUMENTS) is None


@pytest.mark.parametrize("is_saved", [False, True])
def test_embedded_data_is_refused_beside_a_cluster_and_both_remedies_work(tmp_path, is_saved):
    with SyncResourceManager() as manager:
        manager.register_node("box", {"cpu": 1})
    if is_saved:
        save()
    else:
        record_cluster(tmp_path / "a")
    with pytest.raises(ConfigError, match="neither knows the other's grants") as raised:
        SyncResourceManager().acquire(cpu=1, agent_id="a")
    data_dir = re.search("data_dir='(.*?)'", str(raised.value))[1]
    with SyncResourceManager(data_dir=data_dir) as manager:
        assert manager.acquire(cpu=1, agent_id="a").node_id == "box"
    subprocess.run(shlex.split(re.search("`(mv .*?)`", str(raised.value))[1]), check=True)
    assert find_cluster(NO_ARGUMENTS).endpoints


def test_embedded_data_is_used_beside_a_damaged_saved_connection():
    with SyncResourceManager() as manager:
        manager.register_node("box", {"cpu": 1})
    save()
    assert find_cluster(NO_ARGUMENTS) is None
    connection_path().write_text("")
    with SyncResourceManager() as manager:
        assert manager.list_nodes()


@pytest.mark.parametrize(
    ("directory", "is_named", "error"),
    [
        ("a/local", False, ConfigError),
        ("local", False, ConfigError),
        ("elsewhere/local", False, Unavailable),
        ("a/local", True, Unavailable),
    ],
)
def test_set_up_of_a_cluster_found_elsewhere_is_refused(tmp_path, directory, is_named, error):
    cluster = record_cluster(tmp_path / directory)
    manager = SyncResourceManager(
        config_path=cluster.config.path if is_named else None, timeout=0.05
    )
    with pytest.raises(Unavailable):
        manager.acquire(cpu=1, agent_id="a")
    with pytest.raises(error):
        manager.delete_quota("lab")
    with pytest.raises(error):
        manager.register_node("invented", {"cpu": 1})
    manager.close()


@pytest.mark.parametrize("service", SETUP_METHODS)
def test_guarded_methods_exist(service):
    described = descriptor_pool.Default().FindServiceByName(f"raftalloc.api.v1.{service}")
    assert set(SETUP_METHODS[service]) <= set(described.methods_by_name)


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
        assert f"creating a new, empty cluster in {directory}" in started.output
        assert "--directory" in raftalloc("down").stdout
        status = json.loads(raftalloc("status", "--json").stdout)
    finally:
        raftalloc("down", "-d", directory)
    assert status["leader"] == "n1"
    assert status["connection"] == {"source": "running", "path": directory}
    assert find_cluster(NO_ARGUMENTS) is None
