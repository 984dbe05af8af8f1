"""`raftalloc price`: the price list that `raftalloc analyze cost` and cost budgets use."""

from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import analytics_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.accounting.usage import read_rates
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.cli.extras import needs_extra
from raftalloc.client.model.names import check_name
from raftalloc.client.model.prices import (
    DISCOUNT,
    ENDED,
    Price,
    add_deletion,
    all_prices,
    build_price_list,
    parse_discounts,
    parse_token_rates,
    price_amount,
    price_key,
    to_price_list,
    to_price_patch,
)
from raftalloc.client.model.usage import parse_rates
from raftalloc.client.stubs.billing_days import resolve_billing_time
from raftalloc.core.model.accounting.billing import BILLED_DIMENSIONS
from raftalloc.core.model.accounting.costs import LIST
from raftalloc.core.model.quantities import BASE_KINDS, base_kind, display_unit
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.values.keywords import find_keyword
from raftalloc.values.text import quote
from raftalloc.values.times import is_bare_date

if TYPE_CHECKING:
    from collections.abc import Sequence


Model = Annotated[str, typer.Option(metavar="NAME", help="The model that the API prices are for.")]
Effective = Annotated[
    str,
    typer.Option(
        metavar="DATE",
        help="The time from which the prices apply. A date such as 2027-02-01 is a day of the billing zone.",
    ),
]

_EXAMPLE: Final = "for example: cpu=0.04 gpu:a100=3.5 openai:input_tokens=2.5"
_UNITS: Final = {LIST: "call", DISCOUNT: "call"}

app = typer.Typer(no_args_is_help=True, help="Manage the prices of resources and API tokens.")


@app.command("set")
@cluster_command
def set_prices(
    connection: Connection,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME=PRICE",
            help="KIND, KIND:CLASS or gpu:MODEL per unit-hour, or PROVIDER:DIMENSION per million, such as "
            "cpu=0.04 gpu:a100=3.5 openai:input_tokens=2.5.",
        ),
    ] = None,
    rates: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Also set the prices in a `usage report` rates file."),
    ] = None,
    currency: Annotated[
        str | None, typer.Option(metavar="LABEL", help="Label shown with costs, such as USD.")
    ] = None,
    timezone: Annotated[
        str,
        typer.Option(
            metavar="ZONE", help="Time zone of bills and calendar budgets, such as Europe/Berlin."
        ),
    ] = "",
    discount: Annotated[
        list[str] | None,
        typer.Option(
            metavar="LIMIT=PERCENT",
            help="Lower a rate limit's list prices, as in openai=15%. 0% ends that. Repeatable.",
        ),
    ] = None,
    model: Model = "",
    effective: Effective = "",
) -> None:
    """Add or change prices, keeping the others.

    A change applies from now, but a cluster's very first prices also cover its
    past. To correct past bills, give a past --effective date.
    """
    if discount and model and not words:
        raise InvalidRequest(
            "model", "does not apply to a discount", "omit it, or set the model's own prices"
        )
    if not (words or timezone or discount) and rates is None and currency is None:
        raise InvalidRequest("NAME=PRICE", "is missing", _EXAMPLE)
    given: dict[tuple[str, ...], Price] = {}
    for price in (
        *(_parse_word(each, model) for each in words or ()),
        *map(_parse_discount, discount or ()),
    ):
        if price_key(price) in given:
            raise InvalidRequest(
                _format_name(price), "is specified twice", "specify each price once"
            )
        given[price_key(price)] = price
    listed = read_rates(rates) if rates else analytics_pb2.PriceList()
    if currency is None and listed.currency:
        currency = listed.currency
    zone = timezone or listed.timezone
    effective_ms = _parse_effective(connection, effective, zone)
    added = {}
    for price in (*all_prices(listed), *given.values()):
        price.effective_ms = price.effective_ms or effective_ms
        added[price_key(price), price.effective_ms] = price
    patch = to_price_patch(to_price_list(added.values(), "", zone))
    patch.from_file = rates is not None and not effective
    if currency is not None:
        patch.currency = currency
    response = _edit(connection, patch, effective, effective_ms)
    _show(connection, response.prices, all_prices(response.replaced))
    _print_outcome(connection, response, effective_ms)


