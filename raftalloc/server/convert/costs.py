"""Convert price lists, and reports of the resources that an allocation really used.

The API gives a price in micros (millionths of the currency unit), with an optional remainder in picos
(millionths of a micro). The core stores one number of picos.
"""

import re
from collections.abc import Iterable
from dataclasses import astuple, replace
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.rates import PICOS_PER_MICRO, RATE_MAX
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core import work
from raftalloc.core.model.accounting.billing import BILLED_DIMENSIONS
from raftalloc.core.model.accounting.costs import (
    DISCOUNT,
    LIST,
    NAMES,
    PRICE_DATES_MAX,
    PRICES_MAX,
    TOKEN_PRICES_MAX,
    EarlierZone,
    Price,
    PricesSet,
    ReportUse,
    SetPrices,
    TokenPrice,
)
from raftalloc.core.model.accounting.price_history import (
    Entry,
    effective_times,
    key_of,
    replaced_parts,
)
from raftalloc.core.model.nested import decode_nested, encode_nested
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert.requests import parse_fencing_token
from raftalloc.values.zones import BillingZone, parse_zone

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import ledger_pb2

CURRENCY_LENGTH_MAX: Final = 16
IMPORTED_MAX: Final = 2 * TOKEN_PRICES_MAX
"""The most prices in an import. It may have more than the list holds, which then stores fewer."""
PATTERNS_MAX: Final = 2_000
PATTERN_LENGTH_MAX: Final = 4_000
DISCOUNT_STEP_MICROS: Final = 1_000
"""A discount is a whole number of tenths of a percent, so that it applies exactly to a cost in nanos."""
_RESOURCE_ORDER: Final = attrgetter("kind", "node_class", "effective_ms")
_TOKEN_ORDER: Final = attrgetter("provider", "model", "dimension", "effective_ms", "source")
FULL_LIST_REMEDY: Final = (
    "delete old ones with `raftalloc price delete NAME --effective DATE`, which reprices their time"
)


def check_price_patch(patch: analytics_pb2.PricePatch) -> None:
    """Raise InvalidRequest for the size, the dates or the import of a patch."""
    validation.max_items("patch.deleted_rates", patch.deleted_rates, PRICES_MAX)
    validation.max_items("patch.deleted_token_rates", patch.deleted_token_rates, TOKEN_PRICES_MAX)
    validation.time_ms("patch.day_start_ms", patch.day_start_ms)
    validation.time_ms("patch.effective_ms", patch.effective_ms)
    _check_currency(patch.currency)
    if patch.HasField("imported"):
        _check_import(patch.imported)


def _check_import(imported: analytics_pb2.PriceImport) -> None:
    validation.required_name("patch.imported.limit", imported.limit)
    validation.required_name("patch.imported.provider", imported.provider)
    validation.time_ms("patch.imported.effective_ms", imported.effective_ms)
    validation.max_items("patch.imported.lenders", imported.lenders, TOKEN_PRICES_MAX)
    validation.max_items("patch.imported.token_rates", imported.token_rates, IMPORTED_MAX)
    validation.max_items("patch.imported.patterns", imported.patterns, PATTERNS_MAX)
    for lender in work.counted(imported.lenders.values(), 5):
        validation.required_name("patch.imported.lenders", f"{imported.provider}:{lender}")
    for index, rate in enumerate(work.counted(imported.token_rates, 10)):
        field = f"patch.imported.token_rates[{index}]"
        validation.required_name(f"{field}.model", rate.model)
        validation.one_of(f"{field}.dimension", rate.dimension, BILLED_DIMENSIONS)
        validation.int_in_range(f"{field}.micros_per_million", rate.micros_per_million, 0, RATE_MAX)
    for model, pattern in work.counted(imported.patterns.items(), 1_000):
        field = "patch.imported.patterns"
        validation.required_name(field, model)
        try:
            re.compile(validation.required_line(field, pattern, PATTERN_LENGTH_MAX))
        except (re.PatternError, OverflowError, RecursionError) as error:
            problem = f"has an invalid pattern for {validation.quote(model)}: {error}"
            raise InvalidRequest(field, problem, "use `raftalloc price import`") from error


def _check_currency(currency: str) -> None:
    if currency:
        validation.required_line("prices.currency", currency, CURRENCY_LENGTH_MAX)


def parse_price_names(patch: analytics_pb2.PricePatch) -> list[Entry]:
    """Return the prices that a patch deletes, without their amounts."""
    names: list[Entry] = [
        Price(each.kind, each.node_class, 0, each.effective_ms) for each in patch.deleted_rates
    ]
    names += (
        TokenPrice(each.provider, each.dimension, 0, each.model, each.effective_ms)
        for each in work.counted(patch.deleted_token_rates, 3)
    )
    for name in work.counted(names, 2):
        validation.time_ms("patch.deleted_rates.effective_ms", name.effective_ms)
    return names


