"""Three replicas in one process, with real gRPC servers and an in-memory Raft network."""

from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.config import load_config
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import RunningReplica, open_replica
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence
    from pathlib import Path

    from raftalloc.config import Config

MESSAGE_BYTES = 1 << 20


@dataclass
class Member:
    replica: RunningReplica
    server: GrpcServer
    transport: GrpcTransport
    address: str

    async def close(self) -> None:
        await self.transport.close()
        self.replica.end_streams()
        await self.server.stop(0)
        await self.replica.close()


@dataclass
class InProcessCluster:
    members: list[Member]
    network: LocalNetwork

    async def leader(self) -> Member:
        """Wait for a leader and return it."""
        await until(lambda: any(member.replica.sample().is_leader for member in self.members))
        return next(member for member in self.members if member.replica.sample().is_leader)

    async def followers(self) -> list[Member]:
        """Wait until the followers are ready and return them."""
        leader = await self.leader()
        found = [member for member in self.members if member is not leader]
        await until(lambda: not any(member.replica.not_ready_reason() for member in found))
        return found


def cluster_config(path: Path, ports: Sequence[int], extra: str = "") -> Config:
    text = '[cluster]\nid = "t"\n[tls]\nmode = "off"\n'
    text += '[storage]\nevent_store = "inline"\nretention_days = 7\n'
    text += f"[limits]\nmessage_bytes = {MESSAGE_BYTES}\n"
    for row in range(3):
        text += f"[replicas.n{row}]\n"
        for name, port in zip(("grpc", "raft", "http"), ports[3 * row :], strict=False):
            text += f'{name} = "127.0.0.1:{port}"\n'
    (path / "cluster.toml").write_text(text + extra)
    return load_config(path / "cluster.toml", {})


@asynccontextmanager
async def running_cluster(
    path: Path,
    free_ports: Callable[[int], list[int]],
    extra: str = "",
    clock: SystemClock | None = None,
) -> AsyncIterator[InProcessCluster]:
    config = cluster_config(path, free_ports(9), extra)
    clock = clock or SystemClock()
    network = LocalNetwork(clock)
    ports = system_ports(clock=clock, net=network)
    fatal: list[BaseException] = []
    async with AsyncExitStack() as stack:
        members = []
        for replica in config.replicas:
            running = await open_replica(
                config,
                replica.replica_id,
                ports=ports,
                directory=config.data_directory(replica.replica_id),
                on_fatal=fatal.append,
            )
            server = GrpcServer(running.dispatcher, message_bytes=config.limits.message_bytes)
            await server.start(replica.grpc)
            address = str(replica.grpc)
            member = Member(running, server, GrpcTransport(address), address)
            stack.push_async_callback(member.close)
            members.append(member)
        yield InProcessCluster(members, network)
    assert fatal == []
