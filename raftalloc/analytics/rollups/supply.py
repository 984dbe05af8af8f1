"""Fold the capacity, state and measured load of nodes and providers."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.facts import NO_LEVELS, Facts, Level
from raftalloc.analytics.rollups.frames import (
    AMOUNT,
    AT,
    Columns,
    Frame,
    aggregate,
    concatenate,
    factorize,
    take,
)
from raftalloc.analytics.rollups.labels import Site, registered_site, supply_labels
from raftalloc.analytics.rollups.measures import KIND, NODE, NODE_CLASS, POOL, Measure
from raftalloc.core.model.events import (
    READY,
    NodeMeasured,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
)
from raftalloc.core.model.quantities import GPU, Vector
from raftalloc.core.state.fleet.node_load import FULL_UTILIZATION

SupplyEvent = NodeRegistered | NodeStateChanged | NodeRemoved | NodeMeasured
_CELL: Final = (NODE, NODE_CLASS, POOL, KIND)
UNREADY: Final = Measure("unready", is_level=True, dimensions=_CELL, wide=())
"""The capacity that is not ready, plus the unallocated units of the GPUs that are out of service. It
only serves to derive `out_of_service`, and is not stored."""
_FREE: Final = "free"
_BALANCE_TERMS: Final = (
    (measures.CAPACITY, 1, 0),
    (measures.ALLOCATED, -1, 0),
    (measures.RESERVED, -1, 0),
    (UNREADY, 0, 1),
)
"""Each measure's factor in the free and in the unready amount."""


class _Supplier(NamedTuple):
    site: Site
    capacity: Vector
    is_ready: bool = True
    shares: Vector = ()
    closed_units: int = 0


class FleetSupply:
    """The nodes and providers, and the free amount of each of their kinds."""

    def __init__(self) -> None:
        self.suppliers: dict[str, _Supplier] = {}
        self._balances = Frame({}, {})

    def apply(self, at_ms: int, event: SupplyEvent, facts: Facts) -> None:
        old = new = self.suppliers.get(event.node_id)
        if isinstance(event, NodeRegistered):
            new = _Supplier(registered_site(event), event.capacity, *(old[2:] if old else ()))
        elif old is None or isinstance(event, NodeRemoved):
            new = None
        elif isinstance(event, NodeStateChanged):
            new = old._replace(is_ready=event.state == READY)
        else:
            new = old._replace(shares=event.shares)
        facts.replace(at_ms, _levels(old), _levels(new))
        if new is None:
            self.suppliers.pop(event.node_id, None)
        else:
            self.suppliers[event.node_id] = new

    def close_cards(self, at_ms: int, node_id: str, units: int, facts: Facts) -> None:
        """Set the result of `ClosedCards.units` for a node."""
        if (old := self.suppliers.get(node_id)) and old.closed_units != units:
            self.suppliers[node_id] = new = old._replace(closed_units=units)
            facts.replace(at_ms, _levels(old), _levels(new))

    def post_levels(self, at_ms: int, sign: int, facts: Facts) -> None:
        """Take back (-1) or restore (+1) all levels."""
        for supplier in self.suppliers.values():
            for measure, labels, amount in _levels(supplier):
                facts.add(at_ms, measure, labels, sign * amount)

    def derive(self, facts: Facts) -> None:
        """Add the changes of `out_of_service` and `overdrawn` that follow from the other facts.

        Both depend on the sign of a supplier's free amount, so its changes are replayed in order.
        """
        changes = _balance_changes(facts)
        if not changes:
            return
        if len(self._balances):
            opening = facts.names.adopt(self._balances)
            before_ms = min(int(part[AT].min()) for part in changes) - 1
            opening[AT] = np.full(len(self._balances), before_ms)
            changes.append(opening)
        else:
            before_ms = -1
        cells = aggregate(concatenate(changes), (_FREE, UNREADY.name))
        self._replay(cells, before_ms, facts)

    def _replay(self, changes: Columns, opening_ms: int, facts: Facts) -> None:
        """Accumulate changes that are sorted by cell and time, and keep the closing balances."""
        count = len(changes[AT])
        _, cells = factorize([changes[name] for name in _CELL], count)
        is_first = np.diff(cells, prepend=-1) != 0
        firsts = np.flatnonzero(is_first)
        for name in (_FREE, UNREADY.name):
            # The running sum may wrap around, but the difference within a cell is exact.
            steps = changes[name].astype(np.int64)
            running = steps.cumsum()
            changes[name] = running - (running - steps)[firsts][cells]
        free = changes[_FREE]
        is_unready = changes[UNREADY.name] != 0
        for measure, level in (
            (measures.OUT_OF_SERVICE, np.maximum(np.minimum(free, changes[UNREADY.name]), 0)),
            (measures.OVERDRAWN, np.maximum(-free, 0)),
        ):
            steps = np.where(is_first, level, np.diff(level, prepend=0))
            rows = np.flatnonzero((steps != 0) & (changes[AT] != opening_ms))
            facts.add_columns(measure, take(changes, rows), steps[rows])
        del changes[AT]
        closing = take(changes, np.roll(is_first, -1) & ((free != 0) | is_unready))
        self._balances = facts.names.frame(closing, (_FREE, UNREADY.name))

    def save(self) -> dict[str, Any]:
        # The previous release reads these records too, and knows only their first fields.
        suppliers = {name: each[:-1] for name, each in self.suppliers.items()}
        closed = {name: each[-1] for name, each in self.suppliers.items() if each.closed_units}
        return {"suppliers": suppliers, "closed": closed, "balances": self._balances.pack()}

    def load(self, saved: Mapping[str, Any]) -> None:
        self.suppliers = {name: _Supplier(*each) for name, each in saved["suppliers"].items()}
        for name, units in saved.get("closed", {}).items():
            self.suppliers[name] = self.suppliers[name]._replace(closed_units=units)
        self._balances = Frame.unpack(saved["balances"])


def _levels(supplier: _Supplier | None) -> Sequence[Level]:
    if supplier is None:
        return NO_LEVELS
    levels: list[Level] = []
    shares = dict(supplier.shares)
    for kind, capacity in supplier.capacity:
        labels = supply_labels(supplier.site, kind)
        levels.append((measures.CAPACITY, labels, capacity))
        unready = 0 if supplier.is_ready else capacity
        if unready := unready + (supplier.closed_units if kind == GPU else 0):
            levels.append((UNREADY, labels, unready))
        if kind in shares:
            levels.append((measures.MEASURED, labels, capacity * shares[kind] // FULL_UTILIZATION))
            levels.append((measures.MEASURED_CAPACITY, labels, capacity))
    return levels


def _balance_changes(facts: Facts) -> list[Columns]:
    changes = []
    for measure, free, unready in _BALANCE_TERMS:
        if (columns := facts.columns(measure)) is not None:
            keys = {name: columns[name] for name in (*_CELL, AT)}
            amounts = columns[AMOUNT]
            changes.append({**keys, _FREE: amounts * free, UNREADY.name: amounts * unready})
    return changes
