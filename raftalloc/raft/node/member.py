"""The async API of a Raft node: proposals, reads, membership and leadership transfer.

Every proposal ends with a result, an error meaning it was not applied, or an error meaning the
outcome is unknown. An exception in `apply` or in Raft stops the node permanently, because the state
may be partly updated.
"""

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import (
    ConfigError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    RaftallocError,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.raft import membership
from raftalloc.raft.config import DEFAULT_TIMING, check_addresses, check_timing
from raftalloc.raft.node.driver import TICK_SECONDS, Driver
from raftalloc.raft.node.incident_log import REQUESTED, SHUTDOWN, SLOW_DISK, IncidentLog
from raftalloc.raft.node.interfaces import NodeHooks, NoSnapshotMachine
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Mapping

    from raftalloc.raft.config import Timing
    from raftalloc.raft.membership import Configuration
    from raftalloc.raft.protocol.core import RaftCore
    from raftalloc.raft.wal.sync_meter import SyncMeter
    from raftalloc.runtime.ports import Clock, LogDisk, Net, RaftMember, Rng, SnapshotMachine
    from raftalloc.security.contexts import TlsContexts

logger = logging.getLogger(__name__)

TRANSFER_SECONDS: Final = 5.0
START_POLL_SECONDS: Final = 0.001
"""Interval at which a sole member checks for its own election, which waits for the disk."""
CATCH_UP_PAUSE_SECONDS: Final = 0.002
"""Pause between apply batches on a lagging follower. Serving an RPC takes several event loop
iterations, each of which would otherwise wait for a batch.
"""
GOSSIP_SECONDS: Final = 1.0
PAUSE_NOTICE_HEARTBEATS: Final = 2
_POLL_SECONDS: Final = 0.01


class RaftNode:
    """A `ports.Consensus` bound to the loop that starts it. Subclasses supply `open_core`."""

    def __init__(
        self,
        *,
        replica_id: str,
        peers: Mapping[str, tuple[str, int]],
        cluster_id: str,
        directory: str,
        log_disk: LogDisk,
        clock: Clock,
        net: Net | LocalNetwork,
        rng: Rng,
        apply: Callable[[int, bytes], object],
        on_fatal: Callable[[BaseException], None],
        get_cluster_time: Callable[[int], int],
        on_cluster_time: Callable[[int], None],
        hooks: NodeHooks | None = None,
        timing: Timing = DEFAULT_TIMING,
        machine: SnapshotMachine | None = None,
        security: TlsContexts | None = None,
        count: Callable[[str, str], None] = lambda kind, reason: None,  # noqa: ARG005
        initial_members: Configuration = (),
        keyring: Keyring = NO_ENCRYPTION,
        listen: tuple[str, int] | None = None,
    ) -> None:
        """Validate the settings. Nothing is opened until `start`.

        Args:
            replica_id: This node's id.
            peers: Raft (host, port) by replica id, including this node. Non-loopback
                addresses require `security`. A `LocalNetwork` ignores the addresses.
            cluster_id: Cluster that the WAL and all peers must belong to.
            directory: Existing directory for the WAL.
            log_disk: Disk for this node's exclusive use.
            clock: Source of time and timers.
            net: The network, real or in-process.
            rng: Source of timeout jitter, nonces and the incarnation.
            apply: Called once per committed entry, in order, with its index and bytes. It may
                return a future, and the entry counts as applied once that is done.
            on_fatal: Called once with the error that stopped the node.
            get_cluster_time: Takes the leader's term and returns the time in milliseconds to send
                with heartbeats, or 0 to omit it.
            on_cluster_time: Receives that time on followers.
            hooks: Callbacks for gossip, skipped entries and backpressure.
            timing: Timeouts and size limits.
            machine: Provides and installs snapshots. Without it, the whole log is kept.
            security: TLS contexts for peer connections, or None for plaintext.
            count: Counts connection failures and dropped messages; see `TcpTransport`.
            initial_members: Bootstrap configuration. Defaults to `peers` as voters.
            keyring: Encrypts the WAL and incoming snapshots on disk.
            listen: The address to bind, if it differs from this node's in `peers`.

        Raises:
            ConfigError: The addresses or timeouts are invalid.
        """
        check_timing(timing)
        if replica_id not in peers:
            raise ConfigError(f"replica {replica_id!r} is not among the members {sorted(peers)}")
        if not isinstance(net, LocalNetwork):
            check_addresses(peers, has_tls=security is not None)
        self.replica_id = replica_id
        self.peers = dict(peers)
        self.listen = listen or peers[replica_id]
        self.initial_members = initial_members or membership.from_addresses(peers)
        self.get_cluster_time = get_cluster_time
        self.on_cluster_time = on_cluster_time
        self.hooks = hooks or NodeHooks()
        self.apply_entry = apply
        self.machine: SnapshotMachine = machine or NoSnapshotMachine()
        self._listeners: dict[str, Callable[[str, dict[str, Any]], None]] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self.clock = clock
        self.rng = rng
        self.net = net
        self.security = security
        self.count = count
        self._on_fatal = on_fatal
        self.timing = timing
        self.cluster_id = cluster_id
        self.directory = directory
        self.log_disk = log_disk
        self.keyring = keyring
        self._core: RaftCore | None = None
        self._failure: BaseException | None = None
        self._pending: dict[asyncio.Future[object], None] = {}  # in proposal order
        self._pending_reads: dict[asyncio.Future[int], None] = {}
        self.driver = Driver(clock, alone=len(peers) == 1, tick=self._tick, on_error=self.fail)
        self.on_leader_ready: Callable[[], None] = lambda: None
        """Called when this replica becomes ready to accept proposals."""
        self.incidents = IncidentLog(replica_id, clock)
        self._announced = ""
        self._led_term = 0
        self._standing: tuple[object, ...] = ()
        """The role, term, leader and readiness at the last review."""
        self._was_raft_leader = False
        self._was_ready_leader = False
        self._active_transfer: object | None = None
        """Several transfers may wait for their targets, but only this one proceeds."""
        self._gossip_at = 0.0
        self._gossip_term = 0
        self._connected: frozenset[object] = frozenset()
        self._leaderless_since: float | None = None

    async def start(self) -> None:
        """Open the WAL and join the cluster. A sole member also elects itself and replays.

        Raises `ConfigError` if the port is in use and `DataDirectoryError` if the WAL is corrupt.
        """
        assert self._core is None, "started twice"
        host, port = self.listen
        if not self.net.can_bind(host, port):
            raise ConfigError(
                f"replica {self.replica_id}: Raft port {port} on {host} is in use; "
                "stop the process using it, or change the replica's raft address"
            )
        self._core = self.open_core()
        self.driver.start()
        if self._core.is_alone:
            self._core.campaign_now()
            while not self.is_leader:
                self._raise_if_failed()
                self.driver.schedule_tick()
                await self.clock.sleep(START_POLL_SECONDS)

    async def propose(self, entry: bytes) -> object:
        """Replicate an entry and return the local result of `apply`.

        Raises:
            NotLeader, NoLeader, Overloaded, InvalidRequest: The entry was not applied.
            OutcomeUnknown, ReplicaFailed: The entry may have been applied.
        """
        core = self._require_running()
        self._require_leader()
        if len(entry) > self.timing.entry_bytes_max:
            problem = f"{len(entry)} bytes exceeds the limit of {self.timing.entry_bytes_max}"
            raise InvalidRequest("entry", problem, "split the request into smaller batches")
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._pending[future] = None
        try:
            core.applier.propose(entry, partial(resolve_future, future))
            self._append_proposals(core)
            return await future
        finally:
            self._pending.pop(future, None)

    def _append_proposals(self, core: RaftCore) -> None:
        """Append at once if the log is idle. Otherwise the next tick appends all that have arrived."""
        # A tick that is due goes first, because it may find that this replica no longer leads.
        if not (core.journal.is_writing or self.driver.is_tick_due):
            try:
                core.append_proposals()
            except Exception as error:  # noqa: BLE001 - stops the node, as it would in a tick
                self.fail(error)
        if core.raft.queued_proposals:
            self.driver.schedule_tick()

    async def read_index(self) -> int:
        """Return an applied index that covers all writes acknowledged before this call.

        Raises `NotLeader`, `ReplicaFailed`, or `NoLeader` (also soon after quorum is lost).
        """
        core = self._require_running()
        if not self.is_leader:
            raise self.not_leader_error()
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pending_reads[future] = None
        future.add_done_callback(lambda done: self._pending_reads.pop(done, None))
        core.reads.read(lambda index, error: resolve_future(future, index, error))
        if not future.done():
            self.driver.schedule_tick()
        return await future

    async def add_member(self, member: RaftMember) -> int:
        """Add a learner, to be promoted once it catches up. Return the committed index.

        Raises:
            Rejected, InvalidRequest, NotLeader, NoLeader: The change was not made.
            OutcomeUnknown: The change may have been made.
        """
        if not isinstance(self.net, LocalNetwork):
            address = membership.parse_address(member.raft)
            try:
                check_addresses({member.replica_id: address}, has_tls=self.security is not None)
            except ConfigError as error:
                raise InvalidRequest("raft_address", str(error)) from error
        return await self._change_membership(
            lambda members: membership.add_learner(members, member)
        )

    async def remove_member(self, replica_id: str) -> int:
        """Remove a member; a removed leader transfers leadership. Results as in `add_member`."""
        return await self._change_membership(
            lambda members: membership.remove_member(members, replica_id)
        )

    async def replace_member(self, replica_id: str) -> int:
        """Let a member rejoin as a learner with a new disk. Results as in `add_member`."""
        return await self._change_membership(
            lambda members: membership.replace_member(members, replica_id)
        )

    async def _change_membership(self, change: Callable[[Configuration], Configuration]) -> int:
        core = self._require_running()
        self._require_leader()
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        index = core.propose_conf_change(change, partial(resolve_future, future))
        if not future.done():
            # Register only now: the future of a rejected change would never be removed.
            self._pending[future] = None
            future.add_done_callback(lambda done: self._pending.pop(done, None))
        self.driver.schedule_tick()
        await future
        return index

    @property
    def members(self) -> Configuration:
        """The latest configuration, or the initial members if there is none yet."""
        return (
            self.initial_members
            if self._core is None
            else self._core.configurations.members or self.initial_members
        )

    @property
    def committed_members(self) -> Configuration:
        """The latest committed configuration."""
        return () if self._core is None else self._core.configurations.committed_members

    def progress(self) -> dict[str, tuple[int, float]]:
        """Return (match index, seconds since last response) for each peer. Leader only."""
        return self._core.progress() if self._core is not None and self.is_leader else {}

    def api_outages(self) -> dict[str, float]:
        """Return `Successors.api_outages`. Leader only."""
        return (
            self._core.successors.api_outages() if self._core is not None and self.is_leader else {}
        )

    def raft_address(self, member: RaftMember) -> str:
        """Return the address that this replica dials: `cluster.toml` takes precedence over the log."""
        return (membership.find_member(self.initial_members, member.replica_id) or member).raft

    def probe_raft_address(self, replica_id: str) -> bool:
        """Return whether a member has answered at its Raft address. If not, try it in the background."""
        return self._core is not None and self._core.gate.probe_address(replica_id)

    def announce(self, cause: str) -> None:
        """Give all replicas' logs the cause of a coming transfer or shutdown. A shutdown is final."""
        if self._core is not None and self._announced != SHUTDOWN:
            self._announced = cause
            self.incidents.on_announcement(self.replica_id, cause)
            self._core.gate.announce(cause)

    @property
    def is_member(self) -> bool:
        """Whether this replica is a voter or a learner. False after its disk was wiped."""
        return self._core is not None and self._core.configurations.is_member

    @property
    def is_removed(self) -> bool:
        """Whether this replica has been removed from the cluster."""
        return self._core is not None and self._core.configurations.is_removed

    @property
    def mismatched_members(self) -> frozenset[str]:
        """Ids of the members that respond with the wrong incarnation. Leader only."""
        return frozenset(() if self._core is None else self._core.configurations.mismatched_members)

    async def stop(self) -> None:
        """Disconnect, close the WAL and stop applying entries. Idempotent."""
        self.driver.stop()
        for task in list(self._tasks):
            task.cancel()
        core = self._core
        self._core = None
        if core is not None:
            core.close()
        fail_futures(self._pending, OutcomeUnknown("this replica has stopped"))
        fail_futures(self._pending_reads, NoLeader("this replica has stopped"))

    async def run_blocking(self, work: Callable[[], object]) -> None:
        """Run work that blocks the event loop. A leader first warns its followers, to avoid an election."""
        core = self._core
        if core is None or core.is_alone or not core.raft.is_leader:
            work()
            return
        core.replicator.expects_pause = True
        try:
            await self.clock.sleep(PAUSE_NOTICE_HEARTBEATS * core.raft.heartbeat_seconds)
            work()
        finally:
            core.replicator.expects_pause = False

    def compact(self, index: int) -> None:
        """Allow compaction up to `index`, which must be applied and in a durable snapshot."""
        if self._core is not None and self._failure is None:
            self._core.snapshot_sender.compact(index)

    @property
    def peer_ids(self) -> tuple[str, ...]:
        """Replica ids of the other members, sorted."""
        return tuple(
            member.replica_id for member in self.members if member.replica_id != self.replica_id
        )

    def send_message(self, replica_id: str, message: dict[str, Any]) -> bool:
        """Send a best-effort message without blocking. Return False if it was dropped."""
        return self._core is not None and self._core.send_message(replica_id, message)

    def on_message(self, kind: str, callback: Callable[[str, dict[str, Any]], None]) -> None:
        """Register `callback(sender_id, message)` for messages whose `type` is `kind`."""
        self._listeners[kind] = callback

    def dispatch_message(self, replica_id: str, message: dict[str, Any]) -> None:
        """Pass a service message to its listener, if it has one."""
        callback = self._listeners.get(message["type"])
        if callback is not None:
            callback(replica_id, message)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a background task whose failure stops the node."""
        task = asyncio.get_running_loop().create_task(work, name=f"raft-{self.replica_id}")
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            self.fail(error)

    @property
    def is_transferring(self) -> bool:
        """Whether this leader rejects proposals because it is transferring leadership."""
        return self._active_transfer is not None

    async def transfer_leadership(self, to_replica_id: str, cause: str = REQUESTED) -> str:
        """Transfer leadership and return the new leader's id.

        An empty `to_replica_id` selects the best voter. This replica serves until the target has
        caught up. Pending proposals then finish, and new ones are rejected during the transfer.

        Raises:
            NotLeader, NoLeader: This replica is not the leader.
            InvalidRequest: The target is not another voter, or there is no other voter.
            Unavailable: The transfer timed out.
        """
        core = self._require_running()
        self._require_leader()
        self._check_transfer_target(to_replica_id)
        seconds = TRANSFER_SECONDS + core.journal.syncs.allowance_seconds
        deadline = self.clock.monotonic() + seconds
        transfer = object()
        is_requested = False
        self.announce(cause)
        try:
            while self.clock.monotonic() < deadline:
                self._require_running()
                if self.leader_id not in ("", self.replica_id):
                    return self.leader_id
                if not is_requested and self._active_transfer in (None, transfer):
                    is_requested = self._request_campaign(core, transfer, to_replica_id)
                await self.clock.sleep(_POLL_SECONDS)
        finally:
            if self._active_transfer is transfer:
                self._active_transfer = None
            if self.role == "leader":
                self.announce("")
        raise Unavailable(
            f"leadership transfer timed out after {seconds:.0f} s; "
            "check that the target replica is running and caught up"
        )

    def _request_campaign(self, core: RaftCore, transfer: object, replica_id: str) -> bool:
        """Take the next step of a transfer, and return whether the target was asked to campaign."""
        self._active_transfer = transfer if core.successors.current_voters(replica_id) else None
        # The target needs the whole log to win, so let pending proposals finish.
        return not self._pending and core.successors.request_campaign(replica_id)

    async def _yield_to_faster_disks(self) -> None:
        logger.warning("replica %s has a slow disk; transferring leadership", self.replica_id)
        try:
            await self.transfer_leadership("", SLOW_DISK)
        except RaftallocError as error:
            logger.warning("leadership transfer failed: %s", error)

    def open_core(self) -> RaftCore:
        """Open the WAL and the transport. Raises the same errors as `start`."""
        raise NotImplementedError

    @property
    def skips(self) -> Mapping[int, str]:
        """The reason for each skipped entry, by index, excluding compacted entries."""
        return {} if self._core is None else self._core.journal.skips

    @property
    def first_index(self) -> int:
        """The first index after the compacted prefix, or 0 if the log is not open."""
        return 0 if self._core is None else self._core.journal.first_index

    def learn_skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Skip an entry that peers skip. Return False if it is absent or already applied."""
        return self._core is not None and self._core.applier.skip(index, at_ms, reason)

    @property
    def is_leader(self) -> bool:
        """Whether this replica is the leader and has applied an entry of its own term."""
        return self._core is not None and self._failure is None and self._core.raft.is_ready_leader

    @property
    def role(self) -> str:
        """The Raft role: `leader`, `follower` or `candidate`."""
        return "follower" if self._core is None else self._core.role

    @property
    def leaderless_seconds(self) -> float:
        """How long this replica has been running without an active leader; 0 if it has one."""
        since = self._leaderless_since
        if since is None or self._has_leader():
            return 0.0
        return self.clock.monotonic() - since

    def _has_leader(self) -> bool:
        core = self._core
        return core is not None and (core.raft.is_leader or core.election.has_active_leader())

    @property
    def leader_id(self) -> str:
        """The leader's replica id, or empty if unknown."""
        return "" if self._core is None else self._core.leader_id

    @property
    def term(self) -> int:
        """Raft's current term."""
        return 0 if self._core is None else self._core.raft.term

    @property
    def commit_index(self) -> int:
        """Raft's commit index."""
        return 0 if self._core is None else self._core.raft.commit_index

    @property
    def leader_commit_index(self) -> int:
        """The highest index known to be committed, even if this replica lacks the entry."""
        reported = 0 if self._core is None else self._core.lag.leader_commit_index
        return max(reported, self.commit_index)

    @property
    def is_behind(self) -> bool:
        """Whether this replica has yet to apply entries that were committed more than a moment ago."""
        return self._core is not None and self._core.lag.is_behind()

    @property
    def syncs(self) -> SyncMeter | None:
        """The durations of the log's recent writes, or None if the log is not open."""
        return None if self._core is None else self._core.journal.syncs

    @property
    def is_paused(self) -> bool:
        """Whether applying is paused to await or install a snapshot."""
        return self._core is not None and self._core.applier.is_paused

    @property
    def applied_index(self) -> int:
        """The last applied index, counting no-op and configuration entries."""
        return 0 if self._core is None else self._core.raft.applied_index

    def _tick(self, was_stalled: bool) -> float:
        """Run one tick and return the seconds until the next."""
        core = self._core
        if core is None or self._failure is not None:
            return TICK_SECONDS
        if was_stalled:
            core.extend_timeouts()
        raft = core.raft
        have_connections_changed = raft.connected != self._connected
        if have_connections_changed:
            self._on_connections_changed(core)
        was_upkeep_due = core.tick()
        standing = raft.role, raft.term, raft.leader, raft.is_ready_leader
        if was_upkeep_due or have_connections_changed or standing != self._standing:
            self._standing = standing
            self._review_standing(core)
        if core.has_pending_work:
            return 0.0 if self._was_raft_leader else CATCH_UP_PAUSE_SECONDS
        return core.seconds_until_due

    def _review_standing(self, core: RaftCore) -> None:
        """Act on changes of leadership and connections, and do the periodic work around Raft."""
        self._gossip(core)
        self._log_incidents(core)
        if core.successors.should_yield_to_faster_disks():
            self.spawn(self._yield_to_faster_disks())
        if self._has_leader():
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self.clock.monotonic()
        was_leader = self._was_raft_leader
        self._was_raft_leader = core.raft.is_leader
        if was_leader and not self._was_raft_leader:
            lost = OutcomeUnknown("leadership was lost before the entry was applied")
            fail_futures(self._pending, lost)
        was_leader = self._was_ready_leader
        self._was_ready_leader = core.raft.is_ready_leader
        if self._was_ready_leader and not was_leader:
            self.on_leader_ready()

    def _log_incidents(self, core: RaftCore) -> None:
        self.incidents.observe_peers(core.configurations.peers, core.raft.connected)
        if core.raft.is_leader:
            self._led_term = core.raft.term
        elif self._was_raft_leader and not self.is_removed:
            self.incidents.on_stepped_down(core.explain_step_down(self._led_term))
        self.incidents.observe_leader(core.leader_id, core.raft.term)

    def _on_connections_changed(self, core: RaftCore) -> None:
        self._connected = frozenset(core.raft.connected)
        if payload := self.hooks.build_gossip():
            core.gossip(payload)

    def _gossip(self, core: RaftCore) -> None:
        now = self.clock.monotonic()
        # A new term cuts the wait short, because its leader may need the voters' clocks.
        if (now < self._gossip_at and core.raft.term == self._gossip_term) or core.is_alone:
            return
        self._gossip_at, self._gossip_term = now + GOSSIP_SECONDS, core.raft.term
        payload = self.hooks.build_gossip()
        if payload and self._core is core:
            core.gossip(payload)

    def fail(self, error: Exception) -> None:
        """Stop permanently, because the state may be partly updated."""
        if self._failure is not None:
            return
        self._failure = error
        self.driver.stop()
        logger.critical("replica %s is stopping: %s", self.replica_id, error, exc_info=error)
        failed = ReplicaFailed(f"replica {self.replica_id} has stopped: {error}")
        failed.__cause__ = error
        fail_futures(self._pending, failed)
        fail_futures(self._pending_reads, failed)
        self._on_fatal(error)

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise ReplicaFailed(
                f"replica {self.replica_id} has stopped: {self._failure}"
            ) from self._failure

    def _require_running(self) -> RaftCore:
        self._raise_if_failed()
        if self._core is None:
            raise NoLeader(f"replica {self.replica_id} is not running")
        return self._core

    def _require_leader(self) -> None:
        if not self.is_leader or self.is_transferring:
            raise self.not_leader_error()

    def not_leader_error(self) -> Unavailable:
        """Build the error for a request that needs the leader."""
        if self.leader_id not in ("", self.replica_id):
            return NotLeader(self.leader_id)
        return NoLeader("no leader is currently available")

    def _check_transfer_target(self, to_replica_id: str) -> None:
        others = sorted(membership.voter_ids(self.members) - {self.replica_id})
        if not others:
            raise InvalidRequest("to_replica_id", "there is no other voter", "add a replica first")
        if to_replica_id and to_replica_id not in others:
            problem = f"{to_replica_id!r} is not one of the other voters"
            raise InvalidRequest("to_replica_id", problem, f"use one of {', '.join(others)}")


def fail_futures(futures: Iterable[asyncio.Future[Any]], error: Exception) -> None:
    """Fail every future that is not already done."""
    for future in list(futures):
        if not future.done():
            future.set_exception(error)


def resolve_future(future: asyncio.Future[Any], result: object, error: Exception | None) -> None:
    """Complete a future unless it is already done or cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
