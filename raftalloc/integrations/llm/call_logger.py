"""Give the record of each of the SDK wrapper's calls to the logger `raftalloc.calls`."""

import logging
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle.limiter import describe_caller
from raftalloc.integrations.llm.records import CallRecord
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc import RateLimiter, SyncRateLimiter
    from raftalloc.integrations.llm.call import Exchange
    from raftalloc.integrations.llm.refusals import Refusal

_log: Final = logging.getLogger("raftalloc.calls")
_clock: Final = SystemClock()


class LoggedAttempt:
    """Logs one attempt when it is refused or settled. It does nothing while the logger is off."""

    def __init__(self) -> None:
        self._record = CallRecord() if _log.isEnabledFor(logging.INFO) else None

    def on_waiting(self, limiter: RateLimiter | SyncRateLimiter, model: str) -> None:
        if record := self._record:
            record.provider, record.model = limiter.name, model
            record.quota, record.agent, record.workflow = describe_caller(limiter, model)

    def on_refused(self, refusal: Refusal) -> None:
        if record := self._record:
            record.waited = _clock.monotonic() - record.started_at
            record.status, record.code = refusal.status, refusal.code
            _log.info("%s", record.to_json())

    def on_admitted(self, exchange: Exchange) -> None:
        # An exchange that was taken over from an outer wrapper is logged by that one.
        if self._record and not exchange.observer:
            self._record.waited = _clock.monotonic() - self._record.started_at
            exchange.observer = self._on_settled

    def _on_settled(self, exchange: Exchange) -> None:
        if record := self._record:
            self._record = None
            record.add(exchange)
            record.status = exchange.status
            _log.info("%s", record.to_json())
