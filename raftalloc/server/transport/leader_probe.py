"""Check that a follower can reach the leader's API port.

Raft uses another port, so a follower can be in contact with the leader and still be unable to
forward a single call, for example after an address change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.ports import Clock
    from raftalloc.server.leadership import Leadership
    from raftalloc.server.transport.forward import Forwarder

POLL_SECONDS: Final = 0.5


class LeaderProbe:
    """Keeps the connection to the leader open, reports failure, and gives up on former leaders."""

    def __init__(self, leadership: Leadership, forwarder: Forwarder) -> None:
        self._leadership = leadership
        self._forwarder = forwarder
        self._unreachable = ""

    @property
    def problem(self) -> str:
        """The reason why calls cannot be forwarded, or ""."""
        if self._unreachable and self._unreachable == self._leadership.leader_address:
            return f"cannot connect to the leader's API at {self._unreachable}"
        return ""

    async def run(self, clock: Clock) -> None:
        """Probe until cancelled. An open connection costs no calls."""
        leader = ""
        while True:
            previous, leader = leader, self._leadership.leader_address
            # Wait one interval after a change, so that a reachable former leader can still respond.
            if leader and leader == previous:
                self._forwarder.abandon_former_leaders(leader)
            is_remote = leader not in ("", self._leadership.own_address)
            failed = is_remote and not await self._forwarder.can_connect(leader)
            self._unreachable = leader if failed else ""
            await clock.sleep(POLL_SECONDS)
