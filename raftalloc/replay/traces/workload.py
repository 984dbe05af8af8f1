"""Convert trace tasks to Allocate commands in submission order."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby
from operator import attrgetter
from typing import Final

from raftalloc.core.model.commands import COUNT_MAX, Allocate
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.replay.traces.tasks import Task

NO_DEMAND: Final = "NO_DEMAND"
"""Skip reason: the trace recorded no resource demand for the task."""
GANG_TOO_LARGE: Final = "GANG_TOO_LARGE"
"""Skip reason: the gang exceeds the member limit of one request and cannot be split."""
WAIT_MS: Final = DURATION_MS_MAX
"""Replayed requests effectively never time out, so that their full wait is measured."""


@dataclass(frozen=True, slots=True)
class Submission:
    """One request, due `at_ms` after the trace's first submission.

    If `run_ms` is set, its tasks are released after that time.
    """

    at_ms: int
    command: Allocate
    run_ms: int = 0


@dataclass(slots=True)
class Workload:
    """A trace's submissions in time order, with ties in file order.

    Attributes:
        members: Total tasks in all submissions.
        skipped: Number of tasks that cannot be submitted, by reason. An unread job counts once.
    """

    submissions: list[Submission] = field(default_factory=list)
    members: int = 0
    rows: int = 0
    skipped: Counter[str] = field(default_factory=Counter)

    @property
    def span_ms(self) -> int:
        """Time from the first submission to the last."""
        return self.submissions[-1].at_ms if self.submissions else 0

    def batches(self, *, commands_max: int, members_max: int) -> Iterator[list[Submission]]:
        """Yield bounded batches of simultaneous submissions. An oversized one gets its own."""
        for _, simultaneous in groupby(self.submissions, key=attrgetter("at_ms")):
            batch: list[Submission] = []
            members = 0
            for submission in simultaneous:
                count = submission.command.count
                if batch and (len(batch) == commands_max or members + count > members_max):
                    yield batch
                    batch = []
                    members = 0
                batch.append(submission)
                members += count
            yield batch


def make_workload(
    tasks: Iterable[Task],
    *,
    policy: int,
    gangs: bool = False,
    members_max: int = COUNT_MAX,
    requeue: bool = False,
) -> Workload:
    """Build a workload, splitting job arrays above `members_max`. Gangs are never split.

    With `requeue`, the cluster requeues preempted tasks.
    """
    ordered = sorted(tasks, key=attrgetter("submit_ms"))
    workload = Workload(rows=len(ordered))
    origin_ms = ordered[0].submit_ms if ordered else 0
    for task in ordered:
        gang = (gangs or task.gang) and task.count > 1
        if not task.demand:
            workload.skipped[NO_DEMAND] += task.count
        elif gang and task.count > COUNT_MAX:
            workload.skipped[GANG_TOO_LARGE] += task.count
        else:
            command = _build_request(task, policy, gang=gang, requeue=requeue)
            at_ms = task.submit_ms - origin_ms
            run_ms = 0 if task.requested_ms == task.duration_ms else task.duration_ms
            for count in _split_count(task.count, task.count if gang else members_max):
                part = command if count == task.count else replace(command, count=count)
                workload.submissions.append(Submission(at_ms, part, run_ms))
            workload.members += task.count
    return workload


def _split_count(count: int, size_max: int) -> Iterator[int]:
    while count > 0:
        yield min(count, size_max)
        count -= size_max


def _build_request(task: Task, policy: int, *, gang: bool, requeue: bool) -> Allocate:
    return Allocate(
        agent_id=task.user,
        agent_type=task.user,
        workflow_id=task.job_id,
        priority=task.priority,
        demand=task.demand,
        gpu_models=task.gpu_models,
        count=task.count,
        gang=gang,
        duration_ms=task.requested_ms,
        wait_ms=WAIT_MS,
        policy=policy,
        requeue=requeue,
    )
