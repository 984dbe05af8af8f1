"""The spending against one budget.

Each account stores the amount spent up to `as_of_ms` and the constant rate since then. Current
spending and threshold times follow by integer arithmetic, without polling. Allocations in the
quota's subtree are charged for their whole lifetime. Only a quota's cost budget also pays for reserved
but unallocated capacity.
Accounts use unit-ms (one canonical unit for one millisecond), as the usage ledger does. Events use
unit-seconds to fit int64.

A rolling budget divides its length into `ROLLING_STEPS` *steps*. It counts the current step and that
many previous ones. This covers every window of the budget's length, at the cost of refunding spending
one step late.

Budgets of cost or tokens also pay for calls to external APIs, in lump sums. A call can first be billed
at an estimate, which a later report corrects.

A *threshold* is a fraction of the budget in thousandths: one of its warnings, or `EXHAUSTED` (1000).

Example: an account has spent 400 of 1,000 unit-ms at time 0, and its rate is 2. It reaches the 80%
threshold at 200 ms and is exhausted at 300 ms, unless the rate changes first.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO
from raftalloc.core.model.quotas.billing_calendar import CALENDAR_PERIODS, UTC_CALENDAR, Calendar
from raftalloc.core.model.quotas.periods import (
    COST,
    EXHAUSTED,
    LIFETIME,
    ROLLING,
    ROLLING_STEPS,
    WORKFLOW_IDLE_MS,
    step_ms,
)
from raftalloc.core.model.quotas.quota_spec import PREEMPT, PREEMPT_OPEN_ENDED, Budget
from raftalloc.core.state.quotas.commitments import Commitments
from raftalloc.core.state.quotas.rises import Rise, Rises, WindowRises, create_rises
from raftalloc.core.state.quotas.windows import Windows


class Waiver(NamedTuple):
    """A part of an account's rate that is not charged for a time, after an outage or a restore.

    A negative one adds a price rise that took effect during the outage.
    """

    from_ms: int
    until_ms: int
    rate: int


class Opening(NamedTuple):
    """The moment at which a budget was set, for as long as its earlier spending is not counted.

    Attributes:
        within: The subtrees of the scoped caller who set it. Empty if it was unscoped.
        calls: What the account has billed in that millisecond, which the rollups count as earlier too.
    """

    at_ms: int
    within: tuple[str, ...] = ()
    calls: int = 0


@dataclass(slots=True)
class Account:
    """Spending against one budget of one quota.

    Attributes:
        column: The budget's kind column. It is negative for cost and tokens, which have none.
        ends_ms: End of the current period or rolling step. An idle account's may be in the past.
        spent: Unit-ms spent in this period or step, up to `as_of_ms`.
        rate: Canonical units in use since `as_of_ms`.
        reached: Highest threshold already reported, in thousandths.
        past_steps: Spending in previous rolling steps, oldest first.
        commitments: Derived. None if the budget counts none, or no allocation has used it.
        stopped_load: Derived. The load of the open-ended allocations, while they must be preempted.
        fraction: With commitments, the part of a unit-ms of cost that `spent` lacks, in the scale of `load`.
        load: For cost and workflow budgets, the exact sum of the allocations' rates, from which
            `rate_of` gives `rate`. Other budgets take their rate from the quota's usage.
        calls: The part of `spent` that API calls caused.
        estimated: The part of `calls` that is still an estimate, and so can be refunded.
        calls_since_ms: Time of the first call in this period or step, or 0 while `calls` is 0.
        call_commitments: What settled calls may still cost, by the rolling step in which they were made,
            oldest first. Any other period is one step. Empty if all are 0.
        waivers: Those not yet applied because the period has ended. `renew` applies them in the same
            log entry.
        rises: Derived. The commitments above the present load, or None if there are none.
        windows: Derived. The same for reservations.
        uneven_until_ms: The end of the first rolling step whose window is known to hold the past spending
            of the long allocations at their present load, or 0 if the current one does.
        spares_until_ms: If the budget was spent when it was set, that time, and otherwise 0. Open-ended work
            that was granted by then goes on, until `is_sparing_over`.
        refuses_from_ms: While it spares, when it was found to be spent. Only a migration's replacement
            can have started since, and that goes on too.
        calendar: Derived. The calendar of all budgets.
        is_of_workflow: Derived. Whether the budget is a workflow's.
    """

    budget: Budget
    column: int
    ends_ms: int
    as_of_ms: int
    spent: int = 0
    rate: int = 0
    reached: int = 0
    past_steps: tuple[int, ...] = ()
    commitments: Commitments | None = field(default=None, compare=False)
    stopped_load: int = field(default=0, compare=False)
    fraction: int = 0
    load: int = 0
    calls: int = 0
    estimated: int = 0
    calls_since_ms: int = 0
    call_commitments: tuple[int, ...] = ()
    waivers: Sequence[Waiver] = ()
    rises: Rises | None = field(default=None, compare=False)
    windows: Windows | None = field(default=None, compare=False)
    uneven_until_ms: int = 0
    spares_until_ms: int = 0
    refuses_from_ms: int = 0
    opening: Opening | None = None
    calendar: Calendar = field(default=UTC_CALENDAR, compare=False, repr=False)
    is_of_workflow: bool = field(default=False, compare=False, repr=False)

    @property
    def pays_for_windows(self) -> bool:
        """Whether it is charged for reservations, in place of the reserved kinds of their draws."""
        return self.budget.kind == COST and not self.is_of_workflow

    @property
    def is_in_use(self) -> bool:
        """Whether work spends a cost or workflow budget, or will once a price rises or a window opens."""
        return bool(self.load or self.rises or self.windows)

    @property
    def idle(self) -> bool:
        """Whether there is no spending or usage. Idle accounts emit no renewal events."""
        return not self.call_commitments and not (
            self.spent or self.rate or self.is_in_use or self.reached or any(self.past_steps)
        )

    @property
    def must_preempt(self) -> bool:
        """Whether exhaustion has been reported and active allocations must be preempted."""
        return self.reached == EXHAUSTED and self.budget.at_zero == PREEMPT

    def longest_ms(self, until_ms: int) -> int:
        """Return a bound on the time from now to `until_ms` that falls in one period. It caps a request's cost."""
        return self.budget.longest_ms + self.calendar.extra_ms(self.budget.period, until_ms)

    def period_end_ms(self, at_ms: int) -> int:
        """Return the end of the period containing `at_ms`, or of a rolling step starting then."""
        return self.calendar.end_ms(self.budget.period, self.budget.length_ms, at_ms)

    def follow(self, calendar: Calendar, now_ms: int) -> None:
        """Take the end of the current period from a new calendar, and keep the spending."""
        self.calendar = calendar
        if self.budget.period in CALENDAR_PERIODS and self.ends_ms > now_ms:
            self.ends_ms = self.period_end_ms(now_ms)

    def spent_at(self, at_ms: int) -> int:
        """Return the unit-ms spent by a time between `as_of_ms` and the end of the period."""
        return sum(self.past_steps) + self.spent + self.rate * (at_ms - self.as_of_ms)

    def remaining_at(self, at_ms: int) -> int:
        """Return the balance in unit-ms, which is negative if overspent."""
        return self.budget.total_unit_ms - self.spent_at(at_ms)

    def uncommitted_at(self, at_ms: int) -> int:
        """Return the unit-ms that new work may commit in this period."""
        assert self.commitments is not None
        return self._scaled_uncommitted(self.commitments, at_ms) // self._scale

    @property
    def has_later_commitments(self) -> bool:
        """Whether a later period or window may have commitments that the current one lacks."""
        totals = self.commitments
        if totals and totals.rate and totals.is_calendar:
            return True
        return bool(self.rises and self.rises.in_later_period(self.ends_ms, self.budget.longest_ms))

    def uncommitted_later(self, until_ms: int) -> int:
        """Return the unit-ms that new work, which ends at `until_ms`, may commit in every later period."""
        longest_ms = self.longest_ms(until_ms)
        committed = sum(
            each.in_later_period(self.ends_ms, longest_ms)
            for each in (self.commitments, self.rises)
            if each
        )
        return (self.budget.total_unit_ms * self._scale - committed) // self._scale

    def uncommitted_beside_windows(self, until_ms: int) -> int | None:
        """Like `uncommitted_later`, for the periods in which the work meets windows that have yet to commit.

        Return None if there are none.
        """
        windows = self.windows
        if windows is None:
            return None
        longest_ms = self.longest_ms(until_ms)
        if isinstance(windows.rises, WindowRises):
            if windows.rises.in_period(until_ms) <= windows.rises.in_period(self.ends_ms):
                return None
            committed = self.committed_from(self.ends_ms, self.ends_ms)
        else:
            others = (each for each in (self.commitments, self.rises) if each)
            committed = sum(each.in_later_period(self.ends_ms, longest_ms) for each in others)
        booked = windows.highest_later(self.ends_ms, until_ms, longest_ms)
        return self.budget.total_unit_ms + -(committed + booked) // self._scale if booked else None

    def committed_from(self, from_ms: int, step_end_ms: int) -> int:
        """Return a bound on what the running work spends in the rolling window from a time."""
        amount = sum(self.rises.amounts.values()) if isinstance(self.rises, WindowRises) else 0
        totals = self.commitments
        return amount + (totals.in_window_from(from_ms, step_end_ms) if totals else 0)

    def sustains_commitments(self, at_ms: int, until_ms: int, extra_load: int, end_ms: int) -> bool:
        """Return whether the allocations that have an end could go on to `until_ms`, with `extra_load` added.

        They must leave room for the reservations that they would meet before `end_ms`.
        """
        totals = self.commitments
        if totals is None:
            return True
        total = self.budget.total_unit_ms * self._scale
        longest_ms = self.longest_ms(until_ms)
        load = totals.rate + extra_load + (self.rises.load if self.rises else 0)
        booked = booked_later = 0
        if self.windows:
            booked = self.windows.rises.in_period(self.ends_ms)
            booked_later = self.windows.highest_later(self.ends_ms, end_ms, longest_ms)
        if not totals.is_calendar:
            beside_windows = (totals.long_rate + extra_load) * longest_ms + max(
                booked, booked_later
            )
            if (booked or booked_later) and beside_windows > total:
                return False
            # In an even window, each step of a long allocation replaces one that it has paid for.
            return (
                not self._is_uneven or self._scaled_uncommitted(totals, at_ms, is_endless=True) >= 0
            )
        fits_later = load * longest_ms + booked_later <= total
        return fits_later and load * (self.ends_ms - at_ms) + booked <= self._scaled_balance(at_ms)

    def add_rises(self, rises: Sequence[Rise], sign: int) -> None:
        """Commit (+1) or release (-1) an allocation's rises."""
        self.commitments = self.commitments or Commitments(self.budget, self.calendar)
        totals = self.rises or create_rises(self.budget, self.calendar)
        for rise in rises:
            totals.add(rise, sign)
        self.rises = totals if totals.load else None

    def add_windows(self, rises: Sequence[Rise], sign: int) -> None:
        """Commit (+1) or release (-1) the rises of reservations."""
        self.commitments = self.commitments or Commitments(self.budget, self.calendar)
        windows = self.windows or Windows.of(self.budget, self.calendar)
        for rise in rises:
            windows.add(rise, sign)
        self.windows = windows if windows.edges else None

    def mark_uneven(self) -> None:
        """Note that an allocation's load is now higher than it was earlier in a rolling window."""
        if self.budget.period == ROLLING:
            window_ms = (ROLLING_STEPS + 1) * step_ms(self.budget.length_ms)
            self.uneven_until_ms = self.ends_ms + window_ms

    def stop_ms(self) -> int:
        """Return when spending and commitments reach a budget that then preempts open-ended work, or 0."""
        if self.budget.at_zero != PREEMPT_OPEN_ENDED or self.commitments is None:
            return 0
        open_ended_load = self.open_ended_load
        if open_ended_load <= 0:
            return 0
        balance = self._scaled_uncommitted(self.commitments, self.as_of_ms)
        return self.as_of_ms + max(0, _divide_up(balance, open_ended_load))

    def is_stopping(self, at_ms: int) -> bool:
        """Return whether open-ended work must be preempted, unless it is spared."""
        return 0 < self.stop_ms() <= at_ms

    def begin_sparing(self, set_ms: int, now_ms: int) -> None:
        self.spares_until_ms = set_ms
        self.refuses_from_ms = now_ms

    def end_sparing(self) -> None:
        self.spares_until_ms = self.refuses_from_ms = 0

    def spares(self, granted_ms: int) -> bool:
        """Return whether open-ended work that was granted at a time goes on although the budget is spent."""
        began_meanwhile = self.spares_until_ms < granted_ms <= self.refuses_from_ms
        return self.spares_until_ms > 0 and not began_meanwhile

    def is_sparing_over(self, at_ms: int) -> bool:
        """Return whether the budget has a balance again, or has been in force for a whole rolling window."""
        has_rolled = (
            self.budget.period == ROLLING and at_ms >= self.spares_until_ms + self.budget.length_ms
        )
        return has_rolled or self.idle or self.uncommitted_at(at_ms) > 0

    @property
    def open_ended_load(self) -> int:
        """The load of the allocations that have committed nothing. Only they lower the uncommitted balance."""
        totals = self.commitments
        return self._exact_load - (totals.rate if totals else 0)

    @property
    def _is_uneven(self) -> bool:
        return self.ends_ms < self.uneven_until_ms

    def _scaled_uncommitted(
        self, totals: Commitments, at_ms: int, *, is_endless: bool = False
    ) -> int:
        if self._is_uneven:
            past_steps = [spent * self._scale for spent in self.past_steps]
            committed = totals.in_uneven_window(
                at_ms, self.ends_ms, past_steps, is_endless=is_endless
            )
        else:
            committed = totals.in_period(at_ms, self.ends_ms)
        if self.rises:
            committed += self.rises.in_period(self.ends_ms)
        if self.windows:
            committed += self.windows.rises.in_period(self.ends_ms)
        return self._scaled_balance(at_ms) - committed

    def _scaled_balance(self, at_ms: int) -> int:
        balance = self.remaining_at(self.as_of_ms) * self._scale - self.fraction
        return balance - self._exact_load * (at_ms - self.as_of_ms)

    @property
    def _scale(self) -> int:
        return SCALED_PER_PICO if self.budget.kind == COST else 1

    @property
    def _exact_load(self) -> int:
        return self.load if self.budget.kind == COST else self.rate

    def set_rate(self, rate: int, now_ms: int) -> None:
        """Accrue spending up to `now_ms`, then switch to the new rate."""
        if self.ends_ms <= now_ms:  # An idle account has no renewal timer, so it catches up here.
            assert self.idle, "an expired period must be renewed before its rate changes"
            self.ends_ms = self.period_end_ms(now_ms)
        rounding, fraction = divmod(self._scaled_rounding(now_ms), SCALED_PER_PICO)
        self.spent += self.rate * (now_ms - self.as_of_ms) + rounding
        # Dropping the fraction would raise the uncommitted balance without waking the queue.
        self.fraction = fraction if self.commitments else 0
        self.as_of_ms = now_ms
        self.rate = rate

    def rounding_at(self, at_ms: int) -> int:
        """Return the unit-ms that `rate_of` has rounded away since `as_of_ms`. `set_rate` adds them."""
        return self._scaled_rounding(at_ms) // SCALED_PER_PICO

    def _scaled_rounding(self, at_ms: int) -> int:
        if self.budget.kind != COST:
            return 0
        return self.fraction + self.load % SCALED_PER_PICO * (at_ms - self.as_of_ms)

    def is_rounding_decisive(self, at_ms: int) -> bool:
        """Return whether adding `rounding_at` would reach a threshold that is not yet reported."""
        rounding = self.rounding_at(at_ms)
        if not rounding or self.reached == EXHAUSTED:
            return False
        return self._threshold_amount(self._next_threshold()) <= self.spent_at(at_ms) + rounding

    def rate_of(self, load: int) -> int:
        """Convert a load to a rate. Loads of cost budgets have a finer scale, and are rounded down."""
        return load // SCALED_PER_PICO if self.budget.kind == COST else load

    def set_load(self, load: int, now_ms: int, since_ms: int = 0) -> None:
        """Switch to the rate of a new load: now, or from the time of a price that has taken effect."""
        is_backdated = 0 < since_ms < now_ms and not self.idle
        self.set_rate(self.rate_of(load), max(since_ms, self.as_of_ms) if is_backdated else now_ms)
        self.load = load
        if is_backdated:
            self._lower_reached(now_ms)

    def bill(self, amount: int, estimated: int, estimated_ms: int, now_ms: int) -> None:
        """Add the net cost of calls. `estimated` is the part of `amount` that changes estimates.

        For example, a call is billed at an estimate with amount=10 and estimated=10. A report that it
        cost 7 follows with amount=-3 and estimated=-10.

        A negative amount corrects estimates made up to `estimated_ms`. Only those that this period
        paid for are refunded.
        """
        self.set_rate(self.rate, now_ms)  # Bring `spent` and the period up to date.
        # An estimate from before this period's first call was paid in an earlier period.
        refundable = self.estimated if estimated_ms >= self.calls_since_ms else 0
        amount = max(amount, -refundable)
        self.spent += amount
        self.calls += amount
        if self.opening and self.opening.at_ms == now_ms:
            self.opening = self.opening._replace(calls=self.opening.calls + amount)
        self.estimated = max(0, min(self.estimated + estimated, self.calls))
        if not self.calls:
            self.calls_since_ms = 0
        elif not self.calls_since_ms:
            self.calls_since_ms = now_ms
        if amount < 0:
            self._lower_reached(now_ms)

    def commit_calls(self, amount: int, committed_ms: int, now_ms: int) -> None:
        """Commit an amount to calls, or release a negative one that was committed up to `committed_ms`.

        A release comes off the oldest steps first, so that the remaining commitments never end early.
        """
        self.set_rate(self.rate, now_ms)  # Bring the period up to date.
        if amount < 0 and self.budget.period != ROLLING and committed_ms < self.calls_since_ms:
            return  # It ended with an earlier period.
        steps = list(self.call_commitments or (0,))
        steps[-1] += max(0, amount)
        release = max(0, -amount)
        for position, committed in enumerate(steps):
            steps[position] = max(0, committed - release)
            release = max(0, release - committed)
        self.call_commitments = tuple(steps) if any(steps) else ()

    def _age_call_commitments(self) -> None:
        """Start a step or a period, and drop the commitments that are too old to count in it."""
        is_rolling = self.budget.period == ROLLING
        kept = self.call_commitments[-ROLLING_STEPS:] if is_rolling else ()
        self.call_commitments = (*kept, 0) if any(kept) else ()

    def adjust(self, amount: int, now_ms: int) -> None:
        """Correct the spending. A credit comes off the latest steps first, and stops at zero."""
        self.set_rate(self.rate, now_ms)  # Bring `spent` and the period up to date.
        steps = [*self.past_steps, self.spent + max(0, amount)]
        credit = max(0, -amount)
        for position in reversed(range(len(steps))):
            taken = min(credit, steps[position])
            steps[position] -= taken
            credit -= taken
        self.spent = steps.pop()
        self.past_steps = tuple(steps)
        # An estimate that is withdrawn later must not be refunded a second time.
        self.calls = min(self.calls, self.spent)
        self.estimated = max(0, min(self.estimated + min(0, amount), self.calls))
        if not self.calls:
            self.calls_since_ms = 0
        self._lower_reached(now_ms)

    def add_earlier(self, amount: int, steps_ago: int, now_ms: int) -> None:
        """Add spending from before the budget, in its current period or in a previous rolling step."""
        self.opening = None
        if not amount:
            return
        self.set_rate(self.rate, now_ms)  # Bring `spent` and the period up to date.
        steps = [*[0] * (steps_ago - len(self.past_steps)), *self.past_steps, self.spent]
        steps[-1 - steps_ago] += amount
        self.spent = steps.pop()
        self.past_steps = tuple(steps)

    def waive(self, waivers: Sequence[Waiver], now_ms: int) -> None:
        """Leave parts of the time since `as_of_ms` uncharged."""
        if self.rate or self.rises or self.windows:
            self.waivers = waivers
            if now_ms < self.ends_ms:  # Otherwise `renew` spreads them over the elapsed periods.
                self._apply_waivers(now_ms)

    def _apply_waivers(self, now_ms: int) -> None:
        self.spent = self._accrued(now_ms)
        self.as_of_ms = now_ms
        self.waivers = ()

    def _accrued(self, at_ms: int) -> int:
        """Return the spending in this period or step by `at_ms`, less the waivers."""
        waived = 0
        for waiver in work.counted(self.waivers, 1):
            overlap_ms = min(waiver.until_ms, at_ms) - max(waiver.from_ms, self.as_of_ms)
            waived += waiver.rate * max(0, overlap_ms)
        rounding = self.rounding_at(at_ms) if self.commitments else 0
        return self.spent + self.rate * (at_ms - self.as_of_ms) + rounding - waived

    def _threshold_amount(self, thousandths: int) -> int:
        """Convert a threshold to unit-ms, rounding up."""
        return _divide_up(self.budget.total_unit_ms * thousandths, EXHAUSTED)

    def threshold_at(self, at_ms: int) -> int:
        """Return the highest unreported threshold reached by `at_ms`, or 0."""
        highest = self._highest_threshold(at_ms, EXHAUSTED)
        return highest if highest > self.reached else 0

    def _highest_threshold(self, at_ms: int, at_most: int) -> int:
        """Return the highest threshold up to `at_most` that spending reaches by `at_ms`, or 0."""
        spent = self.spent_at(at_ms)
        highest = 0
        for threshold in (*self.budget.warnings, EXHAUSTED):
            if highest < threshold <= at_most and self._threshold_amount(threshold) <= spent:
                highest = threshold
        return highest

    def _next_threshold(self) -> int:
        """Return the lowest threshold that is not yet reported. Requires `reached < EXHAUSTED`."""
        lowest = EXHAUSTED
        for threshold in self.budget.warnings:
            if self.reached < threshold < lowest:
                lowest = threshold
        return lowest

    def timer_ms(self) -> int:
        """Return the time of the next event, or of a stop of open-ended work, or 0 if idle."""
        due_ms = self.due_ms()
        stop_ms = 0 if self.stopped_load else self.stop_ms()
        return min(due_ms, stop_ms or due_ms)

    def due_ms(self) -> int:
        """Return the time of the next threshold or period end, or 0 if idle."""
        if self.idle:
            return 0
        if self.reached < EXHAUSTED:
            until_threshold = (
                self._threshold_amount(self._next_threshold()) - self.spent - sum(self.past_steps)
            )
            if until_threshold <= 0:  # Already reached but not yet reported, so it is due at once.
                return min(self.as_of_ms, self.ends_ms)
            if self.rate:
                return min(self.as_of_ms + _divide_up(until_threshold, self.rate), self.ends_ms)
        return self.ends_ms

    def exhaustion_ms(self, now_ms: int) -> int:
        """Project when the budget runs out at the current rate; 0 if not in this period."""
        remaining = self.remaining_at(now_ms)
        if remaining <= 0:
            return now_ms
        if not self.rate:
            return 0
        at_ms = now_ms + _divide_up(remaining, self.rate)
        # A rolling budget's `ends_ms` ends only a step, and does not reset the spending.
        return at_ms if at_ms < self.ends_ms or self.budget.period == ROLLING else 0

    def renew(self, now_ms: int) -> int:
        """Close all elapsed periods and return the unit-ms spent in the first."""
        first_period_spent = self._accrued(self.ends_ms)
        while self.ends_ms <= now_ms:
            if self.budget.period == ROLLING:
                self.past_steps = (*self.past_steps, self._accrued(self.ends_ms))[-ROLLING_STEPS:]
                self._skip_steps_outside_window(now_ms)
            self._age_call_commitments()
            self.spent = 0
            self.as_of_ms = self.ends_ms
            self.ends_ms = self.period_end_ms(self.ends_ms)
        if self.waivers:
            self._apply_waivers(now_ms)
        if self.uneven_until_ms <= self.ends_ms:
            self.uneven_until_ms = 0
        self.fraction = 0
        self.calls = 0
        self.estimated = 0
        self.calls_since_ms = 0
        self._lower_reached(now_ms)
        return first_period_spent

    def _skip_steps_outside_window(self, now_ms: int) -> None:
        """Advance `ends_ms` over a long gap, leaving enough steps for `renew` to refill `past_steps`."""
        step_length_ms = step_ms(self.budget.length_ms)
        skipped_steps = (now_ms - self.ends_ms) // step_length_ms - ROLLING_STEPS - 1
        self.ends_ms += max(0, skipped_steps) * step_length_ms

    def renews_ms(self, now_ms: int) -> int:
        """Return the end of the current period or step, or 0 while a workflow's allocations run."""
        if self.ends_ms <= now_ms:  # The account has been idle since its period ended.
            return self.period_end_ms(now_ms)
        # A lifetime ends `WORKFLOW_IDLE_MS` after the workflow's last activity. While allocations run,
        # `budgets._restart_lifetimes` sets a far later placeholder.
        is_running = self.budget.period == LIFETIME and self.ends_ms > now_ms + WORKFLOW_IDLE_MS
        return 0 if is_running else self.ends_ms

    def _lower_reached(self, now_ms: int) -> None:
        """Allow the thresholds that spending has fallen below to be reported again."""
        self.reached = self._highest_threshold(now_ms, self.reached)


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
