"""Connect a replica's components to the API and manage its lifecycle.

components -> servicers -> dispatcher -> gRPC (`main`) or in-process calls (`embedded`)
"""

import os
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.events import NODE_STATE_NAMES
from raftalloc.core.query import views
from raftalloc.core.query.pools import pools as pool_views
from raftalloc.core.query.reservations import count_at_risk, count_unbooked
from raftalloc.core.query.throttle import sample_providers
from raftalloc.errors import RaftallocError, ReplicaFailed
from raftalloc.raft.membership import advise_joining
from raftalloc.raft.node.incident_log import SHUTDOWN
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock
from raftalloc.server.auth.authorizer import Authorizer
from raftalloc.server.auth.policy import AccessPolicy
from raftalloc.server.convert.placement import parse_default_policy
from raftalloc.server.leadership import LEADER_LOST_SECONDS
from raftalloc.server.retries import RetryDetector
from raftalloc.server.rpc import build_rpc_table
from raftalloc.server.servicers.access import AccessServicer
from raftalloc.server.servicers.admin import AdminServicer
from raftalloc.server.servicers.allocator import AllocatorServicer
from raftalloc.server.servicers.analytics import AnalyticsServicer
from raftalloc.server.servicers.audit import AuditServicer
from raftalloc.server.servicers.calls import CallsServicer
from raftalloc.server.servicers.events import EventsServicer
from raftalloc.server.servicers.fleet import FleetServicer
from raftalloc.server.servicers.historical import HistoricalReads
from raftalloc.server.servicers.new_budgets import NewBudgets
from raftalloc.server.servicers.notices import NoticesServicer
from raftalloc.server.servicers.pools import PoolsServicer
from raftalloc.server.servicers.queue import QueueServicer
from raftalloc.server.servicers.quotas import QuotasServicer
from raftalloc.server.servicers.reservations import ReservationsServicer
from raftalloc.server.servicers.rollups import RollupReads
from raftalloc.server.servicers.simulation import SimulationServicer
from raftalloc.server.servicers.throttle import ThrottleServicer
from raftalloc.server.servicers.usage import UsageServicer
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.setup.quotas import quota_defaults
from raftalloc.server.transport.admission import Admission
from raftalloc.server.transport.dispatch import Dispatcher
from raftalloc.server.transport.forward import Forwarder
from raftalloc.server.transport.intake import Intake
from raftalloc.server.transport.interceptors import CallInterceptor
from raftalloc.server.transport.leader_probe import LeaderProbe
from raftalloc.server.transport.long_polls import LongPolls
from raftalloc.server.transport.member_probe import MemberProbe
from raftalloc.server.wiring.components import ComponentBuilder
from raftalloc.server.wiring.credentials import identify_cluster, load_credentials
from raftalloc.server.wiring.gauges import register_state_gauges
from raftalloc.server.wiring.traced import TracedForwarder, TracedInterceptor
from raftalloc.service.leader.waiting_room import WaitingRoom
from raftalloc.service.reads.tenant_events import OwnerCache
from raftalloc.service.reads.timeline import Timelines
from raftalloc.telemetry.logs import get_logger
from raftalloc.telemetry.metrics import GaugeSample, Metrics
from raftalloc.tracing.switch import get_tracer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.config import Config
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.wiring.components import Components
    from raftalloc.server.wiring.context import Ports
    from raftalloc.service.fsm.engine import AppliedEntry
    from raftalloc.tracing.spans import Tracer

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
        self,
        replica_id: str,
        components: Components,
        dispatcher: Dispatcher,
        leader_probe: LeaderProbe,
        member_probe: MemberProbe,
        metrics: Metrics,
        clock: Clock,
    ) -> None:
        self._clock = clock
        self.replica_id = replica_id
        self.dispatcher = dispatcher
        self.metrics = metrics
        self.failure: BaseException | None = None
        self.credentials = components.credentials
        self.leader_probe = leader_probe
        self.member_probe = member_probe
        self.gate = components.engine.gate
        self._engine = components.engine
        self._consensus = components.consensus
        self._proposer = components.proposer
        self._ticker = components.ticker
        self._watches = components.watches
        self._rollups = components.rollups
        self._spending = components.spending
        self._gossip = components.gossip
        self._digests = components.digests
        self._quarantine = components.quarantine
        self._leadership = components.leadership
        self._stalls = components.stalls
        self._describe_lag = components.describe_lag
        self._exit_stack = AsyncExitStack()

    @property
    def member_addresses(self) -> tuple[str, ...]:
        return tuple(self._leadership.addresses.values())

    @property
    def sessions_count(self) -> int:
        return len(self._engine.state.sessions.sessions)

    @property
    def knows_leader(self) -> bool:
        return bool(self._consensus.leader_id)

    @property
    def is_removed(self) -> bool:
        return self._consensus.is_removed

    @property
    def disk_allowance_seconds(self) -> float:
        """The time to add to a timeout that covers writes to the Raft log."""
        return self._stalls.allowance_seconds()

    def on_snapshot_installed(self, name: str, callback: Callable[[], None]) -> None:
        """Call the observer `name` after a snapshot from another replica has replaced the state."""
        self._engine.on_snapshot_install(self._engine.guard.wrap(name, callback))

    def observe(self, name: str, callback: Callable[[AppliedEntry], None]) -> None:
        """Call `callback` after each entry. Its errors are logged under `name`."""
        self._engine.subscribe(self._engine.guard.wrap(name, callback))

    def unhealthy_reason(self) -> str:
        """Describe the permanent failure, or return "" if healthy."""
        if self.failure is not None:
            return f"stopped: {self.failure}"
        return self._quarantine.reason

    def not_ready_reason(self) -> str:
        """Describe why the replica cannot serve now, or return "" if ready."""
        if self.unhealthy_reason():
            return self.unhealthy_reason()
        if self._consensus.is_removed:
            return f"{REMOVED}: stop it"
        if self.credentials is not None and self.credentials.has_expired:
            return self.credentials.expiry_warning()
        if self._stalls.problem:
            return self._stalls.problem
        if not self._consensus.is_member:
            remedy = advise_joining(self.replica_id, has_leader=self.knows_leader)
            return f"this replica has not joined the cluster; {remedy}"
        if (
            not self._consensus.leader_id
            or self._consensus.leaderless_seconds > LEADER_LOST_SECONDS
        ):
            return "no leader is known"
        if self._gossip.skips.blocked_index:
            index = self._gossip.skips.blocked_index
            action = "pause at" if self._gossip.skips.pauses_at(index) else "skip"
            return f"waiting for a majority of the replicas to {action} entry {index}"
        if self._consensus.leader_id == self.replica_id and not self._ticker.is_active_leader:
            return "this replica is still becoming the leader"
        return self._describe_lag() or self.leader_probe.problem

    def is_catching_up(self) -> bool:
        """Return whether lag is what keeps the replica from being ready."""
        lag = self._describe_lag()
        return bool(lag) and self.not_ready_reason() == lag

    async def wait_until_leader(self) -> None:
        """Wait until this replica leads and accepts commands (milliseconds if it is alone)."""
        while not self._ticker.is_active_leader:
            if self.unhealthy_reason():
                raise ReplicaFailed(self.unhealthy_reason()) from self.failure
            await self._clock.sleep(LEAD_POLL_SECONDS)

    async def scrape(self) -> bytes:
        """Return the metrics in the Prometheus text format."""

        async def render() -> bytes:
            await self._spending.refresh_for_scrape()
            return self.metrics.render()

        return await self.gate.run(render)

    def sample(self) -> GaugeSample:
        """Collect the current gauge values in O(nodes x kinds)."""
        engine = self._engine
        consensus = self._consensus
        state = engine.state
        fleet = state.fleet
        usage = views.utilization(state)
        diverged = self._quarantine.divergence
        nodes = dict.fromkeys(NODE_STATE_NAMES.values(), 0)
        for row in fleet.rows_in_order():
            if fleet.is_node[row]:
                nodes[NODE_STATE_NAMES[fleet.states[row]]] += 1
        return GaugeSample(
            is_leader=self._ticker.is_active_leader,
            has_leader=bool(consensus.leader_id),
            is_ready=not self.not_ready_reason(),
            term=consensus.term,
            commit_index=consensus.commit_index,
            applied_index=consensus.applied_index,
            log_index=engine.index,
            stored_index=engine.stored_index,
            snapshot_index=engine.snapshot_index,
            store_backlog_blocks=engine.backlog,
            rollup_lag_entries=self._rollups.lag,
            submit_waiting_commands=self._proposer.pending_commands,
            long_polls=self.dispatcher.long_polls.count,
            allocations_live=usage.allocations_live,
            requests_waiting=usage.requests_waiting,
            nodes=tuple(nodes.items()),
            kinds=usage.kinds,
            divergence_index=0 if diverged is None else diverged.index,
            agreed_index=self._digests.agreed_index,
            differing=len(self._digests.diverged_peers),
            reservations_at_risk=count_at_risk(state),
            reservations_unbooked=count_unbooked(state),
            pools=tuple(each for each in pool_views(state) if each.definition.version),
            certificate_expiry=tuple(self._certificate_expiry().items()),
            paused_index=state.recovery.paused_index,
            nodes_throttled=len(fleet.throttled),
            rate_limits=sample_providers(state),
            quotas_over=len(state.quotas.overruns),
            quotas_bursting=sum(burst.until_ms > 0 for burst in state.quotas.bursts.values()),
        )

    def _certificate_expiry(self) -> dict[str, int]:
        credentials = self.credentials
        return credentials.expiry_including(self.leader_probe.certificate) if credentials else {}

    async def run_blocking(self, work: Callable[[], object]) -> None:
        """Run work that blocks the event loop, without losing leadership."""
        await self._consensus.run_blocking(work)

    def announce_shutdown(self) -> None:
        """Tell the peers, so that they do not log the disconnection as a failure."""
        self._consensus.announce(SHUTDOWN)

    async def transfer_leadership(self) -> None:
        """Transfer leadership, if held, so that clients need not wait for an election."""
        if (
            not self._consensus.peer_ids
            or not self._ticker.is_active_leader
            or self.failure is not None
        ):
            return
        try:
            await self._consensus.transfer_leadership("")
        except RaftallocError as error:
            log.info("leadership transfer failed", why=str(error))

    def end_streams(self) -> None:
        """End all watch streams, which would otherwise block shutdown."""
        self.dispatcher.close()
        self._watches.close()

    def adopt_resources(self, exit_stack: AsyncExitStack) -> None:
        """Take ownership of the resources that `close` releases."""
        self._exit_stack = exit_stack

    async def close(self) -> None:
        """Stop Raft, flush the event store and unlock the data directory. Idempotent."""
        await self._exit_stack.aclose()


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

    def record_failure(error: BaseException) -> None:
        failures.append(error)
        if replica is not None:
            replica.failure = replica.failure or error
        if len(failures) == 1:
            on_fatal(error)

    def escalate(error: Exception) -> None:
        if strict:
            record_failure(error)
            raise error

    metrics = Metrics(
        replica_id=replica_id,
        cluster_id=config.cluster_id,
        version=installed_version(),
        escalate=escalate,
    )
    tracer = get_tracer(
        service="raftallocd",
        instance=f"{config.cluster_id}/{replica_id}",
        on_error=partial(metrics.guard.report, "tracing"),
    )
    replica: RunningReplica | None = None
    is_in_memory = isinstance(ports.net, LocalNetwork)
    credentials = None if is_in_memory else load_credentials(config, replica_id)
    async with AsyncExitStack() as exit_stack:
        components = await ComponentBuilder(
            config,
            replica_id,
            ports,
            metrics,
            record_failure,
            exit_stack,
            installed_version(),
            tracer,
            credentials=credentials,
        ).open(directory)
        dispatcher, leader_probe, member_probe = _build_dispatcher(
            config, ports, components, metrics, exit_stack, tracer
        )
        replica = RunningReplica(
            replica_id, components, dispatcher, leader_probe, member_probe, metrics, ports.clock
        )
        replica.failure = failures[0] if failures else None
        metrics.register_gauges(replica.sample)
        register_state_gauges(metrics, components, directory)
        replica.adopt_resources(exit_stack.pop_all())
    return replica


