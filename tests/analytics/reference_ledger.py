"""The reference model of a usage report, which replays events one by one.

`raftalloc.analytics.ledger` defines the accounts. Reports compute the same result from rollups, and
tests compare the two.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from raftalloc.analytics.changes import UsageStream
from raftalloc.analytics.gaps import Skipped, find_skipped
from raftalloc.analytics.ledger import (
    AGENT,
    AGENT_TYPE,
    CAUSE,
    DRAWN,
    GROUPINGS,
    GROUPS_MAX,
    IDLE,
    KIND,
    MIGRATION,
    NODE,
    OUT_OF_SERVICE,
    REQUESTED,
    RESERVED,
    TEAM,
    USED,
    WORKFLOW,
    LedgerLine,
    merge_gpu_models,
)
from raftalloc.analytics.payers import Payers, split_evenly
from raftalloc.analytics.rates import SUM, Part, Rates, to_micros
from raftalloc.analytics.rollups.measures import OTHERS
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.events import (
    READY,
    Detached,
    Ended,
    Event,
    EventRecord,
    Granted,
    LeaderTook,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    QuotaDeleted,
    QuotaSet,
    Renewed,
    ReservationAtRisk,
    ReservationChanged,
    ReservationEnded,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
    RulesSwitched,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rules import RULES_4, RULES_13, RULES_14
from raftalloc.core.state.root import State

OVERDRAWN = "overdrawn"
ACCOUNTS = (USED, RESERVED, IDLE, OUT_OF_SERVICE)
_Payer = tuple[str, tuple[str, ...]]
"""A group, and the quotas among which its total is split, if any."""


@dataclass(frozen=True, slots=True)
class OpeningAllocation:
    """An allocation live at the start of the period. `parts` maps kind to (supplier, amount)."""

    agent_id: str
    agent_type: str
    workflow_id: str
    reservation_id: int
    replaces: int
    parts: Mapping[str, tuple[str, int]]
    ends_ms: int = 0


@dataclass(slots=True)
class _Supplier:
    """Capacity and usage of a node or provider."""

    node_class: str
    capacity: Vector
    is_ready: bool = True
    used: Counter[str] = field(default_factory=Counter)
    reserved: Counter[str] = field(default_factory=Counter)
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
    reservation_id: int = 0
    ends_ms: int = 0
    own_type: str = ""
    has_owner: bool = True
    draws_only_with_owner: bool = False

    @property
    def drawn_from(self) -> int:
        return 0 if self.draws_only_with_owner and not self.has_owner else self.reservation_id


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
        self.payers = Payers()
        self._level = level
        self.now_ms = self.from_ms = from_ms
        self.capacity: Counter[str] = Counter()
        self.overdrawn: Counter[str] = Counter()
        self._supplier_totals: Counter[tuple[str, str]] = Counter()
        self._lines: Counter[tuple[_Payer, str, str, str]] = Counter()
        self._billed: Counter[tuple[_Payer, str]] = Counter()
        self._groups: dict[str, None] = {}
        self._suppliers: dict[str, _Supplier] = {}
        self._stream = UsageStream()
        self._holders: dict[int, _Holder] = {}
        self._open_reservations: dict[int, _Holder] = {}
        self._undrawn: dict[int, Counter[str]] = {}
        self._booked: dict[int, ReservationMade] = {}
        self._stopped: set[int] = set()
        self._granted: dict[int, dict[str, tuple[str, int]]] = {}
        self._originals: dict[int, int] = {}
        self.is_provider: dict[str, bool] = {}
        self.migration_charged_once = self.is_overlap_free = self.is_drawn_once = False

    # Initial state

    def register(
        self, supplier: str, capacity: Vector, node_class: str, *, is_ready: bool = True
    ) -> None:
        """Add or update a node or provider."""
        known = self._suppliers.get(supplier)
        if known is None:
            known = self._suppliers[supplier] = _Supplier(
                node_class, capacity, is_ready, since_ms=self.now_ms
            )
            return
        self._post_supplier(supplier)
        if known.node_class != node_class:
            self._post_all_holders()
        known.node_class = node_class
        known.capacity = capacity

    def seed(self, allocation_id: int, allocation: OpeningAllocation) -> None:
        """Count an allocation that was granted before the first event."""
        demand = tuple((kind, amount) for kind, (_, amount) in allocation.parts.items())
        self._stream.seed(allocation_id, demand, allocation.agent_type)
        self._add_holder(allocation_id, allocation)
        self._granted[allocation_id] = dict(allocation.parts)
        self._charge(allocation_id)

    def _add_holder(self, allocation_id: int, allocation: OpeningAllocation | Granted) -> None:
        """Record the payer and cause of an allocation, with no resources yet."""
        booked = self._booked.get(allocation.reservation_id)
        if allocation.replaces:
            self._originals[allocation_id] = allocation.replaces
        cause = DRAWN if allocation.reservation_id else REQUESTED
        self._holders[allocation_id] = _Holder(
            USED,
            allocation.agent_id,
            booked.agent_type if booked else allocation.agent_type,
            allocation.workflow_id,
            MIGRATION if allocation.replaces else cause,
            {},
            self.now_ms,
            allocation.reservation_id,
            allocation.ends_ms,
            allocation.agent_type,
            draws_only_with_owner=self.is_drawn_once,
        )

    def add_reservation(self, reservation: ReservationMade) -> None:
        """Record a reservation, which is not charged until it opens."""
        self._booked[reservation.reservation_id] = reservation

    def open_reservation(
        self, reservation_id: int, remaining: Mapping[str, int] | None = None
    ) -> None:
        """Start charging a reservation. Pass `remaining` if it is already partly drawn."""
        reservation = self._booked[reservation_id]
        demand = reservation.demand if remaining is None else tuple(remaining.items())
        amounts = dict(demand)
        self._undrawn[reservation_id] = Counter(amounts)
        self._open_reservations[reservation_id] = _Holder(
            RESERVED,
            reservation.agent_id,
            reservation.agent_type,
            reservation.workflow_id,
            RESERVED,
            {},
            self.now_ms,
        )
        self._update_reserved(reservation_id)

    # Events

    def add(self, at_ms: int, records: Sequence[EventRecord]) -> None:
        """Apply the events of one log entry."""
        for event in (record.event for record in records):
            if type(event) is LeaderTook:
                if skipped := find_skipped(event, self.now_ms, at_ms):
                    self._skip(skipped)
                self._stop_overdue(at_ms)
        self.now_ms = max(self.now_ms, at_ms)
        for record in records:
            self._apply_usage(record.event)
            self._apply_event(record.event)

    def _skip(self, skipped: Skipped) -> None:
        """Count neither usage nor capacity for a period."""
        self._stop_overdue(skipped.from_ms)
        self.close(skipped.from_ms)
        self.now_ms = skipped.until_ms
        for holder in (*self._open_reservations.values(), *self._holders.values()):
            holder.since_ms = self.now_ms
        for supplier in self._suppliers.values():
            supplier.since_ms = self.now_ms

    def _stop_overdue(self, at_ms: int) -> None:
        """Stop charging, in order, for the work whose end passed without a leader to record it."""
        ends = [(holder.ends_ms, number) for number, holder in self._holders.items()]
        ends += [(self._booked[number].end_ms, number) for number in self._open_reservations]
        for end_ms, number in sorted(ends):
            if 0 < end_ms < at_ms and number not in self._stopped:
                self.now_ms = max(self.now_ms, end_ms)
                if number in self._holders:
                    self._stopped.add(number)
                    self._set_parts(number, {})
                else:
                    self._close_reservation(number)

    def _apply_usage(self, event: Event) -> None:
        if type(event) is Granted:
            self._add_holder(event.allocation_id, event)
        if change := self._stream.apply(event):
            self._granted[change.allocation_id] = _parts(change.after, change.suppliers)
            self._charge(change.allocation_id)
        if type(event) is Renewed:
            self._holders[event.allocation_id].ends_ms = event.ends_ms
            if event.allocation_id in self._stopped and not 0 < event.ends_ms <= self.now_ms:
                self._stopped.remove(event.allocation_id)
                self._charge(event.allocation_id)
        if type(event) is Detached:
            self._detach(event)
        if type(event) is Ended:
            del self._holders[event.allocation_id]
            del self._granted[event.allocation_id]
            self._stopped.discard(event.allocation_id)
            self._originals.pop(event.allocation_id, None)
        if type(event) is RulesSwitched:
            self.migration_charged_once = event.version >= RULES_4
            self.is_overlap_free = event.version >= RULES_13
            self.is_drawn_once = event.version >= RULES_14
        if isinstance(event, Ended | RulesSwitched):
            for replacement_id in self._originals:
                self._charge(replacement_id)

    def _detach(self, event: Detached) -> None:
        """Return a draw's amounts to its reservation, and charge it as an ordinary allocation."""
        self._set_parts(event.allocation_id, {})
        holder = self._holders[event.allocation_id]
        holder.reservation_id = 0
        holder.cause = REQUESTED
        if not event.is_ending:
            holder.agent_type = holder.own_type
        self._charge(event.allocation_id)

    def _charge(self, allocation_id: int) -> None:
        """Charge a running allocation, except for the provider parts that its original also has."""
        if allocation_id in self._stopped:
            return
        original_id = self._originals.get(allocation_id, 0) if self.migration_charged_once else 0
        original = self._granted.get(original_id, {})
        parts = {
            kind: part
            for kind, part in self._granted[allocation_id].items()
            if not (original.get(kind) == part and self.is_provider[part[0]])
        }
        self._set_parts(allocation_id, {})
        self._holders[allocation_id].has_owner = not (original and self.is_overlap_free)
        self._set_parts(allocation_id, parts)

    def _apply_event(self, event: Event) -> None:
        match event:
            case NodeRegistered():
                self.is_provider[event.node_id] = event.provider
                self.register(
                    event.node_id, event.capacity, price_class(event.attributes, event.devices)
                )
            case NodeStateChanged():
                self._post_supplier(event.node_id)
                self._suppliers[event.node_id].is_ready = event.state == READY
            case NodeRemoved():
                self._post_supplier(event.node_id)
                del self._suppliers[event.node_id]
            case QuotaSet() | QuotaDeleted():
                self._apply_quota_event(event)
            case ReservationMade() | ReservationMoved() | ReservationOpened() | ReservationEnded():
                self._apply_reservation_event(event)
            case ReservationChanged() if event.reservation_id in self._booked:
                booked = self._booked[event.reservation_id]
                self._booked[event.reservation_id] = event.of(booked)
                if (undrawn := self._undrawn.get(event.reservation_id)) is not None:
                    undrawn.update(dict(event.demand))
                    undrawn.subtract(dict(booked.demand))
                self._move_reservation(event.reservation_id, event.suppliers)
            case ReservationAtRisk():
                before = self._booked[event.reservation_id].suppliers
                suppliers = tuple("" if each == event.node_id else each for each in before)
                self._move_reservation(event.reservation_id, suppliers)
            case _:
                pass

    def _apply_reservation_event(
        self, event: ReservationMade | ReservationMoved | ReservationOpened | ReservationEnded
    ) -> None:
        reservation_id = event.reservation_id
        match event:
            case ReservationMade() if not event.maintenance:
                self.add_reservation(event)
            case ReservationMoved():
                booked = self._booked[reservation_id]
                self._booked[reservation_id] = replace(booked, demand=event.reduce(booked.demand))
                if undrawn := self._undrawn.get(reservation_id):
                    undrawn.subtract(dict(event.reduced_by))
                self._move_reservation(reservation_id, event.suppliers)
            case ReservationOpened() if reservation_id in self._booked:
                self.open_reservation(reservation_id)
            case ReservationEnded():
                self._close_reservation(reservation_id)
                self._booked.pop(reservation_id, None)
                self._undrawn.pop(reservation_id, None)

    def _close_reservation(self, reservation_id: int) -> None:
        window = self._open_reservations.pop(reservation_id, None)
        if window is not None:
            self._post_holder(window)
            self._adjust_reserved(window.parts, -1)

    def _move_reservation(self, reservation_id: int, suppliers: tuple[str, ...]) -> None:
        self._booked[reservation_id] = replace(self._booked[reservation_id], suppliers=suppliers)
        if reservation_id in self._open_reservations:
            self._update_reserved(reservation_id)

    def _set_parts(self, allocation_id: int, parts: dict[str, tuple[str, int]]) -> None:
        """Post an allocation's usage so far, then replace its resources."""
        holder = self._holders[allocation_id]
        self._post_holder(holder)
        self._adjust_used(holder.parts, -1)
        self._draw(holder.drawn_from, holder.parts, -1)
        holder.parts = parts
        self._adjust_used(holder.parts, +1)
        self._draw(holder.drawn_from, holder.parts, +1)

    def _apply_quota_event(self, event: QuotaSet | QuotaDeleted) -> None:
        """Post accrued usage to the current payers before changing the quota tree."""
        if isinstance(event, QuotaDeleted):
            self._post_all_holders()
            self.payers.remove(event.name)
            return
        if self.payers.parents.get(event.name) != event.parent:
            self._post_all_holders()
        self.payers.set_parent(event.name, event.parent)

    # Posting

    def _adjust_used(self, parts: Mapping[str, tuple[str, int]], sign: int) -> None:
        for kind, (supplier, amount) in parts.items():
            self._post_supplier(supplier)
            self._suppliers[supplier].used[kind] += sign * amount

    def _adjust_reserved(self, parts: Mapping[str, tuple[str, int]], sign: int) -> None:
        for kind, (supplier, amount) in parts.items():
            self._post_supplier(supplier)
            self._suppliers[supplier].reserved[kind] += sign * amount

    def _draw(self, reservation_id: int, parts: Mapping[str, tuple[str, int]], sign: int) -> None:
        """Draw resources from an open reservation (`sign` +1) or return them (-1)."""
        if reservation_id in self._open_reservations:
            for kind, (_, amount) in parts.items():
                self._undrawn[reservation_id][kind] -= sign * amount
            self._update_reserved(reservation_id)

    def _update_reserved(self, reservation_id: int) -> None:
        """Charge an open reservation for its undrawn resources, except those at risk."""
        holder = self._open_reservations[reservation_id]
        booking = self._booked[reservation_id]
        self._post_holder(holder)
        self._adjust_reserved(holder.parts, -1)
        holder.parts = {
            kind: (supplier, max(0, self._undrawn[reservation_id][kind]))
            for (kind, _), supplier in zip(booking.demand, booking.suppliers, strict=True)
            if supplier
        }
        self._adjust_reserved(holder.parts, +1)

    def _post_supplier(self, supplier_id: str) -> None:
        """Post a supplier's capacity and usage since its last posting (supply side)."""
        supplier = self._suppliers[supplier_id]
        span_ms = self.now_ms - supplier.since_ms
        supplier.since_ms = self.now_ms
        if span_ms <= 0:
            return
        capacity = dict(supplier.capacity)
        free_account = IDLE if supplier.is_ready else OUT_OF_SERVICE
        for kind in dict.fromkeys([*capacity, *supplier.used, *supplier.reserved]):
            total = capacity.get(kind, 0)
            used = supplier.used[kind]
            reserved = supplier.reserved[kind]
            self.capacity[kind] += total * span_ms
            self._supplier_totals[USED, kind] += used * span_ms
            self._supplier_totals[RESERVED, kind] += reserved * span_ms
            free = total - used - reserved
            if free < 0:
                self.overdrawn[kind] -= free * span_ms
            elif free:
                group = {NODE: supplier_id, KIND: kind}.get(self.by, "")
                payer = self._bounded_group(group), ()
                self._lines[payer, free_account, kind, supplier.node_class] += free * span_ms

    def _post_holder(self, holder: _Holder) -> None:
        """Post a holder's usage since its last posting (consumption side)."""
        span_ms = self.now_ms - holder.since_ms
        holder.since_ms = self.now_ms
        if span_ms <= 0:
            return
        for kind, (supplier, amount) in holder.parts.items():
            node_class = self._suppliers[supplier].node_class
            payer = self._payer(holder, kind, supplier)
            self._lines[payer, holder.account, kind, node_class] += amount * span_ms
        if self.rates.mode != SUM and (holder.parts or holder.account == RESERVED):
            scaled_cost = self.rates.bill(self._billing_parts(holder)) * span_ms
            self._billed[self._payer(holder, "", ""), holder.account] += scaled_cost

    def _billing_parts(self, holder: _Holder) -> list[Part]:
        return [
            (kind, self._suppliers[supplier].node_class, amount)
            for kind, (supplier, amount) in holder.parts.items()
        ]

    def _payer(self, holder: _Holder, kind: str, supplier: str) -> _Payer:
        group = {
            TEAM: find_team(self.payers.path(holder.agent_type), self._level),
            AGENT_TYPE: holder.agent_type,
            AGENT: holder.agent_id,
            WORKFLOW: holder.workflow_id,
            NODE: supplier,
            KIND: kind,
            CAUSE: holder.cause,
        }[self.by]
        if not holder.has_owner and self.by in (TEAM, AGENT_TYPE, AGENT, WORKFLOW):
            group = ""
        is_shared = self.by == AGENT_TYPE and holder.account == RESERVED
        return self._bounded_group(group), self.payers.heirs(group) if is_shared else ()

    def _bounded_group(self, group: str) -> str:
        if group not in self._groups:
            if len(self._groups) >= GROUPS_MAX:
                return OTHERS
            self._groups[group] = None
        return group

    def _post_all_holders(self) -> None:
        for holder in (*self._open_reservations.values(), *self._holders.values()):
            self._post_holder(holder)

    # Results

    def close(self, until_ms: int) -> None:
        """Post all usage up to `until_ms`. Later events may still be added."""
        self.now_ms = max(self.now_ms, until_ms)
        self._post_all_holders()
        for supplier_id in self._suppliers:
            self._post_supplier(supplier_id)

    def lines(self) -> list[LedgerLine]:
        """Return the nonzero lines, sorted by group, account and kind."""
        return merge_gpu_models(self._lines_by_price_class())

    def _lines_by_price_class(self) -> list[LedgerLine]:
        totals: Counter[tuple[str, str, str, str]] = Counter()
        for (payer, account, kind, node_class), units in self._lines.items():
            for group, share in split_evenly(*payer, units):
                totals[group, account, kind, node_class] += share
        return [LedgerLine(*key, units) for key, units in sorted(totals.items()) if units]

    def kinds(self) -> list[str]:
        """Return the resource kinds with capacity or overdrawn usage in the period."""
        return sorted(kind for kind in self.capacity if self.capacity[kind] or self.overdrawn[kind])

    def costs(self) -> dict[tuple[str, str], int]:
        """Return the cost of each (group, account) in millionths, rounded once."""
        scaled_cost: Counter[tuple[str, str]] = Counter()
        for line in self._lines_by_price_class():
            if self.rates.mode == SUM or line.account not in (USED, RESERVED):
                cost = self.rates.scaled_cost(line.kind, line.node_class, line.unit_ms)
                scaled_cost[line.group, line.account] += cost
        for (payer, account), cost in self._billed.items():
            for group, share in split_evenly(*payer, cost):
                scaled_cost[group, account] += share
        return {key: to_micros(total) for key, total in sorted(scaled_cost.items())}

    def discrepancies(self) -> dict[str, int]:
        """Return the difference between the two sides by kind. Any entry indicates a bug."""
        posted: Counter[str] = Counter()
        by_account: Counter[tuple[str, str]] = Counter()
        for (_, account, kind, _), units in self._lines.items():
            posted[kind] += units
            by_account[account, kind] += units
        kinds = dict.fromkeys([*self.capacity, *self.overdrawn, *posted])
        imbalance = {
            kind: self.capacity[kind] + self.overdrawn[kind] - posted[kind] for kind in kinds
        }
        for account, kind in self._supplier_totals:
            imbalance[kind] = (
                imbalance.get(kind, 0)
                or self._supplier_totals[account, kind] - by_account[account, kind]
            )
        return {kind: difference for kind, difference in imbalance.items() if difference}


