"""Compare the state's query views with the reference model."""

from raftalloc.core.machine import next_due_ms
from raftalloc.core.query import reservations as reservation_views
from raftalloc.core.query import views
from raftalloc.core.state.root import State
from tests.core.oracle.reference import World


def check_views(state: State, world: World) -> None:
    assert state.now_ms == world.now_ms
    assert state.live_count() == len(world.live)
    assert state.pending_count() == len(world.waiting)
    for row_id in world.rows:
        _check_node(state, world, row_id)
    for name in world.quotas:
        quota = views.quota(state, name)
        assert quota is not None
        used = {k: world.charged(name, k) for k in [*world.known_kinds()]}
        named = dict(world.quotas[name].limits)
        for total in world.limits_of(name).keys() - named.keys():
            # A kind shows the usage that its limit is compared with.
            used[total.removesuffix(".*")] = world.charged(name, total)
        assert dict(quota.used) == {kind: amount for kind, amount in used.items() if amount}
    shown = views.allocations(state, limit=len(world.live) + 1)
    assert [a.allocation_id for a in shown] == sorted(world.live)
    for allocation in shown:
        live = world.live[allocation.allocation_id]
        assert allocation.demand == live.grant.demand
        assert allocation.suppliers == live.grant.suppliers
        assert allocation.devices == live.grant.devices
        assert (allocation.expires_ms, allocation.ends_ms) == (live.expires_ms, live.ends_ms)
    waiting = views.pending_requests(state, limit=len(world.waiting) + 1)
    assert [w.request_id for w in waiting] == sorted(world.waiting)
    ranks = {i: world.rank(w) for i, w in world.waiting.items()}
    order = sorted(ranks.values())
    for each in waiting:
        assert order[each.position - 1] == ranks[each.request_id]
        assert views.pending_request(state, each.request_id) == each
    _check_reservations(state, world)
    _check_next_deadline(state, world)


def _check_node(state: State, world: World, row_id: str) -> None:
    row, node = world.rows[row_id], views.node(state, row_id)
    assert node is not None
    assert node.state == row.state
    report = world.reports.get(row_id)
    shown = node.measured, node.measured_until_ms
    assert shown == ((report.event.shares, report.event.until_ms) if report else ((), 0))
    kept = state.fleet.load_reports.by_row.get(state.fleet.row(row_id))
    assert dict(kept.beyond if kept else ()) == (report.beyond if report else {})
    used = dict(node.used)
    held = dict(node.held)
    for kind in world.known_kinds():
        free = row.capacity.get(kind, 0) - used.get(kind, 0) - held.get(kind, 0)
        free -= sum(card.units for card in node.withheld) * (kind == "gpu")
        assert free == world.free(row_id, kind)


def _check_reservations(state: State, world: World) -> None:
    shown = reservation_views.reservations(state)
    assert [r.reservation_id for r in shown] == sorted(world.reservations)
    for each in shown:
        reservation = world.reservations[each.reservation_id]
        left = world.undrawn(reservation) if reservation.open else {}
        assert dict(each.remaining) == {kind: amount for kind, amount in left.items() if amount}
        assert (each.node_id, each.suppliers) == (
            reservation.made.node_id,
            reservation.made.suppliers,
        )


def _check_next_deadline(state: State, world: World) -> None:
    """The next timer must not be later than any deadline in the model."""
    times = [live.deadline_ms for live in world.live.values()]
    times += [pending.queued.deadline_ms for pending in world.waiting.values()]
    for reservation in world.reservations.values():
        times.append(reservation.made.end_ms if reservation.open else reservation.made.start_ms)
    times += [row.deadline_ms for row in world.rows.values()]
    times += [report.event.until_ms for report in world.reports.values()]
    times += [tried.retry_ms for tried in world.drains.values()]
    earliest = min((t for t in times if t), default=0)
    due = next_due_ms(state)
    assert not earliest or 0 < due <= earliest
