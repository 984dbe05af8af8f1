"""Enter and leave recovery mode, and reject the commands that it suspends.

In recovery mode scheduling is *paused*: timers do not fire, and nothing is granted.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.migration.moves import build_stayed_event
from raftalloc.core.model import rejections
from raftalloc.core.model.bindings import Rebind, ReplaceVictims
from raftalloc.core.model.commands import (
    Allocate,
    Command,
    DelegateBudget,
    Drain,
    Migrate,
    Renew,
    Reserve,
    Resize,
)
from raftalloc.core.model.events import Event
from raftalloc.core.model.pools import MoveNodes, ScalePool
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.recovery import SchedulingPaused, SchedulingResumed
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.reservation_templates import ExtendSeries, FireTrigger
from raftalloc.core.preemption import over_budget
from raftalloc.core.state.root import State

_SUSPENDED: Final = (
    Allocate,
    DelegateBudget,
    Drain,
    ExtendSeries,
    FireTrigger,
    Migrate,
    MoveNodes,
    Rebind,
    ReplaceVictims,
    Reserve,
    Resize,
    ScalePool,
)
"""Commands that hand out or move capacity, which is unsafe while due timers have not fired."""


def pause(state: State) -> Decision:
    if not state.recovery.paused_index:
        yield SchedulingPaused()
    return Outcome(DONE)


def resume(state: State) -> Decision:
    if state.recovery.paused_index:
        yield SchedulingResumed(state.now_ms - state.recovery.paused_ms)
    return Outcome(DONE)


def update_records(state: State) -> Generator[Event, None, None]:
    """Run the part of `settle` that is needed during a pause. It starts and ends no allocation."""
    yield from over_budget.emit_due_events(state)  # A release must be charged to the right period.
    # Abort the migrations whose replacement has ended.
    for allocation_id in sorted(state.allocations.orphaned_migrations):
        yield build_stayed_event(state, allocation_id)


def is_suspended(command: Command) -> bool:
    """Return whether recovery mode rejects a command."""
    return isinstance(command, _SUSPENDED) or (
        isinstance(command, Renew) and command.extension_ms > 0
    )


def reject(state: State) -> Decision:
    yield from ()  # A handler must be a generator.
    return Rejection(rejections.SCHEDULING_PAUSED, "", str(state.recovery.paused_index))
