"""Settle the permit of one HTTP attempt, however it ends, and correct it if usage arrives late."""

import contextlib
import dataclasses
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc import CallOutcome, TokenUsage
from raftalloc.client.throttle.permit import (
    biller_of,
    commit_rest,
    receipt_of,
    report_first,
    take_report,
)
from raftalloc.client.throttle.pricing.billable import NANOS_PER_DOLLAR, Counts, Details, Endpoint
from raftalloc.client.throttle.pricing.calls import price_call
from raftalloc.client.throttle.usage import BilledElsewhere, UsageRange
from raftalloc.integrations.llm.counting import Charge, Counting
from raftalloc.integrations.llm.dialects import tier_in_headers, usage_in_headers
from raftalloc.integrations.llm.estimate import DEFAULT_OUTPUT_TOKENS, Tokens
from raftalloc.integrations.llm.fallbacks import cover, find_answering, has_price
from raftalloc.integrations.llm.framing import stream_framing
from raftalloc.integrations.llm.outcomes import Feedback, classify, parse_remaining
from raftalloc.integrations.llm.prompt_cache import LONG_TTL_S
from raftalloc.integrations.llm.reader import ResponseReader
from raftalloc.integrations.llm.usage import find_tier
from raftalloc.runtime.system import SystemClock
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftalloc import Permit
    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.client.throttle.other_model import OtherModel
    from raftalloc.client.throttle.receipt import Receipt
    from raftalloc.client.throttle.reports import Report
    from raftalloc.integrations.llm.forecast import Caller, Forecast, Unknowns
    from raftalloc.integrations.llm.hosted_tools import HostedTools
    from raftalloc.integrations.llm.prompt_cache import Prediction

BILLED_BY: Final = "x-raftalloc-billed-by"
"""The response header in which the proxy names the cluster and the limit that billed a call."""
SWEEP_SECONDS: Final = 1.0
IDLE_SWEEPS_MAX: Final = 5
TOKENS_PER_SECOND: Final = 100
"""The assumed speed of a model whose output cannot be seen."""
SILENCE_SECONDS: Final = 1.0
"""A longer pause in a stream's answer is taken for hidden reasoning."""
DELIVERY_SECONDS: Final = 1.0
"""A connection that breaks sooner, without a response, is taken to have delivered no attachment."""
CAUTIOUS_FEE_NANOS: Final = NANOS_PER_DOLLAR // 4
"""Held for hosted tools with a fee. It pays for a large image, or for 25 searches."""
REPORT_LAG_SECONDS: Final = 2.5
"""The mean age of the progress that the cluster knows."""
# OpenAI's, Anthropic's, Bedrock's and Azure's.
_REQUEST_ID_HEADERS: Final = ("x-request-id", "request-id", "x-amzn-requestid", "apim-request-id")
_clock: Final = SystemClock()
# These stand in until the headers arrive, and are never fed.
_NO_BODY: Final = ResponseReader()
_NO_EVENTS: Final = ResponseReader("text/event-stream")


class NetworkErrors(NamedTuple):
    """The exceptions of an HTTP library.

    Attributes:
        not_sent: The request cannot have reached the provider.
        failures: The provider or the network failed. Local faults, such as a full pool, are not.
        disconnects: The connection broke. If that happens at once, it was probably already closed.
    """

    not_sent: tuple[type[BaseException], ...] = ()
    failures: tuple[type[BaseException], ...] = ()
    disconnects: tuple[type[BaseException], ...] = ()


class Plan(NamedTuple):
    """The expected cost of a request.

    Attributes:
        cache_seconds: The time for which it asks to cache its prompt, or 0.
        tier: The service tier that it asks for, if that has its own prices.
        tools: The tools that it lets the provider run, if any.
        limit: The name and value of its output limit, if it has one.
        hides_cost: Whether its response will not tell what it cost.
        limits_per_model: Whether any 429 covers only its model.
        is_background: Whether it goes on generating if the connection closes.
        models: Every model that it can run, for `allowed_models`.
        listed_as: Replaces `model` under a list: the model in its path, or "" for another API's call.
        fallbacks: The models that it names to answer in place of `model`.
    """

    model: str
    estimate: Tokens
    counting: Counting
    cache: Prediction
    cache_seconds: int
    is_stream: bool
    unknowns: Unknowns
    tier: tuple[str, str] | None
    tools: HostedTools | None
    limit: tuple[str, int]
    hides_cost: bool
    limits_per_model: bool
    is_background: bool
    models: tuple[str, ...] = ()
    listed_as: str | None = None
    fallbacks: tuple[str, ...] = ()
    endpoint: Endpoint = Endpoint.OTHER


