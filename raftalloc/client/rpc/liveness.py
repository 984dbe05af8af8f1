"""Fail over early from an unresponsive replica.

A paused or partitioned replica keeps its connections open, so calls would wait for the full attempt
timeout. After `PROBE_AFTER_S` of silence with calls in flight, the client queries the other
replicas. If they report a different leader, the calls are aborted and retried there with the same
idempotency. Otherwise they keep waiting: the replica may just be busy, and retries would add load.

Silence on a stream is normal, so after `STREAM_IDLE_S` the client first queries the replica itself.
The stream moves only if that replica is unresponsive or leaderless and another one names a leader.

The queries are frequent at first, when a failover is likely to complete, and then slow down, because
some calls are simply long. The periodic check runs only while calls or streams are in flight.

Only a busy client queries early. A cluster can have thousands of others, whose queries and new
connections would turn a short delay into an overload. They query one peer at a time, and later still while
they are connecting or the replica is slow, unless a lease would expire meanwhile.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from raftalloc.api.multiplex import REPLY_WAIT
from raftalloc.api.v1 import admin_pb2
from raftalloc.client.rpc.local_health import is_late
from raftalloc.client.rpc.status import DELAY
from raftalloc.client.rpc.timers import due_time
from raftalloc.errors import OutcomeUnknown, RaftallocError
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence

    from raftalloc.client.rpc.routing import Router
    from raftalloc.client.rpc.transport import Transport


CHECK_INTERVAL_S: Final = 0.1
PROBE_AFTER_S: Final = 0.15
"""The shortest failover, with the default Raft timeouts, from a host that has gone silent."""
PATIENT_PROBE_AFTER_S: Final = 0.75
"""Just over the longest such failover."""
UNNOTICED_WAIT_MS: Final = 500
"""How long the leader can hold a reply without causing such a query."""
FIRST_PROBE_AFTER_S: Final = 3.0
"""The same before a replica's first response, since new clients queue for their handshakes."""
SLOW_RESPONSE_FACTOR: Final = 8
PATIENT_PROBE_TIMEOUT_S: Final = 2.0
PATIENT_INTERVAL_FRACTION: Final = 1.0
PATIENT_INTERVAL_S_MAX: Final = 2.0
BUSY_CALLS: Final = 8
BUSY_WINDOW_S: Final = 2.0
"""A client is busy if it has made `BUSY_CALLS` calls within this time."""
PROBE_INTERVAL_FRACTION: Final = 0.15
"""The time between queries, as a fraction of the silence so far."""
PROBE_INTERVAL_S_MAX: Final = 0.5
PROBE_TIMEOUT_S: Final = 0.5
TERM_MEMORY_S: Final = 5.0
"""How long reports from earlier terms are ignored. A cluster that is created anew restarts at 1."""
STREAM_IDLE_S: Final = 0.7
STREAM_PROBE_TIMEOUT_S: Final = 0.3
_RESUMABLE_STREAM: Final = "/Watch"
_STATUS: Final = "/raftalloc.api.v1.Admin/Status"


