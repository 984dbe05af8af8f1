"""The state of one call across its attempts."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.channels import WrongName
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.client.rpc.surge import HANDSHAKE_SHARE
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import (
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    ReplicaFailed,
    Unavailable,
)

if TYPE_CHECKING:
    from raftalloc.client.rpc.outages import Outages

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

    outages: Outages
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
        if isinstance(error, WrongName):
            self.hostname_mismatches += 1
        else:
            self.hostname_mismatches = 0
        if self.is_write and not isinstance(error, (Unavailable, UnknownMethod)):
            self.effect = Effect.UNKNOWN
        else:
            self.on_refusal()

    def raise_if_final(self, error: RaftallocError, round_size: int) -> None:
        """Raise the call's error if a round of `round_size` endpoints shows that no retry can help."""
        has_tried_all = self.attempts >= round_size
        is_misnamed = self.hostname_mismatches >= round_size
        if is_misnamed or (has_tried_all and isinstance(error, ReplicaFailed)):
            # A refusal of this attempt must not hide that an earlier one may have been applied.
            if self.maybe_applied and isinstance(error, (WrongName, UnknownMethod)):
                raise self.exhausted_error() from error
            raise error
        if self._confirm_outage(error) and has_tried_all:
            raise self.exhausted_error("the cluster has no quorum; ") from error

    def exhausted_error(self, cause: str = "") -> RaftallocError:
        """Build the error for a call that has exhausted its retries."""
        name = self.method.removeprefix("/raftalloc.api.v1.")
        summary = f"{name}: {cause}gave up after {self.attempts} attempts"
        last = f"; last error: {self.last_error}" if self.last_error is not None else ""
        if self.maybe_applied:
            message = f"{summary}, one of which may have been applied{last}"
            return OutcomeUnknown(self.outages.with_remedy(message))
        if isinstance(self.last_error, Overloaded):
            return Overloaded(summary + last, retry_after=self.last_error.retry_after)
        return Unavailable(self.outages.with_remedy(summary + last))

    def _confirm_outage(self, error: RaftallocError) -> bool:
        """Track reports of a long outage, and return whether the call should give up."""
        if isinstance(error, NoLeader) and error.leaderless_for > max(self.timeout, OUTAGE_S_MIN):
            if self.outage_seen_at is None:
                self.outage_seen_at = loop_time()
            return loop_time() - self.outage_seen_at >= OUTAGE_CONFIRM_S
        if type(error) is not Unavailable:  # Any reachable replica may be part of a new majority.
            self.outage_seen_at = None
        return False
