"""Check that a follower can reach the leader's API port.

Raft uses another port, so a follower can be in contact with the leader and still be unable to
forward a single call, for example after an address change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.leadership import Leadership
    from raftalloc.server.transport.forward import Forwarder

POLL_SECONDS: Final = 0.5
LASTING_POLLS: Final = 6
"""A leader that has just started can be unreachable for fewer polls than this."""


class LeaderProbe:
    """Keeps the connection to the leader open, reports failure, and gives up on former leaders."""

    def __init__(self, leadership: Leadership, forwarder: Forwarder) -> None:
        self._leadership = leadership
        self._forwarder = forwarder
        self._probed = self._problem = ""
        self._failures = 0
        self.certificate = b""
        """The certificate on the connection to the leader, if there is one."""

    @property
    def problem(self) -> str:
        """The reason why calls cannot be forwarded, or ""."""
        return self._problem if self._probed == self._leadership.leader_address else ""

    @property
    def lasting_problem(self) -> str:
        """Like `problem`, but only after a few seconds."""
        return self.problem if self._failures >= LASTING_POLLS else ""

    async def run(self, clock: Clock) -> None:
        """Probe until cancelled. An open connection costs no calls."""
        leader = ""
        while True:
            previous = leader
            leader = self._leadership.leader_address
            # Wait one interval after a change, so that a reachable former leader can still respond.
            if leader and leader == previous:
                self._forwarder.abandon_former_leaders(leader)
            is_remote = leader not in ("", self._leadership.own_address)
            self._problem = await self._probe(leader) if is_remote else ""
            self._probed = leader
            self._failures = self._failures + 1 if self._problem else 0
            self.certificate = self._forwarder.certificate(leader)
            await clock.sleep(POLL_SECONDS)

    async def _probe(self, leader: str) -> str:
        if not await self._forwarder.can_connect(leader):
            return f"cannot connect to the leader's API at {leader}"
        return self._forwarder.certificate_problem(leader)
