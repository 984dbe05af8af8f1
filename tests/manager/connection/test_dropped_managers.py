"""A dropped manager keeps its work, and frees its connection once that has ended."""

import asyncio
import gc
import inspect
import threading
import weakref
from annotationlib import Format, get_annotations
from contextlib import ExitStack, aclosing
from types import SimpleNamespace

import pytest

from raftalloc import Rejected, ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import events_pb2
from raftalloc.client.client import Client
from raftalloc.client.stubs.base import Service
from raftalloc.manager import backend, lifetime
from raftalloc.manager.client_views import anchored_view
from raftalloc.manager.connection import Connection
from tools.support.waiting import WAIT_TIMEOUT_S, until

UNLEASED = ResourceRequest(agent_id="a", resources={"cpu": 1})


@pytest.fixture(autouse=True)
def _simulated_exit(monkeypatch):
    """Run the exit handlers after each test, so that no replica outlives it."""
    with ExitStack() as handlers:
        fake = SimpleNamespace(register=handlers.callback, unregister=lambda _: None)
        monkeypatch.setattr(lifetime, "atexit", fake)
        monkeypatch.setattr(backend, "atexit", fake)
        yield


@pytest.fixture
def observer(embedded):
    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 1})
        yield manager


class Connections:
    """The connections that have opened since this object was created."""

    def __init__(self):
        self._earlier = lifetime._OPEN._lifetimes.copy()

    def _open(self):
        return lifetime._OPEN._lifetimes - self._earlier

    def count_needed(self):
        for each in self._open():
            each.close_if_unused()
        return len(self._open())

    async def closed(self):
        await until(lambda: not self._open())


@pytest.fixture
def connections(observer):
    gc.disable()  # No result may depend on a collection.
    yield Connections()
    gc.enable()


def test_blocking_block_needs_the_connection_until_it_ends(embedded, connections, run):
    with embedded().sync.acquire(cpu=1, on_notice=print) as _kept:
        assert connections.count_needed() == 1
    run(connections.closed())


def test_async_block_needs_the_connection_until_it_ends(embedded, connections, run):
    async def scenario():
        async with embedded().acquire(cpu=1) as _kept:
            assert connections.count_needed() == 1
        await connections.closed()

    run(scenario())


def test_error_of_a_block_does_not_keep_the_connection(embedded, connections):
    with pytest.raises(KeyError) as _kept, embedded().sync.acquire(cpu=1):
        raise KeyError
    assert connections.count_needed() == 0


@pytest.mark.parametrize("local", [False, True])
def test_rejection_does_not_keep_the_connection(embedded, connections, run, local):
    with pytest.raises(Rejected) as _blocking:
        embedded().sync.acquire(cpu=2, local=local)
    with pytest.raises(Rejected) as _asynchronous:
        run(embedded().acquire(cpu=2, local=local))
    assert connections.count_needed() == 0


def test_grant_outlives_its_handle_and_other_managers(embedded, observer, connections):
    embedded().sync.acquire(cpu=1, agent_id="a")
    with embedded().sync as other:
        other.list_nodes()
    gc.collect()
    assert connections.count_needed() == 1
    assert observer.allocations_of("a", keep_alive=False)


def test_handle_without_a_lease_can_be_released(embedded, connections):
    allocation = embedded().sync.allocate_resources(UNLEASED)
    assert connections.count_needed() == 1
    allocation.release()
    assert connections.count_needed() == 0


def test_listed_handle_can_be_released(embedded, observer, connections):
    observer.allocate_resources(UNLEASED)
    (allocation,) = embedded().sync.allocations_of("a", keep_alive=False)
    assert connections.count_needed() == 1
    allocation.release()
    assert connections.count_needed() == 0


def test_block_that_lost_its_grant_ends_normally(embedded, observer, connections):
    with embedded().sync.acquire(cpu=1, agent_id="a") as allocation:
        observer.allocations_of("a", keep_alive=False)[0].release()
        allocation.wait_lost()
        assert connections.count_needed() == 1
    assert connections.count_needed() == 0


