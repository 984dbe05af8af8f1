"""Track node heartbeats and load reports in the leader's memory.

Heartbeats are not logged; only the lost and returned transitions are. Static nodes and providers
send no heartbeats and are never lost. Cordoned and draining nodes are not marked lost either, since
they receive no new allocations.

Load changes constantly, so reports are reduced before they reach the log:

- Quantization: utilization is rounded to `LOAD_STEP` thousandths.
- Hysteresis: a report is logged only if a value differs from the logged one by more than
  `LOAD_STEP`, the set of resource kinds changed, or half of `REPORT_TTL_MS` has passed.
- Rate limits: each node is logged at most once per `NODE_INTERVAL_MS`. One entry per
  `FLUSH_INTERVAL_SECONDS` carries up to `REPORTS_MAX` nodes, longest waiting first.

The whole fleet therefore costs at most six entries a minute. Logged values are read from the state,
so a new leader continues where the previous one stopped.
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

STEP: Final = 50
VALID_MS: Final = 600_000
NODE_EVERY_MS: Final = 30_000
EVERY_S: Final = 10.0
REPORTS_MAX: Final = 500


class Heartbeats:
    """The last heartbeat time of each node, in monotonic seconds."""

    def __init__(self) -> None:
        self._heard: dict[str, float] = {}
        self._states: dict[str, int] = {}

    def reset(self, state: State, now: float) -> None:
        """Restart every node's timeout when this replica becomes leader."""
        self._heard.clear()
        self._states.clear()
        after = ""
        while page := views.nodes(state, after=after, limit=_PAGE):
            for node in page:
                self._add(node, now)
            after = page[-1].node_id

    def follow(self, happened: Iterable[Happened], now: float) -> None:
        """Track the node registrations, removals and state changes in an entry."""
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
        """Record a heartbeat, ignoring untracked nodes."""
        if node_id in self._heard:
            self._heard[node_id] = now

    def waits_for(self, node_id: str) -> bool:
        """Return whether the node is expected to send heartbeats."""
        return node_id in self._heard

    def silent(self, now: float, timeout: float) -> list[str]:
        """Return ready nodes with no heartbeat for `timeout` seconds, in registration order."""
        return [
            node_id
            for node_id, heard in self._heard.items()
            if now - heard > timeout and self._states[node_id] == READY
        ]

    def returned(self, now: float, timeout: float) -> list[str]:
        """Return lost nodes that have resumed heartbeats."""
        return [
            node_id
            for node_id, state in self._states.items()
            if state == LOST and now - self._heard[node_id] <= timeout
        ]

    def _add(self, node: Node, now: float) -> None:
        if node.static or node.provider:
            return
        # A lost node gets no fresh timeout: only a real heartbeat brings it back.
        self._heard[node.node_id] = float("-inf") if node.state == LOST else now
        self._states[node.node_id] = node.state

    def _register(self, event: NodeRegistered, now: float) -> None:
        if event.static or event.provider:
            self._heard.pop(event.node_id, None)
            self._states.pop(event.node_id, None)
            return
        self._heard[event.node_id] = now
        self._states.setdefault(event.node_id, READY)


class Reports:
    """Load reports waiting to be logged, oldest first."""

    def __init__(self) -> None:
        self._waiting: dict[str, Vector] = {}
        self._next_at = 0.0

    def clear(self) -> None:
        """Drop pending reports on a term change. The next heartbeats repeat them."""
        self._waiting.clear()

    def hear(self, state: State, now_ms: int, node_id: str, shares: Mapping[str, int]) -> None:
        """Queue a node's report if it is worth logging. Costs about 5 us."""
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
        """Return the seconds until the next flush, or None if no reports are pending."""
        return max(0.0, self._next_at - now) if self._waiting else None

    def take(self, now: float) -> list[MeasureNode]:
        """Remove and return the reports for one entry, if a flush is due."""
        if not self._waiting or now < self._next_at:
            return []
        self._next_at = now + EVERY_S
        chosen = list(self._waiting)[:REPORTS_MAX]
        return [MeasureNode(node_id, self._waiting.pop(node_id), VALID_MS) for node_id in chosen]


def quantised(share: int) -> int:
    """Round to the nearest multiple of `LOAD_STEP`, with ties rounding up."""
    return min(FULL, (share + STEP // 2) // STEP * STEP)


def _moved(known: Mapping[str, int], told: Mapping[str, int]) -> bool:
    if known.keys() != told.keys():
        return True
    return any(abs(share - known[kind]) > STEP for kind, share in told.items())


def _is_offered(capacity: Column, column: int) -> bool:
    return column >= 0 and capacity.item(column) > 0
