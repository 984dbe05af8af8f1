"""Run a cluster as local processes, for `raftalloc up`, the demo and the cluster tests.

A cluster's directory contains:

    group.toml    generated configuration, unless the user supplied one
    run.json      configuration path and the processes, until `down`
    config-path   path of the user's configuration, for a later plain `up`
    offer.json    the node from `up --register`, for the reporter of GPUs
    logs/n1.log   output of each replica, and of that reporter
    data/n1/      replica data, with a generated configuration
    certs/        certificates, with a generated configuration

This module owns process management, and talks to replicas only through the public API.
"""

import asyncio
import errno
import os
import signal
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from raftalloc.api.v1 import admin_pb2
from raftalloc.base.small_files import replace_file
from raftalloc.base.sockets import find_bind_error
from raftalloc.cli.replicas.directory import (
    create_ignored_directory,
    lock_directory,
)
from raftalloc.cli.replicas.generated_config import render_config
from raftalloc.cli.replicas.process import Process
from raftalloc.cli.replicas.quorum import find_leader
from raftalloc.cli.replicas.run_file import RunFile
from raftalloc.client.client import Client
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.config import embedded_config, load_config, load_connection
from raftalloc.config.clusters import (
    CONFIG_PATH_FILE,
    GENERATED_CONFIG,
    LOCAL_DIRECTORY,
    RUN_FILE,
    follow_move,
)
from raftalloc.config.metrics_token import TOKEN_FILE
from raftalloc.config.user import ClusterRecord
from raftalloc.errors import ConfigError, RaftallocError, Unavailable
from raftalloc.runtime.system import SystemRng
from raftalloc.security.expiry import system_time_s

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Collection, Mapping, Sequence

    from raftalloc.config import Config
    from raftalloc.security.files import TlsFiles

DEFAULT_DIRECTORY: Final = LOCAL_DIRECTORY
START_SECONDS: Final = 60.0
"""Startup timeout. A replica may have to replay a long log."""
STOP_SECONDS: Final = 10.0
REPORTER_MODULE: Final = "raftalloc.cli.card_reporter"
_POLL_SECONDS: Final = 0.05
_CALL_SECONDS: Final = 2.0
_LOG_LINES: Final = 5
_REPORTER: Final = "card_reporter"
_STATUS_METHOD: Final = "/raftalloc.api.v1.Admin/Status"


class GroupError(RaftallocError):
    """A local replica could not start or exited unexpectedly."""


