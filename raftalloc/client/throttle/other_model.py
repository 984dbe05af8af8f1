"""Bill a call to the model that answered it, if its permit is for another."""

from typing import TYPE_CHECKING

from raftalloc.client.throttle.bill import Bill, of_usage
from raftalloc.client.throttle.cost import ZERO
from raftalloc.client.throttle.driver import Driver, clock
from raftalloc.client.throttle.receipt import Receipt, build_receipt

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.client.throttle.permit import Permit
    from raftalloc.client.throttle.reports import Report
    from raftalloc.client.throttle.usage import TokenUsage


class OtherModel:
    """One call's entry in a model's meter. Settle the permit with `BilledElsewhere`, for the rate limits."""

    def __init__(self, driver: Driver) -> None:
        self.model = driver.state.caller.model
        self._driver = driver
        self._estimate: Bill | None = 0
        self._billed: Bill = 0
        with driver.update() as state:
            state.refresh_pricing(clock())

    def pricing(self) -> CallPricing | None:
        return self._driver.pricing()

    def receipt(self) -> Receipt:
        return build_receipt(self._driver.state, self._billed, self._estimate is not None)

    def has_later_balances(self, permit: Permit) -> bool:
        """Check whether `pricing` is newer than that of a permit, which may have been granted ahead."""
        return self._driver.state.priced_at > permit._driver.state.priced_at

    def charge(self, usage: TokenUsage) -> Report | None:
        """Bill a usage from `price_call`, in place of an earlier estimate. See `Driver.report`."""
        bill = of_usage(1, usage)
        with self._driver.update() as state:
            earlier = self._estimate
            if earlier is None:
                return None
            state.amend(ZERO, earlier, bill, usage.estimated)
            state.flush(clock())  # The permit's hold is about to end.
            self._billed = bill
            self._estimate = bill if usage.estimated else None
            return self._driver.report(bill, earlier)
