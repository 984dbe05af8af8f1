"""Compute a usage report from the rollups. It has the lines and costs that `Ledger` would give."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from raftalloc.analytics import ledger
from raftalloc.analytics.ledger import LedgerLine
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
from raftalloc.analytics.rollups.reader import Period, Reader, merge_warnings
from raftalloc.analytics.rollups.selection import Selection
from raftalloc.core.model.quantities import PROVIDER
from raftalloc.core.model.resources.custom_kinds import is_cache_subtype
from raftalloc.errors import InvalidRequest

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
    """Usage in unit-ms, and costs in millionths by (group, account).

    A tenant sees only its own lines, and only the capacity of its pools.
    """

    period: Period
    lines: list[LedgerLine]
    costs: dict[tuple[str, str], int]
    capacity: dict[str, int]
    overdrawn: dict[str, int]
    warnings: list[str]
    is_scoped: bool
    bills: dict[BillKey, Bill]


def build_report(
    reader: Reader, by: str, from_ms: int, until_ms: int, *, level: int, rates: Rates | None
) -> Report:
    """Report a period, grouped by one of `ledger.GROUPINGS`. Raises InvalidRequest."""
    source = _Source(reader, by, reader.resolve(from_ms, until_ms), level)
    totals: Counter[tuple[str, str, str, str]] = Counter()
    for account, measure in _ACCOUNTS.items():
        for group, heirs, (kind, node_class), units in source.read(
            account, measure, KIND, PRICE_CLASS
        ):
            for payer, share in split_evenly(group, heirs, units):
                totals[payer, account, kind, node_class] += share
    lines = [LedgerLine(*key, units) for key, units in sorted(totals.items()) if units]
    capacity, overdrawn = map(source.by_kind, (measures.CAPACITY.name, measures.OVERDRAWN.name))
    is_scoped = not reader.visibility.is_cluster_wide
    if not is_scoped:
        _check_balance(lines, Counter(capacity) + Counter(overdrawn))
    costs = {}
    warnings = list(source.period.warnings)
    if rates is not None:
        costs = _price(source, lines, rates)
        supplied = {(line.kind, line.node_class): line for line in lines}
        used = {(line.kind, line.node_class): line for line in lines if line.account in _HOLDERS}
        warnings += rates.warnings(supplied, used)
    lines = ledger.merge_gpu_models(lines)
    bills = source.bills()
    warnings += source.warnings
    return Report(source.period, lines, costs, capacity, overdrawn, warnings, is_scoped, bills)


class _Source:
    """Reads measures for one report, so that all of them name the same groups."""

    def __init__(self, reader: Reader, by: str, period: Period, level: int) -> None:
        self._reader = reader
        self._by = by
        self._level = level
        self._admission = Admission()
        self.period = period
        self.warnings: dict[str, None] = {}

    def read(
        self, account: str, measure: str, *details: str
    ) -> Iterator[tuple[str, tuple[str, ...], tuple[Value, ...], int]]:
        """Yield (group, the quotas that share its usage, the values of `details`, amount)."""
        by = self._by
        is_reserved = account == ledger.RESERVED
        is_shared = is_reserved and by == ledger.AGENT_TYPE
        dimensions = (by, *details, *([HEIRS] if is_shared else []))
        for values, amount in self._totals(measure, tuple(dict.fromkeys(dimensions))):
            group = ledger.RESERVED if is_reserved and by == ledger.CAUSE else values[by]
            yield group, values.get(HEIRS, ()), tuple(values[name] for name in details), amount

    def bills(self) -> dict[BillKey, Bill]:
        owner = () if self._by in (ledger.KIND, ledger.NODE, ledger.CAUSE) else (self._by,)
        rows: dict[tuple[str, ...], list[int]] = {}
        for position, measure in enumerate(BILL_MEASURES):
            for values, amount in self._totals(measure, (*owner, *BILL_DIMENSIONS)):
                rows.setdefault(tuple(values.values()), [0] * len(BILL_MEASURES))[position] = amount
        return collect_bills(rows.items())

    def shared_caches(self, kinds: Iterable[str]) -> set[str]:
        """Return the subtypes of cache among `kinds` that providers offer."""
        scope = self._reader.fold.capacity.inventory.scope
        return {kind for kind in kinds if is_cache_subtype(kind) and scope(kind) == PROVIDER}

    def by_kind(self, measure: str) -> dict[str, int]:
        return {values[KIND]: amount for values, amount in self._totals(measure, (KIND,))}

    def _totals(
        self, measure: str, dimensions: tuple[str, ...]
    ) -> Iterator[tuple[dict[str, Value], int]]:
        query = Query((measure,), self.period.from_ms, group_by=dimensions, level=self._level)
        selection = Selection(query, self._reader.visibility)
        totals = self._reader.totals(measure, selection, self.period, self._admission)
        self.warnings.update(dict.fromkeys(merge_warnings(selection)))
        for (_, group), amount in totals.items():
            yield dict(zip(dimensions, group, strict=True)), amount


def _check_balance(lines: list[LedgerLine], supplied: Counter[str]) -> None:
    """Compare the holders' tables with those of the supply, which were summed separately."""
    posted: Counter[str] = Counter()
    for line in lines:
        posted[line.kind] += line.unit_ms
    assert posted == supplied, f"the ledger does not balance: {posted} against {supplied}"


def _price(source: _Source, lines: list[LedgerLine], rates: Rates) -> dict[tuple[str, str], int]:
    scaled: Counter[tuple[str, str]] = Counter()
    for line in lines:
        if rates.mode == SUM or line.account not in _HOLDERS:
            cost = rates.scaled_cost(line.kind, line.node_class, line.unit_ms)
            scaled[line.group, line.account] += cost
    shared = source.shared_caches({line.kind for line in lines})
    for account, measure in _HOLDERS.items() if rates.mode != SUM else ():
        for group, heirs, (shape,), held_ms in source.read(account, measure, SHAPE):
            if shape == OTHERS:
                raise InvalidRequest(
                    "billing",
                    f"{rates.mode!r} needs each allocation's size, and an hour of this period had "
                    f"more than {ledger.GROUPS_MAX:,} different sizes",
                    "use 'sum' billing or another period",
                )
            for payer, share in split_evenly(group, heirs, rates.bill(shape, shared) * held_ms):
                scaled[payer, account] += share
    return {key: to_micros(total) for key, total in sorted(scaled.items())}