def _build_dispatcher(
    config: Config,
    ports: Ports,
    components: Components,
    metrics: Metrics,
    exit_stack: AsyncExitStack,
    tracer: Tracer | None,
) -> tuple[Dispatcher, LeaderProbe, MemberProbe]:
    interceptor = (partial(TracedInterceptor, tracer) if tracer else CallInterceptor)(
        metrics=metrics,
        clock=ports.clock,
        rng=ports.rng,
        calls_max=config.limits.concurrent_calls,
        call_seconds_max=config.timeouts.call_ms / 1000,
    )
    interceptor.on_denial = components.audit.auditor.record_denial
    tls = components.credentials
    forwarder = TracedForwarder(tracer, tls) if tracer else Forwarder(tls)
    exit_stack.push_async_callback(forwarder.close)
    quarantine = components.quarantine
    consensus = components.consensus
    historical = HistoricalReads(components.past_states, components.clock)
    leader_probe, member_probe = _build_probes(components, forwarder)
    room = WaitingRoom(
        engine=components.engine,
        consensus=consensus,
        proposer=components.proposer,
        clock=ports.clock,
        cluster_clock=components.clock,
    )
    exit_stack.push_async_callback(room.close)
    servicers = _build_servicers(
        config, ports, components, historical, leader_probe, member_probe, room, exit_stack
    )
    rpcs = build_rpc_table(servicers)

    def closed_reason() -> str:
        # A leader with a hung disk steps down if another replica can take over.
        stall = "" if consensus.is_leader else components.stalls.problem
        return quarantine.reason or (REMOVED if consensus.is_removed else stall)

    def is_member(replica_id: str) -> bool:
        # A replica with a wiped disk knows no members, but must still report its status through them.
        return any(each.replica_id == replica_id for each in consensus.members or config.replicas)

    long_polls = LongPolls(
        consensus=consensus,
        clock=ports.clock,
        limit=config.limits.watchers,
        closed_reason=closed_reason,
    )
    exit_stack.callback(long_polls.close)
    authorizer = Authorizer(
        engine=components.engine,
        policy=AccessPolicy(config.roles),
        clock=ports.clock,
        cluster_clock=components.clock,
        is_member=is_member,
    )
    admission = Admission(ports.clock, components.engine.command_cost, metrics.record_shed)
    # Deadlines pass in real time, whichever clock an embedded replica is given.
    intake = Intake(gate=components.engine.gate, clock=SystemClock(), admission=admission)
    dispatcher = Dispatcher(
        rpcs=rpcs,
        gate=components.engine.gate,
        interceptor=interceptor,
        leadership=components.leadership,
        forwarder=forwarder,
        auditor=components.audit.auditor,
        admission=admission,
        intake=intake,
        bulk_turns=components.proposer.bulk_turns,
        long_polls=long_polls,
        closed_reason=closed_reason,
        historical=historical,
        authorizer=authorizer,
        retries=RetryDetector(
            components.engine, authorizer, components.leadership, components.proposer
        ),
    )
    return dispatcher, leader_probe, member_probe


