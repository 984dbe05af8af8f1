"""`raftalloc up` and `raftalloc down`: start and stop a local cluster."""

import asyncio
import shlex
import signal
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.live import Live
from rich.text import Text

from raftalloc.agent.offer import check_existing_offer, claim_machine, offering
from raftalloc.agent.registration import register_this_machine
from raftalloc.base.installation import require_complete
from raftalloc.cli import listen_host, output
from raftalloc.cli.card_reporter import record_offer, start_reporting
from raftalloc.cli.commands.cluster import lifecycle
from raftalloc.cli.commands.cluster.readiness import check_responding, wait_while_progressing
from raftalloc.cli.commands.cluster.restart import restart_in_turn
from raftalloc.cli.commands.cluster.start_checks import check_data_found
from raftalloc.cli.commands.cluster.status import print_replica_warnings, replicas_table
from raftalloc.cli.connection import local_command
from raftalloc.cli.local_cluster import DEFAULT_DIRECTORY, GroupError, LocalCluster
from raftalloc.cli.replicas.client_variables import drop_client_variables
from raftalloc.cli.replicas.directory import create_ignored_directory
from raftalloc.cli.replicas.generated_config import update_include
from raftalloc.cli.replicas.quorum import find_leader
from raftalloc.cli.signals import shutdown_event
from raftalloc.cli.terminal_layout import lay_out
from raftalloc.config import load_config, load_connection
from raftalloc.config.clusters import find_local_directory, is_started, started_directories
from raftalloc.config.discovery import find_cluster
from raftalloc.config.document import Document
from raftalloc.config.metrics_token import find_token_file
from raftalloc.config.user import user_directory
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.security.names import is_loopback

if TYPE_CHECKING:
    from raftalloc.cli.commands.cluster.status import Statuses

DEFAULT_REPLICAS = 3
POLL_SECONDS = 1.0

Directory = Annotated[
    Path,
    typer.Option(
        "--directory",
        "-d",
        metavar="DIR",
        help="Directory for the cluster's data, logs and certificates.",
    ),
]


def _explicit_size(context: typer.Context, value: int) -> int | None:
    """Return None unless `--replicas` was given, so that an existing cluster keeps its size."""
    source = context.get_parameter_source("replicas")
    return None if source is None or source.name == "DEFAULT" else value


@local_command
def up(
    as_json: bool,
    replicas: Annotated[
        int | None,
        typer.Option(
            "--replicas",
            "-n",
            help="Number of replicas of a new cluster: 1, 3 or 5.",
            callback=_explicit_size,
        ),
    ] = DEFAULT_REPLICAS,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="TOML or YAML configuration. Replicas are generated if it lists none.",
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
    register: Annotated[
        bool,
        typer.Option(
            "--register", help="Also register this machine as a node, without heartbeats."
        ),
    ] = False,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST",
            help="Accept clients from other machines, over mutual TLS. HOST is this machine's IP "
            "address, or its DNS name to listen on every interface. Later starts keep it.",
        ),
    ] = None,
    restart: Annotated[
        bool,
        typer.Option(
            "--restart",
            help="Restart the running replicas one at a time, as after an upgrade, while jobs go on. "
            "Checks first that each can open its data. Implies --detach.",
        ),
    ] = False,
) -> None:
    """Start a cluster on this machine.

    Restarts the cluster that the directory holds, if any, and shows its status
    until Ctrl-C stops it. With --detach, starts only the replicas that are not
    already running, so it is safe to repeat.

    Your commands and Python programs use the cluster until `down` or Ctrl-C.
    After a crash, a reboot or SIGTERM, they fail until you restart it.

    If the cluster has this machine's GPUs, it is kept informed of the cards
    that are in use without an allocation, and grants those last.

    Examples:
      # Start one replica in the background, and offer this machine to it
      raftalloc up --detach --register --replicas 1
      # Start the same cluster again, as after a reboot
      raftalloc up --detach
    """
    require_complete("starting a cluster")
    drop_client_variables()
    if listen is not None:
        listen_host.check_host(listen)
    update_include(directory)
    if restart and not (is_started(directory) or LocalCluster.find_stopped(directory)):
        remedy = _suggest_directories("restart") or "omit --restart to create one"
        raise InvalidRequest("restart", f"{directory} holds no cluster", remedy)
    cluster = _find_or_create_cluster(directory, config, replicas, any_ports=any_ports)
    if listen is not None:
        cluster = _listen_on(cluster, listen)
    running = cluster.running()
    if running and not (detach or restart):
        raise GroupError(
            f"already running in {directory}: {', '.join(running)}; run `raftalloc down`, or add --detach"
        )
    if config is not None:
        _note_unapplied_settings(cluster, config)
    if not is_started(directory):
        asyncio.run(_check_addition(cluster, register=register))
    asyncio.run(
        _run_detached(cluster, as_json=as_json, register=register, restart=restart)
        if detach or restart
        else _run_foreground(cluster, as_json=as_json, register=register)
    )


