"""Invariants of reservations and their draws."""

from dataclasses import replace

from raftalloc.core.model import commands, events
from tests.core.oracle import admission
from tests.core.oracle.reference import Request, Reservation, World, parts


def check_event(world: World, event: events.Event) -> None:
    match event:
        case events.ReservationMade():
            _check_booking(world, event)
        case events.ReservationOpened():
            assert world.reservations[event.reservation_id].made.start_ms <= world.now_ms
        case events.ReservationAtRisk():
            _check_cannot_move(world, world.reservations[event.reservation_id], event.node_id)
        case events.ReservationEnded():
            reservation = world.reservations[event.reservation_id]
            assert not world.draws(reservation), "a reservation ended before its draws"
            if event.reason in (events.COMPLETED, events.BROKEN):
                assert reservation.made.end_ms <= world.now_ms
                assert (event.reason == events.BROKEN) == ("" in reservation.made.suppliers)


def _without_victims(world: World, priority: int) -> World:
    """Remove the notified allocations, and those that a reservation of this priority may preempt."""
    if world.queue.preemption == commands.NO_PREEMPTION:
        priority = 0
    staying = {
        allocation_id: live
        for allocation_id, live in world.live.items()
        if live.grant.reservation_id
        or not (live.preempt_ms or (live.grant.priority < priority and not live.grant.protected))
    }
    return world.variant(live=staying)


def _check_booking(world: World, made: events.ReservationMade) -> None:
    """A booking prefers the best fit in free capacity. `check_guarantees` covers the other cases."""
    window = Request.of(made), made.start_ms, made.end_ms
    assert not _without_victims(world, made.priority).window_over_quota(*window)
    if (
        not (world.plans or world.holds(made.priority))
        and not world.window_over_quota(*window)
        and not world.waits_above(made)
    ):
        assert world.place_window(*window) in (None, (made.node_id, made.suppliers, made.devices))


def _check_cannot_move(world: World, reservation: Reservation, failed: str) -> None:
    made = reservation.made
    missing = tuple((kind, amount) for row, kind, amount in parts(made) if row == failed)
    others = world.variant(rows={name: row for name, row in world.rows.items() if name != failed})
    request = replace(Request.of(made), demand=missing)
    place = others.place_window(request, max(made.start_ms, world.now_ms), made.end_ms)
    yields = "" in made.suppliers and world.holds(made.priority)
    assert place is None or yields, f"at risk, but fits on {place}"


def check_guarantees(world: World) -> None:
    """Every supplier of a reservation must be able to serve it at its start."""
    bookings = [each.made for each in world.reservations.values()]
    for made in bookings:
        at_ms = max(made.start_ms, world.now_ms)
        priority = max(each.priority for each in bookings if each.start_ms <= at_ms)
        cleared = _without_victims(world, priority)
        for row, kind, _ in parts(made):
            assert not row or world.rows[row].is_serving, f"{row} cannot serve {made}"
            assert not row or cleared.free(row, kind, at_ms) >= 0, f"{row} is overbooked: {made}"
        assert not made.node_id or admission.matches(world, made.node_id, made.constraints)
        for device, _ in made.devices:
            assert cleared.devices_free(made.node_id, at_ms)[int(device)] >= 0, made


def check_imposed_ends(world: World) -> None:
    """An imposed end lies within some reservation's window, unless a notice or a migration fixes it."""
    bookings = [each.made for each in world.reservations.values()]
    for allocation_id, live in world.live.items():
        if live.has_imposed_end and not (live.preempt_ms or world.original_of(live)):
            is_booked = any(made.start_ms <= live.ends_ms <= made.end_ms for made in bookings)
            is_extended = live.ends_ms > live.grant.ends_ms  # Its holder may have chosen it.
            assert is_booked or is_extended or live.grant.replaces, (
                f"{allocation_id} ends for nothing"
            )


def check_draw(world: World, grant: events.Granted, source: admission.Source) -> None:
    reservation = world.reservations[grant.reservation_id]
    made = reservation.made
    assert reservation.open
    assert made.principal == grant.principal
    assert grant.ends_ms == min(admission.end_of(world, source) or made.end_ms, made.end_ms)
    assert not grant.node_id or admission.matches(world, grant.node_id, source.constraints)
    for row, kind, amount in parts(grant):
        assert world.undrawn(reservation)[kind] >= amount, "the reservation is overdrawn"
        assert row == reservation.supplier(kind)
        assert world.rows[row].is_serving
        assert world.vacant(row, kind) >= amount
    for device, units in grant.devices:
        assert world.undrawn_devices(reservation)[int(device)] >= units
