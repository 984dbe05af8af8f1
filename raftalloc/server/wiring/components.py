"""Build the components of a replica below the API, in dependency order.

    directory -> store -> engine -> consensus -> proposer -> ticker, watches, queries

Each component joins an exit stack as soon as it opens, so components close in reverse order even if
startup fails partway.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.errors import RaftallocError
from raftalloc.raft.config import Timing
from raftalloc.raft.membership import voters_of
from raftalloc.raft.node.interfaces import Beside
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import check_log
from raftalloc.raft.wal.segments import Identity
from raftalloc.security.contexts import TlsContexts
from raftalloc.server.leadership import Leadership
from raftalloc.server.wiring.bootstrap import first_seats, initial_commands
from raftalloc.server.wiring.instrumented import MeasuredLogDisk, MeasuredReplica, MeasuredStore
from raftalloc.server.wiring.jit_warmup import LOADING
from raftalloc.server.wiring.quarantine import Quarantine
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.engine import Engine, EntryFailed
from raftalloc.service.fsm.retention import Retention
from raftalloc.service.leader.proposer import Submitter
from raftalloc.service.leader.ticker import Ticker
from raftalloc.service.peers.divergence import Digests, Vouching
from raftalloc.service.peers.event_repair import Backfill
from raftalloc.service.peers.gossip import Gossip
from raftalloc.service.peers.skipped_entries import Skips
from raftalloc.service.peers.snapshot_transfer import Images
from raftalloc.service.reads.estimates import Estimates
from raftalloc.service.reads.history import Queries
from raftalloc.service.reads.past_states import PastStates
from raftalloc.service.watch.streams import Watches
from raftalloc.storage.directory import mark_stopped, open_directory, stopped_at
from raftalloc.storage.process import open_process_store
from raftalloc.storage.rocks import RocksStore
from raftalloc.system import SystemClock, SystemDisk, SystemNet, SystemRng, SystemSpawn
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AsyncExitStack

    from raftalloc.config import Config
    from raftalloc.ports import (
        Clock,
        Disk,
        EventReader,
        LogDisk,
        Net,
        PrunableStore,
        Rng,
        Spawn,
    )
    from raftalloc.storage.directory import DataDirectory
    from raftalloc.telemetry.metrics import Metrics


logger = get_logger(__name__)

DAY_MS: Final = 86_400_000


@dataclass(frozen=True, slots=True)
class Ports:
    """The replica's interfaces to the operating system (see `raftalloc.ports`)."""

    clock: Clock
    disk: Disk
    log_disk: LogDisk
    net: Net | LocalNetwork
    rng: Rng
    spawn: Spawn


def system_ports(*, clock: Clock | None = None, net: Net | LocalNetwork | None = None) -> Ports:
    """Return the real system interfaces, with optional overrides."""
    return Ports(
        clock or SystemClock(),
        SystemDisk(),
        SystemLogDisk(),
        net or SystemNet(),
        SystemRng(),
        SystemSpawn(),
    )


@dataclass(frozen=True, slots=True)
class Parts:
    """The running components of a replica. `store` is a read-only view of the event store."""

    store: EventReader
    engine: Engine
    consensus: MeasuredReplica
    submitter: Submitter
    ticker: Ticker
    queries: Queries
    watches: Watches
    leadership: Leadership
    clock: ClusterClock
    past: PastStates
    estimates: Estimates
    digests: Digests
    gossip: Gossip
    quarantine: Quarantine


