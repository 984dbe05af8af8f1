"""Follow one call's attempts to get a permit, which share its timeout."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.integrations.llm.refusals import explain_rejection
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc.errors import Rejected
    from raftalloc.integrations.llm.call import Quote

_clock: Final = SystemClock()


class Admission:
    """Allows a second attempt if the first was rejected only because its pricing was out of date."""

    def __init__(self, limit: str, timeout: float | None) -> None:
        self._limit = limit
        self._timeout = timeout
        self._started_at = _clock.monotonic()
        self._unpriced: Rejected | None = None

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

    def on_rejected(self, error: Rejected, quote: Quote) -> None:
        """Raise a rejection, unless the call should be quoted again with fresh pricing."""
        if error.code != "UNPRICED_MODEL" or self._unpriced:
            raise explain_rejection(error, quote, self._limit) from None
        self._unpriced = error