class LivenessProbe:
    """Creates transports and monitors their calls. Bound to one event loop."""

    def __init__(
        self,
        connect: Callable[[str], Transport],
        now: Callable[[], float],
        timeout: float = math.inf,
    ) -> None:
        """Take a factory for the underlying transports, a monotonic clock and the client's timeout."""
        self._first_probe_after_s = min(FIRST_PROBE_AFTER_S, timeout / 3)
        self._connect = connect
        self._now = now
        self._router: Router | None = None
        self._transports: dict[str, Transport] = {}
        self._in_flight: dict[str, dict[asyncio.Timeout, float]] = {}
        self._patient: dict[str, dict[asyncio.Timeout, float]] = {}
        self._call_times: deque[float] = deque(maxlen=BUSY_CALLS)
        self._stream_reads: dict[str, dict[asyncio.Timeout, float]] = {}
        self._last_response_at: dict[str, float] = {}
        self._response_s: dict[str, float] = {}
        """A decaying maximum of each replica's response times."""
        self._peer_turn = 0
        self._probes: dict[tuple[str, str], asyncio.Task[None]] = {}
        """Queries in flight, by (silent replica, queried replica)."""
        self._next_probe_at: dict[str, float] = {}
        self._latest_term = (0, 0.0)  # (term, time reported)
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def attach(self, router: Router) -> None:
        """Set the router that supplies endpoints and receives leader changes."""
        self._router = router
        router.before_close.append(self.close)

    def connect(self, address: str) -> Transport:
        """Create a monitored transport to a replica."""
        inner = self._transports[address] = self._connect(address)
        return _MonitoredTransport(self, address, inner)

    async def monitor[T](
        self,
        address: str,
        start: Callable[[], Awaitable[T]],
        *,
        is_stream: bool = False,
        is_background: bool = False,
        grace_s: float = 0,
    ) -> T:
        """Await a call or a stream's next message. Raises `OutcomeUnknown` if it is aborted.

        The first `grace_s` seconds do not count as silence.
        """
        is_eager = not (is_stream or is_background) and self._count_call()
        calls = self._in_flight if is_eager else self._patient
        waits = (self._stream_reads if is_stream else calls).setdefault(address, {})
        is_abandoned = False
        try:
            async with asyncio.timeout(None) as scope:
                waits[scope] = self._now() + grace_s
                self._schedule_check(
                    CHECK_INTERVAL_S if is_eager else min(PATIENT_PROBE_AFTER_S, STREAM_IDLE_S)
                )
                try:
                    response = await start()
                    if not (is_eager or is_stream or is_background):
                        earlier_s = self._response_s.get(address, 0.0)
                        self._response_s[address] = max(self._now() - waits[scope], earlier_s / 2)
                    elif not is_stream:
                        self._response_s[address] = self._response_s.get(address, 0.0) / 2
                    return response
                except asyncio.CancelledError:
                    is_abandoned = True
                    raise
                finally:
                    del waits[scope]
                    if not is_abandoned:
                        self._last_response_at[address] = self._now()
        except TimeoutError as error:
            raise OutcomeUnknown(
                f"{address} is not responding and another replica is now the leader"
            ) from error

    async def disconnect(self, address: str) -> None:
        """Forget a replica whose transport is closing."""
        for by_address in (
            self._transports,
            self._in_flight,
            self._patient,
            self._stream_reads,
            self._last_response_at,
            self._response_s,
            self._next_probe_at,
        ):
            by_address.pop(address, None)
        await _cancel_and_wait([task for key, task in self._probes.items() if address in key])

    async def close(self) -> None:
        """Stop probing, even if calls are still in flight."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await _cancel_and_wait(list(self._probes.values()))

    def _count_call(self) -> bool:
        """Record a call, and return whether the client is busy."""
        times = self._call_times
        times.append(self._now())
        return len(times) == BUSY_CALLS and times[-1] - times[0] < BUSY_WINDOW_S

    def _schedule_check(self, delay_s: float) -> None:
        loop = asyncio.get_running_loop()
        if self._closed or (self._timer and due_time(self._timer) <= loop.time() + delay_s):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_later(delay_s, self._check_stalled)

    def _check_stalled(self) -> None:
        """Start a probe for each replica whose oldest call or stream has stalled."""
        is_starved = self._timer is not None and is_late(self._timer)
        self._timer = None
        now = self._now()
        due_times = []
        for by_address, limit_s, probe in (
            (self._in_flight, PROBE_AFTER_S, self._probe_peers),
            (self._patient, PATIENT_PROBE_AFTER_S, self._probe_one_peer),
            (self._stream_reads, STREAM_IDLE_S, self._probe_stream),
        ):
            for address, waits in by_address.items():
                if not waits:
                    continue
                since = max(min(waits.values()), self._last_response_at.get(address, 0.0))
                due_at = max(since + limit_s, self._next_probe_at.get(address, 0.0))
                is_patient = by_address is self._patient
                if is_patient:
                    due_at = max(due_at, self._patient_until(address, since))
                if now >= due_at:
                    if not (is_patient and is_starved):
                        probe(address)
                    interval_s = min(PROBE_INTERVAL_FRACTION * (now - since), PROBE_INTERVAL_S_MAX)
                    if is_patient and not self._in_flight.get(address):
                        interval_s = min(
                            PATIENT_INTERVAL_FRACTION * (now - since), PATIENT_INTERVAL_S_MAX
                        )
                    due_at = self._next_probe_at[address] = now + interval_s
                due_times.append(due_at)
        if due_times:  # A renewal that waits behind these calls can make one due sooner.
            self._schedule_check(min(min(due_times) - now, PATIENT_PROBE_AFTER_S))

    def _patient_until(self, address: str, silent_since: float) -> float:
        """A replica that has been slow may stay silent until the attempt times out, or a lease is at risk."""
        assert self._router is not None
        usual_s = self._response_s.get(address)
        normal_s = self._first_probe_after_s if usual_s is None else SLOW_RESPONSE_FACTOR * usual_s
        return min(silent_since + normal_s, self._router.renewal_deadline)

    def _probe_stream(self, silent: str) -> None:
        assert self._router is not None
        if self._router.addresses != (silent,):
            self._start_query(silent, silent, self._ask_itself)

    def _probe_peers(self, silent: str) -> None:
        """Query each peer on its own, so that one that is also silent delays no other."""
        assert self._router is not None
        for peer in self._router.addresses:
            if peer != silent:
                self._start_query(silent, peer, partial(self._ask_peer, peer, PROBE_TIMEOUT_S))

    def _probe_one_peer(self, silent: str) -> None:
        """Query the same peer for as long as it names a leader, preferring one that is connected."""
        assert self._router is not None
        peers = [each for each in self._router.addresses if each != silent]
        if peers and not any((silent, each) in self._probes for each in peers):
            peers.sort(key=lambda each: each not in self._response_s)
            peer = peers[self._peer_turn % len(peers)]
            self._start_query(silent, peer, partial(self._ask_peer, peer, PATIENT_PROBE_TIMEOUT_S))

    def _start_query(
        self, silent: str, queried: str, ask: Callable[[str], Coroutine[Any, Any, None]]
    ) -> None:
        key = silent, queried
        if key not in self._probes and not self._closed:
            task = asyncio.create_task(ask(silent), name=f"liveness-probe-{queried}")
            self._probes[key] = task
            task.add_done_callback(lambda _: self._probes.pop(key))

    async def _ask_itself(self, address: str) -> None:
        """Check whether the replica behind an idle stream is still part of a working cluster."""
        if await self._query_leader(address, STREAM_PROBE_TIMEOUT_S):
            self._last_response_at[address] = self._now()
        else:
            self._probe_peers(address)

    async def _ask_peer(self, peer: str, timeout: float, silent: str) -> None:
        """Abort calls to the silent replica if the peer reports a different leader."""
        assert self._router is not None
        asked_at = self._now()
        leader = await self._query_leader(peer, timeout)
        self._peer_turn += not leader
        if leader not in ("", silent) and self._last_response_at.get(silent, 0.0) <= asked_at:
            self._router.record_failure(silent)
            self._router.set_leader(leader)
            self._abort_calls(silent)

    async def _query_leader(self, address: str, timeout: float) -> str:
        """Return the leader address known to a replica; empty if unknown, outdated or unreachable."""
        leave_trace()
        assert self._router is not None
        if address not in self._transports:
            self._router.transport(address)
        request = admin_pb2.StatusRequest()
        try:
            status, _ = await self._transports[address].unary(
                _STATUS, request, admin_pb2.StatusResponse, timeout=timeout
            )
        except RaftallocError:
            return ""
        # A deposed leader names itself until it notices.
        term, reported_at = self._latest_term
        if status.term < term and self._now() < reported_at + TERM_MEMORY_S:
            return ""
        self._latest_term = status.term, self._now()
        return status.leader_address

    def _abort_calls(self, address: str) -> None:
        now = asyncio.get_running_loop().time()
        for waits in (self._in_flight, self._patient, self._stream_reads):
            for scope in waits.get(address, ()):
                if not scope.expired():
                    scope.reschedule(now)


async def _cancel_and_wait(tasks: Sequence[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def unmonitored(transport: Transport) -> Transport:
    """Bypass monitoring for a call to a specific replica, where leadership is irrelevant."""
    return transport.inner if isinstance(transport, _MonitoredTransport) else transport


class _MonitoredTransport:
    """A `Transport` that monitors unary calls, and the streams that can resume elsewhere."""

    def __init__(self, probe: LivenessProbe, address: str, inner: Transport) -> None:
        self._probe = probe
        self._address = address
        self.inner = inner

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        """Send a unary call. Raises `OutcomeUnknown` if the probe aborts it."""
        options = dict(metadata)
        return await self._probe.monitor(
            self._address,
            lambda: self.inner.unary(
                method, request, response_type, timeout=timeout, metadata=metadata
            ),
            is_background=DELAY in options or REPLY_WAIT in options,
            grace_s=max(int(options.get(REPLY_WAIT, 0)) - UNNOTICED_WAIT_MS, 0) / 1000,
        )

    def stream[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        responses = self.inner.stream(
            method, request, response_type, timeout=timeout, metadata=metadata
        )
        return self._monitor(responses) if method.endswith(_RESUMABLE_STREAM) else responses

    async def close(self) -> None:
        await self._probe.disconnect(self._address)
        await self.inner.close()

    async def _monitor[Response: Message](
        self, responses: AsyncIterator[Response]
    ) -> AsyncIterator[Response]:
        try:
            while True:
                yield await self._probe.monitor(self._address, responses.__anext__, is_stream=True)
        except StopAsyncIteration:
            return
        finally:
            if isinstance(responses, AsyncGenerator):
                await responses.aclose()
