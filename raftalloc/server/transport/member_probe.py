"""Keep leadership and votes with the replicas whose addresses can be reached.

The leader probes the other members' API ports, and the learners' Raft ports. A learner is promoted
only when both answer. If most followers cannot reach the leader's own API (`leader_probe`), it counts
that time as a stall, and transfers leadership to one of them whose API answers.

Without such a successor, the leader keeps serving and leases expire as usual: the API ports may be
closed only between the replicas.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.commands import CommandEnvelope, Tick
from raftalloc.errors import RaftallocError
from raftalloc.raft.membership import find_member
from raftalloc.raft.node.incident_log import API_UNREACHABLE
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.raft.node.member import RaftNode
    from raftalloc.runtime.ports import Clock, RaftMember
    from raftalloc.server.leadership import Leadership
    from raftalloc.server.transport.forward import Forwarder
    from raftalloc.service.fsm.outage_meter import OutageMeter
    from raftalloc.service.leader.proposer import Proposer

POLL_SECONDS: Final = 0.25
ROUTINE_SECONDS: Final = 2.0
"""Interval between probes while no promotion or transfer depends on them."""
ANSWER_SECONDS: Final = 1.0
UNREACHABLE_SECONDS: Final = 3.0
"""How long the leader's API must be unreachable before it transfers leadership."""
RECONNECT_SECONDS: Final = 5.0
"""Added to the outage, because a client looks for the successor only after its attempt times out."""

log = get_logger(__name__)


class MemberProbe:
    """The leader's view of the members' addresses."""

    def __init__(
        self,
        *,
        consensus: RaftNode,
        leadership: Leadership,
        forwarder: Forwarder,
        proposer: Proposer,
        outages: OutageMeter,
    ) -> None:
        self._consensus = consensus
        self._leadership = leadership
        self._forwarder = forwarder
        self._proposer = proposer
        self._outages = outages
        self._unreachable: dict[RaftMember, dict[str, str]] = {}
        """Keyed by the whole record, so that a member that is added again is probed again."""
        self._counted_seconds = 0.0
        self._next_transfer_at = 0.0

    def unreachable_addresses(self, replica_id: str) -> dict[str, str]:
        """Return the addresses that failed the last probe, under the keys `grpc` and `raft`."""
        return self._last_result(replica_id) or {}

    def is_reachable(self, replica_id: str) -> bool:
        """Return whether the member has been probed, and its addresses answered."""
        return self._last_result(replica_id) == {}

    async def run(self, clock: Clock) -> None:
        """Probe while this replica leads, until cancelled. Its own API port must be open."""
        # Until then, the followers' reports may predate the opening of the port.
        self._next_transfer_at = clock.monotonic() + UNREACHABLE_SECONDS
        probe_at = 0.0
        while True:
            await clock.sleep(POLL_SECONDS)
            now = clock.monotonic()
            if self._consensus.role != "leader":
                self._unreachable = {}
                self._counted_seconds = 0.0
                continue
            is_cut_off = bool(self._consensus.api_outages())
            has_learner = not all(member.is_voter for member in self._consensus.members)
            if is_cut_off or has_learner or now >= probe_at:
                probe_at = now + ROUTINE_SECONDS
                await self._probe_members()
            if is_cut_off:
                await self._handle_outage(now)
            else:
                self._counted_seconds = 0.0

    def _last_result(self, replica_id: str) -> dict[str, str] | None:
        member = find_member(self._consensus.members, replica_id)
        return None if member is None else self._unreachable.get(member)

    async def _probe_members(self) -> None:
        own_id = self._consensus.replica_id
        members = [member for member in self._consensus.members if member.replica_id != own_id]
        results = await asyncio.gather(*map(self._find_unreachable, members))
        self._unreachable = dict(zip(members, results, strict=True))

    async def _find_unreachable(self, member: RaftMember) -> dict[str, str]:
        unreachable = {}
        address = self._leadership.addresses.get(member.replica_id, member.grpc)
        if not await self._forwarder.answers(address, ANSWER_SECONDS):
            unreachable["grpc"] = address
        if not member.is_voter and not self._consensus.probe_raft_address(member.replica_id):
            unreachable["raft"] = self._consensus.raft_address(member)
        return unreachable

    async def _handle_outage(self, now: float) -> None:
        outages = self._consensus.api_outages()
        successor = next(filter(self.is_reachable, outages), None)
        if successor is None:
            return
        seconds = min(outages.values())
        self._count_outage(seconds)
        if seconds >= UNREACHABLE_SECONDS and now >= self._next_transfer_at:
            self._next_transfer_at = now + UNREACHABLE_SECONDS
            self._count_outage(seconds + RECONNECT_SECONDS)
            await self._transfer_leadership(successor)

    def _count_outage(self, total_seconds: float) -> None:
        if total_seconds > self._counted_seconds:
            self._outages.record_unreachable(total_seconds - self._counted_seconds)
            self._counted_seconds = total_seconds

    async def _transfer_leadership(self, successor: str) -> None:
        log.warning(
            "most followers cannot reach this leader's API; transferring leadership",
            address=self._leadership.own_address,
            successor=successor,
        )
        try:
            await self._proposer.submit([CommandEnvelope(Tick())])  # Its entry extends the leases.
            await self._consensus.transfer_leadership(successor, API_UNREACHABLE)
        except RaftallocError as error:
            log.warning("leadership transfer failed", why=str(error))
