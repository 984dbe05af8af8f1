"""A priority class and a subpriority as one number. A request may preempt a lower grade.

Within a class, work without a subpriority neither preempts nor is preempted. It therefore has the
class's lowest grade as a preemptor, and its highest as a victim.
"""

from typing import Final

from raftalloc.core.model.commands import CRITICAL, LOW
from raftalloc.core.model.events import Queued
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec

_SUBPRIORITY_MIN: Final = -(1 << 31)
GRADES_PER_CLASS: Final = 1 << 32
GRADE_MIN: Final = LOW * GRADES_PER_CLASS
GRADE_MAX: Final = (CRITICAL + 1) * GRADES_PER_CLASS - 1


def preemptor_grade(queued: Queued) -> int:
    offset = queued.terms.subpriority - _SUBPRIORITY_MIN if queued.terms.has_subpriority else 0
    return queued.priority * GRADES_PER_CLASS + offset


def victim_grade(priority: int, terms: PlacementSpec) -> int:
    offset = terms.subpriority - _SUBPRIORITY_MIN if terms.has_subpriority else GRADES_PER_CLASS - 1
    return priority * GRADES_PER_CLASS + offset


def has_higher_grade(preemptor: Queued, victim: Queued) -> bool:
    return preemptor_grade(preemptor) > victim_grade(victim.priority, victim.terms)
