"""Run examples/applications under uvicorn, Celery on Redis, and pytest."""

import os
import runpy
import signal
import socket
import subprocess
import sys
import time
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path

import httpx
import psutil
import pytest
from celery import Celery

from raftalloc import Rejected, SyncResourceManager
from raftalloc.cli.replicas.ports import HOST
from tests.integrations.export.servers import Redis, running
from tests.manager.fleet import list_allocations
from tests.single_replica import single_replica
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples/applications"
CORES = 20
OUTAGE_S = 5
ACQUIRE_IN_GENERATOR = """
@app.get("/generator")
async def generator():
    async def write():
        async with manager.acquire(cpu=1, agent_id="web", wait="1h"):
            yield "started"
            await asyncio.sleep(3600)

    return StreamingResponse(write())
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory = tmp_path_factory.mktemp("project")
    for path in EXAMPLES.glob("*.py"):
        extra = ACQUIRE_IN_GENERATOR if path.name == "web.py" else ""
        (directory / path.name).write_text(path.read_text() + extra)
    return directory


@pytest.fixture(scope="module")
def cluster(project):
    with single_replica(project) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def manager(cluster):
    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node("here", {"cpu": CORES}, attributes={"hostname": os.uname().nodename})
        yield manager


@contextmanager
def serve(cluster, command, *, pass_fds=(), **environment):
    with subprocess.Popen(
        [sys.executable, "-m", *command.split()],
        cwd=cluster.directory.parent,
        env=os.environ | {"RAFTALLOC_ENDPOINTS": cluster.endpoints[0], **environment},
        pass_fds=pass_fds,
        process_group=0,
    ) as process:
        try:
            yield process
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)


def until(read):
    """Return the first true result of `read`."""
    for _ in range(int(WAIT_TIMEOUT_S / 0.1)):
        if result := read():
            return result
        time.sleep(0.1)
    raise AssertionError("the condition never became true")


def until_entries(manager, agent_id, count):
    """Wait until an agent has this many allocations and pending requests, and return them."""
    for _ in range(int(WAIT_TIMEOUT_S / 0.1)):
        entries = manager.run(list_allocations(manager.asynchronous, agent_id))
        if len(entries) == count:
            return entries
        time.sleep(0.1)
    raise AssertionError(entries)


def test_disconnects_release_everything_under_uvicorn(cluster, manager, run):
    async def scenario(url):
        async with httpx.AsyncClient(base_url=url, timeout=WAIT_TIMEOUT_S, trust_env=False) as http:
            assert (await http.get("/report?pages=2")).text == "page 0\npage 1\n"
            for path, clients in ("/report?pages=99999", CORES), ("/generator", CORES + 5):
                until_entries(manager, "web", 0)
                async with AsyncExitStack() as streams:
                    for _ in range(clients):
                        await streams.enter_async_context(http.stream("GET", path))
                    until_entries(manager, "web", clients)
                    busy = await http.get("/report")
                    assert (busy.status_code, busy.json()) == (503, {"error": "NO_CAPACITY"})
                await http.get("/openapi.json")  # Lets the loop close the sockets.

    with socket.create_server((HOST, 0)) as listener:
        descriptor = listener.fileno()
        with serve(cluster, f"uvicorn web:app --fd {descriptor}", pass_fds=[descriptor]):
            run(scenario(f"http://{HOST}:{listener.getsockname()[1]}"))
            until_entries(manager, "web", 0)
    history = manager.get_allocation_history(agent_id="web")
    assert {each.end_reason for each in history} == {"RELEASED"}


def test_celery_task_releases_its_grant_and_reports_a_rejection(
    project, cluster, manager, monkeypatch
):
    monkeypatch.chdir(project)
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", cluster.endpoints[0])
    monkeypatch.setenv("CELERY_BROKER_URL", "memory://")
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "cache+memory://")
    tasks = runpy.run_path("tasks.py")
    with tasks["manager"], tasks["app"]:
        assert tasks["analyze"](CORES, 1) == "here"
        until_entries(manager, "worker", 0)
        with pytest.raises(Rejected, match="999 cores requested"):
            tasks["analyze"](999, 1)


@pytest.mark.heavy
def test_killed_celery_workers_leave_nothing(cluster, manager):
    command = "celery -A tasks worker --concurrency 2 --without-mingle --without-gossip"
    with (
        running(Redis) as redis,
        serve(cluster, command, REDIS_URL=redis.url) as worker,
        Celery(broker=redis.url, backend=redis.url, set_as_current=False) as app,
        ExitStack() as stack,
    ):

        def send(cores, steps):
            result = app.send_task("tasks.analyze", (cores, steps))
            # Its finalizer would otherwise contact Redis after Redis has stopped.
            stack.callback(setattr, result, "backend", None)
            return result

        with pytest.raises(Rejected) as raised:
            send(999, 1).get(timeout=WAIT_TIMEOUT_S)
        assert (raised.value.code, raised.value.numbers["asked.cpu"]) == ("UNSATISFIABLE", 999_000)

        with manager.acquire(cpu=1, agent_id="other"):
            send(1, 99_999)
            (first,) = until_entries(manager, "worker", 1)
            manager.terminate(first.id, reason="test")
            until_entries(manager, "worker", 1)  # The task is retried.
            send(CORES, 99_999)
            until_entries(manager, "worker", 2)
            for child in psutil.Process(worker.pid).children():
                child.kill()
            until_entries(manager, "worker", 0)
        assert send(CORES, 1).get(timeout=WAIT_TIMEOUT_S) == "here"
        until_entries(manager, "worker", 0)


def test_pytest_recipe_passes(project, tmp_path):
    printed = subprocess.check_output(
        [sys.executable, "-m", "pytest", "test_training.py", f"--basetemp={tmp_path}"],
        cwd=project,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
        text=True,
    )
    assert "2 passed" in printed


def test_handle_follows_a_migration(project, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    runpy.run_path(project / "migrate.py")
    assert capsys.readouterr().out == "moving from east to west\n"


@pytest.fixture
def without_leftovers(manager):
    """Release the grants of the killed workers, since other tests need every core."""
    yield
    for each in manager.allocations_of("model"):
        each.release()


@pytest.mark.heavy
@pytest.mark.usefixtures("without_leftovers")
@pytest.mark.parametrize(
    ("server", "workers"),
    [
        ("uvicorn model_server:app --fd {}", 1),
        ("uvicorn model_server:app --fd {} --workers 2 --timeout-worker-healthcheck 60", 2),
        ("gunicorn model_server:app -b fd://{} -w 2 -k asgi --no-control-socket", 2),
        (
            "gunicorn model_server:app -b fd://{} -w 2 -k uvicorn.workers.UvicornWorker --no-control-socket",
            2,
        ),
    ],
    ids=["uvicorn", "two uvicorn workers", "gunicorn", "gunicorn with uvicorn"],
)
def test_lifespan_survives_an_outage_and_its_loss_ends_the_process(
    cluster, manager, server, workers
):
    def ask():
        response = httpx.get(f"{url}/worker", timeout=WAIT_TIMEOUT_S, trust_env=False)
        return response.raise_for_status().json()

    def held():
        return {each.id for each in manager.allocations_of("model", keep_alive=False)}

    with socket.create_server((HOST, 0)) as listener:
        url = f"http://{HOST}:{listener.getsockname()[1]}"
        descriptor = listener.fileno()
        with serve(cluster, server.format(descriptor), pass_fds=[descriptor]) as process:
            ask()
            before = until(lambda: len(ids := held()) == workers and ids)
            (replica,) = cluster.replica_ids
            cluster.signal(replica, signal.SIGSTOP)
            try:
                for _ in range(OUTAGE_S):
                    time.sleep(1)
                    assert ask()["allocation"] in before
            finally:
                cluster.signal(replica, signal.SIGCONT)
            assert held() == before

            victim = ask()
            manager.terminate(victim["allocation"], reason="test")
            if workers == 1:
                assert process.wait(WAIT_TIMEOUT_S) == -signal.SIGTERM
                return
            until(lambda: not psutil.pid_exists(victim["pid"]))
            after = until(lambda: len(ids := held()) == workers and ids)
            assert before - after == {victim["allocation"]}
            assert ask()["allocation"] in after
