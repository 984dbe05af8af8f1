"""Run the production probes against simulated API ports, whose addresses are the replica IDs."""

import asyncio
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from raftalloc.server.transport.leader_probe import LeaderProbe
from raftalloc.server.transport.member_probe import MemberProbe

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.node.member import RaftNode
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.outage_meter import OutageMeter
    from raftalloc.service.leader.proposer import Proposer


@dataclass
class SimForwarder:
    """The part of `Forwarder` that the probes use. A blocked port drops packets, so attempts time out."""

    clock: Clock
    reaches: Callable[[str], bool]

    async def accepts_connections(self, address: str, seconds: float) -> bool:
        if self.reaches(address):
            return True
        await self.clock.sleep(seconds)
        return False

    async def answers(self, address: str, seconds: float) -> bool:
        return await self.accepts_connections(address, seconds)

    async def answers_as(self, _replica_id: str, address: str, seconds: float) -> bool:
        return await self.answers(address, seconds)

    def is_connected(self, _address: str) -> bool:
        return True

    def abandon_former_leaders(self, _leader: str) -> None:
        """Do nothing: simulated calls are not forwarded."""

    def certificate(self, _address: str) -> bytes:
        return b""

    def certificate_problem(self, _address: str) -> str:
        return ""


class _Addresses:
    """The part of `Leadership` that the probes use."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self.own_address = raft.replica_id

    @property
    def leader_address(self) -> str:
        return self._raft.leader_id

    @property
    def addresses(self) -> dict[str, str]:
        return {name: name for name in self._raft.peer_ids}


async def run_probes(
    raft: RaftNode, forwarder: Any, proposer: Proposer, outages: OutageMeter
) -> None:
    """Run one replica's probes until cancelled."""
    addresses: Any = _Addresses(raft)
    leader = LeaderProbe(addresses, forwarder)
    members = MemberProbe(
        consensus=raft,
        leadership=addresses,
        forwarder=forwarder,
        proposer=proposer,
        outages=outages,
    )
    raft.hooks = replace(
        raft.hooks, api_outage_seconds=leader.outage_seconds, is_reachable=members.is_reachable
    )
    await asyncio.gather(leader.run(raft.clock), members.run(raft.clock))
