"""The client's account of its hold.

Every granted token is in stock, in flight or used. A token request renews the first two and reports the
third, and the cluster releases the rest. Tokens are therefore given back by forgetting them.
"""

import math
from collections import deque

from raftalloc.client.throttle.cost import ZERO, Cost, add, excess, fits, minimum, subtract, total


class Hold:
    """The tokens that the cluster has set aside for one limiter.

    Attributes:
        admitted: The cumulative estimates of admitted calls.
        epoch: Incremented whenever the calls in flight have been charged in full.
        prepaid: The estimates of the calls in flight that are charged on admission.
    """

    def __init__(self) -> None:
        self.admitted = ZERO
        self.epoch = 0
        self.prepaid = ZERO
        self._settled_requests = 0
        self._ceiling = ZERO  # `admitted` plus the stock.
        self._ended = ZERO  # The part of `admitted` that is no longer in flight.
        self._correction = ZERO  # The use to report, less `_ended`.
        self._overrun = ZERO  # Use above the estimates that no token request has confirmed.
        self._overrun_sent = ZERO
        self._grants: deque[tuple[float, Cost]] = deque()
        self._next_expiry = math.inf

    @property
    def stock(self) -> Cost:
        """The unspent tokens."""
        return subtract(self._ceiling, self.admitted)

    @property
    def in_flight(self) -> Cost:
        """The token estimates of unsettled calls. Requests count as used on admission."""
        return (0, *subtract(self.admitted, self._ended)[1:])

    @property
    def running(self) -> int:
        """The number of unsettled requests, of any epoch."""
        return self.admitted[0] - self._settled_requests

    def add_grant(self, granted: Cost, expires_at: float) -> None:
        self._ceiling = add(self._ceiling, granted)
        self._grants.append((expires_at, granted))
        self._next_expiry = self._grants[0][0]

    def spend(self, cost: Cost, now: float) -> bool:
        """Take a call's estimate from the stock, if it is all there."""
        if now >= self._next_expiry:
            self.expire(now)
        # `add` and `fits` are inlined, because this runs for every call.
        before = self.admitted
        ceiling = self._ceiling
        if (
            (requests := before[0] + cost[0]) > ceiling[0]
            or (tokens := before[1] + cost[1]) > ceiling[1]
            or (input_tokens := before[2] + cost[2]) > ceiling[2]
            or (output_tokens := before[3] + cost[3]) > ceiling[3]
        ):
            return False
        self.admitted = requests, tokens, input_tokens, output_tokens
        return True

    def settle(self, epoch: int, estimate: Cost, actual: Cost, is_prepaid: bool) -> None:
        """Replace the estimate of a call admitted in `epoch` with its actual cost."""
        self._settled_requests += estimate[0]
        if epoch == self.epoch:
            if is_prepaid:
                self.prepaid = subtract(self.prepaid, estimate)
            self._ended = add(self._ended, estimate)
            if actual is estimate:
                return
            self._correction = add(self._correction, subtract(actual, estimate))
        else:
            self._correction = add(self._correction, excess(actual, estimate))
        if not fits(actual, estimate):
            self._overrun = add(self._overrun, excess(actual, estimate))

    def add_overrun(self, amount: Cost) -> None:
        """Charge use that became known after its call was settled."""
        self._correction, self._overrun = add(self._correction, amount), add(self._overrun, amount)

    def expire(self, now: float) -> None:
        """Drop the unspent part of expired grants. The oldest grant counts as spent first."""
        while self._grants and self._grants[0][0] <= now:
            self._grants.popleft()
        self._next_expiry = self._grants[0][0] if self._grants else math.inf
        self.trim(total(granted for _, granted in self._grants))

    def trim(self, limit: Cost) -> None:
        """Give back the stock above `limit`."""
        self._ceiling = minimum(self._ceiling, add(self.admitted, limit))

    def report(self) -> tuple[Cost, Cost]:
        """Return the cumulative use and the amount to keep, for a token request."""
        self._overrun_sent = self._overrun
        used = add(self._ended, self._correction)
        return (self.admitted[0], *used[1:]), add(self.stock, self.in_flight)

    def confirm(self, *, had_expired: bool) -> bool:
        """Record that the last report arrived, and return whether part of it must be repeated."""
        self._overrun = subtract(self._overrun, self._overrun_sent)
        if not had_expired:
            return False
        # The cluster charged the old hold instead of the reported use, which leaves out overruns.
        self._correction = add(subtract(self._correction, self.in_flight), self._overrun_sent)
        self.charge_in_flight()
        return any(self._overrun_sent)

    def charge_in_flight(self) -> None:
        """Count every unsettled call at its estimate, drop the stock and start a new epoch."""
        self.epoch += 1
        self.prepaid = ZERO
        self._ceiling = self._ended = self.admitted
