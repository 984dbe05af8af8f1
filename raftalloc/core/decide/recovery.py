"""Enter and leave recovery mode, and reject the commands that it suspends.

In recovery mode scheduling is paused: timers do not fire, and nothing is granted. Reads, releases
and lease renewals still work, so that an operator can inspect and repair the cluster.

`state.recovery.paused_index` is the log index of the pause, or 0 while scheduling runs.
"""

from collections.abc import Generator
from typing import Final

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.migration.moves import build_stayed_event
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.recovery import SchedulingPaused, SchedulingResumed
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
from raftalloc.core.model.fleet.node_assignments import Rebind, ReplaceVictims
from raftalloc.core.model.fleet.pools import MoveNodes, ScalePool
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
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
    """Enter recovery mode. A repeat does nothing."""
    if not state.recovery.paused_index:
        yield SchedulingPaused()
    return Outcome(DONE)


def resume(state: State) -> Decision:
    """Leave recovery mode, and record how long it lasted. A repeat does nothing."""
    if state.recovery.paused_index:
        yield SchedulingResumed(state.now_ms - state.recovery.paused_ms)
    return Outcome(DONE)


def update_records(state: State) -> Generator[Event]:
    """Keep the records consistent during a pause, without starting or ending any allocation.

    This stands in for `settle`, the scheduling pass that normally follows a command.
    """
    # Close the budget periods that are over, so that a release is charged to the right one.
    yield from over_budget.emit_due_events(state)
    # Abort the migrations whose replacement has ended.
    for allocation_id in sorted(state.allocations.orphaned_migrations):
        yield build_stayed_event(state, allocation_id)


def is_suspended(command: Command) -> bool:
    """Return whether recovery mode rejects a command. An extension takes capacity for longer."""
    return isinstance(command, _SUSPENDED) or (
        isinstance(command, Renew) and command.extension_ms > 0
    )


def reject(state: State) -> Decision:
    """Reject a suspended command, naming the log index of the pause."""
    yield from ()  # A handler must be a generator.
    return Rejection(rejections.SCHEDULING_PAUSED, "", str(state.recovery.paused_index))
