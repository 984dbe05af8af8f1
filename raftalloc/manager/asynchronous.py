"""`ResourceManager`, the asyncio API for agents and operators.

Example:
    async with ResourceManager() as manager:  # Embedded replica.
        await manager.start_resource_tracking()  # Register this machine as a node.
        request = ResourceRequest(agent_id="analyzer_01", resources={"cpu": 1, "memory": 2})
        async with await manager.allocate_resources(request) as allocation:
            if allocation.success:
                ...
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from raftalloc.agent.node import NodeAgent
from raftalloc.agent.utilization import UtilizationMeter
from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    events_pb2,
    fleet_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.client.client import TIMEOUT_S, Client
from raftalloc.client.handles import rebalance
from raftalloc.client.handles.acquire import Acquirer
from raftalloc.client.handles.allocation import Allocation
from raftalloc.client.handles.keepalive import KeepAlive
from raftalloc.client.handles.reservation import Reservation
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quantities import Amount, parse_limits
from raftalloc.client.model.queue import QueueSettings, build_set_queue_request
from raftalloc.client.model.requests import (
    Constraint,
    Priority,
    ResourceRequest,
    build_reserve_request,
    check_names,
)
from raftalloc.client.model.results import HistoryRecord, Refusal, UtilizationMetrics
from raftalloc.client.model.times import (
    Duration,
    Timestamp,
    parse_index_or_time,
    to_duration_ms,
    to_epoch_ms,
)
from raftalloc.client.model.usage import UsageReport, build_report_request
from raftalloc.client.throttle.registry import LimiterRegistry
from raftalloc.config import find_client_tls, load_config
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.manager.diagnostics import DiagnosticsMixin
from raftalloc.manager.quotas import QuotaMixin
from raftalloc.manager.rate_limits import RateLimitMixin

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from types import TracebackType
    from typing import Self

    from raftalloc.client.handles.rebalance import Plan
    from raftalloc.manager.synchronous import SyncResourceManager
    from raftalloc.security.files import TlsFiles
    from raftalloc.server.embedded import EmbeddedReplica

HISTORY_MAX: Final = 1000


class ResourceManager(QuotaMixin, RateLimitMixin, DiagnosticsMixin):
    """Allocate resources and manage nodes, quotas, rate limits and reservations.

    Use `async with`, or call `initialize` and `close`. A manager is bound to the event loop that
    initialized it, and any number of tasks may share it. RPCs without a method here are available
    through `client`.

    All methods use the same units:

    - Amounts are cores for `cpu`, GB for `memory` and `disk`, devices for `gpu` and Mbps for
      `network`. They are never rounded, and must be multiples of the canonical unit: 1/1024 for
      memory and disk, otherwise 1/1000. Protobuf messages count in canonical units.
    - One GB is 1024 MiB.
    - A duration is a number of seconds, a `timedelta`, or a string such as "30m" or "24h".
    - A timestamp is a `datetime` or an ISO 8601 string, with a time zone in either case.

    In addition to the errors it lists, a method that contacts the cluster can raise:

    - `InvalidRequest` if an argument is invalid or the manager is not initialized.
    - `Unavailable` if the call did not take effect and is safe to retry.
    - `OutcomeUnknown` if a write may or may not have taken effect.
    - `Unauthenticated` or `Forbidden` if the client certificate does not permit the call.
    """

    def __init__(
        self,
        config_path: str | None = None,
        *,
        endpoints: Sequence[str] | None = None,
        data_dir: str | None = None,
        tls: TlsFiles | str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Configure the manager. Nothing is opened until `initialize`.

        Without `config_path` or `endpoints`, the manager runs a durable replica in this process.

        Args:
            config_path: Path of a cluster.toml that lists the replicas to connect to.
            endpoints: Replica addresses, as "host:port".
            data_dir: Data directory of the embedded replica. Defaults to ./raftalloc-data/local.
            tls: Client certificate files, or the directory containing them. Defaults to those of
                the configuration file, the `RAFTALLOC_TLS_*` variables or the cluster in ./local.
            timeout: Deadline for each RPC in seconds, including retries.

        Raises:
            InvalidRequest: More than one of `config_path`, `endpoints` and `data_dir` is set.
        """
        if sum(option is not None for option in (config_path, endpoints, data_dir)) > 1:
            raise InvalidRequest(
                "ResourceManager",
                "conflicting connection options",
                "pass only one of config_path, endpoints and data_dir",
            )
        self._config_path = config_path
        self._endpoints = endpoints
        self._data_dir = data_dir
        self._tls = tls
        self._timeout = timeout
        self._replica: EmbeddedReplica | None = None
        self._client: Client | None = None
        self._acquirer: Acquirer | None = None
        self._keep_alive: KeepAlive | None = None
        self._agent: NodeAgent | None = None
        self._sync: SyncResourceManager | None = None
        self._init_lock = asyncio.Lock()

    async def initialize(self) -> None:
        """Connect to the cluster or open the embedded replica. Repeated calls do nothing.

        Raises:
            ConfigError: The configuration or the TLS files are invalid.
            DataDirectoryError: The data directory is in use, corrupt or incompatible.
            Unavailable: The cluster did not respond within the timeout.
        """
        async with self._init_lock:
            if self._client is not None:
                return
            client = await self._connect()
            try:
                await client.usage.utilization()
            except BaseException:
                await self._disconnect(client)
                raise
            self._acquirer = Acquirer(client)
            self._keep_alive = KeepAlive(
                lambda request, timeout: client.allocator.renew(request, timeout=timeout)
            )
            self._limiters = LimiterRegistry(client.throttle, outage_timeout=self._timeout)
            self._client = client

    async def close(self) -> None:
        """Stop heartbeats and lease renewal, then disconnect or close the embedded replica.

        Allocations stay active until they are released or expire. Rate limiters fail their waiting
        calls, and unsettled permits are charged at their estimates.
        """
        agent, self._agent = self._agent, None
        if agent is not None:
            await agent.stop()
        keep_alive, self._keep_alive = self._keep_alive, None
        if keep_alive is not None:
            await keep_alive.close()
        client, self._client = self._client, None
        if client is not None:
            try:
                await self._limiters.close()
            finally:
                await self._disconnect(client)

    @property
    def client(self) -> Client:
        """The low-level RPC client, as in `await manager.client.fleet.drain(...)`.

        Raises:
            InvalidRequest: The manager is not initialized.
        """
        if self._client is None:
            raise InvalidRequest(
                "manager",
                "is not initialized",
                "use `async with`, or await manager.initialize() first",
            )
        return self._client

    @property
    def sync(self) -> SyncResourceManager:
        """A blocking wrapper that runs this manager on a background event loop.

        Raises:
            InvalidRequest: Another event loop has already initialized the manager.
        """
        from raftalloc.manager.synchronous import SyncResourceManager  # Avoid an import cycle.

        if self._sync is None:
            if self._client is not None:
                raise InvalidRequest(
                    "sync",
                    "the manager is already bound to an event loop",
                    "create a separate SyncResourceManager",
                )
            self._sync = SyncResourceManager(self)
        return self._sync

    async def start_resource_tracking(
        self, *, node_id: str = "", attributes: Mapping[str, str] | None = None
    ) -> str:
        """Register this machine as a node and send heartbeats in the background.

        Capacity is discovered automatically, and heartbeats include measured utilization. If
        tracking is already running, the arguments are ignored.

        Args:
            node_id: The ID to register. Defaults to the hostname.
            attributes: Node attributes that extend or override the discovered ones (`hostname`,
                `os`, `arch` and `kernel`).

        Returns:
            The node ID.

        Raises:
            Rejected: The cluster rejected the registration.
        """
        if self._agent is None:
            agent = NodeAgent(
                self.client,
                node_id=node_id,
                attributes=attributes,
                sample_utilization=UtilizationMeter().sample,
            )
            await agent.start()
            self._agent = agent
        return self._agent.node_id

    async def stop_resource_tracking(self) -> None:
        """Stop sending heartbeats. The node is marked lost after the heartbeat timeout."""
        agent, self._agent = self._agent, None
        if agent is not None:
            await agent.stop()

    async def allocate_resources(self, request: ResourceRequest) -> Allocation:
        """Allocate resources, waiting in the queue for up to `request.wait`.

        The allocation's lease is renewed in the background until release. Cancelling the call while
        it waits withdraws the request and releases any grant that raced with the cancellation.

        Args:
            request: The resources to allocate, with their scheduling and placement options.

        Returns:
            The allocation. A rejection does not raise: `success` is False, and `reason` and
            `refusal` give the cause.

        Raises:
            OutcomeUnknown: The request may have been granted. Retry it with the same
                `idempotency_key`.
        """
        message = request.to_message()
        client, keep_alive, acquirer = self._components()
        decision = await acquirer.acquire(message)
        allocation = Allocation(
            client,
            keep_alive,
            self._limiters,
            decision.allocations,
            refusal=decision.refusal,
            waited=decision.waited,
        )
        allocation.keep()
        return allocation

    async def allocate_many(self, requests: Sequence[ResourceRequest]) -> list[Allocation]:
        """Run `allocate_resources` for several requests concurrently, batching their RPCs.

        Each request is granted, queued or rejected independently. If one raises, the others are
        withdrawn or released before the exception propagates.

        Args:
            requests: The requests to submit.

        Returns:
            One allocation per request, in the same order. Check `success` on each.
        """
        for request in requests:
            request.to_message()  # Validate every request before sending any.
        tasks = [asyncio.ensure_future(self.allocate_resources(request)) for request in requests]
        try:
            return await asyncio.gather(*tasks)
        except BaseException:
            for task in tasks:
                task.cancel()  # Withdraws the request if it is still pending.
            results = await asyncio.gather(*tasks, return_exceptions=True)
            granted = [
                result for result in results if isinstance(result, Allocation) and result.success
            ]
            await asyncio.gather(*(result.release() for result in granted), return_exceptions=True)
            raise

    async def allocations_of(self, agent_id: str, *, keep_alive: bool = True) -> list[Allocation]:
        """List an agent's live allocations, for example to resume them after a restart.

        Args:
            agent_id: The agent that holds the allocations.
            keep_alive: Whether to start renewing their leases. Pass False to inspect them only.

        Returns:
            The allocations, ordered by ID.
        """
        client, renewer, _ = self._components()
        request = allocator_pb2.ListRequest(
            agent_id=check_name(agent_id, field="agent_id"), state=types_pb2.Allocation.STATE_LIVE
        )
        allocations = [
            Allocation(client, renewer, self._limiters, [message])
            async for message in client.allocator.list_all(request)
        ]
        if keep_alive:
            for allocation in allocations:
                allocation.keep()
        return allocations

    async def set_queue(self, /, **settings: Any) -> QueueSettings:
        """Update the cluster-wide queue settings. Omitted settings are unchanged.

        Args:
            **settings: The settings below. See docs/concepts/scheduling.md for the policies.

        Keyword Args:
            order: "fifo", "priority", "fair_share", "priority_with_fairshare", "fair_tree" or
                "priority_with_fair_tree".
            ageing: Duration a request waits per promotion by one priority class; 0 disables it.
            backfill: "greedy", "easy" or "conservative".
            backfill_depth: Number of queue buckets that conservative backfill protects, 1 to 256.
            preemption: "none" or "lower_priority".
            reclaim: Policy for reclaiming borrowed quota: "none", "own" or "fair".
            grace: Duration a victim has to release its allocation after being notified.
            min_run: Minimum duration an allocation runs before it can be preempted.
            preemptions_per_hour: Maximum victims per agent type per hour; 0 means unlimited.
            half_life: Duration over which historical usage decays by half; 0 disables decay.
            reset: Period for clearing historical usage, as an alternative to decay: "none",
                "daily", "weekly" or "monthly".
            past_weight: Weight of historical usage relative to current usage, such as 0.5.
            cpu_threshold: Measured CPU use, in percent, above which a node accepts only critical
                work; 0 turns it off. See docs/concepts/placement.md.
            memory_threshold: The same for memory.

        Returns:
            All settings after the update, with durations in seconds.
        """
        request = build_set_queue_request(**settings)
        return QueueSettings.of((await self.client.queue.set_queue(request)).settings)

    async def get_queue(self) -> QueueSettings:
        """Return the cluster-wide queue settings, with durations in seconds."""
        return QueueSettings.of((await self.client.queue.get_queue()).settings)

    async def reserve_resources(
        self,
        workflow_id: str,
        start_time: Timestamp,
        duration: Duration,
        resources: Mapping[str, Amount],
        priority: Priority = Priority.MEDIUM,
        *,
        agent_id: str = "",
        agent_type: str = "",
        gpu_models: Sequence[str] = (),
        constraints: Sequence[Constraint] = (),
    ) -> Reservation:
        """Reserve capacity for a future time window.

        To use the capacity during the window, set `ResourceRequest.reservation_id`.

        Args:
            workflow_id: The workflow that the reservation is for.
            start_time: Timestamp at which the window opens.
            duration: Duration of the window. Must be positive.
            resources: Amounts by resource kind, such as `{"cpu": 4, "memory": 16}`.
            priority: Priority class of the reservation.
            agent_id: The agent making the reservation, if any.
            agent_type: The agent type, which selects the quota.
            gpu_models: Acceptable GPU models. Empty accepts any model.
            constraints: Conditions that the node's attributes must satisfy.

        Returns:
            The reservation. A rejection does not raise: `success` is False, and `reason` and
            `refusal` give the cause.
        """
        message = build_reserve_request(
            workflow_id=workflow_id,
            start_time=start_time,
            duration=duration,
            resources=resources,
            priority=priority,
            agent_id=agent_id,
            agent_type=agent_type,
            gpu_models=gpu_models,
            constraints=constraints,
        )
        try:
            response = await self.client.reservations.reserve(message)
        except Rejected as error:
            return Reservation(self.client, None, Refusal.of_error(error))
        return Reservation(self.client, response.reservation)

    async def get_utilization_metrics(
        self, *, at: int | Timestamp | None = None, stale: bool = False
    ) -> UtilizationMetrics:
        """Get the capacity and usage of the whole fleet.

        Args:
            at: Log index or timestamp to read at. Defaults to the current state.
            stale: Read from any replica, even without a quorum. Recent changes may be missing.

        Returns:
            Metrics by resource kind. `utilization` is a fraction, not a percentage.

        Raises:
            Compacted: `at` is older than the retained history.
        """
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = usage_pb2.UtilizationRequest(at_index=at_index, at_time_ms=at_time_ms)
        return UtilizationMetrics(await self.client.usage.utilization(request, stale=stale))

    async def usage_report(
        self,
        by: str = "team",
        *,
        since: Duration | Timestamp = "24h",
        until: Timestamp | None = None,
        level: int = 1,
        rates: Mapping[str, Amount | Mapping[str, Amount]] | None = None,
        billing: str = "sum",
    ) -> UsageReport:
        """Report resource usage and cost over a time range.

        Args:
            by: Field to group by: "team", "agent_type", "agent", "workflow", "node", "kind" or
                "cause".
            since: Start of the range: a timestamp, or a duration before now.
            until: Timestamp that ends the range. Defaults to now.
            level: Depth in the quota tree that defines a team; 1 means the children of the root.
            rates: Price per unit-hour by resource kind, optionally split by node class with "" as
                the fallback: `{"cpu": "0.04", "gpu": {"": 2, "a100": "3.5"}}`. Without rates, no
                costs are computed.
            billing: "sum" charges for every resource, "max" for an allocation's most expensive node
                resource, and "max_gpu" for GPUs plus the most expensive other node resource.
                Provider resources are always charged.

        Returns:
            A report whose lines add up exactly to capacity multiplied by time.

        Raises:
            Compacted: The range starts before the retained history.
        """
        start: Timestamp | int
        if isinstance(since, datetime) or (isinstance(since, str) and "-" in since):
            start = since
        else:
            start, _ = await self._resolve_range_ms(since)
        request = build_report_request(by, start, until, level=level, rates=rates, billing=billing)
        return UsageReport.of(by, await self.client.usage.report(request))

    async def migrate(
        self, allocation_id: int, *, to: str = "", deadline: Duration = 300
    ) -> allocator_pb2.MigrateResponse:
        """Move a live allocation to another node, granting the replacement first.

        The original ends when its holder releases it or the deadline passes. The holder can find
        the replacement with `allocations_of`.

        Args:
            allocation_id: The allocation to move.
            to: Destination node ID. By default, the placement policy chooses.
            deadline: Duration the holder has to move; 0 means no deadline.

        Returns:
            A protobuf message with the original `allocation` and its `replacement`.

        Raises:
            Rejected: The allocation cannot be moved. It is left unchanged.
        """
        grace_ms = to_duration_ms(deadline, field="deadline")
        request = allocator_pb2.MigrateRequest(
            allocation_id=allocation_id, to_node_id=to, grace_ms=grace_ms
        )
        return await self.client.allocator.migrate(request)

    async def rebalance(self, *, max_moves: int = 10, apply: bool = False) -> Plan:
        """Plan migrations that even out node utilization, and optionally start them.

        Args:
            max_moves: Maximum number of migrations to propose.
            apply: Whether to start the migrations, each with a five-minute deadline. They are
                checked again against the current state, and rejected ones are skipped.

        Returns:
            The proposed `moves` with their gains, and the imbalance `before` and `after` them, in
            millionths. Skipped moves are still listed.
        """
        plan = await rebalance.plan(self.client, max_moves=max_moves)
        if apply:
            await rebalance.apply(self.client, plan.moves)
        return plan

    async def get_allocation_history(
        self,
        time_range: Duration | tuple[Timestamp, Timestamp] = "24h",
        *,
        agent_id: str = "",
        workflow_id: str = "",
        limit: int = HISTORY_MAX,
    ) -> list[HistoryRecord]:
        """Get the allocation history of an agent or a workflow.

        Args:
            time_range: A duration before now, or a `(start, end)` tuple of timestamps.
            agent_id: The agent to look up.
            workflow_id: The workflow to look up.
            limit: Maximum number of records. Must be positive.

        Returns:
            The records, newest first.

        Raises:
            InvalidRequest: Neither `agent_id` nor `workflow_id` is set.
        """
        if not (agent_id or workflow_id):
            raise InvalidRequest("agent_id", "is missing", "pass agent_id or workflow_id")
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise InvalidRequest("limit", "must be a positive integer", f"e.g. {HISTORY_MAX}")
        from_ms, to_ms = await self._resolve_range_ms(time_range)
        request = events_pb2.HistoryRequest(
            agent_id=check_name(agent_id, field="agent_id", optional=True),
            workflow_id=check_name(workflow_id, field="workflow_id", optional=True),
            from_ms=from_ms,
            to_ms=to_ms,
            page_size=min(limit, HISTORY_MAX),
        )
        records: list[HistoryRecord] = []
        async for row in self.client.events.history_all(request):
            if len(records) >= limit:
                break
            records.append(HistoryRecord.of(row))
        return records

    async def register_node(
        self,
        node_id: str,
        resources: Mapping[str, Amount],
        *,
        provider: bool = False,
        devices: Sequence[str] = (),
        attributes: Mapping[str, str] | None = None,
        static: bool = True,
    ) -> None:
        """Register a node or a cluster-wide provider, or update an existing one.

        Args:
            node_id: ID of the node or provider.
            resources: Capacity by resource kind, such as `{"cpu": 16, "memory": 64}`.
            provider: Whether this is a provider of `api_quota`, `db_connections` or
                `query_capacity` rather than a node.
            devices: The model name of each GPU.
            attributes: Node attributes for placement constraints to match.
            static: Whether the node stays ready without heartbeats.

        Raises:
            Rejected: `WRONG_SCOPE` if a node lists a provider resource, or the reverse.
        """
        request = fleet_pb2.RegisterNodeRequest(
            node_id=check_name(node_id, field="node_id"),
            provider=provider,
            capacity=parse_limits(resources),
            devices=check_names(devices, "devices"),
            attributes=dict(attributes or {}),
            static=static,
        )
        await self.client.fleet.register_node(request)

    async def raise_rules(self) -> int:
        """Switch the cluster to the newest rules version. This cannot be undone.

        Data written by an earlier release keeps its rules until then. See docs/guides/upgrade.md.

        Returns:
            The rules version now in use.

        Raises:
            Rejected: Not every replica supports the version yet.
        """
        status = await self.client.admin.status()
        request = admin_pb2.RaiseRulesRequest(version=status.rules_supported)
        return (await self.client.admin.raise_rules(request)).rules_version

    async def __aenter__(self) -> Self:
        await self.initialize()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def _connect(self) -> Client:
        """Create the client, opening an embedded replica if no cluster is configured."""
        if self._config_path is not None:
            config = load_config(self._config_path)
            tls = self._tls or config.tls_files("client")
            return Client(config.endpoints(), tls=tls, timeout=self._timeout)
        if self._endpoints is not None:
            tls = self._tls or find_client_tls(self._endpoints)
            return Client(self._endpoints, tls=tls, timeout=self._timeout)
        # Import lazily, so that remote clients do not load Raft and RocksDB.
        from raftalloc.server.embedded import default_data_directory, open_embedded

        self._replica = await open_embedded(
            default_data_directory() if self._data_dir is None else self._data_dir
        )
        return Client(transport=self._replica.transport, timeout=self._timeout)

    async def _disconnect(self, client: Client) -> None:
        """Close the client, then the embedded replica."""
        replica, self._replica = self._replica, None
        try:
            await client.close()
        finally:
            if replica is not None:
                await replica.close()

    def _components(self) -> tuple[Client, KeepAlive, Acquirer]:
        """Return the objects created by `initialize`, or raise `InvalidRequest`."""
        client = self.client
        assert self._keep_alive is not None
        assert self._acquirer is not None
        return client, self._keep_alive, self._acquirer

    async def _resolve_range_ms(
        self, time_range: Duration | tuple[Timestamp, Timestamp]
    ) -> tuple[int, int]:
        """Resolve a time range to (start, end) on the cluster clock. An end of 0 means now."""
        if isinstance(time_range, tuple):
            if len(time_range) != 2:
                raise InvalidRequest(
                    "time_range",
                    "must have exactly two elements",
                    'pass (start, end), or a duration such as "24h"',
                )
            return (
                to_epoch_ms(time_range[0], field="time_range[0]"),
                to_epoch_ms(time_range[1], field="time_range[1]"),
            )
        window_ms = to_duration_ms(time_range, field="time_range")
        now_ms = (await self.client.usage.utilization(usage_pb2.UtilizationRequest())).at_ms
        return max(0, now_ms - window_ms), 0
