"""Real PostgreSQL and Redis servers on loopback, which tests can kill, freeze and restart."""

import asyncio
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import psycopg
import redis

from raftalloc.cli.replicas.ports import HOST, free_ports
from tests.marks import skip_or_fail
from tools.bench.peers import postgresql
from tools.bench.peers import redis as redis_peer
from tools.support.waiting import WAIT_TIMEOUT_S

PASSWORD = "s3cret-Zq9"


class Server:
    def __init__(self, directory):
        self.directory, (self.port,) = directory, free_ports(1)
        self.process = None

    def start(self):
        with (self.directory / "log").open("a") as log:
            self.process = subprocess.Popen(self.command(), stdout=log, stderr=log, cwd="/")
        for _ in range(int(WAIT_TIMEOUT_S / 0.02)):
            code = self.process.poll()
            assert code is None, f"exit code {code}: {(self.directory / 'log').read_text()}"
            with suppress(psycopg.OperationalError, redis.ConnectionError):
                return self.ping()
            time.sleep(0.02)
        raise AssertionError("the server did not start")

    def signal(self, signum):
        """Signal the server and its children, and return them."""
        parent = psutil.Process(self.process.pid)
        parent.suspend()  # It must not start another child meanwhile.
        processes = [*parent.children(recursive=True), parent]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signum)
        return processes

    def kill(self):
        children = self.signal(signal.SIGKILL)[:-1]
        self.process.wait()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                while child.status() != psutil.STATUS_ZOMBIE:
                    time.sleep(0.01)

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        self.process.wait()

    @contextmanager
    def frozen(self):
        self.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.signal(signal.SIGCONT)


class Postgres(Server):
    """The exporter's user is not a superuser, and needs a password."""

    def __init__(self, directory):
        super().__init__(directory)
        asyncio.run(postgresql.create_database(directory))
        rules = f"host all postgres {HOST}/32 trust\nhost all all {HOST}/32 scram-sha-256\n"
        (directory / "data" / "pg_hba.conf").write_text(rules)
        self.url = f"postgresql://exporter:{PASSWORD}@{HOST}:{self.port}/postgres"

    def command(self):
        return postgresql.server_command(self.directory, self.port, ["fsync=off"])

    def ping(self):
        self.query("SELECT 1")

    def connect(self):
        options = "-c search_path=raftalloc -c timezone=UTC"
        return psycopg.connect(
            host=HOST,
            port=self.port,
            user="postgres",
            options=options,
            client_encoding="UTF8",
            autocommit=True,
        )

    def query(self, statement, *values):
        with self.connect() as connection:
            cursor = connection.execute(statement, values or None)
            return cursor.fetchall() if cursor.description else []

    def value(self, statement, *values):
        ((value,),) = self.query(statement, *values)
        return value


class Redis(Server):
    def __init__(self, directory):
        super().__init__(directory)
        self.url = f"redis://:{PASSWORD}@{HOST}:{self.port}/0"
        self.client = redis.Redis.from_url(self.url, decode_responses=True)

    def command(self):
        options = ["--bind", HOST, "--port", str(self.port), "--dir", str(self.directory)]
        return [redis_peer.PROGRAM, *options, "--save", "", "--requirepass", PASSWORD]

    def ping(self):
        self.client.ping()

    def stop(self):
        self.client.close()
        super().stop()

    def events(self):
        return [fields for _, fields in self.client.xrange("raftalloc:events")]


@contextmanager
def running(kind):
    """Start a server. If it is not installed, skip the test, or fail it in CI."""
    if missing := (postgresql if kind is Postgres else redis_peer).PEER.missing():
        skip_or_fail(missing)
    # The postgres user cannot enter pytest's directories.
    with TemporaryDirectory() as directory:
        (Path(directory) / "server").mkdir()
        server = kind(Path(directory) / "server")
        server.start()
        try:
            yield server
        finally:
            server.stop()
