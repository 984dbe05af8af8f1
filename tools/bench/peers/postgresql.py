"""PostgreSQL: a stored function places, checks and records in one transaction and one round trip.

Commits are synchronous. To keep lock waits short, it locks the node first, with SKIP LOCKED, and the quota last.
Each caller has its own connection and prepared statements, and the server uses group commit.
"""

import asyncio
import os
import shutil
import struct
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.cli.replicas.ports import HOST, free_ports
from tools.bench.peers.peer import START_SECONDS, Peer, PeerFailed, Running, process, program
from tools.bench.support.job import AGENTS, QUOTA, nodes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from pathlib import Path

DIRECTORIES: Final = tuple(f"/usr/lib/postgresql/{version}/bin" for version in range(18, 12, -1))
USER: Final = "postgres"
"""The system user of Debian's server, which refuses to run as root."""
_SETTINGS: Final = (
    "fsync=on",
    "synchronous_commit=on",
    "shared_buffers=256MB",
    "max_wal_size=4GB",
    "max_connections=300",
)
_SCHEMA: Final = f"""
create table node(id int primary key, cpu bigint not null, memory bigint not null) with (fillfactor=50);
create table quota(agent int primary key, cpu bigint not null, memory bigint not null) with (fillfactor=50);
create table held(
  id bigserial primary key, node int not null, agent int not null, cpu bigint not null, memory bigint not null);
create index by_free on node(cpu, memory);
insert into quota select each, 0, 0 from generate_series(0, {AGENTS - 1}) each;
create function allocate(a int, c bigint, m bigint) returns bigint language plpgsql as $$
declare chosen int; made bigint;
begin
  select id into chosen from node where cpu >= c and memory >= m order by cpu limit 1 for update skip locked;
  if not found then return -1; end if;
  update node set cpu = cpu - c, memory = memory - m where id = chosen;
  insert into held(node, agent, cpu, memory) values (chosen, a, c, m) returning id into made;
  update quota set cpu = cpu + c, memory = memory + m where agent = a and cpu + c <= {QUOTA} and memory + m <= {QUOTA};
  if not found then raise exception 'quota'; end if;
  return made;
end $$;
create function release(i bigint) returns bigint language plpgsql as $$
declare old record;
begin
  delete from held where id = i returning * into old;
  if not found then return -1; end if;
  update node set cpu = cpu + old.cpu, memory = memory + old.memory where id = old.node;
  update quota set cpu = cpu - old.cpu, memory = memory - old.memory where agent = old.agent;
  return 1;
end $$;
"""