class Quote(NamedTuple):
    """A plan for one caller, with the evidence of its earlier calls and the cluster's pricing.

    `served_model` names the rate limit with the model, since providers can use one name for different models.
    """

    plan: Plan
    caller: Caller
    served_model: str
    forecast: Forecast
    pricing: Callable[[], CallPricing | None]
    fallbacks: tuple[OtherModel, ...] = ()

    def price(self, counts: Counts, unseen: int | None = None) -> TokenUsage:
        """Price an estimate. For `unseen`, see `Details.unseen_tokens`."""
        if not any(counts):
            return TokenUsage()
        details = Details(tier=self.plan.tier, unseen_tokens=unseen, endpoint=self.plan.endpoint)
        return price_call(counts, details, self.plan.model, self.pricing(), is_exact=False)

    def price_cautious(self) -> TokenUsage:
        """Price the hold, for the dearest model that may answer."""
        held = self._price_hold()
        if not self.fallbacks:
            return held
        quotes = (
            self._replace(plan=self.plan._replace(model=each.model), pricing=each.pricing)
            for each in self.fallbacks
        )
        return cover(
            held, self.pricing(), ((each._price_hold(), each.pricing()) for each in quotes)
        )

    def _price_hold(self) -> TokenUsage:
        plan = self.plan
        prompt, output = self.forecast.cautious
        counts = Counts(prompt, output)
        if plan.cache_seconds == LONG_TTL_S:
            counts = Counts(0, output, cache_write_1h=prompt)
        elif plan.cache_seconds:
            counts = Counts(0, output, cache_write=prompt)
        has_media = plan.unknowns.input or plan.unknowns.images
        unseen = prompt - self.forecast.typical.input if has_media else 0
        held = self.price(counts, unseen)
        if plan.tools and plan.tools.fees and held.cost_nanos is not None:
            nanos = min(held.cost_nanos + CAUTIOUS_FEE_NANOS, COUNT_MAX)
            return dataclasses.replace(held, cost_nanos=nanos)
        return held

    def generated(self, seconds: float) -> Tokens:
        """Estimate the usage of a call that has run for some time and shown no output."""
        typical, cautious, unreported = self.forecast
        output = math.ceil(seconds * TOKENS_PER_SECOND)
        return Tokens(typical.input + unreported, min(cautious.output, output))

    def acquire_arguments(self) -> dict[str, Any]:
        """Return the arguments of `RateLimiter.acquire`, except the timeout."""
        plan = self.plan
        charge = plan.counting.on_admission(plan.estimate, plan.cache.cached_share)
        typical = self.forecast.typical
        first = self.generated(REPORT_LAG_SECONDS)
        least = self.price(Counts(*typical))
        held = self.price_cautious()
        start = least if first == typical else self.price(Counts(*first))
        usage = UsageRange(least if held == least else held, least, start)
        return {**charge._asdict(), "model": plan.model, "usage": usage, "prepaid": True}


