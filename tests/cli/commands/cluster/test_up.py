"""`raftalloc up`, `down` and other commands against a real single-replica cluster."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from raftalloc.cli.listen_host import set_host
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.output import Exit
from raftalloc.config import load_config

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(120)]

COMMAND = [sys.executable, "-c", "from raftalloc.cli.main import main; main()"]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory, raftalloc):
    directory = str(tmp_path_factory.mktemp("up") / "local")
    result = raftalloc("up", "-d", directory, "-n", "1", "--detach", "--any-ports", "--json")
    assert result.exit_code == Exit.OK, result.output
    yield json.loads(result.stdout)
    assert raftalloc("down", "-d", directory).exit_code == Exit.OK


@pytest.fixture
def one_replica(shared_cluster, monkeypatch):
    """Change to the directory in which every command finds the shared cluster."""
    monkeypatch.chdir(Path(shared_cluster["directory"]).parent)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    return shared_cluster


def test_allocation_lifecycle_works_end_to_end(one_replica, raftalloc):
    def ok(*words: str) -> Any:
        result = raftalloc(*words, "--json")
        assert result.exit_code == Exit.OK, result.stdout + result.stderr
        return json.loads(result.stdout)

    def fails(*words: str) -> Any:
        result = raftalloc(*words)
        assert result.exit_code == Exit.FAILURE, result.stdout + result.stderr
        return result.stderr

    ok("node", "register", "box", "cpu=8", "memory=16", "--gpu", "T4:2", "-a", "zone=a")
    ok("node", "register", "llm", "--provider", "api_quota=1000")
    ok("quota", "set", "auditor", "cpu=6")

    response = ok(
        "submit", "cpu=4", "memory=8", "api_quota=500", "-a", "auditor_01", "--lease", "1m"
    )
    (granted,) = response["granted"]["allocations"]
    assert granted["suppliers"] == {"cpu": "box", "memory": "box", "api_quota": "llm"}
    assert ok("allocation", "show", str(granted["id"]))["allocation"]["state"] == "LIVE"

    assert "auditor" in fails("submit", "cpu=4", "-a", "auditor_02"), "the quota is named"
    assert fails("submit", "cpu=9")
    assert raftalloc("explain", "cpu=5").exit_code == Exit.FAILURE
    pending = raftalloc("submit", "cpu=6", "-a", "other", "--wait", "1m", "--json")
    assert pending.exit_code == Exit.QUEUED
    request_id = str(json.loads(pending.stdout)["queued"]["request_id"])
    assert raftalloc("explain", request_id, "--json").exit_code == Exit.FAILURE

    ok("allocation", "release", str(granted["id"]))
    # The release let the pending request start.
    assert ok("allocation", "show", request_id)["allocation"]["state"] == "LIVE"
    assert raftalloc("watch", request_id, "--until", "granted").exit_code == Exit.OK
    assert ok("allocation", "release", str(granted["id"]))["over"] == [granted["id"]]

    history = ok("events", "history", "--agent", "auditor_01")
    assert [row["end_reason"] for row in history["rows"]] == ["RELEASED"]
    lines = raftalloc("events", "read", "--type", "Granted", "--json").stdout.splitlines()
    assert [json.loads(line)["agent_id"] for line in lines] == ["auditor_01", "other"]
    assert ok("usage")["active_allocations"] == 1
    status = ok("status", "--digest")
    assert status["leader"] == "n1"
    assert not status["digests_differ"]
    assert raftalloc("top", "--once").exit_code == Exit.OK


@pytest.mark.slow
def test_repeated_up_keeps_the_running_replicas(one_replica, raftalloc):
    again = raftalloc("up", "-d", one_replica["directory"], "-n", "1", "--detach", "--json")
    assert json.loads(again.stdout)["replicas"] == one_replica["replicas"]
    rejected = raftalloc("up", "--replicas", "1")
    assert rejected.exit_code == Exit.LOCAL
    assert "raftalloc down" in rejected.stderr


def test_running_cluster_reports_that_it_keeps_its_size(one_replica, raftalloc):
    assert "keeps its size of 1" in raftalloc("up", "--detach", "--replicas", "3").stderr


@pytest.mark.heavy
def test_plain_up_resumes_one_replica_with_its_providers(tmp_path, monkeypatch, raftalloc):
    def ok(line):
        result = raftalloc(*line.split(), "--json")
        assert result.exit_code == Exit.OK, result.output
        return json.loads(result.stdout)

    monkeypatch.chdir(tmp_path)
    try:
        ok("up --detach --register --replicas 1 --any-ports")
        ok("node register postgres --provider db_connections=4")
        ok("down")
        assert len(ok("up --detach --register")["replicas"]) == 1
        ok("submit db_connections=4")
    finally:
        raftalloc("down")


def test_directory_keeps_its_number_of_replicas(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "local").mkdir()
    assert raftalloc("up", "--replicas", "2").exit_code == Exit.USAGE
    LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True)
    result = raftalloc("up", "--replicas", "3", "--detach")
    assert result.exit_code == Exit.LOCAL
    assert "a cluster of size 1" in result.stderr


@pytest.mark.slow
def test_any_ports_avoids_a_port_in_use(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    cluster = LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True)
    taken = cluster.config.replica("n1").grpc
    assert taken is not None
    with socket.create_server((taken.host, taken.port)):
        rejected = raftalloc("up", "--replicas", "1", "--detach")
        assert rejected.exit_code == Exit.LOCAL
        assert "--any-ports" in rejected.stderr
        result = raftalloc("up", "--replicas", "1", "--detach", "--any-ports")
        assert result.exit_code == Exit.OK, result.stderr
        assert raftalloc("down").exit_code == Exit.OK


@pytest.mark.slow
def test_up_names_a_replica_that_lost_its_data(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    try:
        assert "replica replace" not in raftalloc("up", "--detach", "--any-ports").stderr
        while raftalloc("status", "--strict").exit_code != Exit.OK:
            time.sleep(0.1)
        raftalloc("down")
        Path("local/data/n2").rename("lost")
        restarted = raftalloc("up", "--detach")
    finally:
        raftalloc("down")
    assert restarted.exit_code == Exit.OK
    assert re.findall(r"replica\s+replace\s+(\w+)", restarted.stderr) == ["n2"]


@pytest.mark.slow
def test_plain_up_restarts_the_cluster_of_a_users_configuration(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    own = LocalCluster.create(tmp_path / "own", replicas=1, any_ports=True)
    try:
        assert raftalloc("up", "--config", own.config.path, "--detach").exit_code == Exit.OK
        raftalloc("down")
        assert "grpc addresses" in raftalloc("up", "--listen", "localhost").stderr
        restarted = raftalloc("up", "--detach", "--json")
    finally:
        raftalloc("down")
    assert json.loads(restarted.stdout)["endpoints"] == own.endpoints


def test_listen_does_not_move_a_running_cluster(one_replica, raftalloc):
    before = Path(one_replica["config"]).read_text()
    result = raftalloc("up", "--detach", "--listen", "localhost")
    assert result.exit_code == Exit.LOCAL
    assert "raftalloc down" in result.stderr
    assert Path(one_replica["config"]).read_text() == before


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "localhost:7001", 'a"b', "192.0.2.77"])
def test_listen_rejects_a_host_that_does_not_lead_here(tmp_path, monkeypatch, raftalloc, host):
    monkeypatch.chdir(tmp_path)
    result = raftalloc("up", "--listen", host)
    assert result.exit_code == Exit.USAGE
    assert "--listen" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_listen_moves_only_the_grpc_addresses_and_can_be_undone(tmp_path):
    path = Path(LocalCluster.create(tmp_path).config.path)
    path.write_text("# An edit.\n" + path.read_text())
    before = path.read_text()
    set_host(path, "gpu1.example.org")
    replica = load_config(path).replica("n2")
    assert str(replica.grpc) == "gpu1.example.org:7002"
    listening = list(map(str, replica.listen_addresses().values()))
    assert listening == ["0.0.0.0:7002", "127.0.0.1:7102", "127.0.0.1:7202"]
    set_host(path, "127.0.0.1")
    assert path.read_text() == before


def test_down_without_a_cluster_succeeds(tmp_path, monkeypatch, raftalloc):
    monkeypatch.chdir(tmp_path)
    assert raftalloc("down").exit_code == Exit.OK


def wait_for(condition, seconds: float = 60.0):
    deadline = time.perf_counter() + seconds
    while time.perf_counter() < deadline:
        found = condition()
        if found:
            return found
        time.sleep(0.1)
    raise AssertionError(f"not within {seconds} s")


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.slow
def test_signal_stops_the_replicas_of_foreground_up(tmp_path, number):
    words = ["up", "--replicas", "1", "--any-ports"]
    with subprocess.Popen(
        [*COMMAND, *words], cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        first = process.stdout.readline()
        assert "leader" in first, first
        record = json.loads((tmp_path / "local" / "run.json").read_text())
        pid = record["replicas"]["n1"]["pid"]
        assert is_running(pid)
        process.send_signal(number)
        _, stderr = process.communicate(timeout=30)
    assert process.returncode == Exit.OK
    assert "Traceback" not in stderr
    assert not is_running(pid)


@pytest.mark.slow
def test_interrupted_demo_stops_its_replicas_and_deletes_its_data(tmp_path):
    words = ["demo", "--nodes", "50", "--agents", "5"]
    with subprocess.Popen(
        [*COMMAND, *words], cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        records = wait_for(lambda: list(tmp_path.glob("local/demo-*/run.json")))
        wait_for(lambda: "replicas" in records[0].read_text())
        rows = json.loads(records[0].read_text())["replicas"].values()
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=60)
    assert process.returncode == Exit.INTERRUPTED, stderr
    assert "Traceback" not in stderr
    assert not any(is_running(row["pid"]) for row in rows)
    assert list(tmp_path.glob("local/demo-*")) == []
