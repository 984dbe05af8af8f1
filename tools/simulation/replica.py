"""A simulated replica: the production intake loop, engine, proposer, ticker and Raft on simulated ports."""

import asyncio
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from raftalloc.core.codec.entries import encode_entry
from raftalloc.core.model.commands import CommandEnvelope, Entry, Tick
from raftalloc.core.work import Runner
from raftalloc.raft.config import Timing
from raftalloc.raft.membership import voter_ids
from raftalloc.raft.node.interfaces import NodeHooks
from raftalloc.raft.syncobj import Replica
from raftalloc.runtime.ports import RaftMember
from raftalloc.security.keyring import Keyring
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.transport.admission import Admission
from raftalloc.server.transport.intake import Intake
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.command_cost import CommandCost
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.fsm.snapshotter import Pacing
from raftalloc.service.leader.bulk_turns import BulkTurns
from raftalloc.service.leader.proposer import BATCH_BYTES_MAX, Proposer
from raftalloc.service.leader.ticker import Ticker
from raftalloc.service.leader.waiting_room import WaitingRoom
from raftalloc.service.peers.divergence import DivergenceDetector, SnapshotVerifier
from raftalloc.service.peers.event_repair import EventRepair
from raftalloc.service.peers.gossip import Gossip
from raftalloc.service.peers.rules_support import RulesSupport
from raftalloc.service.peers.skipped_entries import SkipCoordinator
from raftalloc.service.peers.snapshot_transfer import SnapshotTransfer
from tools.simulation.api_ports import SimForwarder, run_probes
from tools.simulation.faults import kinds
from tools.simulation.oracles.paused_state import GuardedGate
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.service.peers.divergence import Divergence
    from tools.simulation.clock import ReplicaClock
    from tools.simulation.disk import SimulatedDisk
    from tools.simulation.faults.plan import FaultPlan
    from tools.simulation.network import SimNetwork
    from tools.simulation.rng import RandomSource

CLUSTER = "simulation"
TIMING = Timing(heartbeat_ms=50, election_min_ms=300, election_max_ms=600)
DIRECTORY = "/raft"
STORE_SECONDS = 0.004
FLOOD = "flood"
BACKLOG_BLOCKS = 6
PACE = Pacing(inline_rows_max=150, slice_seconds=2e-5, pause_seconds=0.002)
"""Small slices, so that many snapshots are written while entries are applied."""
WORK_BUDGET = 500
WORK_SECONDS = 0.001
"""Many entries pause, so messages, snapshots and crashes arrive while one is half applied."""
ADMISSION_WINDOW = 1
UNAPPLIED_ENTRIES_MAX = 8
"""A small limit, so that a briefly slow store exerts backpressure on replication."""


def unpaused(oracle: Callable[[], None]) -> None:
    """Run an oracle without charging its work to the replica."""
    Runner(1 << 62).start(oracle)


