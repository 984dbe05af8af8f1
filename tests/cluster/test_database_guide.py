"""The code of the database guide keeps a real PostgreSQL within four open connections.

Every query reads the view `orders`. It blocks while a test holds the gate, so contention does not depend on timing.
It also records its backend's lifetime so far, from which PostgreSQL computes how many connections overlapped.
"""

import os
import re
import runpy
import shlex
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import psycopg
import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.replicas.ports import HOST
from raftalloc.errors import Forbidden
from tests.doc_examples import README, code_blocks, find_example, read
from tests.integrations.export.servers import PASSWORD, Postgres, running
from tests.manager.fleet import list_allocations
from tests.single_replica import single_replica
from tools.support.forking.programs import RAFTALLOC, python_with
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
GUIDE = ROOT / "docs/guides/databases.md"
EXAMPLES = {re.match(r"# (\w+)\.py", code)[1]: code for code in code_blocks(GUIDE, "python")}
EXAMPLES |= {path.stem: read(path) for path in (ROOT / "examples/databases").glob("*.py")}
EXAMPLES["readme"] = find_example(README, "python", "db_connections")
PYTHON = python_with(
    "raftalloc.client.rpc.transport",
    "raftalloc.manager.managers",
    "fastapi",
    "psycopg_pool",
    "sqlalchemy.dialects.postgresql",
    "uvicorn",
)

CAP = 4
PROCESSES = 3
THREADS = 4
CALLS = 12
REQUESTS = 60
FASTAPI_THREADS = 40
REFUSAL = "too many connections"
POD = "billing-export-7d9f8b6c5-x2k4p"

SCHEMA = """
CREATE TABLE visits (pid int, connected timestamptz, seen timestamptz);
CREATE FUNCTION visit() RETURNS int LANGUAGE sql SECURITY DEFINER AS $$
    SELECT pg_advisory_xact_lock_shared(1), pg_sleep(0.01);
    INSERT INTO public.visits
        SELECT pid, backend_start, clock_timestamp() FROM pg_stat_get_activity(pg_backend_pid())
        RETURNING pid;
$$;
CREATE VIEW orders AS SELECT * FROM visit();
GRANT SELECT ON orders TO PUBLIC;
"""
PEAK_OVERLAP = """
SELECT max((SELECT count(DISTINCT pid) FROM public.visits WHERE one.connected BETWEEN connected AND seen))
FROM public.visits AS one
"""

WORKER = f"""
import signal
from concurrent.futures import ThreadPoolExecutor
from example import *

def work(query):
    with ThreadPoolExecutor({THREADS}) as threads:
        list(threads.map(query, ["SELECT count(*) FROM orders"] * {CALLS}))

def work_on_engine():
    def query(sql):
        with engine.begin() as connection:
            connection.exec_driver_sql(sql)
    with open_engine(2) as engine:
        work(query)
    return engine

def work_on_pool():
    def query(sql):
        with pool.connection() as connection:
            connection.execute(sql)
    with open_pool(2) as pool:
        work(query)
    return pool

# Neither garbage collection nor an exit may close a connection that the example left open.
kept = {{job}}
print("done", flush=True)
signal.pause()
"""
# Like `gunicorn --preload`, but with a port for each worker, so that the test divides the requests.
FORKING_SERVER = f"""
import os, socket, uvicorn
from example import app

listeners = [socket.create_server(("{HOST}", 0)) for _ in range(2)]
print(*(listener.getsockname()[1] for listener in listeners), flush=True)
for listener in listeners:
    if os.fork() == 0:
        uvicorn.Server(uvicorn.Config(app, log_level="warning")).run([listener])
os.wait()
"""


def edited(name, *replacements):
    """Return an example with each (old, new) pair replaced."""
    code = EXAMPLES[name]
    for old, new in replacements:
        assert old in code
        code = code.replace(old, new)
    return code


