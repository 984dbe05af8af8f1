"""The pool methods of `ResourceManager`."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from raftalloc.api.v1 import pools_pb2
from raftalloc.client.handles import pools
from raftalloc.client.model.names import check_name
from raftalloc.client.model.pools import Pool, PoolChange, PoolMembers, PoolMove, build_move_request
from raftalloc.client.model.requests import Policy, check_bool
from raftalloc.manager.base import ManagerBase
from raftalloc.values.keywords import parse_enum
from raftalloc.values.quantities import Amount, parse_limits
from raftalloc.values.times import Duration, Timestamp, parse_index_or_time

_log = logging.getLogger(__name__)


class PoolMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

    async def create_pool(
        self,
        name: str,
        resources: Mapping[str, Amount] | None = None,
        *,
        policy: Policy | str | None = None,
        dedicated_to: Sequence[str] | None = None,
        devices: Sequence[str] | None = None,
        attributes: Mapping[str, str] | None = None,
        min_nodes: int | None = None,
        max_nodes: int | None = None,
        cooldown: Duration | None = None,
        startup_timeout: Duration | None = None,
        preference: int | None = None,
        consolidate: bool | None = None,
    ) -> Pool:
        """Define a pool. With `resources` or `devices`, it is elastic. See docs/concepts/pools.md.

        Args:
            name: Pool name. Nodes and providers whose `pool` attribute has this value belong to it.
            resources: Capacity of each node that the autoscaler adds.
            policy: Placement policy of the requests that name the pool.
            dedicated_to: The only quota subtrees that may use the pool. A name that has no quota
                yet is logged as a warning.
            devices: The model name of each GPU of a new node.
            attributes: Attributes of a new node.
            min_nodes: Smallest size. Defaults to 0.
            max_nodes: Largest size. Required for an elastic pool.
            cooldown: Duration a node must be idle before it is removed. Defaults to 10 minutes.
            startup_timeout: Duration an ordered node has to register. Defaults to 10 minutes.
            preference: From 0 to 100. Among the pools that suit a request, the highest grows first.
            consolidate: Whether to migrate preemptible work off nodes that the pool can do without.

        Raises:
            Rejected: `POOL_EXISTS` if it is already defined.
        """
        change = PoolChange(
            policy=_parse_policy(policy),
            dedicated_to=dedicated_to,
            capacity=parse_limits(resources) if resources else None,
            devices=devices or None,
            attributes=attributes or None,
            min_nodes=min_nodes,
            max_nodes=max_nodes,
            cooldown=cooldown,
            startup_timeout=startup_timeout,
            preference=preference,
            consolidate=consolidate,
        )
        name = check_name(name, field="name")
        return self._changed_pool(await pools.create(self._client, name, change))

    async def update_pool(
        self,
        name: str,
        resources: Mapping[str, Amount] | None = None,
        *,
        policy: Policy | str | None = None,
        dedicated_to: Sequence[str] | None = None,
        devices: Sequence[str] | None = None,
        attributes: Mapping[str, str] | None = None,
        min_nodes: int | None = None,
        max_nodes: int | None = None,
        cooldown: Duration | None = None,
        startup_timeout: Duration | None = None,
        preference: int | None = None,
        consolidate: bool | None = None,
        remove_template: bool = False,
    ) -> Pool:
        """Change the given settings of a pool, which may so far be only a node attribute.

        The arguments are those of `create_pool`. `Policy.DEFAULT`, or an empty `dedicated_to`,
        `devices` or `attributes`, clears that setting. `resources` changes only the kinds that it
        names, and 0 removes one. `remove_template` makes the pool no longer elastic.

        Raises:
            Rejected: `UNKNOWN_POOL`, or `POOL_IN_USE` if ordered nodes still need the template.
        """
        change = PoolChange(
            policy=_parse_policy(policy),
            dedicated_to=dedicated_to,
            capacity=parse_limits(resources) if resources else None,
            devices=devices,
            attributes=attributes,
            min_nodes=min_nodes,
            max_nodes=max_nodes,
            cooldown=cooldown,
            startup_timeout=startup_timeout,
            preference=preference,
            consolidate=consolidate,
            remove_template=check_bool(remove_template, "remove_template"),
        )
        name = check_name(name, field="name")
        return self._changed_pool(await pools.update(self._client, name, change))

    async def get_pool(self, name: str, *, at: int | Timestamp | None = None) -> Pool:
        """Return a pool's definition and utilization, now or `at` a past log index or time.

        Raises:
            Rejected: `UNKNOWN_POOL`.
        """
        return self._to_pool((await self._read_pool(name, at)).pool)

    async def get_pool_members(
        self, name: str, *, at: int | Timestamp | None = None
    ) -> PoolMembers:
        """Return a pool's nodes, providers and misplaced work, now or `at` a past index or time.

        Raises:
            Rejected: `UNKNOWN_POOL`.
        """
        return PoolMembers.of(await self._read_pool(name, at))

    async def list_pools(self, *, at: int | Timestamp | None = None) -> list[Pool]:
        """List the pools by name, now or `at` a past log index or time."""
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = pools_pb2.ListPoolsRequest(at_index=at_index, at_time_ms=at_time_ms)
        return [
            self._to_pool(each) for each in (await self._client.pools.list_pools(request)).pools
        ]

    async def delete_pool(self, name: str) -> None:
        """Delete a pool that has no members, and that no pending request or reservation names.

        Raises:
            Rejected: `UNKNOWN_POOL` or `POOL_IN_USE`.
        """
        request = pools_pb2.DeletePoolRequest(name=check_name(name, field="name"))
        await self._client.pools.delete_pool(request)

    async def move_nodes(
        self,
        node_ids: Sequence[str],
        *,
        to: str | None,
        running: str = "keep",
        deadline: Duration | None = None,
        dry_run: bool = False,
    ) -> PoolMove:
        """Move nodes and providers to a pool atomically.

        Args:
            node_ids: Up to 1,000 nodes or providers.
            to: The new pool, or None to leave any pool.
            running: The action for work not allowed in the new pool: "keep", "drain" or "preempt".
            deadline: Duration after which work that is still being drained ends.
            dry_run: Whether to only simulate the move.

        Raises:
            Rejected: `UNKNOWN_POOL`, `UNKNOWN_NODE` or `NODE_STATE`. Nothing is moved.
        """
        request = build_move_request(node_ids, to, running, deadline)
        if not dry_run:
            return PoolMove.of(await self._client.pools.move_nodes(request))
        outcome = await pools.simulate_move(self._client, request)
        result = PoolMove.of(outcome.moved)
        return replace(result, events=tuple(outcome.events), events_count=outcome.events_count)

    async def _read_pool(self, name: str, at: int | Timestamp | None) -> pools_pb2.GetPoolResponse:
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = pools_pb2.GetPoolRequest(
            name=check_name(name, field="name"), at_index=at_index, at_time_ms=at_time_ms
        )
        return await self._client.pools.get_pool(request)

    def _changed_pool(self, response: pools_pb2.SetPoolResponse) -> Pool:
        name = response.pool.spec.name
        for quota in response.unknown_quotas:
            _log.warning("pool %s is dedicated to %s, which has no quota yet", name, quota)
        if response.misplaced_count:
            _log.warning("pool %s has misplaced allocations: %d", name, response.misplaced_count)
        return self._to_pool(response.pool)

    def _to_pool(self, message: pools_pb2.Pool) -> Pool:
        """Convert a pool. The `resource_manager` module overrides this to report percent."""
        return Pool.of(message)


def _parse_policy(policy: Policy | str | None) -> int | None:
    return None if policy is None else parse_enum(Policy, policy, field="policy")
