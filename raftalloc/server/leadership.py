"""Leader status and replica addresses for the API layer."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.ports import Consensus
    from raftalloc.service.leader.ticker import Ticker


class Leadership:
    """This replica's view of the leader. Addresses are gRPC host:port, or "" if embedded."""

    def __init__(
        self, *, replica_id: str, addresses: Mapping[str, str], consensus: Consensus, ticker: Ticker
    ) -> None:
        self.replica_id = replica_id
        self._first_addresses = addresses
        self._consensus = consensus
        self._ticker = ticker

    @property
    def addresses(self) -> dict[str, str]:
        """The address of each member, by replica id. cluster.toml takes precedence."""
        first = self._first_addresses
        members = self._consensus.members
        return {seat.replica_id: first.get(seat.replica_id, seat.grpc) for seat in members}

    @property
    def has_lead(self) -> bool:
        """Whether this replica is the leader and accepts commands."""
        return self._ticker.has_lead

    async def confirm(self) -> None:
        """Confirm leadership and wait until all acknowledged writes are applied (ReadIndex).

        Raises NotLeader or NoLeader.
        """
        await self._consensus.read_index()

    @property
    def own_address(self) -> str:
        return self._first_addresses.get(self.replica_id, "")

    @property
    def leader_address(self) -> str:
        """The leader's address, or "" if no leader is known."""
        return self.address_of(self._consensus.leader_id)

    def address_of(self, replica_id: str) -> str:
        """Return a member's address, or "" for a non-member."""
        for seat in self._consensus.members:
            if seat.replica_id == replica_id:
                return self._first_addresses.get(replica_id, seat.grpc)
        return ""
