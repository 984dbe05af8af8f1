"""Fold grants, resizes and ends, a batch of columns at a time.

Events of one allocation always come in that order, so a batch is applied type by type.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from operator import itemgetter
from typing import Final

import numpy as np

from raftalloc.analytics.ledger import DRAWN, MIGRATION, REQUESTED
from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.batch import BatchDecoder
from raftalloc.analytics.rollups.closed_cards import ClosedCards
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import (
    AMOUNT,
    AT,
    Array,
    Columns,
    Frame,
    Names,
    Value,
    concatenate,
    factorize,
    take,
)
from raftalloc.analytics.rollups.labels import Labels, Site
from raftalloc.analytics.rollups.measures import (
    AGENT,
    BUCKET,
    CAUSE,
    KIND,
    NODE,
    NODE_CLASS,
    PATH,
    POOL,
    PRIORITY,
    SHAPE,
    WORKFLOW,
    bucket_bound,
)
from raftalloc.analytics.rollups.migrations import Migrations
from raftalloc.analytics.rollups.reservations import Draw, Reservations
from raftalloc.analytics.rollups.spans import count_spans
from raftalloc.analytics.rollups.supply import UNREADY
from raftalloc.core.model.events import DURATION_ENDED, PREEMPTED, Detached, Resized
from raftalloc.core.model.quantities import GPU

NUMBERS: Final = (
    "allocation_id", "index", "granted_ms", "waited_ms", "ends_ms", "reservation_id", "priority",
)  # fmt: skip
GRANT_NAMES: Final = ("agent_id", "workflow_id", "agent_type", "node_id", "principal")
"""With `NUMBERS`, `demand`, `devices`, `suppliers`, `replaces`, `payer` and `END_IMPOSED`, the input of `insert`."""
_CODES: Final = (
    *GRANT_NAMES, "demand", "devices", "sites", "payer", AGENT, WORKFLOW, PATH, CAUSE, POOL, SHAPE,
)  # fmt: skip
END_IMPOSED: Final = "end_imposed"
_IS_CHARGED: Final = "is_charged"
_POSTED: Final = ("reservation_id", "demand", "sites", AGENT, WORKFLOW, PATH, CAUSE, SHAPE)
SINCE: Final = "since_ms"
"""The start of the period for which a row's size, place and billing hold. See `periods`."""
RESIZED: Final = "RESIZED"
BILLING_CHANGED: Final = "BILLING_CHANGED"
_HISTORY_NUMBERS: Final = (
    "allocation_id", "index", "granted_ms", "waited_ms", "ends_ms", "priority", SINCE,
)  # fmt: skip
_HISTORY: Final = (*_HISTORY_NUMBERS, *GRANT_NAMES, "demand", "devices", PATH, POOL)
_PERIOD: Final = ("allocation_id", "index", SINCE, "node_id", "demand", "devices", PATH, POOL)
HISTORY_NUMERIC: Final = (*_HISTORY_NUMBERS, "ended_ms", "preempted")


