"""Check grants and pending requests against the placement rules of docs/concepts/placement.md.

The choice among the allowed nodes is not checked here.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from raftalloc.core.machine import ApplyResult
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import Allocate, Constraint, Entry
from raftalloc.core.model.events import READY, Granted, Queued
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    Label,
    PlacementSpec,
    Spread,
)
from tests.core.oracle.constraints import holds
from tests.core.oracle.preemption import check_victim
from tests.core.oracle.reference import Request, Row, World, pick_devices


@dataclass
class PlacementOracle:
    """Call `observe` with each entry."""

    world: World = field(default_factory=World)
    requests: dict[int, Allocate | Queued] = field(default_factory=dict)
    options: dict[int, int] = field(default_factory=dict)
    """Each allocation's alternative, or 0 for the primary demand."""

    def observe(self, entry: Entry, applied: ApplyResult) -> None:
        self.world.past.pass_time(entry.at_ms)
        by_request: dict[int, list[Granted]] = {}
        for record in applied.events:
            event = record.event
            if isinstance(event, Queued):
                self.requests[event.request_id] = event
            if isinstance(event, Granted) and event.replaces:
                # A replacement follows the rules of its original, which still counts.
                moved = self.world.live[event.replaces].grant
                self.requests[event.request_id] = self.requests[moved.request_id]
                self.options[event.allocation_id] = self.options[event.replaces]
            elif isinstance(event, Granted):
                if event.request_id not in self.requests:
                    command = entry.envelopes[record.cause].command
                    assert isinstance(command, Allocate)
                    self.requests[event.request_id] = command
                self.options[event.allocation_id] = event.alternative
            # A draw goes where its reservation is, also when it migrates.
            if isinstance(event, Granted) and not event.reservation_id:
                self._check_grant(event, self.requests[event.request_id])
                if not event.replaces:
                    by_request.setdefault(event.request_id, []).append(event)
            if isinstance(event, events.Preempting) and event.preemptor > 0:
                check_victim(self.world, event)
            self.world.apply(event)
        for request_id, granted in by_request.items():
            self._check_gang(self.requests[request_id], granted)

    def _check_grant(self, event: Granted, source: Allocate | Queued) -> None:
        world, terms = self.world, source.terms
        options = [(source.demand, source.gpu_models)]
        options += [(other.demand, other.gpu_models) for other in terms.alternatives]
        demand, models = options[self.options[event.allocation_id]]
        if event.replaces:  # The original may have been resized.
            demand = world.live[event.replaces].grant.demand
        assert event.demand == demand
        assert set(terms.labels) <= set(event.labels)
        if not event.node_id:
            return
        row = world.rows[event.node_id]
        assert row.state == READY
        assert is_eligible(row, source.constraints, terms)
        for device, _ in event.devices:
            assert not models or row.event.devices[int(device)] in models
        for kind, amount in Request.of(replace(source, demand=demand)).on_node():
            assert world.free(event.node_id, kind) >= amount
        for rule in rules_of(terms):
            assert rule.soft or self.satisfies(event.node_id, source, rule), f"{rule} is broken"

    def satisfies(self, node_id: str, source: Allocate | Queued, rule: Spread | Affinity) -> bool:
        """Return whether a spread or affinity rule allows one more member on a node."""
        counts = self.counts(rule.key, rule.label)
        own_domain = self.domain(node_id, rule.key)
        own = rule.label in labels_of(source)
        if isinstance(rule, Spread):
            domains = [
                self.domain(row_id, rule.key)
                for row_id, row in self.world.rows.items()
                if row.state == READY and is_eligible(row, source.constraints, source.terms)
            ]
            known = [domain for domain in domains if domain is not None]
            return own_domain is not None and (
                counts[own_domain] + own - min(counts[each] for each in known) <= rule.max_skew
            )
        if rule.anti:
            return own_domain is None or not counts[own_domain]
        return own_domain is not None and bool(counts[own_domain] or (own and not counts.total()))

    def counts(self, key: str, label: Label) -> Counter[str]:
        """Count the live allocations with a label, by domain."""
        found: Counter[str] = Counter()
        for live in self.world.live.values():
            domain = self.domain(live.grant.node_id, key) if live.grant.node_id else None
            if domain is not None and label in labels_of(live.grant):
                found[domain] += 1
        return found

    def domain(self, node_id: str, key: str) -> str | None:
        if not key:
            return node_id
        return dict(self.world.rows[node_id].event.attributes).get(key)

    def _check_gang(self, source: Allocate | Queued, granted: Sequence[Granted]) -> None:
        if not source.gang:
            return
        terms = source.terms
        least = terms.gang_min or source.count
        assert least <= len(granted) <= source.count, "a gang started in part"
        assert len({grant.alternative for grant in granted}) == 1
        on_nodes = [grant for grant in granted if grant.node_id]
        domains = [self.domain(grant.node_id, terms.gang_key) for grant in on_nodes]
        if terms.gang_layout == GANG_STRICT_PACK and on_nodes:
            assert None not in domains
            assert len(set(domains)) == 1, "a strictly packed gang spans two domains"
        if terms.gang_layout == GANG_STRICT_SPREAD and on_nodes:
            assert None not in domains
            assert len(set(domains)) == len(on_nodes), "a strictly spread gang shares a domain"

    def pending_that_fit(self) -> list[int]:
        """Return the pending non-gang requests that fit, unless a plan, reservation or quota exists."""
        world = self.world
        limited = any(quota.limits for quota in world.quotas.values())
        if limited or world.plans or world.reservations:
            return []
        return [
            item_id
            for item_id, pending in world.waiting.items()
            if not pending.queued.gang and not pending.queued.reservation_id
            if any(self._fits_on(pending.queued, row_id) for row_id in world.in_order())
        ]

    def _fits_on(self, queued: Queued, row_id: str) -> bool:
        row, terms = self.world.rows[row_id], queued.terms
        if row.event.provider or row.state != READY:
            return False
        if not is_eligible(row, queued.constraints, terms):
            return False
        if not all(rule.soft or self.satisfies(row_id, queued, rule) for rule in rules_of(terms)):
            return False
        options = [(queued.demand, queued.gpu_models)]
        options += [(other.demand, other.gpu_models) for other in terms.alternatives]
        return any(self._has_capacity(row_id, demand, models) for demand, models in options)

    def _has_capacity(self, row_id: str, demand, models) -> bool:
        request = Request(demand, models, (), commands.BEST_FIT, "")
        if request.on_providers():
            return False  # Providers are not modelled here.
        free = self.world.devices_free(row_id)
        return (
            all(self.world.free(row_id, kind) >= amount for kind, amount in request.on_node())
            and pick_devices(free, self.world.rows[row_id].event.devices, request) is not None
        )


def rules_of(terms: PlacementSpec) -> list[Spread | Affinity]:
    return [*terms.spread, *terms.affinity]


def labels_of(source: Allocate | Queued | Granted) -> set[Label]:
    """Return the explicit and automatic labels."""
    given = source.labels if isinstance(source, Granted) else source.terms.labels
    implied = {(key, getattr(source, f"{key}_id", "")) for key in ("agent", "workflow")}
    return {*given, *implied, ("agent_type", source.agent_type)}


def is_eligible(row: Row, constraints: tuple[Constraint, ...], terms: PlacementSpec) -> bool:
    """Check attributes, pool and taints, ignoring capacity."""
    attributes = dict(row.event.attributes)
    return (
        not row.event.provider
        and all(holds(attributes.get(each.key), each) for each in constraints)
        and (not terms.pool or attributes.get("pool") == terms.pool)
        and all(is_tolerated(taint, terms) for taint in row.event.taints)
    )


def is_tolerated(taint: tuple[str, str], terms: PlacementSpec) -> bool:
    key, value = taint
    return any(
        each.key in ("", key) and (not each.values or value in each.values)
        for each in terms.tolerations
    )
