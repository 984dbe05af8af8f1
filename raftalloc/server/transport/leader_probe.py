"""Check that a follower can reach the leader's API port.

Raft uses another port, so a follower can be in contact with the leader and still be unable to
forward a single call, for example after an address change. Followers report this to the leader,
which may then transfer leadership (`member_probe`).

A slow answer does not count as an outage. The port is unreachable only if it also accepts no TCP
connection, which the leader's kernel does however busy its process is.
"""

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.leadership import Leadership
    from raftalloc.server.transport.forward import Forwarder

POLL_SECONDS: Final = 0.5
LASTING_POLLS: Final = 6
"""A leader that has just started can be unreachable for fewer polls than this."""
ANSWER_SECONDS: Final = 5.0
LATE_SECONDS: Final = 0.5
"""Time without an answer after which each poll tries a TCP connection."""
CONNECT_SECONDS: Final = 0.5
_POLL_SECONDS_MAX: Final = POLL_SECONDS + LATE_SECONDS + CONNECT_SECONDS
"""A longer poll means that this process stalled, which says nothing about the leader."""


class LeaderProbe:
    """Keeps the connection to the leader open, reports failure, and gives up on former leaders."""

    def __init__(self, leadership: Leadership, forwarder: Forwarder) -> None:
        self._leadership = leadership
        self._forwarder = forwarder
        self._probed = self._problem = ""
        self._failures = 0
        self._call: asyncio.Task[bool] | None = None
        self._cannot_connect = False
        self._outage_seconds = 0.0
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

    def outage_seconds(self) -> float:
        """Return how long the current leader's API port has been unreachable, or 0."""
        if self._outage_seconds and self._probed == self._leadership.leader_address:
            return self._outage_seconds
        return 0.0

    async def run(self, clock: Clock) -> None:
        """Probe until cancelled."""
        try:
            while True:
                await self._poll(clock)
                await clock.sleep(POLL_SECONDS)
        finally:
            self._switch_to("")

    async def _poll(self, clock: Clock) -> None:
        leader = self._leadership.leader_address
        if leader != self._probed:
            self._switch_to(leader)
        elif leader:
            # One interval after a change, so that a reachable former leader can still respond.
            self._forwarder.abandon_former_leaders(leader)
        if leader not in ("", self._leadership.own_address):
            previous_poll_at = clock.monotonic() - POLL_SECONDS
            if await self._is_reachable(leader):
                self._outage_seconds = 0.0
            else:
                self._outage_seconds += min(clock.monotonic() - previous_poll_at, _POLL_SECONDS_MAX)
            self._problem = self._describe_problem(leader)
        self._failures = self._failures + 1 if self._problem else 0
        self.certificate = self._forwarder.certificate(leader)

    def _switch_to(self, leader: str) -> None:
        if self._call is not None:
            self._call.cancel()
        self._call = None
        self._probed = leader
        self._problem = ""
        self._cannot_connect = False
        self._outage_seconds = 0.0

    async def _is_reachable(self, leader: str) -> bool:
        """A call may span several polls, so that even a late answer ends an outage."""
        forwarder = self._forwarder
        if self._call is None:
            self._call = asyncio.create_task(forwarder.answers(leader, ANSWER_SECONDS))
            await asyncio.wait([self._call], timeout=LATE_SECONDS)
        has_answered = False
        if self._call.done():
            has_answered = self._call.result()
            self._call = None
            self._cannot_connect = not (has_answered or forwarder.is_connected(leader))
        return has_answered or await forwarder.accepts_connections(leader, CONNECT_SECONDS)

    def _describe_problem(self, leader: str) -> str:
        # One failed poll may be a lost packet.
        if self._cannot_connect or self._outage_seconds > _POLL_SECONDS_MAX:
            return f"cannot connect to the leader's API at {leader}"
        return self._forwarder.certificate_problem(leader)
