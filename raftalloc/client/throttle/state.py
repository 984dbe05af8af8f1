"""The limiter as a state machine, without I/O, locks or a clock.

A driver calls `poll` at the time given by `next_poll`, sends the token request that it returns, and passes
the result to `on_response` or `on_error`. At most one token request is outstanding. While `is_asleep`, the
driver also waits in `AwaitTurn`, and calls `on_wake` when that ends. After each poll, it sends any reminder
that `place` has. Times are seconds on a monotonic clock that keeps running while the machine is suspended.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftalloc.api.v1.throttle_pb2 import (
    AwaitTurnRequest,
    DrawRequest,
    DrawResponse,
    ThrottleCaller,
    Throttled,
)
from raftalloc.client.model.rate_limits import DIMENSIONS
from raftalloc.client.throttle import bill as bills
from raftalloc.client.throttle import cost as costs
from raftalloc.client.throttle.bill import Bill
from raftalloc.client.throttle.cost import LARGEST, ZERO, Cost
from raftalloc.client.throttle.credit import Credit
from raftalloc.client.throttle.demand import DemandEstimator
from raftalloc.client.throttle.fallback import Fallback
from raftalloc.client.throttle.feedback import LIMIT, SUCCESS, CallOutcome, ErrorScope, Feedback
from raftalloc.client.throttle.hold import Hold
from raftalloc.client.throttle.meter import Meter
from raftalloc.client.throttle.pacing import Pacer
from raftalloc.client.throttle.place import PlaceKeeper
from raftalloc.client.throttle.refusals import (
    BUDGET_REFUSALS,
    COST_EXCEEDS_BURST,
    MODEL_NOT_ALLOWED,
    RECHECK_S,
    UNPRICED_MODEL,
    TokenRefusal,
    cost_exceeds_burst,
    needs_list_price,
    rate_limited,
)
from raftalloc.client.throttle.waiters import Source, Waiter, WaitQueue
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, ReplicaFailed, Unavailable
from raftalloc.values.rates import COUNT_MAX

TOKEN_REQUEST_TIMEOUT_S: Final = 1.0
"""The time after which a token request without a reply counts as an outage."""
TOKEN_REQUEST_DEADLINE_S: Final = 5.0
"""The time after which a driver gives up. A late place in line still counts, and repeating the token request
sooner would keep an overloaded leader from ever catching up."""
LATE_GRANT_SHARE: Final = 0.5
"""The share of a hold's lifetime within which its grant must arrive. The rest allows for clock error."""
RENEW_INTERVAL_S: Final = 4.0
USAGE_DELAY_S: Final = 1.5
"""The longest time for which a settlement waits for the next token request."""
AWAIT_TURN_MS: Final = 600_000
NEXT_CALL_S: Final = 0.002
"""How long an urgent report waits, so that the next call of a loop can share its token request."""

_FALLBACK: Final = Source(is_fallback=True)
_PROBE_RESULTS: Final = {
    CallOutcome.SUCCESS: DrawRequest.PROBE_SUCCEEDED,
    CallOutcome.FAILURE: DrawRequest.PROBE_FAILED,
}


@dataclass(frozen=True, slots=True)
class _TokenRequest:
    need: Cost
    feedback: Feedback
    non_waiting: list[Waiter]
    head: Waiter | None
    timeout_ms: int


@dataclass(frozen=True, slots=True)
class _Outage:
    since: float
    last_seen: float
    error: Unavailable
    has_failed: bool
    is_known: bool
    """Whether the client has seen attempts fail, even if no token request has ended."""