class Exchange(ABC):
    """Observes one response. Wrap each wait for it in `waiting`, and call `end` on closing it.

    Wait for `take_reports` before passing on a chunk, so that the bill outlives a process that ends at once.

    Attributes:
        feedback: The result that was reported to the limiter, if any.
        status: The response's HTTP status, or 0 before it.
        is_left_to_proxy: Whether a proxy bills the call instead.
        observer: Called when the call has been settled, and again if that is amended.
    """

    def __init__(self, permit: Permit | None = None) -> None:
        self.feedback: Feedback | None = None
        self.is_left_to_proxy = False
        self.observer: Callable[[Exchange], None] | None = None
        self._permit = permit
        self.status = 0
        self._headers: Mapping[str, str] = {}
        self._reader = _NO_BODY
        self._has_ended = False
        self._is_waiting = False
        self._idle_sweeps = 0
        self._fallback_report: Report | None = None
        if permit:
            report_first(permit)

    @property
    def biller(self) -> str:
        """This exchange's value for `BILLED_BY`, or "" if it has none."""
        return biller_of(self._permit) if self._permit else ""

    @property
    def request_id(self) -> str:
        """The provider's ID of the call, or "" if it gave none."""
        return next(filter(None, map(self._headers.get, _REQUEST_ID_HEADERS)), "")

    def receipt(self) -> Receipt | None:
        """Return what the settled call was billed, or None if it had no permit."""
        return receipt_of(self._permit) if self._permit else None

    def leave_to_proxy(self, status: int, headers: Mapping[str, str]) -> bool:
        """Settle at zero and return True, if a proxy bills the response to the same cluster and limit."""
        billers = headers.get(BILLED_BY, "").replace(",", " ").split()
        if not (self._permit and billers and self.biller in billers):
            return False
        self._has_ended = self.is_left_to_proxy = True
        self.status, self._headers = status, headers
        self._waive(self._permit)
        self._notify()
        if stream_framing(headers.get("content-type", "")):  # A stream never waits at its start.
            self.take_reports()
        return True

    def take_reports(self) -> list[Report]:
        """Return the reports that the response has yet to wait for. There are none before its end."""
        if not (self._has_ended and self._permit):
            return []
        reports = (take_report(self._permit), self._fallback_report)
        self._fallback_report = None
        return [each for each in reports if each]

    def _waive(self, permit: Permit) -> None:
        permit.settle(**Charge()._asdict(), outcome=CallOutcome.UNKNOWN, usage=TokenUsage())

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
        self.status = status
        self._headers = headers
        if status < 300:
            self._reader = ResponseReader(
                headers.get("content-type", ""), usage_in_headers(headers)
            )
            self._reader.reported.details.tier = find_tier(tier_in_headers(headers))
        else:
            self._reader = ResponseReader()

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
            self._notify()
            if not isinstance(error, Exception | None):  # A cancellation must not be held up.
                self.take_reports()

    def _notify(self) -> None:
        if self.observer:
            self.observer(self)

    @abstractmethod
    def _report(self, error: BaseException | None) -> None: ...


