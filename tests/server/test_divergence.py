"""A leader that diverges steps down permanently, and the cluster keeps serving."""

import asyncio

import pytest

from raftalloc.client.client import Client
from raftalloc.errors import Unavailable
from raftalloc.storage.directory import DIVERGED
from tests.server.support.calls import allocate_request, call_rpc, register
from tests.server.support.cluster import running_cluster
from tools.support.waiting import until

pytestmark = pytest.mark.slow


def test_diverged_leader_steps_down_permanently(run, tmp_path, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            old = await cluster.leader()
            others = [member for member in cluster.members if member is not old]
            await register(old.transport)
            await call_rpc(old.transport, "Allocator/Allocate", allocate_request())
            # Flip a bit, so that its next fencing token differs from the followers'.
            old.replica._engine.state.token ^= 1 << 10
            async with Client([member.address for member in cluster.members]) as client:
                for _ in range(60):
                    await client.allocator.allocate(allocate_request(resources={"cpu": 1}))
                    if old.replica.unhealthy_reason():
                        break
                    await asyncio.sleep(0.1)
                assert "diverged from its peers" in old.replica.unhealthy_reason()
                assert old.replica.not_ready_reason() == old.replica.unhealthy_reason()
                assert old.replica.sample().divergence_index > 0
                await until(lambda: any(member.replica.sample().is_leader for member in others))
                assert not old.replica.sample().is_leader
                response = await client.allocator.allocate(allocate_request(resources={"cpu": 1}))
                assert response.granted.allocations[0].fencing_token < 1 << 10
                status = await client.admin.status(endpoint=old.address)
                assert status.divergence
            with pytest.raises(Unavailable, match="try another"):
                await call_rpc(old.transport, "Allocator/Allocate", allocate_request())
            assert not any(member.replica.unhealthy_reason() for member in others)

    run(scenario(), timeout=60)
    assert len(list(tmp_path.rglob(DIVERGED))) == 1
