"""Write a data directory, a backup and the expected query results, using only the public entry points.

fixtures/ was written by commit 5423865 and must not be regenerated. To record another release:

    PYTHONPATH=/path/to/release python tests/compat/write_fixtures.py OUTPUT_DIRECTORY PORT PORT PORT

RocksDB records the host name in its table files, so run this under `unshare -ru` after `hostname fixture`.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

CONFIG = """
cluster.id = "{cluster_id}"
tls.mode = "off"
raft.segment_bytes = 65536
storage = {{ data_dir = "data", event_store = "inline", retention_days = 0 }}
replicas.n1 = {{ grpc = "127.0.0.1:{0}", raft = "127.0.0.1:{1}", http = "127.0.0.1:{2}" }}
"""
# No allocation has a lease or a duration, so the results do not depend on the date of the test run.
STEPS = (
    ("node register worker cpu=16 memory=64 --gpu A100:2 --attribute zone=a", 0),
    ("node register llm api_quota=10000 --provider", 0),
    ("quota set auditor cpu=8", 0),
    ("submit cpu=4 memory=8 api_quota=1000 --agent auditor_1 --workflow audit --key first", 0),
    ("submit cpu=1 --count 2 --gang --agent trainer_1 --workflow training", 0),
    ("admin snapshot", 0),
    ("submit cpu=6 --agent auditor_2 --workflow audit --key rejected", 1),
    ("allocation release 7", 0),
    ("submit cpu=1 gpu=0.5 --agent trainer_2 --workflow training --key last", 0),
)
QUERIES = ("allocation list", "events read", "events history --workflow training")


class Deployment:
    """A single-replica cluster in a directory, driven through raftallocd and the CLI."""

    def __init__(self, directory, ports, cluster_id="fixture"):
        self.directory = directory
        self.endpoint = f"127.0.0.1:{ports[0]}"
        (directory / "cluster.toml").write_text(CONFIG.format(*ports, cluster_id=cluster_id))

    @contextmanager
    def running(self):
        program = [sys.executable, "-c", "from raftalloc.server.start import main; main()"]
        arguments = ["--config", "cluster.toml", "--replica", "n1"]
        with subprocess.Popen([*program, *arguments], cwd=self.directory) as process:
            try:
                yield
            finally:
                # Crash, so that the next start has to recover from the write-ahead logs.
                process.kill()

    def offline(self, command, exit_code=0):
        program = [sys.executable, "-c", "from raftalloc.cli.main import main; main()"]
        done = subprocess.run(
            [*program, *command.split(), "--json"],
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == exit_code, (command, done.stdout, done.stderr)
        if command.startswith("events read"):
            return [json.loads(line) for line in done.stdout.splitlines()]
        return json.loads(done.stdout)

    def online(self, command, exit_code=0):
        return self.offline(f"{command} --endpoint {self.endpoint} --timeout 60", exit_code)


def write_fixtures(output, ports):
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        deployment = Deployment(directory, ports)
        with deployment.running():
            for command, exit_code in STEPS:
                deployment.online(command, exit_code)
            queries = {query: deployment.online(query) for query in QUERIES}
            deployment.online("backup backup.bin")
        verified = deployment.offline("log verify data/n1")
        # RocksDB's info log and the lock files hold paths and process ids.
        shutil.copytree(
            directory, output, ignore=shutil.ignore_patterns("LOG*", "LOCK", "lock", "*.toml")
        )
        shutil.rmtree(directory / "data")
        restored = Deployment(directory, ports, "restored").offline(
            "restore backup.bin -c cluster.toml"
        )
    del verified["directory"], restored["directories"]
    expected = {"queries": queries, "log verify": verified, "restore": restored}
    (output / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    write_fixtures(Path(sys.argv[1]), sys.argv[2:])
