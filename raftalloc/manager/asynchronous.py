"""ResourceManager: one object for all that an agent, or its operator, asks of the service.

    async with ResourceManager() as manager:                   # embedded, durable in ./raftalloc-data/local
        await manager.start_resource_tracking()                # this machine becomes a node
        async with await manager.allocate_resources(ResourceRequest(
            agent_id="policy_analyzer_01", resources={"cpu": 1, "memory": 2})) as allocation:
            ...

A "no" is an answer (`success` False, `reason` with numbers); a malformed request raises InvalidRequest, a fault raises
Unavailable or OutcomeUnknown. What has no method here is reached by `manager.client`, under the names of gRPC.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from raftalloc.agent.node import NodeAgent
from raftalloc.agent.use import Meter
from raftalloc.api.v1 import (
    allocator_pb2,
    events_pb2,
    fleet_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.client.client import TIMEOUT_S, Client
from raftalloc.client.handles import rebalance
from raftalloc.client.handles.acquire import Asking
from raftalloc.client.handles.allocation import Allocation
from raftalloc.client.handles.keepalive import KeepAlive
from raftalloc.client.handles.reservation import Reservation
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quantities import Amount, limits_of
from raftalloc.client.model.queue import QueueSettings, queue_message
from raftalloc.client.model.requests import (
    Constraint,
    Priority,
    ResourceRequest,
    names_of,
    reserve_message,
)
from raftalloc.client.model.results import HistoryRecord, Refusal, UtilizationMetrics
from raftalloc.client.model.times import Length, Moment, index_or_ms, length_ms, moment_ms
from raftalloc.client.model.usage import UsageReport, report_message
from raftalloc.config import load_config, tls_of_client
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.manager.questions import Questions
from raftalloc.manager.quotas import QuotaCalls

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from types import TracebackType
    from typing import Self

    from raftalloc.client.handles.rebalance import Plan
    from raftalloc.manager.synchronous import SyncResourceManager
    from raftalloc.security.files import TlsFiles
    from raftalloc.server.embedded import EmbeddedReplica

HISTORY_MAX: Final = 1000


class ResourceManager(QuotaCalls, Questions):
    """Belongs to the event loop that initialized it; any number of tasks may share it."""

    def __init__(
        self,
        config_path: str | None = None,
        *,
        endpoints: Sequence[str] | None = None,
        data_dir: str | None = None,
        tls: TlsFiles | str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Nothing is opened before `initialize`.

        config_path: a cluster.toml, whose replicas are asked. endpoints: their addresses, host:port. Neither: one
        replica in this process, durable in `data_dir` (default ./raftalloc-data/local). tls: the certificates to show
        to a group, or the directory that has them; else those of the configuration, of RAFTALLOC_TLS_*, or of the group
        that runs in ./local. timeout: seconds for one call, retries and all.
        """
        if sum(each is not None for each in (config_path, endpoints, data_dir)) > 1:
            raise InvalidRequest(
                "ResourceManager", "has two places to go", "give config_path, endpoints or data_dir"
            )
        self._config_path = config_path
        self._endpoints = endpoints
        self._data_dir = data_dir
        self._tls = tls
        self._timeout = timeout
        self._replica: EmbeddedReplica | None = None
        self._client: Client | None = None
        self._asking: Asking | None = None
        self._keep_alive: KeepAlive | None = None
        self._agent: NodeAgent | None = None
        self._sync: SyncResourceManager | None = None
        self._starting = asyncio.Lock()

    async def initialize(self) -> None:
        """Open the replica of this process, or reach the group. Once; again does nothing.

        Raises ConfigError, DataDirectoryError ("in use by pid N"), or Unavailable where nobody answers.
        """
        async with self._starting:
            if self._client is not None:
                return
            client = await self._connect()
            try:
                await client.usage.utilization()
            except BaseException:
                await self._disconnect(client)
                raise
            self._asking = Asking(client)
            self._keep_alive = KeepAlive(
                lambda request, timeout: client.allocator.renew(request, timeout=timeout)
            )
            self._client = client

    async def close(self) -> None:
        """Stop what runs in the background. What was granted stays granted until released, or its time is over."""
        agent, self._agent = self._agent, None
        if agent is not None:
            await agent.stop()
        keep_alive, self._keep_alive = self._keep_alive, None
        if keep_alive is not None:
            await keep_alive.close()
        client, self._client = self._client, None
        if client is not None:
            await self._disconnect(client)

    @property
    def client(self) -> Client:
        """The API itself: `manager.client.fleet.drain(...)`."""
        if self._client is None:
            raise InvalidRequest(
                "manager", "is not initialized", "await manager.initialize(), or `async with`"
            )
        return self._client

    @property
    def sync(self) -> SyncResourceManager:
        """The same for code without an event loop, on a loop of its own; where no other loop initialized it."""
        from raftalloc.manager.synchronous import SyncResourceManager  # it is made of this class

        if self._sync is None:
            if self._client is not None:
                raise InvalidRequest(
                    "sync", "the manager is in use by an event loop", "make a SyncResourceManager"
                )
            self._sync = SyncResourceManager(self)
        return self._sync

    async def start_resource_tracking(
        self, *, node_id: str = "", attributes: Mapping[str, str] | None = None
    ) -> str:
        """Make this machine a node with the resources it really has, and send heartbeats; answers the node's id.

        node_id: default the host's name. Again does nothing.
        """
        if self._agent is None:
            agent = NodeAgent(
                self.client, node_id=node_id, attributes=attributes, look=Meter().look
            )
            await agent.start()
            self._agent = agent
        return self._agent.node_id

    async def stop_resource_tracking(self) -> None:
        """Send no more heartbeats; the node will be lost after its timeout."""
        agent, self._agent = self._agent, None
        if agent is not None:
            await agent.stop()

    async def allocate_resources(self, request: ResourceRequest) -> Allocation:
        """Ask, and wait in the queue for up to `request.wait`. A lease is kept alive until release.

        Cancelled while it waits, the request is withdrawn, and what was granted meanwhile given back. Raises
        InvalidRequest, Unavailable (not done), OutcomeUnknown (perhaps: ask again under the same idempotency_key).
        """
        message = request.to_message()
        client, keep_alive, asking = self._parts()
        decision = await asking.decide(message)
        allocation = Allocation(
            client,
            keep_alive,
            decision.allocations,
            refusal=decision.refusal,
            waited=decision.waited,
        )
        allocation.keep()
        return allocation

    async def allocate_many(self, requests: Sequence[ResourceRequest]) -> list[Allocation]:
        """`allocate_resources` for each, at the same time: they go to the group as one message, and wait side by side.

        Where one raises, what the others were granted is given back, and it is raised.
        """
        for each in requests:
            each.to_message()  # what is malformed is told before anything is asked
        asked = [asyncio.ensure_future(self.allocate_resources(each)) for each in requests]
        try:
            return await asyncio.gather(*asked)
        except BaseException:
            for task in asked:
                task.cancel()  # what still waits is withdrawn
            ended = await asyncio.gather(*asked, return_exceptions=True)
            held = [found for found in ended if isinstance(found, Allocation) and found.success]
            await asyncio.gather(*(found.release() for found in held), return_exceptions=True)
            raise

    async def allocations_of(self, agent_id: str, *, keep_alive: bool = True) -> list[Allocation]:
        """What an agent holds, in order of id: a restarted agent takes its grants up again.

        keep_alive: renew their leases from now on; False only looks.
        """
        client, keeper, _ = self._parts()
        request = allocator_pb2.ListRequest(
            agent_id=check_name(agent_id, field="agent_id"), state=types_pb2.Allocation.STATE_LIVE
        )
        held = [
            Allocation(client, keeper, [each]) async for each in client.allocator.list_all(request)
        ]
        if keep_alive:
            for allocation in held:
                allocation.keep()
        return held

    async def set_queue(self, **settings: Any) -> QueueSettings:
        """Change how the queue is served, for all; what is left out stays (docs/queue.md).

        order: fifo, priority, fair_share, priority_with_fairshare, fair_tree, priority_with_fair_tree. ageing: a length
        of time. backfill: greedy, easy, conservative; backfill_depth. preemption: none, lower_priority. reclaim: none,
        own, fair. grace, min_run: lengths of time; preemptions_per_hour. half_life: a length of time, or reset: none,
        daily, weekly, monthly; past_weight.
        """
        request = queue_message(**settings)
        return QueueSettings.of((await self.client.queue.set_queue(request)).settings)

    async def get_queue(self) -> QueueSettings:
        """How the queue is served."""
        return QueueSettings.of((await self.client.queue.get_queue()).settings)

    async def reserve_resources(
        self,
        workflow_id: str,
        start_time: Moment,
        duration: Length,
        resources: Mapping[str, Amount],
        priority: Priority = Priority.MEDIUM,
        *,
        agent_id: str = "",
        agent_type: str = "",
        gpu_models: Sequence[str] = (),
        constraints: Sequence[Constraint] = (),
    ) -> Reservation:
        """Book capacity for a window in the future; `ResourceRequest.reservation_id` draws from it while it is open."""
        message = reserve_message(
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
            answer = await self.client.reservations.reserve(message)
        except Rejected as error:
            return Reservation(self.client, None, Refusal.of_error(error))
        return Reservation(self.client, answer.reservation)

    async def get_utilization_metrics(
        self, *, at: int | Moment | None = None
    ) -> UtilizationMetrics:
        """The whole fleet, per kind; at: as it was then, an index of the log or a time. Raises Compacted."""
        at_index, at_time_ms = index_or_ms(at, field="at")
        request = usage_pb2.UtilizationRequest(at_index=at_index, at_time_ms=at_time_ms)
        return UtilizationMetrics(await self.client.usage.utilization(request))

    async def usage_report(
        self,
        by: str = "team",
        *,
        since: Length | Moment = "24h",
        until: Moment | None = None,
        level: int = 1,
        rates: Mapping[str, Amount | Mapping[str, Amount]] | None = None,
        billing: str = "sum",
    ) -> UsageReport:
        """Who had which part of the fleet, to the last unit, and what it costs: debits equal capacity x time.

        by: team (the quota at `level` of the tree), agent_type, agent, workflow, node, kind, cause. since: a length of
        time until now, or a moment. rates: what a whole unit costs in an hour, by kind, or by kind and class of node:
        {"cpu": "0.04", "gpu": {"": 2, "a100": "3.5"}}. billing: sum, max, max_gpu. Raises Compacted.
        """
        begin: Moment | int
        if isinstance(since, datetime) or (isinstance(since, str) and "-" in since):
            begin = since
        else:
            begin, _ = await self._range_ms(since)
        request = report_message(by, begin, until, level=level, rates=rates, billing=billing)
        return UsageReport.of(by, await self.client.usage.report(request))

    async def migrate(
        self, allocation_id: int, *, to: str = "", deadline: Length = 300
    ) -> allocator_pb2.MigrateResponse:
        """Another place for a live allocation: the replacement is there first, then the old one ends.

        It ends when its holder releases it, or after `deadline` (0: when it is given back). to: the node to go to. The
        holder takes the replacement up by `allocations_of`. Raises Rejected: why not, and nothing has changed.
        """
        grace_ms = length_ms(deadline, field="deadline")
        request = allocator_pb2.MigrateRequest(
            allocation_id=allocation_id, to_node_id=to, grace_ms=grace_ms
        )
        return await self.client.allocator.migrate(request)

    async def rebalance(self, *, max_moves: int = 10, apply: bool = False) -> Plan:
        """Moves that would even out how full the nodes are, each with its gain (`raftalloc.client.handles.rebalance`).

        apply: they are asked for, too, each checked anew; what is refused by then stays. Else nothing changes.
        """
        proposed = await rebalance.plan(self.client, max_moves=max_moves)
        if apply:
            await rebalance.apply(self.client, proposed.moves)
        return proposed

    async def get_allocation_history(
        self,
        time_range: Length | tuple[Moment, Moment] = "24h",
        *,
        agent_id: str = "",
        workflow_id: str = "",
        limit: int = HISTORY_MAX,
    ) -> list[HistoryRecord]:
        """Allocations of an agent or workflow, newest first, at most `limit`.

        time_range: a length of time until now ("24h", 3600, a timedelta), or (from, to).
        """
        if not (agent_id or workflow_id):
            raise InvalidRequest("agent_id", "is missing", "name an agent_id or a workflow_id")
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise InvalidRequest("limit", "is no whole number above 0", f"e.g. {HISTORY_MAX}")
        from_ms, to_ms = await self._range_ms(time_range)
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
        """Add a node, or a cluster-wide provider of api_quota, db_connections or query_capacity, or change what it has.

        devices: a model name per GPU. static: it never sends heartbeats. Raises Rejected (WRONG_SCOPE).
        """
        request = fleet_pb2.RegisterNodeRequest(
            node_id=check_name(node_id, field="node_id"),
            provider=provider,
            capacity=limits_of(resources),
            devices=names_of(devices, "devices"),
            attributes=dict(attributes or {}),
            static=static,
        )
        await self.client.fleet.register_node(request)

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
        """A client of the group, or of the replica that is opened here."""
        if self._config_path is not None:
            config = load_config(self._config_path)
            tls = self._tls or config.tls_files("client")
            return Client(config.endpoints(), tls=tls, timeout=self._timeout)
        if self._endpoints is not None:
            tls = self._tls or tls_of_client(self._endpoints)
            return Client(self._endpoints, tls=tls, timeout=self._timeout)
        # Only now: who asks a group needs neither the store nor Raft in this process.
        from raftalloc.server.embedded import open_embedded, usual_directory

        self._replica = await open_embedded(
            usual_directory() if self._data_dir is None else self._data_dir
        )
        return Client(transport=self._replica.transport, timeout=self._timeout)

    async def _disconnect(self, client: Client) -> None:
        """Close the client, then the replica."""
        replica, self._replica = self._replica, None
        try:
            await client.close()
        finally:
            if replica is not None:
                await replica.close()

    def _parts(self) -> tuple[Client, KeepAlive, Asking]:
        """What `initialize` made."""
        client = self.client
        assert self._keep_alive is not None
        assert self._asking is not None
        return client, self._keep_alive, self._asking

    async def _range_ms(self, time_range: Length | tuple[Moment, Moment]) -> tuple[int, int]:
        """From and to, in the group's clock; a `to` of 0 is now."""
        if isinstance(time_range, tuple):
            if len(time_range) != 2:
                raise InvalidRequest("time_range", "is no pair", 'write "24h" or (from, to)')
            return (
                moment_ms(time_range[0], field="time_range[0]"),
                moment_ms(time_range[1], field="time_range[1]"),
            )
        length = length_ms(time_range, field="time_range")
        now_ms = (await self.client.usage.utilization(usage_pb2.UtilizationRequest())).at_ms
        return max(0, now_ms - length), 0