@local_command
def down(as_json: bool, directory: Directory = Path(DEFAULT_DIRECTORY)) -> None:
    """Stop the local cluster, keeping its data.

    Lists the work that is still running. A job of `raftalloc run` is stopped
    unless the cluster is back within its --lease.
    """
    drop_client_variables()
    cluster = LocalCluster.find(directory, needs_config=False)
    running = cluster.running() if cluster else []
    killed = asyncio.run(lifecycle.take_down(cluster)) if cluster else []
    if as_json:
        output.show_json({"ended": running, "killed": killed})
    elif running:
        output.print_line(f"stopped {', '.join(running)}", note=_killed_note(killed))
    elif cluster:
        note = "commands and programs no longer use that cluster"
        output.print_line(f"no replicas are running in {directory}", note=note)
    else:
        note = _suggest_directories("stop")
        output.print_line(f"no replicas are running in {directory}", note=note)


def _suggest_directories(action: str) -> str:
    nearest = find_local_directory()
    others = [str(nearest)] if nearest.is_absolute() else list(map(str, started_directories()))
    return f"to {action} another cluster, add --directory {' or '.join(others)}" if others else ""


def _find_or_create_cluster(
    directory: Path, config: Path | None, replicas: int | None, *, any_ports: bool
) -> LocalCluster:
    """Return the running cluster, else the one in `config`, else the directory's or a new one."""
    if config is not None and not load_config(config, embedded=True).replicas:
        _generate_with_settings(directory, config.resolve(), replicas, any_ports=any_ports)
        config = directory / "group.toml"
    existing = LocalCluster.find(directory, needs_config=False)
    if existing is not None and existing.running():
        if config is not None and config.resolve() != Path(existing.config.path).resolve():
            raise GroupError(
                f"{directory} is running with {existing.config.path}; run `raftalloc down` first"
            )
        existing.config = load_connection(existing.config.path)  # Report a mistake in the file.
        if replicas not in (None, len(existing.replica_ids)):
            warning = f"warning: the running cluster keeps its size of {len(existing.replica_ids)}"
            output.print_line(warning, note="--replicas applies only to a new one", error=True)
        return existing
    if config is not None:
        return LocalCluster.from_config(directory, config)
    cluster = LocalCluster.find_stopped(directory)
    if cluster is None:
        return LocalCluster.create(directory, replicas=_size(replicas), any_ports=any_ports)
    size = len(cluster.replica_ids)
    if any_ports and cluster.is_fresh:
        return LocalCluster.create(directory, replicas=_size(replicas, size), any_ports=True)
    if replicas not in (None, size):
        raise GroupError(
            f"{directory} holds a cluster of size {size}, not {replicas};"
            " omit --replicas to restart it, or start another with --directory"
        )
    return cluster


def _size(replicas: int | None, default: int = DEFAULT_REPLICAS) -> int:
    return default if replicas is None else replicas


