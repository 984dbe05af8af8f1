"""Views of reservations and of their templates."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace

from raftalloc.core import work
from raftalloc.core.model.events import AWAITING_NODE, MAINTENANCE, ReservationDefined
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import Reservation
from raftalloc.core.state.reservations import table as stored
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Occurrence:
    """A window of a template. It has a `reservation_id` if booked, otherwise a rejection `code`."""

    start_ms: int
    reservation_id: int = 0
    code: str = ""


@dataclass(frozen=True, slots=True)
class TemplateView:
    """A recurring reservation, or a conditional one that is not booked yet."""

    definition: ReservationDefined
    index: int
    is_triggered: bool
    through_ms: int
    occurrences: tuple[Occurrence, ...]


def reservation(state: State, reservation_id: int) -> Reservation | None:
    """Return the booked or open reservation that an ID stands for, or None."""
    group = state.reservations.resolve(reservation_id)
    if len(group) < 2:
        return _one_node(state, group[0]) if group else None
    nodes = tuple(_one_node(state, each) for each in group)
    risky = next((each for each in nodes if each.risk_reason), nodes[0])
    return replace(
        nodes[0],
        demand=_total(each.demand for each in nodes),
        remaining=_total(each.remaining for each in nodes),
        node_id="",
        suppliers=(),
        devices=(),
        risk_reason=risky.risk_reason,
        risk_node_id=risky.risk_node_id,
        nodes=nodes,
    )


def reservations(state: State, *, workflow_id: str = "") -> list[Reservation]:
    """Return booked and open reservations, ordered by ID."""
    groups = map(state.reservations.group, state.reservations.group_ids())
    ids = [
        group[0].event.reservation_id
        for group in groups
        if workflow_id in ("", group[0].event.workflow_id)
    ]
    return [found for each in ids if (found := reservation(state, each))]


def template(state: State, reservation_id: int) -> TemplateView | None:
    """Return a recurring or waiting conditional reservation, or None."""
    found = state.templates.by_id.get(reservation_id)
    if found is None:
        return None
    groups = work.counted(state.reservations.booked_by(reservation_id), 5)
    occurrences = [Occurrence(group[0].event.start_ms, group[0].group_id) for group in groups]
    occurrences += [Occurrence(at_ms, code=code) for at_ms, code in found.unbooked.items()]
    occurrences.sort(key=lambda each: each.start_ms)
    return TemplateView(
        found.event, found.index, found.is_triggered, found.through_ms, tuple(occurrences)
    )


def templates(state: State, *, workflow_id: str = "") -> list[TemplateView]:
    """Return recurring and waiting conditional reservations, ordered by ID."""
    found = (template(state, each) for each in work.counted(state.templates.by_id))
    return [each for each in found if each and workflow_id in ("", each.definition.workflow_id)]


def count_at_risk(state: State) -> int:
    return len(unserved_from_ms(state))


def unserved_from_ms(state: State) -> dict[int, int]:
    """Return the time from which each reservation at risk lacks its place, by ID.

    Upcoming ones that an elastic pool will serve are left out.
    """
    table = state.reservations
    times = {}
    for node_id in work.counted(table.maintenance_suppliers(), 5):
        for window in reversed(table.maintenance_on(node_id)):
            for rival in table.in_way_of(window):
                times[rival.event.reservation_id] = window.event.start_ms
    for reservation_id, risk in table.at_risk.items():
        if risk.reason != AWAITING_NODE or table.by_id[reservation_id].open:
            times[reservation_id] = table.by_id[reservation_id].event.start_ms
    return times


def count_unbooked(state: State) -> int:
    """Count the occurrences and triggered reservations that could not be booked."""
    return sum(len(each.unbooked) for each in state.templates.by_id.values())


def _total(vectors: Iterable[Vector]) -> Vector:
    totals = Counter[str]()
    for vector in vectors:
        totals.update(dict(vector))
    return tuple(sorted(totals.items()))


def _one_node(state: State, found: stored.Reservation) -> Reservation:
    work.spend(15)
    event = found.event
    risk_reason, risk_node_id = _find_risk(state, found)
    remaining: Vector = tuple(sorted(pair for pair in found.remaining.items() if pair[1]))
    return Reservation(
        reservation_id=event.reservation_id,
        open=found.open,
        agent_id=event.agent_id,
        agent_type=event.agent_type,
        workflow_id=event.workflow_id,
        principal=event.principal,
        priority=event.priority,
        demand=event.demand,
        remaining=remaining,
        node_id=event.node_id,
        suppliers=event.suppliers,
        devices=event.devices,
        start_ms=event.start_ms,
        end_ms=event.end_ms,
        index=found.index,
        risk_reason=risk_reason,
        risk_node_id=risk_node_id,
        pool=event.pool,
        shared_with=event.shared_with,
        idle_ms=event.idle_ms,
        template_id=event.template_id,
        maintenance=event.maintenance,
        gpu_models=event.gpu_models,
    )


def _find_risk(state: State, found: stored.Reservation) -> tuple[str, str]:
    """Return the reason and the supplier, also for one that keeps its place until a maintenance window."""
    event = found.event
    if risk := state.reservations.at_risk.get(event.reservation_id):
        return risk.reason, risk.node_id
    for supplier in () if event.maintenance else found.supplier_ids():
        for window in state.reservations.maintenance_on(supplier):
            if found.overlaps(window.event.start_ms, window.until_ms):
                return MAINTENANCE, supplier
    return "", ""