def _edit(
    connection: Connection, patch: analytics_pb2.PricePatch, effective: str, effective_ms: int
) -> analytics_pb2.EditPricesResponse:
    patch.effective_ms = effective_ms
    if effective and is_bare_date(effective):
        patch.day_start_ms = effective_ms
    request = analytics_pb2.EditPricesRequest(patch=patch)
    return connection.call(lambda client: client.analytics.edit_prices(request))


@app.command("import")
@cluster_command
def import_prices(
    connection: Connection,
    limit: Annotated[str, typer.Argument(metavar="LIMIT", help="The rate limit, such as openai.")],
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="MODEL",
            help="Models as requests name them, or NAME=MODEL to borrow a model's prices. Defaults to all.",
        ),
    ] = None,
    provider: Annotated[
        str, typer.Option(metavar="ID", help="The provider, if the limit has another name.")
    ] = "",
    effective: Effective = "",
) -> None:
    """Bill calls at the provider's list prices in USD, from genai-prices. Works offline.

    A changed price applies from now. A price that you set for a model still
    wins, unless you name that model.
    """
    with needs_extra("raftalloc price import", "llm", "genai_prices"):
        from raftalloc.client.throttle.pricing import list_prices as source
    effective_ms = _parse_effective(connection, effective)
    lenders = dict(map(_parse_lender, models or ()))
    at_ms = effective_ms or SystemClock().wall_ms()
    found = source.list_prices(provider or limit, list(lenders.values()), at_ms)
    by_model = {name: found.by_model[lender] for name, lender in lenders.items()} or found.by_model
    imported = analytics_pb2.PriceImport(
        limit=limit,
        provider=found.provider,
        lenders=lenders,
        token_rates=build_price_list({}, {limit: by_model}, "").token_rates,
        effective_ms=effective_ms,
        patterns=found.patterns,
    )
    response = _edit(
        connection, analytics_pb2.PricePatch(imported=imported), effective, effective_ms
    )

    def print_text() -> None:
        output.print_line(f"Models priced from {source.SOURCE}: {len(by_model)}.")
        if response.needs_call_costs:
            output.print_line(
                "There are too many to store, so callers need the `llm` extra. "
                "For one without it, import its models by name."
            )
        if names := ", ".join(response.kept_models):
            output.print_line(
                f"These keep the prices that were set for them, unless you name them: {names}."
            )

    connection.show(response.prices, print_text)
    _print_outcome(connection, response, effective_ms)


@app.command("delete")
@cluster_command
def delete_prices(
    connection: Connection,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="NAME", help="Names as `price list` shows them.")
    ] = None,
    model: Model = "",
    effective: Effective = "",
    imported: Annotated[bool, typer.Option("--imported", help="End every import.")] = False,
) -> None:
    """End prices from now. Past bills keep them.

    With --effective, remove the entry of that date, such as a scheduled rise.
    If there is none, the price ends on that date.
    """
    if not names and (model or effective or not imported):
        raise InvalidRequest("NAME", "is missing", "name a price, or pass only --imported")
    prices = [_parse_name(name, model) for name in names or ()]
    effective_ms = _parse_effective(connection, effective)
    patch = analytics_pb2.PricePatch(delete_imported=imported)
    for price in prices:
        add_deletion(patch, price, effective_ms)
    response = _edit(connection, patch, effective, effective_ms)
    _show(connection, response.prices, all_prices(response.replaced) if effective else ())
    _print_outcome(connection, response, effective_ms)


@app.command("list")
@read_command
def list_prices(connection: Connection) -> None:
    """List the history of prices and discounts. An import is one row."""
    request = analytics_pb2.GetPricesRequest(summarize_imports=True)
    _show(connection, connection.call(lambda client: client.analytics.get_prices(request)).prices)


def _parse_lender(word: str) -> tuple[str, str]:
    """Return a model's name, and that of the listed model whose prices it takes."""
    name, sign, lender = word.partition("=")
    return check_name(name, field="model"), check_name(lender, field="model") if sign else name


def _parse_effective(connection: Connection, text: str, zone: str = "") -> int:
    if not text:
        return 0
    return connection.call(
        lambda client: resolve_billing_time(client.analytics, text, field="effective", zone=zone)
    )


def _print_outcome(
    connection: Connection, response: analytics_pb2.EditPricesResponse, effective_ms: int
) -> None:
    if effective_ms and not connection.as_json:
        instants = " and ".join(map(format_utc, response.day_instants_ms or [effective_ms]))
        output.print_line(f"Effective time: {instants}.")
    for note in (*response.notes, *response.budget_warnings):
        output.print_line(f"warning: {note}", error=True)


