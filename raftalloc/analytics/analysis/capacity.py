"""The capacity model that bottlenecks, forecasts and savings share.

It has the blocked requests with their causes, the hourly peaks of demand, and the fleet in service.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from raftalloc.analytics.analysis.forecaster import HISTORY_MIN, Floats
from raftalloc.analytics.analysis.history import Group, History, View
from raftalloc.analytics.rollups.capacity import peaks
from raftalloc.analytics.rollups.capacity.blocked_requests import REVIEWED_MAX, Form, Verdict
from raftalloc.analytics.rollups.capacity.causes import (
    FLEET_CAUSES,
    providers_of,
    without_providers,
)
from raftalloc.analytics.rollups.capacity.inventory import ANY, Series
from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.analytics.rollups.measures import (
    BLOCKER,
    BUCKET,
    CAUSE,
    DAY_MS,
    FLEET,
    HOUR_MS,
    KIND,
    MODEL,
    NEED,
    PATH,
    POOL,
    SHORT_POOL,
)
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import Blocker

HISTORY_MS: Final = 42 * DAY_MS
DEFAULT_HORIZON_MS: Final = 7 * DAY_MS
RECENT_MS: Final = DAY_MS
"""A request that was rejected this recently, and would be again, is a present shortage."""
_DIMENSIONS: Final = (CAUSE, FLEET, BLOCKER, PATH, NEED, POOL, SHORT_POOL)


class Blocked(NamedTuple):
    """The delay of equal requests by one cause. Their `need` is empty if it was not sampled.

    Attributes:
        fleet: The cause in the fleet at the time, if any. It is often the cause itself.
    """

    cause: str
    fleet: str
    form: Form
    wait_ms: int
    rejections: int

    @property
    def need(self) -> Need:
        return Need.decode(self.form.need)


class CapacityModel:
    """The model for one view and period."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.tracker = history.reader.fold.capacity
        self.inventory = self.tracker.inventory
        self.sees_nodes = history.reader.visibility.is_cluster_wide
        self._all_pools = history.across_pools()
        self._epoch = (str(self.tracker.since_ms),)

    @classmethod
    def for_forecast(cls, reader: Reader, view: View) -> CapacityModel:
        """Open the whole hours from which demand is forecast."""
        end_ms = reader.now_ms // HOUR_MS * HOUR_MS
        return cls(History(reader, view, max(0, end_ms - HISTORY_MS), end_ms))

    @property
    def since_ms(self) -> int:
        """The time from which peaks and causes are known."""
        return self.history.now_ms if self.tracker.since_ms is None else self.tracker.since_ms

    @property
    def complete_hours(self) -> int:
        """The number of whole hours in the period for which demand is known."""
        history = self.history
        complete_ms = max(history.start_ms, history.kept_from_ms, self.since_ms)
        return max(0, (history.until_ms - complete_ms) // HOUR_MS)

    def blocked(self) -> list[Blocked]:
        totals = self._all_pools.totals(("unmet", "refused"), _DIMENSIONS, epoch=self._epoch)
        return [
            Blocked(
                self._name(cause, fleet),
                self._name(cause if Blocker.decode(cause).type in FLEET_CAUSES else fleet, fleet),
                Form(tuple(path), need, recorded),
                *values,
            )
            for (cause, fleet, recorded, path, need, *pools), values in totals.items()
            if self._concerns_pool(*pools)
        ]

    def blocked_steps(self, causes: Sequence[str], step_ms: int) -> dict[str, Floats]:
        """Return each cause's mean number of pending members, and its rejections, per step."""
        stored = self._all_pools.totals(("unmet", "refused"), (CAUSE, FLEET))
        wanted = tuple({cause for cause, fleet in stored if self._name(cause, fleet) in causes})
        steps = self._all_pools.steps(
            ("unmet", "refused"),
            (CAUSE, FLEET, POOL, SHORT_POOL),
            step_ms,
            epoch=self._epoch,
            cause=wanted,
        )
        found: dict[str, Floats] = defaultdict(lambda: np.zeros((2, len(steps.lengths_ms))))
        for (cause, fleet, *pools), (wait_ms, rejections) in steps.groups.items():
            if self._concerns_pool(*pools):
                found[self._name(cause, fleet)] += (wait_ms / steps.lengths_ms, rejections)
        return found

    def present_shortages(self) -> Iterator[Verdict]:
        """Yield the causes of the pending requests, and of recent rejections that would recur."""
        reader = self.history.reader
        view = self.history.view
        for group in self.tracker.blocked_requests.groups.values():
            path = group.form.path
            labels = group.labels
            is_selected = self._concerns_pool(labels[POOL], labels[SHORT_POOL])
            if (
                is_selected
                and view.quota in ("", *path)
                and reader.visibility.sees(path, labels[POOL])
            ):
                yield self._hide_verdict(group.verdict)
        recent = History(reader, view, max(0, reader.now_ms - RECENT_MS), reader.now_ms)
        by_cause: dict[str, list[Form]] = defaultdict(list)
        for each in sorted(CapacityModel(recent).blocked(), key=lambda each: -each.rejections):
            if each.rejections and each.form.need:
                by_cause[each.cause].append(each.form)
        booked = self.tracker.upcoming.at(reader.now_ms)
        for cause, forms in by_cause.items():
            for form in forms[:REVIEWED_MAX]:
                reader.check_deadline()
                if verdict := self.tracker.blocked_requests.retry(
                    form, without_providers(Blocker.decode(cause)), booked, self._list_fractions
                ):
                    yield self._hide_verdict(verdict)

    def _list_fractions(self, row: int) -> list[int]:
        node_id = self.inventory.fleet.ids[row]
        return self._gpu_fractions.get(node_id, [])

    @cached_property
    def _gpu_fractions(self) -> dict[str, list[int]]:
        live = self.history.reader.fold.allocations.history()
        live = live.take(
            live.where("demand", lambda each: 0 < dict(each).get(GPU, 0) < DEVICE_UNITS)
        )
        fractions = defaultdict(list)
        for node_id, demand in zip(live.decode("node_id"), live.decode("demand"), strict=True):
            fractions[node_id].append(dict(demand)[GPU])
        return fractions

    def hourly_demand(self, wanted: Iterable[Series]) -> dict[Series, Floats]:
        """Return the peak demand on the fleet in each complete hour since it began."""
        history = self._all_pools
        series = list(wanted)
        known_ms = history.until_ms - self.since_ms
        if history.start_ms < self.since_ms and known_ms < (HISTORY_MIN + 1) * HOUR_MS:
            history.warn(
                "the history from before the upgrade has no peaks, so demand is hourly means"
            )
            means = hourly_means(self.history, ("allocated", "reserved", "pending"))
            return {Series(kind, self.history.view.pool or ANY): means[kind] for kind in means}
        start_ms, hours = self.hourly_peaks(peaks.DEMAND, series)
        skipped = _incomplete_hours(history, start_ms, self.since_ms)
        return {key: np.trim_zeros(values[skipped:], "f") for key, values in hours.items()}

    def hourly_peaks(
        self, account: str, wanted: Sequence[Series]
    ) -> tuple[int, dict[Series, Floats]]:
        """Return the first hour's start, and the peaks. Those of a cut hour can be too low."""
        history = self.history
        until_ms = self.history.until_ms
        # A period that ends now includes this instant's facts, which may open the next hour.
        until_ms -= until_ms == history.now_ms > history.start_ms and not until_ms % HOUR_MS
        steps = History(history.reader, View(), history.start_ms, until_ms).steps(
            ("peak", "plateau"),
            (KIND, POOL, MODEL),
            HOUR_MS,
            epoch=self._epoch,
            account=(account,),
            kind=tuple({each.kind for each in wanted}),
            pool=tuple({each.pool for each in wanted}),
        )
        return steps.start_ms, {
            Series(*key): np.maximum(peak, plateau / steps.lengths_ms)
            for key, (peak, plateau) in steps.groups.items()
        }

    def hourly_tenant_demand(self) -> dict[str, Floats]:
        """Return the view's hourly mean demand by kind, plus each hour's largest rejected request."""
        history = self.history
        demand = hourly_means(history, ("allocated", "reserved", "pending"))
        rejected = {kind: np.zeros(len(values)) for kind, values in demand.items()}
        steps = history.steps(("refused",), (CAUSE, BUCKET), HOUR_MS, epoch=self._epoch)
        for (cause, size), (counts,) in steps.groups.items():
            kind = Blocker.decode(cause).kind
            if hours := len(rejected.get(kind, ())):
                amounts = (counts[-hours:] > 0) * float(size)
                rejected[kind] = np.maximum(rejected[kind], amounts)
        return {kind: values + rejected[kind] for kind, values in demand.items()}

    def _concerns_pool(self, requested: str, short: str) -> bool:
        return self.history.view.pool in ("", requested, short if self.sees_nodes else "")

    def _name(self, cause: str, fleet: str) -> str:
        """Return a cause as the caller sees it, with the providers that `fleet` names."""
        if Blocker.decode(cause).type in FLEET_CAUSES and providers_of(Blocker.decode(fleet)):
            cause = fleet
            if not self.history.reader.visibility.sees_providers:
                cause = without_providers(Blocker.decode(fleet)).encode()
        return self._hide(cause)

    def _hide(self, cause: str) -> str:
        return cause if self.sees_nodes else blockers.hide_foreign_pool(cause)

    def _hide_verdict(self, verdict: Verdict) -> Verdict:
        if self.sees_nodes:
            return verdict
        return Verdict(Blocker.decode(self._hide(verdict.cause.encode())))


def hourly_means(history: History, measures: Group, kind: str = "") -> dict[str, Floats]:
    """Return the sum of the measures by kind, for the complete hours since each was first used."""
    steps = history.steps(measures, (KIND,), HOUR_MS, **({KIND: (kind,)} if kind else {}))
    skipped = _incomplete_hours(history, steps.start_ms, 0)
    return {
        name: np.trim_zeros(totals.sum(axis=0)[skipped:], "f") / HOUR_MS
        for (name,), totals in steps.groups.items()
    }


def _incomplete_hours(history: History, start_ms: int, known_ms: int) -> int:
    complete_ms = max(history.start_ms, history.kept_from_ms, known_ms)
    return max(0, -((start_ms - complete_ms) // HOUR_MS))