def describe_name(entry: Entry) -> str:
    """Return a price's name as `raftalloc price set` takes it."""
    if isinstance(entry, Price):
        return ":".join(filter(None, (entry.kind, entry.node_class)))
    return f"{entry.provider}:{entry.dimension}" + (f" of {entry.model}" if entry.model else "")


def with_entries(prices: PricesSet, entries: Iterable[Entry]) -> PricesSet:
    """Return a list with other entries, sorted so that equal lists give equal commands."""
    ordered = list(work.counted(entries, 5))
    resources = (each for each in ordered if isinstance(each, Price))
    tokens = (each for each in ordered if isinstance(each, TokenPrice))
    return replace(
        prices,
        prices=tuple(sorted(resources, key=_RESOURCE_ORDER)),
        token_prices=tuple(sorted(tokens, key=_TOKEN_ORDER)),
    )


def without_names(prices: PricesSet) -> PricesSet:
    kept = (each for each in work.counted(prices.token_prices, 1) if each.dimension != NAMES)
    return replace(prices, token_prices=tuple(kept))


def to_set_prices(prices: PricesSet, digest: str = "") -> SetPrices:
    """Return the command that stores a list. Raises InvalidRequest if the list is too long."""
    for count, limit, unit in (
        (len(effective_times(prices)), PRICE_DATES_MAX, "effective dates"),
        (len(prices.prices), PRICES_MAX, "prices of resources"),
        (len(prices.token_prices), TOKEN_PRICES_MAX, "API prices"),
    ):
        if count > limit:
            problem = f"the list is full, because it holds at most {limit:,} {unit}"
            raise InvalidRequest("prices", problem, FULL_LIST_REMEDY)
    return SetPrices(
        prices.prices,
        prices.token_prices,
        prices.currency,
        prices.timezone,
        digest,
        prices.earlier_zones,
    )


def billing_zone(prices: PricesSet) -> BillingZone:
    return (*map(astuple, prices.earlier_zones), (prices.timezone, 0))


def pack_prices(prices: PricesSet) -> bytes:
    """Encode the stored list for a worker process."""
    return encode_nested.__wrapped__(prices).encode()  # Its cache would keep every past list.


@lru_cache(2)
def unpack_prices(data: bytes) -> PricesSet:
    prices: PricesSet = decode_nested.__wrapped__(PricesSet, data.decode())
    return prices


def parse_stored_prices(response: analytics_pb2.GetPricesResponse) -> PricesSet:
    """Convert the list that the cluster has returned."""
    message = response.prices
    for position in response.implied_dates.rates:
        message.rates[position].is_date_implied = True
    for position in response.implied_dates.token_rates:
        message.token_rates[position].is_date_implied = True
    zones = tuple(EarlierZone(each.timezone, each.until_ms) for each in message.earlier_zones)
    return replace(parse_price_list(message), earlier_zones=zones)


def parse_price_list(message: analytics_pb2.PriceList) -> PricesSet:
    """Convert the prices, currency and zone of a list. Raises InvalidRequest."""
    validation.max_items("prices.rates", message.rates, PRICES_MAX)
    validation.max_items("prices.token_rates", message.token_rates, TOKEN_PRICES_MAX)
    _check_currency(message.currency)
    prices = [
        parse_rate(f"prices.rates[{index}]", rate) for index, rate in enumerate(message.rates)
    ]
    token_prices = [
        _parse_token_rate(f"prices.token_rates[{index}]", rate)
        for index, rate in enumerate(work.counted(message.token_rates, 20))
    ]
    _check_unique("prices.rates", prices)
    _check_unique("prices.token_rates", token_prices)
    check_totals(token_prices)
    settings = PricesSet(
        (), (), message.currency, message.timezone and parse_zone(message.timezone)
    )
    return with_entries(settings, [*prices, *token_prices])


def check_totals(prices: Sequence[TokenPrice], advice: str = "") -> None:
    """Reject prices that would charge the same tokens twice."""
    stated = {(key_of(each), each.effective_ms) for each in prices if not each.is_ended}
    for price in work.counted(prices, 2):
        if any((part, price.effective_ms) in stated for part in replaced_parts(price)):
            raise InvalidRequest(
                "prices.token_rates",
                f"{validation.quote(price.model or price.provider)} has prices for both tokens and their parts",
                f"price either tokens, or input_tokens and output_tokens{advice}",
            )