def _parse_word(word: str, model: str) -> Price:
    name, sign, amount = word.rpartition("=")
    if not sign:
        raise InvalidRequest("NAME=PRICE", f"{quote(word)} has no price", _EXAMPLE)
    if amount.endswith("%"):
        raise InvalidRequest(
            name, f"{quote(amount)} is not a price", "use --discount, as in --discount openai=15%"
        )
    return _parse(name, amount, model)


def _parse_discount(word: str) -> Price:
    limit, sign, amount = word.rpartition("=")
    if not sign:
        raise InvalidRequest(
            "discount", f"{quote(word)} names no limit", "for example: --discount openai=15%"
        )
    return parse_discounts({limit: amount})[0]


def _parse_name(name: str, model: str) -> Price:
    provider, _, dimension = name.rpartition(":")
    is_class = base_kind(provider) in BASE_KINDS
    if provider and dimension in (LIST, DISCOUNT) and not is_class:
        return analytics_pb2.TokenRate(provider=provider, dimension=dimension, model=model)
    return _parse(name, "0", model)


def _parse(name: str, amount: str, model: str) -> Price:
    provider, _, dimension = name.rpartition(":")
    if provider and find_keyword(dimension, BILLED_DIMENSIONS):
        (rate,) = parse_token_rates({provider: {dimension: amount}})
        rate.model = check_name(model, field="model", optional=True)
        return rate
    if model:
        remedy = f"with --model, end the name with one of :{', :'.join(BILLED_DIMENSIONS)}"
        raise InvalidRequest(name, "is not the price of an API", remedy)
    kind, _, node_class = name.partition(":")
    try:
        return parse_rates({kind: {node_class: amount}})[0]
    except InvalidRequest as error:
        remedy = error.remedy
        if node_class and error.field != f"rates.{kind}.{node_class}":
            remedy += f"; for an API, end the name with one of :{', :'.join(BILLED_DIMENSIONS)}"
        raise InvalidRequest(name, error.problem, remedy) from error


def _show(
    connection: Connection,
    prices: analytics_pb2.PriceList,
    replaced: Sequence[Price] = (),
) -> None:
    rows = [
        (
            _format_name(each),
            _format_amount(each),
            f"{display_unit(each.kind)} x h",
            "",
            _format_date(each),
            "",
        )
        for each in prices.rates
    ] + [
        (
            _format_name(each),
            _format_amount(each),
            _UNITS.get(each.dimension, "million"),
            each.model,
            _format_date(each),
            each.source,
        )
        for each in prices.token_rates
    ]

    def print_text() -> None:
        if rows:
            columns = ("NAME", f"{prices.currency or 'PRICE'}#", "PER", "MODEL", "FROM", "IMPORTED")
            shown = [any(cells) for cells in zip(*rows, strict=True)]
            titles, *cells = (list(compress(row, shown)) for row in (columns, *rows))
            output.print_table(output.table("", titles, cells, ("IMPORTED",)))
        else:
            output.print_line("No prices are set.", note=_EXAMPLE)
        for price in replaced:
            output.print_line(f"Replaced {_describe(price)}.")
        for zone in prices.earlier_zones:
            output.print_line(
                f"Billing time zone until {format_utc(zone.until_ms)}: {zone.timezone or 'UTC'}."
            )
        if prices.timezone or prices.earlier_zones:
            output.print_line(f"Billing time zone: {prices.timezone or 'UTC'}.")

    connection.show(prices, print_text)


def _describe(price: Price) -> str:
    text = f"{_format_name(price)}={_format_amount(price)}"
    if isinstance(price, analytics_pb2.TokenRate) and price.model:
        text += f" for {price.model}"
    return f"{text} from {_format_date(price)}" if price.effective_ms else text


def _format_name(price: Price) -> str:
    if isinstance(price, analytics_pb2.TokenRate):
        return f"{price.provider}:{price.dimension}"
    return ":".join(filter(None, (price.kind, price.node_class)))


def _format_amount(price: Price) -> str:
    dimension = price.dimension if isinstance(price, analytics_pb2.TokenRate) else ""
    if price.is_ended:
        return ENDED
    if dimension == LIST:
        return ""
    if dimension == DISCOUNT:
        return f"{(100 * price_amount(price)).normalize():f}%"
    return f"{price_amount(price).normalize():f}"


def _format_date(price: Price) -> str:
    return format_utc(price.effective_ms) if price.effective_ms else ""
