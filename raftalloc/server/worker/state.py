"""The read-only state that servicers use in the query worker."""

from typing import TYPE_CHECKING

from raftalloc.core.codec.entries import CHAIN_START
from raftalloc.core.model.rejections import UNKNOWN_ALLOCATION, Rejection
from raftalloc.core.query import views
from raftalloc.core.state.root import State

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.records import Allocation, PendingRequestView


class ReadOnlyState:
    """Stands in for the engine, cluster clock, history queries and proposer.

    It is passed through casts, so its member names must match those classes.
    """

    def __init__(self) -> None:
        self.state = State.genesis()
        self.clock_ms = 0
        self.chain: bytes = CHAIN_START

    @property
    def index(self) -> int:
        """The index of the last applied entry."""
        return self.state.index

    def now_ms(self) -> int:
        """Return the state's time, or the cluster time when reading the current state."""
        return max(self.state.now_ms, self.clock_ms)

    async def find(self, subject_id: int) -> Allocation | PendingRequestView | None:
        """Look up a live allocation or pending request."""
        return views.allocation(self.state, subject_id) or views.pending_request(
            self.state, subject_id
        )

    async def reject_unknown_id(self, field: str, subject_id: int) -> Rejection:
        """Build the rejection for an id that is not in the state."""
        return Rejection(UNKNOWN_ALLOCATION, field, str(subject_id))

    async def find_decision(self, subject_id: int) -> None:
        """Return None: finding a past decision needs the event log."""

    async def submit(self, envelopes: Sequence[CommandEnvelope]) -> None:
        raise AssertionError(f"cannot submit {len(envelopes)} commands to a read-only state")