async def create_database(directory: Path) -> None:
    """Run initdb for a server whose superuser needs no password."""
    _create_directory(directory / "data", system_user())
    initdb = await asyncio.create_subprocess_exec(
        *_unprivileged("initdb"),
        *("-D", str(directory / "data"), "-A", "trust", "-U", USER, "--no-sync"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        cwd="/",
    )
    output, _ = await initdb.communicate()
    if initdb.returncode:
        raise PeerFailed(f"initdb: {output.decode(errors='replace')[-500:]}")


def server_command(directory: Path, port: int, settings: Sequence[str]) -> list[str]:
    """Return the command that serves the database of `create_database` on loopback."""
    settings = (*settings, f"port={port}", f"listen_addresses={HOST}", "unix_socket_directories=")
    options = [part for setting in settings for part in ("-c", setting)]
    return [*_unprivileged("postgres"), "-D", str(directory / "data"), *options]


def system_user() -> str | None:
    return USER if os.geteuid() == 0 else None


def _unprivileged(name: str) -> list[str]:
    """Not `Popen(user=...)`, which forks, and so runs gRPC's fork handlers among busy threads."""
    switch = ["setpriv", f"--reuid={USER}"] if system_user() else []
    return [*switch, program(name, *DIRECTORIES)]


@asynccontextmanager
async def started(directory: Path) -> AsyncIterator[Running]:
    """Start a server, and create the schema and the nodes."""
    await create_database(directory)
    (port,) = free_ports(1)
    server = server_command(directory, port, _SETTINGS)
    async with process(server, directory / "log", port) as pid:
        first = await _first_connection(port)
        await first.run(_SCHEMA)
        rows = ",".join(f"({row},{cpu},{memory})" for row, (cpu, memory) in enumerate(nodes()))
        await first.run(f"insert into node values {rows}; analyze")
        first.close()
        yield Running((port,), (pid,))


def _create_directory(data: Path, user: str | None) -> None:
    """Create a data directory that `user` owns and can reach."""
    data.mkdir(parents=True, mode=0o700)
    if user:
        shutil.chown(data, user)
        for parent in data.parents[:2]:  # The peer's and the benchmark's private directories.
            parent.chmod(parent.stat().st_mode | 0o011)


class Connection(asyncio.Protocol):
    """A minimal client for wire protocol 3, with one query in flight."""

    def __init__(self) -> None:
        self._rest = b""
        self._value = b""
        self._error = ""
        self._ready: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        startup = f"user\0{USER}\0database\0postgres\0\0".encode()
        transport.write(struct.pack(">ii", 8 + len(startup), 3 << 16) + startup)

    def connection_lost(self, _error: Exception | None) -> None:
        if not self._ready.done():
            self._ready.set_exception(PeerFailed(self._error or "the connection broke"))

    def data_received(self, data: bytes) -> None:
        data, at = self._rest + data, 0
        while len(data) - at >= 5:
            end = at + 1 + int.from_bytes(data[at + 1 : at + 5], "big")
            if end > len(data):
                break
            self._on_message(data[at : at + 1], data[at + 5 : end])
            at = end
        self._rest = data[at:]

    def _on_message(self, kind: bytes, body: bytes) -> None:
        if kind == b"D":  # A row of one column, after a 2-byte count and a 4-byte length.
            self._value = body[6:]
        elif kind == b"E":
            self._error = body.replace(b"\0", b" ").decode(errors="replace")
        elif kind == b"Z":
            if self._error:
                self._ready.set_exception(PeerFailed(self._error))
            else:
                self._ready.set_result(self._value)

    @property
    def ready(self) -> asyncio.Future[bytes]:
        """A future that completes when the server is ready for the next query."""
        return self._ready

    def run(self, text: str) -> asyncio.Future[bytes]:
        """Run SQL statements."""
        return self._send(_message(b"Q", text.encode() + b"\0"))

    def prepare(self, name: str, text: str) -> asyncio.Future[bytes]:
        """Prepare a named statement."""
        body = f"{name}\0{text}\0".encode() + struct.pack(">h", 0)
        return self._send(_message(b"P", body) + _message(b"S", b""))

    def execute(self, name: str, *values: int | bytes) -> asyncio.Future[bytes]:
        """Execute a prepared statement and return its first value."""
        texts = [value if isinstance(value, bytes) else b"%d" % value for value in values]
        given = b"".join(struct.pack(">i", len(text)) + text for text in texts)
        body = b"\0%s\0\0\0%s%s\0\0" % (name.encode(), struct.pack(">h", len(texts)), given)
        return self._send(
            _message(b"B", body) + _message(b"E", b"\0\0\0\0\0") + _message(b"S", b"")
        )

    def close(self) -> None:
        self._transport.close()

    def _send(self, message: bytes) -> asyncio.Future[bytes]:
        self._ready = asyncio.get_running_loop().create_future()
        self._value, self._error = b"", ""
        self._transport.write(message)
        return self._ready


def _message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">i", 4 + len(body)) + body


async def connection(port: int) -> Connection:
    """Connect, and wait until the server is ready."""
    loop = asyncio.get_running_loop()
    _, opened = await loop.create_connection(Connection, HOST, port)
    await opened.ready
    return opened


async def _first_connection(port: int) -> Connection:
    """Connect with retries, because the server listens before it accepts queries."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_SECONDS
    while True:
        try:
            return await connection(port)
        except PeerFailed:
            if loop.time() > deadline:
                raise
            await asyncio.sleep(0.1)


class Statements:
    """Implements `Job`, with one connection per caller."""

    def __init__(self, connections: Sequence[Connection]) -> None:
        self._connections = connections

    async def allocate(self, number: int, agent: int, cpu: int, memory: int) -> int:
        held = int(await self._connections[number].execute("allocate", agent, cpu, memory))
        if held < 0:
            raise PeerFailed("no node has capacity")
        return held

    async def release(self, number: int, held: int) -> None:
        if int(await self._connections[number].execute("release", held)) != 1:
            raise PeerFailed(f"allocation {held} does not exist")


async def connect(ports: Sequence[int], callers: int) -> Statements:
    """Open one connection per caller, and prepare the statements."""
    connections = []
    for _ in range(callers):
        each = await connection(ports[0])
        await each.prepare("allocate", "select allocate($1, $2, $3)")
        await each.prepare("release", "select release($1)")
        connections.append(each)
    return Statements(connections)


def _missing() -> str:
    is_installed = program("postgres", *DIRECTORIES) and program("initdb", *DIRECTORIES)
    return (
        ""
        if is_installed
        else "postgres and initdb (Debian's package postgresql) are not installed"
    )


PEER: Final = Peer("postgresql", _missing, started, connect)