class SimStore(MemoryStore):
    """An event store with latency, whose contents outlive the process."""

    def __init__(self, rng: RandomSource) -> None:
        super().__init__()
        self._rng = rng
        self.clock: ReplicaClock | None = None
        self.slow_seconds = STORE_SECONDS
        self._synced_index = 0

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        assert self.clock is not None
        if self._rng.happens(0.2):
            await self.clock.sleep(self._rng.uniform(0.0, self.slow_seconds))
        await super().append(index, block, keys)

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        """Sync the earlier blocks, then save the snapshot atomically."""
        assert self.clock is not None
        await self.sync()
        await self.clock.sleep(self._rng.uniform(0.0, 4 * self.slow_seconds))
        return await super().save_snapshot(index, state, manifest)

    async def set_note(
        self, note: bytes, blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        assert self.clock is not None
        await super().set_note(note, blocks)
        await self.sync()
        await self.clock.sleep(self._rng.uniform(0.0, self.slow_seconds))

    def all_blocks(self) -> list[tuple[int, bytes]]:
        """Return all blocks, including those not yet visible to readers."""
        return [(index, self._blocks[index]) for index in self._indices]

    def drop_newest_snapshot(self) -> int:
        """Delete the newest snapshot if an older one exists. Return its index, or 0."""
        if len(self._snapshots) < 2:
            return 0
        newest = max(self._snapshots)
        del self._snapshots[newest]
        return newest

    def wipe(self) -> None:
        """Delete all blocks and snapshots."""
        self.__init__(self._rng)  # type: ignore[misc]  # reset in place

    async def sync(self) -> None:
        self._synced_index = self._indices[-1] if self._indices else 0

    def lose_power(self) -> None:
        """Drop a random suffix of the unsynced blocks."""
        kept = self._synced_index
        newer = [index for index in self._indices if index > kept]
        lost = set(newer[self._rng.randrange(len(newer) + 1) :])
        self._indices = [index for index in self._indices if index not in lost]
        for index in lost:
            del self._blocks[index]
        for key, indices in self._keys.items():
            self._keys[key] = [index for index in indices if index not in lost]


class NarrowAdmission(Admission):
    """A window that a few callers fill, and that does not depend on measured CPU time."""

    def __init__(self, clock: ReplicaClock) -> None:
        super().__init__(clock, CommandCost(), on_shed=lambda _rank: None)

    def _window(self) -> float:
        return ADMISSION_WINDOW


class ObservedReplica(Replica):
    """A replica that notifies the oracles after every tick."""

    on_tick: Callable[[], None] = staticmethod(lambda: None)

    def _tick(self, was_stalled: bool) -> float:
        seconds = super()._tick(was_stalled)
        self.on_tick()
        return seconds

    @property
    def core(self) -> Any:
        """The protocol's core, for the oracles; None before `start` and after `stop`."""
        return self._core


@dataclass(frozen=True, slots=True)
class Host:
    """The simulated ports of a process. The disk and store outlive it."""

    disk: SimulatedDisk
    store: SimStore
    clock: ReplicaClock
    network: SimNetwork
    rng: RandomSource
    keyring: Keyring


@dataclass(frozen=True, slots=True)
class Observers:
    """Callbacks for the events of a process."""

    on_applied: Callable[[ReplicaProcess, int, bytes], None]
    on_fatal: Callable[[ReplicaProcess, BaseException], None]
    on_diverged: Callable[[ReplicaProcess, Divergence], None]
    on_snapshot_installed: Callable[[ReplicaProcess], None]


class ReplicaProcess:
    """One run of a replica's process, from start to crash."""

    def __init__(
        self,
        replica_id: str,
        ids: Sequence[str],
        *,
        host: Host,
        plan: FaultPlan,
        newest_rules: int,
        content_entries: int,
        observers: Observers,
    ) -> None:
        self.replica_id = replica_id
        self.clock = host.clock
        self.is_open = False
        self.is_lagging = False
        self.responded_at: dict[str, float] = {}
        """The simulated time of each follower's last response in this term."""
        self.leader_since = 0.0
        self.gossip: Gossip | None = None
        self.verifier: SnapshotVerifier | None = None
        self._host = host
        self._content_entries = content_entries
        self._observers = observers
        self._has_probes = kinds.BLOCKED_API in plan.names
        host.store.clock = host.clock
        host.network.clocks[replica_id] = host.clock
        host.disk.timers = host.clock
        self.cluster_clock = ClusterClock(host.clock, replica_id)
        self.rules = RulesSupport(host.clock, replica_id, newest_rules)
        self.rules.members = lambda: [member.replica_id for member in self.raft.members]
        gate = GuardedGate(WORK_BUDGET, WORK_SECONDS)
        self.engine = gate.engine = Engine(
            store=host.store,
            clock=host.clock,
            replica_id=replica_id,
            cluster_id=CLUSTER,
            snapshot_entries=plan.snapshot_entries,
            on_fatal=self._fatal,
            backlog_blocks=BACKLOG_BLOCKS,
            pace=PACE,
            gate=gate,
        )
        self.raft = self._build_raft(ids, plan)
        self.engine.on_durable = self.raft.compact
        self.engine.on_snapshot_install(lambda: observers.on_snapshot_installed(self))
        self._event_repair = EventRepair(
            engine=self.engine,
            peers=self.raft,
            clock=host.clock,
            chunk_bytes=8 * plan.chunk_bytes,
        )
        self.proposer = Proposer(
            bulk_turns=BulkTurns(self.clock),
            engine=self.engine,
            consensus=self.raft,
            clock=self.cluster_clock,
            replica_id=replica_id,
            batch_bytes=min(BATCH_BYTES_MAX, plan.entry_bytes_max * 2 // 3),
            rules=self.rules,
        )
        self.writer = Writer(self.proposer, self.engine)
        self.intake = Intake(gate=gate, clock=host.clock, admission=NarrowAdmission(host.clock))
        self.room = WaitingRoom(
            engine=self.engine,
            consensus=self.raft,
            proposer=self.proposer,
            clock=host.clock,
            cluster_clock=self.cluster_clock,
        )
        self.ticker = Ticker(
            engine=self.engine,
            consensus=self.raft,
            proposer=self.proposer,
            clock=host.clock,
            cluster_clock=self.cluster_clock,
            rules=self.rules,
            replica_id=replica_id,
            needs_tick=lambda now_ms: (
                self.verifier is not None and self.verifier.is_tick_due(now_ms)
            ),
        )

    def _build_raft(self, ids: Sequence[str], plan: FaultPlan) -> ObservedReplica:
        host = self._host
        return ObservedReplica(
            replica_id=self.replica_id,
            peers=dict.fromkeys(ids, ("", 0)),
            cluster_id=CLUSTER,
            directory=DIRECTORY,
            log_disk=host.disk,
            clock=host.clock,
            net=host.network,
            rng=host.rng,
            keyring=host.keyring,
            apply=partial(self.engine.gate.call, self._apply),
            on_fatal=self._fatal,
            get_cluster_time=self.cluster_clock.published_ms,
            on_cluster_time=self.cluster_clock.synchronize,
            hooks=NodeHooks(
                build_gossip=lambda: b"" if self.gossip is None else self.gossip.build_message(),
                on_gossip=lambda peer, data: (
                    None if self.gossip is None else self.gossip.receive(peer, data)
                ),
                skip=partial(self.engine.gate.call, self.engine.skip),
                may_apply=lambda _index: self.engine.has_capacity and not self.is_lagging,
            ),
            timing=replace(
                TIMING,
                segment_bytes=plan.segment_bytes,
                entry_bytes_max=plan.entry_bytes_max,
                tail_entries=plan.tail_entries,
                chunk_bytes=plan.chunk_bytes,
                unapplied_entries_max=UNAPPLIED_ENTRIES_MAX,
            ),
            machine=SnapshotTransfer(
                engine=self.engine,
                store=host.store,
                cluster_id=CLUSTER,
                can_send=lambda index: self.verifier is not None and self.verifier.can_send(index),
            ),
        )

    def _fatal(self, error: BaseException) -> None:
        self._observers.on_fatal(self, error)

    async def open(self) -> None:
        await self.engine.recover()
        digests = DivergenceDetector(
            engine=self.engine,
            clock=self.clock,
            cluster_size=lambda: len(self.raft.members),
            on_diverged=lambda divergence: self._observers.on_diverged(self, divergence),
            content_entries=self._content_entries,
        )
        digests.voters = lambda: voter_ids(self.raft.members) - {self.replica_id}
        self.verifier = SnapshotVerifier(detector=digests, engine=self.engine, clock=self.clock)
        skips = SkipCoordinator(clock=self.clock, stopped_at=0)
        skips.attach(self.raft)
        clocks = self.cluster_clock.wall_clocks
        clocks.voters = lambda: voter_ids(self.raft.members)
        self.gossip = Gossip(
            digests=digests, skips=skips, clocks=clocks, rules=self.rules, version="simulated"
        )
        self.raft.on_leader_ready = self.ticker.wake
        await self.raft.start()
        await self.ticker.start()
        self._event_repair.start()
        if self._has_probes:
            forwarder = SimForwarder(self.clock, self._reaches_api)
            probes = run_probes(self.raft, forwarder, self.proposer, self.cluster_clock.outages)
            self.clock.spawn(probes, f"probes-{self.replica_id}")
        self.is_open = True

    def _reaches_api(self, replica_id: str) -> bool:
        network = self._host.network
        is_blocked = replica_id in network.blocked_apis
        return not is_blocked and network.is_reachable(self.replica_id, replica_id)

    async def change_membership(self, action: str, replica_id: str) -> None:
        """Request a membership change: add, remove or replace."""
        if action == "add":
            member = RaftMember(replica_id, "", "", "", is_voter=False, incarnation=b"")
            await self.raft.add_member(member)
        elif action == "remove":
            await self.raft.remove_member(replica_id)
        else:
            await self.raft.replace_member(replica_id)

    async def flood(self, entries: int) -> None:
        """Propose many entries concurrently, bypassing the proposer, which would serialize them."""
        at_ms = self.cluster_clock.stamp(self.engine.now_ms)
        entry = Entry(at_ms=at_ms, proposer=FLOOD, envelopes=(CommandEnvelope(Tick()),))
        await asyncio.gather(
            *(self.raft.propose(encode_entry(entry)) for _ in range(entries)),
            return_exceptions=True,
        )

    async def read(self) -> int:
        """Return the index that a linearizable read sees."""
        await self.raft.read_index()
        return self.engine.index

    def kill(self, *, power: bool = False) -> None:
        """Crash the process. With `power`, unsynced writes may be lost too."""
        self.is_open = False
        self.clock.kill()
        self._host.network.leave(self.replica_id)
        if power:
            self._host.disk.cut_power()
            self._host.store.lose_power()
        else:
            self._host.disk.kill()

    def _apply(self, index: int, data: bytes) -> object:
        applied = self.engine.apply(index, data)
        if not self.clock.is_dead:
            unpaused(partial(self._observers.on_applied, self, index, data))
        return applied
