"""Check pools and reservations after every entry, against a model built from the events alone."""

from collections import Counter, defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core.model import events as ev
from raftalloc.core.model.fleet.pools import ORDERED, REMOVED, PoolNodeChanged, PoolSet
from raftalloc.core.model.scheduling.waits import CapacityAwaited, CapacityWaitEnded
from tools.simulation.oracles.templates import SeriesOracle, TriggerOracle
from tools.simulation.oracles.violation import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.service.fsm.engine import AppliedEntry


class PoolOracle:
    """Passes each entry to the oracles below and to those in templates.py."""

    def __init__(self, counts: Counter[str]) -> None:
        self.guarantees = GuaranteeOracle(counts)
        self.orders = OrderOracle(counts)
        self._isolation = IsolationOracle(counts)
        self._triggers = TriggerOracle(counts)
        self._series = SeriesOracle(counts)
        self._pending: dict[int, ev.Queued] = {}
        self._waits: dict[int, CapacityAwaited] = {}
        self._templates: dict[int, ev.ReservationDefined] = {}

    def on_entry(self, entry: AppliedEntry) -> None:
        for record in entry.events:
            event = record.event
            self._follow_queue(event)
            self._isolation.observe(event, self.guarantees)
            self.guarantees.observe(event, entry.at_ms)
            if isinstance(event, PoolNodeChanged):
                pool = self._isolation.pools[event.pool]
                self.orders.observe(event, pool, self._members_waiting_for(pool))
        self._isolation.check_bookings(self.guarantees.bookings.values())
        self.guarantees.check(entry.at_ms)
        self._triggers.on_entry(entry, {each.workflow_id for each in self._pending.values()})
        self._series.on_entry(entry)

    def _follow_queue(self, event: ev.Event) -> None:
        match event:
            case ev.Queued():
                self._pending[event.request_id] = event
            case ev.Granted() if event.request_id in self._pending:
                request = self._pending.pop(event.request_id)
                if request.started + 1 < request.count:
                    self._pending[event.request_id] = replace(request, started=request.started + 1)
            case ev.ReservationDefined():
                self._templates[event.reservation_id] = event
            case CapacityAwaited():
                self._waits[event.owner_id] = event
            case CapacityWaitEnded():
                del self._waits[event.owner_id]
            case ev.Withdrawn():
                self._pending.pop(event.request_id, None)

    def _members_waiting_for(self, pool: PoolSet) -> int:
        waiting = [(each.agent_type, each.count - each.started) for each in self._pending.values()]
        bookings = self.guarantees.bookings.values()
        waiting += [(each.agent_type, 1) for each in bookings if not each.node_id]
        waiting += [
            (each.agent_type, each.nodes)
            for key, each in self._templates.items()
            if key in self._waits and each.nodes > 0
        ]
        sources = {each.node_id for each in self._waits.values()} - {""}
        waiting += [
            (each.agent_type, 1)
            for each in self.guarantees.grants.values()
            if each.node_id in sources
        ]
        return sum(count for tenant, count in waiting if self._isolation.admits(pool.name, tenant))


class IsolationOracle:
    """No grant, growth or reservation lands in a pool that is closed to its tenant."""

    def __init__(self, counts: Counter[str]) -> None:
        self.pools: dict[str, PoolSet] = {}
        self._counts = counts
        self._parents: dict[str, str] = {}
        self._pool_of: dict[str, str] = {}

    def admits(self, pool: str, tenant: str) -> bool:
        tenants = self.pools[pool].dedicated_to if pool in self.pools else ()
        while tenant and tenant not in tenants:
            tenant = self._parents.get(tenant, "")
        return bool(tenant) or not tenants

    def observe(self, event: ev.Event, guarantees: GuaranteeOracle) -> None:
        match event:
            case PoolSet():
                self.pools[event.name] = event
            case ev.QuotaSet():
                self._parents[event.name] = event.parent
            case ev.NodeRegistered():
                self._pool_of[event.node_id] = dict(event.attributes).get("pool", "")
            case ev.Granted():
                self._check(f"allocation {event.allocation_id}", event)
                self._counts["pool-grants"] += bool(self._pool_of.get(event.node_id))
            case ev.Resized():
                before = guarantees.grants[event.allocation_id]
                if any(amount > dict(before.demand).get(kind, 0) for kind, amount in event.demand):
                    self._check(f"growth of {event.allocation_id}", before)

    def check_bookings(self, bookings: Iterable[ev.ReservationMade]) -> None:
        for booking in bookings:
            if not booking.maintenance:
                self._check(f"reservation {booking.reservation_id}", booking)

    def _check(self, subject: str, holder: ev.Granted | ev.ReservationMade) -> None:
        for node_id in holder.suppliers:
            pool = self._pool_of.get(node_id, "")
            if not self.admits(pool, holder.agent_type):
                raise Violation("isolation", f"{subject} of {holder.agent_type} is in pool {pool}")


