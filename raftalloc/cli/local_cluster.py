"""A group of replicas as processes of this machine: `raftalloc up`, the demonstration and tests/cluster stand on it.

A group lives in a directory:

    group.toml    its configuration, where none was given from elsewhere
    run.json      which configuration it runs with, and the process of each replica
    logs/n1.log   what each replica writes
    data/n1/      its data, where group.toml is ours
    certs/        its certificates, where group.toml is ours

Starting, killing and looking are done here and by nobody else; the group is spoken to through the public API, as all
that stands outside does.

A replica as a process of this machine: started, found again by its pid, signalled, waited for.

A pid alone does not name a process, since the system gives it out again; with the time the process was started it
does. Both are kept, so that `raftalloc down` never signals a stranger.

Reserve loopback ports for servers that start, or restart, later.

A port is reserved by a socket that is bound but never listens. Linux then refuses the port to other reservations and
never assigns it to an outgoing connection, while a server that sets SO_REUSEADDR can still listen on it.

Reservations end with this process. The ports lie below the default ephemeral range, so that outgoing connections do not
take those of a detached cluster either.
"""

from __future__ import annotations

import asyncio
import atexit
import itertools
import json
import os
import signal
import socket
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from raftalloc.api.v1 import admin_pb2
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.config import load_config
from raftalloc.errors import ConfigError, DataDirectoryError, RaftallocError, Unavailable
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftalloc.config import Config
    from raftalloc.security.files import TlsFiles

DEFAULT_DIRECTORY: Final = "local"
FIRST_PORTS: Final = {"grpc": 7001, "raft": 7101, "http": 7201}
START_SECONDS: Final = 60.0
"""A replica may fold a long log first."""
STOP_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 0.05
_CALL_SECONDS: Final = 2.0
_LOG_LINES: Final = 5
_STATUS: Final = "/raftalloc.api.v1.Admin/Status"


class GroupError(RaftallocError):
    """A replica did not start, or did not stay."""


