"""The node and migration methods of `ResourceManager`."""

import logging
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from raftalloc.api.v1 import (
    allocator_pb2,
    fleet_pb2,
)
from raftalloc.client.model.drains import build_drain_request
from raftalloc.client.model.listings import Node
from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import (
    check_names,
)
from raftalloc.manager.base import ManagerBase
from raftalloc.values.numbers import check_integer
from raftalloc.values.quantities import Amount, parse_limits
from raftalloc.values.times import (
    Duration,
    Timestamp,
    to_duration_ms,
    to_epoch_ms,
)

if TYPE_CHECKING:
    from raftalloc.client.handles.rebalance import Plan

_log = logging.getLogger(__name__)


class FleetMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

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
        """Register a node or a cluster-wide provider, or replace all values of an existing one.

        Args:
            node_id: ID of the node or provider.
            resources: Capacity by resource kind, such as `{"cpu": 16, "memory": 64}`.
            provider: Whether this is a provider of `api_quota`, `db_connections` or
                `query_capacity` rather than a node. Either can offer custom kinds, such as `browser`,
                and subtypes of `cache`.
            devices: The model name of each GPU.
            attributes: Node attributes for placement constraints to match.
            static: Whether the node stays ready without heartbeats.

        Raises:
            ConfigError: The node has GPUs, this manager has an embedded replica without `data_dir`,
                and another of your programs already offers this machine or a GPU.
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
        response = await self._client.fleet.register_node(request)
        for note in (*response.notes, *response.budget_warnings):
            _log.warning("%s", note)

    async def list_nodes(self) -> list[Node]:
        """List the nodes and providers that the caller may see."""
        return [Node.of(node) async for node in self._client.fleet.list_all_nodes()]

    async def cordon(self, node_id: str, *, gpu: int | str | None = None) -> None:
        """Stop placing work on a node or provider, or on one GPU. Its allocations continue.

        Args:
            node_id: The node or provider.
            gpu: The `index` of one of the node's `gpus`. The cordon follows the card's UUID.

        Raises:
            Rejected: `UNKNOWN_NODE`, or `NODE_STATE` for a GPU of a Kubernetes node.
        """
        request = fleet_pb2.CordonRequest(
            node_id=check_name(node_id, field="node_id"), gpu=_card_number(gpu)
        )
        await self._client.fleet.cordon(request)

    async def uncordon(self, node_id: str, *, gpu: int | str | None = None) -> None:
        """Place work on a node or provider again, and cancel its drain.

        Args:
            node_id: The node or provider.
            gpu: Instead, return this cordoned or withheld GPU to service. A warning is logged if it
                is still in use.

        Raises:
            Rejected: `UNKNOWN_NODE`, or `NODE_STATE` for a GPU of a Kubernetes node.
        """
        request = fleet_pb2.UncordonRequest(
            node_id=check_name(node_id, field="node_id"), gpu=_card_number(gpu)
        )
        response = await self._client.fleet.uncordon(request)
        for note in response.notes:
            _log.warning("%s", note)

    async def start_resource_tracking(
        self, *, node_id: str = "", attributes: Mapping[str, str] | None = None
    ) -> str:
        """Register this machine as a node and send heartbeats in the background.

        Capacity is discovered automatically, and heartbeats include measured utilization. If
        tracking is already running, the arguments are ignored. A node that already exists keeps the
        values that an operator, `--register` or `raftalloc agent` gave it, and a static node stays static.

        Args:
            node_id: The ID to register, unless the machine already has a node. Defaults to the hostname.
            attributes: Node attributes that extend or override the discovered ones (`hostname`,
                `os`, `arch` and `kernel`).

        Returns:
            The node ID.

        Raises:
            ConfigError: Another of your allocators already offers this machine.
            Rejected: The cluster rejected the registration.
        """
        connection = self._connect()
        return await connection.thread.call(connection.start_agent(node_id, attributes))

    async def stop_resource_tracking(self) -> None:
        """Stop sending heartbeats. Unless it is static, the node is lost after the timeout."""
        if self._connection is not None:
            await self._connection.thread.call(self._connection.stop_agent())

    async def drain(
        self,
        node_id: str,
        *,
        deadline: Timestamp | None = None,
        start_time: Timestamp | None = None,
        duration: Duration | None = None,
        in_place: bool = False,
    ) -> int:
        """Cordon a node and migrate its allocations, at once or for a maintenance window.

        Args:
            node_id: ID of the node or provider.
            deadline: Time at which an immediate drain ends the remaining allocations.
            start_time: Start of the maintenance window. Defaults to now.
            duration: Length of the maintenance window, after which the node returns.
            in_place: Whether to leave the allocations in place instead of migrating them.

        Returns:
            The ID of the maintenance window, which `terminate` cancels, or 0 without one.

        Raises:
            Rejected: `UNKNOWN_NODE`, or `WINDOW_PAST` if the window is already over.
        """
        now_ms = time.time_ns() // 10**6

        def to_ms(value: Timestamp | None, field: str) -> int:
            return 0 if value is None else to_epoch_ms(value, field=field, now_ms=now_ms)

        request = build_drain_request(
            check_name(node_id, field="node_id"),
            deadline_ms=to_ms(deadline, "deadline"),
            start_ms=to_ms(start_time, "start_time"),
            duration=duration,
            in_place=in_place,
        )
        return (await self._client.fleet.drain(request)).reservation_id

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
            allocation_id=check_integer(allocation_id, field="allocation_id"),
            to_node_id=to,
            grace_ms=grace_ms,
        )
        return await self._client.allocator.migrate(request)

    async def terminate(
        self,
        allocation_id: int,
        *,
        reason: str,
        pending_only: bool = False,
        grace: Duration | None = None,
    ) -> None:
        """End an allocation, pending request or reservation, regardless of owner.

        Args:
            allocation_id: The ID to end.
            reason: One line of up to 256 characters, recorded with the caller's principal.
            pending_only: Cancel only the members of a request that have not started.
            grace: Give an allocation a preemption notice and this much time, instead of ending it at once.

        Raises:
            Forbidden: The caller lacks the permission `terminate`.
            Rejected: The allocation is unknown or has ended.
        """
        request = allocator_pb2.TerminateRequest(
            allocation_id=check_integer(allocation_id, field="allocation_id"),
            reason=reason,
            pending_only=pending_only,
            grace_ms=to_duration_ms(grace, field="grace"),
        )
        await self._client.allocator.terminate(request)

    async def rebalance(
        self,
        *,
        max_moves: int = 10,
        apply: bool = False,
    ) -> "Plan":  # noqa: UP037 - `inspect.signature` evaluates it
        """Plan migrations that even out node utilization, and optionally start them.

        Args:
            max_moves: Maximum number of migrations to propose.
            apply: Whether to start the migrations, each with a five-minute deadline. They are
                checked again against the current state, and rejected ones are skipped.

        Returns:
            The proposed `moves` with their gains, and the imbalance `before` and `after` them, in
            millionths. With `apply`, `applied` has the result of each move, and `rejected` has the
            skipped ones, whose gains `after` then excludes.
        """
        from raftalloc.client.handles import rebalance  # Slow to import.

        plan = await rebalance.plan(self._client, max_moves=max_moves)
        if not apply:
            return plan
        plan = plan.with_results(await rebalance.apply(self._client, plan.moves))
        for result in plan.rejected:
            _log.warning(
                "allocation %d was not moved: %s", result.move.allocation_id, result.refused
            )
        return plan


def _card_number(gpu: int | str | None) -> str | None:
    if gpu is None:
        return None
    return check_name(str(gpu) if isinstance(gpu, int) else gpu, field="gpu")