class Call(Exchange):
    """One admitted attempt."""

    _permit: Permit

    def __init__(
        self,
        permit: Permit,
        quote: Quote,
        errors: NetworkErrors,
        on_settled: Callable[[Call, ResponseReader], None],
    ) -> None:
        super().__init__(permit)
        self.quote = quote
        self.plan = plan = quote.plan
        self._started_at = self._answered_at = _clock.monotonic()
        self._answer_events = 0
        self._silent_seconds = 0.0
        self._ended_at: float | None = None
        self._errors = errors
        self._on_settled = on_settled
        self._is_final = False
        self._has_stopped = False
        self._is_committed = False
        self._fallback: OtherModel | None = None
        # Reentrant, because the garbage collector can close the response on the sweeper's thread.
        self._lock = threading.RLock()
        if plan.is_stream:
            self._reader = _NO_EVENTS

    def on_headers(self, status: int, headers: Mapping[str, str]) -> None:
        super().on_headers(status, headers)
        self._reader.is_background = self.plan.is_background  # Gemini's events do not say so.
        if status < 300 and (remaining := parse_remaining(headers)):
            self._permit.report_remaining(**remaining)

    def on_chunk(self, chunk: bytes) -> None:
        super().on_chunk(chunk)
        if self._reader.answer_events > self._answer_events:
            now = _clock.monotonic()
            self._silent_seconds = self._silence(now)
            self._answered_at = now
            self._answer_events = self._reader.answer_events

    def receipt(self) -> Receipt | None:
        return self._fallback.receipt() if self._fallback else super().receipt()

    def _silence(self, now: float) -> float:
        """Return the total of the long pauses in a stream's answer."""
        pause = now - self._answered_at
        return self._silent_seconds + (pause if pause > SILENCE_SECONDS else 0)

    def on_sweep(self, *, may_abandon: bool = True) -> None:
        """Report progress. Settle if the application has stopped reading, but not for a slow provider."""
        if any(self.plan.estimate):
            self._permit.report_progress(self._progress())
        if may_abandon and self.status and not self._is_waiting:
            self._idle_sweeps += 1
            if self._idle_sweeps > IDLE_SWEEPS_MAX:
                self._report(None)
                self._notify()

    def _progress(self) -> TokenUsage:
        """Estimate the usage as of a crash, which comes some time after the last report."""
        reader = self._reader
        now = _clock.monotonic()
        ahead = self.quote.generated(now - self._started_at + REPORT_LAG_SECONDS)
        seen = reader.usage(ahead, hidden_output=self.quote.generated(self._silence(now)).output)
        typical, cautious, _ = self.quote.forecast
        # An early count replaces the guess at unseen input.
        counted = seen.input + seen.cache_read + seen.cache_write + seen.cache_write_1h
        prompt = max(typical.input, counted)
        output = ahead.output
        if reader.shows_output:
            output = seen.output + self.quote.generated(REPORT_LAG_SECONDS).output
            output = min(output, max(seen.output, cautious.output))
        return self.quote.price(Counts(prompt, output))

    def amend(self, reader: ResponseReader) -> None:
        """Replace the estimate of a settled call with a later reading."""
        with self._lock:
            if self._is_final:
                return
            if self._is_committed:  # `_cost` commits again if the call still runs.
                commit_rest(self._permit, TokenUsage(), TokenUsage())
            self._permit.amend(**self._cost(reader))

    def on_retrieved(self, reader: ResponseReader) -> None:
        """Bill the final usage of a background call, and let later estimates learn from it."""
        self.amend(reader)
        self._on_settled(self, reader)

    def on_stopped(self) -> None:
        """End the commitment of a background call that has stopped without usage."""
        self._has_stopped = True
        self.amend(self._reader)

    def _waive(self, permit: Permit) -> None:
        super()._waive(permit)
        self._on_settled(self, self._reader)

    def _report(self, error: BaseException | None) -> None:
        reader = self._reader
        with self._lock:
            if self.feedback:
                self.amend(reader)
                return
            self._ended_at = _clock.monotonic()
            if self.status >= 300 or reader.complete or reader.error:
                self.feedback = classify(
                    self.status,
                    reader.error,
                    self._headers,
                    self.plan.model,
                    limits_per_model=self.plan.limits_per_model,
                )
            elif isinstance(error, self._errors.failures):
                self.feedback = Feedback(CallOutcome.FAILURE, type(error).__name__)
            else:
                self.feedback = Feedback(CallOutcome.UNKNOWN)
            self._permit.settle(
                **self._cost(reader, None if self.status else error),
                outcome=self.feedback.outcome,
                retry_after=self.feedback.retry_after,
                reason=self.feedback.reason,
                scope=self.feedback.scope,
            )
        self._on_settled(self, reader)

    def _cost(self, reader: ResponseReader, error: BaseException | None = None) -> dict[str, Any]:
        """Return the amounts to settle. `error` ended the call before any response."""
        plan = self.plan
        estimate = plan.estimate
        counting = plan.counting
        is_free = isinstance(error, self._errors.not_sent)
        is_free |= reader.is_refusal or (self.status >= 300 and not reader.reported)
        self._is_final = is_free or reader.has_final_usage
        if is_free or not (any(estimate) or reader.reported):
            usage = TokenUsage(unmetered=not is_free and self._is_unmetered())
            return {**Charge()._asdict(), "usage": usage}
        typical, cautious, unreported = self.quote.forecast
        # Without a limit, the output may be longer than expected.
        visible = reader.document_tokens if estimate.output and not plan.limit[1] else 0
        expected = Tokens(typical.input + unreported, max(typical.output, visible))
        now = self._ended_at or _clock.monotonic()
        hidden = self.quote.generated(self._silence(now)).output
        if reader.complete and reader.shows_output:  # The estimate only caps hidden reasoning.
            expected = Tokens(expected.input, cautious.output)
        elif not (reader.complete or reader.is_background):  # It was interrupted.
            expected = self.quote.generated(now - self._started_at)
            is_immediate = now - self._started_at < DELIVERY_SECONDS
            if is_immediate and isinstance(error, self._errors.disconnects):
                expected = Tokens(typical.input, expected.output)
        usage = counted = self._price(reader, expected, hidden)
        if usage.estimated:
            # A guess must not drain a shared bucket of tokens that the provider does not count.
            reserved = counting.on_admission(estimate, plan.cache.cached_share)
            output = reserved.output_tokens // counting.output_weight
            output = max(output, min(estimate.output, DEFAULT_OUTPUT_TOKENS), visible)
            counted = reader.usage(Tokens(reserved.input_tokens, output))
        is_running = reader.is_background and reader.pending_id and not self._has_stopped
        if is_running and usage.output <= cautious.output:
            # A running background call keeps its hold in the budgets.
            commit_rest(self._permit, self.quote.price_cautious(), usage)
            self._is_committed = True
        if self._fallback:
            self._fallback_report = self._fallback.charge(usage)
            usage = BilledElsewhere(estimated=usage.estimated)
        return {**counting.on_settlement(counted)._asdict(), "usage": usage}

    def _price(self, reader: ResponseReader, expected: Tokens, hidden: int) -> TokenUsage:
        """Price the call as the model that answered, and note if that is a fallback."""
        plan = self.plan
        details = reader.reported.details
        details.endpoint = plan.endpoint

        def price(model: str, pricing: CallPricing | None) -> TokenUsage:
            return reader.usage(
                expected, model, pricing, tier=plan.tier, tools=plan.tools, hidden_output=hidden
            )

        pricing = self.quote.pricing()
        fallback = self._fallback
        if self.quote.fallbacks and not fallback:
            fallback = find_answering(details.model, plan.model, self.quote.fallbacks)
        if not fallback:
            return price(plan.model, pricing)
        usage = price(fallback.model, fallback.pricing())
        if self._fallback or has_price(usage, fallback.pricing(), pricing):
            self._fallback = fallback
            return usage
        return dataclasses.replace(price(plan.model, pricing), estimated=True)

    def _is_unmetered(self) -> bool:
        """Whether to mark a call without usage. A failure is free where a request price is the whole cost."""
        has_succeeded = self.feedback is not None and self.feedback.outcome is CallOutcome.SUCCESS
        pricing = self.quote.pricing()
        return self.plan.hides_cost and (has_succeeded or bool(pricing and pricing.tokens_priced))