class LocalCluster:
    """The replica processes of one configuration. Leaving `async with` stops them."""

    def __init__(
        self, directory: Path, config: Config, processes: Mapping[str, Process] | None = None
    ) -> None:
        self.directory = directory
        self.config = config
        self._processes = dict(processes or {})
        self.card_reporter: Process | None = None
        self.started_data_dir = ""
        """The `storage.data_dir` of the last start, if known. This process's environment may differ."""
        self._is_locked = False
        self._transports: dict[str, GrpcTransport] = {}

    @classmethod
    def create(
        cls,
        directory: Path,
        *,
        replicas: int = 3,
        cluster_id: str = "local",
        any_ports: bool = False,
        settings: Mapping[str, Mapping[str, int | str]] | None = None,
        include: Path | None = None,
    ) -> Self:
        """Generate a configuration on the default ports, or on free ones if `any_ports` is set.

        `settings` maps cluster.toml section names to their options. `include` is a file with
        further settings.
        """
        create_ignored_directory(directory)
        path = directory / GENERATED_CONFIG
        text = render_config(
            replicas, cluster_id, any_ports=any_ports, settings=settings or {}, include=include
        )
        replace_file(path, text.encode())
        return cls(directory, load_config(path))

    @classmethod
    def from_config(cls, directory: Path, path: Path) -> Self:
        """Load a cluster from an existing configuration file."""
        return cls(directory, load_config(path))

    @classmethod
    def find(cls, directory: Path, *, needs_config: bool = True) -> Self | None:
        """Return the cluster that was started from `directory`, or None.

        Without `needs_config`, one whose configuration is unreadable is returned too, and can be stopped.
        """
        record = RunFile.read(directory)
        if record is None:
            return None
        try:
            config = load_connection(record.config)
        except ConfigError:
            if needs_config:
                raise
            config = replace(embedded_config(directory, {}), path=str(record.config))
        cluster = cls(directory, config, record.replicas)
        cluster.card_reporter = record.card_reporter
        cluster.started_data_dir = record.data_dir
        return cluster

    @classmethod
    def find_stopped(cls, directory: Path) -> Self | None:
        """Return the cluster that `directory` holds, ready to be started, or None."""
        path = directory / GENERATED_CONFIG
        if path.exists():
            return cls.from_config(directory, path)
        if not (directory / CONFIG_PATH_FILE).exists():
            return None
        path = Path(os.fsdecode((directory / CONFIG_PATH_FILE).read_bytes()))
        if (moved := follow_move(directory, path)) != path:
            cluster = cls.from_config(directory, moved)
            if cluster.has_data:  # Otherwise it may be another file of the same name.
                return cluster
        if not path.exists():
            raise ConfigError(
                f"{directory} holds the cluster of {path}, which is missing; "
                "name its new path with --config, or start another with --directory"
            )
        return cls.from_config(directory, path)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def replica_ids(self) -> list[str]:
        """Replica IDs in configuration order."""
        return [replica.replica_id for replica in self.config.replicas]

    @property
    def endpoints(self) -> list[str]:
        """The gRPC addresses in configuration order."""
        return list(self.config.endpoints())

    def endpoint(self, replica_id: str) -> str:
        """Return a replica's gRPC address."""
        return str(self.config.replica(replica_id).grpc)

    def alive(self, replica_id: str) -> bool:
        """Return whether the replica's process is running."""
        process = self._processes.get(replica_id)
        return process is not None and process.alive()

    def running(self) -> list[str]:
        """Return the IDs of the running replicas, even if the configuration no longer lists them."""
        return list(filter(self.alive, dict.fromkeys([*self.replica_ids, *self._processes])))

    def has_crashed(self) -> bool:
        """Return whether a replica has exited, and is not known to have done so cleanly."""
        return any(not each.alive() and each.exit_code != 0 for each in self._processes.values())

    def pid(self, replica_id: str) -> int:
        """Return the replica's last PID, even if it has exited, or 0 if it never started."""
        process = self._processes.get(replica_id)
        return process.pid if process else 0

    def log(self, replica_id: str) -> Path:
        """Return the path of the replica's output file."""
        return self.directory / "logs" / f"{replica_id}.log"

    @property
    def tls(self) -> TlsFiles | None:
        """Client TLS files for this cluster."""
        return self.config.tls_files("client")

    def program(self, replica_id: str) -> tuple[str, ...]:
        """Return the Python module and arguments that start a replica."""
        return "raftalloc.server.start", "--config", self.config.path, "--replica", replica_id

    def ensure_certificates(self) -> None:
        """Issue missing or expiring certificates if the CA key is available."""
        if self.config.tls.mode == "off":
            return
        now_s = system_time_s()
        # Deferred: the cryptography library is slow to import.
        from raftalloc.security.authority import CertificateAuthority

        authority = CertificateAuthority(self.config.tls.directory, self.config.cluster_id, now_s)
        with suppress(OSError):  # The authority reports an unusable directory.
            create_ignored_directory(Path(self.config.tls.directory))
        authority.ensure_valid(self.config.tls_addresses())

    def start(self, *replica_ids: str) -> list[str]:
        """Start the given replicas (default: all) unless running, and return the IDs started.

        Raises:
            GroupError: An address cannot be used. No replica was started.
            OSError: The directory cannot be written. No replica was started.
        """
        to_start = [name for name in replica_ids or self.replica_ids if not self.alive(name)]
        for replica_id in to_start:
            self.check_addresses(replica_id)
        create_ignored_directory(self.directory)
        self.ensure_certificates()
        # The shipped Prometheus configuration needs the file, even if the replicas do not.
        _create_token_file(self.directory / TOKEN_FILE)
        if to_start:
            self.started_data_dir = os.path.abspath(self.config.storage.data_dir)
        try:
            for replica_id in to_start:
                module, *arguments = self.program(replica_id)
                self._processes[replica_id] = Process.spawn(module, arguments, self.log(replica_id))
            self._write_run_file()
        except BaseException:  # `down` could not find an unrecorded replica.
            for replica_id in to_start:
                self.signal(replica_id, signal.SIGKILL)
            raise
        return to_start

    async def restart_replica(self, replica_id: str) -> None:
        """Stop a replica, and start it with this process's software. A leader first transfers leadership."""
        self._write_run_file()  # If this is impossible, the replica must keep running.
        await self._terminate([replica_id], STOP_SECONDS)
        self.start(replica_id)

    def start_card_reporter(self) -> None:
        """Start the process that reports this machine's busy GPUs, in place of any earlier one."""
        self._stop_card_reporter()
        arguments = [str(self.directory.resolve())]
        self.card_reporter = Process.spawn(REPORTER_MODULE, arguments, self.log(_REPORTER))
        self._write_run_file()

    def _stop_card_reporter(self) -> None:
        if self.card_reporter:
            self.card_reporter.send(signal.SIGKILL)  # It has nothing to save.

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Lock the directory, and adopt the processes of other commands. Blocks can be nested."""
        if self._is_locked:
            yield
            return
        async with lock_directory(self.directory):
            self.adopt_processes()
            self._is_locked = True
            try:
                yield
            finally:
                self._is_locked = False

    def adopt_processes(self) -> None:
        """Take over the processes that another command has started in place of exited ones."""
        recorded = RunFile.read(self.directory)
        if recorded is None:
            return
        self.started_data_dir = recorded.data_dir
        for replica_id, process in recorded.replicas.items():
            # After a reboot, a child of this process may get the PID of an exited one.
            is_relevant = replica_id in self._processes or process.alive()
            if is_relevant and not self.alive(replica_id) and process.pid != self.pid(replica_id):
                self._processes[replica_id] = process
        if recorded.card_reporter and recorded.card_reporter.alive():
            self.card_reporter = recorded.card_reporter

    def record_for_user(self) -> bool:
        """Let the user find and restart the cluster from any directory. Return whether that worked."""
        if not self.is_generated:
            replace_file(self.directory / CONFIG_PATH_FILE, bytes(Path(self.config.path).resolve()))
        return ClusterRecord(str(self.directory.resolve())).save()

    def forget(self) -> None:
        """Stop clients from finding the cluster."""
        (self.directory / RUN_FILE).unlink(missing_ok=True)

    def signal(self, replica_id: str, signum: signal.Signals) -> bool:
        """Signal a replica. Return False if it was not running."""
        process = self._processes.get(replica_id)
        return process is not None and process.send(signum)

    async def kill(self, replica_id: str) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.signal(replica_id, signal.SIGKILL)
        await self.wait_exited(replica_id)

    async def stop(self, seconds: float = STOP_SECONDS) -> list[str]:
        """Stop the replicas and forget the cluster. Return the IDs killed."""
        killed = await self.stop_replicas(seconds)
        self.forget()
        return killed

    async def stop_replicas(self, seconds: float = STOP_SECONDS) -> list[str]:
        """Send SIGTERM to all replicas, then SIGKILL after `seconds`. Return the IDs killed."""
        self._stop_card_reporter()
        killed = await self._terminate(self.running(), seconds)
        await self._kill_helpers()
        return killed

    async def _kill_helpers(self) -> None:
        """End the store and worker processes of dead replicas, which could damage restored data."""
        helpers = [
            helper
            for replica_id, process in self._processes.items()
            for helper in process.find_helpers(self.log(replica_id))
        ]
        for helper in helpers:
            helper.send(signal.SIGKILL)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STOP_SECONDS
        while remaining := [each for each in helpers if each.alive()]:
            if loop.time() > deadline:
                raise GroupError(
                    f"process {remaining[0].pid} cannot be killed, and still uses {self.directory}; "
                    "check the disk, and then repeat the command"
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def _terminate(self, running: Sequence[str], seconds: float) -> list[str]:
        await self.close()
        for replica_id in running:
            self.signal(replica_id, signal.SIGTERM)
        remaining = await self.wait_exited(*running, seconds=seconds) if running else []
        for replica_id in remaining:
            await self.kill(replica_id)
        return remaining

    async def close(self) -> None:
        """Close the connections, leaving the replicas running."""
        transports = list(self._transports.values())
        self._transports = {}
        for transport in transports:
            await transport.close()

    def client(self, *, timeout: float = START_SECONDS) -> Client:
        """Return a new client with the owner's certificate."""
        return Client(self.endpoints, tls=self.tls, token="", timeout=timeout)

    def transport(self, replica_id: str) -> GrpcTransport:
        """Return a direct connection to the replica, with no leader routing."""
        if replica_id not in self._transports:
            self._transports[replica_id] = GrpcTransport(
                self.endpoint(replica_id), self.tls, token=""
            )
        return self._transports[replica_id]

    async def status(
        self, replica_id: str, *, with_digest: bool = False, seconds: float = _CALL_SECONDS
    ) -> admin_pb2.StatusResponse:
        """Fetch one replica's status."""
        request = admin_pb2.StatusRequest(with_digest=with_digest)
        response, _ = await self.transport(replica_id).unary(
            _STATUS_METHOD, request, admin_pb2.StatusResponse, timeout=seconds
        )
        return response

    async def statuses(
        self, *, with_digest: bool = False, seconds: float = _CALL_SECONDS
    ) -> dict[str, admin_pb2.StatusResponse | RaftallocError]:
        """Query all replicas concurrently and return each status or error by replica ID."""
        calls = (
            self._try_status(name, with_digest=with_digest, seconds=seconds)
            for name in self.replica_ids
        )
        return dict(zip(self.replica_ids, await asyncio.gather(*calls), strict=True))

    async def wait_leader(self, *, seconds: float = START_SECONDS, other_than: str = "") -> str:
        """Wait for a leader that a majority follows, and return its ID.

        Raises:
            GroupError: A replica exited.
            Unavailable: The timeout expired.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while loop.time() < deadline:
            leader = find_leader(await self.statuses())
            if leader and leader != other_than:
                return leader
            self._raise_if_exited()
            await asyncio.sleep(_POLL_SECONDS)
        raise Unavailable(f"no leader after {seconds:g} s; see {self.directory / 'logs'}")

    async def wait_responsive(self, *replica_ids: str, seconds: float = START_SECONDS) -> None:
        """Wait until the given replicas (default: all) respond.

        Raises:
            GroupError: A replica exited.
            Unavailable: The timeout expired.
        """
        waiting = set(replica_ids or self.replica_ids)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while waiting:
            statuses = await self.statuses()
            waiting -= {
                name for name, status in statuses.items() if not isinstance(status, RaftallocError)
            }
            self._raise_if_exited(*waiting)
            if waiting and loop.time() > deadline:
                raise Unavailable(
                    f"{', '.join(sorted(waiting))} did not respond within {seconds:g} s"
                )
            if waiting:
                await asyncio.sleep(_POLL_SECONDS)

    async def wait_exited(self, *replica_ids: str, seconds: float = STOP_SECONDS) -> list[str]:
        """Wait for the given replicas (default: all) to exit. Return those left at the timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        remaining = [name for name in replica_ids or self.replica_ids if self.alive(name)]
        while remaining and loop.time() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
            remaining = [name for name in remaining if self.alive(name)]
        return remaining

    def log_tail(self, replica_id: str) -> str:
        """Return the last lines of the replica's output, for error messages."""
        try:
            lines = self.log(replica_id).read_text(encoding="utf-8", errors="replace").splitlines()
        except FileNotFoundError:
            return ""
        return "\n".join(lines[-_LOG_LINES:])

    async def _try_status(
        self, replica_id: str, *, with_digest: bool, seconds: float
    ) -> admin_pb2.StatusResponse | RaftallocError:
        try:
            return await self.status(replica_id, with_digest=with_digest, seconds=seconds)
        except RaftallocError as error:
            return error

    def _raise_if_exited(self, *replica_ids: str) -> None:
        """Raise `GroupError` if a started replica has exited, other than by SIGKILL."""
        for replica_id in replica_ids or self.replica_ids:
            process = self._processes.get(replica_id)
            if process is None or process.alive() or process.exit_code == -signal.SIGKILL:
                continue
            code = "" if process.exit_code is None else f" with code {process.exit_code}"
            raise GroupError(
                f"replica {replica_id} exited{code}; end of {self.log(replica_id)}:\n{self.log_tail(replica_id)}"
            )

    @property
    def is_generated(self) -> bool:
        """Whether the configuration was written by `create`, and not by the user."""
        return Path(self.config.path).resolve() == (self.directory / GENERATED_CONFIG).resolve()

    @property
    def is_fresh(self) -> bool:
        """Whether the configuration is generated and has never run, so its ports can change."""
        return self.is_generated and not (self.directory / "data").exists()

    @property
    def has_data(self) -> bool:
        """Whether any replica's data directory exists, as now configured."""
        return any(Path(self.config.data_directory(name)).exists() for name in self.replica_ids)

    def check_addresses(self, replica_id: str, own_ports: Collection[int] = ()) -> None:
        """Raise GroupError unless the replica can listen, once its process has freed `own_ports`."""
        for name, address in self.config.replica(replica_id).listen_addresses().items():
            port = 0 if address.port in own_ports else address.port
            if error := find_bind_error(address.host, port):
                raise GroupError(
                    f"{self.config.path}: {address}, the {name} address of {replica_id}, "
                    + self._explain_bind_error(name, error)
                )

    def _explain_bind_error(self, name: str, error: OSError) -> str:
        if error.errno == errno.EADDRINUSE:
            remedy = "pick free ports with --any-ports" if self.is_fresh else "choose another port"
            return f"is in use; stop the process using it, or {remedy}"
        if error.errno != errno.EADDRNOTAVAIL:
            return f"cannot be used ({error.strerror}); correct it"
        if not (self.is_generated and name == "grpc"):
            return "is not an address of this machine; correct it"
        return (
            "is not an address of this machine; add --listen with its current name or address, "
            "and invite the other machines again"
        )

    def _write_run_file(self) -> None:
        config = Path(self.config.path)
        record = RunFile(config, self.started_data_dir, self._processes, self.card_reporter)
        record.write(self.directory)


def _create_token_file(path: Path) -> None:
    """Write a random bearer token that only this user can read, unless there is one."""
    if not path.exists():
        create_ignored_directory(path.parent, mode=0o700)
        replace_file(path, f"{SystemRng().token(32).hex()}\n".encode(), mode=0o600)
