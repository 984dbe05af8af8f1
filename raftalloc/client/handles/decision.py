"""The outcome of a request, before it becomes a handle."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.model.results import Refusal


@dataclass(frozen=True, slots=True)
class Decision:
    """Any granted members, and why the rest were not granted."""

    allocations: tuple[types_pb2.Allocation, ...]
    refusal: Refusal | None
    waited: float
    replayed: bool = False
    has_lapsed: bool = False
    """Whether the lease expired before the client learned of a grant."""
    leased_at: float | None = None
    """The earliest loop time at which the members' current leases can have begun, if known."""

    @property
    def has_ended_unused(self) -> bool:
        """Whether the request lapsed, or all of its grant ended before the client learned of it."""
        if self.has_lapsed:
            return True
        if self.allocations:
            return all(each.state == each.STATE_ENDED for each in self.allocations)
        return self.refusal is not None and self.refusal.code == "ALREADY_ENDED"
