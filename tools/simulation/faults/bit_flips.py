"""Flip a bit in one replica's memory. The corruption must be detected and must not spread."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from tools.simulation.rng import RandomSource


@dataclass(slots=True)
class BitFlip:
    """The corrupted replica, if any, its index at the time, and the replicas that have halted since."""

    name: str = ""
    index: int = 0
    halted: set[str] = field(default_factory=set)


def flip_bit(state: State, rng: RandomSource) -> str:
    """Flip one bit and return a description of its location."""
    leases, sessions = state.allocations, state.sessions.sessions
    bit = 1 << rng.randrange(12)
    target = rng.choice(("token", "next_id", "lease", "session"))
    if target == "lease" and leases.rows:
        row = leases.rows[rng.choice(sorted(leases.rows))]
        column = rng.choice(("priority", "request_id", "granted_ms", "ends_ms", "expires_ms"))
        leases.set(row, column, leases.get(row, column) ^ bit)
        return f"{column} of row {row}"
    if target == "session" and sessions:
        session = sessions[rng.choice(sorted(sessions))]
        session.used_ms ^= bit
        return f"used_ms of session {session.session}"
    if target == "token":
        state.token ^= bit
        return target
    state.next_id ^= bit
    return "next_id"
