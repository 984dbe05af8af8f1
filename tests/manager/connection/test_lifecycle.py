"""First use, choosing a backend, several managers, forks and exits."""

import subprocess
import sys
import threading

import pytest

from raftalloc import InvalidRequest, ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.client import Client
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import open_embedded
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)


def test_manager_opens_on_first_use_and_outlives_its_loop(run):
    before = set(threading.enumerate())
    manager = ResourceManager()
    run(manager.register_node("box", {"cpu": 1}))
    allocation = run(manager.acquire(cpu=1, agent_id="a"))
    assert run(manager.get_utilization_metrics()).cpu.used == 1
    run(allocation.release())
    run(manager.close())
    assert set(threading.enumerate()) <= before
    with pytest.raises(InvalidRequest, match="is closed"):
        run(manager.get_queue())


def test_managers_of_one_directory_share_the_replica():
    first = SyncResourceManager()
    first.register_node("box", {"cpu": 1})
    with SyncResourceManager(data_dir="raftalloc-data/../raftalloc-data/local") as second:
        first.close()
        assert second.acquire(cpu=1, agent_id="a").node_id == "box"


def test_environment_selects_the_cluster_unless_an_argument_does(monkeypatch, free_ports):
    endpoints = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", ", ".join(endpoints))
    manager = SyncResourceManager()
    assert manager.client.endpoints == endpoints
    manager.close()
    with SyncResourceManager(data_dir="data") as manager:
        assert manager.client.endpoints == ("in-process",)


def test_restart_ends_only_the_leases_that_lapsed_meanwhile(run):
    class Later(SystemClock):
        def wall_ms(self) -> int:
            return super().wall_ms() + 120_000

    with SyncResourceManager(data_dir="data") as manager:
        manager.register_node("box", {"cpu": 3})
        for agent_id, lease_ttl in (("lapsed", 30), ("long", 600), ("unleased", None)):
            request = ResourceRequest(agent_id=agent_id, resources={"cpu": 1}, lease_ttl=lease_ttl)
            assert manager.allocate_resources(request)

    async def list_after_restart():
        replica = await open_embedded("data", clock=Later())
        try:
            async with Client(transport=replica.transport) as client:
                return (await client.allocator.list(allocator_pb2.ListRequest())).allocations
        finally:
            await replica.close()

    assert [each.agent_id for each in run(list_after_restart())] == ["long", "unleased"]


PRELUDE = """
import os, sys
from raftalloc import *

def in_child(function):
    if os.fork() == 0:
        try:
            function()
            print("ok")
        except RaftallocError as error:
            print(error)
        sys.stdout.flush()
        os._exit(0)
    assert os.wait()[1] == 0
"""


def run_script(script):
    command = [sys.executable, "-u", "-c", PRELUDE + script]
    return subprocess.check_output(command, text=True, timeout=WAIT_TIMEOUT_S).splitlines()


@pytest.mark.slow
def test_embedded_manager_prints_its_warnings_without_logging_configuration():
    printed = run_script("""
from raftalloc.telemetry.logs import get_logger

sys.stderr = sys.stdout
with SyncResourceManager() as manager:
    get_logger("service.example").warning("a replica's record")
    manager.create_pool("secure", dedicated_to=["missing"])
""")
    assert "pool secure is dedicated to missing, which has no quota yet" in printed
    assert not any("record" in line for line in printed)


@pytest.mark.slow
def test_embedded_fork_and_exit():
    inherited, second = run_script("""
manager = SyncResourceManager()
manager.register_node("box", {"cpu": 1})
manager.acquire(cpu=1, agent_id="a")
in_child(manager.get_queue)
in_child(SyncResourceManager().get_queue)
""")
    assert "spawn" in inherited
    assert "raftalloc up" in second
    with SyncResourceManager() as manager:
        assert manager.allocations_of("a") == []


@pytest.mark.slow
@pytest.mark.cluster
def test_fork_needs_a_parent_that_holds_nothing(cluster):
    before, inherited, new, after = run_script(f"""
make = lambda: SyncResourceManager(config_path={cluster.config.path!r})
manager = make()
in_child(manager.get_queue)
manager.register_node("box", {{"cpu": 1}})
allocation = manager.acquire(cpu=1, agent_id="a")
in_child(manager.get_queue)
in_child(make().get_queue)
manager.close()
in_child(make().get_queue)
""")
    assert before == after == "ok"
    assert "spawn" in inherited
    assert "spawn" in new


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("leave", ["os._exit", "sys.exit"])
def test_holder_can_fork_workers_that_do_not_use_raftalloc(cluster, leave):
    *statuses, held = run_script(f"""
import gc, time

manager = SyncResourceManager(config_path={cluster.config.path!r})
manager.register_node("box", {{"cpu": 1}})
allocation = manager.acquire(cpu=1, agent_id="a")
for _ in range(10):
    manager.get_queue()
    if os.fork() == 0:
        time.sleep(0.05)
        gc.collect()
        {leave}(0)
    print(os.wait()[1])
print(len(manager.allocations_of("a")))
""")
    assert statuses == ["0"] * 10
    assert held == "1"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("name", ["python", "grpc_shutdown"])
def test_fork_waits_for_the_threads_of_a_closed_client(name):
    (line,) = run_script(f"""
import pathlib, threading, time
from raftalloc.client.rpc.fork import FORK_GUARD

lock, forking = threading.Lock(), threading.Event()
lock.acquire()
os.register_at_fork(before=forking.set)
thread = threading.Thread(target=lambda: (forking.wait(), time.sleep(0.05), lock.release()))
thread.start()
pathlib.Path(f"/proc/self/task/{{thread.native_id}}/comm").write_text({name!r})
if {name!r} == "python":
    FORK_GUARD.expect_exit(thread.native_id)
else:
    FORK_GUARD.track(threading.Event())  # Stands for a channel that is freed at once.
in_child(lock.acquire)
""")
    assert line == "ok"
