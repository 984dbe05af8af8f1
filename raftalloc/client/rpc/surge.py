"""Decide how long a client keeps to a restarted replica while all other clients reconnect too.

The other replicas are just as busy. Moving to one costs another TLS handshake, and those handshakes delay
heartbeats, cause elections and make more clients move. So a client leaves only on evidence of a failure.
"""

import math
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.status import OPEN_TIMED_OUT
from raftalloc.errors import NoLeader, NotLeader, OutcomeUnknown, RaftallocError

if TYPE_CHECKING:
    from collections.abc import Callable

SURGE_S: Final = 12.0
"""How long a replica may be slow after its port has reopened."""
LEASE_SHARE: Final = 0.4
"""The part of a lease period for which its holder keeps to the replica. The other replicas may be serving,
and then the lease runs out after two thirds."""
HANDSHAKE_SHARE: Final = 0.55
"""The part of its timeout for which a call waits for the handshake. In case the replica hangs, this leaves
the renewal of a default lease over four seconds for another."""
WAIT_S_MIN: Final = 0.1
ELECTION_S_MAX: Final = 5.0
"""A replica that lacks a leader for longer is probably cut off from the others."""


class Surge:
    """The first seconds after a replica's port has reopened."""

    def __init__(
        self,
        now: Callable[[], float],
        is_connected: Callable[[], bool],
        shortest_lease_s: Callable[[], float],
    ) -> None:
        """`shortest_lease_s` returns the shortest period of a lease that is being renewed."""
        self._now = now
        self._is_connected = is_connected
        self._shortest_lease_s = shortest_lease_s
        self._started_at = now()
        self.has_response = False

    @property
    def _ends_at(self) -> float:
        return self._started_at + min(SURGE_S, LEASE_SHARE * self._shortest_lease_s())

    @property
    def is_over(self) -> bool:
        return self._now() >= self._ends_at

    def silence_left_s(self, handshake_by: float = math.inf) -> float:
        """Return how much longer to wait for the first response, or 0."""
        if self.has_response or self.is_over:
            return 0
        # A stopped or hung process completes no handshake, so a connected replica is probably busy.
        ends_at = self._ends_at if self._is_connected() else min(self._ends_at, handshake_by)
        left_s = ends_at - self._now()
        return left_s if left_s >= WAIT_S_MIN else 0

    def explains(self, error: RaftallocError, handshake_by: float = math.inf) -> bool:
        """Return whether the load explains a failed attempt, so that no other replica would do better."""
        if isinstance(error, NotLeader):  # The replica forwards the retry to the new leader.
            return not self.is_over
        if isinstance(error, NoLeader):
            return not self.is_over and error.leaderless_for < ELECTION_S_MAX
        is_timeout = isinstance(error, OutcomeUnknown) or OPEN_TIMED_OUT in str(error)
        return is_timeout and self.silence_left_s(handshake_by) > 0
