"""Handle the `SetQueue` command."""

from dataclasses import fields, replace

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model.commands import (
    UNCHANGED,
    SetQueue,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.state.queue.pending import FAIR_TREE_ORDERS, Queue
from raftalloc.core.state.quotas.usage_history import DEFAULT_HALF_LIFE_MS
from raftalloc.core.state.root import State


def set_queue(state: State, command: SetQueue) -> Decision:
    """Update the queue settings. Repeating an update emits no event.

    An `initial` command applies only while the queue has never been configured.
    """
    queue = state.queue
    if command.initial and queue.configured:
        return Outcome(DONE)
    updates = {
        field.name: getattr(command, field.name)
        for field in fields(command)
        if field.name != "initial" and getattr(command, field.name) != UNCHANGED
    }
    updates |= _implied_history_settings(queue, command)
    settings = replace(queue.settings, **updates)
    # Even an update that changes nothing must stop later `initial` settings from applying.
    is_first_explicit_update = not (command.initial or queue.configured)
    if settings != queue.settings or is_first_explicit_update:
        yield settings
    return Outcome(DONE)


def _implied_history_settings(queue: Queue, command: SetQueue) -> dict[str, int]:
    """Return the usage history settings implied by a command.

    A half-life and a periodic reset are mutually exclusive, and Fair Tree needs one of them.
    """
    if command.half_life_ms > 0:
        return {"reset": 0}
    if command.reset > 0:
        return {"half_life_ms": 0}
    settings = queue.settings
    is_explicit = command.half_life_ms != UNCHANGED or command.reset != UNCHANGED
    has_history = settings.half_life_ms or settings.reset
    if is_explicit or has_history or command.order not in FAIR_TREE_ORDERS:
        return {}
    return {"half_life_ms": DEFAULT_HALF_LIFE_MS}
