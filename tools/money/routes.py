"""Send an edit of the prices by each route that a user has, and count what was used.

The CLI and the manager are the real ones, connected to the replica in this process.
"""

import asyncio
import json
from contextlib import redirect_stderr, redirect_stdout
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cache
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock, patch

import typer

from raftalloc import ResourceManager
from raftalloc.api.v1 import analytics_pb2
from raftalloc.cli.commands.accounting import price as price_commands
from raftalloc.cli.commands.cluster import setup as setup_commands
from raftalloc.cli.connection import Connection
from raftalloc.client.client import Client
from raftalloc.client.model.price_tables import KEYS
from raftalloc.client.throttle.pricing import list_prices
from raftalloc.config.schema.setup import Prices
from tools.money.prices import DISCOUNT, LIST, RESOURCES

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from fractions import Fraction

    from google.protobuf.message import Message

    from tools.money.prices import Edit, Price
    from tools.money.replica import Replica

PROVIDER = "acme"
SOURCE = "openai"
_CONNECTION_OPTIONS = ("endpoint", "cluster_config", "timeout", "as_json", "output_format", "stale")


class CommandFailed(Exception):
    """A command exited with an error, which is the message."""


@cache
def _build_cli() -> Any:
    app = typer.Typer()
    app.add_typer(price_commands.app, name="price")
    app.command("apply")(setup_commands.apply)
    app.command("export")(setup_commands.export_config)
    return typer.main.get_command(app)


def find_undrawn(counts: Counter[str]) -> list[str]:
    """Return the ways to touch prices that the product has, and that some seeds never used."""
    return sorted(name for name in set(_list_routes()) if not counts[name])


def _list_routes() -> Iterator[str]:
    for message in (analytics_pb2.PricePatch, analytics_pb2.PriceImport):
        yield from (f"{message.__name__}.{each.name}" for each in message.DESCRIPTOR.fields)
    yield from (f"file {key}" for key in (*KEYS, *Prices.model_fields))
    yield from (f"manager {name}" for name in dir(ResourceManager) if "price" in name)
    yield from ("manager apply_config", "manager export_config")
    yield from ("cli apply", "cli apply --prune", "cli export")
    for name, command in _build_cli().commands["price"].commands.items():
        yield f"cli price {name}"
        flags = (each.opts[0] for each in command.params if each.name not in _CONNECTION_OPTIONS)
        yield from (f"cli price {name} {flag}" for flag in flags if flag.startswith("--"))


def format_time(at_ms: int) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)).isoformat()


def format_amount(price: Price) -> str:
    if price.amount is None:
        return "ended"
    if price.name == LIST:
        return SOURCE
    return f"{_decimal(100 * price.amount)}%" if price.name == DISCOUNT else _decimal(price.amount)


def _decimal(amount: Fraction) -> str:
    return f"{Decimal(amount.numerator) / amount.denominator:f}"


def format_name(price: Price) -> str:
    """Return a name for the CLI, which takes a model apart from it."""
    parts = (price.name, price.variant) if price.name in RESOURCES else (PROVIDER, price.name)
    return ":".join(filter(None, parts))


def to_tables(prices: Iterable[Price]) -> dict[str, Any]:
    """Return the `rates`, `token_rates` and `discounts` of a file, or of a manager's method."""
    tables: dict[str, Any] = {}
    for price in prices:
        path: tuple[str, ...] = (
            "token_rates",
            PROVIDER,
            *filter(None, [price.variant]),
            price.name,
        )
        if price.name in RESOURCES:
            path = "rates", price.name, price.variant
        elif price.name == DISCOUNT:
            path = "discounts", PROVIDER
        table = tables
        for key in path[:-1]:
            table = table.setdefault(key, {})
        table[path[-1]] = format_amount(price)
    return tables


def add_prices(rates: Any, token_rates: Any, prices: Iterable[Price]) -> None:
    """Add prices to the repeated fields of a message."""
    for price in prices:
        micros = int((price.amount or 0) * 10**6)
        if price.name in RESOURCES:
            added = rates.add(kind=price.name, node_class=price.variant, micros_per_hour=micros)
        else:
            added = token_rates.add(
                provider=PROVIDER,
                dimension=price.name,
                model=price.variant,
                micros_per_million=micros,
            )
        added.effective_ms = price.effective_ms


