"""The stub of the Pools service."""

from __future__ import annotations

from raftalloc.api.v1 import pools_pb2
from raftalloc.client.stubs.base import Service


class PoolsService(Service):
    """Resource pools. See `Client` for common arguments and errors."""

    path = "Pools"

    async def set_pool(
        self, request: pools_pb2.SetPoolRequest, *, timeout: float | None = None
    ) -> pools_pb2.SetPoolResponse:
        """Create or replace a pool's definition."""
        return await self._caller.write(
            self._method("SetPool"), request, pools_pb2.SetPoolResponse, timeout=timeout
        )

    async def get_pool(
        self,
        request: pools_pb2.GetPoolRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> pools_pb2.GetPoolResponse:
        """Return a pool with its members."""
        return await self._read(
            "GetPool", request, pools_pb2.GetPoolResponse, timeout=timeout, stale=stale
        )

    async def list_pools(
        self,
        request: pools_pb2.ListPoolsRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> pools_pb2.ListPoolsResponse:
        """List pools by name."""
        return await self._read(
            "ListPools",
            request or pools_pb2.ListPoolsRequest(),
            pools_pb2.ListPoolsResponse,
            timeout=timeout,
            stale=stale,
        )

    async def delete_pool(
        self, request: pools_pb2.DeletePoolRequest, *, timeout: float | None = None
    ) -> pools_pb2.DeletePoolResponse:
        """Delete an unused pool."""
        return await self._caller.write(
            self._method("DeletePool"), request, pools_pb2.DeletePoolResponse, timeout=timeout
        )

    async def move_nodes(
        self, request: pools_pb2.MoveNodesRequest, *, timeout: float | None = None
    ) -> pools_pb2.MoveNodesResponse:
        """Move nodes and providers to a pool."""
        return await self._caller.write(
            self._method("MoveNodes"), request, pools_pb2.MoveNodesResponse, timeout=timeout
        )

    async def scale_pool(
        self, request: pools_pb2.ScalePoolRequest, *, timeout: float | None = None
    ) -> pools_pb2.ScalePoolResponse:
        """Order and retire nodes of an elastic pool. The caller must create the new ones."""
        return await self._caller.write(
            self._method("ScalePool"), request, pools_pb2.ScalePoolResponse, timeout=timeout
        )

    async def abandon_order(
        self, request: pools_pb2.AbandonOrderRequest, *, timeout: float | None = None
    ) -> pools_pb2.AbandonOrderResponse:
        """Give up on an ordered node that could not be created."""
        return await self._caller.write(
            self._method("AbandonOrder"), request, pools_pb2.AbandonOrderResponse, timeout=timeout
        )

    async def confirm_removal(
        self, request: pools_pb2.ConfirmRemovalRequest, *, timeout: float | None = None
    ) -> pools_pb2.ConfirmRemovalResponse:
        """Remove a retired node whose machine has been deleted."""
        return await self._caller.write(
            self._method("ConfirmRemoval"),
            request,
            pools_pb2.ConfirmRemovalResponse,
            timeout=timeout,
        )
