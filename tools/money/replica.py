"""Run a real replica with its workers in this process, on a cluster time that only the caller moves.

Raft and the timeouts keep real time, so skipping a day costs nothing but the timers that fire in it.
"""

import asyncio
from dataclasses import replace
from fractions import Fraction
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import msgpack
from google.protobuf.message_factory import GetMessageClass

from raftalloc.analytics.rollups.writer import Limits
from raftalloc.config import embedded_config
from raftalloc.core.model.commands import CommandEnvelope, Tick
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock, SystemDisk
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.server.convert.placement import parse_default_policy
from raftalloc.server.embedded import REPLICA_ID, LocalTransport
from raftalloc.server.rpc import SERVICES
from raftalloc.server.wiring import components
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from raftalloc.server.worker.main import QueryWorker
from raftalloc.server.worker.rollups import RollupHost
from raftalloc.server.worker_errors import serialize_error
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.outage_meter import OutageMeter
from raftalloc.service.reads.past_states import REPLY_OK
from raftalloc.storage.snapshots import SnapshotStore

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import AsyncIterator, Callable, Sequence

    from google.protobuf.message import Message

    from raftalloc.core.state.root import State

PACKAGE = "raftalloc.api.v1"
CALL_SECONDS = 120.0


class _ManualClock(SystemClock):
    """A clock whose readings are `now_ms`. Fractions keep cluster time exact."""

    def __init__(self, now_ms: int) -> None:
        self.now_ms = now_ms

    def monotonic(self) -> Any:
        return Fraction(self.now_ms, 1000)

    def wall_ms(self) -> int:
        return self.now_ms


class _Worker:
    """A `ports.ChildProcess` that handles each frame in this process. It ignores the keys in the first."""

    pid = 0

    async def send(self, frame: bytes) -> None:
        self._frame = frame

    async def stop(self) -> None:
        await self.kill()

    async def kill(self) -> None:
        """Release nothing."""


class _QueryWorker(_Worker):
    def __init__(self, path: str, policy: str) -> None:
        snapshots = SnapshotStore(SystemDisk(), f"{path}/snapshots", NO_ENCRYPTION)
        self._worker = QueryWorker(snapshots, default_policy=parse_default_policy(policy))

    async def receive(self) -> bytes:
        return msgpack.packb(await self._worker.handle(*msgpack.unpackb(self._frame)))


class _RollupWorker(_Worker):
    def __init__(self, replica: Replica, directory: str, *limits: str) -> None:
        self._replica = replica
        self._host = RollupHost(directory, NO_ENCRYPTION, Limits(*map(int, limits)), SystemClock())

    async def receive(self) -> bytes:
        await self._replica.rollups_running.wait()
        try:
            reply = REPLY_OK, self._host.handle(*msgpack.unpackb(self._frame, use_list=False))
        except Exception as error:  # noqa: BLE001 - the replica raises it
            reply = serialize_error(error)
        return msgpack.packb((*reply, self._host.position if self._host.is_sound else None))

    async def stop(self) -> None:
        if self._replica.saves_rollups:
            self._host.checkpoint()
        await self.kill()

    async def kill(self) -> None:
        self._host.close()


async def _stream_one(request: Message) -> AsyncIterator[Message]:
    yield request


class Replica:
    """A replica that can be opened again after `close`.

    Attributes:
        counts: It counts each RPC that succeeds there, by its name.
        rollups_running: Clear it to pause the rollup worker.
        saves_rollups: Whether that worker saves a checkpoint when it stops.
    """

    def __init__(self, directory: str, now_ms: int, counts: Counter[str]) -> None:
        self.clock = _ManualClock(now_ms)
        self.counts = counts
        self.rollups_running = asyncio.Event()
        self.rollups_running.set()
        self.saves_rollups = True
        self._directory = directory

    async def open(self) -> None:
        config = embedded_config(self._directory, {})
        config = replace(config, storage=replace(config.storage, event_store="inline"))
        clock = SystemClock()
        ports = replace(system_ports(clock=clock, net=LocalNetwork(clock)), spawn=self)
        with patch.object(components, "ClusterClock", self._build_cluster_clock):
            self._running = await open_replica(
                config, REPLICA_ID, ports=ports, directory=self._directory, on_fatal=lambda _: None
            )
        self.transport = LocalTransport(self._running.dispatcher)
        await self._running.wait_until_leader()

    async def close(self) -> None:
        self._running.end_streams()
        await self._running.close()

    async def start_child(self, module: str, arguments: Sequence[str]) -> Any:
        """Implement `ports.Spawner`."""
        if module == RollupHost.__module__:
            return _RollupWorker(self, *arguments)
        return _QueryWorker(*arguments)

    async def call(self, name: str, request: Message) -> Any:
        """Call an RPC, such as `Allocator/Allocate`. A stream gets one request."""
        service, _, method = name.partition("/")
        descriptor = SERVICES[f"{PACKAGE}.{service}"].methods_by_name[method]
        path, output = f"/{PACKAGE}.{name}", GetMessageClass(descriptor.output_type)
        if descriptor.client_streaming:
            responses = self.transport.duplex(path, _stream_one(request), output)
            (response,) = [each async for each in responses]
        else:
            response, _ = await self.transport.unary(path, request, output, timeout=CALL_SECONDS)
        self.counts[name] += 1
        return response

    async def inspect(self, read: Callable[[State], Any]) -> Any:
        """Read the state between two entries."""

        async def run() -> Any:
            return read(self._running._engine.state)

        return await self._running.gate.run(run)

    async def tick(self) -> None:
        """Fire the due timers now, as the leader's ticker would within some real milliseconds."""
        await self._running.gate.run(
            lambda: self._running._proposer.submit([CommandEnvelope(Tick())])
        )

    def _build_cluster_clock(self, _clock: object, replica_id: str) -> ClusterClock:
        clock = ClusterClock(self.clock, replica_id)
        clock.outages = OutageMeter(_ManualClock(0))  # Skipped time is not a stall.
        return clock
