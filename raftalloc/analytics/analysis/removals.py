"""Find the whole nodes that the fleet can do without.

A node is spare if no work ran on it, or if the other nodes would have had room for every request at
the peak however the work was placed. No node is spare while a shortage or the forecast has a use for it,
or if its removal would repack work that has no room to spare.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.bottlenecks import DEFAULT_LIMIT, REJECTION_MS_MIN
from raftalloc.analytics.analysis.capacity import DEFAULT_HORIZON_MS, Blocked, CapacityModel
from raftalloc.analytics.analysis.forecaster import HISTORY_MIN, Forecaster
from raftalloc.analytics.analysis.history import History, View
from raftalloc.analytics.analysis.packing import Packing
from raftalloc.analytics.analysis.remedies import LIMITS, Remedies
from raftalloc.analytics.analysis.share_order import ShareOrder
from raftalloc.analytics.analysis.wording import count_of, describe_names
from raftalloc.analytics.rollups.capacity.inventory import (
    ANY,
    Candidates,
    Segment,
    Series,
    covers,
    series_of,
)
from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.analytics.rollups.capacity.tracker import BACKFILLED, PARTICULAR, ROAMING
from raftalloc.analytics.rollups.frames import Array
from raftalloc.analytics.rollups.measures import (
    CAUSE,
    DAY_MS,
    FLEET,
    HOUR_MS,
    KIND,
    NODE,
    PRICE_CLASS,
)
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model import quantities
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import Blocker
from raftalloc.errors import InvalidRequest

LOOKBACK_MS: Final = 7 * DAY_MS
"""The history that is checked even for a shorter period, so that it includes weekly jobs."""
EVIDENCE_MS_MIN: Final = HOUR_MS
SEGMENTS_MAX: Final = 20
"""The segments that are checked: those whose candidates cost most."""
_HELD_BACK_MAX: Final = 500
MARGIN: Final = 0.1
"""The unused nodes, per used one, that give work room to be packed differently."""
_COUNTS_MAX: Final = 16
_TRIALS_MAX: Final = 100
"""Bounds on the smaller removals that are tried: for one shape of node, and in all."""

Price = Callable[[str, str, int], float]
"""Returns the cost of unit-milliseconds of a kind in a price class."""


@dataclass
class KeptNodes:
    """The reason that each node is not spare, or "" if it is. `default` applies to unlisted nodes."""

    reasons: dict[str, str] = field(default_factory=dict)
    default: str = "there is too little history to tell whether it is needed"


def idle_savings(
    history: History, parts: Iterable[tuple[History, Price]], kept: KeptNodes
) -> Iterator[analytics_pb2.Saving]:
    """Yield each segment's spare nodes with their cost in the period. All can go together."""
    if not history.view.has_fleet:
        return
    from_ms = max(0, min(history.start_ms, history.now_ms - LOOKBACK_MS))
    model = CapacityModel(History(history.reader, View(), from_ms, history.now_ms))
    costs = _price_nodes(parts)
    if costs and model.history.start_ms < model.since_ms:
        history.warn(
            "no node is suggested for removal: the history before the upgrade has no peaks"
        )
        return
    if not (costs and model.inventory.segments):
        return
    search = _Search(model)
    if search.evidence_ms < EVIDENCE_MS_MIN:
        return
    days, hours = divmod(search.evidence_ms // HOUR_MS, 24)
    evidence = count_of(days, "day") if days else count_of(hours, "hour")
    try:
        spare = list(search.run({node: sum(costs[node].values()) for node in costs}))
    except InvalidRequest:  # A query had too many rows, which must not fail the bill.
        history.warn("no node is suggested for removal: there is too much history to check")
        kept.default = "there is too much history to check"
        return
    kept.reasons = search.reasons
    kept.default = "it is no longer in the fleet"
    for (pool, gpu_model), nodes in spare:
        by_kind: dict[str, float] = defaultdict(float)
        for node in nodes:
            for kind, cost in costs[node].items():
                by_kind[kind] += cost
        subject = count_of(len(nodes), f"{gpu_model} node".lstrip()) + f" of pool {pool}" * bool(
            pool
        )
        yield analytics_pb2.Saving(
            reason="idle_capacity",
            kind=max(by_kind, key=by_kind.__getitem__),
            amount=sum(by_kind.values()),
            suggestion=f"drain and remove {subject}, not needed in {evidence}: {describe_names(nodes)}",
            nodes=nodes,
            pool=pool,
            gpu_model=gpu_model,
        )
    if search.unchecked > 0:
        history.warn("not every pool was checked for spare nodes; select a pool to check it")
    if search.withheld:
        history.warn(
            "some idle nodes are not suggested, because without them the scheduler would place or "
            "order other work differently, and could delay it: " + describe_names(search.withheld)
        )


def _price_nodes(parts: Iterable[tuple[History, Price]]) -> dict[str, dict[str, float]]:
    costs: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    for part, price in parts:
        totals = part.totals(("capacity",), (NODE, KIND, PRICE_CLASS))
        for (node, kind, price_class), (unit_ms,) in totals.items():
            if cost := price(kind, price_class, unit_ms):
                costs[node][kind] += cost
    return costs


class _Search:
    """Removes nodes one at a time from a fleet, on the evidence of a period that ends now."""

    def __init__(self, model: CapacityModel) -> None:
        history = model.history
        tracker = model.tracker
        inventory = model.inventory
        self._model = model
        self._inventory = inventory
        self._fleet = inventory.fleet
        self._from_ms = from_ms = max(history.start_ms, history.kept_from_ms)
        skipped = history.reader.skipped(from_ms, history.now_ms)
        self.evidence_ms = history.now_ms - from_ms
        self.evidence_ms -= sum(each.until_ms - max(from_ms, each.from_ms) for each in skipped)
        self._peaks, self._traits = tracker.demand.since(from_ms), tracker.traits.since(from_ms)
        self._sizes: dict[Segment, dict[str, float]] = defaultdict(dict)
        for (segment, kind), size in tracker.sizes.since(from_ms).items():
            if inventory.scope(kind) == quantities.NODE:
                self._sizes[Segment(*segment)][kind] = size
        self._capacity = inventory.in_service()
        self._short_kinds = {
            each.kind
            for each, amount in self._capacity.items()
            if self._peaks.get(each, 0) > amount
        }
        self._has_roaming = any(trait == ROAMING for _, trait in self._traits)
        self._packing = Packing(history, self._traits)
        self.withheld: list[str] = []
        self.reasons: dict[str, str] = {}
        self._pools = {ANY}
        self.unchecked = 0
        self._forecasts: dict[Series, float] = {}
        self._stays = self._fleet.is_node & self._fleet.is_ready
        self._is_used: Array = (inventory.allocated + inventory.reserved).sum(axis=1) > 0
        self._is_used |= inventory.used_ms >= max(1, from_ms)
        settled_ms = history.now_ms - min(LOOKBACK_MS, self.evidence_ms // 2)
        self._is_settled = inventory.ready_ms <= settled_ms
        self._is_room = self._is_settled.copy()

    def run(self, costs: Mapping[str, float]) -> Iterator[tuple[Segment, list[str]]]:
        """Yield the spare nodes among those that have a cost."""
        inventory = self._inventory
        ids = self._fleet.ids
        is_wanted = self._find_wanted()
        # An unused node that is kept for blocked work is no room for other work.
        self._is_room &= self._is_used | ~is_wanted
        is_stand_in = self._find_stand_ins()
        is_booked = np.zeros_like(is_wanted)
        is_booked[self._model.tracker.upcoming.rows()] = True
        is_needed = is_wanted | is_stand_in | is_booked
        is_candidate = self._stays & self._is_settled & self._inventory.mask(costs) & ~is_needed
        by_segment: dict[Segment, list[int]] = defaultdict(list)
        for row in np.flatnonzero(is_candidate).tolist():
            if not inventory.is_elastic((segment := inventory.segment(row)).pool):
                by_segment[segment].append(row)

        def promise(segment: Segment) -> tuple[float, float]:
            rows = by_segment[segment]
            prices = np.array([costs[ids[row]] for row in rows])
            return prices[~self._is_used[rows]].sum(), prices.sum()

        self.unchecked = len({each for each in by_segment if promise(each)[0]}) - SEGMENTS_MAX
        segments = sorted(by_segment, key=promise, reverse=True)[:SEGMENTS_MAX]
        self._pools.update(each.pool for each in segments)
        rows = [row for segment in segments for row in by_segment[segment]]
        # Unused nodes go first, so that no later step counts on them.
        rows.sort(key=lambda row: (self._is_used[row], -costs[ids[row]], -self._fleet.serials[row]))
        kept = set()
        for row in rows:
            self._model.history.reader.check_deadline()
            shape = inventory.departure(row)[:2], self._is_used[row]
            if shape in kept or (self._is_used[row] and self._has_older_work[row]):
                continue
            if not self._try_remove(row):
                kept.add(shape)
        self._keep_packing([row for row in rows if not self._stays[row]])
        is_checked = np.zeros_like(is_wanted)
        is_checked[rows] = True
        is_elastic = is_candidate.copy()
        is_elastic[[row for each in by_segment.values() for row in each]] = False
        self._explain(
            ("it is out of service", ~self._fleet.is_ready),
            ("", ~self._stays),
            ("a reservation is booked on it", is_booked),
            ("requests that waited or were rejected could use it", is_wanted),
            ("it can replace a busy node that is out of service or gone", is_stand_in),
            ("it entered service too recently", ~self._is_settled),
            ("its elastic pool decides when to remove it", is_elastic),
            ("its pool was not checked; select the pool", ~is_checked),
            ("other work could be delayed without it", inventory.mask(self.withheld)),
            ("the peak or the forecast needs its capacity", is_checked),
        )
        for segment in segments:
            if spare := [ids[row] for row in by_segment[segment] if not self._stays[row]]:
                yield segment, sorted(spare)

    def _explain(self, *reasons: tuple[str, Array]) -> None:
        """Give each node the first reason that selects it."""
        for reason, is_selected in reasons:
            for row in np.flatnonzero(is_selected & self._fleet.is_node).tolist():
                self.reasons.setdefault(self._fleet.ids[row], reason)

    def _try_remove(self, row: int) -> bool:
        segment = self._inventory.segment(row)
        left = {
            series: self._capacity[series] - amount
            for kind, amount in self._inventory.node(row).capacity
            for series in series_of(segment, kind)
        }
        self._stays[row] = False
        is_spare = (
            all(left[each] >= self._peaks.get(each, 0) for each in left if each.is_narrowest)
            and (not self._is_used[row] or self._always_fits(segment))
            and not any(self._would_run_out(each, left[each]) for each in left)
        )
        self._stays[row] = not is_spare
        if is_spare:
            self._capacity |= left
        return is_spare

    def _keep_packing(self, spare: Sequence[int]) -> None:
        """Put spare nodes back until the removal of the others is safe."""
        removed = self._select(spare)
        self._stays[list(spare)] = True
        self._stays[removed] = False
        ids = self._fleet.ids
        self.withheld = sorted(
            ids[row] for row in spare if self._stays[row] and not self._is_used[row]
        )

    def _select(self, spare: Sequence[int]) -> list[int]:
        """Return all the spare nodes, all but the margins, or else as many of each shape as is safe."""
        trials = count()

        def is_safe(rows: list[int]) -> bool:
            if not rows or next(trials) >= _TRIALS_MAX:
                return False
            self._stays[list(spare)] = True
            self._stays[rows] = False
            return not (self._share_order.is_changed(rows) or any(self._find_endangered(rows)))

        if not spare or is_safe(list(spare)):
            return list(spare)
        margins = set()
        for segment in self._find_endangered(spare):
            unused, needed = self._margins[segment]
            lacking = max(0, needed - int(self._stays[unused].sum()))
            margins.update(unused[~self._stays[unused]][:lacking].tolist())
        if is_safe(removed := [row for row in spare if row not in margins]):
            return removed
        by_shape: dict[object, list[int]] = defaultdict(list)
        for row in spare:
            by_shape[self._inventory.departure(row)[:2]].append(row)
        removed = []
        size = -1
        # One shape's removal can restore the ratio between kinds, and so allow more of another.
        while size < len(removed):
            size = len(removed)
            for rows in sorted(filter(None, by_shape.values()), key=len, reverse=True):
                counts = np.linspace(len(rows), 1, min(len(rows), _COUNTS_MAX)).round().astype(int)
                taken = next((each for each in counts if is_safe(removed + rows[:each])), 0)
                removed += rows[:taken]
                del rows[:taken]
        return removed

    def _find_endangered(self, removed: Sequence[int]) -> Iterator[Segment]:
        """Yield the segments whose work a removal may repack, and that could then be delayed."""
        self._model.history.reader.check_deadline()
        packing = self._packing
        is_removed = np.zeros_like(self._stays)
        is_removed[list(removed)] = True
        zones = set(packing.changed_zones(is_removed))
        zones.update(packing.zone_of[is_removed & self._is_used].tolist())
        for segment in self._sizes:
            if (zone := packing.zones.get(segment)) not in zones:
                continue
            unused, needed = self._margins[segment]
            has_margin = self._stays[unused].sum() >= needed
            if zone in self._contended or not (has_margin or self._has_room(segment)):
                yield segment

    @cached_property
    def _margins(self) -> dict[Segment, tuple[Array, int]]:
        known = self._inventory.segments
        return {each: self._find_margin(each) for each in self._sizes if each in known}

    def _find_margin(self, segment: Segment) -> tuple[Array, int]:
        """Return the unused nodes that fit a segment's largest request, and the number for a margin."""
        inventory = self._inventory
        rows, _ = self._find_fitting(segment, self._fleet.is_ready & ~self._is_used)
        used = self._is_used[inventory.segment_of == inventory.segments[segment]].sum()
        return rows, math.ceil(MARGIN * used)

    def _find_wanted(self) -> Array:
        """Select the nodes that a shortage concerns, and enough for the work that a rule blocked."""
        inventory = self._inventory
        is_wanted = np.zeros_like(self._stays)
        past = sorted(self._blocked, key=lambda each: (-each.wait_ms, -each.rejections))
        increases = self._find_increases(past)
        blocked = [(each.form, each.fleet, each.cause) for each in past if each.form.need]
        groups = self._model.tracker.blocked_requests.groups.values()
        blocked += [(each.form, each.labels[FLEET], each.labels[CAUSE]) for each in groups]
        short = set()
        held_back: dict[tuple[Need, tuple[str, ...], str], str] = {}
        for form, fleet, rule in blocked:
            need = Need.decode(form.need)
            cause = Blocker.decode(fleet or form.recorded)
            kinds = [kind for kind, _ in need.demand if inventory.scope(kind) == quantities.NODE]
            if cause.type == blockers.DEDICATED_POOL:
                is_wanted[list(self._fleet.members(cause.name))] = True
            if fleet and cause.kind in kinds:
                any_size = replace(need, demand=tuple((kind, 1) for kind in kinds), members=1)
                short.add((any_size, form.path, cause.kind))
            elif kinds and len(held_back) < _HELD_BACK_MAX:
                held_back[need, form.path, rule] = kinds[0]
        for need, path, kind in short:
            is_wanted |= inventory.accepted(need, kind) & inventory.open_to(path)
        for (need, path, rule), kind in held_back.items():
            self._model.history.reader.check_deadline()
            nodes = Candidates(inventory, need, kind, inventory.open_to(path) & self._stays)
            rows = nodes.rows
            amount = need.amount(Blocker.decode(rule).kind)
            admitted = increases.get(rule, 0) // amount if amount else 0
            # Once the rule is lifted, the request needs room beside the work that did run.
            order = np.lexsort((~is_wanted[rows], self._is_used[rows]))
            enough = nodes.members(nodes.capacity)[order].cumsum().searchsorted(admitted) + 1
            is_wanted[rows[order[: max(need.members, int(enough))]]] = True
        return is_wanted

    def _find_increases(self, ranked: Iterable[Blocked]) -> dict[str, float]:
        """Return the amount by which the bottleneck report would raise each of the worst limits."""
        by_cause: dict[str, list[Blocked]] = defaultdict(list)
        for each in ranked:
            if Blocker.decode(each.cause).type in LIMITS:
                by_cause[each.cause].append(each)
        causes = {key: Blocker.decode(key) for key in list(by_cause)[:DEFAULT_LIMIT]}
        remedies = Remedies(self._model, list(causes), REJECTION_MS_MIN)
        return {
            key: increase * quantities.unit_scale(cause.kind)
            for key, cause in causes.items()
            if (increase := remedies.suggest(cause, by_cause[key]).increase)
        }

    @cached_property
    def _blocked(self) -> list[Blocked]:
        return self._model.blocked()

    @cached_property
    def _share_order(self) -> ShareOrder:
        tracker = self._model.tracker
        grants = self._packing.grants or ()
        wait_ms = Counter[tuple[str, ...]]()
        for each in self._blocked:
            wait_ms[each.form.path] += each.wait_ms
        for grant in grants:
            wait_ms[grant.path] -= grant.waited_ms
        return ShareOrder(tracker, grants, list(+wait_ms))

    def _had_backfill(self, path: tuple[str, ...]) -> bool:
        depths = range(1, len(path) + 1)
        return any((path[:depth], BACKFILLED) in self._traits for depth in depths)

    @cached_property
    def _contended(self) -> set[int]:
        """The zones that were full or had backfill, whose order follows placement even under a quota."""
        inventory = self._inventory
        is_contended = np.zeros_like(self._stays)
        forms = {
            each.form
            for each in self._blocked
            if each.fleet or (each.wait_ms and self._had_backfill(each.form.path))
        }
        groups = self._model.tracker.blocked_requests.groups.values()
        wanted = set()
        for form in forms.union(each.form for each in groups if each.verdict.fleet_cause):
            need = Need.decode(form.need)
            kinds = [kind for kind, _ in need.demand if inventory.scope(kind) == quantities.NODE]
            if kinds:
                kind = quantities.GPU if quantities.GPU in kinds else kinds[0]
                wanted.add((replace(need, demand=((kind, 1),)), kind))
        for need, kind in wanted:
            is_contended |= inventory.accepted(need, kind)
        return set(self._packing.zone_of[is_contended].tolist())

    def _find_stand_ins(self) -> Array:
        """Select unused nodes to take the place of those that ran work and are out of service or gone."""
        inventory = self._inventory
        fleet = self._fleet
        lost = [each for each in inventory.departed.values() if each.used_ms >= self._from_ms]
        lost += map(
            inventory.departure,
            np.flatnonzero(self._is_used & fleet.is_node & ~self._stays).tolist(),
        )
        is_stand_in = np.zeros_like(self._stays)
        unused: dict[tuple[Segment, quantities.Vector], list[int]] = defaultdict(list)
        for row in np.flatnonzero(self._stays & ~self._is_used).tolist():
            unused[inventory.departure(row)[:2]].append(row)
        for segment, capacity, _ in lost:
            alike = [key for key in unused if key[0] == segment and covers(key[1], capacity)]
            if rows := next(filter(None, map(unused.get, alike)), None):
                is_stand_in[rows.pop()] = True
                continue
            for key in list(unused):
                if key[0].pool == segment.pool or (segment, ROAMING) in self._traits:
                    is_stand_in[unused.pop(key)] = True
        return is_stand_in

    def _always_fits(self, changed: Segment) -> bool:
        """Return whether every segment that the displaced work could reach has room at its peak."""
        zones = self._packing.zones
        zone = zones[changed]
        return zone not in self._contended and all(
            self._has_room(each) for each in self._sizes if zones.get(each, zone) == zone
        )

    def _has_room(self, segment: Segment) -> bool:
        """Return whether no placement of the peak leaves a segment's largest request unplaced.

        A node turns that request away only if it holds more than its capacity less the request, in
        some kind. The peak of each kind suffices to fill only so many nodes that far, and each
        takes at least one other allocation.
        """
        if (segment, PARTICULAR) in self._traits or "+" in segment.gpu_model:
            return False
        _, slack = self._find_fitting(segment, self._stays & self._is_room)
        pool = ANY if self._has_roaming else segment.pool
        peaks = [self._peaks.get(Series(kind, pool), 0) for kind in self._sizes[segment]]
        filled = (np.sort(slack + 1, axis=0).cumsum(axis=0) <= peaks).sum()
        zone = self._packing.zones.get(segment, -1)
        return bool(
            filled < len(slack) or self._packing.concurrency.get(zone, math.inf) <= len(slack)
        )

    def _find_fitting(self, segment: Segment, allowed: Array) -> tuple[Array, Array]:
        """Return a segment's nodes that fit its largest request, and their capacity beyond it."""
        inventory = self._inventory
        sizes = self._sizes[segment]
        allowed = allowed & (inventory.segment_of == inventory.segments.get(segment, -1))
        allowed &= self._fleet.count_untolerated_taints(()) == 0
        rows = np.flatnonzero(allowed & all(kind in inventory.kinds for kind in sizes))
        columns = [inventory.kinds.get(kind, 0) for kind in sizes]
        slack = self._fleet.matrix.capacity[rows[:, None], columns] - np.array([*sizes.values()])
        fits = (slack >= 0).all(axis=1)
        return rows[fits], slack[fits]

    def _would_run_out(self, series: Series, capacity: int) -> bool:
        """Return whether the default forecast exceeds a capacity. Another pool's shortage is no reason."""
        if series.kind in self._short_kinds and not series.is_narrowest:
            return False
        if series not in self._forecasts:
            values = self._demand.get(series, np.zeros(0))
            self._forecasts[series] = (
                Forecaster(values).forecast(DEFAULT_HORIZON_MS // HOUR_MS).mean.max()
                if len(values) >= HISTORY_MIN
                else 0
            )
        return bool(self._forecasts[series] > capacity * (1 + 1e-9))

    @cached_property
    def _demand(self) -> Mapping[Series, Array]:
        model = CapacityModel.for_forecast(self._model.history.reader, View())
        return model.hourly_demand(each for each in self._capacity if each.pool in self._pools)

    @cached_property
    def _has_older_work(self) -> Array:
        """The nodes with reservations or with work from before the period, whose needs are unknown."""
        live = self._model.history.reader.fold.allocations.history()
        older = live.take(live.columns["granted_ms"] < self._from_ms)
        mask: Array = self._inventory.mask(older.used("node_id")[0]) | self._inventory.reserved.any(
            axis=1
        )
        return mask
