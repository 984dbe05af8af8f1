"""Double-entry accounting of fleet capacity over time.

The supply side is capacity x time, plus any usage above a node's reduced capacity (`overdrawn`).
The consumption side assigns that total to accounts, with a payer, workflow and cause:

    used             allocated; charged to the agent, its type and all ancestor quotas
    reserved         unused part of an open reservation; charged to its owner, as in Slurm
    idle             free on a ready node or provider
    out_of_service   free on a cordoned, draining or lost one

Amounts are exact integers in unit-ms: one canonical unit for one millisecond. The two sides are
summed independently, by supplier and by holder, so `discrepancies` exposes an error in either.

Memory is O(live allocations + groups); groups beyond `GROUPS_MAX` are merged. An event takes O(1)
time, or O(live allocations) when a quota's parent or a node's class changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from raftalloc.analytics.changes import UsageStream
from raftalloc.analytics.payers import Payers
from raftalloc.analytics.rates import SUM, Part, Rates, in_micros
from raftalloc.core.model.events import (
    READY,
    Ended,
    Event,
    Granted,
    Happened,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    QuotaDeleted,
    QuotaSet,
    ReservationEnded,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.quantities import Vector

TEAM: Final = "team"
AGENT_TYPE: Final = "agent_type"
AGENT: Final = "agent"
WORKFLOW: Final = "workflow"
NODE: Final = "node"
KIND: Final = "kind"
CAUSE: Final = "cause"
GROUPINGS: Final = (TEAM, AGENT_TYPE, AGENT, WORKFLOW, NODE, KIND, CAUSE)

USED: Final = "used"
RESERVED: Final = "reserved"
IDLE: Final = "idle"
OUT_OF_SERVICE: Final = "out_of_service"
OVERDRAWN: Final = "overdrawn"
ACCOUNTS: Final = (USED, RESERVED, IDLE, OUT_OF_SERVICE)

REQUESTED: Final = "requested"
DRAWN: Final = "drawn"
MIGRATION: Final = "migration"
"""Usage causes: a direct request, a draw from a reservation, or a migration replacement."""

GROUPS_MAX: Final = 10_000
OTHERS: Final = "(others)"
CLASS: Final = "class"
"""The node attribute that selects class-specific rates."""


@dataclass(frozen=True, slots=True)
class Line:
    """One group's usage of one kind and node class. An empty group is unattributed."""

    group: str
    account: str
    kind: str
    node_class: str
    unit_ms: int


@dataclass(frozen=True, slots=True)
class Holding:
    """An allocation live at the start of the period. `parts` maps kind to (supplier, amount)."""

    agent_id: str
    agent_type: str
    workflow_id: str
    reservation_id: int
    replaces: int
    parts: Mapping[str, tuple[str, int]]


@dataclass(slots=True)
class _Row:
    """Capacity and usage of a node or provider."""

    node_class: str
    capacity: Vector
    is_ready: bool = True
    used: Counter[str] = field(default_factory=Counter)
    held: Counter[str] = field(default_factory=Counter)
    since_ms: int = 0


@dataclass(slots=True)
class _Holder:
    """An allocation or the unused part of an open reservation.

    `parts` maps kind to (supplier, amount).
    """

    account: str
    agent_id: str
    agent_type: str
    workflow_id: str
    cause: str
    parts: dict[str, tuple[str, int]]
    since_ms: int
    window: int = 0


