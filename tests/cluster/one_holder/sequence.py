"""Random steps by a machine's owner and an invited user, who follow the remedy of every failure."""

import asyncio
import itertools
import os
import random  # noqa: TID251 - seeded
import re
import shlex
import subprocess
import time
from contextlib import chdir, contextmanager
from pathlib import Path
from unittest import mock

from typer.testing import CliRunner

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.config.discovery import find_cluster
from tests.cluster.one_holder.jobs import Failure, Job, McpServer, launch

DIRECTORIES = ("a", "a/src", "b")
SETTINGS = "config/resource_manager.yaml"
JOB_WEIGHTS = {
    "run": 3, "guide": 3, "spec": 2, "mcp": 2, "tutorial": 3, "database": 3, "database_futures": 1, "gpu_futures": 1,
}  # fmt: skip
STEP_WEIGHTS = {
    "up": 3, "kill": 2, "restart": 1, "upgrade": 1, "sigterm": 2, "connect": 2, "end": 1, **JOB_WEIGHTS,
}  # fmt: skip
REMEDIES_MAX = 6
"""One step can meet several obstacles in turn."""
WAIT_S = 90
"""Long enough for a lease that was abandoned during an outage to expire."""
_NO_CAPACITY = re.compile("NO_CAPACITY|not enough (gpu|db_connections)")


