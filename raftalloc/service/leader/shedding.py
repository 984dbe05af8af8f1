"""The rule that sheds calls at a limit: on open calls, on their bytes, or on waiting commands.

Each rank is shed at its own share of the limit. Within a rank, the principals that cause the load
are shed first: the others have some headroom, which ends below the share of the next rank.
"""

from typing import Final

HEADROOM: Final = 0.24
"""The extra share of a principal that has less than half the average load. Ranks are at least 0.25 apart."""
RETRY_AFTER_MS_MIN: Final = 250
"""A shed call has already been received, so quick retries reduce goodput."""


class Load:
    """The work in progress under one limit, in total and by principal."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.total = 0
        self._by_principal: dict[str, int] = {}

    def add(self, principal: str, amount: int) -> None:
        """Count work that starts or, with a negative amount, ends."""
        self.total += amount
        if own := self._by_principal.pop(principal, 0) + amount:
            self._by_principal[principal] = own

    def threshold(self, share: float, principal: str, amount: int) -> float:
        """Return the load at which a principal's call of size `amount` is shed."""
        own = self._by_principal.get(principal, 0) + amount
        is_light = 2 * own * len(self._by_principal) < self.total
        return self.limit * (share + HEADROOM if is_light else share)
