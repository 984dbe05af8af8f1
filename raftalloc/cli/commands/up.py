"""`raftalloc up` and `raftalloc down`: start and stop a local cluster."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.live import Live

from raftalloc.cli import output
from raftalloc.cli.commands.status import replicas_table
from raftalloc.cli.connection import guarded
from raftalloc.cli.local_cluster import DEFAULT_DIRECTORY, GroupError, LocalGroup, leader_of
from raftalloc.cli.signals import ending
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from rich.table import Table

    from raftalloc.cli.commands.status import Statuses

REPLICAS = 3
LOOK_SECONDS = 1.0

Directory = Annotated[
    Path,
    typer.Option(
        "--directory",
        "-d",
        metavar="DIR",
        help="Directory for the cluster's data, logs and certificates.",
    ),
]


@guarded
def up(
    as_json: bool,
    replicas: Annotated[
        int, typer.Option("--replicas", "-n", help="Number of replicas: 1, 3 or 5.")
    ] = REPLICAS,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Cluster configuration. Default: generate one in --directory."
        ),
    ] = None,
    directory: Directory = Path(DEFAULT_DIRECTORY),
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            help="Run in the background and return once a leader is elected. Stop with `raftalloc down`.",
        ),
    ] = False,
    any_ports: Annotated[
        bool,
        typer.Option("--any-ports", help="Use free ports instead of the defaults (7001 and up)."),
    ] = False,
) -> None:
    """Start a cluster on this machine.

    Shows its status until Ctrl-C stops it. With --detach, starts only the
    replicas that are not already running, so it is safe to repeat.
    """
    group = _group(directory, config, replicas, any_ports=any_ports)
    running = group.running()
    if running and not detach:
        raise GroupError(
            f"already running in {directory}: {', '.join(running)}; run `raftalloc down`, or add --detach"
        )
    asyncio.run(
        _detached(group, as_json=as_json) if detach else _foreground(group, as_json=as_json)
    )


@guarded
def down(as_json: bool, directory: Directory = Path(DEFAULT_DIRECTORY)) -> None:
    """Stop the local cluster, keeping its data."""
    group = LocalGroup.find(directory)
    running = group.running() if group else []
    killed = asyncio.run(group.stop()) if group else []
    if as_json:
        output.show_json({"ended": running, "killed": killed})
    elif running:
        output.say(f"stopped {', '.join(running)}", note=_killed(killed))
    else:
        output.say(f"no replicas are running in {directory}")


def _group(directory: Path, config: Path | None, replicas: int, *, any_ports: bool) -> LocalGroup:
    """Return the running cluster, else the one in `config`, else the directory's or a new one."""
    found = LocalGroup.find(directory)
    if found is not None and found.running():
        if config is not None and config.resolve() != Path(found.config.path).resolve():
            raise GroupError(
                f"{directory} is running with {found.config.path}; run `raftalloc down` first"
            )
        return found
    if config is not None:
        return LocalGroup.configured(directory, config)
    if not (directory / "group.toml").exists():
        return LocalGroup.create(directory, replicas=replicas, any_ports=any_ports)
    group = LocalGroup.configured(directory, directory / "group.toml")
    if any_ports and group.is_fresh:
        return LocalGroup.create(directory, replicas=replicas, any_ports=True)
    if len(group.replica_ids) != replicas:
        raise GroupError(
            f"{directory} holds a cluster of size {len(group.replica_ids)}, not {replicas};"
            " use another --directory"
        )
    return group


async def _detached(group: LocalGroup, *, as_json: bool) -> None:
    started = group.start()
    _say_started(started)
    try:
        leader = await _ready(group)
    except (RaftallocError, asyncio.CancelledError):
        # Do not leave a partly started cluster holding the ports.
        for replica_id in started:
            await group.kill(replica_id)
        await group.close()
        raise
    _announce(group, leader, as_json=as_json)
    await group.close()


async def _foreground(group: LocalGroup, *, as_json: bool) -> None:
    with ending() as ended:
        async with group:
            _say_started(group.start())
            ready = asyncio.create_task(_ready(group))
            stop = asyncio.create_task(ended.wait())
            await asyncio.wait((ready, stop), return_when=asyncio.FIRST_COMPLETED)
            if not stop.done():
                stop.cancel()
                _announce(group, ready.result(), as_json=as_json)
                await _watch(group, ended, silent=as_json)
            ready.cancel()
            await asyncio.wait((ready, stop))
            if not as_json:
                output.say("stopping the replicas", error=True)


def _say_started(replica_ids: list[str]) -> None:
    """Print to stderr, because stdout is reserved for the result, which may be JSON."""
    if replica_ids:
        output.say("", note=f"starting {', '.join(replica_ids)} ...", error=True)


async def _ready(group: LocalGroup) -> str:
    """Wait until every replica responds and a leader is elected. Return the leader's ID."""
    await group.wait_answering()
    return await group.wait_leader()


async def _watch(group: LocalGroup, ended: asyncio.Event, *, silent: bool) -> None:
    """Show status until shutdown: a live table on a terminal, otherwise a line per change."""
    screen = output.console()
    live = Live(console=screen, auto_refresh=False) if screen.is_terminal and not silent else None
    before = ""
    with live or nullcontext():
        while not ended.is_set():
            statuses = by_endpoint(group, await group.statuses())
            leader = leader_of(statuses) or "none"
            now = f"leader: {leader}, {len(group.running())} of {len(group.replica_ids)} replicas running"
            if live is not None:
                live.update(_drawn(statuses), refresh=True)
            elif now != before and not silent:
                output.say(now)
            before = now
            await _pause(ended)


async def _pause(ended: asyncio.Event) -> None:
    try:
        async with asyncio.timeout(LOOK_SECONDS):
            await ended.wait()
    except TimeoutError:
        return


def by_endpoint(group: LocalGroup, statuses: Statuses) -> Statuses:
    """Re-key the statuses from replica ID to endpoint."""
    return {group.endpoint(name): answer for name, answer in statuses.items()}


def _drawn(statuses: Statuses) -> Table:
    drawn = replicas_table(statuses)
    drawn.caption = "Press Ctrl-C to stop the cluster"
    drawn.caption_justify = "left"
    return drawn


def _announce(group: LocalGroup, leader: str, *, as_json: bool) -> None:
    if as_json:
        record: output.Plain = {
            "leader": leader,
            "endpoints": group.endpoints,
            "directory": str(group.directory),
            "config": group.config.path,
            "replicas": {
                name: {
                    "pid": group.pid(name),
                    "endpoint": group.endpoint(name),
                    "http": str(group.config.replica(name).http),
                    "log": str(group.log(name)),
                }
                for name in group.replica_ids
            },
        }
        output.show_json(record)
        return
    for name in group.replica_ids:
        mark = "leader" if name == leader else ""
        http = group.config.replica(name).http
        output.say(
            f"{name}  {group.endpoint(name)}  pid {group.pid(name)}  metrics http://{http}/metrics {mark}"
        )


def _killed(replica_ids: list[str]) -> str:
    return f"killed after the shutdown timeout: {', '.join(replica_ids)}" if replica_ids else ""
