"""The stub of the Throttle service."""

import copy
import os

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.timers import loop_time
from raftalloc.client.stubs import generated


class ThrottleService(generated.ThrottleService):
    """Rate limits and circuit breakers. See `Client` for common arguments and errors."""

    def __init__(self, caller: Caller, credentials_id: int = 0) -> None:
        super().__init__(caller)
        self.credentials_id = credentials_id
        """Equal among the clients of this process that have the same token and certificate."""

    def is_outage(self, waited_s: float) -> bool:
        """Return whether the client's failures explain a reply that is this late."""
        return self._caller.outages.explains_wait(waited_s)

    async def acquire(
        self, request: throttle_pb2.AcquireRequest, *, timeout: float | None = None
    ) -> throttle_pb2.AcquireResponse:
        """Admit one call, waiting for up to `wait_ms` in addition to `timeout`."""
        request = copy.copy(request)
        request.permit_id = request.permit_id or os.urandom(16).hex()  # Makes retries safe.
        deadline = loop_time() + request.wait_ms / 1000
        while True:
            response = await self._caller.write(
                self._method("Acquire"), request, throttle_pb2.AcquireResponse, timeout=timeout
            )
            # The server ends the wait at the deadline of the attempt, which may be earlier.
            request.wait_ms = int((deadline - loop_time()) * 1000)
            is_too_late = request.wait_ms <= response.throttled.earliest_ms
            if response.granted or is_too_late or response.throttled.reason == "BILLING":
                return response
            await self._caller.backoff(0)

    async def settle(
        self, request: throttle_pb2.SettleRequest, *, timeout: float | None = None
    ) -> throttle_pb2.SettleResponse:
        """Report the actual cost and the outcome of a call that `acquire` admitted."""
        return await self._caller.write(
            self._method("Settle"), request, throttle_pb2.SettleResponse, timeout=timeout
        )

    async def draw(
        self, request: throttle_pb2.DrawRequest, *, timeout: float | None = None, delay: float = 0
    ) -> throttle_pb2.DrawResponse:
        """Settle, renew and extend a hold. It may wait `delay` seconds to share a log entry."""
        return await self._caller.write(
            self._method("Draw"), request, throttle_pb2.DrawResponse, timeout=timeout, delay=delay
        )

    async def await_turn(
        self, request: throttle_pb2.AwaitTurnRequest, *, timeout: float | None = None
    ) -> throttle_pb2.AwaitTurnResponse:
        """Wait until a sleeping holder should request tokens. `timeout` bounds an outage, not the wait."""
        return await self._caller.long_polls.poll(
            self._method("AwaitTurn"),
            request,
            throttle_pb2.AwaitTurnResponse,
            wait=request.wait_ms / 1000,
            timeout=timeout,
        )
