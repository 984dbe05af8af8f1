"""Send a workload's requests on schedule, with several calls in flight.

Each batch holds the requests that became due since the last poll. If the cluster is slower than the
trace, batches grow to their limits and are sent late, but still in order.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.model.commands import Allocate
from raftalloc.replay.live.connection import Connection
from raftalloc.replay.traces.workload import Submission, Workload

COMMANDS_MAX: Final = 256
"""Requests per call; well below the window of an idempotency session."""
MEMBERS_MAX: Final = 250
"""Tasks per request and per call. Applying an entry blocks the replica, and must take less than an
election timeout.
"""
CALLS_MAX: Final = 4
"""Calls in flight. The leader may merge them into one entry."""
POLL_INTERVAL_S: Final = 0.02
"""Minimum sleep between polls. Requests due within it may share a call."""

ResponseCallback = Callable[[Submission, allocator_pb2.AllocateResponse], None]
"""Called with each submission and its response."""


class Pacer:
    """Sends one workload at a given speed.

    Attributes:
        max_lag_s: The longest delay of a call past its due time.
        sent_ms: Trace time of the last submission sent.
    """

    def __init__(
        self,
        connection: Connection,
        workload: Workload,
        *,
        speed: float,
        on_response: ResponseCallback,
    ) -> None:
        self.max_lag_s = 0.0
        self.submitted = 0
        self.sent_ms = 0
        self._connection = connection
        self._submissions = workload.submissions
        self._speed = speed
        self._on_response = on_response
        self._call_slots = asyncio.Semaphore(CALLS_MAX)
        self._calls: set[asyncio.Task[None]] = set()

    async def send_all(self, stop: asyncio.Event) -> bool:
        """Send all requests and await the responses; return False if stopped early.

        An error from any call propagates.
        """
        start_time = asyncio.get_running_loop().time()
        position = 0
        try:
            while position < len(self._submissions) and not stop.is_set():
                self._raise_failures()
                elapsed_s = asyncio.get_running_loop().time() - start_time
                due_s = self._submissions[position].at_ms / 1000 / self._speed
                if due_s > elapsed_s:
                    await sleep_unless_stopped(stop, max(POLL_INTERVAL_S, due_s - elapsed_s))
                    continue
                self.max_lag_s = max(self.max_lag_s, elapsed_s - due_s)
                end = self._batch_end(position, elapsed_s * self._speed * 1000)
                await self._call_slots.acquire()
                self._start(self._submissions[position:end])
                self.sent_ms = self._submissions[end - 1].at_ms
                position = end
            await self._finish()
        finally:
            for call in self._calls:
                call.cancel()
            await asyncio.gather(*self._calls, return_exceptions=True)
        return position == len(self._submissions)

    def _batch_end(self, first: int, now_ms: float) -> int:
        """Return the end of the batch at `first`, bounded by due time and the size limits."""
        end = first
        members = 0
        while end < len(self._submissions) and end - first < COMMANDS_MAX:
            submission = self._submissions[end]
            members += submission.command.count
            if submission.at_ms > now_ms or (end > first and members > MEMBERS_MAX):
                break
            end += 1
        return end

    def _start(self, batch: Sequence[Submission]) -> None:
        call = asyncio.create_task(self._send(batch))
        self._calls.add(call)
        call.add_done_callback(lambda _: self._call_slots.release())

    async def _send(self, batch: Sequence[Submission]) -> None:
        """Send one batch. The client retries it idempotently."""
        requests = [build_request(submission.command, self._speed) for submission in batch]
        if len(requests) == 1:
            responses = [await self._connection.allocator.allocate(requests[0])]
        else:
            batch_request = allocator_pb2.AllocateBatchRequest(requests=requests)
            responses = list(
                (await self._connection.allocator.allocate_batch(batch_request)).responses
            )
        for submission, response in zip(batch, responses, strict=True):
            self.submitted += submission.command.count
            self._on_response(submission, response)

    def _raise_failures(self) -> None:
        """Raise the error of any call that exhausted its retries, which ends the replay."""
        for call in [call for call in self._calls if call.done()]:
            self._calls.discard(call)
            call.result()

    async def _finish(self) -> None:
        while self._calls:
            await asyncio.wait(self._calls, return_when=asyncio.FIRST_COMPLETED)
            self._raise_failures()


async def sleep_unless_stopped(stop: asyncio.Event, seconds: float) -> None:
    """Sleep for `seconds` or until `stop` is set."""
    try:
        async with asyncio.timeout(seconds):
            await stop.wait()
    except TimeoutError:
        return


def build_request(command: Allocate, speed: float) -> allocator_pb2.AllocateRequest:
    """Convert a command to an API request, scaling its duration by the replay speed."""
    duration_ms = max(1, round(command.duration_ms / speed)) if command.duration_ms else 0
    return allocator_pb2.AllocateRequest(
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        workflow_id=command.workflow_id,
        priority=command.priority,  # type: ignore[arg-type]  # same enum values as the core
        resources=dict(command.demand),
        gpu_models=command.gpu_models,
        count=command.count,
        gang=command.gang,
        duration_ms=duration_ms,
        wait_ms=command.wait_ms,
        policy=command.policy,  # type: ignore[arg-type]  # same enum values as the core
    )
