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

Throttling thresholds take precedence: values are not rounded while one is set, and a report that
starts or ends throttling goes to the front of the next entry, however small or recent the change.
So does a report that changes which GPUs are in use without an allocation.

Any report clears the busy mark of a GPU that has been granted since. Its holder reads that mark just
after the grant, to warn its user, so such a report waits for `MARK_KEPT_SECONDS`.

The whole fleet therefore costs at most six entries a minute. Logged values are read from the state,
so a new leader continues where the previous one stopped.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.core.decide.node_load import used_from_outside
from raftalloc.core.encoding.results import filter_by_type
from raftalloc.core.model.commands import MeasureNode
from raftalloc.core.model.events import (
    LOST,
    READY,
    NodeContactChanged,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
)
from raftalloc.core.query import views
from raftalloc.core.state.fleet.node_load import FULL_UTILIZATION, exceeded_thresholds

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.model.records import Node
    from raftalloc.core.state.root import State

_PAGE_SIZE: Final = 1000

LOAD_STEP: Final = 50
NODE_EVENTS: Final = (NodeRegistered, NodeRemoved, NodeStateChanged, NodeContactChanged)
"""The events that `HeartbeatTracker` follows."""
REPORT_TTL_MS: Final = 600_000
NODE_INTERVAL_MS: Final = 30_000
FLUSH_INTERVAL_SECONDS: Final = 10.0
REPORTS_MAX: Final = 500
MARK_KEPT_SECONDS: Final = 10.0


class HeartbeatTracker:
    """The last heartbeat time of each node, in the seconds of `OutageMeter.serving_time`."""

    def __init__(self) -> None:
        self._last_seen: dict[str, float] = {}
        self._states: dict[str, int] = {}
        self._lost_while_cordoned: set[str] = set()

    def reset(self, state: State, now: float) -> None:
        """Restart every node's timeout when this replica becomes leader."""
        self._last_seen.clear()
        self._states.clear()
        fleet = state.fleet
        self._lost_while_cordoned = {
            fleet.ids[row] for row in fleet.lost_ms if fleet.states[row] != LOST
        }
        after = ""
        while page := views.nodes(state, after=after, limit=_PAGE_SIZE):
            for node in page:
                self._add(node, now)
            after = page[-1].node_id

    def apply_events(self, events: Iterable[EventRecord], now: float) -> None:
        """Track the node registrations, removals and state changes in an entry."""
        for event in filter_by_type(events, *NODE_EVENTS):
            match event:
                case NodeRegistered():
                    self._register(event, now)
                case NodeRemoved():
                    self._lost_while_cordoned.discard(event.node_id)
                    self._last_seen.pop(event.node_id, None)
                    self._states.pop(event.node_id, None)
                case NodeStateChanged() if event.node_id in self._states:
                    self._states[event.node_id] = event.state
                    if event.state in (READY, LOST):
                        self._lost_while_cordoned.discard(event.node_id)
                case NodeContactChanged(lost=True):
                    self._lost_while_cordoned.add(event.node_id)
                case NodeContactChanged():
                    self._lost_while_cordoned.discard(event.node_id)
                case _:
                    continue

    def record(self, node_id: str, now: float) -> None:
        """Record a heartbeat, ignoring untracked nodes."""
        if node_id in self._last_seen:
            self._last_seen[node_id] = now

    def is_tracked(self, node_id: str) -> bool:
        """Return whether the node is expected to send heartbeats."""
        return node_id in self._last_seen

    def timed_out_nodes(self, now: float, timeout: float) -> list[str]:
        """Return newly lost nodes, with no heartbeat for `timeout` seconds, in registration order."""
        return [
            node_id
            for node_id, last_seen in self._last_seen.items()
            if now - last_seen > timeout and not self._is_lost(node_id)
        ]

    def returned_nodes(self, now: float, timeout: float) -> list[str]:
        """Return lost nodes that have resumed heartbeats."""
        return [
            node_id
            for node_id in self._states
            if self._is_lost(node_id) and now - self._last_seen[node_id] <= timeout
        ]

    def _is_lost(self, node_id: str) -> bool:
        return self._states[node_id] == LOST or node_id in self._lost_while_cordoned

    def _add(self, node: Node, now: float) -> None:
        if node.static or node.provider:
            return
        self._states[node.node_id] = node.state
        # A lost node gets no fresh timeout: only a real heartbeat brings it back.
        self._last_seen[node.node_id] = float("-inf") if self._is_lost(node.node_id) else now

    def _register(self, event: NodeRegistered, now: float) -> None:
        if event.static or event.provider:
            self._last_seen.pop(event.node_id, None)
            self._states.pop(event.node_id, None)
            return
        self._last_seen[event.node_id] = now
        self._states.setdefault(event.node_id, READY)


