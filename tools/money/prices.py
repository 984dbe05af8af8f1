"""The ledger's price list: its history, the edits to it, and the price of a call. It uses no product code."""

from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

INPUT, OUTPUT, ALL_TOKENS = "input_tokens", "output_tokens", "tokens"
CACHE_READ, CACHE_WRITE = "cache_read_tokens", "cache_write_tokens"
CACHE_WRITE_1H = "cache_write_1h_tokens"
TOKENS = (INPUT, OUTPUT, CACHE_READ, CACHE_WRITE, CACHE_WRITE_1H)
DIMENSIONS = (*TOKENS, ALL_TOKENS, "requests")
RESOURCES = ("gpu", "cpu")
DISCOUNT = "discount"
LIST = "list"
"""The name of the entry that a whole import adds."""
NAMES = "names"
"""The name of an imported entry which says that the names that start with its model stand for that."""

type Key = tuple[str, str, bool]
type Table = dict[str, Fraction]


class Refused(Exception):
    """The cluster must refuse an edit."""


class Price(NamedTuple):
    """The price of a resource for an hour on a class of nodes, or of a million of a model's tokens.

    An `amount` of None ends a price. An `effective_ms` of 0 is no date in an edit, and all time in a list.
    A correction has `corrected_ms`: the calls before that time were made without any own price of its name.
    """

    name: str
    variant: str
    effective_ms: int
    amount: Fraction | None
    is_imported: bool = False
    was_undated: bool = False
    corrected_ms: int = 0

    @property
    def key(self) -> Key:
        return self.name, self.variant, self.is_imported

    @property
    def slot(self) -> tuple[Key, int]:
        return self.key, self.effective_ms

    @property
    def parts(self) -> list[Key]:
        """The prices that one for all tokens replaces."""
        is_total = self.name == ALL_TOKENS and self.amount is not None
        return [(name, self.variant, False) for name in (INPUT, OUTPUT) if is_total]

    def covers(self, other: Price) -> bool:
        return other.is_imported if self.name == LIST else other.key == self.key


WHOLE_LIST = Price(LIST, "", 0, Fraction(), is_imported=True)


class Edit(NamedTuple):
    """One edit, by any route.

    Attributes:
        mode: A `file` is applied repeatedly, and one that is pruned also ends what it omits.
        imported: The list prices by model. With `lenders`, only the named models.
        lenders: For each named model, the listed one whose prices it takes.
        effective_ms: The date of the import, the zone and the currency.
    """

    prices: tuple[Price, ...] = ()
    mode: Literal["command", "file", "prune"] = "command"
    deleted: tuple[Price, ...] = ()
    ends_imports: bool = False
    imported: Mapping[str, Table] = {}
    lenders: Mapping[str, str] = {}
    currency: str = ""
    zone: str = ""
    effective_ms: int = 0


def in_force(prices: Iterable[Price], at_ms: int) -> dict[Key, Price]:
    current: dict[Key, Price] = {}
    for price in sorted(prices, key=lambda each: (each.effective_ms, each.amount is not None)):
        if price.effective_ms > at_ms:
            break
        if price.amount is None:
            current = {key: each for key, each in current.items() if not price.covers(each)}
        else:
            current = {key: each for key, each in current.items() if key not in price.parts}
            current[price.key] = price
    return current


def _amounts(prices: Mapping[str, Price]) -> Table:
    return {name: each.amount or Fraction() for name, each in prices.items()}


def fill_gaps(stated: Table) -> Table:
    """Derive the missing cache prices from input. Any other token costs the highest price."""
    highest = max(stated.get(name, Fraction()) for name in (INPUT, OUTPUT, ALL_TOKENS))
    if not highest:
        return stated
    base = stated.get(INPUT, highest)
    hour = max(2 * base, stated.get(CACHE_WRITE, base))
    cached = {CACHE_READ: base, CACHE_WRITE: base * 5 / 4, CACHE_WRITE_1H: hour}
    return dict.fromkeys(TOKENS, highest) | cached | stated


class ModelPrices(NamedTuple):
    """One model's prices at one time.

    Attributes:
        flat: Its list prices, less the discount.
        stated: For each dimension, the first of its own, its list and the general price.
        share: The part of a call's own cost that is charged, or None if that cost does not count.
            A correction of input and output replaces it, and so do own prices without a flat one to take off.
    """

    own: Table
    flat: Table
    stated: Table
    share: Fraction | None


