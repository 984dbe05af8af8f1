"""Keep a request from waiting for resources that only its own caller could release.

The hold of an idle result gives way. A block or a future with work behind it does not, so a request that
would stop their event loop is rejected instead. All of this runs on the loop of the request's session.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary, ref

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, types_pb2
from raftalloc.client.handles.acquire import SHORTAGES, QueueListener
from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.cleanup import CLEANUP_TIMEOUT_S
from raftalloc.client.handles.long_waits import BLOCKS_LOOP, WAIT_NOTE
from raftalloc.client.handles.nesting import enclosing_tokens, name_deadlock
from raftalloc.client.model.results import Refusal
from raftalloc.errors import RaftallocError, Rejected, Unavailable
from raftalloc.manager.requires.holds import Hold, Owner, State, lazy_holds

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.client.handles.session import Session
    from raftalloc.client.handles.waiting.deadline import WaitDeadline

STALL_S: Final = 5.0
"""How long a request waits for an idle result, which may yet be used or completed."""
HANDOVER_S: Final = 1.0
"""How long a result may stay idle after its task or thread has ended."""
_FIRST_CHECK_S: Final = 0.05
_CHECK_INTERVAL_S_MAX: Final = 1.0
_LOOPS: Final[WeakKeyDictionary[Allocation, ref[asyncio.AbstractEventLoop]]] = WeakKeyDictionary()
"""The event loop on which each grant of `acquire` was requested. A loop can refer to its grants."""
_DEADLOCK: Final = Refusal(
    "NO_CAPACITY",
    "deadlock: waiting would block the event loop that must release these resources",
    field="requires",
    remedy="await the request, or decorate an `async def` or an `@asynccontextmanager` instead",
)


class SelfWaitGuard:
    """Submits one request. Create it in the caller's context."""

    def __init__(
        self,
        session: Session,
        request: allocator_pb2.AllocateRequest,
        *,
        is_decorated: bool = False,
        deadline: WaitDeadline | None = None,
    ) -> None:
        self._session = session
        self._request = request
        self._deadline = deadline
        self._is_decorated = is_decorated
        self._caller = Owner.of_request()

    async def acquire(self) -> Allocation:
        """Call `Session.acquire`."""
        while True:
            try:
                allocation = await self._submit(self._session.acquire)
                if allocation.refusal is _DEADLOCK:
                    raise Rejected(**asdict(_DEADLOCK))
            except Rejected as error:
                if not await self._make_room(error.code):
                    raise
            else:
                if self._caller.loop is not None:
                    _LOOPS[allocation] = ref(self._caller.loop)
                return allocation

    async def allocate(self) -> Allocation:
        """Call `Session.allocate`."""
        while True:
            allocation = await self._submit(self._session.allocate)
            refusal = allocation.refusal
            if allocation or refusal is None or not await self._make_room(refusal.code):
                return allocation

    async def _submit(self, submit: Callable[..., Awaitable[Allocation]]) -> Allocation:
        BLOCKS_LOOP.set(self._caller.blocks_loop)
        # A future wakes its caller before it runs the callback that releases its hold.
        for finished in filter(self._is_rival, _grants_of_done_futures()):
            await discard(finished)
        if not (self._request.wait_ms and (self._is_decorated or lazy_holds())):
            return await submit(self._request, deadline=self._deadline)
        watchers: list[asyncio.Task[None]] = []

        def on_queued(queued: allocator_pb2.Queued) -> None:
            if watchers:  # The earlier request lapsed.
                watchers.pop().cancel()
            watchers.append(asyncio.create_task(self._watch(queued, scope)))

        # Only a blocked loop or a rival hold needs the watcher from the start.
        is_urgent = bool(self._caller.blocks_loop or self._rival_holds())
        listener = QueueListener(on_queued, is_urgent)
        note = WAIT_NOTE.set(self._describe_own_future)
        try:
            async with asyncio.timeout(None) as scope:
                return await submit(self._request, listener=listener, deadline=self._deadline)
        except TimeoutError:
            return Allocation(self._session, (), refusal=_DEADLOCK)
        finally:
            WAIT_NOTE.reset(note)
            for watcher in watchers:
                watcher.cancel()

    def _describe_own_future(self) -> str:
        for hold in self._rival_holds():
            if hold.is_working and self._is_own(hold):
                return f"the caller waits for its own future, which {hold.name} returned"
        return ""

    async def _watch(self, queued: allocator_pb2.Queued, scope: asyncio.Timeout) -> None:
        """Make room for a pending request, or expire `scope` if it is deadlocked."""
        question = allocator_pb2.ExplainRequest(request_id=queued.request_id)
        interval = _FIRST_CHECK_S
        while True:
            await self._suspend_idle(HANDOVER_S)
            with suppress(RaftallocError):  # The next check asks again.
                if await self._end_own(question):
                    interval = _FIRST_CHECK_S
                elif await self._blocks_holders(question, Refusal.of(queued.why)):
                    scope.reschedule(0)
                    return
            await asyncio.sleep(interval)
            interval = min(2 * interval, _CHECK_INTERVAL_S_MAX)

    async def _make_room(self, code: str) -> bool:
        """Release a hold for a rejected request, and return whether to submit it again."""
        if code not in SHORTAGES or self._request.idempotency.key or not self._rival_holds():
            return False
        self._request.wait_ms = 0  # Its wait, if any, is over.
        question = allocator_pb2.ExplainRequest(request=self._request)
        question.request.renews_wait = False
        return await self._suspend_idle(0) or await self._end_own(question)

    async def _suspend_idle(self, handover_s: float) -> bool:
        """Suspend one hold whose result is not being read, as in the list of a `gather`."""
        for hold in self._rival_holds():
            with hold.lock:
                is_orphan = hold.owner.has_ended and hold.idle_s >= handover_s
                is_forgotten = hold.state is State.UNUSED and hold.idle_s >= STALL_S
                is_idle = hold.state in (State.UNUSED, State.BETWEEN_ITEMS)
                gives_way = is_idle and (is_orphan or is_forgotten)
                allocation = hold.suspend() if gives_way else None
            if allocation is not None:
                await discard(allocation, CLEANUP_TIMEOUT_S)
                return True
        return False

    async def _end_own(self, question: allocator_pb2.ExplainRequest) -> bool:
        """Release the oldest hold of a kind that is short, among those that wait for the caller."""
        own = [hold for hold in self._rival_holds() if self._awaits_caller(hold)]
        short = await self._short_kinds(question) if own else set()
        for hold in own:
            with hold.lock:
                # Another thread may have used the result in the meantime.
                if not (_kinds(hold.allocation) & short and self._awaits_caller(hold)):
                    continue
                # An unused result acquires again at its first use, which a `with` block relies on.
                may_resume = hold.state is State.UNUSED or not self._is_own(hold)
                allocation = hold.suspend() if may_resume else hold.end_early()
            if allocation is not None:
                await discard(allocation, CLEANUP_TIMEOUT_S)
                return True
        return False

    def _awaits_caller(self, hold: Hold) -> bool:
        """Return whether a hold cannot end while the caller waits."""
        if hold.is_working:
            return self._is_callers_task(hold)
        is_stalled = hold.idle_s >= STALL_S or not self._request.wait_ms
        if self._is_own(hold):
            return hold.state is not State.BARE_FUTURE or is_stalled or self._blocks_future(hold)
        # The reader of an idle iterator may have started the caller, and be waiting for it.
        allocation = hold.allocation
        return (
            allocation is not None
            and hold.state is State.BETWEEN_ITEMS
            and (hold.has_resumed or is_stalled)
            and enclosing_tokens().get(allocation.id) == allocation.fencing_token
        )

    def _is_own(self, hold: Hold) -> bool:
        return self._caller.stalls(hold.owner) or self._is_callers_task(hold)

    def _is_callers_task(self, hold: Hold) -> bool:
        task = self._caller.task
        return task is not None and hold.future is not None and hold.future is task()

    def _blocks_future(self, hold: Hold) -> bool:
        return (
            self._caller.is_blocked
            and isinstance(hold.future, asyncio.Future)
            and hold.future.get_loop() is self._caller.loop
        )

    def _blocked_grants(self) -> list[Allocation]:
        """Return the grants that only the event loop which the caller blocks can release."""
        caller = self._caller
        if not caller.blocks_loop:
            return []
        holds = lazy_holds()
        blocked = [hold.allocation for hold in holds if self._blocks_future(hold)]
        if self._is_decorated:
            lazy = {hold.allocation for hold in holds}
            grants = filter(None, (each() for each in _LOOPS.keyrefs()))
            on_this_loop = (each for each in grants if _LOOPS[each]() is caller.loop)
            blocked += [each for each in on_this_loop if each not in lazy]
        return [each for each in blocked if each and self._is_rival(each)]

    async def _blocks_holders(self, question: allocator_pb2.ExplainRequest, why: Refusal) -> bool:
        """Return whether the request needs allocations of the event loop that its caller blocks."""
        trackers = [tracker for each in self._blocked_grants() for tracker in each._trackers]
        held = [tracker.message for tracker in trackers if tracker.is_held]
        if not held or not (short := await self._short_kinds(question)):
            return False
        if short & await self._kinds_held_alone(held, question.request_id, why):
            return True
        tokens = {each.id: each.fencing_token for each in held}
        return await name_deadlock(self._session.client, self._request, why, tokens) is not None

    async def _kinds_held_alone(
        self, held: list[types_pb2.Allocation], request_id: int, why: Refusal
    ) -> set[str]:
        """Return the kinds that only `held` uses. Unlike a listing, totals include other tenants."""
        client = self._session.client
        if why.code == "QUOTA_EXCEEDED":  # Only the holders that are charged to it matter.
            found = await client.allocator.get(allocator_pb2.GetRequest(id=request_id))
            question = quotas_pb2.GetQuotaUsageRequest(agent_type=found.allocation.agent_type)
            held = [each for each in held if each.agent_type == question.agent_type]
            totals = (await client.quotas.get_quota_usage(question)).quota.kinds
            used = {
                each.kind: each.used
                for each in totals
                if not _waits_for_sibling(why, each.kind, each.used)
            }
        else:
            used = {each.kind: each.used for each in (await client.usage.utilization()).kinds}
        return {
            kind
            for kind, amount in used.items()
            if 0 < amount <= sum(each.resources.get(kind, 0) for each in held)
        }

    async def _short_kinds(self, question: allocator_pb2.ExplainRequest) -> set[str]:
        """Return the kinds that keep the request from starting; all of them if no blocker has one."""
        answer = await _explain(self._session, question)
        if answer.verdict != answer.VERDICT_MUST_WAIT:
            return set()
        return {each.kind for each in answer.blockers if each.kind} or set(self._request.resources)

    def _rival_holds(self) -> list[Hold]:
        return [hold for hold in lazy_holds() if self._is_rival(hold.allocation)]

    def _is_rival(self, allocation: Allocation | None) -> bool:
        """Return whether an allocation holds a requested kind, in the same cluster."""
        return (
            allocation is not None
            and allocation._releases_on_exit
            and set(allocation._client.endpoints) == set(self._session.client.endpoints)
            and not _kinds(allocation).isdisjoint(self._request.resources)
        )


def _grants_of_done_futures() -> list[Allocation]:
    done = (hold for hold in lazy_holds() if hold.future is not None and hold.future.done())
    return list(filter(None, (hold.allocation for hold in done)))


def _waits_for_sibling(why: Refusal, kind: str, own: int) -> bool:
    """Return whether the exceeded quota is an ancestor that has room once its other users release."""
    asked, used, limit = (
        why.numbers.get(f"{name}.{kind}", 0) for name in ("asked", "used", "limit")
    )
    return own < used and own + asked <= limit


async def is_available(session: Session, request: allocator_pb2.AllocateRequest) -> bool:
    """Return whether a request would be granted at once."""
    try:
        answer = await _explain(session, allocator_pb2.ExplainRequest(request=request))
    except Unavailable:
        if not request.wait_ms:
            raise
        return False
    return answer.verdict == answer.VERDICT_FITS_NOW


async def _explain(
    session: Session, question: allocator_pb2.ExplainRequest
) -> allocator_pb2.ExplainResponse:
    question.without_estimate = True
    return await session.client.allocator.explain(question)


def _kinds(allocation: Allocation | None) -> set[str]:
    return set(allocation.allocated_resources) if allocation else set()