def parse_rate(field: str, rate: ledger_pb2.Rate) -> Price:
    validation.vector(f"{field}.kind", {rate.kind: 1}, 1, 1)  # Checks only the kind.
    validation.optional_name(f"{field}.node_class", rate.node_class)
    micros = validation.int_in_range(f"{field}.micros_per_hour", rate.micros_per_hour, 0, RATE_MAX)
    picos = validation.int_in_range(
        f"{field}.picos_per_hour", rate.picos_per_hour, 0, PICOS_PER_MICRO - 1
    )
    effective_ms = validation.time_ms(f"{field}.effective_ms", rate.effective_ms)
    picos += micros * PICOS_PER_MICRO
    return Price(
        rate.kind, rate.node_class, picos, effective_ms, rate.is_date_implied, rate.is_ended
    )


def _parse_token_rate(field: str, rate: analytics_pb2.TokenRate) -> TokenPrice:
    provider = validation.required_name(f"{field}.provider", rate.provider)
    dimension = validation.one_of(
        f"{field}.dimension", rate.dimension, (*BILLED_DIMENSIONS, LIST, DISCOUNT)
    )
    micros = validation.int_in_range(
        f"{field}.micros_per_million", rate.micros_per_million, 0, RATE_MAX
    )
    model = validation.optional_name(f"{field}.model", rate.model)
    effective_ms = validation.time_ms(f"{field}.effective_ms", rate.effective_ms)
    source = validation.optional_name(f"{field}.source", rate.source)
    if dimension == LIST and (micros or not source):
        problem = f"is {LIST}, which needs a source, and takes no price"
        raise InvalidRequest(f"{field}.dimension", problem, "use `raftalloc price import`")
    if dimension == DISCOUNT and (
        model or source or micros > 10**6 or micros % DISCOUNT_STEP_MICROS
    ):
        problem = (
            f"is a {DISCOUNT}, which takes no model or source, and is 0 to 100% in steps of 0.1%"
        )
        raise InvalidRequest(field, problem, "use 150000 for 15%")
    picos = micros * PICOS_PER_MICRO
    return TokenPrice(
        provider, dimension, picos, model, effective_ms, source, rate.is_date_implied, rate.is_ended
    )


def _check_unique(field: str, prices: Sequence[Entry]) -> None:
    """Reject a second price with the same name and date."""
    seen = set()
    for price in work.counted(prices, 2):
        if (slot := (key_of(price), price.effective_ms)) in seen:
            name = validation.quote(describe_name(price))
            raise InvalidRequest(field, f"has two prices for {name}", "remove one of them")
        seen.add(slot)


def prices_to_proto(stored: PricesSet) -> analytics_pb2.PriceList:
    prices = analytics_pb2.PriceList(currency=stored.currency, timezone=stored.timezone)
    for zone in stored.earlier_zones:
        prices.earlier_zones.add(timezone=zone.timezone, until_ms=zone.until_ms)
    for price in stored.prices:
        micros, picos = divmod(price.picos, PICOS_PER_MICRO)
        prices.rates.add(
            kind=price.kind,
            node_class=price.node_class,
            micros_per_hour=micros,
            picos_per_hour=picos,
            effective_ms=price.effective_ms,
            is_ended=price.is_ended,
        )
    for token_price in work.counted(stored.token_prices, 3):
        prices.token_rates.add(
            provider=token_price.provider,
            dimension=token_price.dimension,
            micros_per_million=token_price.picos // PICOS_PER_MICRO,
            model=token_price.model,
            effective_ms=token_price.effective_ms,
            source=token_price.source,
            is_ended=token_price.is_ended,
        )
    return prices


def implied_dates_to_proto(stored: PricesSet) -> analytics_pb2.ImpliedDates:
    return analytics_pb2.ImpliedDates(
        rates=[at for at, each in enumerate(stored.prices) if each.is_date_implied],
        token_rates=[at for at, each in enumerate(stored.token_prices) if each.is_date_implied],
    )


def parse_report_use(request: analytics_pb2.ReportUseRequest) -> ReportUse:
    used = validation.vector("used", request.used, KINDS_PER_REQUEST_MAX, 0)
    peak = validation.vector("peak", request.peak, KINDS_PER_REQUEST_MAX, 0)
    if not used:
        raise InvalidRequest("used", "is required", "give the mean use of at least one kind")
    for kind, amount in peak:
        if kind not in request.used:
            raise InvalidRequest(f"peak.{kind}", "has no mean", f"add {kind} to used")
        if amount < request.used[kind]:
            raise InvalidRequest(f"peak.{kind}", "is below the mean", "give the highest use")
    return ReportUse(
        allocation_id=validation.required_id("allocation_id", request.allocation_id),
        token=parse_fencing_token(request.fencing_token),
        agent_id=validation.required_name("agent_id", request.agent_id),
        window_ms=validation.duration_ms("window_ms", request.window_ms),
        used=used,
        peak=peak,
    )
