"""`up --restart` ends no work, and `down` names the work that it will end."""

import json
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from sys import executable

import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.output import Exit
from tests.marks import release_source
from tools.support.forking.programs import RAFTALLOC
from tools.support.releases import LATEST_RELEASE

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

UP = ("up", "--detach", "--register", "--any-ports", "--json")
RESTART = ("up", "--detach", "--restart")


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    yield
    raftalloc("down")


def pids():
    cluster = LocalCluster.find(Path("local"))
    return set(map(cluster.pid, cluster.running()))


@contextmanager
def unbroken_work(command):
    """Assert that a default `run` job and a loop of `acquire` calls see no failure in the block."""
    done = threading.Event()

    def acquire_repeatedly():
        while not done.wait(0.05):
            with manager.acquire(cpu=0.1, agent_id="looper-7d9f8b6c5-x2x4z") as held:
                tokens.append(held.fencing_token)

    tokens = []
    words = [*command, "run", "cpu=0.1", "--", "sh", "-c", "echo $RAFTALLOC_ALLOCATION_ID; read _"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(words, text=True, **pipes) as job:
        job_id = int(job.stdout.readline())
        with SyncResourceManager() as manager, ThreadPoolExecutor() as pool:
            loop = pool.submit(acquire_repeatedly)
            try:
                yield
            finally:
                done.set()
            loop.result()
            assert [each.id for each in manager.allocations_of("cli")] == [job_id]
        assert tokens
        assert job.communicate("\n") == ("", "")
        assert job.returncode == 0


def test_restart_replaces_every_replica_and_the_leader_last(raftalloc):
    raftalloc(*UP)
    before = pids()
    with unbroken_work(RAFTALLOC):
        raftalloc("admin", "transfer", "n1")
        result = raftalloc(*RESTART)
    assert result.exit_code == Exit.OK, result.output
    assert re.findall(r"restarting (\w+)", result.stderr) == ["n2", "n3", "n1"]
    assert len(pids() - before) == 3


def released_command(release):
    return ("env", f"PYTHONPATH={release_source(release)}", executable, "-m", "raftalloc.cli.main")


def running_versions(raftalloc):
    return re.findall(r'"version": "(.*?)"', raftalloc("status", "--json").stdout)


@pytest.mark.heavy
def test_cluster_of_the_previous_release_is_upgraded_by_one_command(raftalloc):
    released = released_command(LATEST_RELEASE)
    subprocess.run([*released, *UP], check=True)
    assert running_versions(raftalloc) == [LATEST_RELEASE] * 3
    with unbroken_work(released):
        result = raftalloc(*RESTART)
    assert result.exit_code == Exit.OK, result.output
    assert running_versions(raftalloc) == [version("raftalloc")] * 3
    assert raftalloc("status", "--digest").exit_code == Exit.OK


@pytest.mark.heavy
def test_cluster_of_an_older_release_is_upgraded_only_after_a_full_stop(raftalloc):
    subprocess.run([*released_command("0.10.0"), *UP], check=True)
    before = pids()
    result = raftalloc(*RESTART)
    assert result.exit_code == Exit.LOCAL
    assert re.search(r"n1 runs 0\.10\.0.*raftalloc down.*raftalloc up", result.stderr, re.DOTALL)
    assert pids() == before
    assert raftalloc("down").exit_code == Exit.OK
    assert raftalloc("up", "--detach").exit_code == Exit.OK
    assert running_versions(raftalloc) == [version("raftalloc")] * 3


def test_restart_stops_at_the_first_replica_that_does_not_return(raftalloc, monkeypatch):
    raftalloc(*UP)
    before = pids()
    monkeypatch.setattr(LocalCluster, "program", lambda *_: ("missing_module",))
    for _ in range(2):  # A second attempt must not cost the quorum.
        result = raftalloc(*RESTART)
        assert result.exit_code == Exit.LOCAL
        assert "missing_module" in result.stderr
        assert len(pids() & before) == 2


def test_restart_with_a_faulty_configuration_stops_no_replica(raftalloc):
    raftalloc(*UP, "--replicas", "1")
    before = pids()
    config = Path("local/group.toml")
    text = config.read_text()
    config.write_text(f'{text}\n[placement]\npolicy = "tightest"\n')
    assert "tightest" in raftalloc(*RESTART).stderr
    config.write_text(text)
    assert pids() == before


def test_restart_creates_no_cluster(raftalloc):
    assert raftalloc(*RESTART, "--any-ports").exit_code == Exit.USAGE
    assert not Path("local").exists()


def test_down_names_the_running_work_and_when_it_stops(raftalloc):
    raftalloc(*UP, "--replicas", "1")
    raftalloc("submit", "cpu=0.01", "--agent", "trainer", "--lease", "5m")
    raftalloc("submit", "cpu=0.01", "--count", "12")
    result = raftalloc("down", "--json")
    assert json.loads(result.stdout)["ended"] == ["n1"]
    assert "(trainer, cpu=0.01) is told to stop within 300 s" in result.stderr
    assert result.stderr.count("has no lease") == 9
    assert "and 3 more" in result.stderr


def test_command_that_names_a_cluster_after_down_is_told_to_restart_it(raftalloc, tmp_path):
    raftalloc(*UP, "--replicas", "1")
    raftalloc("down")
    result = raftalloc("node", "list", "--config", "local/group.toml", "--timeout", "0.2")
    assert f"`raftalloc up --detach -d {tmp_path}/local`" in result.stderr
