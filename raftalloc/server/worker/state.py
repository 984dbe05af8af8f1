"""The read-only state that servicers use in the query worker."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.codec.entries import CHAIN_START
from raftalloc.core.model.rejections import UNKNOWN_ALLOCATION, Rejection
from raftalloc.core.query import views
from raftalloc.core.state.root import State

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Asked
    from raftalloc.core.model.records import Allocation, Waiting


class StillState:
    """A state in the place of an engine, a clock, queries and a submitter. It knows what the state knows."""

    def __init__(self) -> None:
        """The state before the first entry."""
        self.state = State.genesis()
        self.clock_ms = 0
        self.chain: bytes = CHAIN_START

    @property
    def index(self) -> int:
        """The last that is in the state."""
        return self.state.index

    def now_ms(self) -> int:
        """When that was, or what time it is by now where the state is that of now."""
        return max(self.state.now_ms, self.clock_ms)

    async def find(self, number: int) -> Allocation | Waiting | None:
        """What was live or waiting."""
        return views.allocation(self.state, number) or views.waiting(self.state, number)

    async def unknown(self, field: str, number: int) -> Rejection:
        """The state has nothing of this id."""
        return Rejection(UNKNOWN_ALLOCATION, field, str(number))

    async def decision_of(self, number: int) -> None:
        """Here is a state, and no log."""

    async def submit(self, asked: Sequence[Asked]) -> None:
        """Nobody changes the past."""
        raise AssertionError(f"{len(asked)} commands for a state that stands still")
