"""A local copy of the controller's allocations and pending requests."""

import math
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, events_pb2
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.events import CANCELLED, DEADLINE
from raftalloc.core.model.rejections import ALREADY_ENDED, NOT_WAITING, UNKNOWN_ALLOCATION
from raftalloc.errors import Rejected
from raftalloc.integrations.kubernetes.model.naming import parse_agent
from raftalloc.integrations.kubernetes.runtime.follower import Follower

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.client.client import Client
    from raftalloc.integrations.kubernetes.model.pods import Pod

_EVENT_TYPES: Final = (
    "Granted", "Queued", "Ended", "Withdrawn", "Resized", "Preempting", "Spared", "Migrating", "Stayed",
)  # fmt: skip
_WITHDRAWN: Final = (CANCELLED, DEADLINE)
"""The end reasons of requests that were never granted."""
_IDS_MAX: Final = 10_000
_RECONNECT_SECONDS: Final = 2.0
"""A longer outage may have been a restore, which has no event."""


class AllocationCache:
    """The allocations and pending requests that this principal has in the cluster's workflow.

    An event only names an ID, whose current value is then read. `add` and
    `end` apply the controller's own calls at once, ahead of their events.

    Attributes:
        inherited: The IDs of the allocations that a load has found, whose history is unknown.
        retained: The pod for whose claims an allocation other than its own keeps GPUs, by that allocation's ID
            (see `scheduling.claims.ledger`).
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
        """By the kind of agent: "pod" or "group"."""
        self._forgotten: set[int] = set()
        """The IDs that this controller ended, until no read in flight can still return them."""
        self._noticed_at: dict[int, int] = {}
        """The log index at which the watch or a load has found each victim's notice, by ID."""
        self.inherited: set[int] = set()
        self.retained: dict[int, Pod] = {}
        self._listeners: list[Callable[[Allocation], None]] = []
        self._index = 0
        """The log index up to which the watch has been applied."""
        events = events_pb2.EventFilter(types=_EVENT_TYPES, workflow_id=cluster)
        self.follower = Follower(client, events, self._load, self._apply, _RECONNECT_SECONDS)

    def subscribe(self, listener: Callable[[Allocation], None]) -> None:
        """Call `listener` with each allocation that has been added, changed or removed."""
        self._listeners.append(listener)

    def get(self, allocation_id: int) -> Allocation | None:
        return self._by_id.get(allocation_id)

    def of(self, agent: str) -> list[Allocation]:
        return self._collect(self._by_agent.get(agent, ()))

    def usable_by(self, agent: str) -> list[Allocation]:
        """Return an agent's allocations and pending requests, except for the retained ones."""
        return [each for each in self.of(agent) if each.id not in self.retained]

    def on(self, node: str) -> list[Allocation]:
        return self._collect(self._by_node.get(node, ()))

    def victims(self, preemptor: int) -> list[Allocation]:
        return self._collect(self._by_preemptor.get(preemptor, ()))

    def has_fellow_victims(self, victim: Allocation) -> bool:
        """Return whether the copy has all the victims that were chosen together with this one.

        Any read can be ahead of the watch, so the watch must have passed the victim's notice.
        """
        is_known = victim.id in self._by_preemptor.get(victim.preemptor_id, ())
        return is_known and self._noticed_at.get(victim.id, math.inf) <= self._index

    def victims_of(self, agent: str) -> list[Allocation]:
        return [victim for request in self.of(agent) for victim in self.victims(request.id)]

    def of_groups(self) -> list[Allocation]:
        return self._collect(self._by_kind.get("group", ()))

    async def read(self, agent: str = "") -> list[Allocation]:
        """Read the current allocations of one agent, or of all, from the cluster."""
        request = allocator_pb2.ListRequest(agent_id=agent, workflow_id=self._cluster)
        listed = self._client.allocator.list_all(request)
        return [allocation async for allocation in listed if self._is_ours(allocation)]

    async def read_many(self, ids: Sequence[int]) -> list[Allocation | None]:
        """Read allocations from the cluster. Those that have ended are None."""
        allocations = []
        for start in range(0, len(ids), _IDS_MAX):
            allocations += await self._client.allocator.get_many(ids[start : start + _IDS_MAX])
        return allocations

    def add(self, allocation: Allocation, index: int) -> None:
        """Record the outcome of a call at log `index`, unless the watch is already past it."""
        if index > self._index and allocation.id not in self._by_id:
            self._store(allocation.id, allocation)

    async def end(self, allocation: Allocation) -> bool:
        """Release an allocation or cancel a request. Return whether this call ended it."""
        allocator = self._client.allocator
        agent = allocation.agent_id
        is_ended = True
        try:
            if allocation.state == Allocation.STATE_WAITING:
                cancel = allocator_pb2.CancelRequest(request_id=allocation.id, agent_id=agent)
                await allocator.cancel(cancel)
            else:
                release = allocator_pb2.ReleaseRequest(
                    allocation_id=allocation.id,
                    fencing_token=allocation.fencing_token,
                    agent_id=agent,
                )
                await allocator.release(release)
        except Rejected as error:
            if error.code == NOT_WAITING:
                return (
                    False  # It may have been granted meanwhile, and then its event is on the way.
                )
            if error.code not in (ALREADY_ENDED, UNKNOWN_ALLOCATION):
                raise
            is_ended = False
        self._forgotten.add(allocation.id)  # A read in flight may still find it.
        self._store(allocation.id, None)
        return is_ended

    async def look_up(self, allocation_id: int) -> Allocation:
        """Read a live or ended allocation. The result is empty if that ID has no grant."""
        try:
            if allocation_id:
                request = allocator_pb2.GetRequest(id=allocation_id)
                allocation = (await self._client.allocator.get(request)).allocation
                is_pending = allocation.state == Allocation.STATE_WAITING
                if not is_pending and allocation.end_reason not in _WITHDRAWN:
                    return allocation
        except Rejected as error:
            if error.code != UNKNOWN_ALLOCATION:
                raise
        return Allocation()

    async def _load(self) -> int:
        self._forgotten.clear()
        identity = await self._client.access.who_am_i()
        self._principal = identity.principal
        self._index = identity.index
        known_ids = set(self._by_id)
        current = {allocation.id: allocation for allocation in await self.read()}
        for allocation_id in known_ids - current.keys():
            self._store(allocation_id, None)
        for allocation_id, allocation in current.items():
            if allocation.fencing_token and allocation_id not in known_ids:
                self.inherited.add(allocation_id)
            if allocation.state == Allocation.STATE_PREEMPTING:
                self._noticed_at[allocation_id] = identity.index
            self._store(allocation_id, allocation)
        return identity.index

    async def _apply(self, response: events_pb2.WatchResponse) -> None:
        new_events = (event for event in response.events if not self._has_seen(event))
        ids = list(dict.fromkeys(event.subject for event in new_events))
        forgotten = set(self._forgotten)
        allocations = await self.read_many(ids)
        for event in response.events:
            if event.type == "Preempting":
                self._noticed_at[event.subject] = event.index
            elif event.type == "Spared":
                self._noticed_at.pop(event.subject, None)
        for allocation_id, allocation in zip(ids, allocations, strict=True):
            is_kept = allocation and self._is_ours(allocation)
            self._store(allocation_id, allocation if is_kept else None)
        self._forgotten -= forgotten  # Every later read begins after they ended.
        self._index = response.index

    def _has_seen(self, event: events_pb2.Event) -> bool:
        """Return whether this is a grant that is already in the copy."""
        known = self._by_id.get(event.subject)
        return event.type == "Granted" and known is not None and known.fencing_token > 0

    def _is_ours(self, allocation: Allocation) -> bool:
        return allocation.principal == self._principal and bool(parse_agent(allocation.agent_id))

    def _index_keys(
        self, allocation: Allocation
    ) -> list[tuple[dict[Any, dict[int, None]], object]]:
        return [
            (self._by_agent, allocation.agent_id),
            (self._by_node, allocation.node_id),
            (self._by_preemptor, allocation.preemptor_id),
            (self._by_kind, allocation.agent_id.partition("/")[0]),
        ]

    def _collect(self, ids: Iterable[int]) -> list[Allocation]:
        return [self._by_id[allocation_id] for allocation_id in ids]

    def _store(self, allocation_id: int, new: Allocation | None) -> None:
        old = self._by_id.pop(allocation_id, None)
        if old:
            for index, key in self._index_keys(old):
                del index[key][allocation_id]
                if not index[key]:
                    del index[key]
        if allocation_id in self._forgotten:
            new = None
        if new is None:
            self.inherited.discard(allocation_id)
            self._noticed_at.pop(allocation_id, None)
        else:
            # A copy, because a part of a response keeps all of it in memory.
            new = Allocation.FromString(new.SerializeToString())
            self._by_id[allocation_id] = new
            for index, key in self._index_keys(new):
                index.setdefault(key, {})[allocation_id] = None
        changed = new or old
        if changed and new != old:
            for listener in self._listeners:
                listener(changed)
