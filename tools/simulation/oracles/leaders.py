"""Check that superseded and isolated leaders step down."""

from typing import TYPE_CHECKING

from raftalloc.raft.membership import voter_ids
from tools.simulation.replica import TIMING

if TYPE_CHECKING:
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.world import World

POLL_SECONDS = 0.1
STALE_SECONDS = 2.0
"""Delayed responses can keep a leader in office for this long after another is elected."""
STEP_DOWN_SECONDS = TIMING.election_max_ms / 1000 / 0.95 + 2 * POLL_SECONDS
"""The deadline for an isolated leader to step down, allowing for a slow clock."""


async def watch_leaders(world: World) -> None:
    """Check every leader periodically, until cancelled."""
    since: dict[ReplicaProcess, float] = {}
    while True:
        await world.sleep(POLL_SECONDS)
        now, highest = world.loop.now, max(world.raft.leaders, default=0)
        processes = [process for process in world.processes.values() if _is_active_leader(process)]
        since = {
            process: since.get(process, now) for process in processes if process.raft.term < highest
        }
        for process, at in since.items():
            if now - at > STALE_SECONDS:
                detail = (
                    f"{process.replica_id} leads in term {process.raft.term}, long after {highest}"
                )
                world.report_violation("stale-leader", detail)
        for process in processes:
            if now - _last_quorum_contact(process, now) > STEP_DOWN_SECONDS:
                world.report_violation(
                    "check-quorum", f"{process.replica_id} leads without a quorum"
                )


def _is_active_leader(process: ReplicaProcess) -> bool:
    return process.raft.role == "leader" and not process.clock.is_paused


def _last_quorum_contact(process: ReplicaProcess, now: float) -> float:
    """Return when the leader last had responses from a majority, was elected or was resumed."""
    voters = voter_ids(process.raft.members)
    contacts = sorted(
        now if name == process.replica_id else process.responded_at.get(name, 0.0)
        for name in sorted(voters)
    )
    return max(contacts[(len(voters) - 1) // 2], process.clock.resumed_at, process.leader_since)
