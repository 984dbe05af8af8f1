"""The plans of all pending requests, indexed by request and by supplier."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Protocol

from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start

PLANNED_STARTS_MAX = 256
"""Maximum planned starts. With the rule `firm_claims`, claims do not count. Overdue requests have
limits of their own, in `scheduler.order.overdue`.
"""


class ProtectedStarts(Protocol):
    """The planned starts that a placement must respect, looked up lazily per supplier.

    In this module, a `node_id` parameter may also be the ID of a provider.
    """

    def on_supplier(self, node_id: str, /) -> Sequence[PlannedStart]:
        """Return the plans that use a node or provider."""

    def possible_on_supplier(self, node_id: str, /) -> Sequence[PlannedStart]:
        """Return at least those plans, without the cost of ranking their requests."""


class NoPlannedStarts:
    """An empty `ProtectedStarts`."""

    def on_supplier(self, _node_id: str, /) -> Sequence[PlannedStart]:
        return ()

    possible_on_supplier = on_supplier


NO_PLANNED_STARTS = NoPlannedStarts()


class SelectedStarts:
    """A `ProtectedStarts` of given plans."""

    def __init__(self, plans: Sequence[PlannedStart]) -> None:
        self._plans = plans

    def on_supplier(self, node_id: str, /) -> Sequence[PlannedStart]:
        return [plan for plan in self._plans if node_id in plan.amounts]

    possible_on_supplier = on_supplier


class PlannedStarts:
    """All planned starts by request ID, in creation order. Implements `ProtectedStarts`.

    Attributes:
        unchecked: Requests whose plan may have become invalid, as when a supplier changed.
            `scheduler.backfill.validation` checks them. Derived.
        claims: Requests whose plan is a claim. Derived.
        with_spare_kinds: Requests whose plan has spare kinds. Derived.
        version: Incremented on every change. Derived.
        dropped_count: Incremented when a plan is dropped or replaced. Derived.
    """

    def __init__(self) -> None:
        self.by_id: dict[int, PlannedStart] = {}
        self.unchecked: dict[int, None] = {}
        self.claims: dict[int, None] = {}
        self.with_spare_kinds: dict[int, None] = {}
        self.version = 0
        self.dropped_count = 0
        self._by_supplier: dict[str, dict[int, None]] = {}
        self._first_missed = self.version, 0

    def add(self, event: Promised) -> None:
        """Add a plan, replacing the request's previous one."""
        self.drop(event.request_id)  # This increments `version` even if there was no plan.
        plan = build_planned_start(event)
        self.by_id[event.request_id] = plan
        if plan.kind.is_claim:
            self.claims[event.request_id] = None
        if event.spare_kinds:
            self.with_spare_kinds[event.request_id] = None
        for node_id in plan.amounts:
            self._by_supplier.setdefault(node_id, {})[event.request_id] = None

    def drop(self, request_id: int) -> PlannedStart | None:
        """Remove and return a request's plan, if any."""
        plan = self.by_id.pop(request_id, None)
        self.dropped_count += plan is not None
        self.version += 1
        self.unchecked.pop(request_id, None)
        self.claims.pop(request_id, None)
        self.with_spare_kinds.pop(request_id, None)
        for node_id in plan.amounts if plan else ():
            self._unindex(node_id, request_id)
        return plan

    def consume(self, granted: Granted) -> tuple[str, ...]:
        """Remove the member closest to a grant from its request's plan; return its suppliers.

        This serves the claim of an array, whose identical members start one by one. A gang's
        members may differ, but they start together and the whole plan is dropped instead.
        """
        plan = self.by_id[granted.request_id]
        event = plan.event
        member = _closest_member(event, granted)
        (node_id,), nodes_left = _split(event.nodes, member, event.members)
        used_suppliers, suppliers_left = _split(event.suppliers, member, event.members)
        used_devices, devices_left = _split(event.devices, member, event.members)
        # Update the totals in place, since rebuilding them for each member would be quadratic.
        for device, units in used_devices:
            _reduce(plan.devices, node_id, int(device), units)
        for (kind, amount), supplier in zip(event.demand, used_suppliers, strict=True):
            if supplier == UNPLACED:  # `build_planned_start` leaves it out of the totals.
                continue
            _reduce(plan.amounts, supplier, kind, amount)
            if supplier not in plan.amounts:
                self._unindex(supplier, event.request_id)
        rest = replace(
            event,
            members=len(nodes_left),
            nodes=nodes_left,
            suppliers=suppliers_left,
            devices=devices_left,
        )
        self.by_id[event.request_id] = replace(plan, event=rest)
        self.version += 1
        return used_suppliers

    def _unindex(self, node_id: str, request_id: int) -> None:
        del self._by_supplier[node_id][request_id]
        if not self._by_supplier[node_id]:
            del self._by_supplier[node_id]

    def first_missed_ms(self) -> int:
        """Return the earliest `missed_ms` of any plan, or 0 if there is none."""
        version, missed_ms = self._first_missed
        if version != self.version:
            missed_ms = min((plan.missed_ms for plan in self.by_id.values()), default=0)
            self._first_missed = self.version, missed_ms
        return missed_ms

    def on_supplier(self, node_id: str) -> Sequence[PlannedStart]:
        """Return the plans that use a node or provider."""
        return [self.by_id[request_id] for request_id in self._by_supplier.get(node_id, ())]

    possible_on_supplier = on_supplier

    def suppliers(self) -> Collection[str]:
        """Return the nodes and providers that some plan uses, in no particular order."""
        return self._by_supplier.keys()

    def mark_unchecked(self, node_id: str, until_ms: int = 0) -> None:
        """Flag the plans on a changed supplier for revalidation.

        If the change lasts only until `until_ms`, skip plans that start then or later. Zero means
        permanent.
        """
        for request_id in self._by_supplier.get(node_id, ()):
            if not until_ms or self.by_id[request_id].event.start_ms < until_ms:
                self.unchecked[request_id] = None

    def mark_all_unchecked(self) -> None:
        """Flag every plan for revalidation."""
        self.unchecked.update(dict.fromkeys(self.by_id))


def _closest_member(event: Promised, granted: Granted) -> int:
    """Return the index of the planned member that a grant replaces.

    Prefer the first member with the grant's placement, then the last member on the grant's node, then
    the last member of all.
    """
    kind_count = len(event.demand)
    device_count = len(event.devices) // event.members
    member = -1  # The latest member found on the grant's node, if any.
    while True:
        try:  # `index` skips the members on other nodes much faster than a loop would.
            member = event.nodes.index(granted.node_id, member + 1)
        except ValueError:
            return member if member >= 0 else event.members - 1
        devices = event.devices[member * device_count : (member + 1) * device_count]
        if devices != granted.devices:
            continue
        suppliers = event.suppliers[member * kind_count : (member + 1) * kind_count]
        # The granted GPUs must leave the plan, so a match on them wins even if the providers differ.
        if device_count or suppliers == granted.suppliers:
            return member


def _split[T](
    items: tuple[T, ...], member: int, members: int
) -> tuple[tuple[T, ...], tuple[T, ...]]:
    """Return one member's share of `items`, and the rest."""
    size = len(items) // members
    start = member * size
    end = (member + 1) * size
    return items[start:end], items[:start] + items[end:]


def _reduce[T](totals: dict[str, dict[T, int]], supplier: str, key: T, amount: int) -> None:
    """Subtract from a total, and drop the entries that become empty."""
    totals[supplier][key] -= amount
    if not totals[supplier][key]:
        del totals[supplier][key]
    if not totals[supplier]:
        del totals[supplier]