class Ledger:
    """A usage ledger. Seed it with `open_ledger`, `add` events, then `close` before reading."""

    def __init__(
        self, by: str, *, from_ms: int, level: int = 1, rates: Rates | None = None
    ) -> None:
        """Count usage from `from_ms`, grouped by one of `GROUPINGS`.

        `level` is the depth of teams in the quota tree; the root is 0.
        """
        assert by in GROUPINGS
        self.by = by
        self.rates = rates or Rates()
        self.payers = Payers(level)
        self.now_ms = self.from_ms = from_ms
        self.capacity: Counter[str] = Counter()
        self.overdrawn: Counter[str] = Counter()
        self._taken: Counter[tuple[str, str]] = Counter()
        self._lines: Counter[tuple[str, str, str, str]] = Counter()
        self._billed: Counter[tuple[str, str]] = Counter()
        self._groups: dict[str, None] = {}
        self._rows: dict[str, _Row] = {}
        self._stream = UsageStream()
        self._holders: dict[int, _Holder] = {}
        self._windows: dict[int, _Holder] = {}
        self._booked: dict[int, ReservationMade] = {}

    # Initial state

    def register(
        self, row: str, capacity: Vector, node_class: str, *, is_ready: bool = True
    ) -> None:
        """Add or update a node or provider."""
        known = self._rows.get(row)
        if known is None:
            known = self._rows[row] = _Row(node_class, capacity, is_ready, since_ms=self.now_ms)
            return
        self._count_row(row)
        if known.node_class != node_class:
            self._count_everything()
        known.node_class, known.capacity = node_class, capacity

    def begin(self, allocation_id: int, holding: Holding) -> None:
        """Count an allocation that was granted before the first event."""
        demand = tuple((kind, amount) for kind, (_, amount) in holding.parts.items())
        self._stream.seed(allocation_id, demand, holding.agent_type)
        self._add_holder(allocation_id, holding)
        self._set_parts(allocation_id, dict(holding.parts))

    def _add_holder(self, allocation_id: int, holding: Holding | Granted) -> None:
        """Record the payer and cause of an allocation, with no resources yet."""
        booked = self._booked.get(holding.reservation_id)
        cause = DRAWN if holding.reservation_id else REQUESTED
        self._holders[allocation_id] = _Holder(
            USED,
            holding.agent_id,
            booked.agent_type if booked else holding.agent_type,
            holding.workflow_id,
            MIGRATION if holding.replaces else cause,
            {},
            self.now_ms,
            holding.reservation_id,
        )

    def book(self, made: ReservationMade) -> None:
        """Record a reservation, which is not charged until it opens."""
        self._booked[made.reservation_id] = made

    def open(self, reservation_id: int, remaining: Mapping[str, int] | None = None) -> None:
        """Start charging a reservation. Pass `remaining` if it is already partly drawn."""
        made = self._booked[reservation_id]
        demand = made.demand if remaining is None else tuple(remaining.items())
        amounts = dict(demand)
        parts = {
            kind: (supplier, amounts[kind])
            for (kind, _), supplier in zip(made.demand, made.suppliers, strict=True)
        }
        self._windows[reservation_id] = _Holder(
            RESERVED, made.agent_id, made.agent_type, made.workflow_id, RESERVED, parts, self.now_ms
        )
        self._hold(parts, +1)

    # Events

    def add(self, at_ms: int, happened: Sequence[Happened]) -> None:
        """Apply the events of one log entry."""
        self.now_ms = max(self.now_ms, at_ms)
        for one in happened:
            self._apply_usage(one.event)
            self._take(one.event)

    def _apply_usage(self, event: Event) -> None:
        if type(event) is Granted:
            self._add_holder(event.allocation_id, event)
        if change := self._stream.apply(event):
            self._set_parts(change.allocation_id, _parts(change.after, change.suppliers))
        if type(event) is Ended:
            del self._holders[event.allocation_id]

    def _take(self, event: Event) -> None:
        match event:
            case NodeRegistered():
                self.register(event.node_id, event.capacity, dict(event.attributes).get(CLASS, ""))
            case NodeStateChanged():
                self._count_row(event.node_id)
                self._rows[event.node_id].is_ready = event.state == READY
            case NodeRemoved():
                self._count_row(event.node_id)
                del self._rows[event.node_id]
            case QuotaSet() | QuotaDeleted():
                self._move_quota(event)
            case ReservationMade() | ReservationMoved() | ReservationOpened() | ReservationEnded():
                self._take_window(event)
            case _:
                pass

    def _take_window(
        self, event: ReservationMade | ReservationMoved | ReservationOpened | ReservationEnded
    ) -> None:
        ident = event.reservation_id
        match event:
            case ReservationMade():
                self.book(event)
            case ReservationMoved():
                made = self._booked[ident]
                self._booked[ident] = replace(
                    made, node_id=event.node_id, suppliers=event.suppliers
                )
            case ReservationOpened():
                self.open(ident)
            case ReservationEnded():
                window = self._windows.pop(ident, None)
                if window is not None:
                    self._post(window)
                    self._hold(window.parts, -1)
                self._booked.pop(ident, None)

    def _set_parts(self, allocation_id: int, parts: dict[str, tuple[str, int]]) -> None:
        """Post an allocation's usage so far, then replace its resources."""
        holder = self._holders[allocation_id]
        self._post(holder)
        self._charge(holder.parts, -1)
        self._draw(holder.window, holder.parts, -1)
        holder.parts = parts
        self._charge(holder.parts, +1)
        self._draw(holder.window, holder.parts, +1)

    def _move_quota(self, event: QuotaSet | QuotaDeleted) -> None:
        """Post accrued usage to the current payers before changing the quota tree."""
        if isinstance(event, QuotaDeleted):
            self._count_windows()
            self.payers.remove(event.name)
            return
        if self.payers.parents.get(event.name, event.parent) != event.parent:
            self._count_everything()
        elif event.name not in self.payers.parents:
            self._count_windows()
        self.payers.set(event.name, event.parent)

    # Posting

    def _charge(self, parts: Mapping[str, tuple[str, int]], sign: int) -> None:
        for kind, (row, amount) in parts.items():
            self._count_row(row)
            self._rows[row].used[kind] += sign * amount

    def _hold(self, parts: Mapping[str, tuple[str, int]], sign: int) -> None:
        for kind, (row, amount) in parts.items():
            self._count_row(row)
            self._rows[row].held[kind] += sign * amount

    def _draw(self, window: int, parts: Mapping[str, tuple[str, int]], sign: int) -> None:
        """Draw resources from an open reservation (`sign` +1) or return them (-1)."""
        holder = self._windows.get(window)
        if holder is None:
            return
        self._post(holder)
        self._hold(parts, -sign)
        for kind, (_, amount) in parts.items():
            row, left = holder.parts[kind]
            holder.parts[kind] = row, left - sign * amount

    def _count_row(self, row_id: str) -> None:
        """Post a supplier's capacity and usage since its last posting (supply side)."""
        row = self._rows[row_id]
        span_ms = self.now_ms - row.since_ms
        row.since_ms = self.now_ms
        if span_ms <= 0:
            return
        capacity = dict(row.capacity)
        free_account = IDLE if row.is_ready else OUT_OF_SERVICE
        for kind in dict.fromkeys([*capacity, *row.used, *row.held]):
            has, used, held = capacity.get(kind, 0), row.used[kind], row.held[kind]
            self.capacity[kind] += has * span_ms
            self._taken[USED, kind] += used * span_ms
            self._taken[RESERVED, kind] += held * span_ms
            free = has - used - held
            if free < 0:
                self.overdrawn[kind] -= free * span_ms
            elif free:
                group = {NODE: row_id, KIND: kind}.get(self.by, "")
                self._enter(group, free_account, kind, row.node_class, free * span_ms)

    def _post(self, holder: _Holder) -> None:
        """Post a holder's usage since its last posting (consumption side)."""
        span_ms = self.now_ms - holder.since_ms
        holder.since_ms = self.now_ms
        if span_ms <= 0:
            return
        for kind, (row, amount) in holder.parts.items():
            node_class = self._rows[row].node_class
            for group, units in self._shares(holder, kind, row, amount * span_ms):
                self._enter(group, holder.account, kind, node_class, units)
        if self.rates.mode != SUM:
            weighed = self.rates.bill(self._classed(holder)) * span_ms
            for group, share in self._shares(holder, "", "", weighed):
                self._billed[self._group(group), holder.account] += share

    def _classed(self, holder: _Holder) -> list[Part]:
        return [
            (kind, self._rows[row].node_class, amount)
            for kind, (row, amount) in holder.parts.items()
        ]

    def _shares(
        self, holder: _Holder, kind: str, row: str, amount: int
    ) -> Iterable[tuple[str, int]]:
        """Split an amount into (group, share) pairs that sum to it exactly."""
        match self.by:
            case "team":
                return ((self.payers.team(holder.agent_type), amount),)
            case "agent_type":
                if holder.account == RESERVED:
                    return self.payers.split(holder.agent_type, amount)
                return ((holder.agent_type, amount),)
            case "agent":
                return ((holder.agent_id, amount),)
            case "workflow":
                return ((holder.workflow_id, amount),)
            case "node":
                return ((row, amount),)
            case "kind":
                return ((kind, amount),)
            case _:
                return ((holder.cause, amount),)

    def _enter(self, group: str, account: str, kind: str, node_class: str, unit_ms: int) -> None:
        self._lines[self._group(group), account, kind, node_class] += unit_ms

    def _group(self, group: str) -> str:
        if group not in self._groups:
            if len(self._groups) >= GROUPS_MAX:
                return OTHERS
            self._groups[group] = None
        return group

    def _count_windows(self) -> None:
        for window in self._windows.values():
            self._post(window)

    def _count_everything(self) -> None:
        self._count_windows()
        for holder in self._holders.values():
            self._post(holder)

    # Results

    def close(self, until_ms: int) -> None:
        """Post all usage up to `until_ms`. Later events may still be added."""
        self.now_ms = max(self.now_ms, until_ms)
        self._count_everything()
        for row_id in self._rows:
            self._count_row(row_id)

    def lines(self) -> list[Line]:
        """Return the nonzero lines, sorted by group, account and kind."""
        return [Line(*key, units) for key, units in sorted(self._lines.items()) if units]

    def kinds(self) -> list[str]:
        """Return the resource kinds with capacity or overdrawn usage in the period."""
        return sorted(kind for kind in self.capacity if self.capacity[kind] or self.overdrawn[kind])

    def costs(self) -> dict[tuple[str, str], int]:
        """Return the cost of each (group, account) in millionths, rounded once."""
        weighed: Counter[tuple[str, str]] = Counter()
        for (group, account, kind, node_class), units in sorted(self._lines.items()):
            if self.rates.mode == SUM or account not in (USED, RESERVED):
                weighed[group, account] += self.rates.weigh(kind, node_class, units)
        weighed.update(self._billed)
        return {key: in_micros(total) for key, total in sorted(weighed.items())}

    def differences(self) -> dict[str, int]:
        """Return the difference between the two sides by kind. Any entry indicates a bug."""
        entered: Counter[str] = Counter()
        by_account: Counter[tuple[str, str]] = Counter()
        for (_, account, kind, _), units in self._lines.items():
            entered[kind] += units
            by_account[account, kind] += units
        kinds = dict.fromkeys([*self.capacity, *self.overdrawn, *entered])
        found = {kind: self.capacity[kind] + self.overdrawn[kind] - entered[kind] for kind in kinds}
        for account, kind in self._taken:
            found[kind] = (
                found.get(kind, 0) or self._taken[account, kind] - by_account[account, kind]
            )
        return {kind: difference for kind, difference in found.items() if difference}


def _parts(demand: Vector, suppliers: Sequence[str]) -> dict[str, tuple[str, int]]:
    return {kind: (row, amount) for (kind, amount), row in zip(demand, suppliers, strict=True)}