def _build_probes(components: Components, forwarder: Forwarder) -> tuple[LeaderProbe, MemberProbe]:
    """Create the probes of the other replicas' addresses, and give Raft their results."""
    consensus = components.consensus
    leader_probe = LeaderProbe(components.leadership, forwarder)
    member_probe = MemberProbe(
        consensus=consensus,
        leadership=components.leadership,
        forwarder=forwarder,
        proposer=components.proposer,
        outages=components.clock.outages,
    )
    consensus.hooks = replace(
        consensus.hooks,
        api_outage_seconds=leader_probe.outage_seconds,
        is_reachable=member_probe.is_reachable,
    )
    return leader_probe, member_probe


def _build_servicers(
    config: Config,
    ports: Ports,
    components: Components,
    historical: HistoricalReads,
    leader_probe: LeaderProbe,
    member_probe: MemberProbe,
    room: WaitingRoom,
    exit_stack: AsyncExitStack,
) -> Mapping[str, object]:
    """Create a servicer for each API service, keyed by service name."""
    engine = components.engine
    rollups = RollupReads(follower=components.rollups, engine=engine, clock=components.clock)
    new_budgets = NewBudgets(
        engine=engine,
        proposer=components.proposer,
        rollups=rollups,
        clock=ports.clock,
        cluster_clock=components.clock,
    )
    exit_stack.push_async_callback(new_budgets.close)
    writer = Writer(
        components.proposer,
        engine,
        embedded=not config.replicas,
        space_refusal=components.space.refusal,
        new_budgets=new_budgets,
    )
    owners = OwnerCache(engine=engine, store=components.store)
    notices = NoticesServicer(
        engine=engine, clock=ports.clock, read_barrier=components.leadership.read_barrier
    )
    return {
        "Allocator": AllocatorServicer(
            engine=engine,
            writer=writer,
            clock=components.clock,
            queries=components.queries,
            default_policy=parse_default_policy(config.placement.policy),
            historical=historical,
            estimates=components.estimates,
            owners=owners,
            notices=notices,
            gpu_readings=components.ticker.gpu_readings,
        ),
        "Access": AccessServicer(
            engine=engine, writer=writer, policy=AccessPolicy(config.roles), clock=components.clock
        ),
        "Usage": UsageServicer(engine=engine, clock=components.clock, rollups=rollups),
        "Analytics": AnalyticsServicer(
            engine=engine, writer=writer, clock=components.clock, rollups=rollups
        ),
        "Reservations": ReservationsServicer(engine=engine, writer=writer),
        "Pools": PoolsServicer(engine=engine, writer=writer, clock=components.clock),
        "Fleet": FleetServicer(
            engine=engine,
            writer=writer,
            ticker=components.ticker,
            heartbeat_timeout_ms=config.fleet.heartbeat_timeout_ms,
            api_rate_limit=config.api_rate_limit if config.throttling else "",
        ),
        "Quotas": QuotasServicer(
            engine=engine,
            writer=writer,
            historical=historical,
            defaults=quota_defaults(config),
            spending=components.spending,
        ),
        "Queue": QueueServicer(
            engine=engine, writer=writer, clock=components.clock, estimates=components.estimates
        ),
        "Events": EventsServicer(
            engine=engine,
            watches=components.watches,
            rollups=rollups,
            owners=owners,
            timelines=Timelines(engine=engine, store=components.store),
        ),
        "Audit": AuditServicer(trail=components.audit.trail, cluster_id=config.cluster_id),
        "Admin": AdminServicer(
            config=config,
            engine=engine,
            store=components.store,
            consensus=components.consensus,
            leadership=components.leadership,
            gossip=components.gossip,
            credentials=components.credentials,
            forwarding=leader_probe,
            unreachable_addresses=member_probe.unreachable_addresses,
            writer=writer,
            clock=ports.clock,
            version=installed_version(),
            cluster_clock=components.clock,
            store_problems=components.store_problems,
            describe_catch_up=components.describe_catch_up,
            space=components.space,
            measure_history=components.history.measure,
            key_id=components.keyring.active_id,
            archive_key_ids=components.audit.archive_key_ids,
        ),
        "Throttle": ThrottleServicer(
            engine=engine,
            cluster_clock=components.clock,
            writer=writer,
            clock=ports.clock,
            rng=ports.rng,
            room=room,
            cluster=identify_cluster(config, components.credentials),
        ),
        "Simulation": SimulationServicer(engine=engine, historical=historical, rollups=rollups),
        "Calls": CallsServicer(),
        "Notices": notices,
    }
