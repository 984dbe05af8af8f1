"""Replica processes whose wall clocks libfaketime shifts, and the CLI that operates them.

This process runs under libfaketime too, because clients and certificates need the same date.
"""

import asyncio
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

from typer.testing import CliRunner

from raftalloc.cli.main import app
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.client.client import Client
from raftalloc.config import load_config
from raftalloc.runtime.system import SystemClock

SECONDS_MAX = 240
CLOCK = SystemClock()
SETTINGS = """
cluster.id = "year"
encryption.key_file = "keys"
storage = { data_dir = "data", archive_dir = "archive", retention_days = 7 }
raft = { tail_entries = 5, election_min_ms = 1500, election_max_ms = 3000 }
"""


def wait_for(condition):
    """Return the first true result."""
    deadline = CLOCK.monotonic() + SECONDS_MAX
    while not (result := condition()):
        assert CLOCK.monotonic() < deadline, "timed out"
        asyncio.run(asyncio.sleep(0.25))  # libfaketime breaks `time.sleep`.
    return result


class Site:
    """A deployment in the working directory."""

    def __init__(self):
        self.processes, self.errors_s, self._offset_s = {}, {}, 0
        self.addresses = {
            name: {kind: f"{HOST}:{free_ports(1)[0]}" for kind in ("grpc", "raft", "http")}
            for name in ("n1", "n2", "n3", "n4")
        }
        self.configure("n1", "n2", "n3")

    def configure(self, *members):
        self.members = members
        lines = [
            f'replicas.{name}.{kind} = "{address}"\n'
            for name in members
            for kind, address in self.addresses[name].items()
        ]
        Path("cluster.toml").write_text(SETTINGS + "".join(lines))

    def set_clocks(self, at_ms):
        """Move all clocks forward. Those in `errors_s` stay wrong by that much."""
        self._offset_s += max(0, (at_ms - CLOCK.wall_ms()) // 1000)
        for name in (*self.addresses, "client"):
            Path("new.clock").write_text(f"{self._offset_s + self.errors_s.get(name, 0):+}")
            Path("new.clock").replace(f"{name}.clock")
        wait_for(lambda: CLOCK.wall_ms() >= at_ms)

    def start(self, *names):
        for name in names or self.members:
            command = [
                "-m",
                "raftalloc.server.start",
                "--config",
                "cluster.toml",
                "--replica",
                name,
            ]
            clock = {"FAKETIME_TIMESTAMP_FILE": str(Path(f"{name}.clock").absolute())}
            with Path(f"{name}.log").open("a") as log:
                self.processes[name] = subprocess.Popen(
                    [sys.executable, *command], env=os.environ | clock, stdout=log, stderr=log
                )

    def stop(self, *names):
        stopping = [self.processes.pop(name) for name in names or list(self.processes)]
        for process in stopping:
            process.terminate()
        for process in stopping:
            process.wait()

    def attempt(self, line):
        """Run a command, and return its exit code and its JSON output."""
        for name, process in self.processes.items():
            assert process.poll() is None, f"{name} exited"
        is_local = line.startswith(("certs", "restore", "keys generate", "keys rotate", "log"))
        options = [] if is_local else ["--config", "cluster.toml", "--timeout", str(SECONDS_MAX)]
        result = CliRunner().invoke(
            app, [*shlex.split(line), *options, "--json"], catch_exceptions=False
        )
        with Path("commands.log").open("a") as log:
            log.write(f"$ {line}\n{result.output}exit code {result.exit_code}\n")
        try:
            return result.exit_code, json.loads(result.stdout)
        except ValueError:
            return result.exit_code, result.output

    def run(self, line):
        code, result = self.attempt(line)
        assert code == 0, (line, result)
        return result

    def retry(self, line):
        wait_for(lambda: self.attempt(line)[0] == 0)

    def call(self, function):
        """Await `function(client)`."""

        async def connected():
            config = load_config("cluster.toml")
            tls = config.tls_files("client")
            async with Client(config.endpoints(), tls=tls, timeout=SECONDS_MAX) as client:
                return await function(client)

        return asyncio.run(connected())

    def status(self, name):
        return self.call(lambda client: client.admin.status(endpoint=self.addresses[name]["grpc"]))

    def wait_until_settled(self, *problems):
        """Wait until all replicas follow a leader at the right time, with just these problems."""

        def is_settled():
            code, status = self.attempt("status")
            found = status["problems"]
            return (
                not (code or status["degraded"])
                and len(found) == len(problems)
                and all(map(str.__contains__, found, problems))
                and abs(self.now_ms() - CLOCK.wall_ms()) < 20_000
            )

        wait_for(is_settled)
        wait_for(lambda: self.attempt("status --strict")[0] == bool(problems))

    def now_ms(self):
        return self.call(lambda client: client.usage.utilization()).at_ms
