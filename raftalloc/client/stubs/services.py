"""Hand-written additions to the generated stubs: paging, watches and calls to one replica."""

from collections.abc import AsyncGenerator

from raftalloc.api.v1 import (
    admin_pb2,
    events_pb2,
    fleet_pb2,
    reservations_pb2,
    rollups_pb2,
    simulation_pb2,
)
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.client.rpc.streams import watch
from raftalloc.client.stubs import generated
from raftalloc.client.stubs.base import HISTORICAL_TIMEOUT_S, PAGE_SIZE, background_delay


class UsageService(generated.UsageService):
    """Utilization and cost reporting. See `Client` for common arguments and errors."""

    async def export_rollups(
        self,
        request: rollups_pb2.ExportRollupsRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> rollups_pb2.ExportRollupsResponse:
        """Return a part of one replica's rollups. Pass the same `endpoint` for every part."""
        return await self._read_long(
            "ExportRollups",
            request,
            rollups_pb2.ExportRollupsResponse,
            timeout=timeout,
            endpoint=endpoint,
        )


class FleetService(generated.FleetService):
    """Node and provider management. See `Client` for common arguments and errors."""

    async def heartbeat_in_background(
        self, request: fleet_pb2.HeartbeatRequest, *, ttl: float, timeout: float | None = None
    ) -> fleet_pb2.HeartbeatResponse:
        """Send a heartbeat that a follower may batch. `ttl` is the heartbeat timeout, in seconds."""
        with self._caller.router.renewing(ttl):
            return await self._caller.read(
                self._method("Heartbeat"),
                request,
                fleet_pb2.HeartbeatResponse,
                timeout=timeout,
                delay=background_delay(ttl),
            )

    async def list_all_nodes(
        self, request: fleet_pb2.ListNodesRequest | None = None, *, stale: bool = False
    ) -> AsyncGenerator[fleet_pb2.Node]:
        """Yield the nodes of every `list_nodes` page, starting after `request.page_after`."""
        page = fleet_pb2.ListNodesRequest()
        if request is not None:
            page.CopyFrom(request)
        page.page_size = page.page_size or PAGE_SIZE
        while True:
            response = await self.list_nodes(page, stale=stale)
            for node in response.nodes:
                yield node
            if not response.next_page_after:
                return
            page.page_after = response.next_page_after
            if page.at_time_ms:  # Pin later pages to the same log index.
                page.at_index = response.index
                page.ClearField("at_time_ms")


class AdminService(generated.AdminService):
    """Cluster administration. See `Client` for common arguments and errors.

    The `endpoint` argument (host:port) selects the replica to call. It defaults to the leader if
    known, otherwise any reachable replica.
    """

    async def status(
        self,
        request: admin_pb2.StatusRequest | None = None,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.StatusResponse:
        """Return one replica's own status, whether or not it is the leader."""
        return await self._caller.call_replica(
            endpoint,
            self._method("Status"),
            request or admin_pb2.StatusRequest(),
            admin_pb2.StatusResponse,
            timeout=timeout,
            is_write=False,
        )

    async def transfer_leadership(
        self,
        request: admin_pb2.TransferLeadershipRequest | None = None,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.TransferLeadershipResponse:
        """Transfer leadership to another replica."""
        return await self._caller.call_replica(
            endpoint,
            self._method("TransferLeadership"),
            request or admin_pb2.TransferLeadershipRequest(),
            admin_pb2.TransferLeadershipResponse,
            timeout=timeout,
        )

    async def read_state(
        self,
        request: admin_pb2.ReadStateRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.ReadStateResponse:
        """Read one chunk of the serialized state at a point in the log, from `endpoint` if given.

        Raises:
            Compacted: That state is no longer retained.
        """
        return await self._read(
            "ReadState", request, admin_pb2.ReadStateResponse, timeout=timeout, endpoint=endpoint
        )

    async def snapshot(
        self,
        request: admin_pb2.SnapshotRequest | None = None,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.SnapshotResponse:
        """Write a state snapshot on one replica now."""
        return await self._caller.call_replica(
            endpoint,
            self._method("Snapshot"),
            request or admin_pb2.SnapshotRequest(),
            admin_pb2.SnapshotResponse,
            timeout=timeout,
        )

    async def add_replica(
        self,
        request: admin_pb2.AddReplicaRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> admin_pb2.AddReplicaResponse:
        """Add a replica to the cluster, initially as a learner.

        Raises:
            OutcomeUnknown: The change may have been applied. It is not retried automatically; check
                `list_replicas`.
        """
        return await self._caller.call_replica(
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
        """Remove a replica from the cluster. Not retried; see `add_replica`."""
        return await self._caller.call_replica(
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
        """Let a replica rejoin with an empty data directory. Not retried; see `add_replica`."""
        return await self._caller.call_replica(
            endpoint,
            self._method("ReplaceReplica"),
            request,
            admin_pb2.ReplaceReplicaResponse,
            timeout=timeout,
        )


class ReservationsService(generated.ReservationsService):
    """Reservations. See `Client` for common arguments and errors."""

    async def reserve(
        self,
        request: reservations_pb2.ReserveRequest,
        *,
        timeout: float | None = None,
        _receipt: Receipt | None = None,
    ) -> reservations_pb2.ReserveResponse:
        """Reserve capacity for a time window."""
        if _receipt is not None:
            _receipt.request = request
        return await self._caller.write(
            self._method("Reserve"),
            request,
            reservations_pb2.ReserveResponse,
            timeout=timeout,
            receipts=[_receipt],
        )


class SimulationService(generated.SimulationService):
    """What-if evaluation. See `Client` for common arguments and errors."""

    async def what_if(
        self, request: simulation_pb2.WhatIfRequest, *, timeout: float | None = None
    ) -> simulation_pb2.WhatIfResponse:
        """Run steps on a copy of the state and return their outcomes.

        Raises:
            InvalidRequest: A step is invalid; the error identifies it.
            Compacted: The starting state is no longer retained.
        """
        seconds = HISTORICAL_TIMEOUT_S if timeout is None else timeout
        return await self._caller.call_replica(
            "",
            self._method("WhatIf"),
            request,
            simulation_pb2.WhatIfResponse,
            timeout=seconds,
            is_write=False,
        )


class EventsService(generated.EventsService):
    """The append-only event log. See `Client` for common arguments and errors."""

    async def read(
        self,
        request: events_pb2.ReadRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
        stale: bool = False,
    ) -> events_pb2.ReadResponse:
        """Return one page of events, in log order. `endpoint` selects the replica to read from.

        Raises:
            Compacted: The requested index is no longer retained.
        """
        if endpoint:
            return await self._caller.call_replica(
                endpoint,
                self._method("Read"),
                request,
                events_pb2.ReadResponse,
                timeout=timeout,
                is_write=False,
            )
        return await self._caller.read(
            self._method("Read"), request, events_pb2.ReadResponse, timeout=timeout, stale=stale
        )

    async def read_blocks(
        self,
        request: events_pb2.ReadBlocksRequest,
        *,
        endpoint: str = "",
        timeout: float | None = None,
    ) -> events_pb2.ReadBlocksResponse:
        """Return one page of event blocks in their storage encoding, from `endpoint` if given.

        Raises:
            Compacted: The requested index is no longer retained.
        """
        return await self._caller.read(
            self._method("ReadBlocks"),
            request,
            events_pb2.ReadBlocksResponse,
            timeout=timeout,
            address=endpoint,
        )

    def watch(
        self, request: events_pb2.WatchRequest | None = None, *, timeout: float | None = None
    ) -> AsyncGenerator[events_pb2.WatchResponse]:
        """Stream events in order and exactly once, resuming after failover.

        Each watch has a stream of its own, which counts against the replica's `limits.watchers`.

        Args:
            request: Start index and filter. Defaults to all new events.
            timeout: Seconds to keep reconnecting without a response.

        Yields:
            Batches of events. An empty batch reports progress through its `index`.

        Raises:
            Compacted: The start index is no longer retained.
        """
        return watch(
            self._caller,
            self._method("Watch"),
            request or events_pb2.WatchRequest(),
            timeout=timeout,
            _anchor=self._anchor,
        )

    async def timeline_latest(
        self, request: events_pb2.TimelineRequest, limit: int
    ) -> tuple[events_pb2.TimelineResponse, bool]:
        """Join `timeline` pages up to `limit` events, or all if 0. Also return whether any were cut."""
        joined = events_pb2.TimelineResponse()
        page = events_pb2.TimelineRequest()
        page.CopyFrom(request)
        page.page_size = min(limit + 1, PAGE_SIZE) if limit else PAGE_SIZE
        while True:
            response = await self.timeline(page)
            joined.events.extend(response.events)
            if 0 < limit < len(joined.events):
                joined.complete_from_ms = joined.events[limit].at_ms
                del joined.events[limit:]
                return joined, True
            if not response.next_page_before:
                joined.complete_from_ms = response.complete_from_ms
                return joined, False
            page.page_before = response.next_page_before

    async def history_all(
        self, request: events_pb2.HistoryRequest, *, stale: bool = False
    ) -> AsyncGenerator[events_pb2.HistoryResponse.Row]:
        """Yield the rows of every `history` page, newest first.

        Rows older than the retained events are missing. `history_pages` reports that boundary.
        """
        async for page in self.history_pages(request, stale=stale):
            for row in page.rows:
                yield row

    async def history_pages(
        self,
        request: events_pb2.HistoryRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> AsyncGenerator[events_pb2.HistoryResponse]:
        """Yield every `history` page. Each also says from when the history is complete."""
        page = events_pb2.HistoryRequest()
        page.CopyFrom(request)
        page.page_size = request.page_size or PAGE_SIZE
        while True:
            response = await self.history(page, timeout=timeout, stale=stale)
            yield response
            if not response.next_page_before:
                return
            page.to_ms = page.to_ms or response.to_ms  # All pages must cover the same period.
            page.page_before = response.next_page_before
