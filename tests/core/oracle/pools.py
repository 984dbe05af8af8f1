"""An independent model of pool isolation, built from events alone."""

from raftalloc.core.model import commands, events
from raftalloc.core.model.fleet.pools import PoolDeleted, PoolEviction, PoolSet


class IsolationAudit:
    """Checks each event against the pools and the quota tree as they were at that moment."""

    def __init__(self):
        self.parents = {"default": "root"}
        self.pool_of, self.providers, self.tenants = {}, set(), {}
        self.live, self.pending, self.reserved, self.plans, self.evictions = {}, {}, {}, {}, {}
        self.victims = {}

    def is_open(self, agent_type, supplier):
        tenants = self.tenants.get(self.pool_of[supplier])
        name = agent_type
        while tenants and name and name not in tenants:
            name = self.parents.get(name, "" if name == "root" else "default")
        return bool(name)

    def allows(self, agent_type, pool, constraints, supplier):
        """Return whether a supplier is open to a tenant and, if a node, is where it asked to be."""
        actual = self.pool_of[supplier]
        is_wanted = pool in ("", actual) and all(
            (actual in each.values) == (each.operator == commands.IN) for each in constraints
        )
        return self.is_open(agent_type, supplier) and (is_wanted or supplier in self.providers)

    def _allows_grant(self, grant, supplier):
        saved = grant.wish
        return self.allows(grant.agent_type, saved.terms.pool, saved.constraints, supplier)

    def _allows_booking(self, booking, suppliers):
        where = booking.agent_type, booking.pool, booking.constraints
        return all(self.allows(*where, each) for each in suppliers if each)

    def observe(self, event):
        self._observe_configuration(event)
        self._observe_allocations(event)
        self._observe_commitments(event)

    def _observe_configuration(self, event):
        match event:
            case events.QuotaSet():
                self.parents[event.name] = event.parent
            case events.QuotaDeleted():
                del self.parents[event.name]
            case events.NodeRegistered():
                self.pool_of[event.node_id] = dict(event.attributes).get("pool", "")
                self.providers.update([event.node_id] * event.provider)
            case PoolSet():
                self.tenants[event.name] = event.dedicated_to
            case PoolDeleted():
                del self.tenants[event.name]
            case PoolEviction():
                self.evictions[event.eviction_id] = event.node_id

    def _observe_allocations(self, event):
        match event:
            case events.Granted():
                assert all(self._allows_grant(event, each) for each in event.suppliers), event
                self.live[event.allocation_id] = event, dict(_parts(event))
            case events.Resized():
                grant, before = self.live[event.allocation_id]
                for (kind, supplier), amount in _parts(event):
                    has_grown = amount > before.get((kind, supplier), 0)
                    assert not has_grown or self.is_open(grant.agent_type, supplier), event
                self.live[event.allocation_id] = grant, dict(_parts(event))
            case events.Preempting():
                self.victims[event.allocation_id] = event.preemptor
            case events.Spared() | events.Ended():
                self.victims.pop(event.allocation_id, None)

    def _observe_commitments(self, event):
        match event:
            case events.Queued():
                self.pending[event.request_id] = event
            case events.ReservationMade():
                assert self._allows_booking(event, event.suppliers), event
                self.reserved[event.reservation_id] = event, event.suppliers
            case events.ReservationMoved():
                booking, before = self.reserved[event.reservation_id]
                assert self._allows_booking(booking, set(event.suppliers) - set(before)), event
                self.reserved[event.reservation_id] = booking, event.suppliers
            case events.ReservationAtRisk():
                booking, before = self.reserved[event.reservation_id]
                left = tuple(each for each in before if each != event.node_id)
                self.reserved[event.reservation_id] = booking, left
            case events.ReservationEnded():
                self.reserved.pop(event.reservation_id, None)

    def check_settled(self, planned_suppliers):
        """Check what is promised after an entry. `planned_suppliers` is keyed by request ID."""
        for booking, suppliers in self.reserved.values():
            assert self._allows_booking(booking, suppliers), booking
        for request_id, suppliers in planned_suppliers.items():
            request = self.pending[request_id]
            where = request.agent_type, request.terms.pool, request.constraints
            assert all(self.allows(*where, each) for each in suppliers), request
        for allocation_id, preemptor in self.victims.items():
            if preemptor in self.evictions:
                self._check_eviction_victim(allocation_id, self.evictions[preemptor])
            elif preemptor > 0:  # It serves a claim or reservation, whose place was just checked.
                assert preemptor in planned_suppliers or preemptor in self.reserved

    def _check_eviction_victim(self, allocation_id, node_id):
        """A victim must be misplaced, or in a gang that had a member on the node."""
        grant, parts = self.live[allocation_id]
        if grant.wish.gang_size:
            gang = [each for each, _ in self.live.values() if each.wish == grant.wish]
            assert any(node_id in each.suppliers for each in gang), grant
        else:
            assert node_id in {supplier for _, supplier in parts}, grant
            assert not self._allows_grant(grant, node_id), grant


def _parts(event):
    pairs = zip(event.demand, event.suppliers, strict=True)
    return [((kind, supplier), amount) for (kind, amount), supplier in pairs]
