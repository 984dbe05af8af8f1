"""Redis in batches: one Lua call releases the previous batch and grants the next.

It prefers the nodes with the most free cores, to write fewer of them, and writes nodes, records and quotas with one
command each. Requests are grouped by size. The reply has the first id and the rejected ids. All callers share a
connection, so that one sync serves several.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.cli.replicas.ports import HOST
from tools.bench.peers.accounts import Accounts
from tools.bench.peers.peer import PeerFailed
from tools.bench.peers.redis import Connection, encoded, register, script_hash
from tools.bench.support.job import AGENTS, QUOTA, group_by_size

if TYPE_CHECKING:
    from collections.abc import Sequence

SCAN_SIZE: Final = 32
"""Nodes that the script fetches at a time."""
_RECORD: Final = "<I4I8I8I4"
"""Node, cores, memory, agent."""
_TURN: Final = f"""
local call, pack, read = redis.call, struct.pack, struct.unpack
local back, cpu_of, memory_of, agents, names = tonumber(ARGV[1]), {{}}, {{}}, {{}}, {{}}
local function add_agent(agent)
  names[#names + 1], cpu_of[agent], memory_of[agent] = agent, 0, 0
end
if back > 0 then
  local cpus, memories, old = {{}}, {{}}, call('HMGET', 'held', unpack(ARGV, 2, back + 1))
  for row = 1, back do
    if not old[row] then return redis.error_reply('ERR it is not held') end
    local node, cpu, memory, agent = read('{_RECORD}', old[row])
    if not cpu_of[agent] then add_agent(agent) end
    cpus[node], memories[node] = (cpus[node] or 0) + cpu, (memories[node] or 0) + memory
    cpu_of[agent], memory_of[agent] = cpu_of[agent] - cpu, memory_of[agent] - memory
  end
  call('HDEL', 'held', unpack(ARGV, 2, back + 1))
  for node, cpu in pairs(cpus) do
    call('ZINCRBY', 'cpu', cpu, node)
    call('HINCRBY', 'memory', node, memories[node])
  end
end
local at, first = back + 2, (call('GET', 'last') or 0) + 1
while at < #ARGV do
  local last = at + 2 + ARGV[at + 2]
  for row = at + 3, last do
    local agent = tonumber(ARGV[row])
    if not cpu_of[agent] then add_agent(agent) end
    agents[row] = agent
  end
  at = last + 1
end
if #names == 0 then return '' end
local cpus, memories = call('HMGET', 'used:cpu', unpack(names)), call('HMGET', 'used:memory', unpack(names))
for row, agent in ipairs(names) do
  cpu_of[agent], memory_of[agent] = cpu_of[agent] + (cpus[row] or 0), memory_of[agent] + (memories[row] or 0)
end
local id, records, filled, refused = first, {{}}, 0, {{}}
local found, seen, node, cores, room, has_taken, by_cpu, by_memory = {{}}, 0, nil, 0, 0, false, {{}}, {{}}
local function leave()
  if has_taken then
    by_cpu[#by_cpu + 1], by_cpu[#by_cpu + 2] = cores, node
    by_memory[#by_memory + 1], by_memory[#by_memory + 2] = node, room
  end
end
local function next_node()
  leave()
  if seen % {SCAN_SIZE} == 0 then found = call('ZREVRANGE', 'cpu', seen, seen + {SCAN_SIZE - 1}, 'WITHSCORES') end
  local each = 2 * (seen % {SCAN_SIZE}) + 1
  node, seen, has_taken = found[each], seen + 1, false
  if node then cores, room = tonumber(found[each + 1]), tonumber(call('HGET', 'memory', node)) end
end
next_node()
at = back + 2
while at < #ARGV do
  local cpu, memory, last = tonumber(ARGV[at]), tonumber(ARGV[at + 1]), at + 2 + ARGV[at + 2]
  local begins, of = '', nil
  for row = at + 3, last do
    local agent = agents[row]
    local used_cpu, used_memory = cpu_of[agent] + cpu, memory_of[agent] + memory
    local is_allowed = used_cpu <= {QUOTA} and used_memory <= {QUOTA}
    while is_allowed and node and (cores < cpu or room < memory) do next_node() end
    if is_allowed and node then
      if of ~= node then begins, of = pack('{_RECORD[:-2]}', node, cpu, memory), node end
      cores, room, has_taken = cores - cpu, room - memory, true
      cpu_of[agent], memory_of[agent] = used_cpu, used_memory
      records[filled + 1], records[filled + 2] = id, begins .. pack('<I4', agent)
      filled = filled + 2
    else
      refused[#refused + 1] = id
    end
    id = id + 1
  end
  at = last + 1
end
leave()
if #by_cpu > 0 then
  call('ZADD', 'cpu', unpack(by_cpu))
  call('HSET', 'memory', unpack(by_memory))
end
call('SET', 'last', id - 1)
if filled > 0 then call('HSET', 'held', unpack(records)) end
for row, agent in ipairs(names) do
  cpus[2 * row - 1], cpus[2 * row] = agent, cpu_of[agent]
  memories[2 * row - 1], memories[2 * row] = agent, memory_of[agent]
end
call('HSET', 'used:cpu', unpack(cpus))
call('HSET', 'used:memory', unpack(memories))
return first .. ' ' .. table.concat(refused, ' ')
"""
_ACCOUNTS: Final = f"""
local text = {{}}
for _, key in ipairs({{'memory', 'used:cpu', 'used:memory'}}) do
  text[#text + 1] = table.concat(redis.call('HGETALL', key), ' ')
end
text[#text + 1] = table.concat(redis.call('ZRANGE', 'cpu', 0, -1, 'WITHSCORES'), ' ')
local held = {{}}
for _, record in ipairs(redis.call('HVALS', 'held')) do
  local node, cpu, memory, agent = struct.unpack('{_RECORD}', record)
  held[#held + 1] = table.concat({{node, agent, cpu, memory}}, ' ')
end
text[#text + 1] = table.concat(held, ' ')
return table.concat(text, ';')
"""


class Scripts:
    """Implements `Audited`, with one connection for all callers."""

    def __init__(self, connection: Connection, size: int) -> None:
        """Encode the requests once, since they never change."""
        self._connection = connection
        requests: list[int] = []
        for amounts, agents in group_by_size(size, range(AGENTS)).items():
            requests += (*amounts, len(agents), *agents)
        self._requests, self._part_count = encoded(*requests), len(requests)
        self._size = size
        self._script = script_hash(_TURN)

    async def cycle(self, _number: int, held: range | None, *, last: bool = False) -> range:
        """Release and allocate. `held` is a range of allocation ids."""
        releases = held or ()
        prefix = encoded("EVALSHA", self._script, 0, len(releases), *releases)
        requests, count = (b"", 0) if last else (self._requests, self._part_count)
        response = await self._connection.send(4 + len(releases) + count, prefix + requests)
        first, *rejected = map(int, response.split())
        if rejected:
            raise PeerFailed("no node has capacity, or the quota is used up")
        return range(first, first if last else first + self._size)

    async def accounts(self) -> Accounts:
        response = await self._connection.call("EVAL", _ACCOUNTS, 0)
        memory, used_cpu, used_memory, cpu, held = (
            list(map(int, part.split())) for part in response.split(b";")
        )
        by_cpu, by_used = _pairs(cpu), _pairs(used_cpu)
        return Accounts(
            free={node: (by_cpu[node], free) for node, free in _pairs(memory).items()},
            used={agent: (by_used[agent], used) for agent, used in _pairs(used_memory).items()},
            held=zip(held[::4], held[1::4], held[2::4], held[3::4], strict=True),
        )


def _pairs(flat: Sequence[int]) -> dict[int, int]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


async def connect(ports: Sequence[int], _callers: int, size: int) -> Scripts:
    """Register the nodes and load the script."""
    loop = asyncio.get_running_loop()
    _, connection = await loop.create_connection(Connection, HOST, ports[0])
    await register(connection)
    await connection.call("EVAL", _TURN, 0, 0)
    return Scripts(connection, size)
