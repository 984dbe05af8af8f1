"""Textbook EASY backfill (Lifka, 1995) on interchangeable cores. It shares no code with raftalloc."""

from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple


class Job(NamedTuple):
    """A job whose `limit` is at least its real `run` time. Times are in seconds."""

    submit: float
    run: float
    limit: float
    cores: int


def schedule(jobs: Sequence[Job], cores: int) -> list[tuple[float, Job]]:
    """Return each job with its start time. `jobs` is in arrival order."""
    arrivals, waiting = deque(jobs), list[Job]()
    running: list[tuple[float, Job]] = []
    started: list[tuple[float, Job]] = []
    while arrivals or waiting:
        times = [start + job.run for start, job in running]
        now = min([*times, arrivals[0].submit] if arrivals else times)
        running = [(start, job) for start, job in running if start + job.run > now]
        while arrivals and arrivals[0].submit <= now:
            waiting.append(arrivals.popleft())
        idle, blocked = cores - sum(job.cores for _, job in running), list[Job]()
        for job in waiting:
            if job.cores > idle or (blocked and _delays(blocked[0], (now, job), running, cores)):
                blocked.append(job)
            else:
                idle -= job.cores
                running.append((now, job))
                started.append((now, job))
        waiting = blocked
    return started


def _delays(
    head: Job, candidate: tuple[float, Job], running: list[tuple[float, Job]], cores: int
) -> bool:
    return _latest_start(head, [*running, candidate], cores) > _latest_start(head, running, cores)


def _latest_start(head: Job, running: list[tuple[float, Job]], cores: int) -> float:
    """Return when a blocked job fits if every running one reaches its limit."""
    busy = 0
    for end, used in sorted(((start + job.limit, job.cores) for start, job in running))[::-1]:
        busy += used
        if busy + head.cores > cores:
            return end
    raise AssertionError("the job is not blocked")


def summarize(started: Sequence[tuple[float, Job]]) -> dict[str, float]:
    """Return the same statistics as a replay's `jobs`."""
    waits = [(start - job.submit, job.run) for start, job in started]
    return {
        "mean_wait_s": fmean(wait for wait, _ in waits),
        "max_wait_s": max(wait for wait, _ in waits),
        "bounded_slowdown": fmean(max(1, (wait + run) / max(run, 10)) for wait, run in waits),
    }