@dataclass(frozen=True, slots=True)
class Opener:
    """Opens the components of one replica and registers their cleanup on `exit_stack`."""

    config: Config
    replica_id: str
    ports: Ports
    metrics: Metrics
    failed: Callable[[BaseException], None]
    opening: AsyncExitStack
    version: str = "0"

    async def open(self, path: str) -> Parts:
        """Start all components on a data directory. Raises ConfigError or DataDirectoryError."""
        directory = open_directory(
            self.ports.disk,
            path,
            cluster_id=self.config.cluster_id,
            replica_id=self.replica_id,
        )
        self.opening.callback(directory.close)
        # Check the Raft log first, because opening the event store modifies its files.
        check_log(
            self.ports.log_disk,
            directory.raft_path,
            Identity(self.config.cluster_id, self.replica_id),
        )
        store = await self._store(directory)
        engine = await self._engine(store)
        cluster_clock = ClusterClock(self.ports.clock)
        quarantine = Quarantine(self.ports.disk, directory.path)
        gossip = self._gossip(directory, engine, quarantine)
        vouching = Vouching(digests=gossip.digests, engine=engine, clock=self.ports.clock)
        images = Images(
            engine=engine,
            store=store,
            cluster_id=self.config.cluster_id,
            vouches=vouching.vouches,
        )
        consensus = self._consensus(directory, engine, cluster_clock, gossip, images)
        engine.on_durable = consensus.compact
        gossip.digests.voters = lambda: voters_of(consensus.members) - {self.replica_id}
        backfill = Backfill(engine=engine, peers=consensus, clock=self.ports.clock)
        self.opening.push_async_callback(backfill.close)
        submitter = self._submitter(engine, consensus, cluster_clock)
        ticker = self._ticker(engine, consensus, submitter, cluster_clock, vouching)
        watches = self._watches(engine)
        for leave in (ticker.close, submitter.close, consensus.stop, watches.close):
            quarantine.on_leave(leave)
        consensus.on_lead = ticker.wake
        if engine.expects_batches:
            await LOADING.wait(self.ports.clock)
        await consensus.start()
        await ticker.start()
        backfill.start()
        past = self._past(directory, engine, cluster_clock)
        return Parts(
            store=engine.history,
            engine=engine,
            consensus=consensus,
            submitter=submitter,
            ticker=ticker,
            queries=Queries(engine=engine, store=engine.history),
            watches=watches,
            leadership=self._leadership(consensus, ticker),
            clock=cluster_clock,
            past=past,
            estimates=self._estimates(engine, past),
            digests=gossip.digests,
            gossip=gossip,
            quarantine=quarantine,
        )

    async def _store(self, directory: DataDirectory) -> PrunableStore:
        """Open the event store in a subprocess or inline, as configured."""
        inner: PrunableStore
        if self.config.storage.event_store == "process":
            inner = await open_process_store(self.ports.spawn, directory.events_path)
        else:
            inner = RocksStore(self.ports.disk, directory.events_path)
        store = MeasuredStore(inner, self.ports.clock, self.metrics)
        self.opening.push_async_callback(store.close)
        return store

    async def _engine(self, store: PrunableStore) -> Engine:
        """Create the engine and recover its state from the store."""
        storage = self.config.storage
        engine = Engine(
            store=store,
            clock=self.ports.clock,
            replica_id=self.replica_id,
            cluster_id=self.config.cluster_id,
            snapshot_entries=storage.snapshot_entries,
            on_fatal=self.failed,
            guard=self.metrics.guard,
            retention=Retention(
                store,
                age_ms_max=storage.retention_days * DAY_MS,
                bytes_max=storage.retention_gb << 30,
            ),
        )
        self.opening.push_async_callback(engine.close)
        await engine.recover()
        decided = self.metrics.decided  # Metrics methods handle their own errors.
        engine.subscribe(lambda entry: decided(len(entry.asked), entry.happened, entry.outcomes))
        return engine

    def _stopped(self, directory: DataDirectory, gossip: Gossip, error: BaseException) -> None:
        """Record the failing entry, if any, for the next start and `raftalloc log skip`."""
        if isinstance(error, EntryFailed):
            others = gossip.skips.skippers(error.index)
            if others:
                names = ", ".join(others)
                logger.error(
                    "other replicas have skipped this entry; skip it here too",
                    index=error.index,
                    replicas=names,
                )
            with suppress(OSError, RaftallocError):
                mark_stopped(self.ports.disk, directory.path, index=error.index, reason=str(error))
        self.failed(error)

    def _gossip(self, directory: DataDirectory, engine: Engine, quarantine: Quarantine) -> Gossip:
        """Set up the exchange of digests, skipped entries and versions with peers."""
        skips = Skips(
            clock=self.ports.clock,
            stopped_at=stopped_at(self.ports.disk, directory.path),
            decided=lambda: engine.index,
        )
        digests = Digests(
            engine=engine,
            clock=self.ports.clock,
            group_size=skips.group_size,
            on_diverged=quarantine.diverged,
        )
        return Gossip(digests=digests, skips=skips, version=self.version)

    def _consensus(
        self,
        directory: DataDirectory,
        engine: Engine,
        cluster_clock: ClusterClock,
        gossip: Gossip,
        images: Images,
    ) -> MeasuredReplica:
        """Create the Raft member without starting it."""
        consensus = MeasuredReplica(
            replica_id=self.replica_id,
            peers=self._peers(),
            cluster_id=self.config.cluster_id,
            directory=directory.raft_path,
            log_disk=MeasuredLogDisk(self.ports.log_disk, self.ports.clock, self.metrics),
            clock=self.ports.clock,
            net=self.ports.net,
            rng=self.ports.rng,
            apply=engine.apply,
            on_fatal=lambda error: self._stopped(directory, gossip, error),
            stamp=cluster_clock.told_ms,
            hear=cluster_clock.hear,
            beside=Beside(
                say=gossip.say,
                listen=gossip.hear,
                skip=engine.skip,
                may_apply=lambda index: engine.has_room and gossip.skips.may_apply(index),
            ),
            timing=self._timing(),
            security=self._security(),
            seats=first_seats(self.config, lambda: b""),
            count=self.metrics.link,
            machine=images,
        )
        consensus.metrics = self.metrics
        gossip.skips.attach(consensus)
        self.opening.push_async_callback(consensus.stop)
        return consensus

    def _submitter(
        self, engine: Engine, consensus: MeasuredReplica, cluster_clock: ClusterClock
    ) -> Submitter:
        limits = self.config.limits
        submitter = Submitter(
            engine=engine,
            consensus=consensus,
            clock=cluster_clock,
            replica_id=self.replica_id,
            batch_commands=limits.batch_commands,
            batch_bytes=limits.batch_bytes,
            queue_commands=limits.queue_commands,
            initial=initial_commands(self.config),
        )
        self.opening.push_async_callback(submitter.close)
        return submitter

    def _ticker(
        self,
        engine: Engine,
        consensus: MeasuredReplica,
        submitter: Submitter,
        cluster_clock: ClusterClock,
        vouching: Vouching,
    ) -> Ticker:
        ticker = Ticker(
            engine=engine,
            consensus=consensus,
            submitter=submitter,
            clock=self.ports.clock,
            cluster_clock=cluster_clock,
            replica_id=self.replica_id,
            heartbeat_timeout_ms=self.config.fleet.heartbeat_timeout_ms,
            is_wanted=vouching.is_tick_due,
        )
        self.opening.push_async_callback(ticker.close)
        return ticker

    def _watches(self, engine: Engine) -> Watches:
        watches = Watches(
            engine=engine,
            store=engine.history,
            clock=self.ports.clock,
            watchers_max=self.config.limits.watchers,
            buffer_entries=self.config.limits.watch_buffer_entries,
        )
        self.opening.callback(watches.close)
        return watches

    def _leadership(self, consensus: MeasuredReplica, ticker: Ticker) -> Leadership:
        return Leadership(
            replica_id=self.replica_id,
            addresses={each.replica_id: str(each.grpc) for each in self.config.replicas},
            consensus=consensus,
            ticker=ticker,
        )

    def _past(
        self,
        directory: DataDirectory,
        engine: Engine,
        cluster_clock: ClusterClock,
    ) -> PastStates:
        policy = self.config.placement.policy
        past = PastStates(
            engine=engine,
            store=engine.history,
            spawn=self.ports.spawn,
            clock=self.ports.clock,
            cluster_clock=cluster_clock,
            program=(
                "raftalloc.server.worker.main",
                str(Path(directory.events_path).absolute()),
                policy,
            ),
        )
        self.opening.push_async_callback(past.close)
        return past

    def _estimates(self, engine: Engine, past: PastStates) -> Estimates:
        estimates = Estimates(
            engine=engine,
            past=past,
            clock=self.ports.clock,
            on_error=self.metrics.started_off_estimate,
        )
        self.opening.push_async_callback(estimates.close)
        return estimates

    def _security(self) -> TlsContexts | None:
        """Return the TLS contexts for Raft, or None if TLS is off or the network is in-memory."""
        files = self.config.tls_files(self.replica_id)
        if files is None or isinstance(self.ports.net, LocalNetwork):
            return None
        return TlsContexts(files)

    def _peers(self) -> dict[str, tuple[str, int]]:
        """Map replica ids to Raft addresses. An embedded replica gets a placeholder."""
        if not self.config.replicas:
            return {self.replica_id: ("", 0)}
        return {each.replica_id: (each.raft.host, each.raft.port) for each in self.config.replicas}

    def _timing(self) -> Timing:
        """Build the Raft settings. An entry must fit a batch or a single larger message."""
        raft, limits = self.config.raft, self.config.limits
        return Timing(
            heartbeat_ms=raft.heartbeat_ms,
            election_min_ms=raft.election_min_ms,
            election_max_ms=raft.election_max_ms,
            entry_bytes_max=2 * max(limits.batch_bytes, limits.message_bytes),
            segment_bytes=raft.segment_bytes,
            tail_entries=raft.tail_entries,
            tail_bytes=raft.tail_bytes,
        )
