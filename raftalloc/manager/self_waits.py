"""Keep a request from waiting for resources that only its own caller could release.

Every request of a manager passes this guard, because any of them can meet a result that a `requires` function returned.
An unused result gives way, and acquires again. An iterator gives way to its own reader for good, so it does
that only if the request could not start even after all working holders had released. Other work keeps its grant,
so a request that would stop it is rejected. All of this runs on the loop of the session.

Another process always counts as working. So does another thread's iterator, unless that thread waits for the
same resources, or the iterator is between two items and the request has no `wait`.
"""

import asyncio
from contextlib import suppress
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary, ref

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, types_pb2
from raftalloc.client.handles.acquire import SHORTAGES
from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.cleanup import CLEANUP_TIMEOUT_S
from raftalloc.client.handles.lost_grants import name_lost_grants
from raftalloc.client.handles.nesting import (
    enclosing_tokens,
    is_in_block_of,
    members_needed,
    name_deadlock,
    tokens_of_blocks,
)
from raftalloc.client.handles.request_context import QueueListener, RequestContext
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
_IDLE_STATES: Final = (State.UNUSED, State.BETWEEN_ITEMS, State.OPEN_STACK)
_FIRST_CHECK_S: Final = 0.05
_CHECK_INTERVAL_S_MAX: Final = 1.0
_READS_MAX: Final = 5
_LOOPS: Final[WeakKeyDictionary[Allocation, ref[asyncio.AbstractEventLoop]]] = WeakKeyDictionary()
"""The event loop on which each grant of `acquire` was requested. A loop can refer to its grants."""
_WAITING: Final[WeakKeyDictionary[SelfWaitGuard, None]] = WeakKeyDictionary()
"""The guards of this process whose requests are queued."""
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
        self._may_wait = bool(request.wait_ms)
        self._caller = Owner.of_request()
        self._deadlock: Refusal | None = None
        self.context = RequestContext(blocks_loop=self._caller.blocks_loop)

    async def acquire(self) -> Allocation:
        """Call `Session.acquire`."""
        while True:
            try:
                allocation = await self._submit(self._session.acquire)
            except Rejected as error:
                why = Refusal(error.code, error.message, numbers=error.numbers)
                if await self._make_room(why):
                    continue
                if self._deadlock is None:
                    raise
            if self._deadlock is not None:
                raise Rejected(**asdict(self._deadlock))
            if self._caller.loop is not None:
                _LOOPS[allocation] = ref(self._caller.loop)
            return allocation

    async def allocate(self) -> Allocation:
        """Call `Session.allocate`."""
        while True:
            allocation = await self._submit(self._session.allocate)
            refusal = allocation.refusal
            if allocation or refusal is None or self._deadlock is not None:
                return allocation
            if not await self._make_room(refusal):
                return (
                    Allocation(self._session, (), refusal=self._deadlock)
                    if self._deadlock
                    else allocation
                )

    async def _submit(self, submit: Callable[..., Awaitable[Allocation]]) -> Allocation:
        # A future wakes its caller before it runs the callback that releases its hold.
        for finished in filter(self._is_rival, _grants_of_done_futures()):
            await discard(finished)
        if not (self._request.wait_ms and (self._is_decorated or lazy_holds())):
            return await submit(self._request, context=self.context, deadline=self._deadline)
        watchers: list[asyncio.Task[None]] = []

        def on_queued(queued: allocator_pb2.Queued) -> None:
            if watchers:  # The earlier request lapsed.
                watchers.pop().cancel()
            _WAITING[self] = None
            watchers.append(asyncio.create_task(self._watch(queued, scope)))

        # Only a blocked loop or a rival hold needs the watcher from the start.
        is_urgent = bool(self._caller.blocks_loop or self._rival_holds())
        self.context.listener = QueueListener(on_queued, is_urgent, self._describe_own_result)
        try:
            async with asyncio.timeout(None) as scope:
                allocation = await submit(
                    self._request, context=self.context, deadline=self._deadline
                )
        except TimeoutError:
            return Allocation(self._session, (), refusal=self._deadlock)
        else:
            self._deadlock = None  # The outcome may have overtaken the watcher's timeout.
            return allocation
        finally:
            _WAITING.pop(self, None)
            self.context.listener = None
            for watcher in watchers:
                watcher.cancel()

    def _describe_own_result(self) -> str:
        for hold in self._rival_holds():
            if hold.is_working and self._is_own(hold):
                return f"the caller waits for its own future, which {hold.name} returned"
            if self._is_stopped_by_caller(hold):
                return (
                    f"the caller has not finished a result of {hold.name}, which holds some of it"
                )
        return ""

    async def _watch(self, queued: allocator_pb2.Queued, scope: asyncio.Timeout) -> None:
        """Make room for a pending request, or expire `scope` if it is deadlocked."""
        question = allocator_pb2.ExplainRequest(request_id=queued.request_id)
        why = Refusal.of(queued.why)
        interval = _FIRST_CHECK_S
        while True:
            await self._suspend_idle(HANDOVER_S)
            with suppress(RaftallocError):  # The next check asks again.
                if await self._suspend_own(question) or await self._break_deadlock(question, why):
                    interval = _FIRST_CHECK_S
            if self._deadlock is not None:
                scope.reschedule(0)
                return
            await asyncio.sleep(interval)
            interval = min(2 * interval, _CHECK_INTERVAL_S_MAX)

    async def _make_room(self, why: Refusal) -> bool:
        """Release a hold for a rejected request, and return whether to submit it again."""
        if why.code not in SHORTAGES or self._request.idempotency.key or not self._rival_holds():
            return False
        self._request.wait_ms = 0  # Its wait, if any, is over.
        question = allocator_pb2.ExplainRequest(request=self._request)
        question.request.renews_wait = False
        if await self._suspend_idle(0) or await self._suspend_own(question):
            return True
        if not self._stopped_holds():
            return False
        short = await self._short_kinds(question)
        stopped = [hold for hold in self._stopped_holds() if _kinds(hold.allocation) & short]
        if any(map(self._is_read_by_caller, stopped)):
            grants = self._blocked_grants() + self._stopped_grants(short)
            if await self._needs(grants, question, why) or await self._needs_in_block(grants, why):
                return await self._release_first(self._is_read_by_caller, short, Hold.revoke)
        elif stopped:
            self._deadlock = replace(_unfinished(stopped[-1]), code=why.code)
        return False

    async def _suspend_idle(self, handover_s: float) -> bool:
        """Suspend one hold whose result is not being read, as in the list of a `gather`."""

        def is_left(hold: Hold) -> bool:
            is_orphan = hold.owner.has_ended and hold.idle_s >= handover_s
            is_forgotten = hold.state is State.UNUSED and hold.idle_s >= STALL_S
            return hold.state in _IDLE_STATES and (is_orphan or is_forgotten)

        return await self._release_first(is_left, set(self._request.resources), Hold.suspend)

    async def _suspend_own(self, question: allocator_pb2.ExplainRequest) -> bool:
        """Suspend the oldest hold of a kind that is short, among those that wait for the caller."""
        if not any(map(self._can_give_way, self._rival_holds())):
            return False
        short = await self._short_kinds(question)
        return await self._release_first(self._can_give_way, short, Hold.suspend)

    async def _release_first(
        self,
        gives_way: Callable[[Hold], bool],
        kinds: set[str],
        take: Callable[[Hold], Allocation | None],
    ) -> bool:
        """Release the oldest hold that has one of the kinds and gives way. Return whether there was one."""
        for hold in self._rival_holds():
            with hold.lock:  # Another thread may be about to use the result.
                is_chosen = _kinds(hold.allocation) & kinds and gives_way(hold)
                allocation = take(hold) if is_chosen else None
            if allocation is not None:
                await discard(allocation, CLEANUP_TIMEOUT_S)
                return True
        return False

    def _can_give_way(self, hold: Hold) -> bool:
        """Return whether a hold waits for the caller, and can acquire again at its next use."""
        if self._is_left_by_worker(hold):
            return hold.idle_s >= STALL_S  # Its client may have disconnected.
        if self._is_own(hold):
            return hold.state is State.UNUSED
        # The reader of an idle iterator may have started the caller, and be waiting for it.
        allocation = hold.allocation
        return (
            allocation is not None
            and hold.state in (State.BETWEEN_ITEMS, State.OPEN_STACK)
            and (hold.has_resumed or self._is_stalled(hold))
            and enclosing_tokens().get(allocation.id) == allocation.fencing_token
        )

    def _is_read_by_caller(self, hold: Hold) -> bool:
        return hold.state is State.BETWEEN_ITEMS and self._caller.continues(hold.owner)

    def _is_left_by_worker(self, hold: Hold) -> bool:
        """Return whether the caller's thread took an iterator's last step for other work."""
        is_thread = hold.owner.task is None and self._is_own(hold)
        return is_thread and hold.state is State.BETWEEN_ITEMS and not self._is_read_by_caller(hold)

    def _is_stopped_by_caller(self, hold: Hold) -> bool:
        """Return whether a hold's work has begun, and cannot end while the caller waits."""
        if hold.is_working:
            return self._is_callers_task(hold)
        if hold.state is State.UNUSED or not self._is_own(hold) or self._is_left_by_worker(hold):
            return False
        is_bare = hold.state is State.BARE_FUTURE
        return not is_bare or self._is_stalled(hold) or self._blocks_future(hold)

    def _is_stalled(self, hold: Hold) -> bool:
        return hold.idle_s >= STALL_S or not self._request.wait_ms

    def _stopped_holds(self) -> list[Hold]:
        return list(filter(self._is_stopped_by_caller, self._rival_holds()))

    async def _break_deadlock(self, question: allocator_pb2.ExplainRequest, why: Refusal) -> bool:
        """Revoke an iterator and return True, or else record any deadlock that only the caller could end."""
        blocked = self._blocked_grants()
        if self._stopped_holds():
            short = await self._short_kinds(question)
            if short and await self._needs(blocked + self._stopped_grants(short), question, why):
                if await self._release_first(self._is_read_by_caller, short, Hold.revoke):
                    return True
                self._deadlock = next(map(_unfinished, self._stopped_holds()), None)
        elif await self._needs(blocked, question, why):
            self._deadlock = _DEADLOCK
        return False

    def _stopped_grants(self, short: set[str]) -> list[Allocation]:
        """Return the grants that this request, or one that waits for at least as much, has stopped."""
        asked = self._request.resources
        kinds = short.intersection(asked) or asked
        guards = filter(None, (each() for each in _WAITING.keyrefs()))
        peers = [
            each
            for each in guards
            if all(each._request.resources.get(kind, 0) >= asked[kind] for kind in kinds)
        ]

        def is_stopped(hold: Hold) -> bool:
            # Readers that never wait are never queued together, so each would be refused for the others' iterators.
            is_idle = not self._may_wait and hold.state is State.BETWEEN_ITEMS
            return is_idle or any(each._is_stopped_by_caller(hold) for each in (self, *peers))

        stopped = filter(is_stopped, self._rival_holds())
        return list(filter(None, (hold.allocation for hold in stopped)))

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

    async def _needs(
        self, grants: list[Allocation], question: allocator_pb2.ExplainRequest, why: Refusal
    ) -> bool:
        """Return whether the request cannot start before one of these grants ends."""
        trackers = [tracker for each in dict.fromkeys(grants) for tracker in each._trackers]
        held = [tracker.message for tracker in trackers if tracker.is_held]
        if not held:
            return False
        answer = await _explain(self._session, question)
        for _ in range(_READS_MAX):
            if not (short := self._kinds_in(answer)):
                return False
            if not (alone := short & await self._kinds_held_alone(held, question.request_id, why)):
                break
            # Another holder may have released between the two reads. A pending request would have taken its place.
            earlier, answer = answer, await _explain(self._session, question)
            is_consistent = question.request_id or answer.index == earlier.index
            if is_consistent and alone & self._kinds_in(answer):
                return True
        tokens = {each.id: each.fencing_token for each in held}
        return await self._is_stuck(why, tokens)

    async def _needs_in_block(self, grants: list[Allocation], why: Refusal) -> bool:
        """Return whether the request fits beside its caller's blocks, but not beside these grants too."""
        held = (tracker.message for each in grants for tracker in each._trackers)
        tokens = {each.id: each.fencing_token for each in held}
        blocks = tokens_of_blocks(self._request.agent_id)
        blocks = {each: blocks[each] for each in blocks.keys() - tokens}
        if not blocks:
            return False
        return await self._is_stuck(why, blocks | tokens) and not await self._is_stuck(why, blocks)

    async def _is_stuck(self, why: Refusal, tokens: dict[int, int]) -> bool:
        """Return whether the request could not start beside these grants, even if all others ended."""
        placed = self.context.as_placed(self._request)
        return await name_deadlock(self._session.client, placed, why, tokens) is not None

    async def _kinds_held_alone(
        self, held: list[types_pb2.Allocation], request_id: int, why: Refusal
    ) -> set[str]:
        """Return the kinds that only `held` uses. Unlike a listing, totals include other tenants."""
        client = self._session.client
        if why.code == "QUOTA_EXCEEDED":  # Only the holders that are charged to it matter.
            agent_type = self._request.agent_type or held[0].agent_type
            if request_id:
                found = await client.allocator.get(allocator_pb2.GetRequest(id=request_id))
                agent_type = found.allocation.agent_type
            held = [each for each in held if each.agent_type == agent_type]
            if len(held) + members_needed(self._request) <= why.numbers.get("limit", 0):
                return set()  # Holders of other kinds fill the limit on allocations.
            question = quotas_pb2.GetQuotaUsageRequest(agent_type=agent_type)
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
        return self._kinds_in(await _explain(self._session, question))

    def _kinds_in(self, answer: allocator_pb2.ExplainResponse) -> set[str]:
        """Return the kinds that keep the request from starting; all of them if no blocker has one."""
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


def _unfinished(hold: Hold) -> Refusal:
    """Describe the deadlock with a result that has begun, and so keeps its grant."""
    if hold.future is None:
        result = "result"
        remedy = "finish or close that result before this call"
    elif hold.is_working:
        result = "task"
        remedy = "make this call outside that task, or call the undecorated function"
    else:
        result = "future"
        remedy = (
            "complete or cancel that future before this call; if a worker completes it, create it "
            "with the executor's submit, or call its set_running_or_notify_cancel()"
        )
    message = (
        f"deadlock: the resources are held for the unfinished {result} that {hold.name} returned"
    )
    return Refusal("NO_CAPACITY", message, field="requires", remedy=remedy)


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
    if question.HasField("request"):
        name_lost_grants(question.request, is_in_block_of)
    return await session.client.allocator.explain(question)


def _kinds(allocation: Allocation | None) -> set[str]:
    return set(allocation.allocated_resources) if allocation else set()
