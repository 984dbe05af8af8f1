"""Plan and apply migrations that even out node utilization.

Imbalance is the mean squared dominant utilization of the ready nodes. It is lowest when nodes are
equally full, and squaring favors moves off the fullest nodes. A move disrupts its holder and
temporarily doubles its resources, so the greedy planner makes at most `max_moves` and skips gains
below `GAIN_MIN_PPM`.

A plan is computed at one log index and validated with `Simulation.WhatIf`. Moves rejected by
constraints, devices, quotas or reservations are excluded and the plan is recomputed. Allocations
that are non-preemptible, drawn from a reservation, being preempted or already migrating never move.
Throttled nodes, and those in pools that are dedicated to other quotas, are never targets.

Planning is in the client so that nothing moves unasked, and a new objective needs no server change.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import (
    allocator_pb2,
    fleet_pb2,
    pools_pb2,
    quotas_pb2,
    simulation_pb2,
    types_pb2,
)
from raftalloc.client.handles.live_allocations import list_live
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.client.handles.live_allocations import LiveAllocations

MILLION: Final = 1_000_000
GAIN_MIN_PPM: Final = 1_000
"""Minimum gain of a move, in parts per million of the initial imbalance."""
MOVES_MAX: Final = 100
PLAN_ATTEMPTS_MAX: Final = 4
"""Maximum rounds of planning and simulation."""
CANDIDATE_NODES: Final = 16
"""Number of fullest nodes considered as sources, and of emptiest nodes as targets."""
GRACE_MS: Final = 300_000
POOL_ATTRIBUTE: Final = "pool"


@dataclass(frozen=True, slots=True)
class Move:
    """A proposed migration.

    Attributes:
        allocation_id: The allocation to move.
        agent_id: Its holder.
        from_node: Source node.
        to_node: Target node.
        gain: Reduction in imbalance, where a full fleet scores 1,000,000.
        resources: Canonical units by kind, held twice until the move finishes.
    """

    allocation_id: int
    agent_id: str
    from_node: str
    to_node: str
    gain: int
    resources: dict[str, int]


@dataclass(frozen=True, slots=True)
class Plan:
    """A rebalancing plan.

    Attributes:
        index: Log index of the state used for planning.
        before: Current imbalance, in millionths.
        after: Imbalance after all moves, in millionths.
        moves: Migrations in execution order.
        applied: The result of each move, or None if the plan was not applied.
    """

    index: int
    before: int
    after: int
    moves: tuple[Move, ...]
    applied: tuple[MoveResult, ...] | None = None

    @property
    def rejected(self) -> tuple[MoveResult, ...]:
        """The moves that the cluster rejected when the plan was applied."""
        return tuple(result for result in self.applied or () if result.refused)

    def with_results(self, results: Sequence[MoveResult]) -> Plan:
        """Return the plan as applied, whose `after` excludes the gains of rejected moves."""
        lost_gain = sum(result.move.gain for result in results if result.refused)
        return replace(self, applied=tuple(results), after=self.after + lost_gain)


@dataclass(frozen=True, slots=True)
class MoveResult:
    """The result of one move: the replacement's ID, or the rejection text in `refused`."""

    move: Move
    replacement_id: int = 0
    refused: str = ""


