"""Real programs that drop their managers or fork: descriptors, forks, credentials and exits."""

import asyncio
import subprocess
import sys

import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PRELUDE = """
import asyncio, atexit, gc, multiprocessing, os, sys, threading, time
from raftalloc import *

gc.disable()
OPTIONS = {"config_path": sys.argv[1]}

def blocking():
    with SyncResourceManager(**OPTIONS).acquire(cpu=1, wait=True) as allocation:
        return allocation.node_id

async def acquire():
    async with ResourceManager(**OPTIONS).acquire(cpu=1, wait=True):
        pass

async def read():
    await ResourceManager(**OPTIONS).list_nodes()

def in_cycle():
    manager = SyncResourceManager(**OPTIONS)
    manager.cycle = manager
    manager.list_nodes()

def descriptors():
    return len(os.listdir("/dev/fd"))

async def disconnected():
    while any(each.name.startswith("raftalloc") for each in threading.enumerate()):
        await asyncio.sleep(0.01)
"""


@pytest.fixture(scope="module")
def replica(tmp_path_factory):
    cluster = LocalCluster.create(tmp_path_factory.mktemp("replica"), replicas=1, any_ports=True)
    cluster.start()
    try:
        with connect(cluster) as manager:
            manager.register_node("box", {"cpu": 8})
        yield cluster
    finally:
        asyncio.run(cluster.stop())


def connect(cluster):
    return SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S)


@pytest.fixture
def run_program(replica, tmp_path):
    def run_program(source):
        path = tmp_path / "program.py"
        path.write_text(PRELUDE + source)
        command = [sys.executable, path, replica.config.path]
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
        )
        assert result.returncode == 0, result.stderr
        assert "Traceback" not in result.stderr
        return result.stdout.strip()

    return run_program


@pytest.mark.parametrize(
    "call",
    [
        "blocking()",
        "await acquire()",
        "await read()",
        "await asyncio.to_thread(asyncio.run, acquire())",
        "await asyncio.to_thread(asyncio.run, read())",
    ],
)
def test_calls_leave_no_threads_or_descriptors(run_program, call):
    growth = run_program(f"""
async def descriptors_after(calls):
    for _ in range(calls):
        {call}
    await disconnected()
    return descriptors()

async def main():
    before = await descriptors_after(1)
    print(await descriptors_after(20) - before)

asyncio.run(main())
""")
    assert int(growth) < 10  # gRPC closes its last sockets in the background.


def test_managers_in_cycles_are_collected_as_they_accumulate(run_program):
    run_program("""
from raftalloc.manager.lifetime import COLLECTION_STEP

for _ in range(COLLECTION_STEP):
    in_cycle()
blocking()
asyncio.run(disconnected())
""")


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_pool_workers_can_acquire_afterwards(run_program, method):
    node_id = run_program(f"""
with SyncResourceManager(**OPTIONS).acquire(cpu=1) as kept:
    pass
asyncio.run(read())
in_cycle()
asyncio.run(acquire())

if __name__ == "__main__":
    with multiprocessing.get_context({method!r}).Pool(1) as pool:
        print(pool.apply(blocking))
""")
    assert node_id == "box"


@pytest.mark.parametrize("call", ["query", "query_in_a_loop"])
def test_idle_manager_works_on_both_sides_of_a_fork(run_program, call):
    distinct_grants = run_program(f"""
from raftalloc.client.handles.monitor import FOLLOW_AFTER_S

manager = SyncResourceManager(**OPTIONS)
async_manager = ResourceManager(**OPTIONS)

def query(seconds):
    with manager.acquire(cpu=1, wait=True) as allocation:
        time.sleep(seconds)
        return allocation.id

def query_in_a_loop(seconds):
    async def main():
        await async_manager.list_nodes()
        async with async_manager.acquire(cpu=1, wait=True) as allocation:
            await asyncio.sleep(seconds)
            return allocation.id
    return asyncio.run(main())

ids = []
for seconds in (0, 2 * FOLLOW_AFTER_S, 0):
    ids.append({call}(seconds))
    with multiprocessing.get_context("fork").Pool(2) as pool:
        ids += pool.map({call}, [0, 0, 0])
print(len(set(ids)))
""")
    assert distinct_grants == "12"


def test_unused_limiter_of_a_connected_manager_works_on_both_sides_of_a_fork(run_program):
    outcomes = run_program("""
manager = SyncResourceManager(**OPTIONS)
manager.set_rate_limit("api", requests="600/min")
limiter = manager.rate_limiter("api")

def job(_):
    with manager.acquire(cpu=1, wait=True), limiter.acquire():
        return "served"

with multiprocessing.get_context("fork").Pool(1) as pool:
    print(*pool.map(job, [0]))
print(job(0))
""")
    assert outcomes.split() == ["served", "served"]


