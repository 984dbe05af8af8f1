"""Redis: one Lua script allocates and another releases. It uses `appendfsync always`, without replication.

The callers of a process pipeline their commands on one connection, so that many scripts share one sync.
"""

import asyncio
from collections import deque
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from raftalloc.cli.replicas.ports import HOST, free_ports
from tools.bench.peers.peer import Peer, PeerFailed, Running, process, program
from tools.bench.support.job import QUOTA, nodes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from pathlib import Path

PROGRAM: Final = "redis-server"
SCAN_SIZE: Final = 8
"""Nodes that the script fetches at a time, best fit first."""
LISTPACK_MAX: Final = 64
"""The largest hash stored as a listpack. The default would make quota lookups linear scans."""
_ALLOCATE: Final = f"""
local agent, cpu, memory = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local quota = 'quota:' .. agent
local used = redis.call('HMGET', quota, 'cpu', 'memory')
if (tonumber(used[1]) or 0) + cpu > {QUOTA} or (tonumber(used[2]) or 0) + memory > {QUOTA} then
  return -2
end
local from = 0
while true do
  local found = redis.call('ZRANGEBYSCORE', 'cpu', cpu, '+inf', 'LIMIT', from, {SCAN_SIZE})
  if #found == 0 then return -1 end
  for _, node in ipairs(found) do
    if tonumber(redis.call('HGET', 'memory', node)) >= memory then
      redis.call('ZINCRBY', 'cpu', -cpu, node)
      redis.call('HINCRBY', 'memory', node, -memory)
      redis.call('HINCRBY', quota, 'cpu', cpu)
      redis.call('HINCRBY', quota, 'memory', memory)
      local id = redis.call('INCR', 'last')
      redis.call('HSET', 'held:' .. id, 'node', node, 'agent', agent, 'cpu', cpu, 'memory', memory)
      return id
    end
  end
  from = from + {SCAN_SIZE}
end
"""
_RELEASE: Final = """
local key = 'held:' .. ARGV[1]
local held = redis.call('HMGET', key, 'node', 'agent', 'cpu', 'memory')
if not held[1] then return -1 end
redis.call('DEL', key)
redis.call('ZINCRBY', 'cpu', held[3], held[1])
redis.call('HINCRBY', 'memory', held[1], held[4])
redis.call('HINCRBY', 'quota:' .. held[2], 'cpu', -held[3])
redis.call('HINCRBY', 'quota:' .. held[2], 'memory', -held[4])
return 1
"""
_REGISTER: Final = """
for row = 1, #ARGV, 2 do
  local node = (row - 1) / 2
  redis.call('ZADD', 'cpu', ARGV[row], node)
  redis.call('HSET', 'memory', node, ARGV[row + 1])
end
return 1
"""


@asynccontextmanager
async def started(directory: Path) -> AsyncIterator[Running]:
    """Start a server with an append-only file."""
    (port,) = free_ports(1)
    options = {
        "port": port,
        "bind": HOST,
        "dir": directory,
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "hash-max-listpack-entries": LISTPACK_MAX,
    }
    arguments = [part for name, value in options.items() for part in (f"--{name}", str(value))]
    async with process([PROGRAM, *arguments], directory / "log", port) as pid:
        yield Running((port,), (pid,))


class Connection(asyncio.Protocol):
    """A pipelining client for commands that return an integer or a one-line string."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[Any]] = deque()
        self._is_text = False
        self._writing: list[bytes] = []
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\r\n")
        for line in lines:
            if line[:1] == b"$" and not self._is_text:  # The string's length.
                self._is_text = True
                continue
            reply = self._waiting.popleft()
            if self._is_text:
                reply.set_result(line)
            elif line[:1] == b":":
                reply.set_result(int(line[1:]))
            else:
                reply.set_exception(PeerFailed(line.decode()))
            self._is_text = False

    def call(self, *parts: str | int) -> asyncio.Future[Any]:
        """Encode and send a command."""
        return self.send(len(parts), encoded(*parts))

    def send(self, count: int, parts: bytes) -> asyncio.Future[Any]:
        """Queue a command of `count` encoded parts. One write sends all commands of a loop iteration."""
        loop = asyncio.get_running_loop()
        if not self._writing:
            loop.call_soon(self._write)
        self._writing += (b"*%d\r\n" % count, parts)
        reply: asyncio.Future[Any] = loop.create_future()
        self._waiting.append(reply)
        return reply

    def _write(self) -> None:
        self._transport.write(b"".join(self._writing))
        self._writing.clear()


def encoded(*parts: str | int | bytes) -> bytes:
    """Encode the parts of a command as bulk strings."""
    texts = [part if isinstance(part, bytes) else str(part).encode() for part in parts]
    return b"".join([b"$%d\r\n%s\r\n" % (len(text), text) for text in texts])


class Scripts:
    """Implements `Job` with cached scripts."""

    def __init__(self, connection: Connection, allocate: str, release: str) -> None:
        """`allocate` and `release` are script hashes."""
        self._connection = connection
        self._allocate = allocate
        self._release = release

    async def allocate(self, _number: int, agent: int, cpu: int, memory: int) -> int:
        held: int = await self._connection.call("EVALSHA", self._allocate, 0, agent, cpu, memory)
        if held < 0:
            raise PeerFailed("no node has capacity, or the quota is used up")
        return held

    async def release(self, _number: int, held: int) -> None:
        if await self._connection.call("EVALSHA", self._release, 0, held) != 1:
            raise PeerFailed(f"allocation {held} does not exist")


async def register(connection: Connection) -> None:
    """Register the nodes, unless they exist."""
    if not await connection.call("EXISTS", "cpu"):
        amounts = [amount for node in nodes() for amount in node]
        await connection.call("EVAL", _REGISTER, 0, *amounts)


async def connect(ports: Sequence[int], _callers: int) -> Scripts:
    """Register the nodes and load the scripts."""
    loop = asyncio.get_running_loop()
    _, connection = await loop.create_connection(Connection, HOST, ports[0])
    await register(connection)
    await connection.call("EVAL", _ALLOCATE, 0, "nobody", QUOTA * 2, 0)
    await connection.call("EVAL", _RELEASE, 0, 0)
    return Scripts(connection, script_hash(_ALLOCATE), script_hash(_RELEASE))


def script_hash(script: str) -> str:
    from hashlib import sha1  # Redis identifies scripts by SHA-1.

    return sha1(script.encode(), usedforsecurity=False).hexdigest()


def _missing() -> str:
    return "" if program(PROGRAM) else "redis-server (Debian's package of that name) is not on PATH"


PEER: Final = Peer("redis", _missing, started, connect)
