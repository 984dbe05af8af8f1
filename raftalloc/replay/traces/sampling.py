"""Scale a trace by sampling tasks or nodes and by stretching or compressing arrivals.

Sampling is systematic (tasks in time order, nodes in file order), so it is reproducible without a
seed. Durations and demands never change.

Offered load is the mean demand for the scarcest resource between the first and last submission, as
a fraction of capacity. It assumes that tasks start on submission: each adds count x demand x the
time until it ends or the last submission arrives.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final, TypeVar

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.tasks import Task

FACTOR_ONE: Final = 1 << 30
"""Fixed-point 1.0 for time scale factors, which keeps scaled times the same on every platform."""
_FACTOR_MAX: Final = FACTOR_ONE << 10
Item = TypeVar("Item")


def every(items: Sequence[Item], step: int) -> list[Item]:
    """Return every `step`-th item, starting with the first."""
    return list(items[::step])


def in_time(tasks: Sequence[Task]) -> list[Task]:
    """Sort tasks by submission time, keeping file order for ties."""
    return sorted(tasks, key=attrgetter("submit_ms"))


def load_of(tasks: Sequence[Task], fleet: Sequence[NodeSpec], factor: int = FACTOR_ONE) -> float:
    """Return the offered load with arrival gaps scaled by `factor`; 0 if they span no time."""
    capacity = _totals(fleet)
    if not tasks or not capacity:
        return 0.0
    origin_ms, last_ms = _ends(tasks)
    scale = factor / FACTOR_ONE
    span = (last_ms - origin_ms) * scale
    if span <= 0:
        return 0.0
    asked = dict.fromkeys(capacity, 0.0)
    for task in tasks:
        left = (last_ms - task.submit_ms) * scale
        weight = task.count * min(task.duration_ms or left, left)
        for kind, amount in task.demand:
            asked[kind] = asked.get(kind, 0.0) + amount * weight
    return max(asked[kind] / (span * total) for kind, total in capacity.items())


def at_load(tasks: Sequence[Task], fleet: Sequence[NodeSpec], percent: float) -> list[Task]:
    """Rescale submission times so that the offered load is `percent`.

    Raises InvalidRequest if even simultaneous arrival gives a lower load, or if all tasks have the
    same submission time.
    """
    most = load_of(tasks, fleet, 1) * 100
    if most < percent:
        problem = f"{percent:g}% cannot be reached: this trace offers at most {most:.1f}%"
        raise InvalidRequest("load", problem, "use fewer nodes (--nodes-every) or a lower load")
    low, high = 1, _FACTOR_MAX
    while high - low > 1:
        middle = (low + high) // 2
        if load_of(tasks, fleet, middle) * 100 >= percent:
            low = middle
        else:
            high = middle
    origin_ms, _ = _ends(tasks)
    return [
        replace(task, submit_ms=(task.submit_ms - origin_ms) * low // FACTOR_ONE) for task in tasks
    ]


def _ends(tasks: Sequence[Task]) -> tuple[int, int]:
    """Return the first and last submission times."""
    times = [task.submit_ms for task in tasks]
    return min(times), max(times)


def _totals(fleet: Sequence[NodeSpec]) -> dict[str, int]:
    totals: dict[str, int] = {}
    for node in fleet:
        for kind, amount in node.capacity:
            totals[kind] = totals.get(kind, 0) + amount
    return totals
