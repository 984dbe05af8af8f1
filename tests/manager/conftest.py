"""Fixtures that create managers for an embedded replica or a three-process cluster."""

import asyncio
import contextlib
import os
from typing import TYPE_CHECKING

import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.errors import Rejected
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    Make = Callable[[], ResourceManager]


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three real replicas on free ports of loopback, shared by the tests of this session."""
    cluster = LocalCluster.create(tmp_path_factory.mktemp("cluster"), any_ports=True)

    async def ready() -> None:
        await cluster.wait_leader()
        await cluster.close()

    cluster.start()
    try:
        asyncio.run(ready())
        yield cluster
    finally:
        asyncio.run(cluster.stop())


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """The shared cluster, without the requests, allocations and local nodes that earlier tests left."""

    async def clear() -> None:
        waiting = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_WAITING)
        async with Client(shared_cluster.endpoints, tls=shared_cluster.tls) as client:
            allocator = client.allocator
            # Cancel first, because a release could start a pending request.
            while found := (await allocator.list(waiting)).allocations:
                with contextlib.suppress(Rejected):  # It may have ended meanwhile.
                    await allocator.cancel(
                        allocator_pb2.CancelRequest(
                            request_id=found[0].request_id, agent_id=found[0].agent_id
                        )
                    )
            while found := (await allocator.list(allocator_pb2.ListRequest())).allocations:
                with contextlib.suppress(Rejected):
                    await allocator.release(
                        allocator_pb2.ReleaseRequest(
                            allocation_id=found[0].id,
                            agent_id=found[0].agent_id,
                            fencing_token=found[0].fencing_token,
                        )
                    )
            # A node for this machine would confine later requests to itself.
            for node in [each async for each in client.fleet.list_all_nodes()]:
                if node.attributes.get("hostname") == os.uname().nodename:
                    await client.fleet.remove_node(
                        fleet_pb2.RemoveNodeRequest(node_id=node.node_id)
                    )

    asyncio.run(asyncio.wait_for(clear(), WAIT_TIMEOUT_S))
    return shared_cluster


@pytest.fixture(
    params=["embedded", pytest.param("cluster", marks=[pytest.mark.cluster, pytest.mark.slow])]
)
def make(request: pytest.FixtureRequest, tmp_path: Path) -> Make:
    """Return a factory of managers that share one backend: a data directory or the cluster."""
    if request.param == "embedded":
        return lambda: ResourceManager(data_dir=str(tmp_path / "data"))
    cluster: LocalCluster = request.getfixturevalue("cluster")
    return lambda: ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls)


@pytest.fixture
def embedded(tmp_path: Path) -> Make:
    """Return a factory of managers that share one data directory."""
    return lambda: ResourceManager(data_dir=str(tmp_path / "data"))
