"""Command decorators that add the common options and map errors to exit codes.

`cluster_command` adds --endpoint, --config, --timeout and --json, passed as a `Connection`.
`read_command` also adds --stale, and `local_command` adds only --json. All expand dataclass
parameters (see `option_groups`).
"""

import asyncio
import errno
import os
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Concatenate, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.option_groups import (
    command_parameters,
    group_arguments,
    long_flag,
    option_for_field,
    with_flat_signature,
)
from raftalloc.cli.output import Exit
from raftalloc.client.client import Client, expect_cluster
from raftalloc.config import clusters, discovery
from raftalloc.config.discovery import FoundCluster, Source
from raftalloc.errors import (
    ConfigError,
    InvalidRequest,
    Overloaded,
    RaftallocError,
    Rejected,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from google.protobuf.message import Message

    from raftalloc.config import Config
    from raftalloc.security.files import TlsFiles


TIMEOUT_SECONDS: Final = 10.0
REPORT_TIMEOUT_SECONDS: Final = 90.0
_PANEL: Final = "Connection and output"
_EXPLICIT: Final = Source("option")

Endpoint = Annotated[
    list[str] | None,
    typer.Option(
        "--endpoint",
        "-e",
        metavar="HOST:PORT",
        envvar="RAFTALLOC_ENDPOINTS",
        help="Replica address; repeat or separate with commas. Default: the cluster in ./local "
        "(here or in a parent directory), the saved connection, your only started cluster, "
        "or 127.0.0.1:7001-7003.",
        rich_help_panel=_PANEL,
    ),
]
ClusterConfig = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="Take the endpoints and certificates from this configuration. Overrides --endpoint.",
        rich_help_panel=_PANEL,
    ),
]
Timeout = Annotated[
    float,
    typer.Option(
        "--timeout",
        metavar="DURATION",
        parser=seconds_parser(0.1),
        help="Time limit for each call, including retries.",
        rich_help_panel=_PANEL,
    ),
]
Stale = Annotated[
    bool,
    typer.Option(
        "--stale",
        help="Read from any replica, even without a quorum. Recent changes may be missing.",
        rich_help_panel=_PANEL,
    ),
]
AsJson = Annotated[
    bool, typer.Option("--json", help="Print JSON on stdout.", rich_help_panel=_PANEL)
]
OutputFormat = Annotated[str, typer.Option("--output", "-o", hidden=True)]
"""The kubectl spelling of --json."""
_OUTPUT_OPTIONS: Final = (("as_json", AsJson, False), ("output_format", OutputFormat, "table"))


@dataclass(frozen=True, slots=True)
class Connection:
    """The common options: cluster endpoints, timeout in seconds, output format and read mode."""

    endpoints: tuple[str, ...]
    timeout: float
    as_json: bool
    stale: bool = False
    config: Config | None = None
    source: Source = _EXPLICIT
    token: str | None = field(default=None, repr=False)
    """Replaces the user's own token."""

    def tls(self) -> TlsFiles | None:
        """Return the client's TLS files, or None for plaintext."""
        return FoundCluster(self.endpoints, self.source, self.config).tls()

    def outage_remedy(self) -> str:
        """Return the way to bring back a stopped cluster, or "" if none is known."""
        return discovery.outage_adviser(self.endpoints)()

    def has_credentials(self) -> bool:
        """Return whether the caller may be a tenant. Without credentials, it is the principal `local`."""
        return bool(os.environ.get("RAFTALLOC_TOKEN") or self.tls())

    def call[Result](self, operation: Callable[[Client], Awaitable[Result]]) -> Result:
        """Run `operation` with a new client, close the client and return the result."""

        async def run() -> Result:
            async with open_client(self) as client:
                try:
                    return await operation(client)
                except Rejected as error:
                    from raftalloc.cli.suggestions import add_name_suggestion

                    await add_name_suggestion(client, error)
                    raise

        return asyncio.run(run())

    def show(self, message: Message, print_text: Callable[[], None]) -> None:
        """Print `message` as JSON if --json was passed; otherwise call `print_text`."""
        if self.as_json:
            output.show_json(output.message_to_json(message))
        else:
            print_text()


def open_client(connection: Connection) -> Client:
    """Create a client, which connects on its first call."""
    client = Client(
        list(connection.endpoints),
        tls=connection.tls(),
        timeout=connection.timeout,
        stale=connection.stale,
        token=connection.token,
    )
    expect_cluster(client, partial(clusters.find_known_cluster, connection.endpoints))
    return client


async def cluster_now_ms(client: Client) -> int:
    """Return the later of the cluster clock and the local clock; an idle cluster's clock lags."""
    from raftalloc.runtime.system import SystemClock

    usage = await client.usage.utilization()
    return max(usage.at_ms, SystemClock().wall_ms())


