"""The API by service: one class per gRPC service, one method per RPC, named as there; messages in, messages out.

Every method takes `timeout` (seconds over all attempts; the client's own where absent) and raises exceptions of
`raftalloc.errors`. Calls that change something are given an idempotency unless the message brings one. `stale=True`
lets any replica answer from what it has applied, which may be a little behind.

The part of the Admin service about members of the group; see services.py.

The client of the Simulation service: what would happen if.

The client of the Events service: the append-only allocation event log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import (
    admin_pb2,
    events_pb2,
    fleet_pb2,
    ledger_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    simulation_pb2,
    usage_pb2,
)
from raftalloc.client.batching.watch_mux import Sharing
from raftalloc.client.rpc.streams import watch
from raftalloc.client.stubs.base import PAGE_SIZE, PAST_TIMEOUT_S, Service

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from raftalloc.client.rpc.retry import Caller


class ReplicasCalls(Service):
    """Who is in the group, and changing it."""

    async def list_replicas(
        self,
        request: admin_pb2.ListReplicasRequest | None = None,
        *,
        timeout: float | None = None,
    ) -> admin_pb2.ListReplicasResponse:
        """The members of the group, and how far each is."""
        return await self._caller.read(
            self._method("ListReplicas"),
            request or admin_pb2.ListReplicasRequest(),
            admin_pb2.ListReplicasResponse,
            timeout=timeout,
        )

    async def add_replica(
        self,
        request: admin_pb2.AddReplicaRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.AddReplicaResponse:
        """Take a replica into the group; it learns first. Never repeated by itself: look at `list_replicas`."""
        return await self._caller.aimed(
            endpoint,
            self._method("AddReplica"),
            request,
            admin_pb2.AddReplicaResponse,
            timeout=timeout,
        )

    async def remove_replica(
        self,
        request: admin_pb2.RemoveReplicaRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.RemoveReplicaResponse:
        """Let a replica go. As `add_replica`."""
        return await self._caller.aimed(
            endpoint,
            self._method("RemoveReplica"),
            request,
            admin_pb2.RemoveReplicaResponse,
            timeout=timeout,
        )

    async def replace_replica(
        self,
        request: admin_pb2.ReplaceReplicaRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.ReplaceReplicaResponse:
        """Give a replica's seat to the empty data directory it comes back with. As `add_replica`."""
        return await self._caller.aimed(
            endpoint,
            self._method("ReplaceReplica"),
            request,
            admin_pb2.ReplaceReplicaResponse,
            timeout=timeout,
        )