@dataclass(slots=True)
class _Fleet:
    """The planner's node model: `used` after all moves, and `peak_used` during them."""

    capacity: dict[str, dict[str, int]] = field(default_factory=dict)
    used: dict[str, dict[str, int]] = field(default_factory=dict)
    peak_used: dict[str, dict[str, int]] = field(default_factory=dict)
    throttled: set[str] = field(default_factory=set)
    pools: dict[str, str] = field(default_factory=dict)

    def add(self, node: fleet_pb2.Node) -> None:
        taken = node.used, node.reserved, node.out_of_service
        used = {kind: sum(each.get(kind, 0) for each in taken) for kind in node.capacity}
        self.capacity[node.node_id] = dict(node.capacity)
        self.used[node.node_id], self.peak_used[node.node_id] = used, dict(used)
        self.pools[node.node_id] = node.attributes.get(POOL_ATTRIBUTE, "")
        if node.throttled:
            self.throttled.add(node.node_id)

    def squared_load(self, node_id: str, delta: dict[str, int], sign: int = 1) -> int:
        """Return squared dominant utilization in millionths, after adding `sign * delta`."""
        capacity = self.capacity[node_id]
        used = self.used[node_id]
        shares = (
            (used[kind] + sign * delta.get(kind, 0)) * MILLION // capacity[kind]
            for kind in capacity
            if capacity[kind]
        )
        return max(shares, default=0) ** 2 // MILLION

    def fits(self, node_id: str, amounts: dict[str, int]) -> bool:
        capacity = self.capacity[node_id]
        peak_used = self.peak_used[node_id]
        return all(peak_used.get(k, 0) + a <= capacity.get(k, 0) for k, a in amounts.items())

    def vacate(self, node_id: str, amounts: dict[str, int]) -> None:
        """Subtract departing resources from final usage, but not from peak usage."""
        for kind, amount in amounts.items():
            self.used[node_id][kind] -= amount

    def move(self, from_node: str, to_node: str, amounts: dict[str, int]) -> None:
        self.vacate(from_node, amounts)
        for kind, amount in amounts.items():
            self.used[to_node][kind] += amount
            self.peak_used[to_node][kind] += amount

    def imbalance(self) -> int:
        squares = [self.squared_load(node_id, {}) for node_id in self.capacity]
        return sum(squares) // max(1, len(squares))


async def plan(client: Client, *, max_moves: int = 10) -> Plan:
    """Plan up to `max_moves` migrations without changing the cluster."""
    index = (await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(page_size=1))).index
    nodes_request = fleet_pb2.ListNodesRequest(at_index=index)
    nodes = [
        node
        async for node in client.fleet.list_all_nodes(nodes_request)
        if not node.provider and node.state == fleet_pb2.Node.STATE_READY
    ]
    live = await list_live(client, index)
    has_pools = any(POOL_ATTRIBUTE in node.attributes for node in nodes)
    closed = await _find_closed_pools(client, index, live) if has_pools else {}
    rejected: set[tuple[int, str]] = set()
    for _ in range(PLAN_ATTEMPTS_MAX):
        moves, before, after = _plan_greedily(nodes, live, rejected, max_moves, closed)
        newly_rejected = await _find_rejected_moves(client, index, moves)
        if not newly_rejected:
            return Plan(index, before, after, tuple(moves))
        rejected |= newly_rejected
    kept = [move for move in moves if (move.allocation_id, move.to_node) not in rejected]
    return Plan(index, before, before - sum(move.gain for move in kept), tuple(kept))


async def apply(
    client: Client, moves: Sequence[Move], *, grace_ms: int = GRACE_MS
) -> list[MoveResult]:
    """Request each migration in order, continuing past rejections."""
    results = []
    for move in moves:
        request = allocator_pb2.MigrateRequest(
            allocation_id=move.allocation_id, to_node_id=move.to_node, grace_ms=grace_ms
        )
        try:
            response = await client.allocator.migrate(request)
        except Rejected as error:
            results.append(MoveResult(move, refused=str(error)))
        else:
            results.append(MoveResult(move, response.replacement.id))
    return results


async def _find_closed_pools(
    client: Client, index: int, live: LiveAllocations
) -> dict[str, frozenset[str]]:
    """Return the dedicated pools that each agent type in `live` may not use."""
    pools = (await client.pools.list_pools(pools_pb2.ListPoolsRequest(at_index=index))).pools
    dedicated = [pool.spec for pool in pools if pool.spec.dedicated_to]
    if not dedicated:
        return {}
    request = quotas_pb2.ListQuotasRequest(with_implicit=True, at_index=index)
    quotas = (await client.quotas.list_quotas(request)).quotas
    parents = {quota.agent_type: quota.parent for quota in quotas}
    closed = {}
    for agent_type in live.agent_types:
        chain = [agent_type]
        while parent := parents.get(chain[-1]):
            chain.append(parent)
        closed[agent_type] = frozenset(
            spec.name for spec in dedicated if set(spec.dedicated_to).isdisjoint(chain)
        )
    return closed


