"""Tell the outage of a known cluster from a wrong address or certificate, and report it to waiting users."""

import logging
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.client.rpc.channels import Untrusted, WrongName
from raftalloc.client.rpc.status import is_handshake_timeout
from raftalloc.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded, RaftallocError

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.rpc.members import Members

WARNING_INTERVAL_S: Final = 60.0
FAILURE_GAP_S_MAX: Final = 10.0
"""Failures that are further apart belong to different outages."""
REDIRECT_S_MAX: Final = 0.5
"""Failures within this time may only be a call's search for the leader."""

_log = logging.getLogger(__name__)


class KnownCluster(Protocol):
    """A cluster that the user has started or joined."""

    def outage_remedy(self) -> str: ...


class Outages:
    """The state of a cluster, as one client's attempts show it."""

    def __init__(self, members: Members, now: Callable[[], float]) -> None:
        self._members = members
        self._now = now
        self._started_at: float | None = None
        self._failed_at = 0.0
        self._warned_at: dict[str, float] = {}
        self._untrusted: set[str] = set()
        self.find_known_cluster: Callable[[], KnownCluster | None] = lambda: None
        self.find_remedy: Callable[[], str] = lambda: ""
        self.is_client_closed = False
        self.has_response = False
        self.is_congested = False
        """Whether the latest attempt timed out or was shed, so that more attempts would add to a load."""

    @property
    def duration_s(self) -> float:
        """The time since the first failure after the last response."""
        return 0.0 if self._started_at is None else self._now() - self._started_at

    @property
    def has_recent_failure(self) -> bool:
        """Whether calls are being attempted in vain."""
        return self._started_at is not None and self._now() <= self._failed_at + FAILURE_GAP_S_MAX

    def with_remedy(self, message: str) -> str:
        """Add the remedy for an outage, if one is known, to the message of a failed call."""
        remedy = self.find_remedy()
        return f"{message}; {remedy}" if remedy else message

    def explains_wait(self, waited_s: float) -> bool:
        """Return whether attempts were failing before a call began its wait, or keep failing."""
        if self._started_at is None or not self.has_recent_failure:
            return False
        return self.duration_s > waited_s or self._failed_at - self._started_at > REDIRECT_S_MAX

    def record_connection(self) -> None:
        self._members.was_reached = True

    def record_response(self) -> None:
        self.has_response = True
        self._members.was_reached = True
        self._started_at = None
        self._untrusted.clear()

    def record_failure(self, address: str, error: RaftallocError) -> None:
        if self._started_at is None or self._now() > self._failed_at + FAILURE_GAP_S_MAX:
            self._started_at = self._now()
        self._failed_at = self._now()
        is_slow = isinstance(error, OutcomeUnknown) or is_handshake_timeout(str(error))
        self.is_congested = is_slow or isinstance(error, Overloaded)
        if isinstance(error, NoLeader | NotLeader | Overloaded):
            self._members.was_reached = True
            self._untrusted.clear()
        elif self._blames_certificate(error):
            self._untrusted.add(address)
        else:
            self._untrusted.discard(address)

    def expects_recovery(self) -> bool:
        """Return whether the failures so far are those of a known cluster, and so worth waiting out."""
        if self._untrusted or self.is_client_closed:
            return False
        return self._members.was_reached or self.find_known_cluster() is not None

    def warn(self, activity: str, error: RaftallocError) -> None:
        """Log why a wait goes on, with the remedy, once for all of the client's requests."""
        if self._now() < self._warned_at.get(activity, float("-inf")) + WARNING_INTERVAL_S:
            return
        self._warned_at[activity] = self._now()
        cluster = None if isinstance(error, Overloaded) else self.find_known_cluster()
        remedy = cluster.outage_remedy() if cluster else ""
        _log.warning("%s: %s", activity, error if remedy in str(error) else f"{error}; {remedy}")

    def _blames_certificate(self, error: RaftallocError) -> bool:
        if isinstance(error, Untrusted):
            return error.is_certain or not self._members.was_reached
        return isinstance(error, WrongName)
