"""Run a cluster as local processes, for `raftalloc up`, the demo and the cluster tests.

A cluster's directory contains:

    group.toml    generated configuration, unless the user supplied one
    run.json      configuration path and the processes, until `down`
    config-path   path of the user's configuration, for a later plain `up`
    logs/n1.log   output of each replica, and of the reporter of busy GPUs
    data/n1/      replica data, with a generated configuration
    certs/        certificates, with a generated configuration

This module owns process management, and talks to replicas only through the public API.

`free_ports` reserves a port with a socket that is bound but never listens. Linux then refuses the
port to other reservations and never assigns it to an outgoing connection, while a server that sets
SO_REUSEADDR can still listen on it. Reservations end with this process. The ports lie below the
default ephemeral range, so outgoing connections do not take those of a detached cluster either.
"""

from __future__ import annotations

import asyncio
import atexit
import fcntl
import itertools
import json
import os
import signal
import socket
import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from raftalloc.api.v1 import admin_pb2
from raftalloc.base.small_files import read_small_json, replace_file
from raftalloc.base.sockets import is_port_free
from raftalloc.client.client import Client
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.config import embedded_config, load_config, load_connection
from raftalloc.config.clusters import GENERATED_CONFIG, LOCAL_DIRECTORY, RUN_FILE
from raftalloc.config.user import ClusterRecord
from raftalloc.errors import ConfigError, DataDirectoryError, RaftallocError, Unavailable
from raftalloc.security.expiry import system_time_s

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Mapping, Sequence

    from raftalloc.config import Config
    from raftalloc.security.files import TlsFiles

DEFAULT_DIRECTORY: Final = LOCAL_DIRECTORY
FIRST_PORTS: Final = {"grpc": 7001, "raft": 7101, "http": 7201}
START_SECONDS: Final = 60.0
"""Startup timeout. A replica may have to replay a long log."""
STOP_SECONDS: Final = 10.0
REPORTER_MODULE: Final = "raftalloc.cli.card_reporter"
_POLL_SECONDS: Final = 0.05
_CALL_SECONDS: Final = 2.0
_LOG_LINES: Final = 5
_CONFIG_PATH: Final = "config-path"
_REPORTER: Final = "card_reporter"
_STATUS_METHOD: Final = "/raftalloc.api.v1.Admin/Status"

_RESET_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

HOST: Final = "127.0.0.1"
_PORTS: Final = range(20_000, 32_000)
_RECENT_RESERVATIONS: Final = 128