def _listen_on(cluster: LocalCluster, host: str) -> LocalCluster:
    """Return the cluster with `host` in its gRPC addresses. Raft and HTTP stay on loopback."""
    config = cluster.config
    if all(replica.grpc.host == host for replica in config.replicas):
        return cluster
    if not cluster.is_generated:
        problem = f"cannot change the replicas in {config.path}"
        raise InvalidRequest("listen", problem, "set their grpc addresses in that file")
    if config.tls.mode == "off" and not is_loopback(host):
        raise InvalidRequest("listen", "needs TLS", 'remove the setting tls.mode = "off"')
    if cluster.running():
        raise GroupError(
            f"{cluster.directory} is running on {config.replicas[0].grpc.host}; "
            "run `raftalloc down`, which keeps its data, and repeat this command"
        )
    listen_host.set_host(Path(config.path), host)
    return LocalCluster.from_config(cluster.directory, Path(config.path))


def _note_unapplied_settings(cluster: LocalCluster, file: Path) -> None:
    """A file's settings apply only at the first election, so a restart ignores edits to them."""
    if not cluster.has_data:
        return
    settings = load_config(file, {}, embedded=True)
    if settings.quotas or settings.setup:
        note = f"to apply changes to it, run `raftalloc apply --all -f {file}`"
        output.print_line("the cluster keeps its set-up", note=note, error=True)


async def _check_addition(cluster: LocalCluster, *, register: bool) -> None:
    """Check a cluster that is new or was taken down against the user's other allocators."""
    is_new = not cluster.has_data
    lifecycle.check_ports_unclaimed(cluster, is_new=is_new)
    lifecycle.check_settings_unused(cluster)
    if is_new and "bindings" in cluster.config.setup:
        from raftalloc.server.setup.plan import Plan  # Slow to import.

        Plan(cluster.config).initial_commands(may_exist=False)
    if is_new and register:  # Fail before any data is created.
        lock = await claim_machine(cluster.endpoints)
        lock.close()


def _generate_with_settings(
    directory: Path, settings: Path, replicas: int | None, *, any_ports: bool
) -> None:
    """Generate a configuration that includes a file without replicas, unless one already does."""
    path = directory / "group.toml"
    if not path.exists() or LocalCluster.from_config(directory, path).is_fresh:
        LocalCluster.create(
            directory, replicas=_size(replicas), any_ports=any_ports, include=settings
        )
    elif Document.read(path).values.get("include") != str(settings):
        # After `apply` alone, the file's programs would still start a private allocator.
        old, new, file = (
            shlex.quote(str(each))
            for each in (directory, f"{directory.resolve()}-{settings.stem}", settings)
        )
        raise GroupError(
            f"{directory} already holds a cluster; to replace it, run `raftalloc down -d {old}`, then"
            f" `raftalloc up --detach --config {file} -d {new}`. To keep it, start it without --config,"
            f" run `raftalloc apply --all -f {file}`, and change every program's config_path to {path}"
        )


async def _run_detached(
    cluster: LocalCluster, *, as_json: bool, register: bool, restart: bool
) -> None:
    start = _restart if restart else _start
    try:
        _announce(cluster, await start(cluster, register=register), as_json=as_json)
    finally:
        await cluster.close()


async def _restart(cluster: LocalCluster, *, register: bool) -> str:
    async with cluster.locked():
        await restart_in_turn(cluster)
        return await _start(cluster, register=register, restart=True)


