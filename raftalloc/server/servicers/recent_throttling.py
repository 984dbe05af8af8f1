"""Remember which rate limits have recently held a call back.

A limit can refuse a large call while it has tokens left, so its levels do not show this.
"""

from collections import OrderedDict
from typing import Final

from raftalloc.core.model.throttling import throttle

RECENT_MS: Final = 300_000
_LIMIT_REASONS: Final = (throttle.RATE, throttle.CONCURRENCY, throttle.QUEUED, throttle.RESERVED)
"""The other reasons come from a budget or from the provider."""


class RecentThrottling:
    """The leader's own record, which no decision reads."""

    def __init__(self) -> None:
        self._times_ms: OrderedDict[tuple[str, str], int] = OrderedDict()
        """The last time by provider and scope, oldest first."""

    def record(self, name: str, reason: str, scope: str, now_ms: int) -> None:
        if reason not in _LIMIT_REASONS:
            return
        scope = throttle.configured_scope(scope)
        if scope == throttle.UNRESERVED_SCOPE:
            scope = throttle.PROVIDER_SCOPE
        self._times_ms[name, scope] = now_ms
        self._times_ms.move_to_end((name, scope))
        while next(iter(self._times_ms.values())) < now_ms - RECENT_MS:
            self._times_ms.popitem(last=False)

    def find(self, name: str, scope: str, now_ms: int) -> int:
        """Return the last time for a limit, or 0 if it is not recent."""
        at_ms = self._times_ms.get((name, scope), 0)
        return at_ms if at_ms >= now_ms - RECENT_MS else 0
