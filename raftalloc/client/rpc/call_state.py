"""The state of one call across its attempts."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.client.rpc.surge import HANDSHAKE_SHARE
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import NoLeader, RaftallocError, Unavailable

OUTAGE_S_MIN: Final = 5.0
"""A shorter time without a leader is treated as a failover, whatever the call's timeout."""
OUTAGE_CONFIRM_S: Final = 1.0
"""How long a call keeps trying during a long outage: enough to reconnect to a restarted replica."""


class Effect(Enum):
    """The possible effect of a call's attempts on the cluster, until a response settles it."""

    NONE = auto()
    """Nothing was sent, or every attempt was refused."""
    IN_FLIGHT = auto()
    """An attempt awaits its response, and all earlier ones were refused."""
    UNKNOWN = auto()
    """An attempt of a write may have been applied. No later refusal changes that."""


@dataclass(slots=True)
class CallState:
    """A call's options, up to `retries_shed`, and its progress. Times are those of the event loop."""

    method: str
    timeout: float
    deadline: float
    is_write: bool = False
    is_long: bool = False
    """Whether one attempt may take all the time left, because a retry would start again."""
    address: str = ""
    """The only replica to try, if set."""
    delay: float = 0
    """How long the cluster may hold back the first attempt of a background call."""
    retries_shed: bool = True
    effect: Effect = Effect.NONE
    attempts: int = 0
    sent_at: float = 0
    sheds: int = 0
    """Attempts refused before they were proposed. Only those carry a retry delay."""
    hostname_mismatches: int = 0
    """Consecutive attempts that failed TLS hostname verification."""
    last_error: RaftallocError | None = None
    outage_seen_at: float | None = None
    """When replicas began to report a long outage, with no sign of recovery since."""

    @property
    def maybe_applied(self) -> bool:
        return self.effect is Effect.UNKNOWN

    @property
    def handshake_by(self) -> float:
        """The time at which the call leaves a restarted replica that has not completed a handshake."""
        return self.deadline - (1 - HANDSHAKE_SHARE) * self.timeout

    def on_send(self) -> None:
        self.attempts += 1
        self.sent_at = loop_time()
        if self.effect is Effect.NONE:
            self.effect = Effect.IN_FLIGHT

    def on_refusal(self) -> None:
        """Record that the attempt in flight had no effect."""
        if self.effect is Effect.IN_FLIGHT:
            self.effect = Effect.NONE

    def on_failure(self, error: RaftallocError) -> None:
        """Record that the attempt in flight failed with an error that may be retried."""
        self.last_error = error
        if self.is_write and not isinstance(error, (Unavailable, UnknownMethod)):
            self.effect = Effect.UNKNOWN
        else:
            self.on_refusal()

    def confirm_outage(self, error: RaftallocError) -> bool:
        """Track reports of a long outage, and return whether the call should give up."""
        if isinstance(error, NoLeader) and error.leaderless_for > max(self.timeout, OUTAGE_S_MIN):
            if self.outage_seen_at is None:
                self.outage_seen_at = loop_time()
            return loop_time() - self.outage_seen_at >= OUTAGE_CONFIRM_S
        if type(error) is not Unavailable:  # Any reachable replica may be part of a new majority.
            self.outage_seen_at = None
        return False