class _CountingTransport:
    """Counts the RPCs that succeed, and the fields that edits of prices set."""

    def __init__(self, replica: Replica, counts: Counter[str]) -> None:
        self._replica = replica
        self._counts = counts

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica.transport, name)

    async def unary(self, method: str, request: Message, *args: Any, **kwargs: Any) -> Any:
        reply = await self._replica.transport.unary(method, request, *args, **kwargs)
        self._counts[method.rpartition(".")[2]] += 1
        if isinstance(request, analytics_pb2.EditPricesRequest):
            for part in (request.patch, request.patch.imported):
                self._counts.update(
                    f"{type(part).__name__}.{each.name}" for each, _ in part.ListFields()
                )
        return reply


class _Manager(ResourceManager):
    """A manager with a given client, and so without a connection or limiters to flush."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._given = client

    @property
    def client(self) -> Client:
        return self._given

    def _connect(self) -> Any:
        return AsyncMock()


class Routes:
    """The CLI, a manager, a client and the files of one replica."""

    def __init__(
        self, replica: Replica, directory: str, counts: Counter[str], trace: Callable[[str], None]
    ) -> None:
        self._transport: Any = _CountingTransport(replica, counts)
        self._counts = counts
        self._trace = trace
        self._path = Path(directory, "prices.yaml")

    def connect(self) -> Client:
        return Client(transport=self._transport)

    async def run_command(self, command: str, *words: str) -> str:
        """Run a command line, and return its standard output. Raises `CommandFailed`."""
        self._trace(f"raftalloc {command} {' '.join(words)}")
        loop = asyncio.get_running_loop()

        async def run(operation: Callable[[Client], Any]) -> Any:
            async with self.connect() as client:
                return await operation(client)

        def call(_: Connection, operation: Callable[[Client], Any]) -> Any:
            return asyncio.run_coroutine_threadsafe(run(operation), loop).result()

        # The endpoint only keeps the command from looking for a cluster. Nothing connects to it.
        arguments = [*command.split(), *words, "--endpoint", "unused.invalid:1"]
        with (
            patch.object(Connection, "call", call),
            redirect_stdout(StringIO()) as printed,
            redirect_stderr(StringIO()) as errors,
        ):
            code = await asyncio.to_thread(_build_cli().main, arguments, standalone_mode=False)
        if code:
            raise CommandFailed(errors.getvalue())
        flags = (f" {word}" for word in words if word.startswith("--"))
        self._counts.update(f"cli {command}{flag}" for flag in ("", *flags))
        return printed.getvalue()

    async def run_import(self, edit: Edit, words: Sequence[str]) -> None:
        """Run `price import` with the edit's prices in place of those of genai-prices."""
        listed = {edit.lenders.get(name, name): table for name, table in edit.imported.items()}
        by_model = {
            model: {name: _decimal(amount) for name, amount in table.items()}
            for model, table in listed.items()
        }
        found = list_prices.ListPrices(SOURCE, by_model, {model: f"^{model}" for model in listed})
        with patch.object(list_prices, "list_prices", return_value=found):
            await self.run_command("price import", PROVIDER, *words, "--provider", SOURCE)

    async def call_manager(self, method: str, *args: object, **kwargs: object) -> Any:
        self._trace(f"manager.{method} {args} {kwargs}")
        async with self.connect() as client:
            with redirect_stderr(StringIO()):  # It logs its notes as warnings.
                result = await getattr(_Manager(client), method)(*args, **kwargs)
        self._counts[f"manager {method}"] += 1
        return result

    async def call_rpc(self, method: str, request: Message) -> Any:
        self._trace(f"rpc {method} {' '.join(str(request).split())}")
        async with self.connect() as client:
            return await getattr(client.analytics, method)(request)

    def to_section(self, edit: Edit) -> Mapping[str, Any]:
        """Return the `prices` of a set-up file, which is also the whole of a rates file."""

        def period(at_ms: int) -> dict[str, Any]:
            prices = [each for each in edit.prices if each.effective_ms == at_ms]
            rates = {
                format_name(each): format_amount(each) for each in prices if each.name in RESOURCES
            }
            return to_tables(prices) | {"rates": rates}

        dates = sorted({each.effective_ms for each in edit.prices} - {0})
        section = period(0) | {"changes": {format_time(at_ms): period(at_ms) for at_ms in dates}}
        section |= {"currency": edit.currency, "timezone": edit.zone}
        section = {key: value for key, value in section.items() if value or key == "rates"}
        self._counts.update(f"file {key}" for key, value in section.items() if value)
        return section

    def write(self, content: Mapping[str, Any] | str) -> str:
        """Write the one file, and return its path."""
        text = content if isinstance(content, str) else json.dumps(content)
        self._trace(f"file {text}")
        self._path.write_text(text)
        return str(self._path)
