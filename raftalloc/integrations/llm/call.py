"""Settle the permit of one HTTP attempt, however the attempt ends."""

from __future__ import annotations

import contextlib
import threading
import time
from typing import TYPE_CHECKING, Final

import httpx2

from raftalloc import CallOutcome
from raftalloc.integrations.llm.estimate import Tokens
from raftalloc.integrations.llm.outcomes import Feedback, classify, parse_retry_after
from raftalloc.integrations.llm.usage import UsageReader

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc import Permit

SWEEP_SECONDS: Final = 1.0
IDLE_SWEEPS_MAX: Final = 5

_NOT_SENT: Final = (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.PoolTimeout)
# Local faults, such as a full connection pool, say nothing about the provider.
_PROVIDER_FAILURES: Final = (
    httpx2.ConnectTimeout,
    httpx2.ReadTimeout,
    httpx2.WriteTimeout,
    httpx2.NetworkError,
    httpx2.RemoteProtocolError,
)


class Call:
    """One admitted attempt.

    Attributes:
        feedback: The reported result, or None until the permit is settled.
    """

    def __init__(self, permit: Permit, estimate: Tokens) -> None:
        self.feedback: Feedback | None = None
        self._permit = permit
        self._estimate = estimate
        self._status = 0
        self._retry_after: float | None = None
        self._usage = UsageReader(event_stream=False)
        self._waiting = False
        self._idle_sweeps = 0

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark a wait for the provider, and settle if the wait fails or is cancelled."""
        self._waiting = True
        try:
            yield
        except BaseException as error:
            self.settle(error)
            raise
        finally:
            self._idle_sweeps = 0
            self._waiting = False

    def on_headers(self, response: httpx2.Response) -> None:
        self._status = response.status_code
        if response.is_error:
            self._retry_after = parse_retry_after(response.headers)
        elif response.headers.get("content-type", "").lower().startswith("text/event-stream"):
            self._usage = UsageReader(event_stream=True)

    def on_chunk(self, chunk: bytes) -> None:
        """Inspect the next part of the body. An empty chunk marks its end."""
        if self.feedback:
            return
        if chunk:
            self._usage.feed(chunk)
        else:
            self._usage.finish()
        if not chunk or self._usage.complete or self._usage.error:
            self.settle()

    def on_sweep(self) -> None:
        """Settle if the application has stopped reading. A slow provider does not count."""
        if not self._waiting:
            self._idle_sweeps += 1
            if self._idle_sweeps > IDLE_SWEEPS_MAX:
                self.settle()

    def settle(self, error: BaseException | None = None) -> None:
        """Report the usage and outcome known so far.

        This can race with the sweeper thread. The permit keeps only the first settlement.
        """
        if self.feedback:
            return
        if self._status >= 400 or self._usage.complete or self._usage.error:
            self.feedback = classify(self._status, self._usage.error)
        elif isinstance(error, _PROVIDER_FAILURES):
            self.feedback = Feedback(CallOutcome.FAILURE, type(error).__name__)
        else:
            self.feedback = Feedback(CallOutcome.UNKNOWN)
        cost = Tokens(0, 0) if isinstance(error, _NOT_SENT) else self._usage.cost(self._estimate)
        self._permit.settle(
            tokens=sum(cost),
            input_tokens=cost.input,
            output_tokens=cost.output,
            outcome=self.feedback.outcome,
            retry_after=self._retry_after,
            reason=self.feedback.reason,
        )


class Sweeper:
    """Settles abandoned responses, on a thread that runs only while there are calls to watch.

    `break` does not close an SDK stream that is still referenced, so the limiter would otherwise
    renew its hold forever.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: list[Call] = []

    def watch(self, call: Call) -> None:
        with self._lock:
            if not self._calls:
                threading.Thread(target=self._run, name="raftalloc-llm", daemon=True).start()
            self._calls.append(call)

    def _run(self) -> None:
        while True:
            time.sleep(SWEEP_SECONDS)
            with self._lock:
                calls = [call for call in self._calls if not call.feedback]
                self._calls = calls.copy()
            if not calls:
                return
            for call in calls:
                call.on_sweep()