class LoadReports:
    """Load reports waiting to be logged: threshold crossings first, then the oldest."""

    def __init__(self) -> None:
        self._pending: dict[str, MeasureNode] = {}
        self._crossings: set[str] = set()
        self._marks_kept_since: dict[str, dict[int, float]] = {}
        self._next_flush_at = 0.0

    def clear(self) -> None:
        """Drop pending reports on a term change. The next heartbeats repeat them."""
        self._pending.clear()
        self._crossings.clear()
        self._marks_kept_since.clear()

    def record(
        self,
        state: State,
        now_ms: int,
        node_id: str,
        shares: Mapping[str, int],
        busy_devices: int = 0,
    ) -> None:
        """Queue a node's report if it is worth logging."""
        row = state.fleet.row(node_id)
        if row < 0 or not state.fleet.is_node[row]:
            return
        offered = state.fleet.matrix.capacity[row]
        columns = state.kinds.column
        reported = {
            kind: share for kind, share in shares.items() if _is_offered(offered, columns(kind))
        }
        event = state.fleet.load_reports.by_row.get(row)
        busy = used_from_outside(state, row, busy_devices)
        has_new_busy = busy != (event.busy_devices if event else 0)
        logged = dict(event.shares) if event else {}
        age_ms = now_ms - (event.until_ms - REPORT_TTL_MS) if event else REPORT_TTL_MS
        is_due = age_ms >= NODE_INTERVAL_MS and (
            _has_changed(logged, reported) or ((reported or busy) and age_ms > REPORT_TTL_MS // 2)
        )
        settings = state.queue.settings
        throttled_by = state.fleet.throttled_by(row)
        self._crossings.discard(node_id)
        if has_new_busy or exceeded_thresholds(settings, reported, throttled_by) != throttled_by:
            self._crossings.add(node_id)
        elif not is_due:
            self._pending.pop(node_id, None)
            self._marks_kept_since.pop(node_id, None)
            return
        if not (settings.cpu_threshold or settings.memory_threshold):
            reported = {kind: quantize(share) for kind, share in reported.items()}
        self._pending[node_id] = MeasureNode(
            node_id, tuple(sorted(reported.items())), REPORT_TTL_MS, busy
        )

    def due_in(self, now: float) -> float | None:
        """Return the seconds until the next flush, or None if no reports are pending."""
        return max(0.0, self._next_flush_at - now) if self._pending else None

    def pop_due(self, state: State, now: float) -> list[MeasureNode]:
        """Remove and return the reports for one entry, if a flush is due."""
        if not self._pending or now < self._next_flush_at:
            return []
        self._next_flush_at = now + FLUSH_INTERVAL_SECONDS
        ready = [each for each in self._pending if not self._keeps_mark(state, each, now)]
        chosen = sorted(ready, key=lambda each: each not in self._crossings)[:REPORTS_MAX]
        self._crossings.difference_update(chosen)
        for node_id in chosen:
            self._marks_kept_since.pop(node_id, None)
        return [self._pending.pop(node_id) for node_id in chosen]

    def _keeps_mark(self, state: State, node_id: str, now: float) -> bool:
        """Return whether a node has a newly granted GPU whose holder may yet read its busy mark."""
        row = state.fleet.row(node_id)
        for device in state.fleet.load_reports.busy_devices.get(row, ()):
            if state.fleet.device_used[row, device]:
                self._marks_kept_since.setdefault(node_id, {}).setdefault(device, now)
        kept_since = self._marks_kept_since.get(node_id, {}).values()
        return any(now - each < MARK_KEPT_SECONDS for each in kept_since)


def quantize(share: int) -> int:
    """Round to the nearest multiple of `LOAD_STEP`, with ties rounding up."""
    return min(FULL_UTILIZATION, (share + LOAD_STEP // 2) // LOAD_STEP * LOAD_STEP)


def _has_changed(logged: Mapping[str, int], reported: Mapping[str, int]) -> bool:
    if logged.keys() != reported.keys():
        return True
    return any(abs(share - logged[kind]) > LOAD_STEP for kind, share in reported.items())


def _is_offered(capacity: Column, column: int) -> bool:
    return column >= 0 and capacity.item(column) > 0
