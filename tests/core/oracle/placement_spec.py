"""What the terms of a request allow, judged by loops over everything: of each grant, and of whoever waits.

Written from docs/concepts/placement.md, as `reference` is from the design: it takes the events one by one, and asks of
each grant in the world as it was before it. Which of the allowed nodes is taken is not asked here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from raftalloc.core.machine import ApplyResult
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import Allocate, Constraint, Entry
from raftalloc.core.model.events import READY, Granted, Queued
from raftalloc.core.model.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    Label,
    PlacementSpec,
    Spread,
)
from tests.core.oracle.constraints import holds
from tests.core.oracle.reference import Row, Wish, World, pick_devices


@dataclass
class Judge:
    """Fed with `observe`, entry by entry."""

    world: World = field(default_factory=World)
    asked: dict[int, Allocate | Queued] = field(default_factory=dict)
    options: dict[int, int] = field(default_factory=dict)
    """By allocation: what was asked (0), or which alternative to it."""

    def observe(self, entry: Entry, applied: ApplyResult) -> None:
        """Check and take in everything that one entry did."""
        self.world.past.pass_time(entry.at_ms)
        together: dict[int, list[Granted]] = {}
        for happened in applied.events:
            event = happened.event
            if isinstance(event, Queued):
                self.asked[event.request_id] = event
            if isinstance(event, Granted) and event.replaces:
                # It stands elsewhere for one member, by the same terms, while that one still counts.
                moved = self.world.live[event.replaces].grant
                self.asked[event.request_id] = self.asked[moved.request_id]
                self.options[event.allocation_id] = self.options[event.replaces]
                self._granted(event, self.asked[event.request_id])
            elif isinstance(event, Granted) and not event.reservation_id:
                if event.request_id not in self.asked:
                    command = entry.envelopes[happened.cause].command
                    assert isinstance(command, Allocate)
                    self.asked[event.request_id] = command
                self.options[event.allocation_id] = event.alternative
                self._granted(event, self.asked[event.request_id])
                together.setdefault(event.request_id, []).append(event)
            if isinstance(event, events.Preempting):
                self._preempting(event)
            self.world.take(event)
        for request_id, granted in together.items():
            self._whole(self.asked[request_id], granted)

    # -- a grant -----------------------------------------------------------------------------------

    def _granted(self, event: Granted, asks: Allocate | Queued) -> None:
        world, terms = self.world, asks.terms
        options = [(asks.demand, asks.gpu_models)]
        options += [(other.demand, other.gpu_models) for other in terms.alternatives]
        demand, models = options[self.options[event.allocation_id]]
        assert event.demand == demand
        assert set(terms.labels) <= set(event.labels)
        if not event.node_id:
            return
        row = world.rows[event.node_id]
        assert row.state == READY
        assert may_ever_stand(row, asks.constraints, terms)
        for device, _ in event.devices:
            assert not models or row.event.devices[int(device)] in models
        for kind, amount in Wish.of(replace(asks, demand=demand)).on_node():
            assert world.free(event.node_id, kind) >= amount
        for rule in rules_of(terms):
            assert rule.soft or self.stands_well(event.node_id, asks, rule), f"{rule} is broken"

    def stands_well(self, node_id: str, asks: Allocate | Queued, rule: Spread | Affinity) -> bool:
        """Whether one more member may stand there, by one rule about others."""
        counts = self.counts(rule.key, rule.label)
        mine = self.domain(node_id, rule.key)
        own = rule.label in labels_of(asks)
        if isinstance(rule, Spread):
            domains = [
                self.domain(row_id, rule.key)
                for row_id, row in self.world.rows.items()
                if row.state == READY and may_ever_stand(row, asks.constraints, asks.terms)
            ]
            there = [domain for domain in domains if domain is not None]
            return mine is not None and (
                counts[mine] + own - min(counts[each] for each in there) <= rule.max_skew
            )
        if rule.anti:
            return mine is None or not counts[mine]
        return mine is not None and bool(counts[mine] or (own and not counts.total()))

    def counts(self, key: str, label: Label) -> Counter[str]:
        """Live allocations with a label, by domain."""
        found: Counter[str] = Counter()
        for live in self.world.live.values():
            domain = self.domain(live.grant.node_id, key) if live.grant.node_id else None
            if domain is not None and label in labels_of(live.grant):
                found[domain] += 1
        return found

    def domain(self, node_id: str, key: str) -> str | None:
        """The value of the attribute; without a key the node itself."""
        if not key:
            return node_id
        return dict(self.world.rows[node_id].event.attributes).get(key)

    # -- a gang ------------------------------------------------------------------------------------

    def _whole(self, asks: Allocate | Queued, granted: Sequence[Granted]) -> None:
        if not asks.gang:
            return
        terms = asks.terms
        least = terms.gang_min or asks.count
        assert least <= len(granted) <= asks.count, "a gang started in part"
        assert len({grant.alternative for grant in granted}) == 1
        on_nodes = [grant for grant in granted if grant.node_id]
        domains = [self.domain(grant.node_id, terms.gang_key) for grant in on_nodes]
        if terms.gang_layout == GANG_STRICT_PACK and on_nodes:
            assert None not in domains
            assert len(set(domains)) == 1, "a strictly packed gang stands on two domains"
        if terms.gang_layout == GANG_STRICT_SPREAD and on_nodes:
            assert None not in domains
            assert len(set(domains)) == len(on_nodes), "two of a strictly spread gang meet"

    # -- victims -----------------------------------------------------------------------------------

    def _preempting(self, event: events.Preempting) -> None:
        live, waits = self.world.live[event.allocation_id], self.world.waiting[event.preemptor]
        assert live.grant.priority < waits.queued.priority
        assert not live.grant.protected
        assert not live.grant.reservation_id
        assert not waits.queued.terms.spread
        assert not waits.queued.terms.affinity

    # -- who waits ---------------------------------------------------------------------------------

    def lone_ones_that_fit(self) -> list[int]:
        """Waiting requests, not gangs, a member of which could stand somewhere at this moment, whoever is ahead.

        Only where nobody is promised anything, no window is booked, and no quota could be in the way.
        """
        world = self.world
        limited = any(quota.limits for quota in world.quotas.values())
        if limited or world.promises or world.windows:
            return []
        return [
            ident
            for ident, waits in world.waiting.items()
            if not waits.queued.gang and not waits.queued.reservation_id
            if any(self._could_stand(waits.queued, row_id) for row_id in world.in_order())
        ]

    def _could_stand(self, queued: Queued, row_id: str) -> bool:
        row, terms = self.world.rows[row_id], queued.terms
        if row.event.provider or row.state != READY:
            return False
        if not may_ever_stand(row, queued.constraints, terms):
            return False
        if not all(rule.soft or self.stands_well(row_id, queued, rule) for rule in rules_of(terms)):
            return False
        options = [(queued.demand, queued.gpu_models)]
        options += [(other.demand, other.gpu_models) for other in terms.alternatives]
        return any(self._has_room(row_id, demand, models) for demand, models in options)

    def _has_room(self, row_id: str, demand, models) -> bool:
        wish = Wish(demand, models, (), commands.BEST_FIT, "")
        if wish.on_providers():
            return False  # of no account here
        free = self.world.devices_free(row_id)
        return (
            all(self.world.free(row_id, kind) >= amount for kind, amount in wish.on_node())
            and pick_devices(free, self.world.rows[row_id].event.devices, wish) is not None
        )


def rules_of(terms: PlacementSpec) -> list[Spread | Affinity]:
    """Those about others."""
    return [*terms.spread, *terms.affinity]


def labels_of(asks: Allocate | Queued | Granted) -> set[Label]:
    """Those it was given, and those that every allocation has."""
    given = asks.labels if isinstance(asks, Granted) else asks.terms.labels
    implied = {(key, getattr(asks, f"{key}_id", "")) for key in ("agent", "workflow")}
    return {*given, *implied, ("agent_type", asks.agent_type)}


def may_ever_stand(row: Row, constraints: tuple[Constraint, ...], terms: PlacementSpec) -> bool:
    """By attributes and taints, whatever is free."""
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
