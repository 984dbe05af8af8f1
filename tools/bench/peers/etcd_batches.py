"""etcd in batches: one transaction releases the previous batch and grants the next.

It compares and writes each node and quota once, and writes or deletes one record per allocation. It prefers the
nodes with the most free cores, to write fewer of them. The callers of a process partition the nodes and agents to
avoid conflicts. After a conflict, a caller refreshes its cache and retries.
"""

import struct
from collections import defaultdict
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from tools.bench.peers.accounts import Accounts
from tools.bench.peers.etcd import AMOUNTS, Transactions, fields_of, message, put, revision
from tools.bench.peers.peer import PeerFailed
from tools.bench.support.job import NODES, QUOTA, group_by_size, shares
from tools.chaos.etcd import each_field

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from tools.bench.peers.accounts import Amounts

Held = tuple[int, int, int, int, int]
"""Record number, node, agent, CPU and memory."""
_RANGE: Final = "/etcdserverpb.KV/Range"
_RECORD: Final = struct.Struct(">IIqq")
"""Node, agent, cores, memory."""
_KEY: Final = b"a/%010d"
_BLANK: Final = _KEY % 0
_PUT: Final = message((2, message((2, message((1, _BLANK), (2, bytes(_RECORD.size)))))))
_DELETE: Final = message((2, message((3, message((1, _BLANK))))))
"""Templates for all records. Only the trailing key and value differ."""
_PUT_PREFIX, _PUT_INFIX = _PUT[: -_RECORD.size].split(_BLANK)
_DELETE_PREFIX: Final = _DELETE.removesuffix(_BLANK)


class Batches(Transactions):
    """Implements `Audited`."""

    def __init__(self, port: int, callers: int, size: int) -> None:
        """Call `load` before use."""
        super().__init__(port)
        self._range: Any = self._channel.unary_unary(_RANGE)
        self._share = [range(number, NODES, callers) for number in range(callers)]
        self._requests = [group_by_size(size, agents) for agents in shares(callers)]

    async def cycle(
        self, number: int, held: Sequence[Held] | None, *, last: bool = False
    ) -> Sequence[Held]:
        requests = {} if last else self._requests[number]
        while True:
            granted = await self._attempt(self._share[number], held or (), requests)
            if granted is not None:
                return granted

    async def _attempt(
        self, share: Sequence[int], held: Sequence[Held], requests: Mapping[Amounts, Sequence[int]]
    ) -> list[Held] | None:
        """Return the grants, or None on a conflict."""
        changes: defaultdict[bytes, Amounts] = defaultdict(lambda: (0, 0))
        for _, node, agent, cpu, memory in held:
            _add(changes, b"n/%d" % node, cpu, memory)
            _add(changes, b"q/%d" % agent, -cpu, -memory)
        granted = list(self._place(share, changes, requests))
        for _, node, agent, cpu, memory in granted:
            _add(changes, b"n/%d" % node, -cpu, -memory)
            _add(changes, b"q/%d" % agent, cpu, memory)
        after = {key: self._with(key, change) for key, change in changes.items()}
        if any(max(amounts) > QUOTA for key, amounts in after.items() if key[:1] == b"q"):
            raise PeerFailed("the quota is used up")
        response = await self._call(
            message(*self._if_unchanged(after), *((2, put(key, *to)) for key, to in after.items()))
            + b"".join(_DELETE_PREFIX + _KEY % number for number, *_ in held)
            + b"".join(
                _PUT_PREFIX + _KEY % number + _PUT_INFIX + _RECORD.pack(*record)
                for number, *record in granted
            )
        )
        head = list(islice(each_field(response), 2))  # Skip the per-record responses.
        if not dict(head).get(2):
            self._refresh_cache(fields_of(response))
            return None
        for key, amounts in after.items():
            self._update_cache(key, *amounts, revision(head))
        return granted

    def _with(self, key: bytes, change: Amounts) -> Amounts:
        known = self._cache[key]
        return known.cpu + change[0], known.memory + change[1]

    def _place(
        self,
        share: Sequence[int],
        changes: Mapping[bytes, Amounts],
        requests: Mapping[Amounts, Sequence[int]],
    ) -> Iterator[Held]:
        """Place the requests on the capacity that is free after `changes`."""
        keys = ((node, b"n/%d" % node) for node in share)
        free = [(*self._with(key, changes.get(key, (0, 0))), node) for node, key in keys]
        waiting = list(requests.items())
        for cores, free_memory, node in sorted(free, reverse=True):
            while waiting:
                (cpu, memory), agents = waiting.pop()
                count = min(cores // cpu, free_memory // memory, len(agents))
                cores, free_memory = cores - count * cpu, free_memory - count * memory
                for agent in agents[:count]:
                    self._last += 1
                    yield self._last, node, agent, cpu, memory
                if count < len(agents):
                    waiting.append(((cpu, memory), agents[count:]))
                    break
        if waiting:
            raise PeerFailed("no node has capacity")

    async def accounts(self) -> Accounts:
        free, used = [
            {int(key[2:]): _amounts(value) for key, value in (await self._all(kind)).items()}
            for kind in (b"n", b"q")
        ]
        held = [_RECORD.unpack(value) for value in (await self._all(b"a")).values()]
        return Accounts(free, used, held)

    async def _all(self, kind: bytes) -> dict[bytes, bytes]:
        """Read all nodes, quotas or records."""
        response = fields_of(await self._range(message((1, kind + b"/"), (2, kind + b"0"))))
        pairs = [dict(fields_of(pair)) for number, pair in response if number == 2]
        return {pair[1]: pair[5] for pair in pairs}


def _add(changes: dict[bytes, Amounts], key: bytes, cpu: int, memory: int) -> None:
    before = changes[key]
    changes[key] = before[0] + cpu, before[1] + memory


def _amounts(value: bytes) -> Amounts:
    cpu, memory = AMOUNTS.unpack(value)
    return cpu, memory


async def connect(ports: Sequence[int], callers: int, size: int) -> Batches:
    """Connect, and load the nodes and quotas."""
    job = Batches(ports[0], callers, size)
    await job.load()
    return job