class Sequence:
    def __init__(self, root: Path, seed: int):
        self._root = root
        self._random = random.Random(seed)
        self._numbers = itertools.count()
        self._jobs: list[Job] = []
        self._servers: dict[Path, McpServer] = {}
        self._joined: Path | None = None
        self._wait_s = 0
        self._had_embedded_data = False
        for user, name in itertools.product(("owner", "alice"), DIRECTORIES):
            settings = root / user / name / SETTINGS
            settings.parent.mkdir(parents=True)
            settings.write_text("limits: {agent_types: {gap_assessment: {cpu: 4}}}")

    def step(self, kind: str = ""):
        kind = kind or self._random.choices(list(STEP_WEIGHTS), STEP_WEIGHTS.values())[0]
        is_job = kind in JOB_WEIGHTS
        user = "alice" if is_job and self._joined and self._random.random() < 0.5 else "owner"
        directory = self._random.choice(DIRECTORIES)
        print(f"{user} in {directory}: {kind}")
        self._wait_s = 0
        with self._as_user(user, directory):
            self._had_embedded_data = Path("raftalloc-data").exists()
            if is_job:
                self._until_it_works(lambda: self._start_job(kind))
            else:
                getattr(self, f"_{kind}")()
        time.sleep(0.3)  # Every holder records once more.
        for server in self._servers.values():
            server.record_uses()

    def close(self):
        for each in (*self._jobs, *self._servers.values()):
            each.process.kill()
            each.process.communicate()
        self._kill()

    @contextmanager
    def _as_user(self, user, directory):
        home = {"XDG_CONFIG_HOME": str(self._root / user / ".config")}
        with mock.patch.dict(os.environ, home), chdir(self._root / user / directory):
            yield

    def _clusters(self) -> list[LocalCluster]:
        return [LocalCluster.find(path.parent) for path in sorted(self._root.rglob("run.json"))]

    def _up(self):
        with_file = self._random.random() < 0.4 and not Path("local").exists()
        self._command(f"raftalloc up --detach --register {f'--config {SETTINGS}' * with_file}")

    def _kill(self):
        for cluster in self._clusters():
            for replica_id in cluster.running():
                asyncio.run(cluster.kill(replica_id))

    def _restart(self):
        self._kill()
        for cluster in self._clusters():
            self._command(f"raftalloc up --detach -d {cluster.directory}")

    def _ensure_cluster(self) -> LocalCluster:
        if not self._clusters():
            self._up()
        return self._clusters()[0]

    def _upgrade(self):
        self._command(f"raftalloc up --detach --restart -d {self._ensure_cluster().directory}")

    def _sigterm(self):
        """Move a cluster to a foreground `up`, and terminate that while the jobs go on."""
        directory = self._ensure_cluster().directory
        self._kill()
        log = self._root / f"{next(self._numbers)}-up.log"
        with launch(log, "cli", "up", "--register", "-d", directory) as foreground:
            assert "leader" in foreground.stdout.readline(), log.read_text()
            foreground.terminate()
            foreground.communicate()
        assert f"`raftalloc down -d {directory}`" in log.read_text()

    def _connect(self):
        cluster = self._ensure_cluster()
        invitation = self._root / f"{next(self._numbers)}.invite"
        config = f"--config {cluster.config.path}"
        self._command(f"raftalloc quota set vision gpu=8 {config}")
        self._command(f"raftalloc node register postgres --provider db_connections=1 {config}")
        self._command(
            f"raftalloc invite alice --role agent --scope vision {config} --output {invitation}"
        )
        with self._as_user("alice", "a"):
            self._command(f"raftalloc connect {invitation}")
        self._joined = cluster.directory

    def _end(self):
        if self._jobs:
            self._jobs.pop(self._random.randrange(len(self._jobs))).end()

    def _end_jobs(self, *, with_leases: bool):
        for job in [each for each in self._jobs if with_leases or not each.has_lease]:
            self._jobs.remove(job)
            job.end()
        for server in self._servers.values() if with_leases else ():
            server.release_all()
        self._release_leftovers()

    def _release_leftovers(self):
        """Release the grants without a lease whose jobs ended during an outage. Only their users can."""
        release = ["allocation", "release", "--workflow", "audit", "--yes"]
        for cluster in filter(LocalCluster.running, self._clusters()):
            if cluster.directory == self._joined:
                with self._as_user("alice", "a"):
                    CliRunner().invoke(app, release)
            CliRunner().invoke(app, [*release, "--config", cluster.config.path])

    def _start_job(self, kind):
        record = self._root / f"{next(self._numbers)}-{kind}.uses"
        if kind == "mcp":
            if Path.cwd() not in self._servers:
                self._servers[Path.cwd()] = McpServer(record.with_suffix(".log"))
            self._servers[Path.cwd()].acquire(record, self._wait_s)
        else:
            self._jobs.append(Job(kind, record, self._wait_s))

    def _command(self, line):
        words = shlex.split(line)[1:]
        if words[0] == "up":
            words += ["--replicas", "1", "--any-ports"]
        if words[0] == "down":  # Jobs with a lease go on, and must be safe.
            self._end_jobs(with_leases=False)

        def run():
            result = CliRunner().invoke(app, words, catch_exceptions=False)
            if result.exit_code:
                raise Failure(result.output)

        print(f"  $ {line}")
        self._until_it_works(run)

    def _until_it_works(self, action):
        messages = []
        while True:
            try:
                return action()
            except Failure as failure:
                message = str(failure).strip()
            print(f"  ! {message}")
            assert message not in messages, "the remedy had no effect"
            assert len(messages) < REMEDIES_MAX, "the remedies do not lead to success"
            messages.append(message)
            self._follow_remedy(message)

    def _follow_remedy(self, error):
        commands = re.findall(r"`((?:raftalloc (?:up|down)|mv) [^`]*)`", error)
        if _NO_CAPACITY.search(error):
            self._end_jobs(with_leases=True)
            self._wait_s = WAIT_S
        elif re.search("when that process has ended|in use by pid", error):
            self._end_jobs(with_leases=True)
        elif "ask its owner" in error:
            with self._as_user("owner", "a"):
                self._command(f"raftalloc up --detach -d {self._joined}")
        elif commands:
            command = self._random.choice(commands)
            if command.startswith("mv"):
                assert self._had_embedded_data, "a failed run has hidden the cluster"
                subprocess.run(shlex.split(command), check=True)
            else:
                self._command(command)
        elif named := re.search(r"set RAFTALLOC_ENDPOINTS=(\S+)", error):
            os.environ["RAFTALLOC_ENDPOINTS"] = named[1]
        elif "this machine is not registered" in error:
            self._up()  # The first step of Getting Started.
        else:
            assert "with its endpoints" in error, "the failure names no remedy"
            os.environ["RAFTALLOC_ENDPOINTS"] = ",".join(find_cluster().endpoints)
