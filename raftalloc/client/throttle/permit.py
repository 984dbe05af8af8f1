"""`Permit`, the right to make one call to a provider."""

import asyncio
from typing import Final, Self
from urllib.parse import quote

from raftalloc.client.model.rate_limits import DIMENSIONS, check_count
from raftalloc.client.throttle.bill import (
    LANE,
    PLAIN_MAX,
    Bill,
    has_cost,
    of_cost,
    of_counts,
    without_cost,
)
from raftalloc.client.throttle.bill import excess as bill_excess
from raftalloc.client.throttle.cost import Cost, check_cost, excess, maximum
from raftalloc.client.throttle.driver import Driver, clock
from raftalloc.client.throttle.feedback import LIMIT, PAUSE_S_MAX, SUCCESS, CallOutcome, ErrorScope
from raftalloc.client.throttle.receipt import Receipt, build_receipt
from raftalloc.client.throttle.reports import Report
from raftalloc.client.throttle.usage import TokenUsage
from raftalloc.client.throttle.waiters import Source
from raftalloc.errors import InvalidRequest

_REFUSED: Final = (CallOutcome.RATE_LIMITED, CallOutcome.BILLING_ERROR)


class Permit:
    """An admitted call. Make the call at once, then `settle` the permit.

    Leaving a `with` or `async with` block settles it at the estimate, if it is still open. The
    outcome is then `SUCCESS`, or `FAILURE` after a `TimeoutError` or `ConnectionError`, or
    `UNKNOWN` after any other exception. A permit that is garbage collected costs its estimate too.
    """

    __slots__ = (
        "_admitted_at",
        "_bill",
        "_billed",
        "_committed",
        "_driver",
        "_estimate",
        "_report",
        "_reports_first",
        "_slack",
        "_source",
    )
    _billed: tuple[Bill, bool, bool]
    """The arguments of `build_receipt`, which are kept only after `report_first`."""

    def __init__(
        self,
        driver: Driver,
        source: Source,
        estimate: Cost,
        admitted_at: float | None = None,
        bill: Bill | None = None,
        slack: Bill = 0,
    ) -> None:
        # The estimate, until reported usage replaces it.
        self._bill: Bill | None = of_cost(estimate) if bill is None else bill
        self._admitted_at = clock() if admitted_at is None else admitted_at
        self._driver = driver
        self._source: Source | None = source
        self._estimate = estimate
        self._slack = slack
        self._committed: Bill = 0
        self._reports_first = False
        self._report: Report | None = None

    @property
    def settled(self) -> bool:
        """Whether the permit has been settled."""
        return self._source is None

    def settle(
        self,
        *,
        tokens: int | None = None,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        outcome: CallOutcome = SUCCESS,
        retry_after: float | None = None,
        reason: str = "",
        scope: ErrorScope = LIMIT,
        usage: TokenUsage | None = None,
    ) -> None:
        """Report the call's actual cost and outcome. Only the first report counts.

        Unused tokens are refunded, and use above the estimate delays later calls. This method does
        no I/O and may be called from any thread. The report follows in the background, so a process
        that is killed just afterwards is billed the estimate.

        Args:
            tokens: Actual total tokens. Defaults to the estimate.
            input_tokens: Actual input tokens. Defaults to the estimate.
            output_tokens: Actual output tokens. Defaults to the estimate.
            outcome: The result of the call, for the circuit breaker and the adaptive rate.
            retry_after: The provider's Retry-After in seconds, which pauses all clients for up to
                an hour. A negative value or NaN is ignored.
            reason: The provider's error code, with `BILLING_ERROR`.
            scope: The calls that a pause or a billing error stops.
            usage: The provider's bill, for budgets and reports. Defaults to the amounts above. With
                no tokens and an outcome other than `SUCCESS`, the call costs nothing, unless it is
                `unmetered`. Nothing is also the default after `RATE_LIMITED` and `BILLING_ERROR`.

        Raises:
            InvalidRequest: An argument is invalid. The permit stays open.
        """
        actual, bill, is_estimated = self._measure(tokens, input_tokens, output_tokens, usage)
        is_unmetered = usage is not None and usage.unmetered
        if outcome is not SUCCESS or scope is not LIMIT:
            _check_outcome(outcome, reason, scope)
            is_unmeasured = usage is None and tokens is input_tokens is output_tokens is None
            if (
                (outcome in _REFUSED)
                if is_unmeasured
                else (outcome is not SUCCESS and bill <= LANE and not is_unmetered)
            ):
                bill = 0
        delay = 0.0 if retry_after is None else _check_retry_after(retry_after)
        self._settle(actual, outcome, delay, reason, scope, bill, is_estimated, is_unmetered)

    def amend(
        self,
        *,
        tokens: int | None = None,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        usage: TokenUsage | None = None,
    ) -> None:
        """Replace the estimate with which the permit was settled, when the usage arrives late.

        Budgets and reports take the new figures, and the rate limits only an increase. Once the
        bill is no longer an estimate, this does nothing. The arguments are those of `settle`.

        Raises:
            InvalidRequest: An argument is invalid, or the permit has not been settled.
        """
        with self._driver.update() as state:
            if self._source is not None:
                raise InvalidRequest("permit", "has not been settled", "call settle first")
            actual, bill, is_estimated = self._measure(tokens, input_tokens, output_tokens, usage)
            if self._bill is not None:
                state.amend(excess(actual, self._estimate), self._bill, bill, is_estimated)
                if self._reports_first:
                    self._billed = bill, is_estimated, False
                    self._report = self._driver.report(bill + self._committed, self._bill)
                self._estimate = maximum(actual, self._estimate)
                self._bill = bill if is_estimated else None

    def _measure(
        self, tokens: int | None, inputs: int | None, outputs: int | None, usage: TokenUsage | None
    ) -> tuple[Cost, Bill, bool]:
        """Return the limiter's charge, the bill, and whether the bill is an estimate."""
        estimate = self._estimate
        actual = check_cost(
            estimate[0],
            estimate[1] if tokens is None else tokens,
            estimate[2] if inputs is None else inputs,
            estimate[3] if outputs is None else outputs,
        )
        meter = self._driver.state.meter
        if usage is not None:
            bill, is_estimated = meter.bill_usage(estimate[0], usage)
            return actual, bill, is_estimated
        held = self._bill or estimate[0]
        if held > PLAIN_MAX:
            if tokens is inputs is outputs is None:
                return actual, held, True
            held = without_cost(held)
        bill, is_estimated = of_counts(
            held,
            None if tokens is None else actual[1],
            None if inputs is None else actual[2],
            None if outputs is None else actual[3],
        )
        if meter.takes_cost:
            bill, is_estimated = meter.add_cost(bill, is_estimated=is_estimated)
        return actual, bill, is_estimated

    def report_progress(self, usage: TokenUsage) -> None:
        """Report what the running call has used so far. This does no I/O.

        If this process dies, the call is billed this usage instead of its whole estimate.

        Raises:
            InvalidRequest: `usage` is not a `TokenUsage`.
        """
        meter = self._driver.state.meter
        incurred, _ = meter.bill_usage(self._estimate[0], usage)
        with self._driver.lock:
            if self._source is None or self._bill is None or meter.pricing is None:
                return
            # The estimate and the usage are in different lanes if prices were imported meanwhile.
            # Beside own prices, either may lack a cost because of its kinds of token.
            if has_cost(incurred) == has_cost(self._bill) or meter.pricing.rest_provider:
                slack = bill_excess(self._bill, incurred)
                meter.slack += slack - self._slack
                meter.start = meter.start or self._bill
                self._slack = slack

    def report_remaining(
        self,
        *,
        requests: int | None = None,
        tokens: int | None = None,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
    ) -> None:
        """Report what the provider says is left, as in its `x-ratelimit-remaining-*` headers.

        Call this before `settle`. It can lower the limit's levels but never raises them, and does
        no I/O.

        Raises:
            InvalidRequest: An amount is not a whole number from 0 to 10^12.
        """
        given = zip(DIMENSIONS, (requests, tokens, input_tokens, output_tokens), strict=True)
        remaining = {name: check_count(left, name, 0) for name, left in given if left is not None}
        if remaining:
            with self._driver.update() as state:
                state.report_remaining(remaining, self._admitted_at)

    def _settle(
        self,
        actual: Cost,
        outcome: CallOutcome,
        delay: float,
        reason: str,
        scope: ErrorScope,
        bill: Bill,
        is_estimated: bool,
        is_unmetered: bool = False,
    ) -> None:
        driver = self._driver
        estimate = self._estimate
        with driver.lock:
            source = self._source
            self._source = None
            if source is None:
                return
            if driver.bound_permits:
                driver.bound_permits.pop(id(self), None)
            if self._slack:
                driver.state.meter.slack -= self._slack
            if is_unmetered:
                driver.state.meter.unmetered_calls += 1
            billed = self._bill or 0, bill, is_estimated
            self._estimate, self._bill = actual, bill if is_estimated else None
            is_due = driver.state.settle(
                source, estimate, actual, clock(), outcome, delay, reason, scope, billed
            )
            if self._reports_first:
                self._billed = bill, is_estimated, is_unmetered
                self._report = driver.report(bill + self._committed, billed[0] - self._slack)
        if is_due or self._report:
            driver.wake()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._source is None:
            return
        if error is None:
            bill = self._bill or 0
            self._settle(self._estimate, SUCCESS, 0.0, "", LIMIT, bill, bill > LANE)
        elif isinstance(error, (TimeoutError, ConnectionError)):
            self.settle(outcome=CallOutcome.FAILURE)
        else:
            self.settle(outcome=CallOutcome.UNKNOWN)

    async def __aenter__(self) -> Self:
        bind_to_loop(self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.__exit__(kind, error, traceback)

    def __reduce__(self) -> str:
        raise TypeError("a Permit cannot be copied, because it could then be refunded twice")

    def __del__(self) -> None:
        source = self._source
        if source is not None:
            self._driver.bound_permits.pop(id(self), None)
            self._driver.abandoned.append((source, self._estimate, self._bill or 0, self._slack))


def bind_to_loop(permit: Permit) -> None:
    """Record that the running event loop will settle a permit, so that a deadlock can be detected."""
    if permit._source is not None:
        permit._driver.bound_permits[id(permit)] = asyncio.get_running_loop(), permit._estimate[0]


def biller_of(permit: Permit) -> str:
    """Return a name for the cluster and the limit that bill a permit, or "" if the cluster is unknown."""
    state = permit._driver.state
    pricing = state.meter.pricing
    return f"{pricing.cluster}/{quote(state.caller.name)}" if pricing and pricing.cluster else ""


def report_first(permit: Permit) -> None:
    """Have `settle` and `amend` report at once, unless the call may share a later report."""
    permit._reports_first = True
    permit._billed = 0, False, False


def receipt_of(permit: Permit) -> Receipt:
    """Return what a permit has been billed since `report_first`."""
    return build_receipt(permit._driver.state, *permit._billed)


def take_report(permit: Permit) -> Report | None:
    """Return the report that the latest settlement has started, once."""
    report, permit._report = permit._report, None
    return report


def commit_rest(permit: Permit, hold: TokenUsage, billed: TokenUsage) -> None:
    """Have budgets keep the part of `hold` above `billed` free, in place of the permit's earlier commitment.

    Call this just before `settle` or `amend`, which report it.
    """
    meter = permit._driver.state.meter
    held, paid = (meter.bill_usage(0, each)[0] for each in (hold, billed))
    rest = bill_excess(held, paid)
    with permit._driver.lock:
        meter.committed += rest - permit._committed
        permit._committed = rest


def _check_outcome(outcome: object, reason: object, scope: object) -> None:
    if not isinstance(scope, ErrorScope):
        raise InvalidRequest("scope", "is not an ErrorScope", "e.g. ErrorScope.QUOTA")
    if not isinstance(outcome, CallOutcome):
        raise InvalidRequest("outcome", "is not a CallOutcome", "e.g. CallOutcome.RATE_LIMITED")
    if not isinstance(reason, str):
        raise InvalidRequest("reason", "is not a string", "pass the provider's error code")


def _check_retry_after(seconds: object) -> float:
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)):
        raise InvalidRequest("retry_after", "is not a number", "pass the delay in seconds")
    return min(seconds, PAUSE_S_MAX) if seconds > 0 else 0.0
