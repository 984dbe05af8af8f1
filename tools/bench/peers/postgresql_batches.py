"""PostgreSQL in batches: one function call releases the previous batch and grants the next.

It prefers the nodes with the most free cores, to write fewer of them, and writes records and quotas with one
statement each. Requests are grouped by size. The lock order prevents deadlocks: the nodes of releases by id, then
candidate nodes with SKIP LOCKED, then quotas by agent. Each caller has its own connection and agents, to avoid
contention on quotas.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from tools.bench.peers.accounts import Accounts
from tools.bench.peers.postgresql import Connection, connection
from tools.bench.support.job import QUOTA, group_by_size, shares

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.peers.accounts import Amounts

_FUNCTION: Final = f"""
create or replace function turn(back bigint[], agents int[], cpus bigint[], memories bigint[]) returns bigint[]
language plpgsql as $$
declare
  gone int; agents_back int[]; cpus_back bigint[]; memories_back bigint[];
  sizes record; at int := 1; free record; filled int; takes int; places int[] := '{{}}'; made bigint[];
begin
  if cardinality(back) > 0 then
    perform from node where id in (select node from held where id = any(back)) order by id for update;
    with old as (delete from held where id = any(back) returning *), moved as (
      update node set cpu = node.cpu + sums.cpu, memory = node.memory + sums.memory
      from (select node, sum(cpu) cpu, sum(memory) memory from old group by node) sums where id = sums.node)
    select count(*), array_agg(agent), array_agg(cpu), array_agg(memory)
    into gone, agents_back, cpus_back, memories_back from old;
    if gone <> cardinality(back) then raise exception 'some are not held'; end if;
  end if;
  select array_agg(cpu order by first) cpu, array_agg(memory order by first) memory,
    array_agg(count order by first) count
  into sizes
  from (
    select cpu, memory, count(*), min(row) first from unnest(cpus, memories) with ordinality asked(cpu, memory, row)
    group by cpu, memory
  ) each;
  for free in select id, cpu, memory from node order by cpu desc for update skip locked loop
    exit when cardinality(places) = cardinality(agents);
    filled := cardinality(places);
    loop
      takes := least(free.cpu / sizes.cpu[at], free.memory / sizes.memory[at], sizes.count[at]);
      places := places || array_fill(free.id, array[takes]);
      free.cpu := free.cpu - takes * sizes.cpu[at];
      free.memory := free.memory - takes * sizes.memory[at];
      sizes.count[at] := sizes.count[at] - takes;
      exit when sizes.count[at] > 0;
      at := at + 1;
      exit when at > cardinality(sizes.count);
    end loop;
    if cardinality(places) > filled then
      update node set cpu = free.cpu, memory = free.memory where id = free.id;
    end if;
  end loop;
  if cardinality(places) < cardinality(agents) then raise exception 'no node has capacity'; end if;
  with new as (
    insert into held(node, agent, cpu, memory) select * from unnest(places, agents, cpus, memories) returning id)
  select array_agg(id) into made from new;
  perform from quota where agent = any(agents || agents_back) order by agent for update;
  update quota set cpu = quota.cpu + sums.cpu, memory = quota.memory + sums.memory
  from (
    select agent, sum(cpu) cpu, sum(memory) memory from (
      select * from unnest(agents, cpus, memories) asked(agent, cpu, memory)
      union all select agent, -cpu, -memory from unnest(agents_back, cpus_back, memories_back) old(agent, cpu, memory)
    ) changes group by agent
  ) sums where quota.agent = sums.agent;
  perform from quota where agent = any(agents) and (cpu > {QUOTA} or memory > {QUOTA});
  if found then raise exception 'quota'; end if;
  return coalesce(made, '{{}}');
end $$
"""
_ACCOUNTS: Final = (
    "select string_agg(concat_ws(' ', id, cpu, memory), ' ') from node",
    "select string_agg(concat_ws(' ', agent, cpu, memory), ' ') from quota",
    "select string_agg(concat_ws(' ', node, agent, cpu, memory), ' ') from held",
)


class Statements:
    """Implements `Audited`, with one connection per caller."""

    def __init__(self, connections: Sequence[Connection], size: int) -> None:
        """Encode each caller's requests once, since they never change."""
        self._connections = connections
        self._requests = [
            _columns(group_by_size(size, agents)) for agents in shares(len(connections))
        ]

    async def cycle(self, number: int, held: bytes | None, *, last: bool = False) -> bytes:
        """Release and allocate. `held` is an array literal of allocation ids."""
        requests = (b"{}",) * 3 if last else self._requests[number]
        return await self._connections[number].execute("turn", held or b"{}", *requests)

    async def accounts(self) -> Accounts:
        nodes, quotas, held = [
            list(map(int, (await self._connections[0].run(each)).split())) for each in _ACCOUNTS
        ]
        return Accounts(
            free=dict(zip(nodes[::3], zip(nodes[1::3], nodes[2::3], strict=True), strict=True)),
            used=dict(zip(quotas[::3], zip(quotas[1::3], quotas[2::3], strict=True), strict=True)),
            held=zip(held[::4], held[1::4], held[2::4], held[3::4], strict=True),
        )


def _columns(requests: dict[Amounts, list[int]]) -> tuple[bytes, ...]:
    """Return the agents, CPU and memory as array literals."""
    rows = [(agent, *amounts) for amounts, agents in requests.items() for agent in agents]
    return tuple(
        b"{%s}" % ",".join(map(str, column)).encode() for column in zip(*rows, strict=True)
    )


async def connect(ports: Sequence[int], callers: int, size: int) -> Statements:
    """Open one connection per caller, and create the function."""
    connections = await asyncio.gather(*(connection(ports[0]) for _ in range(callers)))
    await connections[0].run(_FUNCTION)
    for each in connections:
        await each.prepare("turn", "select turn($1, $2, $3, $4)")
    return Statements(connections, size)