def test_client_taken_before_a_fork_works_only_in_the_parent(run_program):
    printed = run_program("""
from raftalloc.api.v1.allocator_pb2 import AllocateRequest

manager = SyncResourceManager(**OPTIONS)
client = manager.client

def allocate():
    request = AllocateRequest(agent_id="a", resources={"cpu": 1}, duration_ms=1000)
    return manager.run(client.allocator.allocate(request)).HasField("granted")

allocate()
with multiprocessing.get_context("fork").Pool(1) as pool:
    try:
        pool.apply(allocate)
    except InvalidRequest as error:
        print(error.problem)
print(allocate())
""")
    assert printed.splitlines() == ["belongs to the parent process", "True"]


def test_forks_do_not_disturb_the_calls_of_other_threads(run_program):
    faults = run_program("""
manager = SyncResourceManager(**OPTIONS)

def work():
    for _ in range(30):
        manager.list_nodes()
        with manager.acquire(cpu=1):
            pass
        time.sleep(0.01)

manager.initialize()
worker = threading.Thread(target=work)
worker.start()
while worker.is_alive():
    if os.fork() == 0:
        os._exit(0)
    os.wait()
print(manager.client.faults)
""")
    assert faults == "0"


CHILD = """
manager = SyncResourceManager(**OPTIONS)

def call_in_child():
    if os.fork() == 0:
        try:
            manager.list_nodes()
            print("served", flush=True)
        except InvalidRequest:
            print("refused", flush=True)
        os._exit(0)
    os.wait()
"""


def test_child_is_refused_while_another_thread_builds_a_channel(run_program):
    outcome = run_program(f"""{CHILD}
import grpc

build_channel = grpc.aio.secure_channel
building = threading.Event()
forked = threading.Event()

def build_slowly(*arguments, **options):
    grpc.aio.secure_channel = build_channel
    building.set()
    forked.wait()
    return build_channel(*arguments, **options)

grpc.aio.secure_channel = build_slowly
worker = threading.Thread(target=blocking)
worker.start()
building.wait()
call_in_child()
forked.set()
worker.join()
""")
    assert outcome == "refused"


def test_child_is_refused_if_another_library_uses_grpc(run_program):
    outcomes = run_program(f"""{CHILD}
import grpc

other = grpc.insecure_channel(manager.client.addresses[0])
for _ in range(2):
    manager.list_nodes()
    call_in_child()
""")
    assert outcomes.split() == ["refused", "refused"]


def test_fork_needs_no_garbage_collection(run_program):
    outcome = run_program(f"""{CHILD}
with manager.acquire(cpu=1):
    pass
gc.freeze()
call_in_child()
""")
    assert outcome == "served"


def test_interrupt_during_the_preparation_of_a_fork_is_kept(run_program):
    outcome = run_program(f"""{CHILD}
import signal
from raftalloc.manager.connection import Connection

signal.signal(signal.SIGINT, signal.default_int_handler)
Connection.prepare_for_fork = lambda _: signal.raise_signal(signal.SIGINT)
manager.list_nodes()
try:
    call_in_child()
    while True:
        time.sleep(0.01)
except KeyboardInterrupt:
    print("interrupted")
""")
    assert "interrupted" in outcome


def test_released_handle_answers_as_the_cluster_would(run_program):
    codes = run_program("""
with SyncResourceManager(**OPTIONS).acquire(cpu=1) as allocation:
    pass
asyncio.run(disconnected())
allocation.finish_move()
for renew in (allocation.renew, lambda: asyncio.run(allocation.asynchronous.renew())):
    try:
        renew()
    except Rejected as error:
        print(error.code)
""")
    assert codes.split() == ["ALREADY_ENDED", "ALREADY_ENDED"]


def test_next_manager_uses_a_changed_token(run_program):
    outcome = run_program("""
blocking()
os.environ["RAFTALLOC_TOKEN"] = "never-issued"
try:
    blocking()
except Unauthenticated:
    print("denied")
""")
    assert outcome == "denied"


def test_grant_lasts_through_a_fork_until_the_exit(run_program, replica):
    held_at_exit = run_program("""
SyncResourceManager(**OPTIONS).acquire(cpu=1, agent_id="dropped")
if os.fork() == 0:
    sys.exit()
os.wait()
observer = SyncResourceManager(**OPTIONS)
observer.initialize()
atexit.register(lambda: print(len(observer.allocations_of("dropped", keep_alive=False))))
""")
    assert held_at_exit == "1"
    with connect(replica) as manager:
        assert manager.allocations_of("dropped") == []
