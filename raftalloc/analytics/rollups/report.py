"""Compute a usage report from the rollups. It has the lines and costs that `Ledger` would give."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from raftalloc.analytics import ledger
from raftalloc.analytics.ledger import Group, LedgerLine, LineKey
from raftalloc.analytics.payers import split_evenly
from raftalloc.analytics.rates import SUM, Rates, to_micros
from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.bills import (
    BILL_DIMENSIONS,
    BILL_MEASURES,
    Bill,
    BillKey,
    collect_bills,
)
from raftalloc.analytics.rollups.facts import Admission
from raftalloc.analytics.rollups.frames import Value
from raftalloc.analytics.rollups.measures import HEIRS, KIND, OTHERS, PRICE_CLASS, SHAPE
from raftalloc.analytics.rollups.query import Query
from raftalloc.analytics.rollups.reader import COARSE_DAYS_WARNING, Period, Reader, merge_warnings
from raftalloc.analytics.rollups.selection import Selection
from raftalloc.core.model.quantities import PROVIDER
from raftalloc.core.model.resources.custom_kinds import is_cache_subtype
from raftalloc.errors import InvalidRequest
from raftalloc.values.groupings import DAY, DayLister, grouped_fields

_ACCOUNTS: Final = {
    ledger.USED: measures.ALLOCATED.name,
    ledger.RESERVED: measures.RESERVED.name,
    ledger.IDLE: measures.IDLE,
    ledger.OUT_OF_SERVICE: measures.OUT_OF_SERVICE.name,
}
_HOLDERS: Final = {
    ledger.USED: measures.ALLOCATIONS.name,
    ledger.RESERVED: measures.RESERVATIONS.name,
}


@dataclass(frozen=True, slots=True)
class Report:
    """Usage in unit-ms, and costs in millionths by (group, any subgroup, account).

    A tenant sees only its own lines, and only the capacity of its pools.
    """

    period: Period
    lines: list[LedgerLine]
    costs: dict[tuple[str, ...], int]
    capacity: dict[str, int]
    overdrawn: dict[str, int]
    warnings: list[str]
    is_scoped: bool
    bills: dict[BillKey, Bill]


def build_report(
    reader: Reader,
    by: str,
    from_ms: int,
    until_ms: int,
    *,
    level: int,
    rates: Rates | None,
    then_by: str = "",
    list_days: DayLister | None = None,
) -> Report:
    """Report a period, grouped by one or two of `ledger.GROUPINGS`. Raises InvalidRequest."""
    fields = grouped_fields(by, then_by)
    source = _Source(reader, fields, reader.resolve(from_ms, until_ms), level, list_days)
    totals: Counter[LineKey] = Counter()
    for account, measure in _ACCOUNTS.items():
        for group, heirs, (kind, node_class), units in source.read(
            account, measure, KIND, PRICE_CLASS
        ):
            for payer, share in source.split(group, heirs, units):
                totals[payer, account, kind, node_class] += share
    lines = ledger.to_lines(totals)
    capacity, overdrawn = map(source.by_kind, (measures.CAPACITY.name, measures.OVERDRAWN.name))
    is_scoped = not reader.visibility.is_cluster_wide
    if not is_scoped:
        _check_balance(lines, Counter(capacity) + Counter(overdrawn))
    costs = {}
    warnings = list(source.period.warnings)
    if rates is not None:
        costs = _price(source, totals, rates)
        supplied = {(line.kind, line.node_class): line for line in lines}
        used = {(line.kind, line.node_class): line for line in lines if line.account in _HOLDERS}
        warnings += rates.warnings(supplied, used)
    lines = ledger.merge_gpu_models(lines)
    bills = source.bills()
    warnings += source.warnings
    return Report(source.period, lines, costs, capacity, overdrawn, warnings, is_scoped, bills)


class _Source:
    """Reads measures for one report, so that all of them name the same groups."""

    def __init__(
        self, reader: Reader, by: Group, period: Period, level: int, list_days: DayLister | None
    ) -> None:
        self._reader = reader
        self._by = by
        self._level = level
        self._admission = Admission()
        self.period = period
        self.warnings: dict[str, None] = {}
        self._parts = self._split_days(list_days) if DAY in by else {"": period}

    def read(
        self, account: str, measure: str, *details: str
    ) -> Iterator[tuple[Group, tuple[str, ...], tuple[Value, ...], int]]:
        """Yield (group, the quotas that share its usage, the values of `details`, amount)."""
        by = self._by
        is_reserved = account == ledger.RESERVED
        is_shared = is_reserved and ledger.AGENT_TYPE in by
        dimensions = (*by, *details, *([HEIRS] if is_shared else []))
        for values, amount in self._totals(measure, dimensions):
            if is_reserved:
                values[ledger.CAUSE] = ledger.RESERVED
            group = tuple(values[name] for name in by)
            yield group, values.get(HEIRS, ()), tuple(values[name] for name in details), amount

    def split(
        self, group: Group, heirs: tuple[str, ...], amount: int
    ) -> Iterator[tuple[Group, int]]:
        """Divide an amount among the agent types that share it, if any do."""
        if not heirs:
            yield group, amount
            return
        position = self._by.index(ledger.AGENT_TYPE)
        for heir, share in split_evenly(group[position], heirs, amount):
            yield (*group[:position], heir, *group[position + 1 :]), share

    def bills(self) -> dict[BillKey, Bill]:
        owners = [name for name in self._by if name not in (ledger.KIND, ledger.NODE, ledger.CAUSE)]
        rows: dict[tuple[str, ...], list[int]] = {}
        for position, measure in enumerate(BILL_MEASURES):
            for values, amount in self._totals(measure, (*owners, *BILL_DIMENSIONS)):
                group = (values[name] if name in owners else "" for name in self._by)
                key = (*group, *(values[name] for name in BILL_DIMENSIONS))
                rows.setdefault(key, [0] * len(BILL_MEASURES))[position] = amount
        return collect_bills(rows.items())

    def shared_caches(self, kinds: Iterable[str]) -> set[str]:
        """Return the subtypes of cache among `kinds` that providers offer."""
        scope = self._reader.fold.capacity.inventory.scope
        return {kind for kind in kinds if is_cache_subtype(kind) and scope(kind) == PROVIDER}

    def by_kind(self, measure: str) -> dict[str, int]:
        totals = Counter[str]()
        for values, amount in self._totals(measure, (KIND,)):
            totals[values[KIND]] += amount
        return dict(totals)

    def _totals(
        self, measure: str, dimensions: tuple[str, ...]
    ) -> Iterator[tuple[dict[str, Value], int]]:
        stored = tuple(name for name in dict.fromkeys(dimensions) if name != DAY)
        query = Query((measure,), self.period.from_ms, group_by=stored, level=self._level)
        selection = Selection(query, self._reader.visibility)
        for day, part in self._parts.items():
            totals = self._reader.totals(measure, selection, part, self._admission)
            for (_, group), amount in totals.items():
                yield {DAY: day, **dict(zip(stored, group, strict=True))}, amount
        self.warnings.update(dict.fromkeys(merge_warnings(selection)))

    def _split_days(self, list_days: DayLister | None) -> dict[str, Period]:
        """Cut the period as near to each local midnight as the rollups allow."""
        assert list_days is not None, "a report by day needs the days"
        period = self.period
        first_ms = max(period.from_ms, self._reader.query(Query((), 0)).first_ms or period.until_ms)
        (_, name), *later_days = list_days(first_ms, period.until_ms).items()
        parts = {}
        rest = period
        for midnight_ms, date in later_days:
            cut_ms = max(rest.from_ms, self._reader.resolve(midnight_ms, 0).from_ms)
            if cut_ms != midnight_ms:
                self.warnings[COARSE_DAYS_WARNING] = None
            parts[name] = replace(rest, until_ms=cut_ms, ends_now=False)
            name, rest = date, replace(rest, from_ms=cut_ms)
        return {**parts, name: rest}


def _check_balance(lines: list[LedgerLine], supplied: Counter[str]) -> None:
    """Compare the holders' tables with those of the supply, which were summed separately."""
    posted: Counter[str] = Counter()
    for line in lines:
        posted[line.kind] += line.unit_ms
    assert posted == supplied, f"the ledger does not balance: {posted} against {supplied}"


def _price(source: _Source, totals: Counter[LineKey], rates: Rates) -> dict[tuple[str, ...], int]:
    scaled: Counter[tuple[str, ...]] = Counter()
    for (group, account, kind, node_class), unit_ms in totals.items():
        if unit_ms and (rates.mode == SUM or account not in _HOLDERS):
            scaled[*group, account] += rates.scaled_cost(kind, node_class, unit_ms)
    shared = source.shared_caches({kind for _, _, kind, _ in totals})
    for account, measure in _HOLDERS.items() if rates.mode != SUM else ():
        for group, heirs, (shape,), held_ms in source.read(account, measure, SHAPE):
            if shape == OTHERS:
                raise InvalidRequest(
                    "billing",
                    f"{rates.mode!r} needs each allocation's size, and an hour of this period had "
                    f"more than {ledger.GROUPS_MAX:,} different sizes",
                    "use 'sum' billing or another period",
                )
            for payer, share in source.split(group, heirs, rates.bill(shape, shared) * held_ms):
                scaled[*payer, account] += share
    return {key: to_micros(total) for key, total in sorted(scaled.items())}