async def _run_foreground(cluster: LocalCluster, *, as_json: bool, register: bool) -> None:
    with shutdown_event() as shutdown:
        ready = asyncio.create_task(_start(cluster, register=register))
        stop = asyncio.create_task(shutdown.wait())
        try:
            await asyncio.wait((ready, stop), return_when=asyncio.FIRST_COMPLETED)
            if not stop.done():
                _announce(cluster, ready.result(), as_json=as_json)
                await _watch(cluster, shutdown, silent=as_json)
            if not as_json:
                output.print_line("stopping the replicas", error=True)
        finally:
            ready.cancel()
            stop.cancel()
            await asyncio.wait((ready, stop))
            if not (shutdown.is_set() and is_started(cluster.directory)):
                await cluster.stop_replicas()
            elif shutdown.signum == signal.SIGINT:
                await lifecycle.take_down(cluster)
            else:  # A shutdown of the machine sends SIGTERM, and the cluster must outlive that.
                await lifecycle.suspend(cluster)


async def _start(cluster: LocalCluster, *, register: bool, restart: bool = False) -> str:
    """Start the replicas that are not running, and return the leader. A failure undoes the start."""
    is_new = not (cluster.has_data or cluster.running())
    was_started = is_started(cluster.directory)
    create_ignored_directory(cluster.directory)
    async with cluster.locked():
        if not all(map(cluster.alive, cluster.replica_ids)):
            check_data_found(cluster)
        started = cluster.start()
    try:
        _record(cluster, is_new=is_new)
        if started:  # Stdout is reserved for the result, which may be JSON.
            output.print_line("", note=f"starting {', '.join(started)} ...", error=True)
        await check_responding(
            cluster, [each for each in cluster.replica_ids if each not in started]
        )
        leader = await wait_while_progressing(cluster)
        if not is_new:  # A replica of a new cluster may have yet to learn that it is a member.
            print_replica_warnings(await cluster.statuses(), has_leader=True)
        await _offer_machine(cluster, register=register, was_down=not (is_new or was_started))
        if is_new and "reservations" in cluster.config.setup:
            await _book_reservations(cluster)
        await start_reporting(cluster, restart=restart)
    except RaftallocError, OSError, asyncio.CancelledError:
        for replica_id in started:
            await cluster.kill(replica_id)
        if not was_started:
            cluster.forget()
        raise
    return leader


def _record(cluster: LocalCluster, *, is_new: bool) -> None:
    note = "your commands and Python programs now use it"
    if not cluster.record_for_user():
        note = f"clients elsewhere will not find it, because {user_directory()} cannot be written"
    elif not _is_found_here(cluster):
        note = f"to use it, pass {cluster.config.path} as --config or config_path"
    elif precedence := _describe_embedded_data():
        note = f"your commands now use it, but {precedence}"
    action = "creating a new, empty cluster" if is_new else "using the existing cluster"
    output.print_wrapped(f"{action} in {cluster.directory.absolute()}", note=note, error=True)


def _describe_embedded_data() -> str:
    """Describe the data that keeps programs in the working directory from using a cluster, or return ""."""
    from raftalloc.manager import embedded_data  # Slow to import.

    directory = embedded_data.default_directory()
    if not embedded_data.is_in_use(directory):
        return ""
    return (
        f"Python programs here that name no cluster will not start beside the embedded data in {directory}; "
        f"to make them use the cluster, stop them and run `{embedded_data.set_aside_command(directory)}`"
    )


def _is_found_here(cluster: LocalCluster) -> bool:
    try:
        found = find_cluster()
    except RaftallocError:
        return False
    return (
        found is not None
        and not found.source.candidates
        and list(found.endpoints) == cluster.endpoints
    )


async def _offer_machine(cluster: LocalCluster, *, register: bool, was_down: bool) -> None:
    async with cluster.client() as client:
        if was_down:  # Another allocator may have taken the machine meanwhile.
            await check_existing_offer(client)
        if register:
            async with offering(client):
                node_id = await register_this_machine(client)
            record_offer(cluster, node_id)
            output.print_line("", note=f"registered this machine as node {node_id}", error=True)


async def _book_reservations(cluster: LocalCluster) -> None:
    """Book the file's reservations that need this machine, and report those that do not fit."""
    from raftalloc.server.setup.plan import Plan  # Slow to import.

    plan = Plan(cluster.config)
    async with cluster.client() as client:
        await plan.compare(client)
        rejections = await plan.apply(
            client, lambda change: output.print_line(change.title, error=True)
        )
    for warning in (*plan.notes, *rejections):
        output.print_line(f"warning: {warning}", error=True)


