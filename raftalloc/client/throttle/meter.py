"""The client's account of its bill, and of the estimates that budgets hold for it."""

from typing import TYPE_CHECKING

from raftalloc.api.v1.throttle_pb2 import CallPricing, DrawResponse, MeterReading
from raftalloc.client.throttle import bill as bills
from raftalloc.client.throttle.bill import LANE, SIGNS, UNSPLIT, Bill
from raftalloc.client.throttle.pricing.calls import list_provider, price_usage
from raftalloc.client.throttle.usage import TokenUsage
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from raftalloc.client.throttle.waiters import Waiter, WaitQueue


class Meter:
    """Cumulative bills. The stock is the part of `ceiling` that is not `admitted`.

    The stock has no expiry of its own, because a call needs rate limit tokens as well.

    Attributes:
        admitted: The estimates of all admitted calls.
        guard: A call may start unless `(ceiling - admitted - estimate) & guard`. 0 without a budget.
        is_recorded: Whether the cluster keeps bills.
        need: The estimate that the latest token request had to cover.
        pricing: How the cluster prices calls. None until a reply has said so.
        knows_pricing: Whether `pricing` is from a reply, and has not been doubted since.
        takes_cost: Whether bills should carry the costs of calls.
        slack: The part of the running calls' estimates that they have not yet incurred.
        start: The bill of the latest call with slack, as of its admission.
        reports_first: Whether responses wait for their reports. The stock then hides only a bounded cost of
            finished calls, so it is not billed if the process dies.
        unmetered_calls: The number of settled calls that reported no usage.
        committed: The usage that settled calls may still add to their estimates.
    """

    def __init__(self, model: str) -> None:
        self._model = model
        self.admitted = self.ceiling = self.guard = self.need = 0
        self.is_recorded = False
        self.pricing: CallPricing | None = None
        self.knows_pricing = False
        self.takes_cost = False
        self.slack = 0
        self.start = 0
        self.reports_first = False
        self.unmetered_calls = 0
        self.committed = 0
        self._ended = self._reported = self._estimated = 0
        self._sent = self._confirmed = (0, 0, 0, 0)
        self._sample = self._sampled_until = 0
        self._overrun = self._margin = 0

    @property
    def has_holds(self) -> bool:
        """Whether running calls have token estimates to keep held."""
        return self.is_recorded and self.admitted - self._ended > LANE

    @property
    def has_news(self) -> bool:
        """Whether there is usage that the cluster has not confirmed."""
        return self.is_recorded and self._totals() != self._confirmed

    def bill_usage(self, requests: int, usage: TokenUsage) -> tuple[Bill, bool]:
        """Return the bill for a usage, and whether it is an estimate. Raises `InvalidRequest`."""
        if self.takes_cost and isinstance(usage, TokenUsage):
            usage = price_usage(usage, requests, self._model, self.pricing)
        return bills.of_usage(requests, usage), usage.estimated

    def add_cost(self, bill: Bill, *, is_estimated: bool) -> tuple[Bill, bool]:
        """Do the same for a bill of plain counts. Tokens of unknown kind have no list price."""
        usage = TokenUsage(*bills.split_tokens(bill), estimated=is_estimated)
        priced, is_estimated = self.bill_usage(bill & LANE, usage)
        return priced | bill & UNSPLIT, is_estimated

    def allows(self, estimate: Bill) -> bool:
        return not (self.ceiling - self.admitted - estimate) & self.guard

    def settle(self, estimate: Bill, actual: Bill, is_estimated: bool) -> bool:
        """End a call. Return whether underestimates have grown enough to need a token request."""
        self._ended += estimate
        if is_estimated:
            self._estimated += actual
        else:
            self._reported += actual
        if actual is estimate or not (estimate - actual) & self.guard:
            return False
        self._overrun += bills.count_margin(bills.excess(actual, estimate))
        if self._overrun <= self._margin:
            return False
        self.ceiling = self.admitted
        return True

    def amend(self, earlier: Bill, actual: Bill, is_estimated: bool) -> None:
        """Replace the estimate with which a call was settled."""
        self._estimated -= earlier
        self._ended -= earlier
        self.settle(earlier, actual, is_estimated)

    def charge_in_flight(self) -> None:
        self._estimated += self.admitted - self._ended - self.slack
        self.slack = 0
        self._ended = self.admitted

    def read(
        self, head: Waiter | None, queue: WaitQueue, kept_calls: int, wanted_calls: int
    ) -> MeterReading:
        """Give back surplus stock, and describe the bill for a token request that keeps and wants these calls."""
        self._sample = self.admitted - self._sampled_until or self._sample
        self._sampled_until = self.admitted
        self._overrun = 0
        need = head.bill if head else 0
        queued = queue.bill
        self.need = head.least if head else 0
        calls_ahead = max(0, kept_calls + wanted_calls - (queued & LANE))
        ahead = bills.scale(self._sample + queued, calls_ahead)
        stock = bills.excess(self.ceiling, self.admitted) if kept_calls else 0
        stock -= bills.excess(stock, ahead)
        self.ceiling, self._sent = self.admitted + stock, self._totals()
        running = (self.admitted - self._ended) & ~LANE
        reading = MeterReading(
            reported=bills.to_proto(self._sent[0]),
            estimated=bills.to_proto(self._sent[1]),
            confirmed_reported=bills.to_proto(self._confirmed[0]),
            confirmed_estimated=bills.to_proto(self._confirmed[1]),
            committed=bills.to_proto(self._sent[3]),
            confirmed_committed=bills.to_proto(self._confirmed[3]),
            keep=bills.to_proto(stock + running, COUNT_MAX),
            need=bills.to_proto(need),
            want=bills.to_proto(queued + ahead - stock, COUNT_MAX),
        )
        if unmetered_calls := self._sent[2]:
            reading.reported.unmetered_requests = unmetered_calls
            reading.confirmed_reported.unmetered_requests = self._confirmed[2]
        if self.need != need:
            reading.MergeFrom(MeterReading(least=bills.to_proto(self.need)))
        if self.start:
            starting = queued - queue.slack
            if self.reports_first:
                # The cluster bills `start` for every granted call, so spread the waiting calls' bill over them.
                start = bills.scale(starting & ~LANE | max(1, starting & LANE, wanted_calls), 1)
                unused = 1  # An empty bill would mean the whole hold.
            else:
                start = unused = bills.scale(starting, 1) or self.start
            accrued = running - self.slack + bills.scale(unused, stock & LANE)
            reading.MergeFrom(
                MeterReading(
                    start=bills.to_proto(start, COUNT_MAX),
                    accrued=bills.to_proto(accrued, COUNT_MAX),
                )
            )
        return reading

    def on_response(self, response: DrawResponse) -> None:
        grant = response.billing
        self._confirmed, self.is_recorded = self._sent, response.HasField("billing")
        self.guard = SIGNS if grant.budgeted else 0
        self.pricing = grant.pricing if grant.HasField("pricing") else None
        self.knows_pricing = True
        self.takes_cost = bool(list_provider(grant.pricing))
        if grant.HasField("granted"):
            self._margin = grant.margin
            if self._overrun <= grant.margin:
                self.ceiling += bills.from_proto(grant.granted)

    def on_refused(self, *, is_unpriced: bool) -> None:
        """Record that a budget refused the token request, after taking its reading."""
        self._confirmed = self._sent
        self.is_recorded = True
        self.guard = SIGNS
        if is_unpriced:  # The operator may import prices before the next call.
            self.knows_pricing = False

    def _totals(self) -> tuple[Bill, Bill, int, Bill]:
        """Return the reported bill, the estimated bill, the unmetered calls and the commitments."""
        # A permit need not be settled, so its requests count from its admission.
        estimated = self._estimated + ((self.admitted - self._ended) & LANE)
        return self._reported, estimated, self.unmetered_calls, self.committed
