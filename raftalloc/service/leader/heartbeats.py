"""Which nodes the leader has heard of lately. Only in its memory: the log learns of *lost* and *returned*.

Nodes that were registered `static`, and providers, never send heartbeats and are never lost. A node that is cordoned or
draining is not marked lost either: nothing is granted there anyway.

What nodes report of their own use, in the leader's memory, and which of it is worth an entry of the log.

Heartbeats are no entries (docs/decisions.md), and use moves all the time; so little of it gets into the log:

    quantised   shares are rounded to STEP thousandths
    hysteresis  what counts is told anew only when a share has moved by more than STEP from what the log has, when a
                kind came or went, or when half of VALID_MS is over, after which it would fade
    bounded     a node is told of at most once in NODE_EVERY_MS, and all of them in one entry each EVERY_S, of at most
                REPORTS_MAX nodes, those that have waited longest first

So a node costs one report in VALID_MS / 2 while its use is even, one in NODE_EVERY_MS however it moves, and the fleet
never more than 6 entries a minute of REPORTS_MAX reports each. What the log has is read from the state: a new leader
goes on where the last one was.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.core.encoding.results import of_types
from raftalloc.core.model.commands import MeasureNode
from raftalloc.core.model.events import LOST, READY, NodeRegistered, NodeRemoved, NodeStateChanged
from raftalloc.core.query import views
from raftalloc.core.state.node_load import FULL

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.core.model.events import Happened
    from raftalloc.core.model.quantities import Vector
    from raftalloc.core.model.records import Node
    from raftalloc.core.state.matrix import Column
    from raftalloc.core.state.root import State

_PAGE: Final = 1000


class Heartbeats:
    """Node id -> when it was last heard of, in seconds of the monotonic clock."""

    def __init__(self) -> None:
        """Nobody yet."""
        self._heard: dict[str, float] = {}
        self._states: dict[str, int] = {}

    def reset(self, state: State, now: float) -> None:
        """A new leader gives every node a full timeout."""
        self._heard.clear()
        self._states.clear()
        after = ""
        while page := views.nodes(state, after=after, limit=_PAGE):
            for node in page:
                self._add(node, now)
            after = page[-1].node_id

    def follow(self, happened: Iterable[Happened], now: float) -> None:
        """Nodes that came, went or changed with an entry."""
        for event in of_types(happened, NodeRegistered, NodeRemoved, NodeStateChanged):
            match event:
                case NodeRegistered():
                    self._register(event, now)
                case NodeRemoved():
                    self._heard.pop(event.node_id, None)
                    self._states.pop(event.node_id, None)
                case NodeStateChanged() if event.node_id in self._states:
                    self._states[event.node_id] = event.state
                case _:
                    continue

    def hear(self, node_id: str, now: float) -> None:
        """It lives. Nodes that are not waited for are not kept."""
        if node_id in self._heard:
            self._heard[node_id] = now

    def waits_for(self, node_id: str) -> bool:
        """Whether this node is expected to send heartbeats."""
        return node_id in self._heard

    def silent(self, now: float, timeout: float) -> list[str]:
        """Ready nodes that were not heard of for `timeout` seconds, in order of registration."""
        return [
            node_id
            for node_id, heard in self._heard.items()
            if now - heard > timeout and self._states[node_id] == READY
        ]

    def returned(self, now: float, timeout: float) -> list[str]:
        """Lost nodes that were heard of again."""
        return [
            node_id
            for node_id, state in self._states.items()
            if state == LOST and now - self._heard[node_id] <= timeout
        ]

    def _add(self, node: Node, now: float) -> None:
        if node.static or node.provider:
            return
        # A lost node gets no timeout: it returns when it is heard of.
        self._heard[node.node_id] = float("-inf") if node.state == LOST else now
        self._states[node.node_id] = node.state

    def _register(self, event: NodeRegistered, now: float) -> None:
        if event.static or event.provider:
            self._heard.pop(event.node_id, None)
            self._states.pop(event.node_id, None)
            return
        self._heard[event.node_id] = now
        self._states.setdefault(event.node_id, READY)


STEP: Final = 50
VALID_MS: Final = 600_000
NODE_EVERY_MS: Final = 30_000
EVERY_S: Final = 10.0
REPORTS_MAX: Final = 500


class Reports:
    """Reports that wait for an entry, in the order in which they became worth one."""

    def __init__(self) -> None:
        """None yet."""
        self._waiting: dict[str, Vector] = {}
        self._next_at = 0.0

    def clear(self) -> None:
        """Another term: what waited is told again with the next heartbeats."""
        self._waiting.clear()

    def hear(self, state: State, now_ms: int, node_id: str, shares: Mapping[str, int]) -> None:
        """A node's report. Costs about 5 us; what is not worth an entry is not kept."""
        row = state.fleet.row(node_id)
        if row < 0 or not state.fleet.is_node[row]:
            return
        offered = state.fleet.matrix.capacity[row]
        columns = state.kinds.column
        told = {
            kind: share for kind, share in shares.items() if _is_offered(offered, columns(kind))
        }
        event = state.fleet.measures.by_row.get(row)
        known = dict(event.shares) if event else {}
        since_ms = now_ms - (event.until_ms - VALID_MS) if event else VALID_MS
        if since_ms < NODE_EVERY_MS or not (
            _moved(known, told) or (told and since_ms > VALID_MS // 2)
        ):
            self._waiting.pop(node_id, None)
        else:
            self._waiting[node_id] = tuple(sorted((k, quantised(v)) for k, v in told.items()))

    def due_in(self, now: float) -> float | None:
        """Seconds until an entry is wanted; None: nothing waits for one."""
        return max(0.0, self._next_at - now) if self._waiting else None

    def take(self, now: float) -> list[MeasureNode]:
        """What one entry is to tell now."""
        if not self._waiting or now < self._next_at:
            return []
        self._next_at = now + EVERY_S
        chosen = list(self._waiting)[:REPORTS_MAX]
        return [MeasureNode(node_id, self._waiting.pop(node_id), VALID_MS) for node_id in chosen]


def quantised(share: int) -> int:
    """The nearest multiple of STEP; a half goes up."""
    return min(FULL, (share + STEP // 2) // STEP * STEP)


def _moved(known: Mapping[str, int], told: Mapping[str, int]) -> bool:
    if known.keys() != told.keys():
        return True
    return any(abs(share - known[kind]) > STEP for kind, share in told.items())


def _is_offered(capacity: Column, column: int) -> bool:
    return column >= 0 and capacity.item(column) > 0
