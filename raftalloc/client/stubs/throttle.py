"""The stub of the Throttle service."""

from __future__ import annotations

import copy
import os

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.rpc.retry import loop_time
from raftalloc.client.stubs.base import Service


class ThrottleService(Service):
    """Rate limits and circuit breakers. See `Client` for common arguments and errors."""

    path = "Throttle"

    async def set_limit(
        self, request: throttle_pb2.SetLimitRequest, *, timeout: float | None = None
    ) -> throttle_pb2.SetLimitResponse:
        """Create or replace a limit."""
        return await self._caller.write(
            self._method("SetLimit"), request, throttle_pb2.SetLimitResponse, timeout=timeout
        )

    async def get_limit(
        self,
        request: throttle_pb2.GetLimitRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> throttle_pb2.GetLimitResponse:
        """Return a limit and its current levels."""
        return await self._read(
            "GetLimit", request, throttle_pb2.GetLimitResponse, timeout=timeout, stale=stale
        )

    async def list_limits(
        self,
        request: throttle_pb2.ListLimitsRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> throttle_pb2.ListLimitsResponse:
        """List the limits of one provider, or of all."""
        return await self._read(
            "ListLimits",
            request or throttle_pb2.ListLimitsRequest(),
            throttle_pb2.ListLimitsResponse,
            timeout=timeout,
            stale=stale,
        )

    async def delete_limit(
        self, request: throttle_pb2.DeleteLimitRequest, *, timeout: float | None = None
    ) -> throttle_pb2.DeleteLimitResponse:
        """Delete one limit."""
        return await self._caller.write(
            self._method("DeleteLimit"), request, throttle_pb2.DeleteLimitResponse, timeout=timeout
        )

    async def resume_provider(
        self, request: throttle_pb2.ResumeProviderRequest, *, timeout: float | None = None
    ) -> throttle_pb2.ResumeProviderResponse:
        """Clear a provider's billing block, pause, open breaker and rate cut."""
        return await self._caller.write(
            self._method("ResumeProvider"),
            request,
            throttle_pb2.ResumeProviderResponse,
            timeout=timeout,
        )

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
            if response.granted or request.wait_ms <= 0 or response.throttled.reason == "BILLING":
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
        self, request: throttle_pb2.DrawRequest, *, timeout: float | None = None
    ) -> throttle_pb2.DrawResponse:
        """Settle, renew and extend a hold. `RateLimiter` is built on this."""
        return await self._caller.write(
            self._method("Draw"), request, throttle_pb2.DrawResponse, timeout=timeout
        )

    async def explain_throttle(
        self,
        request: throttle_pb2.ExplainThrottleRequest,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> throttle_pb2.ExplainThrottleResponse:
        """Report whether a call would be admitted now and, if not, why."""
        return await self._read(
            "ExplainThrottle",
            request,
            throttle_pb2.ExplainThrottleResponse,
            timeout=timeout,
            stale=stale,
        )
