"""Build the components of a replica below the API, in dependency order.

    directory -> store -> engine -> consensus -> proposer -> ticker, watches, queries

Each component joins an exit stack as soon as it opens, so components close in reverse order even if
startup fails partway.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import RaftallocError
from raftalloc.raft.config import Timing
from raftalloc.raft.membership import voter_ids
from raftalloc.raft.node.interfaces import NodeHooks
from raftalloc.raft.wal.journal import check_log
from raftalloc.raft.wal.segments import Identity
from raftalloc.runtime.system import CpuPressure
from raftalloc.server.leadership import Leadership
from raftalloc.server.servicers.spending import SpendingMonitor
from raftalloc.server.wiring.audit import Audit, open_audit
from raftalloc.server.wiring.ballasted_log import BallastedLogDisk
from raftalloc.server.wiring.bootstrap import initial_commands, initial_members
from raftalloc.server.wiring.context import BuildContext
from raftalloc.server.wiring.directory_watch import DirectoryWatch
from raftalloc.server.wiring.instrumented import (
    InstrumentedLogDisk,
    InstrumentedReplica,
    InstrumentedStore,
)
from raftalloc.server.wiring.jit_warmup import KERNEL_LOADER
from raftalloc.server.wiring.quarantine import Quarantine
from raftalloc.server.wiring.rekey import rekey
from raftalloc.server.wiring.stalls import StallDetector
from raftalloc.server.wiring.traced import TracedEngine, TracedProposer
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.fsm.failures import EntryFailed
from raftalloc.service.fsm.retention import Retention
from raftalloc.service.history.keeper import HistoryKeeper
from raftalloc.service.leader.bulk_turns import BulkTurns
from raftalloc.service.leader.id_pacer import IdPacer
from raftalloc.service.leader.proposer import Proposer
from raftalloc.service.leader.space_guard import SpaceGuard
from raftalloc.service.leader.ticker import Ticker
from raftalloc.service.peers.divergence import DivergenceDetector, SnapshotVerifier
from raftalloc.service.peers.event_repair import EventRepair
from raftalloc.service.peers.gossip import Gossip
from raftalloc.service.peers.rules_support import RulesSupport
from raftalloc.service.peers.skipped_entries import SkipCoordinator
from raftalloc.service.peers.snapshot_transfer import SnapshotTransfer
from raftalloc.service.reads.estimates import LiveEstimator
from raftalloc.service.reads.history import HistoryQueries
from raftalloc.service.reads.past_states import PastStates
from raftalloc.service.rollups.follower import RollupFollower
from raftalloc.service.rollups.recent_work import fetch_recent_work
from raftalloc.service.rollups.worker import RollupWorker
from raftalloc.service.watch.streams import WatchHub
from raftalloc.storage.ballast import Ballast, BallastKeeper
from raftalloc.storage.directory import mark_stopped, open_directory, read_stopped_index
from raftalloc.storage.disk_space import DiskSpace, DiskSpaceMeter
from raftalloc.storage.key_pipe import KeyedSpawner
from raftalloc.storage.process import open_process_store
from raftalloc.storage.rocks import RocksStore
from raftalloc.storage.rollups import describe_set_aside, rekey_rollups
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import (
        CheckableStore,
        EventReader,
        PrunableStore,
    )
    from raftalloc.security.inspection import ReplicaCredentials
    from raftalloc.security.keyring import Keyring
    from raftalloc.service.fsm.scrubber import Scrubber
    from raftalloc.storage.directory import DataDirectory


logger = get_logger(__name__)

DAY_MS: Final = 86_400_000


@dataclass(frozen=True, slots=True)
class Components:
    """The running components of a replica. `store` is a read-only view of the event store."""

    store: EventReader
    engine: Engine
    consensus: InstrumentedReplica
    proposer: Proposer
    ticker: Ticker
    queries: HistoryQueries
    watches: WatchHub
    leadership: Leadership
    clock: ClusterClock
    past_states: PastStates
    history: HistoryKeeper
    space: SpaceGuard
    rollups: RollupFollower
    spending: SpendingMonitor
    estimates: LiveEstimator
    digests: DivergenceDetector
    gossip: Gossip
    quarantine: Quarantine
    credentials: ReplicaCredentials | None
    keyring: Keyring
    audit: Audit
    scrubber: Scrubber
    stalls: StallDetector
    directory: str

    def store_problems(self) -> dict[str, str]:
        """Return the problem of each store, or "" if it has none."""
        archive = self.audit.archiver.problem if self.audit.archiver else ""
        return {
            "events": self.scrubber.event_problem,
            "snapshots": self.scrubber.snapshot_problem,
            "rollups": self.rollups.problem or describe_set_aside(self.directory),
            "archive": archive and f"the archive cannot be written: {archive}",
            "disk": self.space.problem,
            "writes": self.stalls.problem,
            "syncs": self.stalls.slowness,
        }

    def describe_lag(self) -> str:
        """Return why the state is too old to serve from, or ""."""
        if self.consensus.is_paused:
            return "installing a snapshot from the leader"
        if not self.consensus.is_behind:
            return ""
        lag = self.consensus.leader_commit_index - self.consensus.applied_index
        return f"{lag} committed entries are not applied yet"

    def describe_catch_up(self) -> str:
        """Return what this replica still needs from the others, or ""."""
        if lag := self.describe_lag():
            return lag
        peers = self.consensus.peer_ids
        is_copying = (
            self.engine.gaps.next_to_repair is not None
            or self.history.lacks_past_states
            or self.rollups.is_copying
        )
        return "copying the history from the other replicas" if is_copying and peers else ""


class ComponentBuilder(BuildContext):
    """Opens the components of one replica and registers their cleanup on `exit_stack`."""

    async def open(self, path: str) -> Components:
        """Start all components on a data directory. Raises ConfigError or DataDirectoryError."""
        if ballast := self._ballast(path):
            ballast.release_if_needed_to_start()
        directory = open_directory(
            self.ports.disk,
            path,
            cluster_id=self.config.cluster_id,
            replica_id=self.replica_id,
            keyring=self.config.load_keyring(self.replica_id),
        )
        self.exit_stack.callback(directory.close)
        await rekey(directory, self.ports, self.config.raft.segment_bytes)
        rekey_rollups(directory.path, directory.keyring)
        self.metrics.record_encryption_key(directory.keyring.active_id)
        # Check the Raft log first, because opening the event store modifies its files.
        check_log(
            self.ports.log_disk,
            directory.raft_path,
            Identity(self.config.cluster_id, self.replica_id),
            directory.keyring,
        )
        stalls = StallDetector(self.ports.clock)
        store = await self._open_store(directory, stalls)
        retention = self._build_retention(store)
        engine = await self._open_engine(store, retention)
        retention.is_time_in_doubt = lambda: engine.unconfirmed_step_ms > 0
        if self.credentials is not None:
            self.credentials.revoked = engine.revoked_certificates
        cluster_clock = ClusterClock(self.ports.clock, self.replica_id)
        cluster_clock.outages.on_stall = self.metrics.record_stall
        quarantine = Quarantine(self.ports.disk, directory.path)
        gossip = self._build_gossip(directory, engine, quarantine, cluster_clock)
        verifier = SnapshotVerifier(detector=gossip.digests, engine=engine, clock=self.ports.clock)
        snapshot_transfer = SnapshotTransfer(
            engine=engine,
            store=store,
            cluster_id=self.config.cluster_id,
            can_send=verifier.can_send,
        )
        consensus = self._build_consensus(
            directory, engine, cluster_clock, gossip, snapshot_transfer, stalls
        )
        stalls.get_log_syncs = lambda: consensus.syncs
        engine.on_durable = consensus.compact
        gossip.digests.voters = lambda: voter_ids(consensus.members) - {self.replica_id}
        cluster_clock.wall_clocks.voters = lambda: voter_ids(consensus.members)
        gossip.rules.members = lambda: [member.replica_id for member in consensus.members]
        event_repair = EventRepair(engine=engine, peers=consensus, clock=self.ports.clock)
        self.exit_stack.push_async_callback(event_repair.close)
        rollups = self._build_rollups(directory, engine, retention, consensus)
        proposer = self._build_proposer(engine, consensus, cluster_clock, gossip.rules)
        ticker = self._build_ticker(
            engine, consensus, proposer, cluster_clock, gossip.rules, verifier
        )
        watches = self._build_watches(engine, consensus)
        for close in (ticker.close, proposer.close, consensus.stop, watches.close):
            quarantine.add_cleanup(close)
        consensus.on_leader_ready = ticker.wake
        audit = open_audit(
            self, engine, store, retention, directory.keyring, consensus, proposer, cluster_clock
        )
        past_states = self._build_past_states(directory, engine, cluster_clock)
        history = self._build_history(engine, store, retention, past_states, consensus)
        space = self._build_space_guard(directory, engine, retention, consensus, gossip)
        spending = SpendingMonitor(
            engine=engine, follower=rollups, history=history, clock=cluster_clock
        )
        self.exit_stack.push_async_callback(spending.close)
        if engine.expects_batches:
            KERNEL_LOADER.preload()
            await KERNEL_LOADER.wait(self.ports.clock)
        elif not engine.state.live_count():  # No holder is waiting to reconnect.
            KERNEL_LOADER.preload()
        await consensus.start()
        await ticker.start()
        event_repair.start()
        store.scrubber.start()
        history.start()
        space.start()
        paths = directory.raft_path, f"{directory.events_path}/db"
        self.exit_stack.callback(DirectoryWatch(paths, self.ports.clock, engine.fail).close)
        return Components(
            store=engine.history,
            engine=engine,
            consensus=consensus,
            proposer=proposer,
            ticker=ticker,
            queries=HistoryQueries(engine=engine, store=engine.history),
            watches=watches,
            leadership=self._build_leadership(consensus, ticker),
            clock=cluster_clock,
            past_states=past_states,
            history=history,
            space=space,
            rollups=rollups,
            spending=spending,
            estimates=self._build_estimates(engine, past_states, rollups, cluster_clock),
            digests=gossip.digests,
            gossip=gossip,
            quarantine=quarantine,
            credentials=self.credentials,
            keyring=directory.keyring,
            audit=audit,
            scrubber=store.scrubber,
            stalls=stalls,
            directory=directory.path,
        )

    def _ballast(self, path: str) -> Ballast | None:
        """Return None for an embedded replica, of which a user may have many."""
        return Ballast(path) if self.config.replicas else None

    async def _open_store(
        self, directory: DataDirectory, stalls: StallDetector
    ) -> InstrumentedStore:
        """Open the event store in a subprocess or inline, as configured."""
        inner: CheckableStore
        path = directory.events_path
        keyring = directory.keyring
        cluster_id = directory.cluster_id
        ballast = self._ballast(directory.path)
        if self.config.storage.event_store == "process":
            inner = await open_process_store(
                self.ports.spawn, path, keyring=keyring, cluster_id=cluster_id, ballast=ballast
            )
        else:
            inner = RocksStore(
                self.ports.disk, path, keyring=keyring, cluster_id=cluster_id, ballast=ballast
            )
        store = InstrumentedStore(inner, self.ports.clock, self.metrics, stalls)
        self.exit_stack.push_async_callback(store.close)
        return store

    def _build_retention(self, store: PrunableStore) -> Retention:
        storage = self.config.storage
        return Retention(
            store, age_ms_max=storage.retention_days * DAY_MS, bytes_max=storage.retention_gb << 30
        )

    async def _open_engine(self, store: PrunableStore, retention: Retention) -> Engine:
        """Create the engine and recover its state from the store."""
        storage = self.config.storage
        engine = (TracedEngine if self.tracer else Engine)(
            store=store,
            clock=self.ports.clock,
            replica_id=self.replica_id,
            cluster_id=self.config.cluster_id,
            snapshot_entries=storage.snapshot_entries,
            on_fatal=self.on_fatal,
            guard=self.metrics.guard,
            retention=retention,
        )
        self.exit_stack.push_async_callback(engine.close)
        await engine.recover()
        decided = self.metrics.record_entry  # Metrics methods handle their own errors.
        engine.observe_later(
            lambda entry: decided(len(entry.commands), entry.events, entry.outcomes)
        )
        self.metrics.before_render = engine.encode_applied
        return engine

    def _handle_fatal(self, directory: DataDirectory, gossip: Gossip, error: BaseException) -> None:
        """Record the failing entry, if any, for the next start and `raftalloc log skip`."""
        if isinstance(error, EntryFailed):
            others = gossip.skips.peers_skipping(error.index)
            if others:
                names = ", ".join(others)
                logger.error(
                    "other replicas have skipped this entry; skip it here too",
                    index=error.index,
                    replicas=names,
                )
            with suppress(OSError, RaftallocError):
                mark_stopped(
                    self.ports.disk,
                    directory.path,
                    index=error.index,
                    reason=str(error),
                    keyring=directory.keyring,
                )
        self.on_fatal(error)

    def _build_gossip(
        self,
        directory: DataDirectory,
        engine: Engine,
        quarantine: Quarantine,
        cluster_clock: ClusterClock,
    ) -> Gossip:
        """Set up the exchange of digests, skipped entries and versions with peers."""
        skips = SkipCoordinator(
            clock=self.ports.clock,
            stopped_at=read_stopped_index(self.ports.disk, directory.path),
            applied_index=lambda: engine.index,
            pause_at=self.config.recovery.pause_at,
            paused_entries=engine.paused_entries,
        )
        digests = DivergenceDetector(
            engine=engine,
            clock=self.ports.clock,
            cluster_size=skips.cluster_size,
            on_diverged=quarantine.enter,
        )
        newest_rules = PREVIOUS_RULES if self.config.upgrade.rules == "hold" else RULES_VERSION
        rules = RulesSupport(self.ports.clock, self.replica_id, newest_rules)
        return Gossip(
            digests=digests,
            skips=skips,
            clocks=cluster_clock.wall_clocks,
            rules=rules,
            version=self.version,
        )

    def _build_consensus(
        self,
        directory: DataDirectory,
        engine: Engine,
        cluster_clock: ClusterClock,
        gossip: Gossip,
        snapshot_transfer: SnapshotTransfer,
        stalls: StallDetector,
    ) -> InstrumentedReplica:
        """Create the Raft member without starting it."""
        log_disk = self.ports.log_disk
        if ballast := self._ballast(directory.path):
            log_disk = BallastedLogDisk(log_disk, ballast)
        consensus = InstrumentedReplica(
            replica_id=self.replica_id,
            peers=self._peers(),
            listen=self._raft_listen(),
            cluster_id=self.config.cluster_id,
            directory=directory.raft_path,
            log_disk=InstrumentedLogDisk(log_disk, self.ports.clock, self.metrics, stalls),
            clock=self.ports.clock,
            net=self.ports.net,
            rng=self.ports.rng,
            apply=lambda index, data: engine.gate.call(engine.apply, index, data),
            on_fatal=lambda error: self._handle_fatal(directory, gossip, error),
            get_cluster_time=cluster_clock.published_ms,
            on_cluster_time=cluster_clock.synchronize,
            hooks=NodeHooks(
                build_gossip=gossip.build_message,
                on_gossip=gossip.receive,
                skip=lambda index, data: engine.gate.call(
                    engine.skip, index, data, gossip.skips.pauses_at(index)
                ),
                may_apply=lambda index: engine.has_capacity and gossip.skips.may_apply(index),
            ),
            timing=self._timing(),
            security=self.credentials,
            initial_members=initial_members(self.config, lambda: b""),
            count=self.metrics.record_transport_failure,
            machine=snapshot_transfer,
            keyring=directory.keyring,
        )
        consensus.metrics = self.metrics
        gossip.skips.attach(consensus)
        self.exit_stack.push_async_callback(consensus.stop)
        return consensus

    def _build_proposer(
        self,
        engine: Engine,
        consensus: InstrumentedReplica,
        cluster_clock: ClusterClock,
        rules: RulesSupport,
    ) -> Proposer:
        limits = self.config.limits
        build: Callable[..., Proposer] = (
            partial(TracedProposer, self.tracer) if self.tracer else Proposer
        )
        proposer = build(
            engine=engine,
            consensus=consensus,
            clock=cluster_clock,
            replica_id=self.replica_id,
            batch_commands=limits.batch_commands,
            batch_bytes=limits.batch_bytes,
            queue_commands=limits.queue_commands,
            on_shed=self.metrics.record_shed,
            initial=initial_commands(self.config),
            rules=rules,
            pacer=IdPacer(self.ports.clock),
            embedded=not self.config.replicas,
            bulk_turns=BulkTurns(self.ports.clock),
        )
        self.exit_stack.push_async_callback(proposer.close)
        return proposer

    def _build_ticker(
        self,
        engine: Engine,
        consensus: InstrumentedReplica,
        proposer: Proposer,
        cluster_clock: ClusterClock,
        rules: RulesSupport,
        verifier: SnapshotVerifier,
    ) -> Ticker:
        ticker = Ticker(
            engine=engine,
            consensus=consensus,
            proposer=proposer,
            clock=self.ports.clock,
            cluster_clock=cluster_clock,
            rules=rules,
            replica_id=self.replica_id,
            heartbeat_timeout_ms=self.config.fleet.heartbeat_timeout_ms,
            needs_tick=verifier.is_tick_due,
        )
        self.exit_stack.push_async_callback(ticker.close)
        return ticker

    def _build_watches(self, engine: Engine, consensus: InstrumentedReplica) -> WatchHub:
        watches = WatchHub(
            engine=engine,
            store=engine.history,
            clock=self.ports.clock,
            watchers_max=self.config.limits.watchers,
            buffer_entries=self.config.limits.watch_buffer_entries,
            # The dispatcher ends a removed replica's streams, with a more specific error.
            leaderless_seconds=lambda: 0 if consensus.is_removed else consensus.leaderless_seconds,
            redirect=lambda: None if consensus.is_leader else consensus.not_leader_error(),
        )
        self.exit_stack.callback(watches.close)
        return watches

    def _build_leadership(self, consensus: InstrumentedReplica, ticker: Ticker) -> Leadership:
        return Leadership(
            clock=self.ports.clock,
            replica_id=self.replica_id,
            addresses={replica.replica_id: str(replica.grpc) for replica in self.config.replicas},
            consensus=consensus,
            ticker=ticker,
        )

    def _build_past_states(
        self,
        directory: DataDirectory,
        engine: Engine,
        cluster_clock: ClusterClock,
    ) -> PastStates:
        policy = self.config.placement.policy
        past_states = PastStates(
            engine=engine,
            store=engine.history,
            spawn=KeyedSpawner(self.ports.spawn, directory.keyring),
            clock=self.ports.clock,
            cluster_clock=cluster_clock,
            program=(
                "raftalloc.server.worker.main",
                str(Path(directory.events_path).absolute()),
                policy,
            ),
        )
        self.exit_stack.push_async_callback(past_states.close)
        return past_states

    def _build_history(
        self,
        engine: Engine,
        store: PrunableStore,
        retention: Retention,
        past_states: PastStates,
        consensus: InstrumentedReplica,
    ) -> HistoryKeeper:
        history = HistoryKeeper(
            engine=engine,
            store=store,
            retention=retention,
            past_states=past_states,
            peers=consensus,
            clock=self.ports.clock,
            cluster_id=self.config.cluster_id,
        )
        self.exit_stack.push_async_callback(history.close)
        return history

    def _build_space_guard(
        self,
        directory: DataDirectory,
        engine: Engine,
        retention: Retention,
        consensus: InstrumentedReplica,
        gossip: Gossip,
    ) -> SpaceGuard:
        meter = DiskSpaceMeter(directory.raft_path, self.config.raft.segment_bytes)
        ballast = self._ballast(directory.path)
        keeper = BallastKeeper(ballast, self.ports.clock) if ballast else None

        def measure() -> DiskSpace:
            latest = meter.measure(retention.store_bytes, retention.snapshot_bytes)
            if keeper:
                keeper.adjust(latest)
            return latest

        engine.snapshot_fits = lambda: (
            not meter.latest.is_low or meter.latest.free_bytes > 2 * retention.snapshot_bytes
        )
        space = SpaceGuard(
            replica_id=self.replica_id,
            measure=measure,
            engine=engine,
            consensus=consensus,
            gossip=gossip,
            clock=self.ports.clock,
        )
        self.exit_stack.push_async_callback(space.close)
        return space

    def _build_rollups(
        self,
        directory: DataDirectory,
        engine: Engine,
        retention: Retention,
        consensus: InstrumentedReplica,
    ) -> RollupFollower:
        storage = self.config.storage
        program = (
            "raftalloc.server.worker.rollups",
            str(Path(directory.path).absolute()),
            *map(str, (storage.rollup_days, storage.retention_days, storage.rollup_gb << 30)),
        )
        rollups = RollupFollower(
            engine=engine,
            worker=RollupWorker(KeyedSpawner(self.ports.spawn, directory.keyring), program),
            retention=retention,
            peers=consensus,
            clock=self.ports.clock,
            is_busy=CpuPressure().is_busy,
        )
        self.exit_stack.push_async_callback(rollups.close)
        return rollups

    def _build_estimates(
        self, engine: Engine, past_states: PastStates, rollups: RollupFollower, clock: ClusterClock
    ) -> LiveEstimator:
        estimates = LiveEstimator(
            engine=engine,
            past=past_states,
            clock=self.ports.clock,
            recent_work=lambda: fetch_recent_work(rollups, engine.index),
            now_ms=clock.now_ms,
            on_error=self.metrics.record_estimate_error,
        )
        self.exit_stack.push_async_callback(estimates.close)
        return estimates

    def _peers(self) -> dict[str, tuple[str, int]]:
        """Map replica ids to Raft addresses. An embedded replica gets a placeholder."""
        if not self.config.replicas:
            return {self.replica_id: ("", 0)}
        return {
            replica.replica_id: (replica.raft.host, replica.raft.port)
            for replica in self.config.replicas
        }

    def _raft_listen(self) -> tuple[str, int] | None:
        address = self.config.replica(self.replica_id).raft_listen if self.config.replicas else None
        return None if address is None else (address.host, address.port)

    def _timing(self) -> Timing:
        """Build the Raft settings. An entry must fit a batch or a single larger message."""
        raft = self.config.raft
        limits = self.config.limits
        return Timing(
            heartbeat_ms=raft.heartbeat_ms,
            election_min_ms=raft.election_min_ms,
            election_max_ms=raft.election_max_ms,
            entry_bytes_max=2 * max(limits.batch_bytes, limits.message_bytes),
            segment_bytes=raft.segment_bytes,
            tail_entries=raft.tail_entries,
            tail_bytes=raft.tail_bytes,
        )
