"""After an ordinary accident, `up` serves the same data, or refuses with a remedy that works."""

import asyncio
import errno
import json
import os
import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from raftalloc.cli.commands.cluster import readiness, up
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.cli.output import Exit
from raftalloc.cli.replicas.directory import lock_directory
from raftalloc.cli.replicas.generated_config import update_include
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.cli.replicas.run_file import RunFile
from raftalloc.security.key_files import create_key_file
from raftalloc.server.main import EXIT_DIRECTORY, main
from tools.support.volumes import leave_free
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

LOCAL = Path("local")
CONFIG = LOCAL / "group.toml"
DATA_DIR = "RAFTALLOC_STORAGE_DATA_DIR"
KEY_FILE = "RAFTALLOC_ENCRYPTION_KEY_FILE"
SIZES = [1, pytest.param(3, marks=pytest.mark.heavy)]


class Site:
    """A cluster in ./local that holds one quota."""

    def __init__(self, raftalloc):
        self._raftalloc = raftalloc

    def succeed(self, *words):
        result = self._raftalloc(*words)
        assert result.exit_code == Exit.OK, result.output
        return result

    def start(self, size):
        self.succeed("up", "--detach", "--any-ports", "-n", str(size))
        self.succeed("quota", "set", "vision", "cpu=4")

    def refusal(self, option="--restart"):
        """Assert that `up` fails without stopping or starting a replica, and return its message."""
        before = pids()
        result = self._raftalloc("up", option)
        assert result.exit_code != Exit.OK
        assert pids() == before
        return " ".join(result.stderr.split())

    def recover(self, option="--restart"):
        """Assert that `up` serves the same data, and return the replicas that it restarted."""
        result = self.succeed("up", option)
        assert "vision" in self.succeed("quota", "list").stdout
        return re.findall(r"restarting (\w+)", result.stderr)


