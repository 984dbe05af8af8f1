"""Command decorators that add the common options and map errors to exit codes.

`cluster_command` adds --endpoint, --timeout and --json, and passes them as a `Connection`.
`local_command` adds only --json. Both expand dataclass parameters (see `option_groups`).
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Concatenate, Final, ParamSpec, TypeVar, cast

import typer

from raftalloc.cli import output
from raftalloc.cli.local_cluster import DEFAULT_DIRECTORY, LocalGroup
from raftalloc.cli.option_groups import as_typed, disguised, gathered, wanted_by
from raftalloc.cli.output import Exit
from raftalloc.client.client import Client
from raftalloc.config import tls_of_client
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from google.protobuf.message import Message

Parameters = ParamSpec("Parameters")
Answer = TypeVar("Answer")

DEFAULT_ENDPOINTS: Final = ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")
TIMEOUT_SECONDS: Final = 10.0
_PANEL: Final = "Connection and output"

Endpoint = Annotated[
    list[str] | None,
    typer.Option(
        "--endpoint",
        "-e",
        metavar="HOST:PORT",
        envvar="RAFTALLOC_ENDPOINTS",
        help="Replica address; repeat or separate with commas. Default: the cluster in ./local, "
        "else 127.0.0.1:7001-7003.",
        rich_help_panel=_PANEL,
    ),
]
Timeout = Annotated[
    float,
    typer.Option(
        "--timeout",
        metavar="SECONDS",
        min=0.1,
        help="Time limit for each call, including retries.",
        rich_help_panel=_PANEL,
    ),
]
AsJson = Annotated[
    bool, typer.Option("--json", help="Print JSON on stdout.", rich_help_panel=_PANEL)
]


@dataclass(frozen=True, slots=True)
class Connection:
    """The common options: cluster endpoints, timeout in seconds and output format."""

    endpoints: tuple[str, ...]
    timeout: float
    as_json: bool

    def ask(self, question: Callable[[Client], Awaitable[Answer]]) -> Answer:
        """Run `operation` with a new client, close the client and return the result."""

        async def asking() -> Answer:
            async with open_client(self.endpoints, self.timeout) as client:
                return await question(client)

        return asyncio.run(asking())

    def show(self, message: Message, draw: Callable[[], None]) -> None:
        """Print `message` as JSON if --json was passed; otherwise call `print_text`."""
        if self.as_json:
            output.show_json(output.plain(message))
        else:
            draw()


def open_client(endpoints: Sequence[str], timeout: float) -> Client:
    """Create a client, which connects on its first call."""
    return Client(endpoints=list(endpoints), tls=tls_of_client(endpoints), timeout=timeout)


async def group_now_ms(client: Client) -> int:
    """Return the later of the cluster clock and the local clock; an idle cluster's clock lags."""
    usage = await client.usage.utilization()
    return max(usage.at_ms, SystemClock().wall_ms())


def known_endpoints(given: Sequence[str] | None) -> tuple[str, ...]:
    """Return the explicit endpoints, else those of the cluster in ./local, else the defaults."""
    if given:
        words = [word.strip() for text in given for word in text.split(",")]
        return tuple(word for word in words if word)
    group = LocalGroup.find(Path(DEFAULT_DIRECTORY))
    return tuple(group.endpoints) if group else DEFAULT_ENDPOINTS


def connected(command: Callable[Concatenate[Connection, Parameters], None]) -> Callable[..., None]:
    """Decorate a command whose first parameter is a `Connection`. No client is opened yet."""
    wanted = wanted_by(command)[1:]

    def run(
        *,
        endpoint: list[str] | None,
        timeout: float,
        as_json: bool,
        **given: object,
    ) -> None:
        with answering(as_json=as_json, command=run):
            connection = Connection(known_endpoints(endpoint), timeout, as_json)
            cast("Callable[..., None]", command)(connection, **gathered(wanted, given))

    common: list[tuple[str, object, object]] = [
        ("endpoint", Endpoint, None),
        ("timeout", Timeout, TIMEOUT_SECONDS),
        ("as_json", AsJson, False),
    ]
    return disguised(run, command, wanted, common)


def guarded(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command that needs no connection and takes an `as_json` parameter."""
    wanted = [parameter for parameter in wanted_by(command) if parameter.name != "as_json"]

    def run(*, as_json: bool, **given: object) -> None:
        with answering(as_json=as_json, command=run):
            command(as_json=as_json, **gathered(wanted, given))

    return disguised(run, command, wanted, [("as_json", AsJson, False)])


@contextmanager
def answering(*, as_json: bool, command: Callable[..., None] | None = None) -> Iterator[None]:
    """Print errors raised in the block and exit with the matching code.

    If `command` is set, API field names are shown as its option names.
    """
    try:
        yield
    except RaftallocError as error:
        named = partial(as_typed, command=command) if command else str
        output.show_error(error, as_json=as_json, named=named)
        raise typer.Exit(int(output.exit_of(error))) from error
    except OSError as error:
        if isinstance(error, BrokenPipeError):
            raise
        local = InvalidRequest(str(error.filename or "this machine"), error.strerror or str(error))
        output.show_error(local, as_json=as_json)
        raise typer.Exit(int(Exit.LOCAL)) from error
    except KeyboardInterrupt:
        raise typer.Exit(int(Exit.INTERRUPTED)) from None