def _parts(demand: Vector, suppliers: Sequence[str]) -> dict[str, tuple[str, int]]:
    return {
        kind: (supplier, amount) for (kind, amount), supplier in zip(demand, suppliers, strict=True)
    }


def open_ledger(ledger: Ledger, state: State) -> None:
    """Seed the quota tree, fleet, reservations and live allocations. O(state size)."""
    fleet = state.fleet
    quotas = state.quotas
    ledger.migration_charged_once = state.rules_version >= RULES_4
    ledger.is_overlap_free = state.rules_version >= RULES_13
    ledger.is_drawn_once = state.rules_version >= RULES_14
    for row in quotas.rows_in_order():
        parent = quotas.parents[row]
        ledger.payers.set_parent(quotas.names[row], quotas.names[parent] if parent >= 0 else "")
    for row in fleet.rows_in_order():
        event = fleet.registered[row]
        assert event is not None, "fleet row has no registration event"
        node_class = price_class(event.attributes, event.devices)
        is_ready = fleet.states[row] == READY
        ledger.is_provider[event.node_id] = event.provider
        ledger.register(event.node_id, event.capacity, node_class, is_ready=is_ready)
    for reservation in state.reservations.by_id.values():
        ledger.add_reservation(reservation.event)
    for allocation_id, row in sorted(state.allocations.rows.items()):  # Originals come first.
        ledger.seed(allocation_id, _read_allocation(state, row))
    # Open reservations last: `undrawn` already excludes the allocations seeded above.
    for reservation_id, reservation in state.reservations.by_id.items():
        if reservation.open:
            undrawn = dict(reservation.event.demand)
            for row in state.allocations.by_reservation.get(reservation_id, ()):
                if ledger.is_drawn_once and state.allocations.get(row, "replaces"):
                    continue
                for kind, amount, _ in state.supplied_parts(row):
                    if state.kinds.names[kind] in undrawn:
                        undrawn[state.kinds.names[kind]] -= amount
            ledger.open_reservation(reservation_id, undrawn)


def _read_allocation(state: State, row: int) -> OpeningAllocation:
    allocations = state.allocations
    names = state.strings
    parts = {
        state.kinds.names[kind]: (state.fleet.ids[supplier], amount)
        for kind, amount, supplier in allocations.parts(row)
    }
    # A cancelled reservation's quota pays for the grace period of its draws.
    payer = state.quotas.names[allocations.get(row, "quota")]
    is_draw = allocations.get(row, "reservation_id")
    return OpeningAllocation(
        names.text(allocations.get(row, "agent")),
        names.text(allocations.get(row, "agent_type")) if is_draw else payer,
        names.text(allocations.get(row, "workflow")),
        allocations.get(row, "reservation_id"),
        allocations.get(row, "replaces"),
        parts,
        allocations.get(row, "ends_ms"),
    )


def find_team(path, level):
    """Return the quota at a depth of a path. Each quota directly under `default` is a team of its own."""
    is_own_team = level == 1 and path[1:2] == ("default",)
    return path[min(level + is_own_team, len(path) - 1)]