class LocalGroup:
    """The replicas of one configuration. Asynchronous where it waits; `async with` stops and closes what it started."""

    def __init__(
        self, directory: Path, config: Config, processes: Mapping[str, Process] | None = None
    ) -> None:
        """See `create` and `open`."""
        self.directory = directory
        self.config = config
        self._processes = dict(processes or {})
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
    ) -> Self:
        """A new group with a configuration of its own, on 7001 and so on, or any free ports.

        settings: section -> option -> value, as in cluster.toml.
        """
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / "group.toml"
        path.write_text(
            _toml(replicas, cluster_id, any_ports=any_ports, settings=settings or {}),
            encoding="utf-8",
        )
        return cls(directory, load_config(path))

    @classmethod
    def configured(cls, directory: Path, path: Path) -> Self:
        """A group as a configuration of the user's has it."""
        return cls(directory, load_config(path))

    @classmethod
    def find(cls, directory: Path) -> Self | None:
        """The group that was started from this directory, or None."""
        try:
            record = json.loads((directory / "run.json").read_text(encoding="utf-8"))
            config = record["config"]
            processes = {
                name: Process(int(row["pid"]), int(row["started_ticks"]))
                for name, row in record["replicas"].items()
            }
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            path = directory / "run.json"
            raise DataDirectoryError(
                f"{path} is damaged ({error}); remove it if no replica of it runs"
            ) from error
        return cls(directory, load_config(config), processes)

    async def __aenter__(self) -> Self:
        """Nothing is started yet."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop what runs."""
        await self.stop()

    @property
    def replica_ids(self) -> list[str]:
        """In the order of the configuration."""
        return [replica.replica_id for replica in self.config.replicas]

    @property
    def endpoints(self) -> list[str]:
        """The gRPC addresses, in the same order."""
        return list(self.config.endpoints())

    def endpoint(self, replica_id: str) -> str:
        """The gRPC address of one."""
        return str(self.config.replica(replica_id).grpc)

    def alive(self, replica_id: str) -> bool:
        """Whether its process runs."""
        process = self._processes.get(replica_id)
        return process is not None and process.alive()

    def running(self) -> list[str]:
        """Those whose processes run."""
        return [replica_id for replica_id in self.replica_ids if self.alive(replica_id)]

    def pid(self, replica_id: str) -> int:
        """Of its process, running or not; 0 if there never was one."""
        process = self._processes.get(replica_id)
        return process.pid if process else 0

    def log(self, replica_id: str) -> Path:
        """What it writes."""
        return self.directory / "logs" / f"{replica_id}.log"

    @property
    def tls(self) -> TlsFiles | None:
        """What a client of this group uses."""
        return self.config.tls_files("client")

    def program(self, replica_id: str) -> tuple[str, ...]:
        """What the process of a replica runs: a module, and its arguments."""
        return "raftalloc.server.start", "--config", self.config.path, "--replica", replica_id

    def certify(self) -> None:
        """Make the certificates that are missing or end soon, where the key of the group's CA is here to do it."""
        if self.config.tls.mode == "off":
            return
        now_s = SystemClock().wall_ms() // 1000
        # Imported where it is wanted: what makes certificates takes longer to load than all else here.
        from raftalloc.security.authority import Authority

        authority = Authority(self.config.tls.directory, self.config.cluster_id, now_s)
        authority.ensure(self.config.tls_addresses())

    def start(self, *replica_ids: str) -> list[str]:
        """Start those named, or all; what runs already stays as it is. Answers what was started.

        Raises GroupError, and starts nothing, if a port is in use.
        """
        wanted = [name for name in replica_ids or self.replica_ids if not self.alive(name)]
        self._check_ports(wanted)
        self.certify()
        for replica_id in wanted:
            module, *arguments = self.program(replica_id)
            self._processes[replica_id] = Process.spawn(module, arguments, self.log(replica_id))
        self._write_record()
        return wanted

    def signal(self, replica_id: str, number: signal.Signals) -> bool:
        """Send a signal to one; False if it did not run."""
        process = self._processes.get(replica_id)
        return process is not None and process.send(number)

    async def kill(self, replica_id: str) -> None:
        """SIGKILL, and wait until it is gone."""
        self.signal(replica_id, signal.SIGKILL)
        await self.wait_ended(replica_id)

    async def stop(self, seconds: float = STOP_SECONDS) -> list[str]:
        """SIGTERM to all that run, SIGKILL to what is left after `seconds`. Answers the ones that had to be killed."""
        await self.close()
        running = self.running()
        for replica_id in running:
            self.signal(replica_id, signal.SIGTERM)
        left = await self.wait_ended(*running, seconds=seconds) if running else []
        for replica_id in left:
            await self.kill(replica_id)
        (self.directory / "run.json").unlink(missing_ok=True)
        return left

    async def close(self) -> None:
        """Let go of the connections; the replicas run on."""
        transports, self._transports = list(self._transports.values()), {}
        for transport in transports:
            await transport.close()

    def transport(self, replica_id: str) -> GrpcTransport:
        """A connection to this replica itself, whoever leads."""
        if replica_id not in self._transports:
            self._transports[replica_id] = GrpcTransport(self.endpoint(replica_id), self.tls)
        return self._transports[replica_id]

    async def status(
        self, replica_id: str, *, with_digest: bool = False, seconds: float = _CALL_SECONDS
    ) -> admin_pb2.StatusResponse:
        """What one replica says of itself."""
        request = admin_pb2.StatusRequest(with_digest=with_digest)
        answer, _ = await self.transport(replica_id).unary(
            _STATUS, request, admin_pb2.StatusResponse, timeout=seconds
        )
        return answer

    async def statuses(
        self, *, with_digest: bool = False, seconds: float = _CALL_SECONDS
    ) -> dict[str, admin_pb2.StatusResponse | RaftallocError]:
        """What all say, asked at the same time; of one that does not answer, why."""
        asked = (
            self._try_status(name, with_digest=with_digest, seconds=seconds)
            for name in self.replica_ids
        )
        return dict(zip(self.replica_ids, await asyncio.gather(*asked), strict=True))

    async def wait_leader(self, *, seconds: float = START_SECONDS, other_than: str = "") -> str:
        """Until a majority follows one leader and it says so itself; its replica id.

        Raises GroupError if a replica ended meanwhile, Unavailable when the time is over.
        """
        loop = asyncio.get_running_loop()
        give_up = loop.time() + seconds
        while loop.time() < give_up:
            leader = leader_of(await self.statuses())
            if leader and leader != other_than:
                return leader
            self._check_started()
            await asyncio.sleep(_POLL_SECONDS)
        raise Unavailable(f"no leader after {seconds:g} s; see {self.directory / 'logs'}")

    async def wait_answering(self, *replica_ids: str, seconds: float = START_SECONDS) -> None:
        """Until those named, or all, answer. Raises GroupError if one ended."""
        waiting = set(replica_ids or self.replica_ids)
        loop = asyncio.get_running_loop()
        give_up = loop.time() + seconds
        while waiting:
            statuses = await self.statuses()
            waiting -= {
                name for name, status in statuses.items() if not isinstance(status, RaftallocError)
            }
            self._check_started(*waiting)
            if waiting and loop.time() > give_up:
                raise Unavailable(
                    f"{', '.join(sorted(waiting))} did not answer within {seconds:g} s"
                )
            if waiting:
                await asyncio.sleep(_POLL_SECONDS)

    async def wait_ended(self, *replica_ids: str, seconds: float = STOP_SECONDS) -> list[str]:
        """Until those named, or all, have ended; the ones that still run when the time is over."""
        loop = asyncio.get_running_loop()
        give_up = loop.time() + seconds
        left = [name for name in replica_ids or self.replica_ids if self.alive(name)]
        while left and loop.time() < give_up:
            await asyncio.sleep(_POLL_SECONDS)
            left = [name for name in left if self.alive(name)]
        return left

    def last_lines(self, replica_id: str) -> str:
        """The end of its log, for messages."""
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

    def _check_started(self, *replica_ids: str) -> None:
        """Raise if a replica we started has ended by itself."""
        for replica_id in replica_ids or self.replica_ids:
            process = self._processes.get(replica_id)
            if process is None or process.alive() or process.exit_code == -signal.SIGKILL:
                continue
            code = "" if process.exit_code is None else f" with exit code {process.exit_code}"
            raise GroupError(
                f"replica {replica_id} ended{code}; {self.log(replica_id)} says:\n{self.last_lines(replica_id)}"
            )

    @property
    def is_fresh(self) -> bool:
        """Whether its configuration is ours, and it has never run: then it may have other ports as well."""
        own = self.directory / "group.toml"
        return (
            Path(self.config.path).resolve() == own.resolve()
            and not (self.directory / "data").exists()
        )

    def _check_ports(self, replica_ids: Iterable[str]) -> None:
        instead = "take free ones with --any-ports" if self.is_fresh else "choose another port"
        for replica_id in replica_ids:
            replica = self.config.replica(replica_id)
            for name, address in (
                ("grpc", replica.grpc),
                ("raft", replica.raft),
                ("http", replica.http),
            ):
                if address is not None and not is_free(address.host, address.port):
                    raise GroupError(
                        f"{self.config.path}: {address}, the {name} address of {replica_id}, is in use;"
                        f" end what listens there, or {instead}"
                    )

    def _write_record(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        replicas = {
            name: {"pid": p.pid, "started_ticks": p.started_ticks}
            for name, p in self._processes.items()
        }
        record = {"config": str(Path(self.config.path).resolve()), "replicas": replicas}
        beside = self.directory / "run.json.new"
        beside.write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
        beside.replace(self.directory / "run.json")


def members_of(answer: admin_pb2.StatusResponse) -> set[str]:
    """The group as a replica knows it, by replica id."""
    named = {each.replica_id for each in answer.replicas}
    return named - {answer.replica_id} if answer.removed else named | {answer.replica_id}


def leader_of(statuses: Mapping[str, admin_pb2.StatusResponse | RaftallocError]) -> str:
    """The leader that a majority of its members follows and that says so itself, or nothing."""
    answers = [status for status in statuses.values() if not isinstance(status, RaftallocError)]
    leaders = [status for status in answers if status.role == "leader"]
    for leader in leaders:
        followers = sum(status.leader_id == leader.replica_id for status in answers)
        members = members_of(leader) if leader.replicas else statuses
        if followers * 2 > len(members):
            return leader.replica_id
    return ""


def _toml(
    replicas: int,
    cluster_id: str,
    *,
    any_ports: bool,
    settings: Mapping[str, Mapping[str, int | str]],
) -> str:
    if replicas not in (1, 3, 5):
        raise ConfigError(f"{replicas} replicas: 1, 3 or 5 make a group")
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


_STARTED_FIELD: Final = 19
"""Of /proc/<pid>/stat, counted after the name: clock ticks from boot to start (proc(5), field 22)."""
_STATE_FIELD: Final = 0
_GONE: Final = ("Z", "X")
_RESET: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(slots=True)
class Process:
    """One process.

    started_ticks: when, in clock ticks since boot. exit_code: once it has ended, where it was a child of ours.
    """

    pid: int
    started_ticks: int
    exit_code: int | None = None

    @classmethod
    def spawn(cls, module: str, arguments: Sequence[str], log: Path) -> Process:
        """Run `python -m module arguments...`, output appended to `log`, in a session of its own.

        Its own session: Ctrl-C in a terminal reaches us alone, and we end the replicas in order.
        """
        log.parent.mkdir(parents=True, exist_ok=True)
        appending = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        start = partial(
            os.posix_spawn,
            sys.executable,
            [sys.executable, "-m", module, *arguments],
            os.environ,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, str(log), appending, 0o644),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
            setsigdef=_RESET,
        )
        try:
            pid = start(setsid=True)
        except NotImplementedError:
            # A Python that was built for old C libraries, as conda's is. Ctrl-C reaches no other group either.
            pid = start(setpgroup=0)
        return cls(pid, _started_ticks(pid))

    def alive(self) -> bool:
        """Whether it still runs. Reaps it where it was ours."""
        if self.exit_code is not None:
            return False
        try:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
        except ChildProcessError:  # started by another command
            return self.started_ticks != 0 and _started_ticks(self.pid) == self.started_ticks
        if pid == 0:
            return True
        self.exit_code = os.waitstatus_to_exitcode(status)
        return False

    def send(self, number: signal.Signals) -> bool:
        """Signal it; False if it had already ended."""
        if not self.alive():
            return False
        try:
            os.kill(self.pid, number)
        except ProcessLookupError:
            return False
        return True


def _started_ticks(pid: int) -> int:
    """0 where there is no such process, or only what is left of one."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return 0
    # The name stands in parentheses and may itself hold spaces and parentheses.
    fields = text.rpartition(")")[2].split()
    return 0 if fields[_STATE_FIELD] in _GONE else int(fields[_STARTED_FIELD])


HOST: Final = "127.0.0.1"
_PORTS: Final = range(20_000, 32_000)
_RECENT_RESERVATIONS: Final = 128

# Start at a different port in each process, to avoid the ports of a detached cluster that is stopped.
_port_cursor: Final = itertools.count(os.getpid() * 97)
_reserved_ports: Final[dict[int, socket.socket]] = {}


def free_ports(count: int) -> list[int]:
    """Reserve `count` unused ports.

    To bound the number of open sockets, a reservation is dropped once it is not among the 128 most recent and no
    server listens on its port.

    Raises:
        ConfigError: Too few ports are available.
    """
    for port in list(_reserved_ports)[:-_RECENT_RESERVATIONS]:
        if is_free(HOST, port):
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


def is_free(host: str, port: int) -> bool:
    """Return whether a server could listen on the address."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Like a server, ignore reservations and connections in TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True
