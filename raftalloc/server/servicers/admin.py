"""The Admin service: replica status, leadership, snapshots, rules upgrades and recovery."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.api.v1 import admin_pb2, types_pb2
from raftalloc.core import invariants
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.operations import ConfirmTime, RecordBackup
from raftalloc.core.model.cluster.recovery import ResumeScheduling
from raftalloc.core.model.commands import CommandEnvelope, Tick
from raftalloc.core.query.table_sizes import nearly_full_tables
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected
from raftalloc.server import validation
from raftalloc.server.auth.policy import AccessPolicy
from raftalloc.server.servicers.members import ReplicasServicer
from raftalloc.server.status import NO_OTHER_REPLICA
from raftalloc.service.fsm.failures import PROCEDURE, describe_failure
from raftalloc.service.reads.history_extent import HistoryExtent
from raftalloc.service.reads.whatif import Fork, TooMuch

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping

    from raftalloc.config import Config
    from raftalloc.runtime.ports import Clock, Consensus, EventReader
    from raftalloc.security.inspection import ReplicaCredentials
    from raftalloc.server.leadership import Leadership
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.fsm.snapshotter import SerializedState
    from raftalloc.service.leader.space_guard import SpaceGuard
    from raftalloc.service.peers.gossip import Gossip

DIGEST_WAIT_SECONDS: Final = 2.0


class Forwarding(Protocol):
    """The state of the connection to the leader, as `LeaderProbe` reports it."""

    certificate: bytes

    @property
    def lasting_problem(self) -> str: ...


class AdminServicer(ReplicasServicer):
    """See protos/raftalloc/api/v1/admin.proto."""

    def __init__(
        self,
        *,
        config: Config,
        engine: Engine,
        store: EventReader,
        consensus: Consensus,
        leadership: Leadership,
        gossip: Gossip,
        credentials: ReplicaCredentials | None,
        forwarding: Forwarding,
        unreachable_addresses: Callable[[str], Mapping[str, str]],
        writer: Writer,
        clock: Clock,
        cluster_clock: ClusterClock,
        version: str,
        key_id: str,
        store_problems: Callable[[], Mapping[str, str]],
        describe_catch_up: Callable[[], str],
        space: SpaceGuard,
        measure_history: Callable[[], Awaitable[HistoryExtent]],
        archive_key_ids: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._config = config
        self._engine = engine
        self._store = store
        self._consensus = consensus
        self._leadership = leadership
        self._gossip = gossip
        self._credentials = credentials
        self._forwarding = forwarding
        self._unreachable_addresses = unreachable_addresses
        self._writer = writer
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._version = version
        self._key_id = key_id
        self._store_problems = store_problems
        self._describe_catch_up = describe_catch_up
        self._space = space
        self._measure_history = measure_history
        self._archive_key_ids = archive_key_ids
        self._started = clock.monotonic()

    async def Status(
        self, request: admin_pb2.StatusRequest, call: Call
    ) -> admin_pb2.StatusResponse:
        """Report the status of this replica, whether or not it is the leader."""
        lowest = stored = 0
        history = HistoryExtent()
        if not self._store_problems()["writes"]:  # Reads would wait behind a hung write.
            with suppress(DataDirectoryError):  # `store_problems` reports it.
                lowest, stored = await self._store.bounds()
            history = await self._measure_history()
        at_ms = validation.time_ms("digest_at_ms", request.digest_at_ms)
        digest = await self._digest_at(at_ms) if request.with_digest else None
        # Do not await below: all values must come from the same state.
        engine = self._engine
        state = self._engine.state
        consensus = self._consensus
        leadership = self._leadership
        digests = self._gossip.digests
        response = admin_pb2.StatusResponse(
            replica_id=leadership.replica_id,
            cluster_id=self._config.cluster_id,
            address=leadership.own_address,
            http_address=self._http_address(),
            role=consensus.role,
            leader_id=consensus.leader_id,
            leader_address=leadership.leader_address,
            term=consensus.term,
            commit_index=consensus.commit_index,
            applied_index=consensus.applied_index,
            stored_index=stored,
            lowest_index=lowest,
            snapshot_index=engine.snapshot_index,
            clock_ms=state.now_ms,
            chain_digest=engine.chain.hex(),
            digest_index=engine.index,
            allocations_live=state.live_count(),
            requests_waiting=state.pending_count(),
            nodes_total=state.node_count(),
            gpus_out_of_service=state.fleet.count_closed_devices(),
            rules_version=state.rules_version,
            version=self._version,
            uptime_ms=int((self._clock.monotonic() - self._started) * 1000),
            replicas=self._replicas(),
            configured_replicas=self._configured_replicas(),
            grants_total=state.token,
            divergence="" if digests.divergence is None else str(digests.divergence),
            agreed_index=digests.agreed_index,
            differing=sorted(digests.diverged_peers),
            rules_supported=self._gossip.rules.local,
            without_seat=not consensus.is_member,
            removed=consensus.is_removed,
            encryption_key_id=self._key_id,
            archive_key_ids=sorted(self._archive_key_ids()),
            default_role=self._default_role(),
            full_tables=[
                admin_pb2.FullTable(
                    name=table.name,
                    entries_count=table.entries,
                    entries_max=table.limit,
                    remedy=table.remedy,
                )
                for table in nearly_full_tables(state)
            ],
            paused_index=state.recovery.paused_index,
            paused_ms=state.recovery.paused_ms,
            blocked_index=self._gossip.skips.blocked_index,
            time_offset_ms=self._cluster_clock.offset_ms() or 0,
            wall_clock_offset_ms=self._cluster_clock.local_offset_ms() or 0,
            unconfirmed_step_ms=state.operations.unconfirmed_step_ms,
            last_backup_ms=state.operations.backup_ms,
            store_problems={name: text for name, text in self._store_problems().items() if text},
            catching_up=self._describe_catch_up(),
            refuses_new_work=self._space.refusal() is not None,
            history_from_index=history.from_index,
            history_from_ms=history.from_ms,
            history_shortened=history.is_shortened_by_size,
        )
        if state.rules_version < RULES_VERSION:
            response.rules_awaited.extend(self._gossip.rules.members_without(RULES_VERSION))
        response.forwarding_problem = self._forwarding.lasting_problem
        if (credentials := self._credentials) is not None:
            expiry_s = credentials.expiry_including(self._forwarding.certificate)
            response.certificate_expires_ms = expiry_s["replica"] * 1000
            response.ca_expires_ms = expiry_s["ca"] * 1000
            response.certificate_problem = credentials.problem
        if digest is not None:
            response.MergeFrom(digest)
            response.digest_index = digest.digest_index  # Merging skips a zero.
        return response

    async def _digest_at(self, at_ms: int) -> admin_pb2.StatusResponse:
        """Take the digests right after the first entry at or after `at_ms`, or else now."""
        if at_ms <= self._engine.now_ms:
            return await self._start_digest()
        started: list[asyncio.Future[admin_pb2.StatusResponse]] = []
        finished = asyncio.Event()

        def on_applied(applied: AppliedEntry) -> None:
            if applied.at_ms >= at_ms and not finished.is_set():
                finished.set()
                started.append(self._start_digest())

        unsubscribe = self._engine.observe("analytics", on_applied)
        timer = self._clock.call_later(DIGEST_WAIT_SECONDS, finished.set)
        try:
            await finished.wait()
        finally:
            timer.cancel()
            unsubscribe()
        return await (started[0] if started else self._start_digest())

    def _start_digest(self) -> asyncio.Future[admin_pb2.StatusResponse]:
        """Check the current state, and hash it in slices while later entries are applied."""
        engine = self._engine
        violations = invariants.check(engine.state)
        response = admin_pb2.StatusResponse(
            digest_index=engine.index,
            chain_digest=engine.chain.hex(),
            invariants=violations[0] if violations else "ok",
        )
        future: asyncio.Future[admin_pb2.StatusResponse] = asyncio.Future()

        def on_serialized(serialized: SerializedState) -> None:
            response.content_digest = serialized.digest
            if not future.cancelled():
                future.set_result(response)

        engine.serialize_state(on_serialized)
        return future

    async def TransferLeadership(
        self, request: admin_pb2.TransferLeadershipRequest, call: Call
    ) -> admin_pb2.TransferLeadershipResponse:
        others = [
            member.replica_id
            for member in self._consensus.members
            if member.is_voter and member.replica_id != self._leadership.replica_id
        ]
        if not others:
            raise Rejected(
                NO_OTHER_REPLICA, "the cluster has no other voter", remedy="add a replica first"
            )
        target = validation.optional_name("to_replica_id", request.to_replica_id)
        if target and target not in others:
            problem = f"{validation.quote(target)} is not a voting follower"
            raise InvalidRequest("to_replica_id", problem, f"use one of: {', '.join(others)}")
        leader_id = await self._consensus.transfer_leadership(target)
        return admin_pb2.TransferLeadershipResponse(leader_id=leader_id)

    async def ReadState(
        self, request: admin_pb2.ReadStateRequest, call: Call
    ) -> admin_pb2.ReadStateResponse:
        """Reject a call that has no index or time. The query worker serves valid calls."""
        raise InvalidRequest("at_index", "is required", "set at_index or at_time_ms")

    async def Snapshot(
        self, request: admin_pb2.SnapshotRequest, call: Call
    ) -> admin_pb2.SnapshotResponse:
        """Write a state snapshot now."""
        index, path, size = await self._engine.snapshot()
        return admin_pb2.SnapshotResponse(index=index, path=path, bytes=size)

    async def ResumeScheduling(
        self, request: admin_pb2.ResumeSchedulingRequest, call: Call
    ) -> admin_pb2.ResumeSchedulingResponse:
        """Leave recovery mode, unless that would stop the replicas again. Idempotent."""
        # Bring the state and its clock up to date: a new leader may not have applied the pause yet.
        outcome = await self._writer.execute(Tick(), types_pb2.Idempotency(), call)
        if not self._engine.state.recovery.paused_index:
            return admin_pb2.ResumeSchedulingResponse(index=outcome.index)
        self._check_resumable()
        outcome = await self._writer.execute(ResumeScheduling(), types_pb2.Idempotency(), call)
        return admin_pb2.ResumeSchedulingResponse(resumed=True, index=outcome.index)

    async def ConfirmTime(
        self, request: admin_pb2.ConfirmTimeRequest, call: Call
    ) -> admin_pb2.ConfirmTimeResponse:
        """Resume retention. Idempotent."""
        outcome = await self._writer.execute(Tick(), types_pb2.Idempotency(), call)
        if step_ms := self._engine.unconfirmed_step_ms:
            outcome = await self._writer.execute(ConfirmTime(), types_pb2.Idempotency(), call)
        return admin_pb2.ConfirmTimeResponse(step_ms=step_ms, index=outcome.index)

    async def RecordBackup(
        self, request: admin_pb2.RecordBackupRequest, call: Call
    ) -> admin_pb2.RecordBackupResponse:
        index = validation.optional_id("backup_index", request.backup_index)
        command = RecordBackup(index) if index else Tick()
        outcome = await self._writer.execute(command, types_pb2.Idempotency(), call)
        return admin_pb2.RecordBackupResponse(index=outcome.index)

    def _check_resumable(self) -> None:
        """Resume a copy of the state and run its overdue work. Raises Rejected if that fails."""
        fork = Fork(self._engine.state)
        try:
            fork.submit(CommandEnvelope(ResumeScheduling()))
            fork.advance(0)
        except TooMuch:
            return  # A long backlog is not a fault.
        except Exception as error:
            raise Rejected(
                rejections.SCHEDULING_PAUSED,
                f"resuming would stop the replicas again: {describe_failure(error)}",
                remedy=f"remove the cause first ({PROCEDURE})",
            ) from error

    def _default_role(self) -> str:
        """Return the default role, or "" if there are no certificates that could get it."""
        if self._config.tls_files(self._leadership.replica_id) is None:
            return ""
        return AccessPolicy(self._config.roles).default_role(self._engine.state.access)

    def _http_address(self) -> str:
        for replica in self._config.replicas:
            if replica.replica_id == self._leadership.replica_id:
                return str(replica.http)
        return ""

    def _configured_replicas(self) -> list[admin_pb2.Member]:
        return [
            admin_pb2.Member(
                replica_id=replica.replica_id,
                address=str(replica.grpc),
                raft_address=str(replica.raft),
                http_address=str(replica.http),
            )
            for replica in self._config.replicas
        ]

    def _replicas(self) -> list[admin_pb2.Replica]:
        local_id = self._leadership.replica_id
        learners = {member.replica_id for member in self._consensus.members if not member.is_voter}
        return [
            admin_pb2.Replica(
                replica_id=replica_id,
                address=address,
                self=replica_id == local_id,
                learner=replica_id in learners,
                unreachable_addresses=self._unreachable_addresses(replica_id),
            )
            for replica_id, address in self._leadership.addresses.items()
        ]
