"""The `raftallocd` daemon, which runs one replica.

    raftallocd --config cluster.toml --replica n1

Logs go to stderr. SIGTERM or SIGINT starts a graceful shutdown, and a second signal exits
immediately. A shutdown that a hung disk blocks ends with code 70, 12 s after `timeouts.shutdown_ms`.
SIGHUP stops only a replica on a terminal. The data directory is safe against SIGKILL.

If DNS does not respond at startup, the replica waits. A name that does not exist gives exit code
78. A supervisor should restart the replica after code 70, but not after 2, 73 or 78.
"""

import argparse
import asyncio
import gc
import os
import resource
import socket
import sys
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import uvloop

from raftalloc.config import load_config
from raftalloc.config.metrics_token import find_token_file
from raftalloc.config.options import Encryption
from raftalloc.errors import ConfigError, DataDirectoryError, RaftallocError
from raftalloc.runtime.memory import (
    HeapTrimmer,
    keep_freed_memory,
    pace_garbage_collection,
    refreeze_gc,
)
from raftalloc.runtime.system import explain_bind_failure
from raftalloc.server.stop_signals import StopSignals
from raftalloc.server.systemd import announce_start
from raftalloc.server.transport.descriptors import raise_descriptor_limit, watch_connections
from raftalloc.server.transport.eviction import Evictor
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.transport.http import HttpServer
from raftalloc.server.transport.wakeups import merge_grpc_wakeups
from raftalloc.server.wiring.bootstrap import initial_commands
from raftalloc.server.wiring.busy_restart import wait_for_leader
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.credentials import load_credentials, watch_credentials
from raftalloc.server.wiring.data_check import check_data
from raftalloc.server.wiring.jit_warmup import KERNEL_LOADER
from raftalloc.server.wiring.replica import installed_version, open_replica
from raftalloc.storage.disk_space import is_disk_full
from raftalloc.telemetry.logs import configure, get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftalloc.config import Config, Replica
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.wiring.context import Ports
    from raftalloc.server.wiring.replica import RunningReplica