def until_equal(measure, expected):
    for _ in range(int(WAIT_TIMEOUT_S / 0.1)):
        if (actual := measure()) == expected:
            break
        time.sleep(0.1)
    assert actual == expected


class Database:
    """Observes the role `app` as a superuser."""

    def __init__(self, server, connection):
        self.execute = connection.execute
        self._log = server.directory / "log"
        self._log_start = len(read(self._log))

    def value(self, sql):
        return self.execute(sql).fetchone()[0]

    def backends(self):
        return self.value("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'")

    def queries_at_gate(self):
        return self.value("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'")

    def has_refused(self):
        return REFUSAL in read(self._log)[self._log_start :]

    @contextmanager
    def gate(self):
        self.execute("SELECT pg_advisory_lock(1)")
        try:
            yield
        finally:
            self.execute("SELECT pg_advisory_unlock(1)")


@pytest.fixture(scope="module")
def server():
    with running(Postgres) as server:
        server.query(f"SET search_path = public; {SCHEMA}")
        yield server


@pytest.fixture
def database(server, monkeypatch):
    monkeypatch.setenv("PGHOST", HOST)
    monkeypatch.setenv("PGPORT", str(server.port))
    monkeypatch.setenv("PGUSER", "app")
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    monkeypatch.setenv("PGDATABASE", "postgres")
    (settings,) = code_blocks(GUIDE, "sql")
    with server.connect() as connection:
        database = Database(server, connection)
        database.execute(f"CREATE USER app PASSWORD '{PASSWORD}'; {settings}")
        yield database
        until_equal(database.backends, 0)
        database.execute("DROP USER app; TRUNCATE public.visits")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with single_replica(tmp_path_factory.mktemp("databases")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def manager(cluster):
    (commands,) = code_blocks(GUIDE, "sh")
    register = shlex.split(commands.splitlines()[1])[1:]
    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node("here", {"cpu": 8}, attributes={"hostname": socket.gethostname()})
        subprocess.run([*RAFTALLOC, *register, "--config", cluster.config.path], check=True)
        yield manager


def entries(manager):
    """Return the allocations and pending requests."""
    return manager.run(list_allocations(manager.asynchronous, ""))


def until_entries(manager, count):
    until_equal(lambda: len(entries(manager)), count)


@pytest.fixture
def start(cluster, manager, database, tmp_path_factory):
    """`start(code)` runs a program that imports the code as `example`, until the test ends."""

    def start(code, program=None):
        directory = tmp_path_factory.mktemp("example")
        (directory / "local").symlink_to(cluster.directory)  # for the client certificate
        (directory / "example.py").write_text(code)
        process = subprocess.Popen(
            [*PYTHON, "-c", program or WORKER.format(job="work(query)")],
            cwd=directory,
            env=os.environ | {"RAFTALLOC_ENDPOINTS": cluster.endpoints[0]},
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        processes.enter_context(process)
        processes.callback(os.killpg, process.pid, signal.SIGKILL)
        return process

    with ExitStack() as processes:
        yield start
    # The next test need not wait for the leases of the killed processes.
    while left := entries(manager):
        manager.terminate(left[-1].id, reason="the test is over")


def assert_workers_finish_within_the_cap(workers, database):
    assert [worker.stdout.readline() for worker in workers] == ["done\n"] * PROCESSES
    assert database.value("SELECT count(*) FROM public.visits") == PROCESSES * CALLS
    assert database.value(PEAK_OVERLAP) == CAP
    assert not database.has_refused()
    until_equal(database.backends, 0)


@pytest.mark.parametrize("name", ["readme", "plain", "unpooled"])
def test_grant_for_each_query_keeps_the_cap(name, start, manager, database):
    with database.gate():
        workers = [start(EXAMPLES[name]) for _ in range(PROCESSES)]
        until_entries(manager, PROCESSES * THREADS)
        until_equal(database.queries_at_gate, CAP)
        assert database.backends() == CAP
    assert_workers_finish_within_the_cap(workers, database)


def test_queries_without_a_grant_are_refused(start, database):
    code = edited("plain", ("manager.acquire(db_connections=1, wait=True), ", ""))
    with database.gate():
        for _ in range(PROCESSES):
            start(code)
        until_equal(database.has_refused, True)


DEFAULT_POOLS = {
    "sqlalchemy": edited("unpooled", (", poolclass=NullPool", "")),
    "psycopg_pool": edited(
        "plain",
        ("import psycopg", "import psycopg_pool\npool = psycopg_pool.ConnectionPool(open=True)"),
        ("psycopg.connect()", "pool.connection()"),
    ),
}


@pytest.mark.parametrize("library", DEFAULT_POOLS)
def test_grant_for_each_query_does_not_cap_a_default_pool(library, start, manager, database):
    for _ in range(2):
        with database.gate():
            worker = start(DEFAULT_POOLS[library])
            until_equal(database.queries_at_gate, CAP)
        assert worker.stdout.readline() == "done\n"
    assert entries(manager) == []
    assert database.backends() == 2 * CAP
    start(DEFAULT_POOLS[library])
    until_equal(database.has_refused, True)


each_pool = pytest.mark.parametrize("job", ["work_on_engine()", "work_on_pool()"])


@each_pool
def test_grant_for_the_life_of_a_pool_keeps_the_cap(job, start, manager, database):
    with database.gate():
        workers = [start(EXAMPLES["pools"], WORKER.format(job=job)) for _ in range(PROCESSES)]
        until_entries(manager, PROCESSES)
        until_equal(database.queries_at_gate, CAP)
        assert database.backends() == CAP
    assert_workers_finish_within_the_cap(workers, database)
    assert database.value("SELECT count(DISTINCT pid) FROM public.visits") <= 2 * PROCESSES


@each_pool
def test_recycling_keeps_the_cap(job, start, database):
    code = edited(
        "pools",
        ("pool_size=size", "pool_size=size, pool_recycle=0.01"),
        ("max_size=size", "max_size=size, max_lifetime=0.01"),
    )
    with database.gate():
        workers = [start(code, WORKER.format(job=job)) for _ in range(PROCESSES)]
        until_equal(database.queries_at_gate, CAP)
    assert_workers_finish_within_the_cap(workers, database)
    assert database.value("SELECT count(DISTINCT pid) FROM public.visits") > 2 * PROCESSES


@pytest.fixture
def get_orders():
    """`get_orders(port)` sends a request, and returns its connection without waiting."""

    def get_orders(port):
        connection = HTTPConnection(HOST, int(port), timeout=WAIT_TIMEOUT_S)
        connections.enter_context(closing(connection)).request("GET", "/orders")
        return connection

    with ExitStack() as connections:
        yield get_orders


def test_forked_web_workers_share_the_cap(start, get_orders, manager, database):
    first, second = start(EXAMPLES["web"], FORKING_SERVER).stdout.readline().split()
    with database.gate():
        requests = [get_orders(port) for port in [first] * REQUESTS + [second] * 10]
        until_entries(manager, len(requests))
        until_equal(database.queries_at_gate, CAP)
        assert database.backends() == CAP
    assert {request.getresponse().read() for request in requests} == {b"1"}
    assert database.value(PEAK_OVERLAP) == CAP
    assert not database.has_refused()
    until_entries(manager, 0)


def test_web_request_gets_503_when_its_wait_ends(start, get_orders, manager):
    port, _ = start(edited("web", ('"30s"', "0.1")), FORKING_SERVER).stdout.readline().split()
    with manager.acquire(db_connections=CAP):
        assert get_orders(port).getresponse().status == 503


def test_blocking_dependency_leaves_no_thread_for_handlers(start, get_orders, manager, database):
    code = edited(
        "web",
        ("ResourceManager", "SyncResourceManager"),
        ("async def one_connection", "def one_connection"),
        ("async with", "with"),
        ('"30s"', "True"),
    )
    port, _ = start(code, FORKING_SERVER).stdout.readline().split()
    with manager.acquire(db_connections=CAP):
        for _ in range(REQUESTS):
            get_orders(port)
        until_entries(manager, 1 + FASTAPI_THREADS)
    until_entries(manager, CAP + FASTAPI_THREADS)
    time.sleep(1)  # A handler that had a thread would run its query in this time.
    assert database.value("SELECT count(*) FROM public.visits") == 0


def test_closed_connection_counts_until_its_backend_exits(server, database):
    database.execute("ALTER ROLE app CONNECTION LIMIT 1")
    with server.connect() as admin, admin.transaction():
        with psycopg.connect(autocommit=True) as connection:
            connection.execute("CREATE TEMPORARY TABLE scratch ()")
            (schema,) = connection.execute("SELECT pg_my_temp_schema()::regnamespace").fetchone()
            # The backend drops the table as it exits, so this lock prolongs the exit.
            admin.execute(f"LOCK TABLE {schema}.scratch")
        with pytest.raises(psycopg.OperationalError, match=REFUSAL):
            psycopg.connect()


def test_queries_of_a_killed_holder_end_before_its_grants(start, manager, database):
    with database.gate():
        holder = start(EXAMPLES["plain"])
        until_equal(database.queries_at_gate, CAP)
        holder.kill()
        until_equal(database.backends, 0)
        assert len(entries(manager)) == CAP


@pytest.mark.parametrize(
    ("signum", "check_interval"),
    [(signal.SIGKILL, "0"), (signal.SIGSTOP, "1s")],
    ids=["killed without the check", "paused"],
)
def test_queries_outlive_an_expired_lease(signum, check_interval, start, manager, database):
    database.execute(f"ALTER ROLE app SET client_connection_check_interval = '{check_interval}'")
    with database.gate():
        holder = start(edited("plain", ("wait=True", "lease_ttl=5")))
        until_equal(database.queries_at_gate, CAP)
        holder.send_signal(signum)
        until_entries(manager, 0)
        assert database.backends() == CAP


@pytest.fixture(scope="module")
def tenant(cluster, manager):
    """A manager that is confined to the quota `risk`."""
    manager.set_quota("risk", {"db_connections": 2}, agent_limits={"db_connections": 1})
    manager.set_quota("billing", {})
    manager.bind_role("alice", "agent", quota="risk")
    token = manager.issue_token("alice").secret
    with SyncResourceManager(
        config_path=cluster.config.path, token=token, timeout=WAIT_TIMEOUT_S
    ) as tenant:
        yield tenant


@pytest.mark.parametrize("caller", ["tenant", "manager"])
def test_named_processes_stay_in_their_quota(caller, tenant, request, tmp_path, monkeypatch):
    manager = request.getfixturevalue(caller)
    (tmp_path / "named.py").write_text(EXAMPLES["named"])
    acquire_connection = runpy.run_path(tmp_path / "named.py")["acquire_connection"]
    hosts = [POD, "Worker-0.example.org".rjust(64, "x")]  # Linux allows 64 characters.
    with ExitStack() as grants:
        for host in hosts:
            monkeypatch.setattr(socket, "gethostname", lambda host=host: host)
            grants.enter_context(acquire_connection(manager))
        listed = entries(tenant)
    assert [entry.agent_id for entry in listed] == [f"{host}-{os.getpid()}" for host in hosts]
    assert {entry.agent_type for entry in listed} == {"risk"}


def test_pod_name_alone_selects_another_quota(tenant, manager):
    with manager.acquire(db_connections=1, agent_id=POD):
        assert [entry.agent_type for entry in entries(manager)] == ["billing"]


def test_pod_name_alone_keeps_a_tenant_in_its_quota(tenant, manager):
    with tenant.acquire(db_connections=1, agent_id=POD):
        assert [entry.agent_type for entry in entries(manager)] == ["risk"]
    with pytest.raises(Forbidden):
        tenant.acquire(db_connections=1, agent_id=POD, agent_type="billing")
