"""Keep leadership and votes with the replicas whose addresses can be reached.

The leader probes the other members' API ports, and the learners' Raft ports. A new member is promoted
only when both answer. If most followers cannot reach the leader's own API (`leader_probe`), it counts
that time as a stall, and transfers leadership to one of them whose API answers.

Without such a successor, the leader keeps serving and leases expire as usual: the API ports may be
closed only between the replicas.
"""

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
RETRY_SECONDS_MAX: Final = 60.0
"""The pause after a failed transfer doubles up to this, because a transfer rejects writes."""
WITNESSES_MIN: Final = 2
"""If only one follower cannot reach the leader's API, its own route may be at fault."""
SAME_OUTAGE_SECONDS: Final = 30.0
"""Reports that resume within this time get no second warning."""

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
        self._probes: dict[RaftMember, asyncio.Task[None]] = {}
        self._counted_until = float("-inf")
        self._stranded_at = float("-inf")
        self._next_transfer_at = 0.0
        self._retry_seconds = UNREACHABLE_SECONDS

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
        try:
            while True:
                await clock.sleep(POLL_SECONDS)
                if self._consensus.role != "leader":
                    self._unreachable = {}
                    self._retry_seconds = UNREACHABLE_SECONDS
                    continue
                outages = self._consensus.api_outages()
                has_learner = not all(member.is_voter for member in self._consensus.members)
                if outages or has_learner or clock.monotonic() >= probe_at:
                    probe_at = clock.monotonic() + ROUTINE_SECONDS
                    self._start_probes(clock)
                if outages and min(outages.values()) >= UNREACHABLE_SECONDS:
                    await self._handle_outage(outages, clock)
        finally:
            for probe in self._probes.values():
                probe.cancel()

    def _last_result(self, replica_id: str) -> dict[str, str] | None:
        member = find_member(self._consensus.members, replica_id)
        return None if member is None else self._unreachable.get(member)

    def _start_probes(self, clock: Clock) -> None:
        """Give each member its own task, so that a silent one delays no other."""
        members = self._consensus.members
        for former in self._unreachable.keys() - set(members):
            del self._unreachable[former]
        self._probes = {member: task for member, task in self._probes.items() if not task.done()}
        for member in members:
            if member.replica_id != self._consensus.replica_id and member not in self._probes:
                self._probes[member] = asyncio.create_task(self._probe(member, clock))

    async def _probe(self, member: RaftMember, clock: Clock) -> None:
        self._unreachable[member] = await self._find_unreachable(member)
        outages = self._consensus.api_outages()
        if member.replica_id in self._successors(outages):
            # Older time passed without a successor, so leases ran as usual.
            seconds = min(*outages.values(), UNREACHABLE_SECONDS)
            now = clock.monotonic()
            self._count_outage(now - seconds, now)

    async def _find_unreachable(self, member: RaftMember) -> dict[str, str]:
        unreachable = {}
        address = self._leadership.addresses.get(member.replica_id, member.grpc)
        if not await self._api_answers(member, address):
            unreachable["grpc"] = address
        if not member.is_voter and not self._consensus.probe_raft_address(member.replica_id):
            unreachable["raft"] = self._consensus.raft_address(member)
        return unreachable

    async def _api_answers(self, member: RaftMember, address: str) -> bool:
        if member.is_voter:
            return await self._forwarder.answers(address, ANSWER_SECONDS)
        return await self._forwarder.answers_as(member.replica_id, address, ANSWER_SECONDS)

    def _successors(self, outages: dict[str, float]) -> list[str]:
        return list(filter(self.is_reachable, outages)) if len(outages) >= WITNESSES_MIN else []

    async def _handle_outage(self, outages: dict[str, float], clock: Clock) -> None:
        now = clock.monotonic()
        if now < self._next_transfer_at:
            return
        successors = self._successors(outages)
        if not successors:
            self._warn_stranded(outages, now)
            return
        self._count_outage(now - UNREACHABLE_SECONDS, now + RECONNECT_SECONDS)
        await self._transfer_leadership(successors[0])
        self._next_transfer_at = clock.monotonic() + self._retry_seconds
        self._retry_seconds = min(2 * self._retry_seconds, RETRY_SECONDS_MAX)

    def _count_outage(self, start: float, end: float) -> None:
        """Count the part of an interval that has not been counted yet."""
        if end > self._counted_until:
            self._outages.record_unreachable(end - max(start, self._counted_until))
            self._counted_until = end

    def _warn_stranded(self, outages: dict[str, float], now: float) -> None:
        if now - self._stranded_at > SAME_OUTAGE_SECONDS:
            log.warning(
                "followers cannot reach this leader's API, and none can take over; check the firewall",
                address=self._leadership.own_address,
                followers=", ".join(sorted(outages)),
            )
        self._stranded_at = now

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