def test_wait_goes_on(embedded, observer, connections, run):
    async def scenario():
        with observer.acquire(cpu=1, agent_id="holder"):
            waiting = asyncio.ensure_future(embedded().acquire(cpu=1, wait=True))
            await until(observer.list_queue)
            assert connections.count_needed() == 1
        await (await waiting).release()
        await connections.closed()

    run(scenario())


def test_decorated_function_keeps_the_connection(embedded, connections):
    function = embedded().requires(cpu=1)(lambda: None)
    function()
    assert connections.count_needed() == 1
    del function
    assert connections.count_needed() == 0


@pytest.mark.parametrize("connects_first", [False, True])
def test_limiter_and_permit_keep_the_connection(
    embedded, observer, connections, run, connects_first
):
    observer.set_rate_limit("api", requests="100/s")
    manager = embedded().sync
    if connects_first:
        manager.initialize()
    limiter = manager.rate_limiter("api")
    del manager
    with limiter.acquire():
        del limiter
        assert connections.count_needed() == 1
    run(connections.closed())


def test_offered_machine_keeps_the_connection(embedded, connections):
    manager = embedded().sync
    manager.start_resource_tracking()
    connection = manager.asynchronous._connection
    del manager
    assert connections.count_needed() == 1
    connection.thread.block_on(connection.stop_agent())
    assert connections.count_needed() == 0


async def take_client(manager):
    return manager.client


async def take_service(manager):
    return manager.client.fleet


async def take_reservation(manager):
    return await manager.reserve_resources("w", "now", "1h", {"cpu": 1})


@pytest.mark.parametrize("take", [take_client, take_service, take_reservation])
def test_object_from_the_manager_keeps_the_connection(embedded, connections, run, take):
    async def scenario():
        taken = await take(embedded())
        assert connections.count_needed() == 1
        del taken
        await connections.closed()

    run(scenario())


def test_watch_keeps_the_connection(embedded, connections, run):
    async def scenario():
        async with aclosing(embedded().client.events.watch(events_pb2.WatchRequest())) as watch:
            assert connections.count_needed() == 1
            await anext(watch)
        del watch
        await connections.closed()

    run(scenario())


def stream_methods():
    """Find the stubs' plain methods that return a stream. An `async def` refers to its stub anyway."""
    return [
        (service_name, name)
        for service_name, service in vars(Client(["127.0.0.1:1"])).items()
        if isinstance(service, Service)
        for name, method in inspect.getmembers(type(service), inspect.isfunction)
        if not inspect.isasyncgenfunction(method)
        and get_annotations(method, format=Format.STRING).get("return", "").startswith("Async")
    ]


@pytest.mark.parametrize(("service", "method"), stream_methods())
def test_unstarted_stream_refers_to_the_anchor(service, method):
    anchor = set()
    anchor_ref = weakref.ref(anchor)
    view = anchored_view(Client(["127.0.0.1:1"]), anchor)
    stream = getattr(getattr(view, service), method)(None)
    del anchor, view
    assert anchor_ref() is not None
    del stream
    assert anchor_ref() is None


def test_client_is_the_same_object_each_time(observer):
    assert observer.client is observer.client


def test_finalizer_of_a_cycle_can_still_use_its_manager(embedded, connections):
    needed = []

    class Owner:
        def __init__(self, manager):
            self.manager = manager
            self.cycle = self

        def __del__(self):
            needed.append(connections.count_needed())

    manager = embedded().sync
    manager.initialize()
    Owner(manager)
    del manager
    gc.collect(0)
    assert needed == [1]
    assert connections.count_needed() == 0


def test_dropping_does_not_wait_for_the_close(embedded, connections, run, monkeypatch):
    was_dropped = threading.Event()
    waits = []
    close = Connection.close_dropped

    def close_later(connection):
        waits.append(was_dropped.wait(WAIT_TIMEOUT_S))
        close(connection)

    monkeypatch.setattr(Connection, "close_dropped", close_later)
    embedded().sync.list_nodes()
    was_dropped.set()
    run(connections.closed())
    assert all(waits)


def test_embedded_replica_stays_open(tmp_path):
    connections = Connections()
    thread = ResourceManager(data_dir=tmp_path)._connect().thread
    assert connections.count_needed() == 0
    with SyncResourceManager(data_dir=tmp_path) as later:
        assert later.asynchronous._connect().thread is thread
