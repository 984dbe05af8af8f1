"""Keep the capacity model up to date from the fold's events and facts."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import numpy as np

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.batch import BatchDecoder
from raftalloc.analytics.rollups.capacity.blocked_requests import BlockedRequests
from raftalloc.analytics.rollups.capacity.inventory import Inventory, InventoryEvent, Series
from raftalloc.analytics.rollups.capacity.limits import LimitEvent, QuotaLimits
from raftalloc.analytics.rollups.capacity.peaks import ALLOCATED, DEMAND, Maxima, Peaks, find_peaks
from raftalloc.analytics.rollups.capacity.upcoming import Upcoming
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import (
    AMOUNT,
    AT,
    Array,
    Columns,
    Names,
    concatenate,
    take,
)
from raftalloc.analytics.rollups.labels import Labels
from raftalloc.analytics.rollups.measures import KIND, NODE, Measure
from raftalloc.analytics.rollups.reservations import Reservations
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import LEAST_WASTE
from raftalloc.core.model.events import (
    DEADLINE,
    Event,
    EventRecord,
    Queued,
    ReservationMade,
    Resized,
    Withdrawn,
)
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.scheduling.saved_request import decode_saved_request

REVIEW_INTERVAL_MS: Final = 10_000
REVIEW_BURST: Final = 30
"""While requests are blocked, each entry is reviewed until this token bucket runs out."""

ROAMING: Final = "roaming"
"""The trait of work that named no pool, and so could have run in another."""
PARTICULAR: Final = "particular"
"""The trait of work that needs more from a node than enough free capacity."""
ANY_MODEL: Final = "any_model"
"""The trait of work that was not confined to one GPU model."""
UNTRACEABLE: Final = "untraceable"
"""The trait of work whose placement cannot be retraced from the history of allocations."""
BACKFILLED: Final = "backfilled"
"""The trait of a quota path whose requests declared a duration and queued beside others.

