"""Limit how often a limiter requests tokens, since every request is a replicated command.

Spent tokens take up room in a bucket until they are reported, so late reports lose refill. Each token request returns
`refill_ms`, the shortest time in which one of the caller's buckets fills. A limiter spaces its token requests by an
eighth of that, within 10 to 125 ms. It reports use within two spacings and requests ahead for four.

If the buckets take over a second to fill, a call of under a sixteenth of the burst is reported later: within
a quarter of that time, 4 s after its admission, and 1.5 s after its end. An agent that makes one short call
after another thus sends one token request per call. A report that a response waits for is not paced.
"""

import math
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle import cost as costs

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import DrawResponse

# Together these allow at most ten token requests in any second.
SPACING_S: Final = 0.125
BACK_TO_BACK: Final = 3

SPACING_S_MIN: Final = 0.01
TOKEN_REQUESTS_PER_REFILL: Final = 8
SMALL_CALLS_PER_BURST: Final = 16
"""A call with a larger part of a burst is reported promptly, because others may be waiting for it."""


class Pacer:
    """Spaces token requests, more closely if a burst is less than a second's refill.

    Spent tokens take up room in a bucket until they are reported. Refill is therefore lost unless
    every limiter reports well within the time that the bucket takes to fill.

    Attributes:
        ready_at: The earliest time for the next token request.
        report_interval: The time within which a prompt report is sent.
        counts_running: Whether a concurrency limit applies.
    """

    def __init__(self) -> None:
        self.ready_at = -math.inf
        self.counts_running = False
        self._deferral = 0.0
        self._small_cost = costs.ZERO
        self.set_refill_time(math.inf)

    @property
    def horizon(self) -> float:
        """The time to request tokens ahead for."""
        return 2 * self.report_interval

    def update(self, response: DrawResponse, max_cost: costs.Cost) -> None:
        self.counts_running = response.counts_running
        # A slot is idle from the end of one call until the next token request.
        self.set_refill_time(0 if self.counts_running else response.refill_ms / 1000 or math.inf)
        self._deferral = response.report_ms / 1000
        self._small_cost = tuple(each // SMALL_CALLS_PER_BURST for each in max_cost)

    def deferral(self, cost: costs.Cost) -> float:
        """Return how long the report of a cost may wait for another token request, or 0 to be prompt."""
        return self._deferral if costs.fits(cost, self._small_cost) else 0.0

    def set_refill_time(self, seconds: float) -> None:
        self._spacing = min(max(seconds / TOKEN_REQUESTS_PER_REFILL, SPACING_S_MIN), SPACING_S)
        self.report_interval = 2 * self._spacing

    def record_request(self, now: float) -> None:
        self.ready_at = self._spacing + max(self.ready_at, now - (BACK_TO_BACK - 1) * self._spacing)
