"""Add entries to the history of prices. Only one with a past date changes a past bill."""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.accounting.billing import INPUT, OUTPUT
from raftalloc.core.model.accounting.costs import LIST, Price, TokenPrice
from raftalloc.core.model.accounting.price_history import (
    Entry,
    Key,
    belongs_to,
    in_force,
    is_discount,
    is_imported,
    key_of,
    replaced_parts,
)
from raftalloc.core.model.quotas.periods import TOKENS

type Slot = tuple[Key, int]
"""A key and a date."""


class PriceHistory:
    """The entries of a price list during one edit.

    Attributes:
        has_usage: Whether the cluster may have usage to bill. Without any, there is no past to keep.
        has_layers: Whether the cluster has the rule `layered_prices`.
        is_first: Whether it has never had a price, so that the first ones cover the past.
    """

    def __init__(
        self, entries: Iterable[Entry], now_ms: int, *, has_usage: bool, has_layers: bool
    ) -> None:
        self.now_ms = now_ms
        self.has_usage = has_usage
        self.has_layers = has_layers
        self._by_usage: defaultdict[Key, dict[Slot, Entry]] = defaultdict(dict)
        self._add(entries)
        started = [each for each in work.counted(self, 3) if each.effective_ms <= now_ms]
        self._started = set(map(usage_of, started))
        self.is_first = all(map(is_discount, started))

    def __iter__(self) -> Iterator[Entry]:
        return (each for related in self._by_usage.values() for each in related.values())

    def __len__(self) -> int:
        return sum(map(len, self._by_usage.values()))

    def covers_past(self, price: Entry) -> bool:
        """Return whether a price without a date can apply to all time."""
        return usage_of(price) not in self._started and (self.is_first or not self.has_usage)

    def merge(
        self, given: Sequence[Entry], *, from_file: bool = False, prune: bool = False
    ) -> None:
        """Add or change prices. See `PricePatch` in analytics.proto for the rules."""
        self.add_dated([each for each in given if each.effective_ms], from_file=from_file)
        self._add(each for each in given if not each.effective_ms and self.covers_past(each))
        wanted = in_force(given, self.now_ms)
        named = set(map(_slot, work.counted(given, 3)))
        if prune:
            self._end_omitted(wanted, named)
        if not from_file and all(each.effective_ms for each in given):
            return  # A correction leaves the later changes in force.
        compared: Iterable[Entry] = self
        if from_file and not prune:  # A file does not undo a dated change that it omits.
            compared = (each for each in self if _is_undated(each) or _slot(each) in named)
        self._change_from_now(wanted, in_force(compared, self.now_ms))

    def add_dated(self, dated: Sequence[Entry], *, from_file: bool = False) -> None:
        """Add entries at their dates. A past one replaces the later changes that were made without a date."""
        corrected_from: dict[Key, int] = {}
        added = []
        for entry in work.counted(dated, 10):
            old = self._by_usage[usage_of(entry)].get(_slot(entry))
            if from_file and old and value_of(old) == value_of(entry):
                continue
            amends_change = old is not None and old.is_date_implied
            if not (amends_change or is_imported(entry)):
                key = key_of(entry)
                corrected_from[key] = min(entry.effective_ms, corrected_from.get(key, self.now_ms))
            added.append(self._mark_correction(replace(entry, is_date_implied=amends_change)))
        self._remove(
            each
            for each in self
            if each.is_date_implied
            and corrected_from.get(key_of(each), self.now_ms) < each.effective_ms <= self.now_ms
        )
        self._add(added)

    def _mark_correction(self, entry: Entry) -> Entry:
        if isinstance(entry, Price) or entry.effective_ms >= self.now_ms or not self.has_layers:
            return entry
        until_ms = self.now_ms
        if not (entry.source or entry.is_ended or is_discount(entry)):
            # Callers that knew an earlier own price have left its tokens out of their costs already.
            earlier = in_force(self._related(entry), entry.effective_ms).get(key_of(entry))
            if isinstance(earlier, TokenPrice):
                until_ms = earlier.corrected_until_ms
        return replace(entry, corrected_until_ms=until_ms)

    def _change_from_now(self, wanted: dict[Key, Entry], current: dict[Key, Entry]) -> None:
        changed = {
            key: price
            for key, price in work.counted(wanted.items(), 5)
            if key not in current
            or value_of(current[key]) != value_of(price)
            or any(part in current and part not in wanted for part in replaced_parts(price))
        }
        # A price for all tokens replaces those for input and output, so the wanted ones follow it.
        following = {part for each in changed.values() for part in replaced_parts(each)}
        self._add(
            replace(price, effective_ms=self.now_ms + (key in following), is_date_implied=True)
            for key, price in wanted.items()
            if key in changed or key in following
        )

    def _end_omitted(self, wanted: dict[Key, Entry], named: set[Slot]) -> None:
        """End the own prices that a file omits, and drop its omitted scheduled changes."""
        own = [each for each in work.counted(self, 2) if not is_imported(each)]
        self._remove(
            each for each in own if each.effective_ms > self.now_ms and _slot(each) not in named
        )
        for key, price in in_force(own, self.now_ms).items():
            if key not in wanted:
                self._end_now(price, spared=named)

    def end(self, name: Entry) -> bool:
        """End a price from now, or from the date of `name`. Return False if there is no such price.

        If the price has an entry of that date, remove that entry instead.
        """
        entries = [each for each in self._related(name) if belongs_to(each, name)]
        at_ms = name.effective_ms
        if at_ms and (same_date := [each for each in entries if each.effective_ms == at_ms]):
            self._remove(same_date)
            return True
        is_in_force = self._is_in_force(name, at_ms or self.now_ms)
        if at_ms:
            self.add_dated([_ending(name)] if is_in_force else [])
            return is_in_force
        scheduled = [each for each in entries if each.effective_ms > self.now_ms]
        self._remove(scheduled)
        if is_in_force:
            self._end_now(name)
        return is_in_force or bool(scheduled)

    def _end_now(self, name: Entry, spared: Container[Slot] = ()) -> None:
        if not self.has_usage:
            # The entries that this price has replaced go too, or they would be in force again.
            related = list(self._related(name))
            current = in_force(related, self.now_ms)
            parts = [key for key in replaced_parts(name) if key not in current]
            ended = (each for each in related if belongs_to(each, name) or key_of(each) in parts)
            self._remove(each for each in ended if _slot(each) not in spared)
        if self.has_usage or self._is_in_force(name, self.now_ms):
            self._add([replace(_ending(name), effective_ms=self.now_ms, is_date_implied=True)])

    def _is_in_force(self, name: Entry, at_ms: int) -> bool:
        return any(belongs_to(each, name) for each in in_force(self._related(name), at_ms).values())

    def _related(self, name: Entry) -> Iterable[Entry]:
        """Return the entries that can affect a name."""
        is_list = isinstance(name, TokenPrice) and name.dimension == LIST
        return work.counted(self if is_list else self._by_usage[usage_of(name)].values(), 3)

    def _add(self, entries: Iterable[Entry]) -> None:
        for entry in work.counted(entries, 5):
            self._by_usage[usage_of(entry)][_slot(entry)] = entry

    def _remove(self, entries: Iterable[Entry]) -> None:
        for entry in list(entries):
            del self._by_usage[usage_of(entry)][_slot(entry)]


def usage_of(entry: Entry) -> Key:
    """Return a key that is equal for the prices of the same usage."""
    if isinstance(entry, Price):
        return key_of(entry)
    return (
        entry.provider,
        entry.model,
        TOKENS if entry.dimension in (INPUT, OUTPUT) else entry.dimension,
    )


def value_of(entry: Entry) -> tuple[object, ...]:
    if isinstance(entry, Price):
        return entry.is_ended, entry.picos
    return entry.is_ended, entry.picos, entry.source, entry.pattern


def _slot(entry: Entry) -> Slot:
    return key_of(entry), entry.effective_ms


def _is_undated(entry: Entry) -> bool:
    return entry.is_date_implied or not entry.effective_ms


def _ending(name: Entry) -> Entry:
    if isinstance(name, Price):
        return replace(name, picos=0, is_ended=True)
    return replace(name, picos=0, is_ended=True, corrected_until_ms=0, pattern="")
