"""Find how much of a limit was unused while it held requests back."""

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.capacity import CapacityModel
from raftalloc.analytics.analysis.history import History
from raftalloc.analytics.rollups.frames import Array
from raftalloc.analytics.rollups.measures import KIND
from raftalloc.core.model.resources.gpu_models import requested_kind
from raftalloc.core.model.resources.sum_kinds import amount_against
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import Blocker

_HELD: Final = ("allocated", "reserved")


def find_room(
    model: CapacityModel, cause: Blocker, path: Sequence[str], is_active: Array, step_ms: int
) -> float:
    """Return an amount that was free under a limit in all active steps, or 0 if none is certain.

    Use is overestimated, so that a suggestion that counts on the room is never too small.
    """
    limit = _find_limit(model, cause)
    if not limit or cause.name not in path:
        return 0
    if not model.history.reader.visibility.sees(tuple(path[: path.index(cause.name) + 1]), ""):
        return 0  # The caller sees only a part of the use.
    history = model.history.under(cause.name)
    room: float = limit
    for used in _bound_use(history, requested_kind(cause.kind), is_active, step_ms):
        room = min(room, limit - used)
        if room <= 0:
            return 0
    return room


def _find_limit(model: CapacityModel, cause: Blocker) -> int:
    quota = model.tracker.limits.quotas.get(cause.name)
    if quota is None:
        return 0
    if cause.type == blockers.AGENT_LIMIT:
        return dict(quota.allowance.agent_limits).get(cause.kind, 0)
    if cause.type == blockers.BORROWING:
        parts = quota.allowance.nominal, quota.allowance.borrowing
        return sum(dict(each).get(cause.kind, 0) for each in parts)
    return dict(quota.limits).get(cause.kind, 0)


def _bound_use(history: History, kind: str, is_active: Array, step_ms: int) -> Iterator[float]:
    """Yield bounds of the use in the active steps, and now. A step's mean would hide its peak."""
    steps = history.steps((*_HELD, "granted"), (KIND,), step_ms)
    if len(steps.lengths_ms) != len(is_active):
        yield np.inf
        return
    totals = np.zeros((3, len(is_active)))
    for (name,), values in steps.groups.items():
        totals += values * amount_against(((name, 1),), kind)
    allocated, reserved, granted = totals
    yield ((allocated + reserved) / steps.lengths_ms)[is_active].max(initial=0)
    for step in np.flatnonzero(is_active).tolist():
        if granted[step] or not (step and is_active[step - 1]):
            start_ms = max(steps.start_ms + step * step_ms, history.start_ms)
            yield _use_before(history, kind, start_ms) + granted[step]
    if history.until_ms == history.now_ms:
        yield _use_before(history, kind, history.now_ms)


def _use_before(history: History, kind: str, at_ms: int) -> float:
    """Return the use in the millisecond before a time, or infinity if it is no longer kept."""
    instant = History(history.reader, history.view, at_ms - 1, at_ms)
    if instant.period().from_ms != at_ms - 1:
        return np.inf
    held = instant.totals(_HELD, (KIND,))
    return amount_against(tuple((name, sum(values)) for (name,), values in held.items()), kind)
