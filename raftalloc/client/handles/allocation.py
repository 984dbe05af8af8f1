"""What ResourceManager gives to a caller that asked: an Allocation to use, renew and release."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import TYPE_CHECKING

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.handles.tracking import ENDED_CODES, Holding, Move, follow
from raftalloc.client.model.quantities import Amount, amounts_of, vector_of
from raftalloc.client.model.requests import Priority
from raftalloc.client.model.results import Refusal
from raftalloc.client.model.times import Length, length_ms, moment_of
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime
    from types import TracebackType
    from typing import Self

    from raftalloc.client.client import Client
    from raftalloc.client.handles.keepalive import KeepAlive

_log = logging.getLogger(__name__)


def check_end(held: types_pb2.Allocation, *, field: str) -> None:
    """Whether there is an end that could be extended. The group would say yes, and change nothing."""
    over = held.state in (types_pb2.Allocation.STATE_WAITING, types_pb2.Allocation.STATE_ENDED)
    if not held.ends_ms and not over:
        problem = f"allocation {held.id} has no end to extend"
        raise InvalidRequest(field, problem, "leave it out: it runs until it is released")


class Allocation:
    """The answer to a request: what was granted, or why nothing was.

    It follows its grant: where the group migrates it, id, node, devices and token are those of the replacement from the
    next renewal of its lease on, or while `wait_moved` waits (see `moves`).

    success: whether there is a grant. reason: empty, or why not (or not all of it), with numbers; `refusal` has them
    apart. id, node_id, allocated_resources ...: of the grant; 0, empty or None where there is none. With `count` above
    1 they are of the first member, and `members` are all of them. lost: why the group took one back (its `code` is the
    reason of the event `Ended`), or None; without a lease that is heard by `wait_lost` and `release`.

    As `async with` it is released at the end. It belongs to the manager that gave it.
    """

    def __init__(
        self,
        client: Client,
        keep_alive: KeepAlive,
        messages: Sequence[types_pb2.Allocation],
        *,
        refusal: Refusal | None = None,
        waited: float = 0.0,
    ) -> None:
        """Made by ResourceManager. `messages`: the live members. `waited`: seconds in the queue."""
        self._client = client
        self._news = asyncio.Event()
        self._moves: deque[Move] = deque()
        self._holding: Holding | None = None
        self._array: Allocation | None = None
        self.success = bool(messages)
        self.refusal = refusal
        self.reason = "" if refusal is None else str(refusal)
        self.waited = waited
        self.lost: RaftallocError | None = None
        self.members: tuple[Allocation, ...] = ()
        if len(messages) > 1:
            self.members = tuple(Allocation(client, keep_alive, [message]) for message in messages)
            for member in self.members:
                member._array = self
        elif messages:
            self._holding = Holding(
                client,
                keep_alive,
                messages[0],
                news=self._has_news,
                moved=self._has_moved,
                lost=self._was_lost,
            )
            self.members = (self,)

    @property
    def _message(self) -> types_pb2.Allocation:
        """What it holds now; of several the first."""
        if not self.members:
            return types_pb2.Allocation()
        holding = self.members[0]._holding
        assert holding is not None, "a member holds something"
        return holding.message

    @property
    def id(self) -> int:
        """0 where nothing was granted."""
        return self._message.id

    @property
    def request_id(self) -> int:
        """What its members have in common."""
        return self._message.request_id

    @property
    def agent_id(self) -> str:
        """The holder."""
        return self._message.agent_id

    @property
    def agent_type(self) -> str:
        """The quota it is charged to."""
        return self._message.agent_type

    @property
    def workflow_id(self) -> str:
        """What it is for."""
        return self._message.workflow_id

    @property
    def priority(self) -> Priority:
        """As asked."""
        return Priority(self._message.priority or Priority.MEDIUM)

    @property
    def allocated_resources(self) -> dict[str, int | float]:
        """Whole units by kind; empty where nothing was granted."""
        return amounts_of(self._message.resources)

    @property
    def node_id(self) -> str:
        """The node that gives what lives on nodes; empty where only providers serve it."""
        return self._message.node_id

    @property
    def suppliers(self) -> Mapping[str, str]:
        """By kind the node or provider that gives it."""
        return dict(self._message.suppliers)

    @property
    def devices(self) -> tuple[int, ...]:
        """Numbers of the GPUs on the node."""
        return tuple(self._message.devices)

    @property
    def fencing_token(self) -> int:
        """Rises with every grant of the group: hand it to what you write to, which refuses lower ones."""
        return self._message.fencing_token

    @property
    def granted_at(self) -> datetime | None:
        """In the group's clock."""
        return moment_of(self._message.granted_ms)

    @property
    def expires_at(self) -> datetime | None:
        """When the lease ends unless renewed; None: no lease."""
        return moment_of(self._message.expires_ms)

    @property
    def ends_at(self) -> datetime | None:
        """When the duration ends; None: until released."""
        return moment_of(self._message.ends_ms)

    @property
    def preempt_at(self) -> datetime | None:
        """When it is ended to make room for another, of several the first; None: as far as is heard it is not."""
        told = [each._message.preempt_ms for each in self.members if each.lost is None]
        return moment_of(min(filter(None, told), default=0))

    @property
    def index(self) -> int:
        """Log index of the grant."""
        return self._message.index

    def __repr__(self) -> str:
        if not self.success:
            return f"Allocation(success=False, reason={self.reason!r})"
        where = self.node_id or ",".join(sorted(set(self._message.suppliers.values())))
        return f"Allocation(id={self.id}, on={where!r}, {self.allocated_resources})"

    async def renew(self, extension: Length | None = None) -> None:
        """Extend the lease to now + lease_ttl, and the duration by `extension`; of every member.

        Raises Rejected; InvalidRequest for an extension of what was granted without a duration.
        """
        extension_ms = length_ms(extension, field="extension")
        if not self.success:
            raise InvalidRequest("allocation", f"was not granted: {self.reason}", "check `success`")
        for member in self.members if extension_ms else ():
            check_end(member._message, field="extension")
        for member in self.members:
            request = allocator_pb2.RenewRequest(
                allocation_id=member.id,
                fencing_token=member.fencing_token,
                agent_id=member.agent_id,
                extension_ms=extension_ms,
            )
            member._renewed((await self._client.allocator.renew(request)).allocation)

    async def resize(self, resources: Mapping[str, Amount]) -> None:
        """Hold this instead, every member, where it is: a member all of it or nothing. Raises Rejected (why not)."""
        wanted = vector_of(resources)
        if not self.success:
            raise InvalidRequest("allocation", f"was not granted: {self.reason}", "check `success`")
        for member in self.members:
            request = allocator_pb2.ResizeRequest(
                allocation_id=member.id,
                fencing_token=member.fencing_token,
                agent_id=member.agent_id,
                resources=wanted,
            )
            member._renewed((await self._client.allocator.resize(request)).allocation)

    async def wait_moved(self) -> Move:
        """Returns when the group has given it, or one of its members, another place, which it then is.

        The old place stays until `finish_move`, or until the move's deadline. Called again it waits for the next one.
        """
        await self._until(lambda: bool(self._moves))
        return self._moves.popleft()

    async def wait_preempting(self) -> datetime:
        """Returns `preempt_at` when it, or one of its members, is to be ended for another; at once where it is known.

        Raises `lost` where it ended otherwise, or without a grace.
        """
        await self._until(lambda: bool(self.preempt_at or all(each.lost for each in self.members)))
        if self.preempt_at is None:
            assert self.lost is not None
            raise self.lost
        return self.preempt_at

    async def finish_move(self) -> None:
        """Give the old place back, of every member that moved: the work is at the new one. Raises Unavailable."""
        for member in self.members:
            if member._holding is not None:
                await member._holding.finish_move()

    async def release(self) -> None:
        """Give it back, every member; nothing to do where there is no grant, or it was released.

        Raises Rejected where the group ended it before (LEASE_EXPIRED, ALREADY_ENDED): it was no longer ours to use.
        """
        failed: Rejected | None = None
        for member in self.members:
            try:
                if member._holding is not None:
                    await member._holding.release()
            except Rejected as error:
                failed = failed or error
        if failed is not None:
            raise failed

    async def wait_lost(self) -> RaftallocError:
        """Returns `lost` when the group ended it, or one of its members; never for what its holder gave back."""
        await self._until(lambda: self.lost is not None)
        assert self.lost is not None
        return self.lost

    def keep(self) -> None:
        """Renew the leases of all members from now on. The manager calls it."""
        for member in self.members:
            if member._holding is not None:
                member._holding.keep()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except Rejected as rejected:
            if rejected.code not in ENDED_CODES:
                raise
            _log.warning("allocation %d had ended before its holder: %s", self.id, rejected)

    async def _until(self, has_come: Callable[[], bool]) -> None:
        """Follow what becomes of it until that has come."""
        if not self.success:
            raise InvalidRequest("allocation", f"was not granted: {self.reason}", "check `success`")
        if has_come():
            return
        holdings = [each._holding for each in self.members if each._holding is not None]
        following = asyncio.ensure_future(follow(self._client, holdings))
        following.add_done_callback(lambda _: self._news.set())
        try:
            while not has_come():
                if following.done():
                    await following  # it ends by an error only
                self._news.clear()
                await self._news.wait()
        finally:
            following.cancel()

    def _renewed(self, message: types_pb2.Allocation) -> None:
        """As it is now."""
        if self._holding is not None:
            self._holding.heard(message)

    def _has_news(self) -> None:
        """Whoever waits for something looks whether it has come."""
        for each in (self, self._array):
            if each is not None:
                each._news.set()

    def _has_moved(self, move: Move) -> None:
        """It was followed."""
        for each in (self, self._array):
            if each is not None:
                each._moves.append(move)
        self._has_news()

    def _was_lost(self, error: RaftallocError) -> None:
        """The group took it back."""
        for each in (self, self._array):
            if each is not None:
                each.lost = each.lost or error
        self._has_news()
