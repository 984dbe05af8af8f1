"""Connect a replica's components to the API and manage its lifecycle.

components -> servicers -> dispatcher -> gRPC (`main`) or in-process calls (`embedded`)
"""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.events import NODE_STATE_NAMES
from raftalloc.core.query import views
from raftalloc.errors import RaftallocError, ReplicaFailed
from raftalloc.server.auth import Roles
from raftalloc.server.convert.placement import preference_of
from raftalloc.server.rpc import table
from raftalloc.server.servicers.admin import AdminServicer
from raftalloc.server.servicers.allocator import AllocatorServicer
from raftalloc.server.servicers.events import EventsServicer
from raftalloc.server.servicers.fleet import FleetServicer
from raftalloc.server.servicers.historical import PastReads
from raftalloc.server.servicers.queue import QueueServicer
from raftalloc.server.servicers.quotas import QuotasServicer
from raftalloc.server.servicers.reservations import ReservationsServicer
from raftalloc.server.servicers.simulation import SimulationServicer
from raftalloc.server.servicers.usage import UsageServicer
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.transport.dispatch import Backend
from raftalloc.server.transport.forward import Forwarder
from raftalloc.server.transport.interceptors import Gate
from raftalloc.server.wiring.components import Opener
from raftalloc.telemetry.logs import get_logger
from raftalloc.telemetry.metrics import Metrics, Sample

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.config import Config
    from raftalloc.ports import Clock
    from raftalloc.server.wiring.components import Parts, Ports

APPLY_LAG_MAX: Final = 1_000
"""Maximum number of committed but unapplied entries on a ready replica."""
LEAD_POLL_SECONDS: Final = 0.002
REMOVED: Final = "this replica was removed from the cluster"
STRICT_OBSERVERS: Final = "RAFTALLOC_STRICT_OBSERVERS"
"""Environment variable for tests: if "1", an observer error stops the replica."""
log = get_logger(__name__)


def installed_version() -> str:
    try:
        return version("raftalloc")
    except PackageNotFoundError:  # Running from an uninstalled source tree.
        return "0"


class RunningReplica:
    """A started replica, as returned by `open_replica`."""

    def __init__(
        self, replica_id: str, parts: Parts, backend: Backend, metrics: Metrics, clock: Clock
    ) -> None:
        self._clock = clock
        self.replica_id = replica_id
        self.backend = backend
        self.metrics = metrics
        self.failure: BaseException | None = None
        self._engine = parts.engine
        self._consensus = parts.consensus
        self._submitter = parts.submitter
        self._ticker = parts.ticker
        self._watches = parts.watches
        self._gossip = parts.gossip
        self._digests = parts.digests
        self._quarantine = parts.quarantine
        self._opened = AsyncExitStack()

    def on_jump(self, name: str, callback: Callable[[], None]) -> None:
        """Call the observer `name` after a snapshot from another replica has replaced the state."""
        self._engine.on_jump(self._engine.guard.wrap(name, callback))

    def health(self) -> str:
        """Describe the permanent failure, or return "" if healthy."""
        if self.failure is not None:
            return f"stopped: {self.failure}"
        return self._quarantine.reason

    def ready(self) -> str:
        """Describe why the replica cannot serve now, or return "" if ready."""
        if self.health():
            return self.health()
        if self._consensus.is_removed:
            return f"{REMOVED}: stop it"
        if not self._consensus.has_seat:
            return (
                "this replica has not joined the cluster; for a new cluster, start all replicas; "
                f"after data loss, run `raftalloc replica replace {self.replica_id}`"
            )
        if not self._consensus.leader_id:
            return "no leader is known"
        if self._gossip.skips.waits_for:
            index = self._gossip.skips.waits_for
            return f"waiting for a majority of the replicas to skip entry {index}"
        if self._consensus.leader_id == self.replica_id and not self._ticker.has_lead:
            return "this replica is still becoming the leader"
        if self._consensus.is_paused:
            return "installing a snapshot from the leader"
        lag = self._consensus.commit_index - self._consensus.applied_index
        if lag > APPLY_LAG_MAX:
            return f"{lag} committed entries are not applied yet"
        return ""

    async def led(self) -> None:
        """Wait until this replica leads and accepts commands (milliseconds if it is alone)."""
        while not self._ticker.has_lead:
            if self.health():
                raise ReplicaFailed(self.health()) from self.failure
            await self._clock.sleep(LEAD_POLL_SECONDS)

    def sample(self) -> Sample:
        """Collect the current gauge values in O(nodes x kinds)."""
        engine, consensus = self._engine, self._consensus
        state = engine.state
        fleet, usage = state.fleet, views.utilization(state)
        diverged = self._quarantine.divergence
        nodes = dict.fromkeys(NODE_STATE_NAMES.values(), 0)
        for row in fleet.rows_in_order():
            if fleet.is_node[row]:
                nodes[NODE_STATE_NAMES[fleet.states[row]]] += 1
        return Sample(
            is_leader=self._ticker.has_lead,
            has_leader=bool(consensus.leader_id),
            is_ready=not self.ready(),
            term=consensus.term,
            commit_index=consensus.commit_index,
            applied_index=consensus.applied_index,
            log_index=engine.index,
            stored_index=engine.stored_index,
            snapshot_index=engine.snapshot_index,
            store_backlog_blocks=engine.backlog,
            submit_waiting_commands=self._submitter.waiting,
            allocations_live=usage.allocations_live,
            requests_waiting=usage.requests_waiting,
            nodes=tuple(nodes.items()),
            kinds=usage.kinds,
            divergence_index=0 if diverged is None else diverged.index,
            agreed_index=self._digests.agreed_index,
            differing=len(self._digests.differing),
            quotas_over=len(state.quotas.overruns),
            quotas_bursting=sum(burst.until_ms > 0 for burst in state.quotas.bursts.values()),
        )

    async def hand_over(self) -> None:
        """Transfer leadership, if held, so that clients need not wait for an election."""
        if not self._consensus.others or not self._ticker.has_lead or self.failure is not None:
            return
        try:
            leader_id = await self._consensus.transfer("")
        except RaftallocError as error:
            log.info("leadership transfer failed", why=str(error))
        else:
            log.info("transferred leadership", leader=leader_id)

    def end_streams(self) -> None:
        """End all watch streams, which would otherwise block shutdown."""
        self.backend.close()
        self._watches.close()

    def keep(self, opened: AsyncExitStack) -> None:
        """Take ownership of the resources that `close` releases."""
        self._opened = opened

    async def close(self) -> None:
        """Stop Raft, flush the event store and unlock the data directory. Idempotent."""
        await self._opened.aclose()