@pytest.fixture
def site(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    monkeypatch.setattr(readiness, "SETTLE_SECONDS", 3)
    yield Site(raftalloc)
    raftalloc("down")


def pids():
    return {each.pid for each in RunFile.read(LOCAL).replicas.values() if each.alive()}


def crash():
    asyncio.run(LocalCluster.find(LOCAL).stop_replicas(seconds=0))


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def change_port(kind, replica_id="n1"):
    old = getattr(LocalCluster.find(LOCAL).config.replica(replica_id), kind)
    (port,) = free_ports(1)
    CONFIG.write_text(CONFIG.read_text().replace(str(old), f"{HOST}:{port}"))
    return port


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_forgotten_variable_stops_no_replica(site, monkeypatch, tmp_path, size):
    create_key_file(tmp_path / "keys")
    monkeypatch.setenv(KEY_FILE, str(tmp_path / "keys"))
    monkeypatch.setenv(DATA_DIR, str(tmp_path / "elsewhere"))
    site.start(size)
    remedy = f"{DATA_DIR}={tmp_path}/elsewhere"
    with monkeypatch.context() as shell:
        shell.delenv(KEY_FILE)
        assert "key" in site.refusal()
        assert main(["--config", str(CONFIG), "--replica", "n1", "--check"]) == EXIT_DIRECTORY
    with monkeypatch.context() as shell:
        shutil.copytree(
            "elsewhere", "copy", ignore=shutil.ignore_patterns("ballast", "events", "rollups")
        )
        shell.setenv(DATA_DIR, str(tmp_path / "copy"))
        assert remedy in site.refusal()
        shell.delenv(DATA_DIR)
        assert remedy in site.refusal()
        site.succeed("up", "--detach")
        crash()
        assert remedy in site.refusal()
        assert remedy in site.refusal("--detach")
    site.recover()


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_interrupted_restart_leaves_no_replica_down(site, raftalloc, monkeypatch, size):
    def interrupt_too(cluster, *arguments):
        signal.raise_signal(signal.SIGINT)
        return send(cluster, *arguments)

    site.start(size)
    before = pids()
    send = LocalCluster.signal
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    with monkeypatch.context() as patch:
        patch.setattr(LocalCluster, "signal", interrupt_too)
        result = raftalloc("up", "--restart")
    signal.signal(signal.SIGINT, handler)
    assert result.exit_code == Exit.INTERRUPTED
    assert len(pids()) == size
    assert len(pids() - before) == 1
    site.recover("--detach")


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_replica_with_a_new_port_is_restarted_first_once_the_port_is_free(site, size):
    site.start(size)
    with socket.create_server((HOST, change_port("grpc", f"n{size}"))):
        assert "is in use" in site.refusal()
    assert "raftalloc down" in site.refusal("--detach")
    assert site.recover()[0] == f"n{size}"


@pytest.mark.heavy
def test_change_that_cannot_roll_is_applied_by_down_and_up(site):
    site.start(3)
    change_port("raft")
    assert "raft address" in site.refusal()
    CONFIG.write_text(CONFIG.read_text() + '[tls]\nmode = "off"\n')
    assert re.search("TLS.*raftalloc down.*raftalloc up", site.refusal())
    site.succeed("down")
    site.recover("--detach")


@pytest.mark.heavy
def test_replica_on_the_wrong_data_is_restarted_first(site, monkeypatch, tmp_path):
    site.start(3)
    with monkeypatch.context() as shell:
        shell.setenv(DATA_DIR, str(tmp_path / "wrong"))
        asyncio.run(LocalCluster.find(LOCAL).restart_replica("n3"))
    site.succeed("up", "--detach")
    assert site.recover()[0] == "n3"


@pytest.mark.slow
def test_full_disk_is_named_and_leaves_no_unrecorded_replica(volume, site, raftalloc, monkeypatch):
    monkeypatch.chdir(volume)
    site.start(1)
    workers = psutil.Process(*pids()).children(recursive=True)
    crash()
    # The store outlives its replica, and writes and deletes files as it closes.
    asyncio.run(until(lambda: all(map(has_exited, workers))))
    leave_free(volume, 0)
    assert "is full" in json.loads(raftalloc("status", "--json").stdout)["problems"][0]
    assert "free some disk space" in site.refusal("--detach")
    os.remove("filler")
    site.recover("--detach")


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("kind", ["generated", "included", "own"])
def test_cluster_is_found_in_a_renamed_folder(tmp_path, kind, is_started):
    old, new = tmp_path / "old", tmp_path / "new"
    LocalCluster.create(old / "conf")
    (old / "agents.yaml").write_text("nodes: {n: {cpu: 1}}")
    files = {"included": old / "agents.yaml", "own": old / "conf/group.toml"}
    cluster = up._find_or_create_cluster(old / LOCAL, files.get(kind), None, any_ports=False)
    data = Path(cluster.config.data_directory("n1"))
    data.mkdir(parents=True)
    cluster._write_run_file()
    cluster.record_for_user()
    if not is_started:
        cluster.forget()
    old.rename(new)
    update_include(new / LOCAL)
    find = LocalCluster.find if is_started else LocalCluster.find_stopped
    assert Path(find(new / LOCAL).config.data_directory("n1")) == new / data.relative_to(old)


def test_replica_that_the_configuration_no_longer_lists_counts_as_running(tmp_path):
    config = LocalCluster.create(tmp_path).config
    assert LocalCluster(tmp_path, config, {"n4": Mock()}).running() == ["n4"]


def test_lost_listen_address_is_not_called_in_use(tmp_path, monkeypatch):
    error = OSError(errno.EADDRNOTAVAIL, "")
    monkeypatch.setattr("raftalloc.cli.local_cluster.find_bind_error", lambda *_: error)
    with pytest.raises(GroupError, match="not an address of this machine; add --listen"):
        LocalCluster.create(tmp_path).start()


def test_command_says_that_it_waits_for_the_lock(tmp_path, run, capsys):
    async def scenario():
        async with lock_directory(tmp_path), asyncio.timeout(0), lock_directory(tmp_path):
            pass

    with pytest.raises(TimeoutError):
        run(scenario())
    assert "waiting for another" in capsys.readouterr().err


@pytest.mark.slow
def test_down_ends_the_hung_store_of_a_killed_replica(site):
    site.start(1)
    (pid,) = pids()
    replica = psutil.Process(pid)
    helpers = replica.children()
    assert helpers
    # Without this member, the group would be orphaned, and the kernel would resume the helpers.
    with subprocess.Popen(["sleep", "300"], process_group=pid) as bystander:
        try:
            for helper in helpers:
                helper.suspend()
            replica.kill()
            site.succeed("down")
            assert all(map(has_exited, helpers))
            assert bystander.poll() is None
        finally:
            os.killpg(pid, signal.SIGKILL)
