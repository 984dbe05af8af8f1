"""Client-side counters and latencies for the demo's display and report."""

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(slots=True)
class AgentStats:
    """Statistics collected by the agents.

    Attributes:
        calls: (sent, received) event loop times in seconds for each completed `Allocate` call.
        granted: Allocations granted, counting each array member.
        late: Renewals, releases and cancellations rejected because they came too late.
        unanswered: Calls with no response by their deadline.
        admitted: Model calls that the rate limit admitted.
        throttled: Model calls that were not admitted before their job ended.
    """

    calls: list[tuple[float, float]] = field(default_factory=list)
    granted: int = 0
    queued: int = 0
    rejected: Counter[str] = field(default_factory=Counter)
    withdrawn: int = 0
    renewed: int = 0
    released: int = 0
    abandoned: int = 0
    ran_out: int = 0
    late: int = 0
    cancelled: int = 0
    unanswered: int = 0
    admitted: int = 0
    throttled: int = 0
    by_agent_type: Counter[str] = field(default_factory=Counter)

    def latencies_ms(self, select: Callable[[float, float], bool]) -> list[float]:
        """Return the sorted latencies of the completed calls for which `select(sent, received)` holds."""
        return sorted(
            (received - sent) * 1000 for sent, received in self.calls if select(sent, received)
        )

    def time_to_first_response(self, since: float) -> float | None:
        """Return the seconds from `since` to the first response to a call sent after it."""
        response_times = [received for sent, received in self.calls if sent >= since]
        return min(response_times) - since if response_times else None

    def counts(self) -> dict[str, int]:
        """Return all counters by name."""
        return {
            "granted": self.granted,
            "queued": self.queued,
            "rejected": self.rejected.total(),
            "withdrawn": self.withdrawn,
            "renewed": self.renewed,
            "released": self.released,
            "abandoned": self.abandoned,
            "ran_out": self.ran_out,
            "late": self.late,
            "cancelled": self.cancelled,
            "unanswered": self.unanswered,
            "admitted": self.admitted,
            "throttled": self.throttled,
        }


def quantile(ordered: list[float], fraction: float) -> float:
    """Return the nearest-rank quantile of sorted values, or 0 if there are none."""
    if not ordered:
        return 0.0
    rank = -(-int(fraction * 10_000) * len(ordered) // 10_000)
    return ordered[min(max(rank, 1), len(ordered)) - 1]
