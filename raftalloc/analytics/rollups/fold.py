"""Fold event blocks into rollups.

Rare events are applied one by one as they arrive. Grants, renewals and ends are set aside and applied as columns
when the minute ends, the batch is full, a label changes or a query needs them.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, Final, get_args

import numpy as np

from raftalloc.analytics.gaps import Skipped, add_skipped, find_skipped
from raftalloc.analytics.rollups.activity import ActivityEvent, count_activity
from raftalloc.analytics.rollups.allocations import Allocations
from raftalloc.analytics.rollups.batch import EventBatch
from raftalloc.analytics.rollups.capacity.inventory import InventoryEvent
from raftalloc.analytics.rollups.capacity.limits import LimitEvent
from raftalloc.analytics.rollups.capacity.needs import rejected_requests
from raftalloc.analytics.rollups.capacity.tracker import CapacityTracker
from raftalloc.analytics.rollups.chunks import ChunkStore
from raftalloc.analytics.rollups.closed_cards import CardEvent
from raftalloc.analytics.rollups.demand import Demand
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import Array, Frame, Names, pack, unpack
from raftalloc.analytics.rollups.labels import Labels, registered_site
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, MINUTE_MS
from raftalloc.analytics.rollups.refused_models import count_refused_models
from raftalloc.analytics.rollups.reservations import ReservationEvent, Reservations
from raftalloc.analytics.rollups.supply import FleetSupply, SupplyEvent
from raftalloc.analytics.rollups.waits import Waits
from raftalloc.analytics.rollups.writer import Limits, Writer
from raftalloc.core.codec import entries
from raftalloc.core.encoding.results import EVENTS
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.accounting.price_history import effective_times
from raftalloc.core.model.accounting.pricing import (
    CLASS_ATTRIBUTE,
    split_price_class,
)
from raftalloc.core.model.cluster.operations import RetentionSuspended, TimeConfirmed
from raftalloc.core.model.events import (
    Detached,
    Ended,
    Event,
    Granted,
    LeaderTook,
    NodeMeasured,
    NodeRegistered,
    NodeRemoved,
    Preempting,
    Prioritized,
    Queued,
    QuotaDeleted,
    QuotaSet,
    Refused,
    Renewed,
    Resized,
    RulesSwitched,
    Spared,
    Withdrawn,
)
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.rules import RULES_14
from raftalloc.core.state.quotas.tree import DEFAULT

BATCH_EVENTS_MAX: Final = 30_000
_BATCH_BLOCKS_MAX: Final = 5_000
_BATCH_BYTES_MAX: Final = 4 << 20
"""A batch keeps the string table of each of its blocks."""
_SPARE_NAMES: Final = 100_000
"""Growth of the dictionary at which the values that are no longer used are removed."""
_BATCHED: Final = (Granted, Renewed, Ended)
_SINGLE: Final = (
    *get_args(CardEvent | SupplyEvent | ReservationEvent | ActivityEvent),
    *(RetentionSuspended, TimeConfirmed, PricesSet, RulesSwitched),
    *(Queued, Prioritized, Withdrawn, Preempting, Spared, Resized, Detached),
    *(QuotaSet, QuotaDeleted, LeaderTook),
)
_CAPACITY_ONLY: Final = tuple(
    each for each in get_args(InventoryEvent | LimitEvent) if each not in _SINGLE
)
_SINGLE_TYPE_IDS: Final = dict.fromkeys(EVENTS.type_ids[each] for each in _SINGLE + _CAPACITY_ONLY)


class Fold:
    """The rollups' position in the log, and everything needed to continue from there.

    Attributes:
        index: The last block added.
        chain: The hash chain at `index`.
        now_ms: The time of that block.
        complete_from_ms: The time from which no event was missed.
        guessing_until: The last index folded from an estimated opening state (see `seeding`).
        events: The number of events added since this object was created.
        skipped: The periods in which nothing is counted, oldest first.
        knows_gpu_models: False after a checkpoint of version 0.2, until `add_gpu_models`.
    """

    def __init__(self, store: ChunkStore, limits: Limits, checkpoint: bytes = b"") -> None:
        """Start before the first entry, or from the result of `save`."""
        self.index = self.now_ms = self.complete_from_ms = self.guessing_until = self.events = 0
        self.chain: bytes = entries.CHAIN_START
        self.skipped: list[Skipped] = []
        self.names = Names()
        self.labels = Labels()
        self.supply = FleetSupply()
        self.reservations = Reservations(self.labels)
        self.capacity = CapacityTracker(self.labels, self.reservations)
        self.demand = Demand(self.labels, self.capacity.blocked_requests.change)
        self.waits = Waits(self.labels, self.demand)
        self.knows_gpu_models = True
        self.allocations = Allocations(self.names, self.labels, self.reservations)
        self.writer = Writer(store, limits, self.names)
        self.facts = Facts(self.names)
        self._batches = [EventBatch(each) for each in _BATCHED]
        self._resizes: list[tuple[int, Resized]] = []
        self._detachments: list[tuple[int, Detached]] = []
        self._batch_events = self._batch_blocks = self._batch_bytes = 0
        self._names_limit = _SPARE_NAMES
        if checkpoint:
            self._load(unpack(checkpoint))
        else:
            self.capacity.start(0)

    def follows(self, block: entries.Block) -> bool:
        """Return whether a block is the next one, with none missing before it."""
        return block.chain == entries.next_chain(self.chain, block.index, block.entry, block.events)

    def add(self, block: entries.Block) -> None:
        """Add the next block."""
        strings, type_ids, tables = entries.unpack_events(block.events)
        events = _decode_single_events(strings, type_ids, tables)
        for event in events:
            if isinstance(event, RetentionSuspended | TimeConfirmed):
                self.writer.is_time_in_doubt = isinstance(event, RetentionSuspended)
            elif type(event) is LeaderTook:
                if skipped := find_skipped(event, self.now_ms, block.at_ms):
                    self._skip(skipped)
                self._stop_overdue(block.at_ms)
        self.advance(block.at_ms)
        if events:
            self.apply(events)
            rejections = [event for event in events if type(event) is Refused]
            for rejection, command in rejected_requests(block, rejections):
                self.capacity.blocked_requests.reject(self.now_ms, rejection, command)
            count_refused_models(self.now_ms, block, rejections, self.labels, self.facts)
        for batch in self._batches:
            if table := tables.get(batch.type_id):
                batch.add(block.index, self.now_ms, table, strings)
        self.index = block.index
        self.chain = block.chain
        self.events += len(type_ids)
        self._batch_events += len(type_ids)
        self._batch_blocks += 1
        self._batch_bytes += len(block.events)
        self.capacity.is_stale = True
        if self.capacity.take_review(self.now_ms):
            self.review()
        elif (
            self._batch_events >= BATCH_EVENTS_MAX
            or self._batch_blocks >= _BATCH_BLOCKS_MAX
            or self._batch_bytes >= _BATCH_BYTES_MAX
        ):
            self.flush()

    def advance(self, at_ms: int) -> None:
        """Move the time forward. Facts are written before their minute is left."""
        at_ms = max(at_ms, self.now_ms)
        if at_ms // MINUTE_MS != self.now_ms // MINUTE_MS or self.writer.first_ms is None:
            self.review()
            self.writer.advance(at_ms)
            if at_ms // HOUR_MS != self.now_ms // HOUR_MS:
                self.labels.begin_hour()
                self.capacity.begin_hour(at_ms, self.facts)
                self.demand.forget_unused_forms()
                self.labels.sites = {
                    name: each.site for name, each in self.supply.suppliers.items()
                }
            if at_ms // DAY_MS != self.now_ms // DAY_MS:
                self.capacity.begin_day(self.writer.oldest_kept_ms(at_ms))
        self.now_ms = at_ms

    def apply(self, events: Sequence[Event]) -> None:
        """Apply the rare events of one entry."""
        changes_labels = any(map(self._changes_labels, events))
        if changes_labels or any(map(self.allocations.cards.changes_cordons, events)):
            self.flush()
        for event in events:
            self._apply_event(event)
        if changes_labels:
            self._relabel()

    def _relabel(self) -> None:
        self.reservations.relabel(self.now_ms, self.facts)
        for rows in self.in_batches(self.allocations.stale_rows()):
            self.allocations.relabel(rows, self.now_ms)

    def add_gpu_models(self, devices: Mapping[str, tuple[str, ...]]) -> None:
        """Label nodes with their GPU models from now on, if the checkpoint lacked them."""
        if self.knows_gpu_models:
            return
        self.flush()
        for name, supplier in list(self.supply.suppliers.items()):
            if name in devices:
                _, label, pool = supplier.site
                attributes = (CLASS_ATTRIBUTE, split_price_class(label)[0]), (POOL_ATTRIBUTE, pool)
                event = NodeRegistered(
                    name, False, supplier.capacity, devices[name], attributes, False
                )
                self.labels.sites[name] = registered_site(event)
                self.supply.apply(self.now_ms, event, self.facts)
        self._relabel()
        self.knows_gpu_models = True

    def in_batches(self, rows: Array) -> Iterator[Array]:
        """Yield rows in parts of bounded size, and flush after each."""
        for start in range(0, len(rows), BATCH_EVENTS_MAX):
            yield rows[start : start + BATCH_EVENTS_MAX]
            self.flush()

    def flush(self) -> None:
        """Apply the batched events and pass all facts to the writer, where queries see them."""
        if self._batch_events:
            self._apply_batches()
        self._batch_events = self._batch_blocks = self._batch_bytes = 0
        facts = self.facts
        self.allocations.settle(facts)
        self.writer.periods += self.allocations.take_ended_periods()
        self.reservations.settle(facts)
        if not facts.count:
            return
        self.supply.derive(facts)
        self.capacity.absorb(self.now_ms, facts)
        self.writer.append(facts)
        if len(self.names) > self._names_limit:
            self.writer.close_slice()
            self._rename(self.allocations.save())
        self.facts = Facts(self.names)

    def review(self) -> None:
        """Flush, and bring the capacity model up to date."""
        self.flush()
        if self.capacity.is_stale:
            self.capacity.review(self.now_ms, self.facts)
            self.flush()

    def charge_capacity(self) -> None:
        """Charge a new capacity model for the live allocations and reservations, after a flush."""
        facts = Facts(self.names)
        self.reservations.post_levels(self.now_ms, +1, facts)
        self.capacity.charge(facts)
        for rows in self.in_batches(np.arange(len(self.allocations))):
            facts = Facts(self.names)
            self.allocations.post_levels(rows, self.now_ms, +1)
            self.allocations.settle(facts)
            self.capacity.charge(facts)

    def save(self) -> bytes:
        """Write the open slice and return a checkpoint, which must be stored with the chunks."""
        self.review()
        return pack(
            {
                "position": (self.index, self.chain, self.now_ms),
                "complete_from_ms": self.complete_from_ms,
                "waits": self.waits.save(),
                "knows_gpu_models": self.knows_gpu_models,
                "skipped": self.skipped,
                "capacity": self.capacity.save(),
                "migrations": self.allocations.migrations.save(),
                "cards": self.allocations.cards.save(),
                "victims": sorted(self.allocations.victims),
                "allocations": self.allocations.save().pack(),
                **{name: part.save() for name, part in self._parts().items()},
            }
        )

    def _load(self, saved: dict[str, Any]) -> None:
        self.index, self.chain, self.now_ms = saved["position"]
        self.complete_from_ms = saved["complete_from_ms"]
        self.skipped = [Skipped(*each) for each in saved.get("skipped", ())]
        self.waits.load(saved.get("waits", {}))
        self.knows_gpu_models = saved.get("knows_gpu_models", False)
        self._rename(Frame.unpack(saved["allocations"]))
        self.allocations.migrations.load(saved.get("migrations", {}))
        self.allocations.victims = set(saved.get("victims", ()))
        if "cards" in saved:
            self.allocations.cards.load(saved["cards"])
        for name, part in self._parts().items():
            part.load(saved[name])
        if capacity := saved.get("capacity"):
            self.capacity.load(capacity)
            self.charge_capacity()

    def _parts(self) -> dict[str, Any]:
        names = ("labels", "supply", "demand", "reservations", "writer")
        return {name: getattr(self, name) for name in names}

    def _rename(self, allocations: Frame) -> None:
        """Start a new dictionary with only the values that these live allocations use."""
        self.names = Names()
        self.allocations.load(allocations, self.names, self.now_ms)
        self.facts, self.writer.facts = Facts(self.names), Facts(self.names)
        self._names_limit = len(self.names) * 3 // 2 + _SPARE_NAMES

    def _apply_batches(self) -> None:
        grants, renewals, ends = self._batches
        self._batches = [EventBatch(each) for each in _BATCHED]
        if grants.count:
            events = grants.decoder(self.names)
            self.allocations.grant(events, self._resizes, self.facts)
            self.capacity.grant(self.now_ms, events, self.names)
            ids = events.numbers("request_id"), events.numbers("allocation_id")
            self.demand.start(events.times, *ids, self.facts)
            if self.guessing_until:
                queued_ms = events.times - events.numbers("waited_ms")
                self._note_missed(events.times[queued_ms < self.complete_from_ms])
        for at_ms, detached in self._detachments:
            self.allocations.detach(detached, at_ms)
        self._detachments = []
        if renewals.count:
            self.allocations.renew(renewals.decoder(self.names))
        if ends.count and self.allocations.migrations.originals:
            self.allocations.complete_migrations(ends.decoder(self.names))
        self.allocations.resize(self._resizes)
        self._resizes = []
        if ends.count:
            ended, unknown_ms = self.allocations.end(ends.decoder(self.names), self.facts)
            self.writer.ended.append(ended)
            self._note_missed(unknown_ms)

    def _note_missed(self, times: Array) -> None:
        """Record events that show that something before them was not counted."""
        self.complete_from_ms = int(times.max(initial=self.complete_from_ms))

    def _changes_labels(self, event: Event) -> bool:
        """Return whether an event can change the labels of live allocations or reservations."""
        if type(event) is NodeRegistered:
            site = registered_site(event)
            return self.labels.sites.get(event.node_id, site) != site
        if type(event) is QuotaSet:
            payers = self.labels.payers
            if event.name in payers.parents:
                return payers.parents[event.name] != event.parent
            is_placed = payers.path(event.name)[-2] == event.parent
            return not is_placed or self.reservations.is_owner(event.parent)
        if type(event) is QuotaDeleted:
            # A collected quota has no work, but shared the cost of the reservations of `default`.
            return not event.unused or self.reservations.is_owner(DEFAULT)
        # These can change the shape of a replacement, and the payer of a draw.
        return type(event) in (RulesSwitched, Detached)

    def _apply_event(self, event: Event) -> None:
        at_ms = self.now_ms
        facts = self.facts
        self.capacity.apply(at_ms, event, facts)
        if isinstance(event, _CAPACITY_ONLY):
            return
        if self.guessing_until and self._reveals_past(event):
            self.complete_from_ms = at_ms
        match event:
            case _ if isinstance(event, ActivityEvent):
                count_activity(at_ms, event, self.labels, facts)
            case Queued():
                self.demand.queue(at_ms, event, facts)
                self.waits.queue(at_ms, event)
            case Withdrawn():
                self.waits.withdraw(at_ms, event, facts)
                self.demand.withdraw(at_ms, event, facts)
            case Prioritized():
                self.demand.prioritize(at_ms, event, facts)
            case Preempting():
                self.allocations.victims.add(event.allocation_id)
            case Spared():
                self.allocations.victims.discard(event.allocation_id)
            case Resized():
                self._resizes.append((at_ms, event))
            case Detached():  # Its grant may be in the same entry, and so not yet applied.
                self._detachments.append((at_ms, event))
            case RulesSwitched():
                migrations = self.allocations.migrations
                migrations.set_rules(event.version)
                self.allocations.share(dict.fromkeys(migrations.originals, at_ms), self._resizes)
                if event.version == RULES_14:  # Calls are priced differently from here on.
                    boundaries = self.writer.boundaries
                    boundaries.price_times = sorted({*boundaries.price_times, at_ms})
            case PricesSet():
                self.writer.boundaries.price_times = effective_times(event)
            case QuotaSet():
                self.labels.payers.set_parent(event.name, event.parent)
            case QuotaDeleted():
                self.labels.payers.remove(event.name)
            case _ if isinstance(event, ReservationEvent):
                self.reservations.add(at_ms, event)
            case _ if isinstance(event, SupplyEvent):
                if type(event) is NodeRegistered:
                    self.labels.sites[event.node_id] = registered_site(event)
                self.supply.apply(at_ms, event, facts)
            case _:
                pass
        if isinstance(event, CardEvent | NodeRegistered | NodeRemoved):
            self._apply_to_cards(event)

    def _apply_to_cards(self, event: CardEvent | NodeRegistered | NodeRemoved) -> None:
        cards, node_id = self.allocations.cards, event.node_id
        changes_cordons = cards.changes_cordons(event)
        if changes_cordons:
            self.allocations.post_on_cordoned(node_id, self.now_ms, -1)
        cards.apply(event, self.capacity.inventory.fleet.find(node_id))
        if changes_cordons:
            self.allocations.post_on_cordoned(node_id, self.now_ms, +1)
        self.supply.close_cards(self.now_ms, node_id, cards.units(node_id), self.facts)

    def _reveals_past(self, event: Event) -> bool:
        """Return whether an event may show that the estimated opening state was wrong."""
        if isinstance(event, Withdrawn):
            return event.request_id not in self.demand.requests
        if isinstance(event, QuotaSet):
            return not event.implicit
        if isinstance(event, QuotaDeleted):
            return not event.unused
        is_harmless = isinstance(
            event,
            ActivityEvent
            | Queued
            | Preempting
            | Spared
            | LeaderTook
            | NodeMeasured
            | CardsWatched
            | PricesSet,
        )
        return not is_harmless

    def _skip(self, skipped: Skipped) -> None:
        """Take back every level for the length of a period."""
        self._stop_overdue(skipped.from_ms)
        for at_ms, sign in ((skipped.from_ms, -1), (skipped.until_ms, +1)):
            self.advance(at_ms)
            self.review()
            for part in (self.supply, self.demand, self.reservations, self.capacity):
                part.post_levels(at_ms, sign, self.facts)
            for rows in self.in_batches(np.arange(len(self.allocations))):
                self.allocations.post_levels(rows, at_ms, sign)
        self.writer.write_unbilled(skipped.from_ms, skipped.until_ms)
        add_skipped(self.skipped, skipped)

    def _stop_overdue(self, now_ms: int) -> None:
        """Stop charging at the end times that passed while there was no leader to record them."""
        self.flush()
        rows, ends = self.allocations.overdue(now_ms)
        ends = np.maximum(ends, self.now_ms)
        windows = sorted(
            (max(end_ms, self.now_ms), number)
            for end_ms, number in self.reservations.overdue(now_ms)
        )
        by_time = {at_ms: list(group) for at_ms, group in groupby(windows, lambda each: each[0])}
        # Steps end at minutes and at the ends of reservations, so that facts stay in order.
        cuts = np.array([*by_time, now_ms], np.int64)
        steps = np.minimum(
            ends - ends % MINUTE_MS + MINUTE_MS - 1, cuts[np.searchsorted(cuts, ends)]
        )
        for step_ms in np.union1d(steps, cuts[:-1]).tolist():
            self.advance(step_ms)
            due = np.arange(*np.searchsorted(steps, (step_ms, step_ms + 1)))
            for part in self.in_batches(due):
                self.allocations.stop(rows[part], ends[part])
            for _, reservation_id in by_time.get(step_ms, ()):
                self.reservations.stop(step_ms, reservation_id, self.facts)


def _decode_single_events(
    strings: Sequence[str], type_ids: bytes, tables: dict[int, Any]
) -> list[Event]:
    """Decode, in order, the events that are applied one by one."""
    decoded = {
        type_id: iter(EVENTS.layouts[type_id].unpack(table[1:], strings, table[0]))
        for type_id, table in tables.items()
        if type_id in _SINGLE_TYPE_IDS
    }
    return [next(decoded[each]) for each in type_ids if each in decoded] if decoded else []
