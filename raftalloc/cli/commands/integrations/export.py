"""`raftalloc export`: print the set-up, keep a copy of cluster data elsewhere, or post alerts."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperGroup

from raftalloc.cli import output
from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.commands.cluster.setup import export_config, export_schema
from raftalloc.cli.commands.events.main import BOOKKEEPING
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.extras import needs_extra
from raftalloc.cli.signals import run_until_signal
from raftalloc.integrations.export.credentials import redact_arguments
from raftalloc.integrations.export.runner import Exporter, Report, catch_up, follow
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client


class _RedactingGroup(TyperGroup):
    """Removes passwords from usage errors, which quote misplaced arguments."""

    def invoke(self, context: Any) -> Any:
        try:
            return super().invoke(context)
        except Exception as error:
            if isinstance(message := getattr(error, "message", None), str):
                error.message = redact_arguments(message)  # type: ignore[attr-defined]
            raise


app = typer.Typer(
    cls=_RedactingGroup,
    no_args_is_help=True,
    help="Export the set-up, keep cluster data in PostgreSQL or Redis, or post alerts.",
)
app.command("config")(export_config)
app.command("schema")(export_schema)

Interval = Annotated[
    float,
    typer.Option(metavar="DURATION", parser=seconds_parser(0.1), help="Time between updates."),
]
Once = Annotated[bool, typer.Option("--once", help="Catch up and exit.")]


@app.command()
@cluster_command
def postgres(
    connection: Connection,
    dsn: Annotated[
        str,
        typer.Argument(
            metavar="DSN",
            envvar="RAFTALLOC_POSTGRES_DSN",
            help="Connection string, such as postgresql://user@host/database.",
        ),
    ],
    schema: Annotated[
        str, typer.Option(metavar="NAME", help="Schema for the tables; one per cluster.")
    ] = "raftalloc",
    interval: Interval = 1.0,
    once: Once = False,
) -> None:
    """Keep tables of quotas, allocations, usage and audit events in PostgreSQL.

    Creates the tables if needed, and resumes from the cursor stored with them.
    Needs the auditor role. Runs until Ctrl-C or SIGTERM.
    """
    with needs_extra("export postgres", "postgres", "psycopg"):
        from raftalloc.integrations.postgres.exporter import PostgresExporter

    def create(client: Client) -> Exporter:
        return PostgresExporter(client, dsn, schema=schema, timeout=connection.timeout)

    _export(connection, create, interval, once=once)


@app.command()
@cluster_command
def redis(
    connection: Connection,
    url: Annotated[
        str,
        typer.Argument(
            metavar="URL",
            envvar="RAFTALLOC_REDIS_URL",
            help="Server address, such as redis://host:6379/0.",
        ),
    ],
    prefix: Annotated[
        str, typer.Option(metavar="TEXT", help="Start of every key; one per cluster.")
    ] = "raftalloc",
    max_events: Annotated[
        int,
        typer.Option(metavar="COUNT", min=1, max=100_000_000, help="Length of the event stream."),
    ] = 10_000,
    interval: Interval = 1.0,
    once: Once = False,
) -> None:
    """Keep pool and quota availability and a capped event stream in Redis.

    The key PREFIX:fresh expires when the data is stale. Everything is rebuilt after a
    flush. Needs the viewer role. Runs until Ctrl-C or SIGTERM.
    """
    with needs_extra("export redis", "redis", "redis"):
        from raftalloc.integrations.redis.exporter import RedisExporter

    def create(client: Client) -> Exporter:
        return RedisExporter(
            client,
            url,
            prefix=prefix,
            events_max=max_events,
            hidden=BOOKKEEPING,
            interval=interval,
            timeout=connection.timeout,
        )

    _export(connection, create, interval, once=once)


@app.command()
@cluster_command
def webhook(
    connection: Connection,
    url: Annotated[
        str,
        typer.Argument(
            metavar="URL",
            envvar="RAFTALLOC_WEBHOOK_URL",
            help="An incoming webhook of Slack or Mattermost, or any receiver of JSON.",
        ),
    ],
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="File that keeps the position. Default: one for each cluster and URL, "
            "under XDG_STATE_HOME.",
        ),
    ] = None,
    interval: Interval = 5.0,
    once: Once = False,
) -> None:
    """Post alerts to a chat.

    Reports each warning of a quota's budget and its first refusal in a period, a blocked
    provider, a lost node, a reservation at risk, and a token that enters its last week.
    The first run starts at the present. Needs the auditor role. Runs until Ctrl-C or SIGTERM.
    """
    from raftalloc.integrations.webhook.exporter import WebhookExporter

    def create(client: Client) -> Exporter:
        return WebhookExporter(client, url, state, SystemClock())

    _export(connection, create, interval, once=once)


def _export(
    connection: Connection, create: Callable[[Client], Exporter], interval: float, *, once: bool
) -> None:
    def report(item: Report) -> None:
        now_ms = SystemClock().wall_ms()
        if connection.as_json:
            output.show_json({"at_ms": now_ms, **asdict(item)}, line=True)
        else:
            line = f"{output.format_time(now_ms)} {item.message}"
            output.print_line(line, error=item.status != "current")

    async def run(client: Client) -> None:
        exporter = create(client)
        try:
            if once:
                report(await catch_up(exporter, report))
            else:
                await run_until_signal(follow(exporter, interval, report))
        finally:
            await exporter.close()

    connection.call(run)