@dataclass(frozen=True, eq=False)
class PriceList:
    """One version of the list. `zones` has the start of each billing zone, in order."""

    entries: tuple[Price, ...] = ()
    currency: str = ""
    zones: tuple[tuple[int, str], ...] = ((0, "UTC"),)
    _current: dict[int, dict[Key, Price]] = field(default_factory=dict, init=False, repr=False)

    def current(self, at_ms: int) -> dict[Key, Price]:
        if at_ms not in self._current:
            self._current[at_ms] = in_force(self.entries, at_ms)
        return self._current[at_ms]

    def zone_at(self, at_ms: int) -> str:
        return [zone for from_ms, zone in self.zones if from_ms <= at_ms][-1]

    def of_resource(self, kind: str, node_class: str, at_ms: int) -> Fraction | None:
        current = self.current(at_ms)
        price = current.get((kind, node_class, False), current.get((kind, "", False)))
        return price.amount if price else None

    def of_model(self, model: str, at_ms: int) -> ModelPrices:
        current = self.current(at_ms)

        def find(variant: str, *, is_imported: bool = False) -> dict[str, Price]:
            keys = ((name, variant, is_imported) for name in DIMENSIONS)
            found = {key[0]: current[key] for key in keys if key in current}
            covered = dict.fromkeys(TOKENS, found[ALL_TOKENS]) if ALL_TOKENS in found else {}
            if CACHE_WRITE in found:
                covered.pop(CACHE_WRITE_1H, None)
            return covered | found

        listed = next(
            (key[1] for key in current if key[0] == NAMES and model.startswith(key[1])), ""
        )
        siblings = sorted({key[1] for key in current if listed and key[1].startswith(listed)})
        own: dict[str, Price] = {}
        for name in filter(None, (*siblings, listed, model)):
            own |= find(name)
        has_list = WHOLE_LIST.key in current
        imported = find(model, is_imported=True) or (
            find(listed, is_imported=True) if has_list else {}
        )
        discount = current.get((DISCOUNT, "", False))
        share = Fraction(1) - (discount.amount or 0 if discount else 0)
        flat = {name: amount * share for name, amount in _amounts(imported).items()}
        has_own_cost = (has_list or flat) and self.currency == "USD"
        if INPUT in own and OUTPUT in own:
            is_corrected = at_ms < max(own[INPUT].corrected_ms, own[OUTPUT].corrected_ms)
            has_own_cost = has_own_cost and flat and not is_corrected
        stated = _amounts(find("")) | flat | _amounts(own)
        return ModelPrices(_amounts(own), flat, stated, share if has_own_cost else None)

    def has_past_date(self, edit: Edit, now_ms: int) -> bool:
        """Return whether an edit may change past bills. The dates that a file repeats do not count."""
        stored = {(each.slot, each.amount) for each in self.entries if edit.mode != "command"}
        new = [each for each in edit.prices if (each.slot, each.amount) not in stored]
        return any(0 < each.effective_ms < now_ms for each in (edit, *new, *edit.deleted))

    def edited(self, edit: Edit, now_ms: int) -> PriceList:
        """Return the next version, for a cluster that has usage or no prices yet. Raises `Refused`."""
        draft = _Draft(self.entries, now_ms)
        for name in edit.deleted:
            if not draft.end(name):
                raise Refused(f"{name} has no price")
        if edit.ends_imports:
            draft.end(WHOLE_LIST)
        draft.merge(edit.prices, edit.mode)
        currency = edit.currency or self.currency
        if not currency and WHOLE_LIST.key in draft.current(now_ms):
            currency = "USD"
        if edit.imported:
            if currency not in ("", "USD"):
                raise Refused("list prices are in USD")
            currency = "USD"
            draft.add_import(edit)
        if currency != self.currency and not edit.imported:
            if currency != "USD" and any(key[2] for key in draft.current(now_ms)):
                raise Refused("list prices are in USD")
            if self.currency and not 0 < edit.effective_ms < now_ms:
                raise Refused("the currency is fixed")
        entries = tuple(draft.entries.values())
        priced = [each for each in entries if each.amount is not None]
        stated = {(each.key, each.effective_ms) for each in priced}
        if any((part, each.effective_ms) in stated for each in priced for part in each.parts):
            raise Refused("one date has a price for all tokens and one for a part")
        return replace(self, entries=entries, currency=currency, zones=self._zones(edit, now_ms))

    def _zones(self, edit: Edit, now_ms: int) -> tuple[tuple[int, str], ...]:
        """A new zone replaces the later ones. Naming the present zone without a date changes nothing."""
        at_ms = edit.effective_ms or now_ms
        is_same = edit.zone == self.zone_at(at_ms - 1)
        if not edit.zone or (is_same and not edit.effective_ms):
            return self.zones
        earlier = tuple(each for each in self.zones if each[0] < at_ms)
        return earlier if is_same else (*earlier, (at_ms, edit.zone))


