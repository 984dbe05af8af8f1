"""The command of the systemd user unit keeps the cluster recorded until its owner takes it down."""

import shlex
import signal
import subprocess
import sys

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config.clusters import started_directories
from tests.deploy.machines import ROOT
from tests.deploy.systemctl import read_unit

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def service(tmp_path):
    LocalCluster.create(tmp_path, replicas=1, any_ports=True)
    (line,) = read_unit(ROOT / "deploy/systemd-user/raftalloc.service")["ExecStart"]
    command = shlex.split(line.replace("/opt/raftalloc", sys.prefix))
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        assert "leader" in process.stdout.readline()
        yield process
        process.terminate()


def test_shutdown_leaves_the_cluster_recorded(service, tmp_path):
    service.terminate()
    assert service.wait() == 0
    assert started_directories() == [tmp_path]
    assert LocalCluster.find(tmp_path).running() == []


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
