"""Score the start ranges of a random workload against its real starts.

python -m tests.service.reads.start_workload none|loose|exact SEED...
"""

import heapq
import random  # noqa: TID251 - seeded
import sys
from statistics import mean, median
from typing import NamedTuple

from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.recent_work import read_recent_work
from raftalloc.analytics.run_times import RecentWork
from raftalloc.core.model.commands import Release
from raftalloc.core.model.events import Granted
from raftalloc.service.reads.extrapolated_ranges import complete_ranges
from raftalloc.service.reads.start_ranges import StartRanges, predict_ranges
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, RecordedLog
from tests.core.support.commands import allocate, node

TYPICAL_SECONDS = {"short": 300, "medium": 600, "long": 1200}
ARRIVALS = 160
WARM_UP_RUNS = 20


def recent_work(log):
    return RecentWork.unpack(read_recent_work(Reader(log.fold, 0)).pack())


def simulate(log, request_id):
    return predict_ranges(log.state, recent_work(log), [request_id]).get(request_id)


def extrapolate(log, request_id):
    intervals = recent_work(log).start_intervals
    return complete_ranges(StartRanges(0), log.state, intervals, [request_id]).get(request_id)


class Score(NamedTuple):
    """Errors are mean absolute errors in seconds. The baseline is the median of the last 20 waits."""

    queued: int
    with_range: float
    covered: float
    median_error: float
    midpoint_error: float
    baseline_error: float


class Workload(RecordedLog):
    """Four 16-core nodes at about 85% load, with log-normal run times and Poisson arrivals."""

    def __init__(self, seed, durations, every, predict, arrivals):
        self.agenda, self.run_seconds, self.starts, self.waits = [], {}, {}, []
        self.predictions = {}
        super().__init__(*(node(f"n{number}", cpu=16_000) for number in range(4)))
        rng, at, finished = random.Random(seed), 0, 0
        for number in range(arrivals):
            at += round(rng.expovariate(1 / 68))
            agent, (kind, typical) = f"a{number}", rng.choice([*TYPICAL_SECONDS.items()])
            run = self.run_seconds[agent] = round(typical * rng.lognormvariate(0, 0.5))
            limit = {"none": 0, "exact": run, "loose": round(run / rng.uniform(0.1, 1))}[durations]
            options = {"cpu": rng.choice((2000, 4000, 8000)), "duration_ms": limit * 1000}
            request = allocate(agent, agent_type=kind, wait_ms=DAY * 1000, **options)
            heapq.heappush(self.agenda, (at, agent, request))
        while self.agenda:
            at, _, command = heapq.heappop(self.agenda)
            subject = self.at(at, command)[0].subject
            finished += isinstance(command, Release)
            is_scored = finished >= WARM_UP_RUNS and subject % every == 0
            if is_scored and subject in self.state.queue.requests:
                found = predict(self, subject)
                baseline = self.state.now_ms + median(self.waits[-20:] or [0])
                self.predictions[subject] = found, baseline

    def _apply(self, seconds, *commands):
        applied = super()._apply(seconds, *commands)
        for grant in (each.event for each in applied.events if isinstance(each.event, Granted)):
            self.starts[grant.request_id] = EPOCH_MS + seconds * 1000
            self.waits += [grant.waited_ms] if grant.waited_ms else []
            release = Release(grant.allocation_id, grant.token, agent := grant.agent_id)
            heapq.heappush(self.agenda, (seconds + self.run_seconds[agent], agent, release))
        return applied


def score(seeds, durations="none", every=1, predict=simulate, arrivals=ARRIVALS):
    """Score the range that every Nth request got when it was queued."""
    runs = [Workload(seed, durations, every, predict, arrivals) for seed in seeds]
    queued = [(*pair, run.starts[key]) for run in runs for key, pair in run.predictions.items()]
    rows = [
        (low <= real <= high, middle - real, (low + high) / 2 - real, baseline - real)
        for (low, middle, high, _), baseline, real in queued
        if high
    ]
    covered, *errors = zip(*rows, strict=True)
    seconds = (mean(map(abs, each)) / 1000 for each in errors)
    return Score(len(queued), len(rows) / len(queued), mean(covered), *seconds)


if __name__ == "__main__":
    sys.stdout.write(f"{score(map(int, sys.argv[2:]), sys.argv[1])}\n")