class CountedRequest(Exchange):
    """A call that costs one request, or without a permit nothing. Its body is not interpreted."""

    def __init__(self, permit: Permit | None, errors: NetworkErrors) -> None:
        super().__init__(permit)
        self._errors = errors

    def on_chunk(self, chunk: bytes) -> None:
        if not chunk:
            self.end()

    def _report(self, error: BaseException | None) -> None:
        if self._permit is None:
            return
        if isinstance(error, self._errors.failures):
            feedback = Feedback(CallOutcome.FAILURE, type(error).__name__)
        elif self.status:
            feedback = classify(self.status, {}, self._headers)
        else:
            feedback = Feedback(CallOutcome.UNKNOWN)
        is_free = self.status >= 500 or isinstance(error, self._errors.not_sent)
        self._permit.settle(
            outcome=feedback.outcome,
            retry_after=feedback.retry_after,
            reason=feedback.reason,
            scope=feedback.scope,
            usage=TokenUsage() if is_free else None,
        )


class CountedRead(CountedRequest):
    """A counted request that ends with its headers, so that an unread body keeps no slot."""

    def on_headers(self, status: int, headers: Mapping[str, str]) -> None:
        super().on_headers(status, headers)
        self.end()


class Retrieval(Exchange):
    """A later look at a response that was still running when its call was settled."""

    def __init__(self, call: Call) -> None:
        super().__init__()
        self._call = call

    def _report(self, error: BaseException | None) -> None:  # noqa: ARG002
        reader = self._reader
        if self.status >= 300:
            return
        if reader.has_final_usage:
            self._call.on_retrieved(reader)
        elif reader.has_stopped:
            self._call.on_stopped()

    def take_reports(self) -> list[Report]:
        return self._call.take_reports()


class Sweeper:
    """Reports the progress of calls, on a thread that runs only while there are some to watch.

    With `may_abandon`, it also settles abandoned responses. `break` does not close an SDK stream that is
    still referenced, so the limiter would otherwise renew its hold forever.
    """

    def __init__(self, *, may_abandon: bool) -> None:
        self._may_abandon = may_abandon
        self._lock = threading.Lock()
        self._calls: dict[Call, None] = {}
        self._is_running = False
        self._pid = os.getpid()

    def watch(self, call: Call) -> None:
        if self._pid != os.getpid():  # A fork copies the calls, but not the thread.
            self._lock = threading.Lock()
            self._calls = {}
            self._is_running = False
            self._pid = os.getpid()
        with self._lock:
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name="raftalloc-llm", daemon=True).start()
            self._calls[call] = None

    def forget(self, call: Call) -> None:
        self._calls.pop(call, None)  # No lock, because the garbage collector can call this.

    def _run(self) -> None:
        while True:
            time.sleep(SWEEP_SECONDS)
            with self._lock:
                calls = list(self._calls.copy())
                self._is_running = bool(calls)
            if not calls:
                return
            for call in calls:
                call.on_sweep(may_abandon=self._may_abandon)