def cluster_command[**Parameters](
    command: Callable[Concatenate[Connection, Parameters], None],
) -> Callable[..., None]:
    """Decorate a command whose first parameter is a `Connection`. No client is opened yet."""
    return _with_connection(command, [])


def read_command[**Parameters](
    command: Callable[Concatenate[Connection, Parameters], None],
) -> Callable[..., None]:
    """Decorate a `cluster_command` that only reads, and so can accept --stale."""
    return _with_connection(command, [("stale", Stale, False)])


def report_command[**Parameters](
    command: Callable[Concatenate[Connection, Parameters], None],
) -> Callable[..., None]:
    """Decorate a `read_command` that may wait for the rollups, and so has a longer --timeout."""
    return _with_connection(command, [("stale", Stale, False)], REPORT_TIMEOUT_SECONDS)


def _with_connection(
    command: Callable[..., None],
    extra_options: Sequence[tuple[str, object, object]],
    default_timeout: float = TIMEOUT_SECONDS,
) -> Callable[..., None]:
    parameters = command_parameters(command)[1:]

    def run(
        *,
        endpoint: list[str] | None,
        cluster_config: Path | None,
        timeout: float,
        as_json: bool,
        output_format: str = "table",
        stale: bool = False,
        **values: object,
    ) -> None:
        as_json |= _select_format(output_format)
        with exit_on_error(as_json=as_json, command=run):
            found = find_cluster(cluster_config, endpoint)
            connection = Connection(
                found.endpoints, timeout, as_json, stale, found.config, found.source
            )
            try:
                command(connection, **group_arguments(parameters, values))
            except Unavailable as error:
                if not (isinstance(error, Overloaded) or hasattr(error, "remedy")):
                    vars(error)["remedy"] = connection.outage_remedy()
                raise
            if stale:
                output.print_line("stale read: recent changes may be missing", error=True)

    has_own_output = any(long_flag(each) == "--output" for each in parameters)
    common: list[tuple[str, object, object]] = [
        ("endpoint", Endpoint, None),
        ("cluster_config", ClusterConfig, None),
        ("timeout", Timeout, default_timeout),
        *(_OUTPUT_OPTIONS[:1] if has_own_output else _OUTPUT_OPTIONS),
        *extra_options,
    ]
    return with_flat_signature(run, command, parameters, common)


def find_cluster(config_path: Path | None, endpoints: Sequence[str] | None) -> FoundCluster:
    """Resolve --config and --endpoint. Unlike a manager, a command has no embedded mode."""
    found = discovery.find_cluster(
        config_path, discovery.split_endpoints(*endpoints) if endpoints else None
    )
    if found is None and config_path is not None:
        directory = discovery.find_directory_of(config_path)
        command = (
            clusters.up_command(directory) if directory else clusters.create_command(config_path)
        )
        raise ConfigError(
            f"{config_path}: lists no replicas, and no cluster is started from it; run `{command}`"
        )
    return found or discovery.DEFAULT_CLUSTER


def local_command(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command that needs no connection and takes an `as_json` parameter."""
    parameters = [
        parameter for parameter in command_parameters(command) if parameter.name != "as_json"
    ]

    def run(*, as_json: bool, output_format: str, **values: object) -> None:
        as_json |= _select_format(output_format)
        with exit_on_error(as_json=as_json, command=run):
            command(as_json=as_json, **group_arguments(parameters, values))

    return with_flat_signature(run, command, parameters, _OUTPUT_OPTIONS)


def _select_format(output_format: str) -> bool:
    """Apply `--output`, and return whether it asks for JSON."""
    name = output_format.removeprefix("=").lower()  # The parser keeps the `=` of `-o=json`.
    if name not in ("json", "table", "wide"):
        raise typer.BadParameter(
            f"{name!r} is not supported; use json, table or wide", param_hint="--output"
        )
    output.wide.set(name == "wide")
    return name == "json"


@contextmanager
def exit_on_error(*, as_json: bool, command: Callable[..., None] | None = None) -> Iterator[None]:
    """Print errors raised in the block and exit with the matching code.

    If `command` is set, API field names are shown as its option names.
    """
    try:
        yield
    except RaftallocError as error:
        field_label = partial(option_for_field, command=command) if command else str
        output.show_error(error, as_json=as_json, field_label=field_label)
        raise typer.Exit(int(output.exit_code_for(error))) from error
    except OSError as error:
        if isinstance(error, BrokenPipeError):
            raise
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        remedy = "free some disk space, and repeat the command" if is_full else ""
        local = InvalidRequest(
            str(error.filename or "this machine"), error.strerror or str(error), remedy
        )
        output.show_error(local, as_json=as_json)
        raise typer.Exit(int(Exit.LOCAL)) from error
    except KeyboardInterrupt:
        raise typer.Exit(int(Exit.INTERRUPTED)) from None
