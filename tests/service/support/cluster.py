"""A cluster of service layers in one process."""

from typing import TYPE_CHECKING

from raftalloc.core.model.commands import CommandEnvelope
from raftalloc.errors import OutcomeUnknown, Unavailable
from raftalloc.raft.config import Timing
from raftalloc.raft.node.interfaces import NodeHooks
from raftalloc.raft.syncobj import Replica
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.runtime.system import SystemClock, SystemDisk, SystemRng
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.leader.bulk_turns import BulkTurns
from raftalloc.service.leader.proposer import Proposer
from raftalloc.service.leader.ticker import Ticker
from raftalloc.service.peers.rules_support import RulesSupport
from raftalloc.storage.directory import open_directory
from raftalloc.storage.rocks import RocksStore

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.service.leader.proposer import ProposalResult

CLOCK = SystemClock()
TIMING = Timing(heartbeat_ms=30, election_min_ms=300, election_max_ms=600)


class Member:
    """One replica on its data directory."""

    def __init__(
        self,
        path: Path,
        replica_id: str,
        ids: list[str],
        net: LocalNetwork,
        clock: SystemClock = CLOCK,
    ) -> None:
        self.replica_id = replica_id
        self.fatal: list[BaseException] = []
        self.directory = open_directory(
            SystemDisk(), str(path / replica_id), cluster_id="tests", replica_id=replica_id
        )
        self.store = RocksStore(SystemDisk(), self.directory.events_path)
        self.engine = Engine(
            store=self.store,
            clock=clock,
            replica_id=replica_id,
            cluster_id="tests",
            snapshot_entries=20,
            on_fatal=self.fatal.append,
        )
        self.clock = ClusterClock(clock, replica_id)
        wall_clocks = self.clock.wall_clocks
        wall_clocks.voters = lambda: ids
        self.raft = Replica(
            replica_id=replica_id,
            peers=dict.fromkeys(ids, ("", 0)),
            cluster_id="tests",
            directory=self.directory.raft_path,
            log_disk=SystemLogDisk(),
            clock=CLOCK,
            net=net,
            rng=SystemRng(),
            apply=self.engine.apply,
            on_fatal=self.fatal.append,
            get_cluster_time=self.clock.published_ms,
            on_cluster_time=self.clock.synchronize,
            timing=TIMING,
            hooks=NodeHooks(
                build_gossip=lambda: b"%d" % wall_clocks.local_ms(),
                on_gossip=lambda peer, data: wall_clocks.record(peer, int(data)),
            ),
        )
        rules = RulesSupport(clock, replica_id)
        self.proposer = Proposer(
            rules=rules,
            bulk_turns=BulkTurns(CLOCK),
            engine=self.engine,
            consensus=self.raft,
            clock=self.clock,
            replica_id=replica_id,
        )
        self.ticker = Ticker(
            engine=self.engine,
            consensus=self.raft,
            proposer=self.proposer,
            clock=CLOCK,
            cluster_clock=self.clock,
            rules=rules,
            replica_id=replica_id,
        )

    async def open(self) -> Member:
        await self.engine.recover()
        await self.raft.start()
        await self.ticker.start()
        return self

    async def close(self) -> None:
        await self.ticker.close()
        await self.proposer.close()
        await self.raft.stop()
        await self.engine.close()
        await self.store.close()
        self.directory.close()


class Cluster:
    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        self.ids = [f"r{number}" for number in range(size)]
        self.net = LocalNetwork(CLOCK)
        self.members: dict[str, Member] = {}
        self.clocks: dict[str, SystemClock] = {}

    async def start(self, *ids: str) -> None:
        for replica_id in ids or self.ids:
            clock = self.clocks.get(replica_id, CLOCK)
            member = Member(self.path, replica_id, self.ids, self.net, clock)
            self.members[replica_id] = await member.open()

    async def stop(self, *ids: str) -> None:
        for replica_id in ids or list(self.members):
            await self.members.pop(replica_id).close()

    async def leader(self) -> Member:
        while True:
            for member in self.members.values():
                if member.ticker.is_active_leader:
                    return member
            await CLOCK.sleep(0.005)

    async def submit(self, *asked: CommandEnvelope) -> ProposalResult:
        """Retry until a leader responds, as a client does."""
        while True:
            try:
                return await (await self.leader()).proposer.submit(asked)
            except Unavailable, OutcomeUnknown:
                await CLOCK.sleep(0.01)

    async def digests(self) -> tuple[int, str, str]:
        """Wait until all replicas reach one index, and assert that their digests are equal."""
        while True:
            members = list(self.members.values())
            if len({member.engine.index for member in members}) == 1:
                found = {member.engine.digests() for member in members}
                assert len(found) == 1, "replicas at one index differ"
                return found.pop()
            await CLOCK.sleep(0.005)
