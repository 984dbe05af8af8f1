"""Gauges that are declared as tables, and limits on the number of their series.

A table has one row per object, such as a quota and kind, and one gauge per column. Users name these
objects, so a table is cut off at `ROWS_MAX`: a scrape delays other calls, and every series costs
memory in Prometheus.
"""

from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftalloc.core import work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from prometheus_client import Counter

    from raftalloc.telemetry.observers import ObserverGuard

Row = tuple[tuple[str, ...], tuple[float | None, ...]]
"""Label values, and a value for each gauge of the table. None omits a series."""

ROWS_MAX: Final = 1_000
OTHER: Final = "(other)"
TRUNCATED: Final = "raftalloc_metrics_truncated"
TRUNCATED_HELP: Final = (
    f"1 if a group of gauges has more than {ROWS_MAX:,} label combinations and omits the rest."
)
_SAMPLE_COST: Final = 10


@dataclass(frozen=True, slots=True)
class GaugeTable[Source]:
    """Gauges with the same labels. `gauges` maps metric names to help strings."""

    name: str
    labels: tuple[str, ...]
    gauges: Mapping[str, str]
    rows: Callable[[Source], Iterable[Row]]


class TableCollector[Source](Collector):
    """Exports tables from a fresh `sample` on each scrape. A failing table hides no other."""

    def __init__(
        self,
        tables: Sequence[GaugeTable[Source]],
        sample: Callable[[], Source],
        guard: ObserverGuard,
    ) -> None:
        self._tables = tables
        self._sample = sample
        self._guard = guard

    def collect(self) -> Iterator[GaugeMetricFamily]:
        source = self._sample()
        truncated = GaugeMetricFamily(TRUNCATED, TRUNCATED_HELP, labels=["group"])
        for table in self._tables:
            try:
                rows = list(islice(table.rows(source), ROWS_MAX + 1))
            except Exception as error:  # noqa: BLE001 - an observer must not stop the replica
                self._guard.report("metrics", error)
                continue
            if table.labels:
                truncated.add_metric([table.name], len(rows) > ROWS_MAX)
            for column, (name, help_text) in enumerate(table.gauges.items()):
                family = GaugeMetricFamily(name, help_text, labels=table.labels)
                for labels, values in work.counted(rows[:ROWS_MAX], _SAMPLE_COST):
                    if (value := values[column]) is not None:
                        family.add_metric(labels, value)
                yield family
        yield truncated


class LabelLimit:
    """Bounds the names, such as those of quotas, that label a group of counters.

    A deleted name keeps its series, so that a scrape still sees its last increments, until a new
    name needs its place. While every place has a live name, new ones share the name `OTHER`.
    """

    def __init__(self) -> None:
        self._series_by_name: dict[str, set[tuple[Counter, tuple[str, ...]]]] = {}
        self._deleted: dict[str, None] = {}

    def series(self, counter: Counter, name: str, *other_labels: str) -> Counter:
        """Return the series of a counter whose first label is the name."""
        if not self._admit(name):
            return counter.labels(OTHER, *other_labels)
        labels = (name, *other_labels)
        self._series_by_name[name].add((counter, labels))
        return counter.labels(*labels)

    def mark_deleted(self, names: Iterable[str]) -> None:
        self._deleted.update((name, None) for name in names if name in self._series_by_name)

    def _admit(self, name: str) -> bool:
        if name in self._series_by_name:
            self._deleted.pop(name, None)
            return True
        if len(self._series_by_name) >= ROWS_MAX:
            if not self._deleted:
                return False
            self._evict(next(iter(self._deleted)))
        self._series_by_name[name] = set()
        return True

    def _evict(self, name: str) -> None:
        del self._deleted[name]
        for counter, labels in self._series_by_name.pop(name):
            counter.remove(*labels)
