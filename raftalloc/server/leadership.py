"""Leader status and replica addresses for the API layer."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.errors import NoLeader, NotLeader, Unavailable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.runtime.ports import Clock, Consensus
    from raftalloc.service.leader.ticker import Ticker

LEADER_LOST_SECONDS: Final = 2.0
"""How long a follower keeps forwarding to a silent leader, which may only be slow."""
FAILOVER_WAIT_SECONDS: Final = 0.5
"""How long into a failover calls wait for the new leader. Later ones are not delayed."""
FAILOVER_POLL_SECONDS: Final = 0.005
CATCH_UP_SECONDS: Final = 0.2
"""Time for a follower to learn of a write that the leader has acknowledged, and again to apply it."""


class Leadership:
    """This replica's view of the leader. Addresses are gRPC host:port, or "" if embedded."""

    def __init__(
        self,
        *,
        replica_id: str,
        addresses: Mapping[str, str],
        consensus: Consensus,
        ticker: Ticker,
        clock: Clock,
    ) -> None:
        self.replica_id = replica_id
        self._configured_addresses = addresses
        self._consensus = consensus
        self._ticker = ticker
        self._clock = clock
        self._failover_ended: asyncio.Event | None = None

    @property
    def addresses(self) -> dict[str, str]:
        """The address of each member, by replica id. cluster.toml takes precedence."""
        configured = self._configured_addresses
        members = self._consensus.members
        return {
            member.replica_id: configured.get(member.replica_id, member.grpc) for member in members
        }

    @property
    def is_active_leader(self) -> bool:
        """Whether this replica is the leader and accepts commands."""
        return self._ticker.is_active_leader

    async def read_barrier(self) -> None:
        """Confirm leadership and wait until all acknowledged writes are applied (ReadIndex).

        Raises NotLeader or NoLeader.
        """
        await self._consensus.read_index()

    @property
    def is_failing_over(self) -> bool:
        """Whether a new leader is expected soon, possibly this replica."""
        consensus = self._consensus
        if consensus.role == "leader":
            return not self.is_active_leader
        return 0 < consensus.leaderless_seconds < FAILOVER_WAIT_SECONDS

    async def wait_for_failover(self) -> None:
        """Hold a call until there is a new leader, which is sooner than its client would retry."""
        ended = self._failover_ended
        if ended is None:
            ended = self._failover_ended = asyncio.Event()
            self._poll_failover(ended, self._clock.monotonic() + FAILOVER_WAIT_SECONDS)
        await ended.wait()

    def _poll_failover(self, ended: asyncio.Event, give_up_at: float) -> None:
        if self.is_failing_over and self._clock.monotonic() < give_up_at:
            poll = partial(self._poll_failover, ended, give_up_at)
            self._clock.call_later(FAILOVER_POLL_SECONDS, poll)
        else:
            self._failover_ended = None
            ended.set()

    async def catch_up(self) -> None:
        """Wait briefly for the acknowledged writes, so that the next answer is not stale.

        Raises Unavailable if this replica may lack some, so that the client tries another.
        """
        consensus = self._consensus
        if not self.is_active_leader:
            await self._clock.sleep(CATCH_UP_SECONDS)
        if self.is_active_leader:
            try:
                await self.read_barrier()
            except NotLeader as error:
                raise Unavailable("this replica was deposed; try another replica") from error
            return
        index = consensus.leader_commit_index
        if consensus.applied_index < index:
            await self._clock.sleep(CATCH_UP_SECONDS)
        if consensus.leaderless_seconds:
            raise self.no_leader_error()
        if consensus.applied_index < index or consensus.role == "leader":
            raise Unavailable("this replica is still catching up; try another replica")

    def no_leader_error(self) -> NoLeader:
        """Build an error that lets clients distinguish an election from a lost quorum."""
        seconds = self._consensus.leaderless_seconds
        return NoLeader(
            f"the cluster has no leader (none seen for {seconds:.1f} s); try again",
            leaderless_for=seconds,
        )

    @property
    def own_address(self) -> str:
        return self._configured_addresses.get(self.replica_id, "")

    @property
    def leader_address(self) -> str:
        """The leader's address, or "" if no leader is known."""
        # Without a quorum no new term begins, so Raft goes on naming the failed leader.
        if self._consensus.leaderless_seconds > LEADER_LOST_SECONDS:
            return ""
        return self.member_address(self._consensus.leader_id)

    def member_address(self, replica_id: str) -> str:
        """Return a member's address, or "" for a non-member."""
        for member in self._consensus.members:
            if member.replica_id == replica_id:
                return self._configured_addresses.get(replica_id, member.grpc)
        return ""
