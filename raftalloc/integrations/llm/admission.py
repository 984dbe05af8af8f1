"""Follow one call's attempts to get a permit, which share its timeout."""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.throttle.refusals import MODEL_NOT_ALLOWED
from raftalloc.errors import Rejected
from raftalloc.integrations.llm.refusals import explain_rejection
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc import Permit, RateLimiter
    from raftalloc.integrations.llm.call import Quote

PROBE_POLL_SECONDS: Final = 0.5
PROBE_WAIT_SECONDS_MAX: Final = 60.0
_HALF_OPEN: Final = " is half-open after "
"""In every release, only the message tells a running probe from a breaker that is about to admit one."""

_clock: Final = SystemClock()


class Admission:
    """Allows another attempt after pricing that was out of date, and while another call probes the provider."""

    def __init__(self, limit: str, timeout: float | None) -> None:
        self._limit = limit
        self._timeout = timeout
        self._started_at = _clock.monotonic()
        self._unpriced: Rejected | None = None
        self._probed_since: float | None = None
        self.is_model_refused = False
        """Whether the cluster has a list of models that the limiter had not seen."""

    def time_left(self) -> float | None:
        if self._timeout is None:
            return None
        return max(self._timeout - (_clock.monotonic() - self._started_at), 0)

    def acquire_arguments(self, quote: Quote) -> dict[str, Any]:
        """Return the arguments of `RateLimiter.acquire`. Raises `Rejected` if the model still has no price."""
        arguments = quote.acquire_arguments()
        if self._unpriced and arguments["usage"].least.cost_nanos is None:
            raise explain_rejection(self._unpriced, quote, self._limit)
        arguments["timeout"] = self.time_left()
        return arguments

    def probe_delay(self, error: Rejected) -> float:
        """Return the seconds to wait for a running probe, which can outlast an SDK's retries, or 0 to fail."""
        if error.code != "CIRCUIT_OPEN" or _HALF_OPEN not in str(error):
            return 0
        now = _clock.monotonic()
        if self._probed_since is None:
            self._probed_since = now
        left = self._probed_since + PROBE_WAIT_SECONDS_MAX - now
        if (own_time := self.time_left()) is not None:
            left = min(left, own_time)
        return PROBE_POLL_SECONDS if left > PROBE_POLL_SECONDS else 0

    def on_rejected(self, error: Rejected, quote: Quote) -> None:
        """Raise a rejection, unless the call should be quoted again with fresh pricing."""
        if error.code == MODEL_NOT_ALLOWED and not self.is_model_refused:
            self.is_model_refused = True
            return
        if error.code != "UNPRICED_MODEL" or self._unpriced:
            raise explain_rejection(error, quote, self._limit) from None
        self._unpriced = error


async def admit_request(limiter: RateLimiter, timeout: float | None) -> Permit:
    """Wait for the permit of a call that uses no tokens. Raises `RaftallocError`."""
    admission = Admission(limiter.name, timeout)
    while True:
        try:
            return await limiter.acquire(timeout=admission.time_left())
        except Rejected as error:
            if not (delay := admission.probe_delay(error)):
                raise
        await asyncio.sleep(delay)
