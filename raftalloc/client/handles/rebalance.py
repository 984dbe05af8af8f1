"""Plan and apply migrations that even out node utilization.

Imbalance is the mean squared dominant utilization of the ready nodes. It is lowest when nodes are
equally full, and squaring favors moves off the fullest nodes. A move disrupts its holder and
temporarily doubles its resources, so the greedy planner makes at most `max_moves` and skips gains
below `GAIN_MIN_PPM`.

A plan is computed at one log index and validated with `Simulation.WhatIf`. Moves rejected by
constraints, devices, quotas or reservations are excluded and the plan is recomputed. Allocations
that are non-preemptible, drawn from a reservation, being preempted or already migrating never move.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, simulation_pb2, types_pb2
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.client.client import Client

MILLION: Final = 1_000_000
GAIN_MIN: Final = 1_000
"""Minimum gain of a move, in parts per million of the initial imbalance."""
MOVES_MAX: Final = 100
TRIES: Final = 4
"""Maximum rounds of planning and simulation."""
LOOKED_AT: Final = 16
"""Number of fullest nodes considered as sources, and of emptiest nodes as targets."""
GRACE_MS: Final = 300_000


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
    """

    index: int
    before: int
    after: int
    moves: tuple[Move, ...]


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of one move: the replacement's ID, or the rejection text in `refused`."""

    move: Move
    replacement_id: int = 0
    refused: str = ""


@dataclass(slots=True)
class _Fleet:
    """The planner's node model: `used` after all moves, and `peak_used` during them."""

    capacity: dict[str, dict[str, int]] = field(default_factory=dict)
    used: dict[str, dict[str, int]] = field(default_factory=dict)
    taken: dict[str, dict[str, int]] = field(default_factory=dict)

    def add(self, node: fleet_pb2.Node) -> None:
        used = {k: node.used.get(k, 0) + node.reserved.get(k, 0) for k in node.capacity}
        self.capacity[node.node_id] = dict(node.capacity)
        self.used[node.node_id], self.taken[node.node_id] = used, dict(used)

    def square(self, node_id: str, more: dict[str, int], sign: int = 1) -> int:
        """Return squared dominant utilization in millionths, after adding `sign * delta`."""
        capacity, used = self.capacity[node_id], self.used[node_id]
        shares = (
            (used[kind] + sign * more.get(kind, 0)) * MILLION // capacity[kind]
            for kind in capacity
            if capacity[kind]
        )
        return max(shares, default=0) ** 2 // MILLION

    def fits(self, node_id: str, amounts: dict[str, int]) -> bool:
        capacity, taken = self.capacity[node_id], self.taken[node_id]
        return all(taken.get(k, 0) + a <= capacity.get(k, 0) for k, a in amounts.items())

    def give_back(self, node_id: str, amounts: dict[str, int]) -> None:
        """Subtract departing resources from final usage, but not from peak usage."""
        for kind, amount in amounts.items():
            self.used[node_id][kind] -= amount

    def move(self, from_node: str, to_node: str, amounts: dict[str, int]) -> None:
        self.give_back(from_node, amounts)
        for kind, amount in amounts.items():
            self.used[to_node][kind] += amount
            self.taken[to_node][kind] += amount

    def imbalance(self) -> int:
        squares = [self.square(node_id, {}) for node_id in self.capacity]
        return sum(squares) // max(1, len(squares))


async def plan(client: Client, *, max_moves: int = 10) -> Plan:
    """Plan up to `max_moves` migrations without changing the cluster."""
    index = (await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(page_size=1))).index
    listed = fleet_pb2.ListNodesRequest(at_index=index)
    nodes = [
        node
        async for node in client.fleet.list_all_nodes(listed)
        if not node.provider and node.state == fleet_pb2.Node.STATE_READY
    ]
    asked = allocator_pb2.ListRequest(at_index=index, state=types_pb2.Allocation.STATE_LIVE)
    live = [one async for one in client.allocator.list_all(asked)]
    refused: set[tuple[int, str]] = set()
    for _ in range(TRIES):
        found, before, after = _best(nodes, live, refused, max_moves)
        wrong = await _refused(client, index, found)
        if not wrong:
            return Plan(index, before, after, tuple(found))
        refused |= wrong
    kept = [move for move in found if (move.allocation_id, move.to_node) not in refused]
    return Plan(index, before, before - sum(move.gain for move in kept), tuple(kept))