async def open_replica(
    config: Config,
    replica_id: str,
    *,
    ports: Ports,
    directory: str,
    on_fatal: Callable[[BaseException], None],
) -> RunningReplica:
    """Open a replica's data directory and join the cluster, without binding the API ports.

    `on_fatal` is called once, with the first fatal error. Raises ConfigError or DataDirectoryError.
    """
    strict = os.environ.get(STRICT_OBSERVERS) == "1"
    failures: list[BaseException] = []

    def failed(error: BaseException) -> None:
        failures.append(error)
        if replica is not None:
            replica.failure = replica.failure or error
        if len(failures) == 1:
            on_fatal(error)

    def escalate(error: Exception) -> None:
        if strict:
            failed(error)
            raise error

    metrics = Metrics(
        replica_id=replica_id,
        cluster_id=config.cluster_id,
        version=installed_version(),
        escalate=escalate,
    )
    replica: RunningReplica | None = None
    async with AsyncExitStack() as opening:
        parts = await Opener(
            config, replica_id, ports, metrics, failed, opening, installed_version()
        ).open(directory)
        backend = _backend(config, ports, parts, metrics, opening)
        replica = RunningReplica(replica_id, parts, backend, metrics, ports.clock)
        replica.failure = failures[0] if failures else None
        metrics.observe(replica.sample)
        replica.keep(opening.pop_all())
    return replica


def _backend(
    config: Config, ports: Ports, parts: Parts, metrics: Metrics, opening: AsyncExitStack
) -> Backend:
    gate = Gate(
        metrics=metrics,
        clock=ports.clock,
        rng=ports.rng,
        calls_max=config.limits.concurrent_calls,
        call_seconds_max=config.timeouts.call_ms / 1000,
    )
    forwarder = Forwarder(config.tls_files(parts.leadership.replica_id))
    opening.push_async_callback(forwarder.close)
    quarantine, consensus = parts.quarantine, parts.consensus
    past = PastReads(parts.past, parts.clock)
    rpcs = table(_servicers(config, ports, parts, past))
    return Backend(
        rpcs=rpcs,
        gate=gate,
        leadership=parts.leadership,
        forwarder=forwarder,
        closed=lambda: quarantine.reason or (REMOVED if consensus.is_removed else ""),
        past=past,
    )


def _servicers(config: Config, ports: Ports, parts: Parts, past: PastReads) -> Mapping[str, object]:
    """Create a servicer for each API service, keyed by service name."""
    engine, writer = parts.engine, Writer(parts.submitter, parts.engine)
    return {
        "Allocator": AllocatorServicer(
            engine=engine,
            writer=writer,
            queries=parts.queries,
            default_policy=preference_of(config.placement.policy),
            past=past,
            estimates=parts.estimates,
            roles=Roles(config.roles.non_preemptible),
        ),
        "Usage": UsageServicer(engine=engine, clock=parts.clock, past=past),
        "Reservations": ReservationsServicer(engine=engine, writer=writer),
        "Fleet": FleetServicer(
            engine=engine,
            writer=writer,
            ticker=parts.ticker,
            heartbeat_timeout_ms=config.fleet.heartbeat_timeout_ms,
        ),
        "Quotas": QuotasServicer(engine=engine, writer=writer, past=past),
        "Queue": QueueServicer(engine=engine, writer=writer, estimates=parts.estimates),
        "Events": EventsServicer(watches=parts.watches, queries=parts.queries),
        "Admin": AdminServicer(
            config=config,
            engine=engine,
            store=parts.store,
            consensus=parts.consensus,
            leadership=parts.leadership,
            gossip=parts.gossip,
            writer=writer,
            clock=ports.clock,
            version=installed_version(),
        ),
        "Simulation": SimulationServicer(past=past),
    }