async def _watch(cluster: LocalCluster, shutdown: asyncio.Event, *, silent: bool) -> None:
    """Show status until shutdown: a live table on a terminal, otherwise a line per change."""
    screen = output.console()
    live = Live(console=screen, auto_refresh=False) if screen.is_terminal and not silent else None
    previous = ""
    with live or nullcontext():
        while not shutdown.is_set() and await _is_running(cluster):
            statuses = by_endpoint(cluster, await cluster.statuses())
            leader = find_leader(statuses) or "none"
            current = f"leader: {leader}, {len(cluster.running())} of {len(cluster.replica_ids)} replicas running"
            if live is not None:
                live.update(_status_table(statuses), refresh=True)
            elif current != previous and not silent:
                output.print_line(current)
            previous = current
            await _pause(cluster, shutdown)
    was_stopped = shutdown.is_set() or not is_started(cluster.directory)
    if cluster.has_crashed() and not was_stopped:  # A service manager then restarts it.
        raise GroupError(f"every replica has exited; see the logs in {cluster.directory / 'logs'}")


async def _is_running(cluster: LocalCluster) -> bool:
    """Return whether any replica runs, including those that `up --restart` has replaced."""
    if len(cluster.running()) < len(cluster.replica_ids):
        cluster.adopt_processes()
    if cluster.running() or not is_started(cluster.directory):
        return bool(cluster.running())
    async with cluster.locked():  # Wait for the outcome of a restart or a `down`.
        return bool(cluster.running())


async def _pause(cluster: LocalCluster, shutdown: asyncio.Event) -> None:
    """End early with the last replica, or the replicas of an `up` after `down` would be adopted."""
    exited = asyncio.create_task(cluster.wait_exited(seconds=POLL_SECONDS))
    stop = asyncio.create_task(shutdown.wait())
    await asyncio.wait((exited, stop), return_when=asyncio.FIRST_COMPLETED)
    exited.cancel()
    stop.cancel()


def by_endpoint(cluster: LocalCluster, statuses: Statuses) -> Statuses:
    """Re-key the statuses from replica ID to endpoint."""
    return {cluster.endpoint(name): status for name, status in statuses.items()}


def _status_table(statuses: Statuses) -> Text:
    layout = lay_out(replicas_table(statuses), output.terminal_width())
    lines = [
        *(Text(line, style="dim") for line in layout.header),
        *map(Text, layout.body),
        Text("Press Ctrl-C to stop the cluster", style="dim"),
    ]
    return Text("\n").join(lines)


def _announce(cluster: LocalCluster, leader: str, *, as_json: bool) -> None:
    if as_json:
        record: output.JsonValue = {
            "leader": leader,
            "endpoints": cluster.endpoints,
            "directory": str(cluster.directory),
            "config": cluster.config.path,
            "replicas": {
                name: {
                    "pid": cluster.pid(name),
                    "endpoint": cluster.endpoint(name),
                    "http": str(cluster.config.replica(name).http),
                    "log": str(cluster.log(name)),
                }
                for name in cluster.replica_ids
            },
        }
        output.show_json(record)
        return
    for name in cluster.replica_ids:
        mark = "leader" if name == leader else ""
        http = cluster.config.replica(name).http
        output.print_line(
            f"{name}  {cluster.endpoint(name)}  pid {cluster.pid(name)}  metrics http://{http}/metrics {mark}"
        )
    if token_file := find_token_file(cluster.config, cluster.replica_ids[0]):
        output.print_line(f"the metrics need the bearer token in {token_file}")


def _killed_note(replica_ids: list[str]) -> str:
    return f"killed after the shutdown timeout: {', '.join(replica_ids)}" if replica_ids else ""
