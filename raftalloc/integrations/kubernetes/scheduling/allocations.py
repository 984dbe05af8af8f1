"""A local copy of the controller's allocations and pending requests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, events_pb2
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.model.naming import parse_agent
from raftalloc.integrations.kubernetes.runtime.follower import Follower

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client

_EVENT_TYPES: Final = (
    "Granted", "Queued", "Ended", "Withdrawn", "Resized", "Preempting", "Spared", "Migrating", "Stayed",
)  # fmt: skip
_IDS_MAX: Final = 10_000


class AllocationCache:
    """The allocations and pending requests that this principal has in the cluster's workflow.

    An event only says which ID to read again, so the copy never interprets one.
    """

    def __init__(self, client: Client, cluster: str) -> None:
        self._client = client
        self._cluster = cluster
        self._principal = ""
        self._by_id: dict[int, Allocation] = {}
        self._by_agent: dict[str, dict[int, None]] = {}
        self._by_node: dict[str, dict[int, None]] = {}
        self._by_preemptor: dict[int, dict[int, None]] = {}
        self._by_kind: dict[str, dict[int, None]] = {}
        self._forgotten: set[int] = set()
        self._listeners: list[Callable[[Allocation], None]] = []
        self._index = 0
        events = events_pb2.EventFilter(types=_EVENT_TYPES, workflow_id=cluster)
        self.follower = Follower(client, events, self._load, self._apply)

    def subscribe(self, listener: Callable[[Allocation], None]) -> None:
        """Call `listener` with each allocation that has been added, changed or removed."""
        self._listeners.append(listener)

    def get(self, allocation_id: int) -> Allocation | None:
        return self._by_id.get(allocation_id)

    def of(self, agent: str) -> list[Allocation]:
        return [self._by_id[each] for each in self._by_agent.get(agent, ())]

    def on(self, node: str) -> list[Allocation]:
        return [self._by_id[each] for each in self._by_node.get(node, ())]

    def victims(self, preemptor: int) -> list[Allocation]:
        return [self._by_id[each] for each in self._by_preemptor.get(preemptor, ())]

    def of_groups(self) -> list[Allocation]:
        return [self._by_id[each] for each in self._by_kind.get("group", ())]

    async def read(self, agent: str = "") -> list[Allocation]:
        """Read the current allocations of one agent, or of all, from the cluster."""
        request = allocator_pb2.ListRequest(agent_id=agent, workflow_id=self._cluster)
        return [
            each async for each in self._client.allocator.list_all(request) if self._is_ours(each)
        ]

    def add(self, allocation: Allocation, index: int) -> None:
        """Record the outcome of a call at log `index`, unless the watch is already past it."""
        if index > self._index and allocation.id not in self._by_id:
            self._store(allocation.id, allocation)

    def forget(self, allocation_id: int) -> None:
        """Drop an allocation that has just been ended, even if a read in flight still finds it."""
        self._forgotten.add(allocation_id)
        self._store(allocation_id, None)

    async def _load(self) -> int:
        self._forgotten.clear()
        identity = await self._client.access.who_am_i()
        self._principal, self._index, known = identity.principal, identity.index, set(self._by_id)
        current = {each.id: each for each in await self.read()}
        for allocation_id in known - current.keys():
            self._store(allocation_id, None)
        for allocation_id, allocation in current.items():
            self._store(allocation_id, allocation)
        return identity.index

    async def _apply(self, response: events_pb2.WatchResponse) -> None:
        ids = list({each.subject: None for each in response.events if not self._has_seen(each)})
        forgotten = set(self._forgotten)
        found = []
        for start in range(0, len(ids), _IDS_MAX):
            found += await self._client.allocator.get_many(ids[start : start + _IDS_MAX])
        for allocation_id, each in zip(ids, found, strict=True):
            self._store(allocation_id, each if each and self._is_ours(each) else None)
        self._forgotten -= forgotten  # Every later read begins after they ended.
        self._index = response.index

    def _has_seen(self, event: events_pb2.Event) -> bool:
        """Return whether this is a grant that is already in the copy."""
        known = self._by_id.get(event.subject)
        return event.type == "Granted" and known is not None and known.fencing_token > 0

    def _is_ours(self, allocation: Allocation) -> bool:
        return allocation.principal == self._principal and bool(parse_agent(allocation.agent_id))

    def _index_keys(self, each: Allocation) -> list[tuple[dict[Any, dict[int, None]], object]]:
        return [
            (self._by_agent, each.agent_id),
            (self._by_node, each.node_id),
            (self._by_preemptor, each.preemptor_id),
            (self._by_kind, each.agent_id.partition("/")[0]),
        ]

    def _store(self, allocation_id: int, new: Allocation | None) -> None:
        old = self._by_id.pop(allocation_id, None)
        for index, key in self._index_keys(old) if old else ():
            del index[key][allocation_id]
            if not index[key]:
                del index[key]
        if allocation_id in self._forgotten:
            new = None
        if new is not None:
            # A copy, because a part of a response keeps all of it in memory.
            self._by_id[allocation_id] = new = Allocation.FromString(new.SerializeToString())
            for index, key in self._index_keys(new):
                index.setdefault(key, {})[allocation_id] = None
        if new != old and (changed := new or old):
            for listener in self._listeners:
                listener(changed)