It also applies to the quotas below that path."""
_TRAITS: Final = (ROAMING, PARTICULAR, ANY_MODEL, UNTRACEABLE)


class CapacityTracker:
    """The recorded side of the capacity model.

    Attributes:
        since_ms: The time from which it has been kept. It is None in rollups from release 0.2.0,
            until `seeding.adopt_inventory` supplies the details that they lack.
        sizes: The largest allocation, by segment and kind.
        traits: The days on which work had a trait, by segment or quota path, and trait.
        is_stale: Whether there have been events since the last review.
    """

    def __init__(self, labels: Labels, reservations: Reservations) -> None:
        self._labels = labels
        self._reservations = reservations
        self.inventory, self.limits = Inventory(), QuotaLimits()
        self.upcoming = Upcoming(self.inventory, reservations)
        self.blocked_requests = BlockedRequests(self.inventory, self.limits, labels)
        self.allocated, self.demand = Peaks(ALLOCATED), Peaks(DEMAND)
        self.sizes, self.traits = Maxima(), Maxima()
        self.since_ms: int | None = None
        self.is_stale = self._is_suspended = False
        self._next_review_ms = 0

    def start(self, since_ms: int, events: Iterable[Event] = ()) -> None:
        self.since_ms = since_ms
        self.blocked_requests.epoch = self.allocated.epoch = self.demand.epoch = str(since_ms)
        for event in events:
            self.apply(since_ms, event, Facts(Names()))

    def apply(self, at_ms: int, event: Event, facts: Facts) -> None:
        """Apply a rare event, before the other parts of the fold do."""
        if self.since_ms is None:
            return
        if isinstance(event, Queued):
            self.blocked_requests.queue(at_ms, event)
            pending = self.blocked_requests.requests
            if event.duration_ms and len(pending) > 1 and (group := pending.get(event.request_id)):
                self.traits.add((group.form.path, BACKFILLED), at_ms, 1)
        elif isinstance(event, Withdrawn) and event.reason == DEADLINE:
            self.blocked_requests.time_out(at_ms, event.request_id, event.count, facts)
        elif isinstance(event, InventoryEvent):
            self.inventory.apply(at_ms, event)
        elif isinstance(event, LimitEvent) and (name := self.limits.apply(event)):
            self.blocked_requests.changed_ms[name] = at_ms
        elif isinstance(event, Resized | ReservationMade):
            rows = self._rows(event.suppliers)
            self._mark(at_ms, rows, PARTICULAR)
            self._mark(at_ms, rows, UNTRACEABLE)
            self.inventory.used_ms[rows[rows >= 0]] = at_ms
            if isinstance(event, ReservationMade):
                self.upcoming.starts_ms[event.reservation_id] = event.start_ms

    def grant(self, at_ms: int, events: BatchDecoder, names: Names) -> None:
        """Record the traits of a batch of grants."""
        node_ids, inverse = names.distinct(events.strings("node_id"))
        rows = self._rows(node_ids)[inverse]
        requests, inverse = names.distinct(events.nested("wish"))
        found = np.array(list(map(_find_traits, requests))).T
        for trait, has_trait in zip(_TRAITS, found, strict=True):
            if has_trait.any():
                self._mark(at_ms, rows[has_trait[inverse]], trait)

    def absorb(self, at_ms: int, facts: Facts) -> None:
        """Apply the changes of use among some facts, and add their peaks."""
        inventory = self.inventory
        allocated, reserved = self.charge(facts)
        if allocated:
            self._record_sizes(at_ms, allocated)
            peaks = dict(find_peaks(inventory, allocated, inventory.totals(inventory.allocated)))
            self.allocated.observe(at_ms, peaks, facts)
        if parts := list(filter(None, (allocated, reserved))):
            changes = concatenate(parts)
            self.is_stale = True
            inventory.used_ms[changes[NODE]] = at_ms
            if reserved or self._reservations.bookings:
                peaks = dict(find_peaks(inventory, changes, self._held()))
            self.demand.observe(at_ms, peaks, facts)

    def charge(self, facts: Facts) -> tuple[Columns, Columns]:
        """Apply the allocated and reserved amounts, and return their changes by row and column."""
        return (
            self._charge(facts, measures.ALLOCATED, self.inventory.allocated),
            self._charge(facts, measures.RESERVED, self.inventory.reserved),
        )

    def take_review(self, at_ms: int) -> bool:
        """Return whether blocked requests are due for a review, and if so spend a token."""
        is_blocked = self.blocked_requests.groups or self.blocked_requests.rejections
        if not (self.is_stale and is_blocked) or at_ms < self._next_review_ms:
            return False
        full_ms = at_ms - REVIEW_BURST * REVIEW_INTERVAL_MS
        self._next_review_ms = max(self._next_review_ms, full_ms) + REVIEW_INTERVAL_MS
        return True

    def review(self, at_ms: int, facts: Facts) -> None:
        """Update the causes and levels. All facts until `at_ms` must have been absorbed."""
        self.is_stale = False
        if self._is_suspended:
            return
        inventory = self.inventory
        inventory.drop_removed()
        rejected = self.blocked_requests.review(at_ms, self.upcoming.at(at_ms), facts)
        demand = self._held() + self.blocked_requests.backlog
        self.allocated.set_levels(at_ms, inventory.totals(inventory.allocated), facts)
        self.demand.set_levels(at_ms, dict(demand), facts)
        self.demand.observe(at_ms, demand + rejected, facts)

    def begin_hour(self, at_ms: int, facts: Facts) -> None:
        self.blocked_requests.begin_hour()
        self.upcoming.forget_ended()
        for peaks in (self.allocated, self.demand):
            peaks.begin_hour(at_ms, facts)

    def begin_day(self, oldest_ms: int) -> None:
        """Drop what no report can use, given the oldest time that the rollups cover."""
        for maxima in (self.sizes, self.traits, self.allocated, self.demand):
            maxima.forget_before(oldest_ms)
        # Quota names come and go, so a deleted quota's trait passes to its parent.
        quotas = self._labels.payers.parents
        for path, trait in list(self.traits.by_key):
            if trait == BACKFILLED and len(path) > 1 and path[-1] not in quotas:
                self.traits.merge((path, trait), into=(path[:-1], trait))

    def post_levels(self, at_ms: int, sign: int, facts: Facts) -> None:
        """Take back (-1) or restore (+1) all levels. The next review restores those of the peaks."""
        self._is_suspended = sign < 0
        self.is_stale = True
        self.blocked_requests.post_levels(at_ms, sign, facts)
        for peaks in (self.allocated, self.demand):
            peaks.set_levels(at_ms, {}, facts)

    def _held(self) -> Counter[Series]:
        inventory = self.inventory
        kinds = len(self.inventory.kinds)
        held = inventory.allocated[:, :kinds] + inventory.reserved[:, :kinds]
        return Counter(inventory.totals(held))

    def _rows(self, node_ids: Iterable[str]) -> Array:
        return np.fromiter(map(self.inventory.fleet.row, node_ids), np.int64)

    def _charge(self, facts: Facts, measure: Measure, amounts: Array) -> Columns:
        changes = facts.columns(measure)
        if changes is None or self.since_ms is None:
            return {}
        self.limits.charge(changes, facts.names)
        node_ids, inverse = facts.names.distinct(changes[NODE])
        rows = self._rows(node_ids)[inverse]
        kinds, inverse = facts.names.distinct(changes[KIND])
        columns = np.array([self.inventory.kinds.get(kind, -1) for kind in kinds])[inverse]
        changes = {NODE: rows, KIND: columns, AT: changes[AT], AMOUNT: changes[AMOUNT]}
        if not (is_known := (rows >= 0) & (columns >= 0)).all():
            changes = take(changes, is_known)
        cells = changes[NODE] * amounts.shape[1] + changes[KIND]
        np.add.at(amounts.reshape(-1), cells, changes[AMOUNT])
        return changes if len(cells) else {}

    def _record_sizes(self, at_ms: int, changes: Columns) -> None:
        inventory = self.inventory
        sizes = changes[AMOUNT]
        kinds = inventory.kinds.decoded
        segments = inventory.segments.decoded
        largest = np.zeros(len(segments) * len(kinds), np.int64)
        cells = inventory.segment_of[changes[NODE]] * len(kinds) + changes[KIND]
        np.maximum.at(largest, cells, sizes)
        for cell in np.flatnonzero(largest).tolist():
            key = segments[cell // len(kinds)], kinds[cell % len(kinds)]
            self.sizes.add(key, at_ms, largest.item(cell))
        if GPU in inventory.kinds:
            is_fraction = (changes[KIND] == inventory.kinds[GPU]) & (abs(sizes) < DEVICE_UNITS)
            self._mark(at_ms, changes[NODE][is_fraction], PARTICULAR)

    def _mark(self, at_ms: int, rows: Array, trait: str) -> None:
        inventory = self.inventory
        for code in np.flatnonzero(np.bincount(inventory.segment_of[rows[rows >= 0]])).tolist():
            self.traits.add((inventory.segments.decoded[code], trait), at_ms, 1)

    def save(self) -> dict[str, Any] | None:
        """Return a checkpoint, after a review. Use is not saved: `charge` restores it."""
        if self.since_ms is None:
            return None
        events = (*self.inventory.events(), *self.limits.quotas.values())
        return {
            "since_ms": self.since_ms,
            "events": entries.encode_events([EventRecord(event, 0) for event in events]),
            "starts_ms": self.upcoming.starts_ms,
            "maxima": (self.sizes.by_key, self.traits.by_key),
            **{name: part.save() for name, part in self._parts().items()},
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        records = entries.decode_events(saved["events"])
        self.start(saved["since_ms"], (each.event for each in records))
        self.sizes.by_key, self.traits.by_key = saved["maxima"]
        self.upcoming.starts_ms = saved.get("starts_ms", {})
        for name, part in self._parts().items():
            part.load(saved[name])

    def _parts(self) -> dict[str, Any]:
        """Return the parts by their keys in a checkpoint, which are stored."""
        return {
            "inventory": self.inventory,
            "shortages": self.blocked_requests,
            "allocated": self.allocated,
            "demand": self.demand,
        }


def _find_traits(saved_request: str) -> tuple[bool, ...]:
    """Return whether a grant has each of `_TRAITS`."""
    request = decode_saved_request(saved_request)
    terms = request.terms
    return (
        not terms.pool,
        bool(request.constraints or terms.has_topology_rules or terms.gang_layout),
        len(request.gpu_models) != 1,
        bool(terms.scorers) or request.policy == LEAST_WASTE,
    )