async def apply(
    client: Client, moves: Sequence[Move], *, grace_ms: int = GRACE_MS
) -> list[Applied]:
    """Request each migration in order, continuing past rejections."""
    done = []
    for move in moves:
        request = allocator_pb2.MigrateRequest(
            allocation_id=move.allocation_id, to_node_id=move.to_node, grace_ms=grace_ms
        )
        try:
            answer = await client.allocator.migrate(request)
        except Rejected as error:
            done.append(Applied(move, refused=str(error)))
        else:
            done.append(Applied(move, answer.replacement.id))
    return done


def _may_move(one: types_pb2.Allocation) -> bool:
    busy = one.replacement_id or one.replaces_id or one.preemptor_id or one.reservation_id
    return bool(one.node_id) and not busy and not one.non_preemptible


def _best(
    nodes: Sequence[fleet_pb2.Node],
    live: Sequence[types_pb2.Allocation],
    refused: set[tuple[int, str]],
    max_moves: int,
) -> tuple[list[Move], int, int]:
    """Return greedily chosen moves, and the imbalance before and after them."""
    fleet, moved = _Fleet(), set[int]()
    for node in nodes:
        fleet.add(node)
    for one in live:
        if one.replacement_id and one.node_id in fleet.used:
            fleet.give_back(one.node_id, _amounts(one))
    before, moves = fleet.imbalance(), list[Move]()
    least = before * len(nodes) * GAIN_MIN // MILLION
    by_node: dict[str, list[types_pb2.Allocation]] = {}
    for one in filter(_may_move, live):
        by_node.setdefault(one.node_id, []).append(one)
    while len(moves) < max_moves:
        options = (
            option
            for option in _options(fleet, by_node, refused)
            if option[1].id not in moved and option[0] > least
        )
        best = max(options, key=lambda option: (option[0], -option[1].id), default=None)
        if best is None:
            break
        gain, one, to_node = best
        amounts = _amounts(one)
        fleet.move(one.node_id, to_node, amounts)
        moved.add(one.id)
        share = gain // max(1, len(nodes))
        moves.append(Move(one.id, one.agent_id, one.node_id, to_node, share, dict(one.resources)))
    return moves, before, fleet.imbalance()


def _options(
    fleet: _Fleet,
    by_node: dict[str, list[types_pb2.Allocation]],
    refused: set[tuple[int, str]],
) -> Iterator[tuple[int, types_pb2.Allocation, str]]:
    """Yield (reduction in the sum of squares, allocation, target node) for candidate moves."""
    order = sorted(fleet.capacity, key=lambda each: (fleet.square(each, {}), each))
    for source in (each for each in order[: -LOOKED_AT - 1 : -1] if each in by_node):
        for one in by_node[source]:
            amounts = _amounts(one)
            freed = fleet.square(source, {}) - fleet.square(source, amounts, -1)
            for target in order[:LOOKED_AT]:
                if target == source or (one.id, target) in refused:
                    continue
                if fleet.fits(target, amounts):
                    more = fleet.square(target, amounts) - fleet.square(target, {})
                    yield freed - more, one, target


def _amounts(one: types_pb2.Allocation) -> dict[str, int]:
    """Return the resources supplied by the allocation's node."""
    return {k: a for k, a in one.resources.items() if one.suppliers.get(k) == one.node_id}


async def _refused(client: Client, index: int, moves: Sequence[Move]) -> set[tuple[int, str]]:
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
    answer = await client.simulation.what_if(request)
    return {
        (move.allocation_id, move.to_node)
        for move, outcome in zip(moves, answer.outcomes, strict=True)
        if outcome.HasField("rejected")
    }
