"""The command of the systemd user unit keeps the cluster recorded until its owner takes it down."""

import shlex
import signal
import subprocess
import sys

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config.clusters import StartedCluster, started_directories
from raftalloc.config.user import load_cluster_records
from raftalloc.security.expiry import system_time_s
from tests.deploy.machines import ROOT
from tests.deploy.systemctl import read_unit

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def service(tmp_path):
    LocalCluster.create(tmp_path, replicas=1, any_ports=True)
    (line,) = read_unit(ROOT / "deploy/systemd-user/raftalloc.service")["ExecStart"]
    command = shlex.split(line.replace("/opt/raftalloc", shlex.quote(sys.prefix)))
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, text=True, **pipes) as process:
        assert "leader" in process.stdout.readline()
        yield process
        process.terminate()


def test_shutdown_leaves_the_cluster_recorded(service, tmp_path):
    service.terminate()
    assert service.wait() == 0
    assert started_directories() == [tmp_path]
    assert LocalCluster.find(tmp_path).running() == []
    down = f"`raftalloc down -d {tmp_path}`"
    assert down in service.stderr.read()
    assert down in StartedCluster.load(tmp_path).outage_remedy()


def test_ctrl_c_takes_the_cluster_down(service):
    service.send_signal(signal.SIGINT)
    assert service.wait() == 0
    assert started_directories() == []


def test_crash_fails_the_service_so_that_it_restarts(service, tmp_path):
    LocalCluster.find(tmp_path).signal("n1", signal.SIGKILL)
    assert service.wait() != 0
    assert started_directories() == [tmp_path]


def test_down_ends_the_service_without_a_failure(service, tmp_path):
    subprocess.run([service.args[0], "down", "-d", tmp_path], check=True)
    assert service.wait() == 0


def call(service, *words):
    return subprocess.run([service.args[0], *words], check=True, capture_output=True, text=True)


def test_service_stops_the_replicas_of_a_restart(service, tmp_path):
    call(service, "up", "--detach", "--restart", "-d", tmp_path)
    assert service.poll() is None
    service.terminate()
    assert service.wait() == 0
    assert LocalCluster.find(tmp_path).running() == []


@pytest.mark.heavy
def test_crash_after_a_restart_fails_the_service(service, tmp_path):
    call(service, "up", "--detach", "--restart", "-d", tmp_path)
    LocalCluster.find(tmp_path).signal("n1", signal.SIGKILL)
    assert service.wait() != 0


@pytest.mark.heavy
def test_down_after_a_shutdown_keeps_the_machine_for_a_long_lease(service, tmp_path):
    call(service, "up", "--detach", "--register", "-d", tmp_path)
    call(service, "submit", "cpu=0.1", "--lease", "5m")
    stopped_at = system_time_s()
    service.terminate()
    service.wait()
    call(service, "down", "-d", tmp_path)
    (record,) = load_cluster_records()
    assert record.work_ends_s >= stopped_at + 300