class _Draft:
    """The entries during one edit."""

    def __init__(self, entries: Iterable[Price], now_ms: int) -> None:
        self.entries = {each.slot: each for each in entries}
        self._now_ms = now_ms

    def current(self, at_ms: int) -> dict[Key, Price]:
        return in_force(self.entries.values(), at_ms)

    def _remove(self, prices: Iterable[Price]) -> None:
        for price in list(prices):
            del self.entries[price.slot]

    def _add_now(self, price: Price, delay_ms: int = 0) -> None:
        price = price._replace(
            effective_ms=self._now_ms + delay_ms, was_undated=True, corrected_ms=0
        )
        self.entries[price.slot] = price

    def _add_dated(self, prices: list[Price]) -> None:
        """A past own price replaces the later changes that had no date, unless it amends one of them."""
        amended = {each.slot for each in self.entries.values() if each.was_undated}
        added = []
        for price in prices:
            earlier = self.current(price.effective_ms).get(price.key)
            corrected_ms = earlier.corrected_ms if earlier else self._now_ms
            is_past = price.effective_ms < self._now_ms
            added.append(price._replace(corrected_ms=corrected_ms if is_past else 0))
        for price in prices:
            if not (price.is_imported or price.slot in amended):
                self._remove(
                    each
                    for each in self.entries.values()
                    if each.was_undated and each.key == price.key
                    if price.effective_ms < each.effective_ms <= self._now_ms
                )
        for price in added:
            self.entries[price.slot] = price._replace(was_undated=price.slot in amended)

    def end(self, name: Price) -> bool:
        """End a price, or remove its entry of that date. Return whether there was anything to end."""
        at_ms = name.effective_ms
        entries = [each for each in self.entries.values() if name.covers(each)]
        if same_date := [each for each in entries if each.effective_ms == at_ms > 0]:
            self._remove(same_date)
            return True
        has_price = any(map(name.covers, self.current(at_ms or self._now_ms).values()))
        scheduled = [each for each in entries if each.effective_ms > self._now_ms and not at_ms]
        self._remove(scheduled)
        if has_price and at_ms:
            self._add_dated([name._replace(amount=None)])
        elif has_price:
            self._add_now(name._replace(amount=None))
        return has_price or bool(scheduled)

    def merge(self, given: Iterable[Price], mode: str) -> None:
        if not self.entries:  # The very first prices cover the past.
            self.entries = {each.slot: each for each in given}
            return
        now_ms = self._now_ms
        stored = self.entries.values()
        has_list = WHOLE_LIST.key in self.current(now_ms) or any(
            each.name == LIST and each.effective_ms > now_ms and each.amount is not None
            for each in stored
        )
        if has_list and mode != "command":
            given = (each for each in given if each != WHOLE_LIST)
        given = list(given)
        repeated = {(each.slot, each.amount) for each in stored if mode != "command"}
        self._add_dated(
            [
                each
                for each in given
                if each.effective_ms and (each.slot, each.amount) not in repeated
            ]
        )
        if mode == "command" and all(each.effective_ms for each in given):
            return
        wanted = in_force(given, now_ms)
        named = {each.slot for each in given}
        if mode == "prune":
            own = [each for each in stored if not each.is_imported]
            self._remove(
                each for each in own if each.effective_ms > now_ms and each.slot not in named
            )
            for key in in_force(own, now_ms).keys() - wanted.keys():
                self._add_now(Price(*key[:2], 0, None))
        # A file that is not pruned leaves a dated change that it omits in force.
        compared = (
            each
            for each in stored
            if mode != "file" or each.was_undated or not each.effective_ms or each.slot in named
        )
        self._change(wanted, in_force(compared, now_ms))

    def _change(self, wanted: dict[Key, Price], current: dict[Key, Price]) -> None:
        following = set()
        for key, price in wanted.items():
            is_new = key not in current or current[key].amount != price.amount
            if key in following:
                self._add_now(price, delay_ms=1)
            elif is_new or any(part in current and part not in wanted for part in price.parts):
                self._add_now(price)
                following.update(price.parts)

    def add_import(self, edit: Edit) -> None:
        """Store only what differs from the prices at its date. A model that it names loses its own prices."""
        current = self.current(edit.effective_ms or self._now_ms)
        listed = [
            Price(name, model, 0, amount, is_imported=True)
            for model, table in edit.imported.items()
            for name, amount in table.items()
        ]
        models = edit.lenders.values() or edit.imported
        listed += (Price(NAMES, model, 0, Fraction(), is_imported=True) for model in models)
        if not edit.lenders:
            listed.append(WHOLE_LIST)
        keys = {each.key for each in listed}
        for key, price in current.items():
            is_replaced = key not in keys and price.name != NAMES if key[2] else edit.lenders
            if price.variant in edit.imported and is_replaced:
                self.end(price._replace(effective_ms=edit.effective_ms))
        changed = (
            each._replace(effective_ms=edit.effective_ms)
            for each in listed
            if each.key not in current or current[each.key].amount != each.amount
        )
        self.merge(changed, "command")
