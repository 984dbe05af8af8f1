"""Leader status and replica addresses for the API layer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.errors import NoLeader

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.ports import Consensus
    from raftalloc.service.leader.ticker import Ticker

LEADER_LOST_SECONDS: Final = 2.0
"""How long a follower keeps forwarding to a silent leader, which may only be slow."""


class Leadership:
    """This replica's view of the leader. Addresses are gRPC host:port, or "" if embedded."""

    def __init__(
        self, *, replica_id: str, addresses: Mapping[str, str], consensus: Consensus, ticker: Ticker
    ) -> None:
        self.replica_id = replica_id
        self._configured_addresses = addresses
        self._consensus = consensus
        self._ticker = ticker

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
