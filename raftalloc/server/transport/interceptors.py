"""Apply a concurrency limit, request id, deadline and metrics to every call.

An unexpected servicer exception is logged once here and returned as INTERNAL. It does not stop the
replica, because servicers never modify state. An exception in `apply` does stop it; see
`raft/node/member.py`.
"""

import asyncio
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.api.ranks import CRITICAL, ESSENTIAL, HIGH, LOW, MEDIUM
from raftalloc.errors import Forbidden, InvalidRequest, Overloaded, RaftallocError, Unauthenticated
from raftalloc.server.rpc import BULK_BYTES_MIN, REQUEST_ID
from raftalloc.server.status import PassedOn, error_status_code
from raftalloc.server.validation import optional_name
from raftalloc.service.leader.backlog import RANK_NAMES
from raftalloc.service.leader.shedding import RETRY_AFTER_MS_MIN, Load
from raftalloc.service.reads.past_states import QUERY_SECONDS_MAX as PAST_SECONDS_MAX
from raftalloc.telemetry.logs import bind_request, get_logger, is_debug

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator

    from raftalloc.runtime.ports import Clock, Rng
    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.telemetry.metrics import Metrics


CALL_SHARES: Final = {LOW: 0.5, MEDIUM: 1.0, HIGH: 1.25, CRITICAL: 1.5, ESSENTIAL: 2.0}
"""The load at which each rank is shed, as a multiple of the limit on open calls or on their bytes."""
BULK_BYTES_MAX: Final = 32 << 20
"""The limit on the total size of the open large requests. One request may overshoot it."""
LONG_CALL_SECONDS_MAX: Final = 3600.0
_REQUEST_ID_MAX: Final = 64
_EXPECTED_ERRORS: Final = (RaftallocError, PassedOn, TimeoutError)
log = get_logger(__name__)