EXIT_SOFTWARE: Final = 70
EXIT_DIRECTORY: Final = 73
EXIT_CONFIG: Final = 78
_NOT_READY_POLL_SECONDS: Final = 0.1
_SERVING_POLL_SECONDS: Final = 0.5
"""Readiness poll intervals. Polling slows down once serving, to reduce idle wakeups."""
_NOT_READY_POLLS_TO_LOG: Final = 10
"""An ordinary failover ends sooner, and has a log line of its own."""
_TRANSFER_TIMEOUT_SECONDS: Final = 1.5
_TRANSFER_TIMEOUT_SECONDS_MAX: Final = 5.0
"""A slow disk extends the timeout, but the rest of the shutdown needs time too."""
_TRIM_POLL_SECONDS: Final = 0.5
_HEAP_GROWTH_TO_COLLECT: Final = 2
_HEAP_GROWTH_MAX: Final = 3
"""Python collects by itself only at this growth, because it cannot warn the followers first."""
_DNS_RETRY_SECONDS: Final = 2.0
_EPILOG: Final = f"""\
exit codes:
  0   clean shutdown after a signal
  2   invalid arguments
  {EXIT_SOFTWARE}  internal error, disk failure or full disk; see the log
  {EXIT_DIRECTORY}  the data directory cannot be used
  {EXIT_CONFIG}  invalid configuration, or a port is in use
"""
log = get_logger("raftalloc.server.main")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one replica until it is signalled, and return the exit code."""
    parser = _build_parser()
    parsed = parser.parse_args(arguments)
    if parsed.replica is None and not parsed.check:
        parser.error("--replica is required; use a replica id from the configuration file")
    if sys.flags.optimize:
        # Without assertions, a bug could be replicated to every log.
        return _report_error(
            "python -O removes the assertions that guard the state; run without -O", 2
        )
    try:
        config = load_config(parsed.config)
        initial_commands(config)
        if parsed.check and parsed.replica is None:
            return 0
        replica = config.replica(parsed.replica)
        directory = parsed.data_dir or config.data_directory(replica.replica_id)
        credentials = load_credentials(config, replica.replica_id)
        if parsed.check:
            _check_data_if_readable(config, replica.replica_id, directory)
            warning = credentials.expiry_warning() if credentials else ""
            return _report_error(f"warning: {warning}", 0) if warning else 0
        if config.encryption != Encryption():
            # A core dump would hold the keys and the state. Child processes inherit the limit.
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        configure(config.logging.level, config.logging.format, replica.replica_id)
        keep_freed_memory()
        signals = StopSignals(config.timeouts.shutdown_ms / 1000, EXIT_SOFTWARE)
        with _detect_dns_outage(replica), closing(signals):
            uvloop.run(serve(config, replica, os.path.abspath(directory), system_ports(), signals))
    except ConfigError as error:
        return _report_error(str(error), EXIT_CONFIG)
    except socket.gaierror as error:
        return _report_error(f"cannot resolve {error.filename}: {error.strerror}", EXIT_SOFTWARE)
    except DataDirectoryError as error:
        # Space can return, so a full disk must not stop the service manager from retrying.
        return _report_error(str(error), EXIT_SOFTWARE if is_disk_full(error) else EXIT_DIRECTORY)
    except (RaftallocError, OSError) as error:
        log.exception("replica could not start or shut down")
        return _report_error(str(error), EXIT_SOFTWARE)
    return 0


def _check_data_if_readable(config: Config, replica_id: str, directory: str) -> None:
    try:
        check_data(config, replica_id, directory)
    except DataDirectoryError as error:
        if not isinstance(error.__cause__, PermissionError):
            raise
        # An administrator may check the configuration of a service that has its own user.
        _report_error(f"warning: {directory} was not checked, because this user cannot read it", 0)


async def serve(
    config: Config, replica: Replica, directory: str, ports: Ports, signals: StopSignals
) -> None:
    """Serve until SIGTERM or SIGINT. Raises ConfigError or DataDirectoryError."""
    loop = asyncio.get_running_loop()
    merge_grpc_wakeups(loop)
    stop = asyncio.Event()
    signals.install(partial(loop.call_soon_threadsafe, stop.set))
    if not await _wait_for_dns(config, replica, stop):
        return
    heap_growth = pace_garbage_collection(_HEAP_GROWTH_MAX)
    connections_max = raise_descriptor_limit()
    KERNEL_LOADER.mark_daemon()
    running = await open_replica(
        config, replica.replica_id, ports=ports, directory=directory, on_fatal=_exit_on_fatal
    )
    running.observe("kernel", KERNEL_LOADER.observe)
    evictor = Evictor(ports.clock, config.raft.election_max_ms / 1000)
    grpc_server = GrpcServer(
        running.dispatcher,
        message_bytes=config.limits.message_bytes,
        tls=running.credentials,
        cluster_id=config.cluster_id,
        connections_max=connections_max,
        calls_max=config.limits.concurrent_calls,
        on_handshake=running.metrics.record_handshake,
        on_refusal=evictor.record_refusal,
    )
    http_server = HttpServer(
        metrics=running.scrape,
        health=running.unhealthy_reason,
        ready=running.not_ready_reason,
        token_file=find_token_file(config, replica.replica_id),
    )
    watchers = [
        asyncio.create_task(watch_credentials(running.credentials, ports.clock)),
        asyncio.create_task(running.leader_probe.run(ports.clock)),
        asyncio.create_task(watch_connections(connections_max, ports.clock)),
        asyncio.create_task(_free_memory(running, heap_growth, ports.clock)),
    ]
    try:
        await wait_for_leader(running, ports.clock, stop)
        await _listen(config, replica, grpc_server, http_server)
        # Startup objects are long-lived, so exclude them from garbage collection.
        gc.freeze()
        # Installing a snapshot replaces the state, so the old one must become collectable.
        running.on_snapshot_installed("gc", refreeze_gc)
        log.info("replica is up", grpc=str(replica.grpc), http=str(replica.http), data=directory)
        watchers.append(asyncio.create_task(announce_start(running, ports.clock)))
        watchers.append(asyncio.create_task(running.member_probe.run(ports.clock)))
        await _publish_readiness(stop, running, grpc_server, evictor)
    finally:
        for watcher in watchers:
            watcher.cancel()
        await _shut_down(config, running, grpc_server, http_server)


async def _free_memory(
    running: RunningReplica, heap_growth: Callable[[], float], clock: Clock
) -> None:
    trimmer = HeapTrimmer()
    while True:
        await clock.sleep(_TRIM_POLL_SECONDS)
        if heap_growth() >= _HEAP_GROWTH_TO_COLLECT:
            # With thousands of connections, this can outlast an election timeout.
            await running.run_blocking(gc.collect)
        trimmer.poll(_TRIM_POLL_SECONDS)


async def _wait_for_dns(config: Config, replica: Replica, stop: asyncio.Event) -> bool:
    """Run `check_ports` once the name service answers. Return False if `stop` is set first."""
    while not stop.is_set():
        try:
            check_ports(config, replica)
        except socket.gaierror as error:
            log.warning("waiting for name resolution", host=error.filename, why=error.strerror)
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), _DNS_RETRY_SECONDS)
        else:
            return True
    return False


@contextmanager
def _detect_dns_outage(replica: Replica) -> Iterator[None]:
    """Raise `socket.gaierror` instead of ConfigError if the name service has failed since the wait."""
    try:
        yield
    except ConfigError:
        for address in replica.listen_addresses().values():
            explain_bind_failure(address.host, address.port)
        raise


def check_ports(config: Config, replica: Replica) -> None:
    """Raise ConfigError if the replica cannot listen on one of its addresses."""
    for name, address in replica.listen_addresses().items():
        if problem := explain_bind_failure(address.host, address.port):
            raise ConfigError(
                f"{config.path}: {address}, the {name} address of {replica.replica_id}, {problem}"
            )


async def _listen(
    config: Config, replica: Replica, grpc_server: GrpcServer, http_server: HttpServer
) -> None:
    """Bind the HTTP and gRPC ports, which may have been taken since `check_ports`."""
    grpc_address = replica.listen_addresses()["grpc"]
    try:
        await http_server.start(replica.http.host, replica.http.port)
        await grpc_server.identify_as(replica.replica_id)
        await grpc_server.start(grpc_address, replica.token_grpc)
    except (OSError, RuntimeError) as error:
        raise ConfigError(
            f"{config.path}: cannot listen on {grpc_address} or {replica.http}: {error}"
        ) from error


async def _publish_readiness(
    stop: asyncio.Event, running: RunningReplica, grpc_server: GrpcServer, evictor: Evictor
) -> None:
    """Publish readiness and the members to clients until `stop` is set."""
    serving = False
    is_logged_ready = False
    unready_polls = 0
    stopped = asyncio.create_task(stop.wait(), name="stop")
    while not stopped.done():
        ready = not running.not_ready_reason()
        if ready != serving:
            serving = ready
            await grpc_server.set_serving(serving=serving)
        unready_polls = 0 if ready else unready_polls + 1
        if ready != is_logged_ready and (ready or unready_polls >= _NOT_READY_POLLS_TO_LOG):
            is_logged_ready = ready
            log.info(
                "replica is ready" if ready else "replica is not ready",
                why=running.not_ready_reason(),
            )
        grpc_server.announce(running.member_addresses if ready else ())
        if running.is_removed:
            grpc_server.close_announcing_streams()
        await evictor.poll(is_ready=ready)
        await asyncio.wait(
            [stopped], timeout=_SERVING_POLL_SECONDS if serving else _NOT_READY_POLL_SECONDS
        )


async def _shut_down(
    config: Config, running: RunningReplica, grpc_server: GrpcServer, http_server: HttpServer
) -> None:
    """Transfer leadership, drain in-flight calls and close the replica."""
    log.info("replica is shutting down")
    running.announce_shutdown()
    await grpc_server.set_serving(serving=False)
    seconds = _TRANSFER_TIMEOUT_SECONDS + running.disk_allowance_seconds
    try:
        async with asyncio.timeout(min(seconds, _TRANSFER_TIMEOUT_SECONDS_MAX)):
            await running.transfer_leadership()
    except TimeoutError:
        log.info("leadership transfer timed out")
    running.end_streams()
    await grpc_server.stop(config.timeouts.shutdown_ms / 1000)
    await http_server.close()
    await running.close()
    log.info("replica is down")


def _exit_on_fatal(error: BaseException) -> None:
    """Exit without cleanup: the state may be inconsistent and must not be served or saved."""
    log.error("replica is stopping after a fatal error", why=str(error), exc_info=error)
    os._exit(EXIT_SOFTWARE)


def _report_error(problem: str, code: int) -> int:
    sys.stderr.write(f"raftallocd: {problem}\n")
    return code


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="raftallocd",
        description="Run one replica of a raftalloc cluster.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--config", required=True, metavar="FILE", help="path to cluster.toml")
    parser.add_argument(
        "--replica", metavar="ID", help="id of the replica to run (optional with --check)"
    )
    parser.add_argument(
        "--data-dir",
        metavar="DIR",
        help="data directory (default: <storage.data_dir>/<replica>)",
    )
    parser.add_argument(
        "--check",
        action="store_true",
        help="validate the configuration, and with --replica its certificates, key and data directory, then exit",
    )
    parser.add_argument("--version", action="version", version=installed_version())
    return parser