class GuaranteeOracle:
    """A reservation is open throughout its window, and only preempted work may hold its capacity.

    It may lose its node with a report, but not to overbooking: the workload never shrinks a node.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self.bookings: dict[int, ev.ReservationMade] = {}
        self.grants: dict[int, ev.Granted] = {}
        self._counts = counts
        self._open: set[int] = set()
        self._under_notice: set[int] = set()
        self._capacity: dict[str, dict[str, int]] = {}
        self._used: dict[str, Counter[tuple[int, str]]] = defaultdict(Counter)
        """The amounts of each node's grants that have no notice, by (reservation ID or 0, kind)."""

    def observe(self, event: ev.Event, at_ms: int) -> None:
        if isinstance(event, (ev.Granted, ev.Resized, ev.Ended, ev.Preempting, ev.Spared)):
            self._add_use(event.allocation_id, -1)
            self._see_allocation(event)
            self._add_use(event.allocation_id, 1)
            if isinstance(event, ev.Granted):
                self._check_in_service(event)
        elif isinstance(event, ev.NodeRegistered):
            self._capacity[event.node_id] = dict(event.capacity)
        else:
            self._see_reservation(event, at_ms)

    def _add_use(self, allocation_id: int, sign: int) -> None:
        grant = self.grants.get(allocation_id)
        if grant is None or allocation_id in self._under_notice:
            return
        used = self._used[grant.node_id]
        for kind, amount in grant.demand:
            key = grant.reservation_id, kind
            used[key] += sign * amount
            if not used[key]:
                del used[key]

    def _see_allocation(self, event: ev.Event) -> None:
        match event:
            case ev.Granted():
                self.grants[event.allocation_id] = event
                self._counts["drawn"] += bool(event.reservation_id)
            case ev.Resized():
                grant = self.grants[event.allocation_id]
                self.grants[event.allocation_id] = replace(grant, demand=event.demand)
            case ev.Ended():
                del self.grants[event.allocation_id]
            case ev.Preempting():
                self._under_notice.add(event.allocation_id)
            case ev.Spared():
                self._under_notice.discard(event.allocation_id)

    def _see_reservation(self, event: ev.Event, at_ms: int) -> None:
        match event:
            case ev.ReservationMade():
                self.bookings[event.reservation_id] = event
            case ev.ReservationMoved():
                self._bind(event.reservation_id, event.node_id, event.suppliers)
            case ev.ReservationChanged():
                self.bookings[event.reservation_id] = event.of(self.bookings[event.reservation_id])
                self._counts["changed"] += 1
            case ev.ReservationAtRisk():
                if event.reason == ev.OVERBOOKED:
                    raise Violation("guarantee", f"{event.reservation_id} loses {event.node_id}")
                self._bind(event.reservation_id, "", ())
            case ev.ReservationOpened():
                self._open.add(event.reservation_id)
                self._counts["opened"] += 1
            case ev.ReservationEnded() if event.reservation_id in self.bookings:
                booking = self.bookings.pop(event.reservation_id)
                self._open.discard(event.reservation_id)
                is_early = not 0 < booking.end_ms <= at_ms
                if is_early and event.reason not in (ev.CANCELLED, ev.UNUSED, ev.REPLACED):
                    raise Violation(
                        "guarantee", f"{event.reservation_id} ends early: {event.reason}"
                    )

    def _check_in_service(self, grant: ev.Granted) -> None:
        for booking in map(self.bookings.__getitem__, self._open):
            if booking.maintenance and booking.node_id == grant.node_id:
                raise Violation("guarantee", f"{grant.allocation_id} starts during maintenance")

    def _bind(self, reservation_id: int, node_id: str, suppliers: tuple[str, ...]) -> None:
        booking = self.bookings[reservation_id]
        self.bookings[reservation_id] = replace(booking, node_id=node_id, suppliers=suppliers)

    def check(self, at_ms: int) -> None:
        taken: dict[str, Counter[str]] = {}
        for reservation_id, booking in self.bookings.items():
            is_open = reservation_id in self._open
            if is_open != (booking.start_ms <= at_ms) or 0 < booking.end_ms <= at_ms:
                raise Violation("guarantee", f"{reservation_id} misses an edge of its window")
            if is_open and booking.node_id and not booking.maintenance:
                taken.setdefault(booking.node_id, Counter()).update(dict(booking.demand))
        for node_id, amounts in taken.items():
            for (reservation_id, kind), amount in self._used[node_id].items():
                source = self.bookings.get(reservation_id)
                if source is None or source.node_id != node_id:
                    amounts[kind] += amount
            for kind, amount in amounts.items():
                # Providers supply the kinds that the node lacks.
                if amount > self._capacity[node_id].get(kind, amount):
                    raise Violation("guarantee", f"open reservations on {node_id} lack {kind}")


class OrderOracle:
    """A node is ordered once, for a need that no open order covers, and one caller learns of it."""

    def __init__(self, counts: Counter[str]) -> None:
        self.stages: dict[str, str] = {}
        self._counts = counts
        self._owners: dict[str, str] = {}

    def observe(self, event: PoolNodeChanged, pool: PoolSet, waiting: int) -> None:
        is_known = event.node_id in self.stages
        self.stages[event.node_id] = event.stage
        self._counts[f"node-{event.stage.lower()}"] += 1
        if event.stage != ORDERED:
            return
        if is_known:
            raise Violation("orders", f"{event.node_id} is ordered twice")
        stages = Counter(self.stages.values())
        if stages[ORDERED] > max(waiting, pool.min_nodes):
            raise Violation("orders", f"{stages[ORDERED]} nodes are on order for {waiting} members")
        if stages.total() - stages[REMOVED] > pool.max_nodes:
            raise Violation("orders", f"{event.node_id} exceeds the maximum of {pool.name}")

    def on_orders_returned(self, caller: str, node_ids: list[str]) -> None:
        """Record the nodes that one `ScalePool` call told its caller to create."""
        for node_id in node_ids:
            if node_id not in self.stages:
                raise Violation("orders", f"{caller} gets {node_id}, which was never ordered")
            if node_id in self._owners:
                raise Violation("orders", f"{self._owners[node_id]} and {caller} get {node_id}")
            self._owners[node_id] = caller
