"""Track the open calls, and bound the queue and the memory that they take."""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.records import CallRecord
from raftalloc.integrations.proxy.errors import ProxyError, overloaded

if TYPE_CHECKING:
    from raftalloc.errors import RaftallocError

CALLER_GONE: Final = 499  # as in nginx
PRINCIPAL_SHARE: Final = 2
"""One principal can take this fraction of a `Capacity`, so that it cannot shut out the others."""


@dataclass(eq=False, slots=True)
class OpenCall:
    """A call, from its headers to the end of its response.

    Attributes:
        scope: The block in which the call runs.
        is_admitted: Whether the call has left the queue.
        has_responded: Whether the response has started.
        outlives_caller: Whether its answer is read to the end even if the caller has gone.
        is_abandoned: Whether the caller has gone.
        interruption: The reason for which the proxy ended the call early.
        sent_at: The event loop's time when the call was sent upstream, or 0.
        answered_at: The time when the upstream's response started, or 0.
        status: The status of the response to the caller.
        code: The proxy's own error code, if it made that response.
        record: Its line in the call log.
    """

    scope: asyncio.Timeout
    upstream: str = ""
    is_admitted: bool = False
    has_responded: bool = False
    outlives_caller: bool = False
    is_abandoned: bool = False
    interruption: RaftallocError | None = None
    sent_at: float = 0
    answered_at: float = 0
    status: int = CALLER_GONE
    code: str = ""
    record: CallRecord = field(default_factory=CallRecord)

    def interrupt(self, reason: RaftallocError) -> None:
        if self.interruption is None:
            self.interruption = reason
            self.scope.reschedule(asyncio.get_running_loop().time())

    def on_caller_gone(self) -> None:
        self.is_abandoned = True
        if not self.outlives_caller:
            self.interrupt(caller_gone())


def caller_gone() -> ProxyError:
    return ProxyError(CALLER_GONE, "", "the caller stopped reading")


class Capacity:
    """A limited amount, of which calls take parts."""

    def __init__(self, limit: int, unit: str) -> None:
        self.limit = limit
        self.used = 0
        self._unit = unit
        self._by_principal: dict[str, int] = {}

    def take(self, principal: str, amount: int = 1) -> None:
        """Take an amount, or raise `ProxyError`."""
        own = self._by_principal.get(principal, 0) + amount
        share = self.limit // PRINCIPAL_SHARE
        if own > share:
            raise overloaded(f"principal {principal} is at its limit of {share:,} {self._unit}")
        if self.used + amount > self.limit:
            raise overloaded(f"the proxy is at its limit of {self.limit:,} {self._unit}")
        self.used += amount
        self._by_principal[principal] = own

    def release(self, principal: str, amount: int = 1) -> None:
        self.used -= amount
        if left := self._by_principal.pop(principal, 0) - amount:
            self._by_principal[principal] = left
