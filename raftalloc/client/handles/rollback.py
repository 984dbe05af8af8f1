"""Undo the requests, grants and reservations that no caller will receive or release.

A rollback retries through any outage until its manager closes. It runs on the manager's own loop,
because the caller's may end first.
"""

import asyncio
import concurrent.futures
import logging
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, reservations_pb2, types_pb2
from raftalloc.client.handles.cleanup import CLEANUP_TIMEOUT_S
from raftalloc.client.handles.members import call_each
from raftalloc.client.handles.pending import GONE_CODES, ever_queued_part, live_members, withdraw
from raftalloc.client.handles.replacements import release_with_replacements, with_replacements
from raftalloc.client.rpc.idempotency import KEY_EXPIRED
from raftalloc.client.rpc.long_polls import long_poll_backoff
from raftalloc.errors import (
    Forbidden,
    OutcomeUnknown,
    RaftallocError,
    Rejected,
    ReplicaFailed,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from raftalloc.client.client import Client
    from raftalloc.client.rpc.receipts import Receipt

Rollback = concurrent.futures.Future[None]

_ALLOCATE: Final = "/raftalloc.api.v1.Allocator/Allocate"
_RESERVE: Final = "/raftalloc.api.v1.Reservations/Reserve"
_RESENDS_MAX: Final = 16
"""Repeated writes are not batched, and must not swamp a cluster that is recovering."""

_log = logging.getLogger(__name__)


class Rollbacks:
    """The rollbacks of one manager. Create and close it on one loop; start them from any."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._resends = asyncio.Semaphore(_RESENDS_MAX)
        self._is_closed = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self.running: dict[Rollback, bool] = {}
        """For each rollback, whether a lease would end its grant anyway."""

    def undo_request(self, request: allocator_pb2.AllocateRequest, receipt: Receipt) -> Rollback:
        """Withdraw a request's pending members, and release its granted ones."""
        return self._start(
            partial(self._undo_request, request, receipt, receipt.stop_sending()),
            f"a request of agent {request.agent_id}",
            has_lease=bool(request.lease_ttl_ms),
        )

    def undo_reservation(self, workflow_id: str, receipt: Receipt) -> Rollback:
        return self._start(
            partial(self._undo_reservation, receipt),
            f"a reservation of workflow {workflow_id}",
            commands="`raftalloc reservation list`, and cancel it",
        )

    def release(self, members: Sequence[types_pb2.Allocation]) -> Rollback:
        """Release one or more members of a request."""
        first, *others = members
        return self._start(
            partial(call_each, members, self._release),
            f"allocation {first.id}" + (f" and {len(others)} more" if others else ""),
            has_lease=bool(first.lease_ttl_ms),
        )

    async def close(self, timeout: float) -> None:
        """Wait for the rollbacks, up to `timeout` seconds for those without a lease. End the rest."""
        await wait_for_rollbacks(self.running.copy(), CLEANUP_TIMEOUT_S)
        unleased = [each for each, has_lease in self.running.copy().items() if not has_lease]
        await wait_for_rollbacks(unleased, max(0, timeout - CLEANUP_TIMEOUT_S))
        self._is_closed = True
        for rollback in self.running.copy():
            rollback.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLEANUP_TIMEOUT_S)

    def _start(
        self,
        attempt: Callable[[], Awaitable[None]],
        subject: str,
        *,
        has_lease: bool = False,
        commands: str = "`raftalloc allocation list`, and release it",
    ) -> Rollback:
        def finish(rollback: Rollback) -> None:
            del self.running[rollback]
            if cause := "the client closed first" if rollback.cancelled() else rollback.exception():
                remedy = "its lease will expire" if has_lease else f"look for it with {commands}"
                _log.warning("could not clean up %s: %s; %s", subject, cause, remedy)

        if self._is_closed:
            rollback = Rollback()
            rollback.cancel()
        else:
            rollback = asyncio.run_coroutine_threadsafe(self._run(attempt), self._loop)
        self.running[rollback] = has_lease
        rollback.add_done_callback(finish)
        return rollback

    async def _run(self, attempt: Callable[[], Awaitable[None]]) -> None:
        """Record the task for `close`, because a cancelled `Rollback` is done before its task is."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await _retry(attempt)

    async def _learn_outcome(self, receipt: Receipt, method: str, response_type: type[Any]) -> None:
        """Repeat a write whose outcome is unknown. A read could miss one that is still in transit."""
        if not receipt.is_unknown:
            return
        try:
            async with self._resends:
                await self._fence(receipt.request)
                caller = self._client._caller
                receipt.response = await caller.write(method, receipt.request, response_type)
        except Rejected as error:
            if error.code == KEY_EXPIRED:
                raise _forgotten() from error
        receipt.settle(receipt.response)

    async def _fence(self, write: Any) -> None:
        """Use up a write's sequence number, so that repeating it can only replay an outcome.

        Otherwise a write that never arrived would run now, and could preempt other work.
        """
        idempotency = write.idempotency
        # Sessions and requests share one series of IDs, so this cancels nothing.
        no_op = allocator_pb2.CancelRequest(
            request_id=idempotency.session,
            agent_id=write.agent_id or write.workflow_id,
            idempotency=idempotency,
        )
        with suppress(Rejected, Forbidden):
            await self._client.allocator.cancel(no_op)

    async def _undo_request(
        self,
        request: allocator_pb2.AllocateRequest,
        receipt: Receipt,
        sent: concurrent.futures.Future[None],
    ) -> None:
        await asyncio.wrap_future(sent)
        await self._learn_outcome(receipt, _ALLOCATE, allocator_pb2.AllocateResponse)
        if (response := receipt.response) is None or receipt.is_foreign:
            return
        if response.rejected.code == KEY_EXPIRED:
            raise _forgotten()
        allocations = response.granted.allocations
        if (queued := ever_queued_part(request, response)) is not None:
            was_pending = await withdraw(self._client, queued.request_id, request.agent_id)
            # On a slow leader, needless reads would hold up those that free a grant.
            if was_pending and request.count <= 1 and not request.terms.roles:
                return
            allocations = await live_members(self._client, queued.request_id, request.agent_id)
            allocations = await with_replacements(
                self._client, allocations, queued.request_id, request.count
            )
        # A member that has migrated or expired may have left a replacement.
        remaining = [
            each
            for each in allocations
            if each.end_reason in ("MIGRATED", "LEASE_EXPIRED") or each.state != each.STATE_ENDED
        ]
        await call_each(remaining, self._release)

    async def _undo_reservation(self, receipt: Receipt) -> None:
        await self._learn_outcome(receipt, _RESERVE, reservations_pb2.ReserveResponse)
        if receipt.response is None:
            return
        request = reservations_pb2.CancelReservationRequest(id=receipt.response.reservation.id)
        try:
            await self._client.reservations.cancel(request)
        except Rejected as error:
            if error.code not in (*GONE_CODES, "UNKNOWN_RESERVATION"):
                raise

    async def _release(self, allocation: types_pb2.Allocation) -> None:
        await release_with_replacements(self._client, allocation)


async def wait_for_rollbacks(rollbacks: Iterable[Rollback], timeout: float) -> None:
    """Wait up to `timeout` seconds. The rollbacks continue afterwards, or if this is cancelled."""
    if futures := list(map(asyncio.wrap_future, rollbacks)):
        # Gathering retrieves the failures, which are logged elsewhere.
        await asyncio.wait([asyncio.gather(*futures, return_exceptions=True)], timeout=timeout)


async def _retry(attempt: Callable[[], Awaitable[None]]) -> None:
    for failures in count():
        try:
            await attempt()
        except (Unavailable, OutcomeUnknown, ReplicaFailed, Rejected) as error:
            if isinstance(error, Rejected) and error.code != KEY_EXPIRED:
                raise
            await long_poll_backoff(failures)
        else:
            return


def _forgotten() -> RaftallocError:
    return RaftallocError("the cluster no longer knows its outcome")
