"""Convert price lists, and reports of the resources that an allocation really used.

The API gives a price in micros (millionths of the currency unit), with an optional remainder in picos
(millionths of a micro). The core stores one number of picos.
"""

from operator import attrgetter
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.rates import PICOS_PER_MICRO, RATE_MAX
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core import work
from raftalloc.core.model.accounting.billing import BILLED_DIMENSIONS, INPUT, OUTPUT
from raftalloc.core.model.accounting.costs import (
    LIST,
    PRICE_DATES_MAX,
    PRICES_MAX,
    TOKEN_PRICES_MAX,
    Price,
    PricesSet,
    ReportUse,
    SetPrices,
    TokenPrice,
)
from raftalloc.core.model.accounting.pricing import effective_times
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert.requests import parse_fencing_token
from raftalloc.values.zones import parse_zone

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import ledger_pb2

CURRENCY_LENGTH_MAX: Final = 16
FULL_LIST_REMEDY: Final = (
    "delete old ones with `raftalloc price delete NAME --effective DATE`, which reprices their time"
)


def parse_set_prices(request: analytics_pb2.SetPricesRequest) -> SetPrices:
    prices = parse_price_list(request.prices)
    digest = validation.optional_name("digest", request.digest)
    return SetPrices(prices.prices, prices.token_prices, prices.currency, prices.timezone, digest)


def parse_price_list(message: analytics_pb2.PriceList) -> PricesSet:
    """Convert a price list, sorted so that equal lists give equal commands."""
    validation.max_items("prices.rates", message.rates, PRICES_MAX)
    validation.max_items("prices.token_rates", message.token_rates, TOKEN_PRICES_MAX)
    if message.currency:
        validation.required_line("prices.currency", message.currency, CURRENCY_LENGTH_MAX)
    prices = [
        parse_rate(f"prices.rates[{index}]", rate) for index, rate in enumerate(message.rates)
    ]
    token_prices = [
        _parse_token_rate(f"prices.token_rates[{index}]", rate)
        for index, rate in enumerate(work.counted(message.token_rates, 20))
    ]
    price_keys = [
        (price.effective_ms, (price.kind, price.node_class.casefold())) for price in prices
    ]
    _check_unique("prices.rates", price_keys)
    _check_token_prices(token_prices)
    parsed = PricesSet(
        tuple(sorted(prices, key=attrgetter("kind", "node_class", "effective_ms"))),
        tuple(
            sorted(token_prices, key=attrgetter("provider", "model", "dimension", "effective_ms"))
        ),
        message.currency,
        message.timezone and parse_zone(message.timezone),
    )
    if len(effective_times(parsed)) > PRICE_DATES_MAX:
        problem = f"has more than {PRICE_DATES_MAX} different effective dates"
        raise InvalidRequest("prices", problem, FULL_LIST_REMEDY)
    return parsed


def _check_token_prices(prices: Sequence[TokenPrice]) -> None:
    """Reject duplicates, and prices that would charge the same tokens twice."""
    keys = [
        (price.effective_ms, (price.provider, price.model, price.dimension)) for price in prices
    ]
    _check_unique("prices.token_rates", keys)
    key_set = set(keys)
    for effective_ms, (provider, model, dimension) in keys:
        has_total_price = (effective_ms, (provider, model, "tokens")) in key_set
        if dimension in (INPUT, OUTPUT) and has_total_price:
            raise InvalidRequest(
                "prices.token_rates",
                f"{validation.quote(model or provider)} has prices for both tokens and {dimension}",
                "price either tokens, or input_tokens and output_tokens",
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
    return Price(rate.kind, rate.node_class, picos, effective_ms, rate.is_date_implied)


def _parse_token_rate(field: str, rate: analytics_pb2.TokenRate) -> TokenPrice:
    provider = validation.required_name(f"{field}.provider", rate.provider)
    dimension = validation.one_of(f"{field}.dimension", rate.dimension, (*BILLED_DIMENSIONS, LIST))
    micros = validation.int_in_range(
        f"{field}.micros_per_million", rate.micros_per_million, 0, RATE_MAX
    )
    model = validation.optional_name(f"{field}.model", rate.model)
    effective_ms = validation.time_ms(f"{field}.effective_ms", rate.effective_ms)
    source = validation.optional_name(f"{field}.source", rate.source)
    if dimension == LIST and (model or micros or not source):
        problem = f"is {LIST}, which needs a source, and takes no model or price"
        raise InvalidRequest(f"{field}.dimension", problem, "use `raftalloc price import`")
    picos = micros * PICOS_PER_MICRO
    return TokenPrice(provider, dimension, picos, model, effective_ms, source, rate.is_date_implied)


def _check_unique(field: str, keys: Sequence[tuple[int, tuple[str, ...]]]) -> None:
    """Reject a repeated key: an effective time, and the names of what is priced."""
    seen = set()
    for key in keys:
        if key in seen:
            _, names = key
            name = validation.quote(" ".join(filter(None, names)))
            raise InvalidRequest(field, f"has two prices for {name}", "remove one of them")
        seen.add(key)


def prices_to_proto(stored: PricesSet) -> analytics_pb2.PriceList:
    prices = analytics_pb2.PriceList(currency=stored.currency, timezone=stored.timezone)
    for price in stored.prices:
        micros, picos = divmod(price.picos, PICOS_PER_MICRO)
        prices.rates.add(
            kind=price.kind,
            node_class=price.node_class,
            micros_per_hour=micros,
            picos_per_hour=picos,
            effective_ms=price.effective_ms,
        )
    for token_price in stored.token_prices:
        prices.token_rates.add(
            provider=token_price.provider,
            dimension=token_price.dimension,
            micros_per_million=token_price.picos // PICOS_PER_MICRO,
            model=token_price.model,
            effective_ms=token_price.effective_ms,
            source=token_price.source,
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
