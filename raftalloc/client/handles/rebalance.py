"""A proposed plan of moves that would even out how full the nodes are. Nothing is moved but by `apply`.

What is measured is the IMBALANCE: the mean over all ready nodes of the square of the greatest share in use of a kind.
It is least where all are equally full, and a move off a very full node counts for more than one between middling ones.
The cost of a move is that its holder has to move, and that what it holds is held twice until then: so there are few
moves (`max_moves`), each the one that gains most at its turn, and none that gains less than GAIN_MIN of the whole.

A plan is made of the state at one index, and then tried on a copy of that state (`Simulation.WhatIf`): what
constraints, devices, quotas or booked windows forbid is refused there, and another move is looked for. What may not be
disturbed stays: allocations that are non_preemptible, drawn from reservations, victims, or in a move already.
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
"""A move must lower the imbalance by a thousandth of what it is."""
MOVES_MAX: Final = 100
TRIES: Final = 4
"""How often a plan is mended where the trial refuses a move."""
LOOKED_AT: Final = 16
"""Fullest nodes that a move is looked for on, and emptiest ones that it may go to."""
GRACE_MS: Final = 300_000


@dataclass(frozen=True, slots=True)
class Move:
    """One allocation to another node. gain: by how much the imbalance falls, in millionths of a full fleet's.

    resources: its cost: what is held twice until its holder has moved.
    """

    allocation_id: int
    agent_id: str
    from_node: str
    to_node: str
    gain: int
    resources: dict[str, int]


@dataclass(frozen=True, slots=True)
class Plan:
    """Moves in their order, and the imbalance before and after all of them, in millionths; of the state at `index`."""

    index: int
    before: int
    after: int
    moves: tuple[Move, ...]


@dataclass(frozen=True, slots=True)
class Applied:
    """What became of one move: the replacement's id, or why not."""

    move: Move
    replacement_id: int = 0
    refused: str = ""


@dataclass(slots=True)
class _Fleet:
    """The nodes as a plan sees them: what is in use once the moves are over, and what is taken while they last."""

    capacity: dict[str, dict[str, int]] = field(default_factory=dict)
    used: dict[str, dict[str, int]] = field(default_factory=dict)
    taken: dict[str, dict[str, int]] = field(default_factory=dict)

    def add(self, node: fleet_pb2.Node) -> None:
        used = {k: node.used.get(k, 0) + node.reserved.get(k, 0) for k in node.capacity}
        self.capacity[node.node_id] = dict(node.capacity)
        self.used[node.node_id], self.taken[node.node_id] = used, dict(used)

    def square(self, node_id: str, more: dict[str, int], sign: int = 1) -> int:
        """The square of the greatest share in use, in millionths, were so much more (or less) in use."""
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
        """What moves from there, and is taken until it has."""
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
    """The moves that gain most, one after the other, on the state as it is. Changes nothing."""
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
    """Ask for each move as the state is by then; one that is refused changes nothing, and the others go on."""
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
    """Greedily the moves, and the imbalance before and after them."""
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
    """(gain in sums of squares, allocation, node) from the fullest nodes to the emptiest."""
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
    """What it takes of its node."""
    return {k: a for k, a in one.resources.items() if one.suppliers.get(k) == one.node_id}


async def _refused(client: Client, index: int, moves: Sequence[Move]) -> set[tuple[int, str]]:
    """Which of the moves the state at that index refuses, tried one after the other on a copy of it."""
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
