"""Settle the permit of one HTTP attempt, however it ends, and correct it if usage arrives late."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc import CallOutcome, TokenUsage
from raftalloc.integrations.llm.counting import Charge, Counting
from raftalloc.integrations.llm.estimate import DEFAULT_OUTPUT_TOKENS, Tokens
from raftalloc.integrations.llm.outcomes import Feedback, classify, parse_remaining
from raftalloc.integrations.llm.reader import ResponseReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftalloc import Permit
    from raftalloc.integrations.llm.prompt_cache import Prediction

SWEEP_SECONDS: Final = 1.0
IDLE_SWEEPS_MAX: Final = 5


class NetworkErrors(NamedTuple):
    """The exceptions of an HTTP library.

    Attributes:
        not_sent: The request cannot have reached the provider.
        failures: The provider or the network failed. Local faults, such as a full pool, are not.
    """

    not_sent: tuple[type[BaseException], ...] = ()
    failures: tuple[type[BaseException], ...] = ()


@dataclass(frozen=True, slots=True)
class Plan:
    """The expected cost of a request."""

    model: str
    estimate: Tokens
    counting: Counting
    cache: Prediction
    is_stream: bool

    def acquire_arguments(self) -> dict[str, Any]:
        """Return the arguments of `RateLimiter.acquire`, except the timeout."""
        charge = self.counting.on_admission(self.estimate, self.cache.cached_share)
        usage = TokenUsage(input=self.estimate.input, output=self.estimate.output)
        return {**charge._asdict(), "model": self.model, "usage": usage, "prepaid": True}


class Exchange(ABC):
    """Observes one response. Wrap each wait for it in `waiting`, and call `end` on closing it.

    Attributes:
        feedback: The result that was reported to the limiter, if any.
    """

    def __init__(self) -> None:
        self.feedback: Feedback | None = None
        self._status = 0
        self._headers: Mapping[str, str] = {}
        self._reader = ResponseReader()
        self._has_ended = False
        self._is_waiting = False
        self._idle_sweeps = 0

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark a wait for the provider, and end the exchange if it fails or is cancelled."""
        self._is_waiting = True
        try:
            yield
        except BaseException as error:
            self.end(error)
            raise
        finally:
            self._idle_sweeps = 0
            self._is_waiting = False

    def on_headers(self, status: int, headers: Mapping[str, str]) -> None:
        """Start the response. `headers` must ignore case."""
        self._status = status
        self._headers = headers
        self._reader = ResponseReader(headers.get("content-type", "") if status < 300 else "")

    def on_chunk(self, chunk: bytes) -> None:
        """Inspect the next part of the decompressed body. An empty chunk marks its end."""
        if not self._has_ended:
            self._reader.feed(chunk)
            if not chunk or self._reader.complete or self._reader.error:
                self.end()

    def end(self, error: BaseException | None = None) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._report(error)

    @abstractmethod
    def _report(self, error: BaseException | None) -> None: ...


class Call(Exchange):
    """One admitted attempt."""

    def __init__(
        self,
        permit: Permit,
        plan: Plan,
        errors: NetworkErrors,
        on_settled: Callable[[Call, ResponseReader], None],
    ) -> None:
        super().__init__()
        self.plan = plan
        self._permit = permit
        self._errors = errors
        self._on_settled = on_settled
        self._is_final = False
        # Reentrant, because the garbage collector can close the response on the sweeper's thread.
        self._lock = threading.RLock()
        if plan.is_stream:
            self._reader = ResponseReader("text/event-stream")

    def on_headers(self, status: int, headers: Mapping[str, str]) -> None:
        super().on_headers(status, headers)
        if status < 300 and (remaining := parse_remaining(headers)):
            self._permit.report_remaining(**remaining)

    def on_sweep(self) -> None:
        """Settle if the application has stopped reading. A slow provider does not count."""
        if self._status and not self._is_waiting:
            self._idle_sweeps += 1
            if self._idle_sweeps > IDLE_SWEEPS_MAX:
                self._report(None)

    def amend(self, reader: ResponseReader) -> None:
        """Replace the estimate of a settled call with a later reading."""
        with self._lock:
            if not self._is_final:
                self._permit.amend(**self._cost(reader, is_free=False))

    def _report(self, error: BaseException | None) -> None:
        reader = self._reader
        with self._lock:
            if self.feedback:
                self.amend(reader)
                return
            if self._status >= 300 or reader.complete or reader.error:
                self.feedback = classify(self._status, reader.error, self._headers)
            elif isinstance(error, self._errors.failures):
                self.feedback = Feedback(CallOutcome.FAILURE, type(error).__name__)
            else:
                self.feedback = Feedback(CallOutcome.UNKNOWN)
            self._permit.settle(
                **self._cost(reader, is_free=isinstance(error, self._errors.not_sent)),
                outcome=self.feedback.outcome,
                retry_after=self.feedback.retry_after,
                reason=self.feedback.reason,
                scope=self.feedback.scope,
            )
        self._on_settled(self, reader)

    def _cost(self, reader: ResponseReader, *, is_free: bool) -> dict[str, Any]:
        estimate = self.plan.estimate
        counting = self.plan.counting
        is_free |= reader.is_refusal or (self._status >= 300 and not reader.reported)
        self._is_final = is_free or reader.has_final_usage
        if is_free or not (any(estimate) or reader.reported):
            return {**Charge()._asdict(), "usage": TokenUsage()}
        usage = counted = reader.usage(estimate)
        if usage.estimated:
            # A guess must not drain a shared bucket of tokens that the provider does not count.
            reserved = counting.on_admission(estimate, self.plan.cache.cached_share)
            output = max(reserved.output_tokens, min(estimate.output, DEFAULT_OUTPUT_TOKENS))
            counted = reader.usage(Tokens(reserved.input_tokens, output))
        return {**counting.on_settlement(counted)._asdict(), "usage": usage}


class Retrieval(Exchange):
    """A later look at a response that was still running when its call was settled."""

    def __init__(self, call: Call) -> None:
        super().__init__()
        self._call = call

    def _report(self, error: BaseException | None) -> None:  # noqa: ARG002
        reader = self._reader
        if self._status < 300 and reader.has_final_usage:
            self._call.amend(reader)


class Sweeper:
    """Settles abandoned responses, on a thread that runs only while there are calls to watch.

    `break` does not close an SDK stream that is still referenced, so the limiter would otherwise
    renew its hold forever.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: list[Call] = []
        self._pid = os.getpid()

    def watch(self, call: Call) -> None:
        if self._pid != os.getpid():  # A fork copies the calls, but not the thread.
            self._lock, self._calls, self._pid = threading.Lock(), [], os.getpid()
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