class Allocations:
    """The live allocations, sorted by ID, with the labels under which each is charged.

    `agent` and `workflow` are the admitted forms of `agent_id` and `workflow_id`. `payer` is the
    agent type, or for a draw the owner of its reservation.
    """

    def __init__(self, names: Names, labels: Labels, reservations: Reservations) -> None:
        self._names = names
        self._labels = labels
        self._reservations = reservations
        self._live: Columns = {name: np.zeros(0, np.int64) for name in (*NUMBERS, SINCE)}
        self._live |= {name: np.zeros(0, np.int32) for name in _CODES}
        self._live |= {name: np.zeros(0, np.bool_) for name in (_IS_CHARGED, END_IMPOSED)}
        self._postings: list[Columns] = []
        self._on_cordoned: list[Columns] = []
        self.cards = ClosedCards()
        self._ended_periods: list[Columns] = []
        self.migrations = Migrations()
        self.victims: set[int] = set()
        """The allocations with a preemption notice, which a well-behaved holder then releases."""

    def __len__(self) -> int:
        return len(self._live["allocation_id"])

    def grant(
        self, events: BatchDecoder, resizes: Sequence[tuple[int, Resized]], facts: Facts
    ) -> None:
        """Add allocations. `resizes` are those of the same batch, which are not applied yet."""
        grants = {
            name: events.numbers(name)
            for name in ("allocation_id", "waited_ms", "ends_ms", "reservation_id", "replaces")
        }
        grants |= {name: events.strings(name) for name in GRANT_NAMES}
        grants |= {"index": events.indices, "granted_ms": events.times}
        grants |= {
            "demand": events.vectors("demand"),
            "devices": events.vectors("devices"),
            "priority": events.numbers("priority"),
            "suppliers": events.string_lists("suppliers"),
            "payer": grants["agent_type"],
            END_IMPOSED: events.numbers(END_IMPOSED),
        }
        self.insert(grants, events.times)
        grants[AT] = events.times
        grants[PRIORITY] = self._label_numbers(grants["priority"], str)
        if grants["replaces"].any():
            moved = take(grants, grants["replaces"] > 0)
            ids = moved["allocation_id"].tolist()
            self.migrations.originals.update(zip(ids, moved["replaces"].tolist(), strict=True))
            self.share(dict(zip(ids, moved[AT].tolist(), strict=True)), resizes)
            grants = take(grants, grants["replaces"] == 0)
        waits = grants["waited_ms"]
        grants[BUCKET] = self._label_numbers(waits, lambda wait_ms: str(bucket_bound(wait_ms)))
        facts.add_columns(measures.GRANTS, grants, np.ones(len(waits), np.int64))
        facts.add_columns(measures.WAITED_MS, take(grants, waits > 0), waits[waits > 0])
        rows, kinds, amounts = self._split_demands(grants["demand"])
        parts = {name: grants[name][rows] for name in (AT, POOL, PATH)}
        facts.add_columns(measures.GRANTED, {**parts, KIND: kinds}, amounts)

    def insert(self, grants: Columns, at_ms: Array | int) -> None:
        """Label new allocations, in place, and charge them from `at_ms` on."""
        names = self._names
        admissions = self._labels.admissions
        drawn_from = grants["reservation_id"]
        if drawn_from.any():
            owners = self._label_numbers(drawn_from, self._reservation_owner)
            grants["payer"] = np.where(owners == names[""], grants["payer"], owners)
        causes = np.where(drawn_from > 0, names[DRAWN], names[REQUESTED])
        grants[CAUSE] = np.where(grants["replaces"] > 0, names[MIGRATION], causes)
        grants[AGENT] = admissions[AGENT].admit_codes(names, grants["agent_id"])
        grants[WORKFLOW] = admissions[WORKFLOW].admit_codes(names, grants["workflow_id"])
        grants["sites"] = names.convert(grants["suppliers"], self._labels.locate)
        grants[_IS_CHARGED] = np.ones(len(drawn_from), np.bool_)
        grants[SINCE] = np.broadcast_to(at_ms, len(drawn_from))
        self._label(grants)
        self._post(grants, at_ms, +1)
        ids = np.concatenate([self._live["allocation_id"], grants["allocation_id"]])
        order = np.argsort(ids, kind="stable") if (ids[1:] < ids[:-1]).any() else slice(None)
        for name, column in self._live.items():  # One column at a time, to limit the peak memory.
            self._live[name] = np.concatenate([column, grants[name].astype(column.dtype)])[order]

    def share(self, times: dict[int, int], resizes: Sequence[tuple[int, Resized]]) -> None:
        """Stop charging replacements for what their originals pay for. See `migrations`.

        `times` has the start of the sharing by replacement ID. `resizes` are not applied yet.
        """
        migrations = self.migrations
        if not migrations.is_charged_once:
            return
        by_id: dict[int, list[tuple[int, Resized]]] = {}
        for resize in resizes:
            by_id.setdefault(resize[1].allocation_id, []).append(resize)
        shared = {}
        for replacement_id, at_ms in times.items():
            replacement, original = (
                self._provider_parts(each, at_ms, by_id.get(each, ()))
                for each in (replacement_id, migrations.originals[replacement_id])
            )
            if common := replacement & original:
                shared[replacement_id] = tuple(sorted(kind for kind, _, _ in common))
        ownerless = list(times) if migrations.is_overlap_free else []
        with self._recharging({each: times[each] for each in (*shared, *ownerless)}):
            migrations.shared.update(shared)
            migrations.disown(ownerless)

    def complete_migrations(self, ends: BatchDecoder) -> None:
        """Charge replacements in full from the ends of their originals.

        This must precede `resize`, because a replacement can be resized after that end.
        """
        migrations = self.migrations
        ended_ms = dict(
            zip(ends.numbers("allocation_id").tolist(), ends.times.tolist(), strict=True)
        )
        times = {}
        for replacement_id, original_id in migrations.originals.items():
            at_ms = ended_ms.get(original_id)
            if at_ms is not None and at_ms <= ended_ms.get(replacement_id, at_ms):
                times[replacement_id] = at_ms
        reduced = migrations.ownerless.union(migrations.shared)
        with self._recharging({each: times[each] for each in times if each in reduced}):
            for replacement_id in times:
                migrations.forget(replacement_id)

    def renew(self, events: BatchDecoder) -> None:
        """Track end times, and charge again for an allocation that outlived an outage after all."""
        is_known, rows = self._find(events.numbers("allocation_id"))
        ends = events.numbers("ends_ms")[is_known]
        times = events.times[is_known]
        _, last = np.unique(rows[::-1], return_index=True)
        self._live["ends_ms"][rows[::-1][last]] = ends[::-1][last]
        resumed = np.flatnonzero(~self._live[_IS_CHARGED][rows] & ((ends == 0) | (ends > times)))
        if len(resumed):
            rows, first = np.unique(rows[resumed], return_index=True)
            self._end_periods(rows, times[resumed[first]])
            self._live[_IS_CHARGED][rows] = True
            self._post(take(self._live, rows), times[resumed[first]], +1)

    def detach(self, event: Detached, at_ms: int) -> None:
        """Charge a draw to its own agent type from now on, unless it only stays for a grace period."""
        _, rows = self._find(np.array([event.allocation_id]))
        self._live[END_IMPOSED][rows] |= event.is_ending
        changes = {
            "payer": self._live["payer" if event.is_ending else "agent_type"][rows],
            "reservation_id": np.zeros(len(rows), np.int64),
            CAUSE: np.full(len(rows), self._names[REQUESTED]),
        }
        self._change(rows, changes, at_ms)

    def resize(self, resizes: Sequence[tuple[int, Resized]]) -> None:
        """Apply resizes in rounds, each with at most one per allocation."""
        rounds: dict[int, list[tuple[int, Resized]]] = {}
        seen: Counter[int] = Counter()
        for resize in resizes:
            seen[resize[1].allocation_id] += 1
            rounds.setdefault(seen[resize[1].allocation_id], []).append(resize)
        for pairs in rounds.values():
            times, events = zip(*pairs, strict=True)
            is_known, rows = self._find(np.array([event.allocation_id for event in events]))
            changes = {
                "demand": self._names.encode(event.demand for event in events),
                "devices": self._names.encode(event.devices for event in events),
                "node_id": self._names.encode(event.node_id for event in events),
                "sites": self._names.encode(self._labels.locate(each.suppliers) for each in events),
            }
            self._change(rows, take(changes, is_known), np.array(times)[is_known], RESIZED)

    def end(self, events: BatchDecoder, facts: Facts) -> tuple[Columns, Array]:
        """Remove allocations. Return their history rows, and the times of the ends that had none."""
        is_known, rows = self._find(events.numbers("allocation_id"))
        ended = take(self._live, rows)
        ended[AT], reasons = events.times[is_known], events.strings("reason")[is_known]
        self._post(ended, ended[AT], -1)
        history = self._to_history(ended)
        self._remove(rows)
        is_preempted = reasons == self._names[PREEMPTED]
        if self.victims:
            had_notice = np.isin(ended["allocation_id"], list(self.victims))
            is_preempted |= had_notice & (reasons != self._names[DURATION_ENDED])
            self.victims.difference_update(events.numbers("allocation_id").tolist())
        preempted = take(ended, is_preempted)
        if len(preempted[AT]):
            facts.add_columns(measures.PREEMPTIONS, preempted, np.ones_like(preempted[AT]))
            parts, amounts = self._split(preempted)
            count_spans(facts, measures.LOST_WORK, parts, amounts, parts["granted_ms"])
        history["preempted"] = is_preempted
        return {**history, "ended_ms": ended[AT], "reason": reasons}, events.times[~is_known]

    def overdue(self, now_ms: int) -> tuple[Array, Array]:
        """Return the charged rows that should have ended before `now_ms` and their ends, earliest first."""
        ends = self._live["ends_ms"]
        rows = np.flatnonzero((ends > 0) & (ends < now_ms) & self._live[_IS_CHARGED])
        rows = rows[np.argsort(ends[rows], kind="stable")]
        return rows, ends[rows]

    def stop(self, rows: Array, at_ms: Array | int) -> None:
        """Stop charging for some rows. They stay live until their end is recorded."""
        self._post(take(self._live, rows), at_ms, -1)
        self._end_periods(rows, at_ms)
        self._live[_IS_CHARGED][rows] = False

    def post_levels(self, rows: Array, at_ms: int, sign: int) -> None:
        """Take back (-1) or restore (+1) the levels of some rows, without touching their reservations."""
        columns = take(self._live, rows) | {"reservation_id": np.zeros(len(rows), np.int64)}
        self._post(columns, at_ms, sign)

    def post_on_cordoned(self, node_id: str, at_ms: int, sign: int) -> None:
        """Take back (-1) or restore (+1) what a node's allocations have of its cordoned GPUs."""
        is_on_node = self._live["node_id"] == self._names[node_id]
        self._post_on_cordoned(take(self._live, is_on_node), at_ms, sign)

    def waits(self) -> dict[int, int]:
        """Return the time that each allocation waited, if it did. A snapshot does not record this."""
        waited = take(self._live, self._live["waited_ms"] > 0)
        return dict(
            zip(waited["allocation_id"].tolist(), waited["waited_ms"].tolist(), strict=True)
        )

    def clear(self) -> None:
        """Forget all allocations, which must have been stopped."""
        self._remove(np.arange(len(self)))
        self.victims.clear()

    def stale_rows(self) -> Array:
        """Return the rows whose labels no longer match the fleet and the quota tree."""
        live = self._live
        paths = self._names.convert(live["payer"], self._labels.payers.path)
        sites = self._names.convert(live["sites"], self._relocate)
        return np.flatnonzero((paths != live[PATH]) | (sites != live["sites"]))

    def relabel(self, rows: Array, at_ms: int) -> None:
        sites = self._names.convert(self._live["sites"][rows], self._relocate)
        self._change(rows, {"sites": sites}, at_ms)

    def settle(self, facts: Facts) -> None:
        """Turn the changes since the last call into facts, and into draws from reservations."""
        for parts in self._on_cordoned:
            facts.add_columns(UNREADY, parts, parts[AMOUNT])
        self._on_cordoned = []
        if not self._postings:
            return
        postings = concatenate(self._postings)
        self._postings = []
        facts.add_columns(measures.ALLOCATIONS, postings, postings["sign"])
        self._pass_draws(postings)
        parts, amounts = self._split(postings)
        facts.add_columns(measures.ALLOCATED, parts, amounts * parts["sign"])

    def take_ended_periods(self) -> list[Columns]:
        """Remove and return the periods that changes have ended since the last call."""
        periods, self._ended_periods = self._ended_periods, []
        return periods

    def history(self) -> Frame:
        """Return the live allocations in the form of the rows that `end` returns."""
        columns = self._to_history(self._live)
        for name, value in (("ended_ms", 0), ("preempted", 0), ("reason", self._names[""])):
            columns[name] = np.broadcast_to(value, len(self))
        return self._names.frame(columns, HISTORY_NUMERIC)

    def save(self) -> Frame:
        return self._names.frame(self._live, (*NUMBERS, SINCE, _IS_CHARGED, END_IMPOSED))

    def load(self, saved: Frame, names: Names, saved_ms: int) -> None:
        """Replace the allocations, and use the codes of `names` from now on."""
        self._names = names
        # Checkpoints lack the first column before 0.6.0, and the others before 0.10.0.
        defaults = {
            END_IMPOSED: 0,
            SINCE: saved_ms,
            "priority": 0,
            "principal": names[""],
            "devices": names[()],
        }
        columns = {name: np.broadcast_to(value, len(saved)) for name, value in defaults.items()}
        columns |= saved.columns
        for name, column in self._live.items():
            values = {name: saved.values[name]} if name in saved.values else {}
            adopted = names.adopt(Frame({name: columns[name]}, values))[name]
            self._live[name] = adopted.astype(column.dtype)

    def _find(self, allocation_ids: Array) -> tuple[Array, Array]:
        """Return a mask of the IDs that are live, and their rows."""
        live = self._live["allocation_id"]
        rows = np.searchsorted(live, allocation_ids)
        is_known = rows < len(live)
        is_known[is_known] = live[rows[is_known]] == allocation_ids[is_known]
        return is_known, rows[is_known]

    def _provider_parts(
        self, allocation_id: int, at_ms: int, resizes: Sequence[tuple[int, Resized]]
    ) -> set[tuple[str, int, str]]:
        """Return an allocation's (kind, amount, provider) parts after its resizes up to `at_ms`."""
        _, rows = self._find(np.array([allocation_id]))
        if not len(rows):  # An estimated opening state can lack an original.
            return set()
        demand, sites, node_id = (
            self._names.decoded[self._live[name][rows[0]]]
            for name in ("demand", "sites", "node_id")
        )
        suppliers = tuple(map(itemgetter(0), sites))
        for resized_ms, event in resizes:
            if resized_ms <= at_ms:
                demand, suppliers, node_id = event.demand, event.suppliers, event.node_id
        return {
            (kind, amount, supplier)
            for (kind, amount), supplier in zip(demand, suppliers, strict=True)
            if supplier != node_id
        }

    @contextmanager
    def _recharging(self, times: dict[int, int]) -> Iterator[None]:
        """Refund allocations, each at its time, and charge them with the sharing set in the block."""
        if not times:
            yield
            return
        is_known, rows = self._find(np.array(list(times)))
        at_ms = np.array(list(times.values()))[is_known]
        self._end_periods(rows, at_ms)
        columns = take(self._live, rows)
        self._post(columns, at_ms, -1)
        yield
        self._label(columns)
        self._post(columns, at_ms, +1)
        for name in (PATH, POOL, SHAPE):
            self._live[name][rows] = columns[name]

    def _remove(self, rows: Array) -> None:
        if originals := self.migrations.originals:
            for replacement_id in originals.keys() & self._live["allocation_id"][rows].tolist():
                self.migrations.forget(replacement_id)
        is_kept = np.ones(len(self), np.bool_)
        is_kept[rows] = False
        kept = np.flatnonzero(is_kept)
        for name, column in self._live.items():
            self._live[name] = column[kept]

    def _to_history(self, rows: Columns) -> Columns:
        """Select the history's columns. It omits imposed ends, which say nothing about run times."""
        history = {name: rows[name] for name in _HISTORY}
        history["ends_ms"] = np.where(rows[END_IMPOSED], 0, rows["ends_ms"])
        history["billed"] = self._billed_demands(rows)
        return history

    def _billed_demands(self, rows: Columns) -> Array:
        unshared = self.migrations.without_shared(rows, self._names)["demand"]
        is_billed = rows[_IS_CHARGED] & ~self.migrations.find_ownerless(rows)
        return np.where(is_billed, unshared, self._names[()])

    def _end_periods(self, rows: Array, at_ms: Array | int, reason: str = BILLING_CHANGED) -> None:
        """Record what some rows have held and been billed for, before that changes."""
        old = take(self._live, rows)
        periods = {name: old[name] for name in _PERIOD}
        periods["billed"] = self._billed_demands(old)
        periods["ended_ms"] = np.maximum(old[SINCE], at_ms)
        periods["reason"] = np.full(len(rows), self._names[reason])
        has_lasted = periods["ended_ms"] > periods[SINCE]
        if has_lasted.any():
            self._ended_periods.append(take(periods, has_lasted))
        self._live[SINCE][rows] = periods["ended_ms"]

    def _change(
        self, rows: Array, changes: Columns, at_ms: Array | int, reason: str = BILLING_CHANGED
    ) -> None:
        self._end_periods(rows, at_ms, reason)
        old = take(self._live, rows)
        new = old | changes
        self._label(new)
        self._post(old, at_ms, -1)
        self._post(new, at_ms, +1)
        for name in (*changes, PATH, POOL, SHAPE):
            self._live[name][rows] = new[name]

    def _label(self, rows: Columns) -> None:
        """Set the columns that follow from the payer, the demand and the sites."""
        names = self._names
        decoded = self._names.decoded
        rows[PATH] = names.convert(rows["payer"], self._labels.payers.path)
        samples, groups = factorize((rows["node_id"],), len(rows[PATH]))
        nodes = map(decoded.__getitem__, rows["node_id"][samples].tolist())
        rows[POOL] = names.encode([self._labels.site(node)[2] for node in nodes])[groups]
        charged = self.migrations.without_shared(rows, names)
        classes = names.convert(charged["sites"], lambda sites: tuple(map(itemgetter(1), sites)))
        samples, groups = factorize((charged["demand"], classes), len(classes))
        shapes = [
            tuple([(kind, name, amount) for (kind, amount), name in zip(*pair, strict=True)])
            for pair in zip(
                map(decoded.__getitem__, charged["demand"][samples].tolist()),
                map(decoded.__getitem__, classes[samples].tolist()),
                strict=True,
            )
        ]
        rows[SHAPE] = self._labels.admissions[SHAPE].admit_codes(
            names, names.encode(shapes)[groups]
        )

    def _post(self, rows: Columns, at_ms: Array | int, sign: int) -> None:
        self._post_on_cordoned(rows, at_ms, sign)
        rows = self.migrations.without_shared(rows, self._names)
        rows = self.migrations.without_owners(rows, self._names)
        is_charged = rows[_IS_CHARGED]
        posting = {name: rows[name] for name in _POSTED}
        posting[AT] = np.broadcast_to(at_ms, len(is_charged))
        posting["sign"] = np.full(len(is_charged), sign)
        self._postings.append(posting if is_charged.all() else take(posting, is_charged))

    def _post_on_cordoned(self, rows: Columns, at_ms: Array | int, sign: int) -> None:
        """Take the units that allocations have on cordoned GPUs off those that are out of service."""
        cordons, names = self.cards.cordons, self._names
        if not cordons:
            return
        is_chosen = np.isin(rows["node_id"], names.encode(cordons)) & rows[_IS_CHARGED]
        if not is_chosen.any():
            return
        chosen = {name: rows[name][is_chosen] for name in ("node_id", "devices", "demand", "sites")}
        chosen[AT] = np.broadcast_to(at_ms, len(is_chosen))[is_chosen]
        units = []
        for node, devices in zip(
            chosen["node_id"].tolist(), chosen["devices"].tolist(), strict=True
        ):
            cordoned = cordons[names.decoded[node]].devices
            units.append(sum(n for device, n in names.decoded[devices] if int(device) in cordoned))
        chosen[AMOUNT] = -sign * np.array(units, np.int64)
        parts, _ = self._split(chosen)
        self._on_cordoned.append(take(parts, parts[KIND] == names[GPU]))

    def _pass_draws(self, postings: Columns) -> None:
        drawn = take(postings, postings["reservation_id"] > 0)
        keys = [drawn[name] for name in (AT, "reservation_id", "demand", "sign")]
        samples, groups = factorize(keys, len(keys[0]))
        columns = [key[samples].tolist() for key in keys]
        for at_ms, reservation_id, demand, sign, count in zip(
            *columns, np.bincount(groups).tolist(), strict=True
        ):
            draw = Draw(reservation_id, self._names.decoded[demand], sign * count)
            self._reservations.add(at_ms, draw)

    def _split(self, rows: Columns) -> tuple[Columns, Array]:
        """Return a row for each kind of each allocation, with its supply labels, and the amounts."""
        origins, kinds, amounts = self._split_demands(rows["demand"])
        wanted = (AT, AMOUNT, "granted_ms", "sign", AGENT, WORKFLOW, PATH, CAUSE)
        parts = {name: rows[name][origins] for name in wanted if name in rows}
        _, positions, sites = _flatten(self._names, rows["sites"])
        for field, name in enumerate((NODE, NODE_CLASS, POOL)):
            parts[name] = self._names.encode(map(itemgetter(field), sites))[positions]
        return {**parts, KIND: kinds}, amounts

    def _split_demands(self, demands: Array) -> tuple[Array, Array, Array]:
        """Return the row, kind and amount of each part of each demand."""
        origins, positions, parts = _flatten(self._names, demands)
        kinds = self._names.encode(map(itemgetter(0), parts))
        amounts = np.fromiter(map(itemgetter(1), parts), np.int64, len(parts))
        return origins, kinds[positions], amounts[positions]

    def _label_numbers(self, numbers: Array, label: Callable[[int], Value]) -> Array:
        samples, groups = factorize((numbers,), len(numbers))
        codes: Array = self._names.encode(map(label, numbers[samples].tolist()))[groups]
        return codes

    def _reservation_owner(self, reservation_id: int) -> str:
        booking = self._reservations.bookings.get(reservation_id)
        return booking.agent_type if booking else ""

    def _relocate(self, sites: Sequence[Site]) -> tuple[Site, ...]:
        return self._labels.locate(map(itemgetter(0), sites))


def _flatten(names: Names, codes: Array) -> tuple[Array, Array, list[Value]]:
    """Flatten a column of tuples. Return each item's row, its index into a list, and that list."""
    tuples, inverse = names.distinct(codes)
    sizes = np.fromiter(map(len, tuples), np.int64, len(tuples))
    lengths = sizes[inverse]
    origins = np.repeat(np.arange(len(codes)), lengths)
    shifts = (sizes.cumsum() - sizes)[inverse] - (lengths.cumsum() - lengths)
    return origins, np.arange(len(origins)) + shifts[origins], list(chain.from_iterable(tuples))
