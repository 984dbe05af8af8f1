"""The limiter as a state machine, without I/O, locks or a clock.

A driver calls `poll` at the time given by `next_poll`, sends the draw that it returns, and passes
the result to `on_response` or `on_error`. At most one draw is outstanding. Times are seconds on a
monotonic clock that keeps running while the machine is suspended.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftalloc.api.v1.throttle_pb2 import DrawRequest, DrawResponse, ThrottleCaller
from raftalloc.client.throttle import cost as costs
from raftalloc.client.throttle.cost import LARGEST, ZERO, Cost
from raftalloc.client.throttle.demand import DemandEstimator
from raftalloc.client.throttle.fallback import Fallback
from raftalloc.client.throttle.feedback import SUCCESS, CallOutcome, Feedback
from raftalloc.client.throttle.hold import Hold
from raftalloc.client.throttle.pacing import Pacer
from raftalloc.client.throttle.refusals import (
    COST_EXCEEDS_BURST,
    DrawRefusal,
    cost_exceeds_burst,
    rate_limited,
)
from raftalloc.client.throttle.waiters import Source, Waiter, WaitQueue
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, ReplicaFailed, Unavailable
from raftalloc.values.rates import COUNT_MAX

DRAW_TIMEOUT_S: Final = 1.0
"""The time after which a driver gives up on a draw. A later grant could not be spent."""
RENEW_INTERVAL_S: Final = 2.0

_FALLBACK: Final = Source(is_fallback=True)
_PROBE_RESULTS: Final = {
    CallOutcome.SUCCESS: DrawRequest.PROBE_SUCCEEDED,
    CallOutcome.FAILURE: DrawRequest.PROBE_FAILED,
}


@dataclass(frozen=True, slots=True)
class _Draw:
    need: Cost
    feedback: Feedback
    non_waiting: list[Waiter]


@dataclass(frozen=True, slots=True)
class _Outage:
    since: float
    last_seen: float
    error: Unavailable


class LimiterState:
    """Decides which calls to admit, and when and how much to draw."""

    def __init__(self, caller: ThrottleCaller, holder: str, *, outage_timeout: float) -> None:
        """Create an idle limiter.

        Args:
            caller: The identity that selects the limits.
            holder: An ID that no other limiter has used.
            outage_timeout: Seconds of an outage after which calls without a fallback rate fail.
        """
        self.caller = caller
        self._holder = holder
        self._outage_timeout = outage_timeout
        self._hold = Hold()
        self._source = Source(self._hold.epoch)
        self._queue = WaitQueue()
        self._demand = DemandEstimator()
        self._fallback = Fallback()
        self._feedback = Feedback()
        self._probe = DrawRequest.PROBE_UNSPECIFIED
        self._stopped: RaftallocError | None = None

        self._draw: _Draw | None = None
        self._sequence = 0
        self._is_in_line = False
        self._sent_at = -math.inf
        self._pacer = Pacer()
        self._report_at = math.inf  # When to tell the cluster about local changes.

        # The results of the latest draw.
        self._held_until = -math.inf
        self._max_cost: Cost | None = LARGEST  # None if it must be fetched before drawing more.
        self._refusal: DrawRefusal | None = None
        self._outage: _Outage | None = None

    def admit(self, cost: Cost, now: float) -> Source | None:
        """Admit a call from the stock, or return None. This never brings `next_poll` forward."""
        if self._queue.head is None and self._hold.spend(cost, now):
            return self._source
        return None

    def enqueue(self, waiter: Waiter, now: float) -> None:
        """Add a call that `admit` turned down. It may be resolved at once."""
        if self._stopped is not None:
            self._queue.resolve(waiter, self._stopped)
            return
        self._queue.append(waiter)
        self._serve(now)
        if waiter.result is None and self._is_refused(waiter, now):
            self.time_out(waiter, now)

    def time_out(self, waiter: Waiter, now: float) -> None:
        """Fail a call that is still waiting, with the reason for the wait."""
        if waiter.result is None:
            self._queue.resolve(waiter, self._explain_wait(waiter.cost, now))

    def cancel(self, waiter: Waiter, now: float) -> None:
        """Withdraw a call, and refund its tokens if it had just been admitted."""
        self._queue.discard(waiter)
        if isinstance(waiter.result, Source):
            self.settle(waiter.result, waiter.cost, ZERO, now, CallOutcome.UNKNOWN)

    def settle(
        self,
        source: Source,
        estimate: Cost,
        actual: Cost,
        now: float,
        outcome: CallOutcome = SUCCESS,
        retry_after: float = 0.0,
        reason: str = "",
    ) -> bool:
        """End an admitted call, exactly once. Return whether `next_poll` may now be earlier."""
        if source.is_fallback:
            # A refund to a bucket that has refilled meanwhile would exceed the bound.
            self._fallback.charge(costs.excess(actual, estimate), now)
        else:
            self._hold.settle(source.epoch, estimate, actual)
        if (
            self._refusal is not None
            and not self._refusal.halts
            and actual != estimate
            and self._queue.head is None
        ):
            self._refusal = None  # A refund may be enough for the next call.

        report_at = self._sent_at + self._pacer.report_interval
        if source.is_probe and source.epoch == self._hold.epoch:
            self._probe = _PROBE_RESULTS.get(outcome, DrawRequest.PROBE_UNSPECIFIED)
            outcome = CallOutcome.UNKNOWN if self._probe else outcome
            self._refusal = None
            report_at = now
        if outcome is SUCCESS and not retry_after:
            self._feedback.successes += 1
        else:
            self._feedback.record(outcome, retry_after, reason, now)
            if self._feedback.halts_until > now:
                self._halt(self._feedback.halts_until)
                report_at = now
        if report_at >= self._report_at:
            return False
        self._report_at = report_at
        return True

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
        """Stop for good, and return the last draw to send. It supersedes an outstanding one."""
        is_known = now < self._held_until or self._fallback.is_leased(now)
        self.stop(error)
        self._hold.charge_in_flight()
        if self._probe == DrawRequest.PROBE_RUNNING:
            self._probe = DrawRequest.PROBE_UNSPECIFIED
        if self._draw is not None:
            self._feedback.restore(self._draw.feedback, now)
        elif not is_known and self._report_at == math.inf:
            return None
        return self._start_draw(now)

    def next_poll(self, now: float) -> float:
        """Return when `poll` next has work, which may be in the past, or infinity."""
        head = self._queue.head
        if head is not None and self._outage is not None:
            return min(self._next_draw(), self._fallback.ready_at(head.cost, now))
        return self._next_draw()

    def poll(self, now: float) -> DrawRequest | None:
        """Admit the waiters that can go, and return a draw if one is due."""
        self._serve(now)
        return self._start_draw(now) if now >= self._next_draw() else None

    def on_response(self, response: DrawResponse, now: float) -> None:
        """Apply the response to the outstanding draw."""
        self._pacer.set_refill_time(response.refill_ms / 1000 or math.inf)
        if response.fresh and self._probe == DrawRequest.PROBE_RUNNING:
            self._probe = DrawRequest.PROBE_UNSPECIFIED
        if self._hold.confirm(had_expired=response.fresh):
            self._report_soon()
        self._source = Source(self._hold.epoch)
        self._held_until = self._sent_at + response.hold_ms / 1000
        self._fallback.renew(response.fallback, self._sent_at + response.fallback_ms / 1000, now)

        granted = costs.from_proto(response.granted)
        expires_at = self._sent_at + response.spend_ms / 1000
        if any(granted) and now >= expires_at:
            self.on_error(Unavailable("the grant expired before it arrived"), now)
            return
        draw = self._end_draw()
        self._outage = None
        if any(granted):
            self._hold.add_grant(granted, expires_at)
            self._report_soon()
        if response.HasField("throttled"):
            self._refusal = DrawRefusal(response.throttled, draw.need, now)
        self._update_halts(now)

        self._max_cost = tuple(each or COUNT_MAX for each in costs.from_proto(response.max_cost))
        self._queue.fail_above(
            self._max_cost, partial(cost_exceeds_burst, self.caller.name, self._max_cost)
        )
        if response.probe and any(granted):
            self._admit_probe(now)
        self._serve(now)
        if any(granted):
            if granted[0] == self._max_cost[0] and not self._hold.stock[0]:
                self._report_at = now  # The bucket cannot refill while all of it is held.
            for waiter in draw.non_waiting:  # More draws for these would amount to waiting.
                self.time_out(waiter, now)
        elif self._refusal is not None:
            candidates = self._queue if self._refusal.fails_fast else self._queue.non_waiting
            for waiter in list(candidates):
                if self._is_refused(waiter, now):
                    self.time_out(waiter, now)

    def on_error(self, error: RaftallocError, now: float) -> None:
        """Handle the failure of the outstanding draw, which may or may not have been applied."""
        draw = self._end_draw()
        if isinstance(error, (Unavailable, OutcomeUnknown, ReplicaFailed)):
            self._feedback.restore(draw.feedback, now)
            self._on_unreachable(error, now)
            return
        self._outage = None
        if isinstance(error, Rejected) and error.code == COST_EXCEEDS_BURST:
            head = self._queue.head
            if head is not None and head.cost == draw.need:
                self._queue.resolve(head, error)
            if self._queue.head is not None:
                self._max_cost = None  # Find all oversized calls with one draw.
            return
        # The limit may be created again, so a later call tries afresh.
        self._held_until = -math.inf
        self._halt(math.inf)
        self._queue.fail_all(error)

    def _on_unreachable(self, cause: RaftallocError, now: float) -> None:
        error = Unavailable(f"rate limiter {self.caller.name} cannot reach the cluster: {cause}")
        since = self._sent_at
        # The cluster may have recovered while the limiter was idle.
        if self._outage is not None and since - self._outage.last_seen <= RENEW_INTERVAL_S:
            since = self._outage.since
        self._outage = _Outage(since, now, error)
        if now < self._held_until:
            self._report_soon()
        self._serve(now)
        for waiter in self._queue:
            if waiter.timeout == 0 or (
                now - since >= self._outage_timeout
                and self._fallback.ready_at(waiter.cost, now) == math.inf
            ):
                self.time_out(waiter, now)

    def _serve(self, now: float) -> None:
        """Admit waiters in order of arrival, so that small calls cannot starve a large one."""
        while (head := self._queue.head) is not None:
            if self._hold.spend(head.cost, now):
                self._demand.record_backlog(head.cost, now)
                self._queue.resolve(head, self._source)
            elif self._outage is not None and self._fallback.ready_at(head.cost, now) <= now:
                self._fallback.charge(head.cost, now)
                self._queue.resolve(head, _FALLBACK)
                self._report_soon()  # Only a draw can detect the end of the outage.
            else:
                return

    def _admit_probe(self, now: float) -> None:
        head = self._queue.head
        if head is not None and self._hold.spend(head.cost, now):
            self._probe = DrawRequest.PROBE_RUNNING
            self._demand.record_backlog(head.cost, now)
            self._queue.resolve(head, Source(self._hold.epoch, is_probe=True))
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
        """Check whether the latest draw is enough to fail a queued call without another."""
        if self._outage is not None:
            return waiter.timeout == 0 and (self._draw is not None or self._report_at < math.inf)
        refusal, head = self._refusal, self._queue.head
        if refusal is None or head is None or now > max(refusal.recheck_at, self._pacer.ready_at):
            return False
        return refusal.fails_fast or (waiter.timeout == 0 and refusal.covers(head.cost))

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
        self._report_at = min(self._report_at, self._sent_at + self._pacer.report_interval)

    def _next_draw(self) -> float:
        if self._draw is not None:
            return math.inf
        due = self._report_at
        has_calls = any(self._hold.in_flight) or self._probe == DrawRequest.PROBE_RUNNING
        if has_calls and self._held_until > -math.inf:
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

    def _start_draw(self, now: float) -> DrawRequest:
        need, want = self._size_draw(now)
        used, keep = self._hold.report()
        head = self._queue.head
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
        )
        self._draw = _Draw(need, self._feedback, list(self._queue.non_waiting))
        self._is_in_line = request.wait
        self._feedback = Feedback()
        if self._probe != DrawRequest.PROBE_RUNNING:
            # A repeated result could be credited to a probe whose grant was lost.
            self._probe = DrawRequest.PROBE_UNSPECIFIED
        self._sent_at = now
        self._pacer.record_draw(now)
        self._report_at = now + self._pacer.report_interval if any(self._hold.stock) else math.inf
        return request

    def _size_draw(self, now: float) -> tuple[Cost, Cost]:
        """Give back surplus stock, and return the smallest and the largest useful grant."""
        head = self._queue.head
        ahead = self._demand.predict(
            self._hold.admitted, head.since if head else None, now, self._pacer.horizon
        )
        self._hold.expire(now)
        # Limiters that each kept part of a call's cost could block one another.
        self._hold.trim(ZERO if head else ahead)
        if self._stopped is not None or self._max_cost is None:
            return ZERO, ZERO
        if head is None:
            return ZERO, costs.subtract(ahead, self._hold.stock)
        return head.cost, costs.add(self._queue.total, ahead)

    def _end_draw(self) -> _Draw:
        draw, self._draw, self._refusal = self._draw, None, None
        assert draw is not None, "no draw is outstanding"
        return draw