class CallInterceptor:
    """Wraps every incoming call. Use from one event loop only."""

    def __init__(
        self,
        *,
        metrics: Metrics,
        clock: Clock,
        rng: Rng,
        calls_max: int,
        call_seconds_max: float,
    ) -> None:
        """Shed each rank at its share of `calls_max`; cap unary calls at `call_seconds_max`."""
        self.on_denial: Callable[[Rpc, Call, Exception], None] = lambda *_: None
        """Called for each call that this replica denies, as opposed to a forwarded one."""
        self._metrics = metrics
        self._clock = clock
        self._call_seconds_max = call_seconds_max
        self._calls = Load(calls_max)
        """The open calls, except watches and long polls, which are mostly idle and have their own limit."""
        self._bulk_bytes = Load(BULK_BYTES_MAX)
        """The size of the open large requests. The limit on calls bounds the small ones."""
        self._count = 0
        self._prefix = rng.token(4).hex()

    async def unary[Response](
        self,
        rpc: Rpc,
        call: Call,
        work: Callable[[], Awaitable[Response]],
        get_rank: Callable[[], int] = lambda: MEDIUM,
        request_bytes: int = 0,
    ) -> Response:
        """Run `work` within the call's deadline. `get_rank` is called only under load."""
        with self.track(rpc, call, get_rank, request_bytes):
            async with asyncio.timeout(call.timeout_seconds):
                return await work()

    @contextmanager
    def track(
        self, rpc: Rpc, call: Call, get_rank: Callable[[], int], request_bytes: int
    ) -> Iterator[None]:
        """Limit, count and log the unary call that the block runs. It must enforce the timeout."""
        bulk_bytes = request_bytes if request_bytes > BULK_BYTES_MIN else 0
        if call.refusal is None:
            self._check(self._calls, call, 1, get_rank)
            if bulk_bytes:
                self._check(self._bulk_bytes, call, bulk_bytes, get_rank)
        self._admit(call)
        max_seconds = self._call_seconds_max
        if rpc.supports_history:  # Rebuilding a historical state can take longer.
            max_seconds = max(max_seconds, PAST_SECONDS_MAX)
        elif rpc.long_running:
            max_seconds = max(max_seconds, LONG_CALL_SECONDS_MAX)
        if call.timeout_seconds is None or call.timeout_seconds > max_seconds:
            call.timeout_seconds = max_seconds
        if not rpc.long_poll:
            self._calls.add(call.sender, 1)
        if bulk_bytes:
            self._bulk_bytes.add(call.sender, bulk_bytes)
        code = "CANCELLED"
        try:
            yield
            code = "OK"
        except Exception as error:
            code = self._record_failure(rpc, call, error)
            raise
        finally:
            if not rpc.long_poll and call.held_at is None:
                self._calls.add(call.sender, -1)
            if bulk_bytes:
                self._bulk_bytes.add(call.sender, -bulk_bytes)
            self._finish(rpc, call, code)

    async def stream[Response](
        self, rpc: Rpc, call: Call, work: AsyncGenerator[Response]
    ) -> AsyncGenerator[Response]:
        """Yield the responses of `work`, without a deadline."""
        self._check(self._calls, call, 1, lambda: MEDIUM)
        is_watch = rpc.name.startswith("Events/Watch")
        self._admit(call)
        self._calls.add(call.sender, int(not is_watch))
        code = "CANCELLED"
        try:
            async with aclosing(work):
                async for response in work:
                    yield response
            code = "OK"
        except Exception as error:
            code = self._record_failure(rpc, call, error)
            raise
        finally:
            self._calls.add(call.sender, -int(not is_watch))
            self._finish(rpc, call, code)

    def record_held_reply(self, call: Call) -> None:
        """Stop counting and timing a call that only waits, or a queue would look like an overload."""
        call.held_at = self._clock.monotonic()
        self._calls.add(call.sender, -1)

    def limit_forwarded_wait(self, call: Call) -> None:
        """Let the leader hold a reply only far below the call limit, since a follower counts it as load."""
        if self._calls.total < self._calls.limit * CALL_SHARES[LOW] / 2:
            call.is_timed = False
        else:
            call.metadata = {**call.metadata, REPLY_WAIT: "0"}

    def record_forward(self, rpc: Rpc) -> None:
        self._metrics.rpc_forwarded(rpc.name)

    def new_id(self) -> str:
        """Return an id for a request or stream, distinct from those of other replicas."""
        self._count += 1
        return f"{self._prefix}-{self._count}"

    def _check(self, load: Load, call: Call, amount: int, get_rank: Callable[[], int]) -> None:
        """Raise Overloaded if a call that adds `amount` to a load must be shed."""
        if load.total < load.limit * CALL_SHARES[LOW]:
            return
        rank = get_rank()
        threshold = load.threshold(CALL_SHARES[rank], call.sender, amount)
        if load.total < threshold:
            return
        name = RANK_NAMES[rank]
        self._metrics.record_shed(name)
        if load is self._calls:
            limit = f"{threshold:.0f} concurrent calls for {name} work (limits.concurrent_calls)"
        else:
            limit = f"{threshold / 2**20:.0f} MiB of large requests in progress for {name} work"
        raise Overloaded(
            f"this replica is at its limit of {limit}; try again in {RETRY_AFTER_MS_MIN} ms",
            retry_after=RETRY_AFTER_MS_MIN / 1000,
        )

    def _admit(self, call: Call) -> None:
        """Count a call as open, assign its request id and record its start time."""
        supplied_id = call.metadata.get(REQUEST_ID, "")
        if isinstance(supplied_id, str) and supplied_id:
            call.request_id = optional_name(REQUEST_ID, supplied_id)[:_REQUEST_ID_MAX]
        else:
            call.request_id = self.new_id()
        bind_request(request_id=call.request_id, principal=call.principal)
        self._metrics.rpc_started()
        call.started_at = self._clock.monotonic()

    def _record_failure(self, rpc: Rpc, call: Call, error: Exception) -> str:
        """Log a failed call and return the name of its status code."""
        # The intake loop identifies a token's principal in another context.
        bind_request(request_id=call.request_id, principal=call.principal)
        code = error.status.code if isinstance(error, PassedOn) else error_status_code(error)
        if isinstance(error, InvalidRequest):
            self._metrics.record_invalid_request()
        elif isinstance(error, Forbidden | Unauthenticated):
            self.on_denial(rpc, call, error)
        if not isinstance(error, _EXPECTED_ERRORS):
            log.exception("call failed", method=rpc.name, audit=rpc.audit)
        elif is_debug():
            log.debug(
                "call rejected", method=rpc.name, audit=rpc.audit, code=code.name, why=str(error)
            )
        return code.name

    def _finish(self, rpc: Rpc, call: Call, code: str) -> None:
        ended_at = self._clock.monotonic() if call.held_at is None else call.held_at
        seconds = ended_at - call.started_at
        is_timed = call.is_timed and not rpc.long_poll
        self._metrics.rpc_done(rpc.name, code, seconds if is_timed else None)
        if is_debug():
            log.debug(
                "call",
                method=rpc.name,
                audit=rpc.audit,
                code=code,
                milliseconds=round(seconds * 1000, 3),
            )