def _is_movable(allocation: types_pb2.Allocation) -> bool:
    busy = (
        allocation.replacement_id
        or allocation.replaces_id
        or allocation.preemptor_id
        or allocation.reservation_id
    )
    return not busy and not allocation.non_preemptible


def _plan_greedily(
    nodes: Sequence[fleet_pb2.Node],
    live: LiveAllocations,
    rejected: set[tuple[int, str]],
    max_moves: int,
    closed: Mapping[str, frozenset[str]],
) -> tuple[list[Move], int, int]:
    """Return greedily chosen moves, and the imbalance before and after them."""
    fleet = _Fleet()
    moved = set[int]()
    for node in nodes:
        fleet.add(node)
    for allocation in live.migrating:
        if allocation.node_id in fleet.used:
            fleet.vacate(allocation.node_id, _node_demand(allocation))
    before = fleet.imbalance()
    moves = list[Move]()
    min_gain = before * len(nodes) * GAIN_MIN_PPM // MILLION
    while len(moves) < max_moves:
        options = (
            option
            for option in _candidate_moves(fleet, live, rejected, closed)
            if option[1].id not in moved and option[0] > min_gain
        )
        best = max(options, key=lambda option: (option[0], -option[1].id), default=None)
        if best is None:
            break
        gain, allocation, to_node = best
        amounts = _node_demand(allocation)
        fleet.move(allocation.node_id, to_node, amounts)
        moved.add(allocation.id)
        share = gain // max(1, len(nodes))
        moves.append(
            Move(
                allocation.id,
                allocation.agent_id,
                allocation.node_id,
                to_node,
                share,
                dict(allocation.resources),
            )
        )
    return moves, before, fleet.imbalance()


def _candidate_moves(
    fleet: _Fleet,
    live: LiveAllocations,
    rejected: set[tuple[int, str]],
    closed: Mapping[str, frozenset[str]],
) -> Iterator[tuple[int, types_pb2.Allocation, str]]:
    """Yield (reduction in the sum of squares, allocation, target node) for candidate moves."""
    order = sorted(fleet.capacity, key=lambda node_id: (fleet.squared_load(node_id, {}), node_id))

    @cache
    def targets(closed_pools: frozenset[str]) -> list[str]:
        usable = (each for each in order if each not in fleet.throttled)
        return [each for each in usable if fleet.pools[each] not in closed_pools][:CANDIDATE_NODES]

    for source in order[: -CANDIDATE_NODES - 1 : -1]:
        for allocation in filter(_is_movable, live.on_node(source)):
            amounts = _node_demand(allocation)
            freed = fleet.squared_load(source, {}) - fleet.squared_load(source, amounts, -1)
            for target in targets(closed.get(allocation.agent_type, frozenset())):
                if target == source or (allocation.id, target) in rejected:
                    continue
                if fleet.fits(target, amounts):
                    delta = fleet.squared_load(target, amounts) - fleet.squared_load(target, {})
                    yield freed - delta, allocation, target


def _node_demand(allocation: types_pb2.Allocation) -> dict[str, int]:
    """Return the resources supplied by the allocation's node."""
    return {
        k: a
        for k, a in allocation.resources.items()
        if allocation.suppliers.get(k) == allocation.node_id
    }


async def _find_rejected_moves(
    client: Client, index: int, moves: Sequence[Move]
) -> set[tuple[int, str]]:
    """Simulate the moves at `index` and return rejected (allocation ID, target) pairs."""
    if not moves:
        return set()
    request = simulation_pb2.WhatIfRequest(at_index=index)
    for move in moves:
        request.steps.add(
            migrate=allocator_pb2.MigrateRequest(
                allocation_id=move.allocation_id, to_node_id=move.to_node, grace_ms=GRACE_MS
            )
        )
    response = await client.simulation.what_if(request)
    return {
        (move.allocation_id, move.to_node)
        for move, outcome in zip(moves, response.outcomes, strict=True)
        if outcome.HasField("rejected")
    }
