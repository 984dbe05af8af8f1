"""Record crashed data directories, whose last acknowledged writes are only in the Raft log.

The event stores are suspended before those writes, as a hung disk would do. A later release must decide
them again under the rules of this one, and so reach the same grants.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from raftalloc.cli.replicas.ports import free_ports
from tests.compat.deployment import Deployment

CLUSTER_SIZES = (1, 3)
CONFIG = """
cluster.id = "crashed"
tls.mode = "off"
raft.segment_bytes = 65536
storage.data_dir = "data"
storage.retention_days = 0
"""
REPLICA = (
    'replicas.{} = {{ grpc = "127.0.0.1:{}", raft = "127.0.0.1:{}", http = "127.0.0.1:{}" }}\n'
)
# Nothing ends by itself, so the results do not depend on the date of the test run.
STORED_STEPS = (
    "node register small cpu=4 --gpu A100:1 --attribute class=spot",
    "node register large cpu=16 --gpu H100:4",
    "node register db db_connections=4 --provider",
    "price set cpu=0.04 cpu:spot=0.01 gpu=2 gpu:H100=10",
    "quota set research --budget cost=100/month,refuse",
    "submit cpu=1 --agent stored_1",
)
LOGGED_STEPS = (
    "submit cpu=2 gpu=0.5 db_connections=1 --agent research_1 --key first",
    "submit cpu=1 --count 3 --gang --agent trainer_1",
    "reservation create w gpu=2 --gpu-model H100 --name window --type research --start earliest --duration 3000d",
    "submit gpu=1 --reservation window --agent research_2 --wait 30s",
    "price set gpu=3",
    "submit db_connections=3 --agent crawler_1",
)
QUERIES = ("allocation list", "reservation list", "price list")


class Cluster(Deployment):
    """Several replicas in a directory, each with its event store in a child process."""

    def __init__(self, directory, size):
        self.directory = directory
        self.replica_ids = [f"n{number + 1}" for number in range(size)]
        ports = free_ports(3 * size)
        self.endpoint = ",".join(f"127.0.0.1:{port}" for port in ports[::3])
        replicas = map(REPLICA.format, self.replica_ids, ports[::3], ports[1::3], ports[2::3])
        (directory / "cluster.toml").write_text(CONFIG + "".join(replicas))

    @contextmanager
    def running(self):
        """Yield the replicas' processes, and then kill them with their children."""
        program = [sys.executable, "-c", "from raftalloc.server.start import main; main()"]
        processes = []
        with ExitStack() as stack:
            for replica_id in self.replica_ids:
                command = [*program, "--config", "cluster.toml", "--replica", replica_id]
                process = stack.enter_context(subprocess.Popen(command, cwd=self.directory))
                processes.append(psutil.Process(process.pid))
                stack.callback(kill_with_children, processes[-1])
            yield processes

    def snapshot_each_replica(self):
        """Wait until each replica is up, and has its events on disk."""
        for endpoint in self.endpoint.split(","):
            self.offline(f"admin snapshot --endpoint {endpoint} --timeout 60")


def kill_with_children(process):
    process.suspend()
    for each in (*process.children(recursive=True), process):
        os.kill(each.pid, signal.SIGKILL)


def record_crash(directory, size, output):
    cluster = Cluster(directory, size)
    with cluster.running() as processes:
        for command in STORED_STEPS:
            cluster.online(command)
        cluster.online("status --digest")  # Every replica has applied those steps.
        cluster.snapshot_each_replica()
        for process in processes:
            for child in process.children():
                child.suspend()
        for command in LOGGED_STEPS:
            cluster.online(command)
        results = {query: cluster.online(query) for query in QUERIES}
    for result in results.values():
        for read_time in ("index", "read", "now_ms"):
            result.pop(read_time, None)
    # The state comes from the event log, so the snapshots are left out. See also `data.write_fixtures`.
    omitted = shutil.ignore_patterns(
        "LOG*", "LOCK", "lock", "ballast", ".gitignore", "snapshots", "rollups"
    )
    shutil.copytree(directory / "data", output / "data", ignore=omitted)
    expected = {"queries": results}
    (output / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    for size in CLUSTER_SIZES:
        with tempfile.TemporaryDirectory() as scratch:
            record_crash(Path(scratch), size, Path(sys.argv[1], f"replicas-{size}"))
