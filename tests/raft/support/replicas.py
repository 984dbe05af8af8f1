"""A cluster of bare Raft replicas that record the entries they apply."""

import asyncio
from collections import Counter
from typing import TYPE_CHECKING

from raftalloc.raft.config import Timing
from raftalloc.raft.syncobj import Replica
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.runtime.ports import RaftSnapshot
from raftalloc.runtime.system import SystemClock, SystemNet, SystemRng
from raftalloc.security.contexts import TlsContexts
from tools.support.certificates import Authority
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from raftalloc.runtime.ports import Clock, LogDisk, Net, Rng

CLOCK = SystemClock()
TIMING = Timing(heartbeat_ms=30, election_min_ms=300, election_max_ms=600)


class ListMachine:
    """A `ports.Machine` whose state is the list of applied entries. It survives restarts."""

    def __init__(self) -> None:
        self.applied: list[tuple[int, bytes]] = []
        self.durable: RaftSnapshot | None = None
        self.installed: RaftSnapshot | None = None
        self.restored_indices: list[int] = []

    @property
    def index(self) -> int:
        return self.applied[-1][0] if self.applied else 0

    def installed_snapshot(self) -> RaftSnapshot | None:
        return self.installed

    def begin(self, first_index: int) -> int:
        return max(self.index, first_index - 1 if not self.applied and not self.durable else 0)

    def take_snapshot(self) -> int:
        """Snapshot the current state and return its index."""
        state = b"\n".join(b"%d %s" % item for item in self.applied)
        self.durable = RaftSnapshot(self.index, 0, b"", b"manifest", state)
        return self.index

    async def latest_snapshot(self, min_index: int) -> RaftSnapshot | None:
        found = self.durable
        return found if found is not None and found.index >= min_index else None

    def can_send_snapshot(self, index: int) -> bool:
        return True

    async def persist_snapshot(self, snapshot: RaftSnapshot) -> None:
        await asyncio.sleep(0.001)
        self.installed = self.durable = snapshot

    def restore_snapshot(self, snapshot: RaftSnapshot) -> None:
        lines = (line.split(b" ", 1) for line in snapshot.state.split(b"\n"))
        self.applied[:] = [(int(index), entry) for index, entry in lines]
        self.restored_indices.append(snapshot.index)


class RaftCluster:
    """Replicas a, b, c... on one network. `applied[id]` lists the entries that each has applied."""

    def __init__(
        self,
        directory: Path,
        size: int,
        ports: list[int] | None = None,
        *,
        tls: bool = True,
        clock: Clock = CLOCK,
    ) -> None:
        """Use TCP if `ports` are given, and otherwise an in-memory network."""
        self.directory = directory
        self.clock = clock
        self.rng: Rng = SystemRng()
        directory.mkdir(parents=True, exist_ok=True)
        self.authority = Authority(directory / "certs", "tests") if ports and tls else None
        self.counters: Counter[tuple[str, str, str]] = Counter()
        self.ids = [chr(ord("a") + number) for number in range(size)]
        self.net: Net | LocalNetwork = SystemNet() if ports else LocalNetwork(clock)
        self.peers = {
            replica_id: ("127.0.0.1", ports[number] if ports else 0)
            for number, replica_id in enumerate(self.ids)
        }
        self.applied: dict[str, list[tuple[int, bytes]]] = {name: [] for name in self.ids}
        self.received_times: dict[str, list[int]] = {name: [] for name in self.ids}
        self.fatal: list[tuple[str, BaseException]] = []
        self.replicas: dict[str, Replica] = {}
        self.on_apply: Callable[[str, int, bytes], None] = lambda replica_id, index, entry: None
        self.machines: dict[str, ListMachine] = {}

    @property
    def network(self) -> LocalNetwork:
        assert isinstance(self.net, LocalNetwork)
        return self.net

    def configure_replica(self, replica_id: str, port: int = 0) -> None:
        """Configure an additional replica, without starting it or changing the membership."""
        self.ids.append(replica_id)
        self.peers = {**self.peers, replica_id: ("127.0.0.1", port)}
        self.applied[replica_id], self.received_times[replica_id] = [], []

    def others(self, replica: Replica) -> list[str]:
        """Return the ids of all other replicas."""
        return [name for name in self.ids if name != replica.replica_id]

    def log_disk(self, replica_id: str) -> LogDisk:
        return SystemLogDisk()

    def contexts(self, replica_id: str) -> TlsContexts | None:
        return TlsContexts(self.authority.replica(replica_id)) if self.authority else None

    def build_replica(self, replica_id: str, timing: Timing = TIMING) -> Replica:
        directory = self.directory / replica_id
        directory.mkdir(parents=True, exist_ok=True)

        def apply(index: int, entry: bytes) -> object:
            self.on_apply(replica_id, index, entry)
            if not self.machines or index > self.machines[replica_id].index:
                self.applied[replica_id].append((index, entry))
            return (replica_id, index)

        def count(kind: str, reason: str) -> None:
            self.counters[replica_id, kind, reason] += 1

        return Replica(
            replica_id=replica_id,
            peers=self.peers,
            cluster_id="tests",
            directory=str(directory),
            log_disk=self.log_disk(replica_id),
            clock=self.clock,
            net=self.net,
            rng=self.rng,
            apply=apply,
            on_fatal=lambda error: self.fatal.append((replica_id, error)),
            get_cluster_time=lambda _term: 4711,
            on_cluster_time=self.received_times[replica_id].append,
            timing=timing,
            machine=self.machines.get(replica_id),
            security=self.contexts(replica_id),
            count=count,
        )

    def enable_snapshots(self) -> None:
        """Give each replica a state machine that supports snapshots."""
        for replica_id in self.ids:
            machine = self.machines[replica_id] = ListMachine()
            machine.applied = self.applied[replica_id]

    def compact(self, replica_id: str) -> None:
        """Snapshot the replica's state and compact its log."""
        self.replicas[replica_id].compact(self.machines[replica_id].take_snapshot())

    async def start(self, *replica_ids: str, timing: Timing = TIMING) -> None:
        for replica_id in replica_ids or self.ids:
            if not self.machines:
                self.applied[replica_id].clear()
            self.replicas[replica_id] = self.build_replica(replica_id, timing)
            await self.replicas[replica_id].start()

    async def start_without(self, replica_id: str) -> None:
        """Bootstrap the cluster, which needs every member, and then stop one replica."""
        await self.start()
        await until(
            lambda: all(replica.members[0].incarnation for replica in self.replicas.values())
        )
        await self.stop(replica_id)

    async def stop(self, *replica_ids: str) -> None:
        for replica_id in replica_ids or list(self.replicas):
            await self.replicas.pop(replica_id).stop()

    async def leader(self, among: Iterable[str] = ()) -> Replica:
        names = list(among) or list(self.replicas)
        while True:
            leaders = [self.replicas[name] for name in names if self.replicas[name].is_leader]
            if leaders:
                return max(leaders, key=lambda replica: replica.term)
            await asyncio.sleep(0.005)

    async def converge(self, among: Iterable[str] = ()) -> list[tuple[int, bytes]]:
        """Wait until the replicas have applied the same entries, and return them."""
        names = list(among) or list(self.replicas)
        while True:
            indices = {self.replicas[name].applied_index for name in names}
            if len(indices) == 1 and len({len(self.applied[name]) for name in names}) == 1:
                logs = [self.applied[name] for name in names]
                assert all(log == logs[0] for log in logs)
                return logs[0]
            await asyncio.sleep(0.005)
