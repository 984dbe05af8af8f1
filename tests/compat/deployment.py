"""A single-replica cluster in a directory, driven through the entry points that every release has."""

import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import chdir, contextmanager

from typer.testing import CliRunner

from raftalloc.cli.main import app

CONFIG = """
cluster.id = "{cluster_id}"
tls.mode = "{tls}"
raft.segment_bytes = 65536
storage.data_dir = "data"
storage.event_store = "inline"
storage.retention_days = 0
replicas.n1 = {{ grpc = "127.0.0.1:{0}", raft = "127.0.0.1:{1}", http = "127.0.0.1:{2}" }}
"""


class Deployment:
    def __init__(self, directory, ports, cluster_id="fixture", *, settings="", tls="off"):
        self.directory = directory
        self.endpoint = f"127.0.0.1:{ports[0]}"
        config = CONFIG.format(*ports, cluster_id=cluster_id, tls=tls)
        (directory / "cluster.toml").write_text(config + settings)

    @contextmanager
    def running(self):
        program = [sys.executable, "-c", "from raftalloc.server.start import main; main()"]
        arguments = ["--config", "cluster.toml", "--replica", "n1"]
        with subprocess.Popen(
            [*program, *arguments], cwd=self.directory, process_group=0
        ) as process:
            try:
                yield
            finally:
                # Crash, so that the next start has to recover from the write-ahead logs.
                # Its workers must die too, or they would still change the files.
                os.killpg(process.pid, signal.SIGKILL)

    def invoke(self, command, exit_code=0):
        with chdir(self.directory):
            result = CliRunner().invoke(app, shlex.split(command), catch_exceptions=False)
        assert result.exit_code == exit_code, (command, result.output)
        return result

    def offline(self, command, exit_code=0):
        """Run a command and return its JSON output."""
        output = self.invoke(f"{command} --json", exit_code).stdout
        if command.startswith(("events read", "audit log")):
            return [json.loads(line) for line in output.splitlines()]
        return json.loads(output)

    def online(self, command, exit_code=0):
        return self.offline(f"{command} --endpoint {self.endpoint} --timeout 60", exit_code)
