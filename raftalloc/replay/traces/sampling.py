"""A trace made to fit: every n-th row or node of it, and arrivals closer together or further apart.

A sample is systematic, in order of time for tasks and in order of the file for nodes: it needs no seed, and whoever
takes the same one has the same tasks. Durations and demands are never changed.

LOAD is what is asked for of the scarcest kind in the mean over the time of the submissions, as a share of the fleet,
if every task began when it was submitted: sum of count x demand x time until its end or the last submission.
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
"""Factors of time are integers in this unit, so that the same load gives the same times everywhere."""
_FACTOR_MAX: Final = FACTOR_ONE << 10
Item = TypeVar("Item")


def every(items: Sequence[Item], step: int) -> list[Item]:
    """The first of the items, and each `step`-th after it."""
    return list(items[::step])


def in_time(tasks: Sequence[Task]) -> list[Task]:
    """By time of submission; equal times in the order of the file."""
    return sorted(tasks, key=attrgetter("submit_ms"))


def load_of(tasks: Sequence[Task], fleet: Sequence[NodeSpec], factor: int = FACTOR_ONE) -> float:
    """The load if times between submissions were `factor` times as long; 0 where there is no time between."""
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
    """The tasks with their submissions moved together or apart so that the load is `percent`.

    Raises InvalidRequest where that cannot be: even all at once they ask for less, or they all come at one time.
    """
    most = load_of(tasks, fleet, 1) * 100
    if most < percent:
        problem = f"{percent:g} % cannot be reached: all at once the tasks ask for {most:.1f} %"
        raise InvalidRequest("load", problem, "take fewer nodes (--nodes-every) or a lower load")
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
    """The first and the last submission."""
    times = [task.submit_ms for task in tasks]
    return min(times), max(times)


def _totals(fleet: Sequence[NodeSpec]) -> dict[str, int]:
    totals: dict[str, int] = {}
    for node in fleet:
        for kind, amount in node.capacity:
            totals[kind] = totals.get(kind, 0) + amount
    return totals