class LimiterState:
    """Decides which calls to admit, and when to request tokens and how many."""

    def __init__(
        self,
        caller: ThrottleCaller,
        holder: str,
        *,
        outage_timeout: float,
        credit: Credit | None = None,
    ) -> None:
        """Create an idle limiter.

        Args:
            caller: The identity that selects the limits.
            holder: An ID that no other limiter has used.
            outage_timeout: Seconds of an outage after which calls without a fallback rate fail.
            credit: If set, it admits calls during an outage.
        """
        self.caller = caller
        self._holder = holder
        self._provider = caller.name  # An allocation's limiter learns it from the cluster.
        self._outage_timeout = outage_timeout
        self._credit = credit
        self._hold = Hold()
        self.meter = Meter(caller.model)
        self._source = Source(self._hold.epoch)
        self._queue = WaitQueue()
        self._demand = DemandEstimator()
        self._fallback = Fallback()
        self._feedback = Feedback()
        self._probe = DrawRequest.PROBE_UNSPECIFIED
        self._probe_number = (
            0  # Of the latest probe. Earlier ones may still run after they expired.
        )
        self._stopped: RaftallocError | None = None

        self._outstanding: _TokenRequest | None = None
        self._sequence = 0
        self._is_awaited = False  # A response is waiting for the next token request.
        self._is_in_line = False
        self._sent_at = -math.inf
        self._report_from = -math.inf  # A prompt report is due one interval after this.
        self._overdue_at = math.inf
        self._pacer = Pacer()
        self.place = PlaceKeeper()
        self._report_at = math.inf  # When to tell the cluster about local changes.
        self._deferred_at = math.inf  # The same, for changes that no one is waiting for.
        self.is_background = False
        """Whether the latest token request only renews the hold or reports deferred use."""
        self.priced_at = -math.inf
        """When the token request was sent that gave `meter.pricing`."""
        self.answers = 0
        """Counts the token requests that gave the pricing, or an error that a repeat would give too."""

        # The results of the latest token request.
        self._held_until = -math.inf
        self._max_cost: Cost | None = LARGEST  # None if it must be fetched before requesting more.
        self._refusal: TokenRefusal | None = None
        self._outage: _Outage | None = None

    @property
    def is_asleep(self) -> bool:
        """Whether the limiter is waiting for a wake-up."""
        return self._refusal is not None and self._refusal.sleeper is not None

    @property
    def _is_down(self) -> bool:
        """Whether the last token request to end has failed. Until then, the cluster may only be slow."""
        return self._outage is not None and self._outage.has_failed

    def turn_request(self, wait_ms: int = AWAIT_TURN_MS) -> AwaitTurnRequest:
        return AwaitTurnRequest(name=self._provider, holder=self._holder, wait_ms=wait_ms)

    def admit(
        self, cost: Cost, now: float, is_prepaid: bool = False, bill: Bill = 0
    ) -> Source | None:
        """Admit a call from the stock, or return None. This never brings `next_poll` forward."""
        meter = self.meter
        admitted = meter.admitted + (bill or bills.of_cost(cost))
        if (meter.ceiling - admitted) & meter.guard:  # `Meter.allows`, inlined.
            return None
        if self._queue.head is None and self._hold.spend(cost, now):
            meter.admitted = admitted
            return self._prepay(self._source, cost) if is_prepaid else self._source
        return None

    def enqueue(self, waiter: Waiter, now: float) -> None:
        """Add a call that `admit` turned down. It may be resolved at once."""
        if self._stopped is not None:
            self._queue.resolve(waiter, self._stopped)
            return
        if waiter.is_unpriced and self.meter.takes_cost:
            self._queue.resolve(waiter, needs_list_price())
            return
        if waiter.is_prepaid:
            waiter.cost = costs.cap_tokens(waiter.cost, self._max_cost or LARGEST)
        self._queue.append(waiter)
        self._serve(now)
        if waiter.result is None and self._is_refused(waiter, now):
            self.time_out(waiter, now)

    def time_out(self, waiter: Waiter, now: float) -> None:
        """Fail a call that is still waiting, with the reason for the wait."""
        if waiter.result is None:
            self._queue.resolve(waiter, self._explain_wait(waiter.cost, now))

    def fail(self, waiter: Waiter, error: RaftallocError) -> None:
        """Fail a call that is still waiting."""
        if waiter.result is None:
            self._queue.resolve(waiter, error)

    def wait_cause(self) -> Throttled:
        """Return why calls are waiting. Only a cause that the cluster gave has a `reason`."""
        if self._outage is not None:
            return Throttled(message=str(self._outage.error))
        if self._refusal is not None:
            return self._refusal.throttled
        return Throttled(message="earlier calls of this process are ahead in line")

    def cancel(self, waiter: Waiter, now: float) -> None:
        """Withdraw a call, and refund its tokens if it had just been admitted."""
        self._queue.discard(waiter)
        if isinstance(waiter.result, Source):
            self.meter.slack -= waiter.slack
            self.settle(
                waiter.result,
                waiter.cost,
                ZERO,
                now,
                CallOutcome.UNKNOWN,
                billed=(waiter.bill, 0, False),
            )

    def settle(
        self,
        source: Source,
        estimate: Cost,
        actual: Cost,
        now: float,
        outcome: CallOutcome = SUCCESS,
        retry_after: float = 0.0,
        reason: str = "",
        scope: ErrorScope = LIMIT,
        billed: tuple[Bill, Bill, bool] | None = None,
    ) -> bool:
        """End an admitted call, exactly once. Return whether `next_poll` may now be earlier.

        `billed` has the arguments of `Meter.settle`, which by default follow from the costs.
        """
        held, bill, is_estimated = billed or (bills.of_cost(estimate), bills.of_cost(actual), False)
        is_overrun = self.meter.settle(held, bill, is_estimated)
        if self._credit is not None and self._outage is not None:
            self._credit.charge(bill, refund=held)
            if self._queue.head is not None:  # The refund may admit the next call.
                self._serve(now)
        if source.is_fallback:
            # A refund to a bucket that has refilled meanwhile would exceed the bound.
            self._fallback.charge(costs.excess(actual, estimate), now)
        else:
            self._hold.settle(source.epoch, estimate, actual, source.is_prepaid)
        if (
            self._refusal is not None
            and not self._refusal.halts
            and (actual != estimate or self._pacer.counts_running)
            and self._queue.head is None
        ):
            self._refusal = None  # A refund may be enough for the next call.

        # An expired probe without a result must not release the place of its successor.
        ends_probe = source.probe_number == self._probe_number or outcome in _PROBE_RESULTS
        is_urgent = source.probe_number > 0 and source.epoch == self._hold.epoch and ends_probe
        if is_urgent:
            self._probe = _PROBE_RESULTS.get(outcome, DrawRequest.PROBE_UNSPECIFIED)
            outcome = CallOutcome.UNKNOWN if self._probe else outcome
            self._refusal = None
        if outcome is SUCCESS and not retry_after:
            self._feedback.successes += 1
            is_urgent |= self._refusal is not None and self._recheck_breaker(now)
        else:
            self._feedback.record(outcome, retry_after, reason, scope, now)
            is_urgent |= outcome is CallOutcome.FAILURE
            if self._feedback.halts_until > now:
                self._halt(self._feedback.halts_until)
                is_urgent = True
        if is_urgent or is_overrun or self._pacer.counts_running:
            self._report_at = min(self._report_at, now if is_urgent else now + NEXT_CALL_S)
            return True
        if self._report_at < math.inf:
            return False
        deferral = self._pacer.deferral(costs.maximum(estimate, actual))
        if deferral and (self._queue.head is None or actual == estimate):
            self._deferred_at = min(self._deferred_at, now + min(deferral, USAGE_DELAY_S))
        else:
            self._report_soon()
        return True

    def amend(self, overrun: Cost, earlier: Bill, actual: Bill, is_estimated: bool) -> None:
        """Replace the estimated bill of a settled call, and charge the limits its extra use."""
        self._hold.add_overrun(overrun)
        self.meter.amend(earlier, actual, is_estimated)
        # The limiter of a fallback model makes no calls, so it may not know of an outage yet.
        if self._credit is not None and (self._outage is not None or not earlier):
            self._credit.charge(actual, refund=earlier)
        self._report_soon()

    def flush(self, now: float) -> int:
        """Report the bill at once. Return the value of `token_requests_ended` from which that is done."""
        if not self.meter.has_news:
            return 0
        self._report_at = now
        return self._sequence + 1

    def report_now(self) -> None:
        """Send the next token request without pacing, because a response waits for it."""
        self._is_awaited = True

    def ask_pricing(self, now: float) -> None:
        """Make sure that a token request is on its way, whose response gives `Meter.pricing`."""
        if self._outstanding is None:
            self._report_at = now

    def refresh_pricing(self, now: float) -> None:
        """Ask for the pricing if the limiter has been idle."""
        if now - self._sent_at > RENEW_INTERVAL_S:
            self.ask_pricing(now)

    def is_cut_off(self, asked_at: float, deadline: float, now: float) -> bool:
        """Check whether a caller should stop waiting for the cluster."""
        outage = self._outage
        # The cluster may have recovered while the limiter was idle.
        if outage is None or outage.last_seen < asked_at:
            return self._stopped is not None
        give_up_at = min(deadline, outage.since + self._outage_timeout)
        return self._stopped is not None or now >= give_up_at

    @property
    def is_in_outage(self) -> bool:
        return self._outage is not None

    @property
    def next_sequence(self) -> int:
        """The number of the token request that will report a change that is made now."""
        return self._sequence + 1

    @property
    def token_requests_ended(self) -> int:
        return self._sequence - (self._outstanding is not None)

    def report_remaining(self, remaining: dict[str, int], admitted_at: float) -> None:
        """Note the amounts that the provider had left after the call admitted at that time."""
        if admitted_at >= self._feedback.remaining_at:
            self._feedback.remaining = remaining
            self._feedback.remaining_at = admitted_at
        bursts = dict(zip(DIMENSIONS, self._max_cost or LARGEST, strict=True))
        if any(2 * left < bursts[name] < COUNT_MAX for name, left in remaining.items()):
            self._report_soon()

    def on_wake(self, now: float, *, is_turn: bool) -> None:
        """Stop sleeping. If the wait failed instead, go on by polling."""
        if self._refusal is not None and self._refusal.sleeper is not None:
            self._refusal.sleeper = None
            if is_turn:
                self.place.on_turn()
            self._refusal.recheck_at = now if is_turn else self._refusal.received_at + RECHECK_S

    def invalidate(self) -> None:
        """Drop the stock and the latest refusal, because the limits have changed."""
        self._hold.trim(ZERO)
        self._refusal = None

    def stop(self, error: RaftallocError) -> None:
        """Fail all present and future waiters. Admitted calls can still be settled."""
        self._stopped = error
        self._halt(math.inf)
        self._queue.fail_all(error)

    def close(self, error: RaftallocError, now: float) -> DrawRequest | None:
        """Stop for good, and return the last token request to send. It supersedes an outstanding one."""
        is_known = now < self._held_until or self._is_in_line or self._fallback.is_leased(now)
        self.stop(error)
        self._hold.charge_in_flight()
        self.meter.charge_in_flight()
        if self._probe == DrawRequest.PROBE_RUNNING:
            self._probe = DrawRequest.PROBE_UNSPECIFIED
        if self._outstanding is not None:
            self._feedback.restore(self._outstanding.feedback, now)
        elif (
            not (is_known or self.meter.has_news)
            and self._report_at == self._deferred_at == math.inf
        ):
            return None
        request = self._start_request(now)
        request.running = 0
        return request

    def next_poll(self, now: float) -> float:
        """Return when `poll` next has work, which may be in the past, or infinity."""
        head = self._queue.head
        if head is not None and self._outage is not None:
            return min(self._next_request_at(), self._fallback.ready_at(head.cost, now))
        return self._next_request_at()

    def poll(
        self, now: float, is_outage: Callable[[float], bool] = lambda _waited_s: False
    ) -> DrawRequest | None:
        """Admit the waiters that can go, and return a token request if one is due.

        `is_outage` tells an outage from a slow cluster, given how long a reply has taken so far.
        """
        self._serve(now)
        if now < self._next_request_at():
            return None
        if self._outstanding is None:
            return self._start_request(now)
        self._overdue_at = now + TOKEN_REQUEST_TIMEOUT_S
        self._on_unreachable(None, now, is_known=is_outage(now - self._sent_at))
        if self._is_in_line and not self._is_down:
            self.place.on_overdue()
        return None

    def on_response(self, response: DrawResponse, now: float) -> None:
        """Apply the response to the outstanding token request."""
        max_cost = tuple(each or COUNT_MAX for each in costs.from_proto(response.max_cost))
        self._pacer.update(response, max_cost)
        if response.fresh and self._probe == DrawRequest.PROBE_RUNNING:
            self._probe = DrawRequest.PROBE_UNSPECIFIED
        if self._hold.confirm(had_expired=response.fresh):
            self._report_soon()
        took_cost = self.meter.takes_cost
        self.meter.on_response(response)
        self.priced_at = self._sent_at
        if self.meter.takes_cost and not took_cost:
            for waiter in self._queue:
                if waiter.is_unpriced:
                    self._queue.resolve(waiter, needs_list_price())
        if response.billing.wants_confirmation:  # Any token request confirms, so wait for one.
            self._deferred_at = min(self._deferred_at, now + RENEW_INTERVAL_S)
        self.answers += 1
        if self._credit is not None:
            self._credit.renew(self.meter.pricing)
        self._source = Source(self._hold.epoch)
        self._held_until = self._sent_at + response.hold_ms / 1000
        self._fallback.renew(response.fallback, self._sent_at + response.fallback_ms / 1000, now)

        granted = costs.from_proto(response.granted)
        if any(granted) and now - self._sent_at >= LATE_GRANT_SHARE * response.hold_ms / 1000:
            self.on_error(Unavailable("the grant expired before it arrived"), now)
            return
        sent = self._end_request()
        self._outage = None
        is_late = now - self._sent_at > TOKEN_REQUEST_TIMEOUT_S
        self.place.on_response(response, is_late=is_late)
        if any(granted):
            # A late grant serves only the calls that are waiting now. Stock could outlast a pause.
            expires_at = self._sent_at + response.spend_ms / 1000
            self._hold.add_grant(granted, max(expires_at, math.nextafter(now, math.inf)))
        if response.HasField("throttled"):
            self._refusal = self._read_refusal(response, sent, now)
        self._update_halts(now)
        self._recheck_breaker(now)

        self._max_cost = max_cost
        self._queue.fail_above(max_cost, partial(cost_exceeds_burst, self.caller.name, max_cost))
        if response.probe and any(granted):
            self._admit_probe(now)
            self._report_soon()  # An unused probe must be given back.
        self._serve(now)
        if any(granted):
            self._schedule_report(sent, granted, max_cost, now)
            for (
                waiter
            ) in sent.non_waiting:  # More token requests for these would amount to waiting.
                self.time_out(waiter, now)
        elif self._refusal is not None:
            self._fail_refused(self._refusal, sent, now)

    def _recheck_breaker(self, now: float) -> bool:
        """Ask again at once if an unreported success may close an open breaker."""
        is_open = self._refusal is not None and self._refusal.throttled.reason == "BREAKER_OPEN"
        if not (is_open and self._feedback.successes):
            return False
        self._refusal = None
        self._report_at = now
        return True

    def _read_refusal(
        self, response: DrawResponse, sent: _TokenRequest, now: float
    ) -> TokenRefusal:
        refusal = TokenRefusal(response.throttled, sent.need, now)
        if response.asleep:
            self._provider = response.name
            refusal.sleeper = sent.head
            refusal.recheck_at = math.inf
            if response.fallback_ms:  # Keep the share, and notice an outage when the turn is late.
                renew_at = now + response.fallback_ms / 2000
                refusal.recheck_at = min(refusal.retry_at + RECHECK_S, renew_at)
            longest = self.place.longest_sleep(response.throttled.retry_after_ms / 1000)
            refusal.recheck_at = min(refusal.recheck_at, self._sent_at + longest)
        return refusal

    def _schedule_report(
        self, sent: _TokenRequest, granted: Cost, max_cost: Cost, now: float
    ) -> None:
        """Decide when to report what became of a grant."""
        if sent.head is not None and now - self._sent_at >= self._pacer.report_interval / 2:
            # After a slow reply, a report would give the grant back before the waiter's next call could use it.
            self._report_from = now
        has_stock = any(self._hold.stock)
        deferral = self._pacer.deferral(granted)
        if granted[0] == max_cost[0] and not self._hold.stock[0]:
            # The bucket cannot refill while all of it is held. In a long line, saving a token request matters more.
            is_long_line = sent.head is not None and now - sent.head.since > RECHECK_S
            self._report_at = min(self._report_at, now + NEXT_CALL_S if is_long_line else now)
        elif has_stock or not deferral:
            self._report_soon()
        else:
            self._deferred_at = min(self._deferred_at, self._sent_at + deferral)

    def _fail_refused(self, refusal: TokenRefusal, sent: _TokenRequest, now: float) -> None:
        is_too_late = 0 < sent.timeout_ms < refusal.throttled.earliest_ms
        affects_all = refusal.fails_fast or is_too_late or refusal.sleeper is not None
        for waiter in list(self._queue if affects_all else self._queue.non_waiting):
            if self._is_refused(waiter, now):
                self.time_out(waiter, now)
        if is_too_late:  # The next call has yet to get a place in line.
            self._is_in_line = False
            refusal.recheck_at = now

    def on_error(self, error: RaftallocError, now: float) -> None:
        """Handle the failure of the outstanding token request, which may or may not have been applied."""
        sent = self._end_request()
        if isinstance(error, (Unavailable, OutcomeUnknown, ReplicaFailed)):
            self._feedback.restore(sent.feedback, now)
            self._on_unreachable(error, now, is_known=True)
            return
        self._outage = None
        if not (sent.head and isinstance(error, Rejected) and error.code in BUDGET_REFUSALS):
            self.answers += 1
        if isinstance(error, Rejected) and error.code == COST_EXCEEDS_BURST:
            head = self._queue.head
            if head is not None and head.cost == sent.need and not head.is_prepaid:
                self._queue.resolve(head, error)
            if self._queue.head is not None:
                self._max_cost = None  # Find all oversized calls with one token request.
            return
        if isinstance(error, Rejected) and error.code in BUDGET_REFUSALS:
            self.meter.on_refused(is_unpriced=error.code == UNPRICED_MODEL)
            self._halt(math.inf)
            for waiter in self._queue:  # A smaller call may still fit.
                if bills.fits(self.meter.need, waiter.least):
                    self._queue.resolve(waiter, error)
            return
        # The limit may be created again, so a later call tries afresh.
        if not (isinstance(error, Rejected) and error.code == MODEL_NOT_ALLOWED):
            self._held_until = -math.inf  # Under a new list, running calls keep their hold.
        self._halt(math.inf)
        self._queue.fail_all(error)

    def _on_unreachable(self, cause: RaftallocError | None, now: float, *, is_known: bool) -> None:
        """Start or continue an outage. Without a cause, the token request is still outstanding."""
        reason = cause or "no reply within a second"
        error = Unavailable(f"rate limiter {self.caller.name} cannot reach the cluster: {reason}")
        since = self._sent_at
        # The cluster may have recovered while the limiter was idle.
        if self._outage is not None and since - self._outage.last_seen <= 2 * RECHECK_S:
            since = self._outage.since
            error = error if cause else self._outage.error
        has_failed = self._is_down or cause is not None
        self._outage = _Outage(since, now, error, has_failed, is_known or has_failed)
        if self._credit is not None:
            self._credit.on_unreachable(since)
        if cause and now < self._held_until:
            self._report_soon()
        elif cause and self.meter.has_news:
            self._deferred_at = now + RENEW_INTERVAL_S
        self._serve(now)
        for waiter in self._queue:
            if self._skips_reply(waiter, now) or (
                now - since >= self._outage_timeout
                and self._fallback.ready_at(waiter.cost, now) == math.inf
            ):
                self.time_out(waiter, now)

    def _skips_reply(self, waiter: Waiter, now: float) -> bool:
        """Check whether a call with a timeout of 0 has its answer without an overdue reply."""
        if waiter.timeout != 0:
            return False
        is_refused = self._refusal is not None and self._queue.head is not waiter
        is_known = self._outage is not None and self._outage.is_known
        return is_known or is_refused or self._fallback.ready_at(waiter.cost, now) < math.inf

    def _serve(self, now: float) -> None:
        """Admit waiters in order of arrival, so that small calls cannot starve a large one."""
        while (head := self._queue.head) is not None:
            if self.meter.allows(head.bill) and self._hold.spend(head.cost, now):
                self._admit_waiter(head, self._source, now)
            elif self._outage is not None and self._may_go_alone(head, now):
                self._fallback.charge(head.cost, now)
                if self._credit is not None:
                    self._credit.charge(head.bill)
                self.meter.admitted += head.bill
                self.meter.slack += head.slack
                self._queue.resolve(head, _FALLBACK)
                self._report_soon()  # Only a token request can detect the end of the outage.
            else:
                return

    def _may_go_alone(self, waiter: Waiter, now: float) -> bool:
        """Check whether a call can start without the cluster. A fallback rate takes precedence."""
        if self._credit is None or self._fallback.is_leased(now):
            return self._fallback.ready_at(waiter.cost, now) <= now
        return self._fallback.paused_until <= now and self._credit.covers(waiter.least, now)

    def _admit_waiter(self, waiter: Waiter, source: Source, now: float) -> None:
        self.meter.admitted += waiter.bill
        self.meter.slack += waiter.slack
        self._demand.record_backlog(waiter.cost, now)
        self._queue.resolve(
            waiter, self._prepay(source, waiter.cost) if waiter.is_prepaid else source
        )

    def _prepay(self, source: Source, cost: Cost) -> Source:
        self._hold.prepaid = costs.add(self._hold.prepaid, cost)
        return Source(source.epoch, source.probe_number, source.is_fallback, is_prepaid=True)

    def _admit_probe(self, now: float) -> None:
        head = self._queue.head
        if head is not None and self.meter.allows(head.bill) and self._hold.spend(head.cost, now):
            self._probe = DrawRequest.PROBE_RUNNING
            self._probe_number += 1
            self._admit_waiter(head, Source(self._hold.epoch, self._probe_number), now)
        self._halt(math.inf)

    def _update_halts(self, now: float) -> None:
        self._fallback.paused_until = -math.inf
        if self._stopped is not None:
            self._halt(math.inf)
        if self._feedback.halts_until > now:  # The cluster has yet to hear of this.
            self._halt(self._feedback.halts_until)
        if self._refusal is not None and self._refusal.halts:
            self._halt(self._refusal.retry_at)

    def _halt(self, until: float) -> None:
        """Give back the stock, and suspend the fallback rate until then or the next response."""
        self._hold.trim(ZERO)
        self._fallback.paused_until = max(self._fallback.paused_until, until)

    def _is_refused(self, waiter: Waiter, now: float) -> bool:
        """Check whether the latest token request is enough to fail a queued call without another."""
        if self._outage is not None:
            return self._skips_reply(waiter, now) and (
                self._outstanding is not None or self._report_at < math.inf
            )
        refusal = self._refusal
        head = self._queue.head
        if refusal is None or head is None or now > max(refusal.recheck_at, self._pacer.ready_at):
            return False
        # A new call at the head asks again, so that a loop of short timeouts is paced and cannot spin.
        is_new_head = waiter is head and waiter.since >= refusal.received_at
        if refusal.fails_fast or (refusal.outlasts(waiter) and not is_new_head):
            return True
        return waiter.timeout == 0 and refusal.covers(head.cost)

    def _explain_wait(self, cost: Cost, now: float) -> RaftallocError:
        if self._refusal is not None:
            return self._refusal.to_error(now)
        if self._outage is None:
            return rate_limited(f"rate limit {self.caller.name} did not admit the call in time")
        delay = self._fallback.ready_at(cost, now) - now
        if delay == math.inf:
            return self._outage.error
        return rate_limited(f"the fallback rate is used up; {self._outage.error}", delay)

    def _report_soon(self) -> None:
        self._report_at = min(self._report_at, self._report_from + self._pacer.report_interval)

    def _next_request_at(self) -> float:
        if self._outstanding is not None:
            return self._overdue_at
        if self._is_awaited:
            return self._sent_at
        if self._refusal is not None and self._refusal.sleeper not in (None, self._queue.head):
            return self._pacer.ready_at  # The place in line is for a call that has gone.
        due = min(self._report_at, self._deferred_at)
        has_calls = any(self._hold.in_flight) or self._probe == DrawRequest.PROBE_RUNNING
        has_slots = self._pacer.counts_running and self._hold.running
        if (has_calls or has_slots or self.meter.has_holds) and self._held_until > -math.inf:
            due = min(due, self._sent_at + RENEW_INTERVAL_S)
        if (head := self._queue.head) is not None:
            all_fit = costs.fits(self._queue.largest, self._max_cost or ZERO)
            if self._refusal is None or not self._refusal.covers(head.cost) or not all_fit:
                return self._pacer.ready_at
            due = min(due, self._refusal.recheck_at)
        elif self._is_in_line and self._refusal is not None and not self._refusal.halts:
            # Leave the line, so that no tokens are kept for this limiter.
            return self._pacer.ready_at
        return max(due, self._pacer.ready_at)

    def _start_request(self, now: float) -> DrawRequest:
        need, want = self._size_request(now)
        used, keep = self._hold.report()
        head = self._queue.head
        timeout_ms = max(1, math.ceil((head.deadline - now) * 1000)) if head and head.timeout else 0
        self._sequence += 1
        request = DrawRequest(
            caller=self.caller,
            holder=self._holder,
            sequence=self._sequence,
            used_total=costs.to_proto(used),
            keep=costs.to_proto(costs.minimum(keep, LARGEST)),
            need=costs.to_proto(need),
            want=costs.to_proto(costs.minimum(want, LARGEST)),
            wait=head is not None and head.timeout != 0,
            feedback=self._feedback.to_proto(now),
            probe=self._probe,
            fallback=self._stopped is None,
            sleep=True,
            billing=self.meter.read(
                head if need[0] else None, self._queue, self._hold.stock[0], want[0]
            ),
            timeout_ms=timeout_ms,
            running=min(self._hold.running, COUNT_MAX),
        )
        if self._hold.prepaid[0]:
            request.prepaid.CopyFrom(
                costs.to_proto(costs.minimum((0, *self._hold.prepaid[1:]), LARGEST))
            )
        self._outstanding = _TokenRequest(
            need, self._feedback, list(self._queue.non_waiting), head, timeout_ms
        )
        is_prompt = self._is_awaited or self._report_at < math.inf
        self.is_background = not (head or want[0] or self._is_in_line or is_prompt)
        self._deferred_at = math.inf
        self._is_in_line = request.wait
        self._feedback = Feedback()
        if self._probe != DrawRequest.PROBE_RUNNING:
            # A repeated result could be credited to a probe whose grant was lost.
            self._probe = DrawRequest.PROBE_UNSPECIFIED
        self._sent_at, self._overdue_at = now, now + TOKEN_REQUEST_TIMEOUT_S
        self._report_from = now
        if not self._is_awaited:  # Otherwise the next call would pay for this report.
            self._pacer.record_request(now)
        self._is_awaited = False
        self._report_at = now + self._pacer.report_interval if any(self._hold.stock) else math.inf
        return request

    def _size_request(self, now: float) -> tuple[Cost, Cost]:
        """Give back surplus stock, and return the smallest and the largest useful grant."""
        head = self._queue.head
        if (
            self._is_awaited and head is None
        ):  # A sample that ended now would miss a loop's next call.
            self._hold.expire(now)
            return ZERO, ZERO
        ahead = self._demand.predict(
            self._hold.admitted, head.since if head else None, now, self._pacer.horizon
        )
        if self._pacer.counts_running:
            ahead = ZERO  # Stock would occupy slots.
        self._hold.expire(now)
        # Limiters that each kept part of a call's cost could block one another.
        self._hold.trim(ZERO if head else ahead)
        if self._stopped is not None or self._max_cost is None:
            return ZERO, ZERO
        if head is None:
            return ZERO, costs.subtract(ahead, self._hold.stock)
        need = head.cost if head.timeout == 0 else self.place.need(head.cost, self._max_cost)
        return need, costs.maximum(need, costs.add(self._queue.total, ahead))

    def _end_request(self) -> _TokenRequest:
        sent = self._outstanding
        self._outstanding = None
        self._refusal = None
        assert sent is not None, "no token request is outstanding"
        return sent