# Start at a different port in each process, to avoid the ports of a detached cluster that is stopped.
_port_cursor: Final = itertools.count(os.getpid() * 97)
_reserved_ports: Final[dict[int, socket.socket]] = {}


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
        _create_ignored_directory(directory)
        path = directory / GENERATED_CONFIG
        header = f"include = {json.dumps(str(include), ensure_ascii=False)}\n" if include else ""
        path.write_text(
            header
            + _render_config(replicas, cluster_id, any_ports=any_ports, settings=settings or {}),
            encoding="utf-8",
        )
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
        try:
            record = read_small_json(directory / RUN_FILE)
            config = record["config"]
            processes = {name: Process.from_row(row) for name, row in record["replicas"].items()}
            reporter = Process.from_row(record[_REPORTER]) if _REPORTER in record else None
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            path = directory / RUN_FILE
            raise DataDirectoryError(
                f"{path} is damaged ({error}); remove it if none of its replicas are running"
            ) from error
        try:
            cluster = cls(directory, load_connection(config), processes)
        except ConfigError:
            if needs_config:
                raise
            cluster = cls(
                directory, replace(embedded_config(directory, {}), path=config), processes
            )
        cluster.card_reporter = reporter
        return cluster

    @classmethod
    def find_stopped(cls, directory: Path) -> Self | None:
        """Return the cluster that `directory` holds, ready to be started, or None."""
        path = directory / GENERATED_CONFIG
        if path.exists():
            return cls.from_config(directory, path)
        if not (directory / _CONFIG_PATH).exists():
            return None
        path = Path(os.fsdecode((directory / _CONFIG_PATH).read_bytes()))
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
        """Return the IDs of the running replicas."""
        return list(filter(self.alive, self.replica_ids or self._processes))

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
            _create_ignored_directory(Path(self.config.tls.directory))
        authority.ensure_valid(self.config.tls_addresses())

    def start(self, *replica_ids: str) -> list[str]:
        """Start the given replicas (default: all) unless running, and return the IDs started.

        Raises:
            GroupError: A port is in use. No replica was started.
        """
        to_start = [name for name in replica_ids or self.replica_ids if not self.alive(name)]
        self._check_ports(to_start)
        _create_ignored_directory(self.directory)
        self.ensure_certificates()
        for replica_id in to_start:
            module, *arguments = self.program(replica_id)
            self._processes[replica_id] = Process.spawn(module, arguments, self.log(replica_id))
        self._write_run_file()
        return to_start

    async def restart_replica(self, replica_id: str) -> None:
        """Stop a replica, and start it with this process's software. A leader first transfers leadership."""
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
        """Exclude the other commands that restart or stop the cluster, and adopt their processes."""
        descriptor = os.open(self.directory, os.O_RDONLY)
        try:
            while True:
                with suppress(BlockingIOError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                await asyncio.sleep(_POLL_SECONDS)
            self.adopt_processes()
            yield
        finally:
            os.close(descriptor)

    def adopt_processes(self) -> None:
        """Take over the processes that another command has started in place of exited ones."""
        recorded = self.find(self.directory, needs_config=False)
        if recorded is None:
            return
        for replica_id, process in recorded._processes.items():
            if not self.alive(replica_id) and process.pid != self.pid(replica_id):
                self._processes[replica_id] = process
        if not (self.card_reporter and self.card_reporter.alive()):
            self.card_reporter = recorded.card_reporter

    def record_for_user(self) -> bool:
        """Let the user find and restart the cluster from any directory. Return whether that worked."""
        if not self.is_generated:
            replace_file(self.directory / _CONFIG_PATH, bytes(Path(self.config.path).resolve()))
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
        return await self._terminate(self.running(), seconds)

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

    def _check_ports(self, replica_ids: Iterable[str]) -> None:
        remedy = "pick free ports with --any-ports" if self.is_fresh else "choose another port"
        for replica_id in replica_ids:
            replica = self.config.replica(replica_id)
            for name, address in replica.listen_addresses().items():
                if not is_port_free(address.host, address.port):
                    raise GroupError(
                        f"{self.config.path}: {address}, the {name} address of {replica_id}, is in use;"
                        f" stop the process using it, or {remedy}"
                    )

    def _write_run_file(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        replicas = {name: process.to_row() for name, process in self._processes.items()}
        record: dict[str, object] = {
            "config": str(Path(self.config.path).resolve()),
            "replicas": replicas,
        }
        if self.card_reporter:
            record[_REPORTER] = self.card_reporter.to_row()
        replace_file(self.directory / RUN_FILE, f"{json.dumps(record, indent=2)}\n".encode())


def member_ids(response: admin_pb2.StatusResponse) -> set[str]:
    """Return the member IDs according to one replica."""
    ids = {each.replica_id for each in response.replicas}
    return ids - {response.replica_id} if response.removed else ids | {response.replica_id}


def find_leader(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> str:
    """Return the ID of a replica that leads a majority of the voters, or an empty string."""
    responses = [status for status in statuses.values() if not isinstance(status, RaftallocError)]
    leaders = [status for status in responses if status.role == "leader"]
    for leader in leaders:
        learners = {each.replica_id for each in leader.replicas if each.learner}
        followers = sum(
            status.leader_id == leader.replica_id and status.replica_id not in learners
            for status in responses
        )
        voters = member_ids(leader) - learners if leader.replicas else statuses
        if followers * 2 > len(voters):
            return leader.replica_id
    return ""


def _create_ignored_directory(directory: Path) -> None:
    """Keep keys and data out of Git. A directory that has the user's files is left as it is."""
    directory.mkdir(parents=True, exist_ok=True)
    if not any(directory.iterdir()):
        (directory / ".gitignore").write_text("# Created by raftalloc.\n*\n", encoding="utf-8")


def _render_config(
    replicas: int,
    cluster_id: str,
    *,
    any_ports: bool,
    settings: Mapping[str, Mapping[str, int | str]],
) -> str:
    if replicas not in (1, 3, 5):
        raise ConfigError(f"{replicas} replicas: the cluster size must be 1, 3 or 5")
    names = list(FIRST_PORTS)
    if any_ports:
        free = free_ports(replicas * len(names))
    else:
        free = [FIRST_PORTS[name] + row for row in range(replicas) for name in names]
    lines = ["[cluster]", f'id = "{cluster_id}"', ""]
    for section, options in {"storage": {"data_dir": "data"}, **settings}.items():
        lines += [
            f"[{section}]",
            *(f"{key} = {json.dumps(value)}" for key, value in options.items()),
            "",
        ]
    for row in range(replicas):
        lines.append(f"[replicas.n{row + 1}]")
        lines += [
            f'{name} = "{HOST}:{free[row * len(names) + column]}"'
            for column, name in enumerate(names)
        ]
        lines.append("")
    return "\n".join(lines)


@dataclass(slots=True)
class Process:
    """A process identified by PID and start time, so that a reused PID is never signalled.

    Attributes:
        started_ticks: Start time in clock ticks.
        exit_code: Set after exit, and only for a child of this process.
    """

    pid: int
    started_ticks: int
    exit_code: int | None = None

    @classmethod
    def from_row(cls, row: Mapping[str, int]) -> Process:
        return cls(int(row["pid"]), int(row["started_ticks"]))

    def to_row(self) -> dict[str, int]:
        return {"pid": self.pid, "started_ticks": self.started_ticks}

    @classmethod
    def spawn(cls, module: str, arguments: Sequence[str], log: Path) -> Process:
        """Run `python -m module arguments...` in a new process group, appending its output to `log`.

        The group shields a replica from Ctrl-C and hangups, so the parent can stop it cleanly. A new
        session would too, but Linux shares the CPU equally among sessions ("autogroup" in sched(7)).
        That starves the leader, and lets low-priority workers compete with the other replicas.
        """
        log.parent.mkdir(parents=True, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        pid = os.posix_spawn(
            sys.executable,
            [sys.executable, "-m", module, *arguments],
            os.environ,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, str(log), flags, 0o644),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
            setsigdef=_RESET_SIGNALS,
            setpgroup=0,
        )
        return cls(pid, _start_ticks(pid))

    def alive(self) -> bool:
        """Return whether the process is running, reaping it if it is an exited child."""
        if self.exit_code is not None:
            return False
        try:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
        except ChildProcessError:  # Started by another CLI invocation.
            return self.started_ticks != 0 and _start_ticks(self.pid) == self.started_ticks
        if pid == 0:
            return True
        self.exit_code = os.waitstatus_to_exitcode(status)
        return False

    def send(self, signum: signal.Signals) -> bool:
        """Send a signal. Return False if the process has already exited."""
        if not self.alive():
            return False
        try:
            os.kill(self.pid, signum)
        except ProcessLookupError:
            return False
        return True


def _start_ticks(pid: int) -> int:
    from raftalloc.agent.host import process_start_ticks  # Deferred: psutil is slow to import.

    return process_start_ticks(pid)


def free_ports(count: int) -> list[int]:
    """Reserve `count` unused ports.

    To bound the number of open sockets, a reservation is dropped once it is not among the 128 most recent and no
    server listens on its port.

    Raises:
        ConfigError: Too few ports are available.
    """
    for port in list(_reserved_ports)[:-_RECENT_RESERVATIONS]:
        if is_port_free(HOST, port):
            _reserved_ports.pop(port).close()
    candidates = (_PORTS[next(_port_cursor) % len(_PORTS)] for _ in _PORTS)
    ports = list(itertools.islice(filter(_reserve_port, candidates), count))
    if len(ports) < count:
        raise ConfigError(
            f"need {count} free ports in {_PORTS[0]}..{_PORTS[-1]}, found {len(ports)};"
            " stop the servers that use this range"
        )
    return ports


def _reserve_port(port: int) -> bool:
    holder = socket.socket()
    try:
        # Bind before setting SO_REUSEADDR, so that any other socket on the port makes this fail.
        holder.bind((HOST, port))
    except OSError:
        holder.close()
        return False
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _reserved_ports[port] = holder
    return True


@atexit.register
def _release_ports() -> None:
    while _reserved_ports:
        _reserved_ports.popitem()[1].close()
