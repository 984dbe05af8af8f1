"""Scale a trace by sampling tasks or nodes and by stretching or compressing arrivals.

Sampling is systematic (tasks in time order, nodes in file order), so it is reproducible without a
seed. Durations and demands never change.

Offered load is the mean demand for the scarcest resource between the first and last submission, as
a fraction of capacity. It assumes that tasks start on submission: each adds count x demand x the
time until it ends or the last submission arrives.
"""

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.tasks import Task

FACTOR_ONE: Final = 1 << 30
"""Fixed-point 1.0 for time scale factors, which keeps scaled times the same on every platform."""
_FACTOR_MAX: Final = FACTOR_ONE << 10


def sample_every[Item](items: Sequence[Item], step: int) -> list[Item]:
    """Return every `step`-th item, starting with the first."""
    return list(items[::step])


def sort_by_submit_time(tasks: Sequence[Task]) -> list[Task]:
    """Sort tasks by submission time, keeping file order for ties."""
    return sorted(tasks, key=attrgetter("submit_ms"))


def offered_load(
    tasks: Sequence[Task], fleet: Sequence[NodeSpec], factor: int = FACTOR_ONE
) -> float:
    """Return the offered load with arrival gaps scaled by `factor`; 0 if they span no time."""
    capacity = _total_capacity(fleet)
    if not tasks or not capacity:
        return 0.0
    origin_ms, last_ms = _submit_range(tasks)
    scale = factor / FACTOR_ONE
    span = (last_ms - origin_ms) * scale
    if span <= 0:
        return 0.0
    demand = dict.fromkeys(capacity, 0.0)
    for task in tasks:
        remaining_ms = (last_ms - task.submit_ms) * scale
        weight = task.count * min(task.duration_ms or remaining_ms, remaining_ms)
        for kind, amount in task.demand:
            demand[kind] = demand.get(kind, 0.0) + amount * weight
    return max(demand[kind] / (span * total) for kind, total in capacity.items())


def scale_to_load(tasks: Sequence[Task], fleet: Sequence[NodeSpec], percent: float) -> list[Task]:
    """Rescale submission times so that the offered load is `percent`.

    Raises InvalidRequest if even simultaneous arrival gives a lower load, or if all tasks have the
    same submission time.
    """
    max_load = offered_load(tasks, fleet, 1) * 100
    if max_load < percent:
        problem = f"{percent:g}% cannot be reached: this trace offers at most {max_load:.1f}%"
        raise InvalidRequest("load", problem, "use fewer nodes (--nodes-every) or a lower load")
    low = 1
    high = _FACTOR_MAX
    while high - low > 1:
        middle = (low + high) // 2
        if offered_load(tasks, fleet, middle) * 100 >= percent:
            low = middle
        else:
            high = middle
    origin_ms, _ = _submit_range(tasks)
    return [
        replace(task, submit_ms=(task.submit_ms - origin_ms) * low // FACTOR_ONE) for task in tasks
    ]


def _submit_range(tasks: Sequence[Task]) -> tuple[int, int]:
    """Return the first and last submission times."""
    times = [task.submit_ms for task in tasks]
    return min(times), max(times)


def _total_capacity(fleet: Sequence[NodeSpec]) -> dict[str, int]:
    totals: dict[str, int] = {}
    for node in fleet:
        for kind, amount in node.capacity:
            totals[kind] = totals.get(kind, 0) + amount
    return totals
