"""`raftalloc autoscale`: create and delete the machines of elastic pools."""

import json
import os
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import pools_pb2
from raftalloc.cli import output
from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.output import Exit
from raftalloc.cli.signals import shutdown_event
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.autoscale.controller import Autoscaler, Report
from raftalloc.integrations.autoscale.hooks import CommandHook, Hook, Webhook
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client


@cluster_command
def autoscale(
    connection: Connection,
    pools: Annotated[
        list[str] | None,
        typer.Argument(metavar="POOL", help="Pools to scale. Default: all elastic pools."),
    ] = None,
    command: Annotated[
        str | None,
        typer.Option(
            help="Shell command that creates or deletes a machine. It gets RAFTALLOC_ACTION "
            "(create or delete), RAFTALLOC_NODE_ID and RAFTALLOC_POOL, and the node template as "
            "JSON on standard input.",
        ),
    ] = None,
    webhook: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Post the same JSON to this URL instead, with RAFTALLOC_WEBHOOK_TOKEN as a bearer "
            "token if it is set.",
        ),
    ] = None,
    hook_timeout: Annotated[
        float,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(0.1),
            help="Time limit for one run of the command or webhook.",
        ),
    ] = 60.0,
    interval: Annotated[
        float,
        typer.Option(metavar="DURATION", parser=seconds_parser(0.1), help="Time between checks."),
    ] = 5.0,
    once: Annotated[bool, typer.Option("--once", help="Check once and exit.")] = False,
) -> None:
    """Create and delete the machines of elastic pools.

    A new machine must register under the node ID that it is given, for example
    with `raftalloc agent --node-id "$RAFTALLOC_NODE_ID"`. Deleting one that does
    not exist must succeed. Runs until Ctrl-C or SIGTERM.
    """
    hook = _build_hook(command, webhook, hook_timeout, connection.endpoints)
    has_failed = False

    def report(item: Report) -> None:
        nonlocal has_failed
        has_failed |= item.failed
        _print_report(item, as_json=connection.as_json)

    async def run(client: Client) -> None:
        names = await _elastic_pools(client, pools or [])
        scaler = Autoscaler(
            client,
            hook,
            names=pools or [],
            interval=interval,
            hook_timeout=hook_timeout,
            report=report,
        )
        if once:
            await scaler.run_once()
            return
        with shutdown_event() as stop:
            report(Report(f"scaling {', '.join(names)}"))
            await scaler.run(stop)

    connection.call(run)
    if once and has_failed:
        raise typer.Exit(int(Exit.FAILURE))


def _build_hook(
    command: str | None, webhook: str | None, timeout: float, endpoints: Sequence[str]
) -> Hook:
    if command is not None and webhook is None:
        return CommandHook(command, endpoints)
    if webhook is not None and command is None:
        return Webhook(webhook, timeout, os.environ.get("RAFTALLOC_WEBHOOK_TOKEN", ""))
    problem = "is required" if command is None else "cannot be combined with --webhook"
    raise InvalidRequest("command", problem, "give either --command or --webhook")


async def _elastic_pools(client: Client, names: list[str]) -> list[str]:
    """Return the pools that will be scaled now. Raises if there are none, or one is not elastic."""
    remedy = "give it a node template, as in `raftalloc pool update NAME cpu=8 --max 10`"
    for name in names:
        found = await client.pools.get_pool(pools_pb2.GetPoolRequest(name=name))
        if not found.pool.HasField("size"):
            raise InvalidRequest("pools", f"{name!r} is not elastic", remedy)
    listed = (await client.pools.list_pools()).pools
    elastic = names or [pool.spec.name for pool in listed if pool.HasField("size")]
    if not elastic:
        remedy = "create one, as in `raftalloc pool create burst cpu=8 --max 10`"
        raise InvalidRequest("pools", "no pool is elastic", remedy)
    return elastic


def _print_report(item: Report, *, as_json: bool) -> None:
    now_ms = SystemClock().wall_ms()
    if as_json:
        print(json.dumps({"at_ms": now_ms, **asdict(item)}), flush=True)
        return
    subject = item.node_id or item.pool
    text = f"{subject}: {item.message}" if subject else item.message
    output.print_line(f"{output.format_time(now_ms)} {text}", error=item.failed)
