"""Observer errors are logged and counted in production, and fatal in tests."""

from contextlib import aclosing, asynccontextmanager

import pytest

from raftalloc import Client, RaftallocError
from raftalloc.api.v1.fleet_pb2 import ListNodesRequest, RegisterNodeRequest
from raftalloc.server.embedded import open_embedded
from raftalloc.server.wiring.replica import STRICT_OBSERVERS, RunningReplica
from raftalloc.service.peers.divergence import DivergenceDetector
from raftalloc.service.reads.estimates import LiveEstimator
from raftalloc.service.reads.past_states import PastStates
from raftalloc.service.watch.subscriptions import SubscriptionIndex
from raftalloc.telemetry.histograms import Series
from raftalloc.telemetry.observers import ObserverGuard
from tests.telemetry.scrapes import values

FAULTS = [
    ("metrics", Series, "observe"),
    ("metrics", RunningReplica, "sample"),
    ("watch", SubscriptionIndex, "publish"),
    ("estimates", LiveEstimator, "_on_applied"),
]


def fail(*_):
    raise RuntimeError("injected")


@asynccontextmanager
async def connect(directory):
    embedded = await open_embedded(directory)
    try:
        async with Client(transport=embedded.transport) as client:
            yield embedded._replica, client
    finally:
        await embedded.close()


async def register(client, node_id):
    request = RegisterNodeRequest(node_id=node_id, capacity={"cpu": 1000}, static=True)
    await client.fleet.register_node(request)


@pytest.mark.slow
@pytest.mark.parametrize(("observer", "owner", "method"), FAULTS)
def test_replica_survives_and_watchers_miss_nothing(
    run, tmp_path, monkeypatch, caplog, observer, owner, method
):
    monkeypatch.delenv(STRICT_OBSERVERS)
    monkeypatch.setattr(owner, method, fail)

    async def scenario():
        async with connect(tmp_path) as (replica, client), aclosing(client.events.watch()) as watch:
            await anext(watch)
            for node_id in ("n1", "n2", "n3"):
                await register(client, node_id)
                seen = []
                while not seen:
                    seen = [event.node_id for event in (await anext(watch)).events if event.node_id]
                assert seen == [node_id]
            assert replica.failure is None
            replica.metrics.render()  # a sampling error is counted in the next scrape
            return values(replica.metrics.render().decode())

    assert run(scenario())[f'raftalloc_observer_errors_total{{observer="{observer}"}}'] > 0
    assert "injected" in caplog.text


@pytest.mark.parametrize(
    ("strict", "owner", "method"),
    [(True, SubscriptionIndex, "publish"), (False, DivergenceDetector, "_on_applied")],
    ids=["observer in tests", "divergence check in production"],
)
def test_error_stops_the_replica(run, tmp_path, monkeypatch, strict, owner, method):
    if not strict:
        monkeypatch.delenv(STRICT_OBSERVERS)

    async def scenario():
        async with connect(tmp_path) as (replica, client):
            monkeypatch.setattr(owner, method, fail)
            with pytest.raises(RaftallocError):
                await client.fleet.register_node(
                    RegisterNodeRequest(node_id="n1", capacity={"cpu": 1000}), timeout=2
                )
            assert "injected" in str(replica.failure)

    run(scenario())


def test_default_guard_raises():
    with pytest.raises(RuntimeError, match="injected"):
        ObserverGuard().wrap("watch", fail)()


def test_repeated_errors_are_all_counted_but_logged_at_powers_of_two(caplog):
    counted = []
    observer = ObserverGuard(count=counted.append, escalate=lambda _: None).wrap("watch", fail)
    for _ in range(10):
        observer()
    assert counted == ["watch"] * 10
    assert [record.msg["occurrences"] for record in caplog.records] == [1, 2, 4, 8]


def test_query_worker_error_reaches_the_caller_and_is_counted(run, tmp_path, monkeypatch):
    monkeypatch.delenv(STRICT_OBSERVERS)
    query = PastStates.query
    monkeypatch.setattr(PastStates, "query", lambda self, at, *_: query(self, at, "injected"))

    async def scenario():
        async with connect(tmp_path) as (replica, client):
            with pytest.raises(RaftallocError, match="injected"):
                await client.fleet.list_nodes(ListNodesRequest(at_index=1))
            await register(client, "n1")
            return values(replica.metrics.render().decode())

    assert run(scenario())['raftalloc_observer_errors_total{observer="analytics"}'] == 1