class UsageService(Service):
    """What is used, of what, by whom."""

    path = "Usage"

    async def utilization(
        self,
        request: usage_pb2.UtilizationRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> usage_pb2.UtilizationResponse:
        """The whole fleet, per kind."""
        return await self._read(
            "Utilization",
            request or usage_pb2.UtilizationRequest(),
            usage_pb2.UtilizationResponse,
            timeout=timeout,
            stale=stale,
        )

    async def report(
        self,
        request: ledger_pb2.ReportRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> ledger_pb2.ReportResponse:
        """Who had which part of the fleet over a stretch of time, and what it costs. Raises Compacted."""
        return await self._caller.read(
            self._method("Report"),
            request,
            ledger_pb2.ReportResponse,
            timeout=timeout,
            stale=stale,
        )


class ReservationsService(Service):
    """Capacity held for a window in the future."""

    path = "Reservations"

    async def reserve(
        self, request: reservations_pb2.ReserveRequest, *, timeout: float | None = None
    ) -> reservations_pb2.ReserveResponse:
        """Book one window. Raises Rejected with the numbers of the fullest moment."""
        return await self._caller.change(
            self._method("Reserve"), request, reservations_pb2.ReserveResponse, timeout=timeout
        )

    async def get(
        self,
        request: reservations_pb2.GetReservationRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> reservations_pb2.GetReservationResponse:
        """One reservation. Raises Rejected (UNKNOWN_RESERVATION)."""
        return await self._caller.read(
            self._method("Get"),
            request,
            reservations_pb2.GetReservationResponse,
            timeout=timeout,
            stale=stale,
        )

    async def list(
        self,
        request: reservations_pb2.ListReservationsRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> reservations_pb2.ListReservationsResponse:
        """Booked and open reservations, in order of id."""
        return await self._read(
            "List",
            request or reservations_pb2.ListReservationsRequest(),
            reservations_pb2.ListReservationsResponse,
            timeout=timeout,
            stale=stale,
        )

    async def cancel(
        self, request: reservations_pb2.CancelReservationRequest, *, timeout: float | None = None
    ) -> reservations_pb2.CancelReservationResponse:
        """End a reservation, and what was drawn from it."""
        return await self._caller.change(
            self._method("Cancel"),
            request,
            reservations_pb2.CancelReservationResponse,
            timeout=timeout,
        )


class FleetService(Service):
    """The machines and providers that resources come from."""

    path = "Fleet"

    async def register_node(
        self, request: fleet_pb2.RegisterNodeRequest, *, timeout: float | None = None
    ) -> fleet_pb2.RegisterNodeResponse:
        """Add a node or provider, or bring one up to date."""
        return await self._caller.change(
            self._method("RegisterNode"), request, fleet_pb2.RegisterNodeResponse, timeout=timeout
        )

    async def heartbeat(
        self, request: fleet_pb2.HeartbeatRequest, *, timeout: float | None = None
    ) -> fleet_pb2.HeartbeatResponse:
        """Say that nodes live; the answer names those to register again."""
        return await self._caller.read(
            self._method("Heartbeat"), request, fleet_pb2.HeartbeatResponse, timeout=timeout
        )

    async def cordon(
        self, request: fleet_pb2.CordonRequest, *, timeout: float | None = None
    ) -> fleet_pb2.NodeChangeResponse:
        """No new grants on the node."""
        return await self._caller.change(
            self._method("Cordon"), request, fleet_pb2.NodeChangeResponse, timeout=timeout
        )

    async def uncordon(
        self, request: fleet_pb2.UncordonRequest, *, timeout: float | None = None
    ) -> fleet_pb2.NodeChangeResponse:
        """Grants again."""
        return await self._caller.change(
            self._method("Uncordon"), request, fleet_pb2.NodeChangeResponse, timeout=timeout
        )

    async def drain(
        self, request: fleet_pb2.DrainRequest, *, timeout: float | None = None
    ) -> fleet_pb2.NodeChangeResponse:
        """Cordon, and at the deadline end what is left there."""
        return await self._caller.change(
            self._method("Drain"), request, fleet_pb2.NodeChangeResponse, timeout=timeout
        )

    async def remove_node(
        self, request: fleet_pb2.RemoveNodeRequest, *, timeout: float | None = None
    ) -> fleet_pb2.NodeChangeResponse:
        """Forget a node. Raises Rejected (NODE_IN_USE) unless forced."""
        return await self._caller.change(
            self._method("RemoveNode"), request, fleet_pb2.NodeChangeResponse, timeout=timeout
        )

    async def list_nodes(
        self,
        request: fleet_pb2.ListNodesRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> fleet_pb2.ListNodesResponse:
        """A page of nodes and providers, in order of registration."""
        return await self._read(
            "ListNodes",
            request or fleet_pb2.ListNodesRequest(),
            fleet_pb2.ListNodesResponse,
            timeout=timeout,
            stale=stale,
        )

    async def list_all_nodes(
        self, request: fleet_pb2.ListNodesRequest | None = None, *, stale: bool = False
    ) -> AsyncGenerator[fleet_pb2.Node, None]:
        """Every page of `list_nodes`, from `request.page_after` on."""
        page = fleet_pb2.ListNodesRequest()
        if request is not None:
            page.CopyFrom(request)
        page.page_size = page.page_size or PAGE_SIZE
        while True:
            answer = await self.list_nodes(page, stale=stale)
            for node in answer.nodes:
                yield node
            if not answer.next_page_after:
                return
            page.page_after = answer.next_page_after
            if page.at_time_ms:  # the other pages are of the same moment
                page.at_index = answer.index
                page.ClearField("at_time_ms")


class QuotasService(Service):
    """Limits on what an agent type may hold at once."""

    path = "Quotas"

    async def set_quota(
        self, request: quotas_pb2.SetQuotaRequest, *, timeout: float | None = None
    ) -> quotas_pb2.SetQuotaResponse:
        """Replace the limits of one quota node."""
        return await self._caller.change(
            self._method("SetQuota"), request, quotas_pb2.SetQuotaResponse, timeout=timeout
        )

    async def get_quota_usage(
        self,
        request: quotas_pb2.GetQuotaUsageRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> quotas_pb2.GetQuotaUsageResponse:
        """What is used and allowed. Raises Rejected (UNKNOWN_QUOTA)."""
        return await self._read(
            "GetQuotaUsage",
            request,
            quotas_pb2.GetQuotaUsageResponse,
            timeout=timeout,
            stale=stale,
        )

    async def list_quotas(
        self,
        request: quotas_pb2.ListQuotasRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> quotas_pb2.ListQuotasResponse:
        """Every quota node."""
        return await self._read(
            "ListQuotas",
            request or quotas_pb2.ListQuotasRequest(),
            quotas_pb2.ListQuotasResponse,
            timeout=timeout,
            stale=stale,
        )

    async def apply_quotas(
        self, request: quotas_pb2.ApplyQuotasRequest, *, timeout: float | None = None
    ) -> quotas_pb2.ApplyQuotasResponse:
        """Change many quota nodes, all or none. Raises Rejected (QUOTA_CHANGED, QUOTA_CYCLE ...)."""
        return await self._caller.change(
            self._method("ApplyQuotas"), request, quotas_pb2.ApplyQuotasResponse, timeout=timeout
        )

    async def delete_quota(
        self, request: quotas_pb2.DeleteQuotaRequest, *, timeout: float | None = None
    ) -> quotas_pb2.DeleteQuotaResponse:
        """Forget a quota node. Raises Rejected (QUOTA_IN_USE)."""
        return await self._caller.change(
            self._method("DeleteQuota"), request, quotas_pb2.DeleteQuotaResponse, timeout=timeout
        )

    async def delegate_budget(
        self, request: quotas_pb2.DelegateBudgetRequest, *, timeout: float | None = None
    ) -> quotas_pb2.DelegateBudgetResponse:
        """Hand on a part of a budget. Raises Rejected (BUDGET_EXCEEDED, UNKNOWN_DELEGATION)."""
        return await self._caller.change(
            self._method("DelegateBudget"),
            request,
            quotas_pb2.DelegateBudgetResponse,
            timeout=timeout,
        )

    async def return_budget(
        self, request: quotas_pb2.ReturnBudgetRequest, *, timeout: float | None = None
    ) -> quotas_pb2.ReturnBudgetResponse:
        """End a delegation. Raises Rejected (UNKNOWN_DELEGATION, WRONG_OWNER)."""
        return await self._caller.change(
            self._method("ReturnBudget"), request, quotas_pb2.ReturnBudgetResponse, timeout=timeout
        )


class QueueService(Service):
    """How requests that wait are served, and who waits."""

    path = "Queue"

    async def set_queue(
        self, request: queue_pb2.SetQueueRequest, *, timeout: float | None = None
    ) -> queue_pb2.SetQueueResponse:
        """Serve the queue otherwise; absent fields stay as they are."""
        return await self._caller.change(
            self._method("SetQueue"), request, queue_pb2.SetQueueResponse, timeout=timeout
        )

    async def get_queue(
        self,
        request: queue_pb2.GetQueueRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> queue_pb2.GetQueueResponse:
        """The settings, and how many wait."""
        return await self._read(
            "GetQueue",
            request or queue_pb2.GetQueueRequest(),
            queue_pb2.GetQueueResponse,
            timeout=timeout,
            stale=stale,
        )

    async def list_queue(
        self,
        request: queue_pb2.ListQueueRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> queue_pb2.ListQueueResponse:
        """A page of who waits, next first."""
        return await self._read(
            "ListQueue",
            request or queue_pb2.ListQueueRequest(),
            queue_pb2.ListQueueResponse,
            timeout=timeout,
            stale=stale,
        )


class AdminService(ReplicasCalls):
    """The replicas themselves: a call goes to one replica, `endpoint` (empty: the leader if known, else any)."""

    path = "Admin"

    async def status(
        self,
        request: admin_pb2.StatusRequest | None = None,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.StatusResponse:
        """How this replica is, whoever leads."""
        return await self._caller.aimed(
            endpoint,
            self._method("Status"),
            request or admin_pb2.StatusRequest(),
            admin_pb2.StatusResponse,
            timeout=timeout,
            changes=False,
        )

    async def transfer_leadership(
        self,
        request: admin_pb2.TransferLeadershipRequest | None = None,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.TransferLeadershipResponse:
        """Ask the leader to stand back."""
        return await self._caller.aimed(
            endpoint,
            self._method("TransferLeadership"),
            request or admin_pb2.TransferLeadershipRequest(),
            admin_pb2.TransferLeadershipResponse,
            timeout=timeout,
        )

    async def read_state(
        self, request: admin_pb2.ReadStateRequest, *, timeout: float | None = None
    ) -> admin_pb2.ReadStateResponse:
        """A part of the state at a moment, as bytes. Raises Compacted."""
        return await self._read("ReadState", request, admin_pb2.ReadStateResponse, timeout=timeout)

    async def snapshot(
        self,
        request: admin_pb2.SnapshotRequest | None = None,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.SnapshotResponse:
        """Write a state snapshot on this replica now."""
        return await self._caller.aimed(
            endpoint,
            self._method("Snapshot"),
            request or admin_pb2.SnapshotRequest(),
            admin_pb2.SnapshotResponse,
            timeout=timeout,
        )

    async def raise_rules(
        self, request: admin_pb2.RaiseRulesRequest, *, timeout: float | None = None
    ) -> admin_pb2.RaiseRulesResponse:
        """Have the group decide by newer rules; Rejected until every replica knows them. May be repeated."""
        return await self._caller.read(
            self._method("RaiseRules"), request, admin_pb2.RaiseRulesResponse, timeout=timeout
        )


class SimulationService(Service):
    """Commands tried on a copy of the state. Changes nothing."""

    path = "Simulation"

    async def what_if(
        self, request: simulation_pb2.WhatIfRequest, *, timeout: float | None = None
    ) -> simulation_pb2.WhatIfResponse:
        """What would come of these steps. Raises InvalidRequest, which names the step; Compacted."""
        seconds = PAST_TIMEOUT_S if timeout is None else timeout
        return await self._caller.aimed(
            "",
            self._method("WhatIf"),
            request,
            simulation_pb2.WhatIfResponse,
            timeout=seconds,
            changes=False,
        )


class EventsService(Service):
    """The append-only allocation event log."""

    path = "Events"

    def __init__(self, caller: Caller, *, shares: bool = True) -> None:
        """`shares`: whether watchers share a stream; within a process each costs little."""
        super().__init__(caller)
        self._sharing: Sharing | None = None
        if shares:
            self._sharing = Sharing(
                caller, alone=self._method("Watch"), shared=self._method("WatchMany")
            )

    async def close(self) -> None:
        """End what is watched together."""
        if self._sharing is not None:
            await self._sharing.close()

    async def read(
        self, request: events_pb2.ReadRequest, *, timeout: float | None = None, stale: bool = False
    ) -> events_pb2.ReadResponse:
        """A page of events by index. Raises Compacted."""
        return await self._caller.read(
            self._method("Read"), request, events_pb2.ReadResponse, timeout=timeout, stale=stale
        )

    async def read_blocks(
        self, request: events_pb2.ReadBlocksRequest, *, timeout: float | None = None
    ) -> events_pb2.ReadBlocksResponse:
        """A page of blocks, as they are stored. Raises Compacted."""
        return await self._caller.read(
            self._method("ReadBlocks"), request, events_pb2.ReadBlocksResponse, timeout=timeout
        )

    async def history(
        self,
        request: events_pb2.HistoryRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> events_pb2.HistoryResponse:
        """A page of an agent's or workflow's allocations, newest first."""
        return await self._caller.read(
            self._method("History"),
            request,
            events_pb2.HistoryResponse,
            timeout=timeout,
            stale=stale,
        )

    def watch(
        self, request: events_pb2.WatchRequest | None = None, *, timeout: float | None = None
    ) -> AsyncGenerator[events_pb2.WatchResponse, None]:
        """Events from an index on, each once and in order; resumes where a replica is lost. Raises Compacted.

        `timeout`: seconds without any answer after which it gives up and raises. The watchers of a client share a
        stream, whatever their filters are (sharing.py).
        """
        wanted = request or events_pb2.WatchRequest()
        if self._sharing is not None:
            return self._sharing.watch(wanted, timeout=timeout)
        return watch(self._caller, self._method("Watch"), wanted, timeout=timeout)

    async def history_all(
        self, request: events_pb2.HistoryRequest, *, stale: bool = False
    ) -> AsyncGenerator[events_pb2.HistoryResponse.Row, None]:
        """Every page of `history`, newest first."""
        page = events_pb2.HistoryRequest()
        page.CopyFrom(request)
        page.page_size = request.page_size or PAGE_SIZE
        while True:
            answer = await self.history(page, stale=stale)
            for row in answer.rows:
                yield row
            if not answer.next_page_before:
                return
            page.page_before = answer.next_page_before
