"""Predict how many tokens a limiter should request ahead."""

import math
from typing import Final

from raftalloc.client.throttle.cost import ZERO, Cost, add, subtract

GROWTH_MAX: Final = 16
"""The most that one token request multiplies recent use by, so that a short burst cannot hoard tokens."""


class DemandEstimator:
    """Extrapolates the rate at which tokens were spent since the previous token request."""

    def __init__(self) -> None:
        self._since = -math.inf
        self._admitted = ZERO
        self._backlog = ZERO
        self._predicted_at = -math.inf
        self._prediction = ZERO

    def record_backlog(self, cost: Cost, now: float) -> None:
        """Note the admission of a call that had to wait. Spending could not start earlier."""
        self._backlog = add(self._backlog, cost)
        self._since = now

    def predict(self, admitted: Cost, blocked_at: float | None, now: float, horizon: float) -> Cost:
        """Return the expected cost of upcoming calls, and start a new sample.

        Args:
            admitted: The cumulative cost of admitted calls.
            blocked_at: When the oldest waiting call arrived, if there is one.
            now: The current time.
            horizon: The number of seconds to predict.
        """
        spent = subtract(admitted, self._admitted)
        if blocked_at is not None and blocked_at <= self._predicted_at and not spent[0]:
            # A refusal says nothing about demand. Asking for less would forfeit a fair share.
            return self._prediction
        if blocked_at is None:
            # A backlog that has been cleared is no sign of further calls.
            spent = subtract(spent, self._backlog)
        elapsed = (now if blocked_at is None else blocked_at) - self._since
        self._since = now
        self._admitted = admitted
        self._backlog = ZERO
        requests = round(spent[0] * horizon / max(elapsed, horizon / GROWTH_MAX))
        self._predicted_at = now
        self._prediction = tuple(amount * requests // max(spent[0], 1) for amount in spent)
        return self._prediction
