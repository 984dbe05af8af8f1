"""Predict a likely range for each start, by Monte Carlo simulation with the real scheduler.

Each trial ends allocations after run times drawn from their agent type's history, and repeats the
latest arrivals from a random point, since later requests can overtake. An end is written to the
fork as a lease expiry. The scheduler does not plan on those, so it knows no more than the real one.

The likely range runs from the 10th to the 90th percentile of 19 simulations, or of 9 on a large cluster. It
needs no declared durations. Where work has them, it learns how they relate to the real run times. An agent
type with fewer than three finished runs is assumed to run for its full duration. Runs come from the last 30
days of allocation history, at most about 100,000 from the last 1,500 minutes in which any ended. The range
reads "or later" if its end is beyond the wait time or the simulation. Past states have no range. The
simulations omit some uncertainty, so the range holds about three real starts in four.

Ranges take seconds on a large cluster. After using more than one CPU second on them, a replica starts no more
for ten times as long, and answers with the saved ranges whose median is still ahead. Listings and single
requests each have such a cooldown.

A range that cannot be simulated in time is extrapolated instead, which is the usual case on a busy cluster.
It follows from the number of similar requests ahead (the same agent type and size) and the last 5 to 50
intervals between their starts, and ends by any planned start. There is no such range:

- for a gang or a draw;
- while similar requests wait with different pools, GPU models or constraints;
- if the request's wait, or the current interval, is twice the longest in the sample;
- if the sample is older than the period that it covers.
"""

import heapq
import json
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
from numpy.random import Generator, default_rng  # noqa: TID251 - seeded from the state

from raftalloc.analytics.run_times import Arrival
from raftalloc.core import machine
from raftalloc.core.model.commands import MEDIUM, Allocate, CommandEnvelope
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quantities import DURATION_MS_MAX, GPU
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_replacement_request,
    load_saved_request,
)
from raftalloc.service.reads import forecast
from raftalloc.service.reads.forecast import (
    HYPOTHETICAL,
    NO_HISTORY,
    PAUSED,
    TOO_FAR,
    Simulation,
    timeout_reason,
)
from raftalloc.service.reads.whatif import Fork, TooMuch, run_on_copy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.analytics.run_times import Floats, RecentWork
    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.events import Queued
    from raftalloc.core.state.root import State
    from raftalloc.service.reads.whatif import CopyRunner, StepResult

TRIALS: Final = (9, 19)
"""Nine results cut their distribution into ten equally likely parts, and nineteen into twenty."""
CHEAP_COST: Final = 3_000
"""The cost of the first trials, in bucket visits, up to which the larger number is run."""
STEPS_MAX: Final = 600
BUCKET_VISITS_MAX: Final = 6_000
EVENTS_MAX: Final = 4_000
CPU_SECONDS_MAX: Final = 0.4
"""These four limits apply to each trial. Counts are not enough, since steps vary widely in cost."""
EXACT_ENDS_MAX: Final = 200
END_GRID: Final = 1.05
"""With more live allocations than `EXACT_ENDS_MAX`, ends are rounded to powers of this to share steps."""
_ALLOCATIONS_PER_VISIT: Final = 100
_SECOND_MS: Final = 1_000


class StartRange(NamedTuple):
    """The 10th, 50th and 90th percentile of a start, or the reason that they are `unknown`.

    `latest_ms` is 0 if it lies beyond the request's wait or the simulation.
    """

    earliest_ms: int = 0
    median_ms: int = 0
    latest_ms: int = 0
    unknown: str = ""


@dataclass(frozen=True, slots=True)
class StartRanges:
    """Ranges by request ID, from the state at `index`. `unknown` applies to all other requests."""

    index: int
    by_id: dict[int, StartRange] = field(default_factory=dict)
    unknown: str = ""

    def get(self, request_id: int) -> StartRange:
        return self.by_id.get(request_id, StartRange(unknown=self.unknown or forecast.NOT_READY))

    def covers(self, request_ids: Iterable[int]) -> bool:
        return bool(self.unknown) or all(each in self.by_id for each in request_ids)

    def pack(self) -> list[Any]:
        return [self.index, [*self.by_id.items()], self.unknown]

    @classmethod
    def unpack(cls, values: Sequence[Any]) -> StartRanges:
        index, ranges, unknown = values
        return cls(index, {request_id: StartRange(*each) for request_id, each in ranges}, unknown)


class _Trial(NamedTuple):
    """The times at which requests started, or timed out, in one simulation."""

    starts: dict[int, int]
    timeouts: dict[int, int]


def predict_ranges(
    state: State,
    recent: RecentWork,
    targets: Sequence[int],
    request: bytes = b"",
    now_ms: int = 0,
    cpu_clock: Callable[[], float] = lambda: 0.0,
    run: CopyRunner = run_on_copy,
) -> StartRanges:
    """Predict the ranges of pending `targets`, or of a hypothetical `request` as in `forecast`.

    Other requests that start in every trial get a range too, which saves later callers the work.
    Without `cpu_clock`, only counts limit the trials, and the result is reproducible.
    """
    if state.recovery.paused_index:
        return StartRanges(state.index, unknown=PAUSED)
    if request:

        def predict_submitted(copy: State) -> bytes:
            request_id = forecast.submit_hypothetical(copy, request, now_ms)
            ranges = predict_ranges(copy, recent, [request_id], cpu_clock=cpu_clock, run=run)
            return json.dumps(ranges.get(request_id)).encode()

        found = StartRange(*json.loads(run(state, predict_submitted)))
        return StartRanges(state.index, {HYPOTHETICAL: found})
    if not _has_history(state, recent):
        return StartRanges(state.index, unknown=NO_HISTORY)
    pending = [each for each in targets if each in state.queue.requests]
    now_ms = max(now_ms, state.now_ms)
    trials = _run_trials(state, recent, pending, now_ms, cpu_clock, run) if pending else []
    if len(trials) >= TRIALS[0]:
        pending += [each for each in trials[0].starts if all(each in t.starts for t in trials)]
    ranges = {each: _summarize(trials, each, now_ms) for each in pending}
    if state.live_count() > EXACT_ENDS_MAX:
        ranges = {each: _widen(rounded, now_ms) for each, rounded in ranges.items()}
    return StartRanges(state.index, ranges)


def _has_history(state: State, recent: RecentWork) -> bool:
    """Return whether the run time of any live allocation or pending request can be drawn."""
    allocations = state.allocations
    buckets = state.queue.buckets
    live = np.unique(allocations.table.columns["agent_type"][allocations.live_rows()]).tolist()
    names = (*state.strings.texts(live), *buckets.agent_types(buckets.occupied()))
    return any((name, False) in recent.run_times for name in names)


def _run_trials(
    state: State,
    recent: RecentWork,
    targets: list[int],
    now_ms: int,
    cpu_clock: Callable[[], float],
    run: CopyRunner,
) -> list[_Trial]:
    # Seeded by the request, so that asking again does not change the answer by chance alone.
    rng = default_rng(targets[0])
    arrivals = _recent_requests(state, recent, rng)

    def run_trial(copy: State) -> bytes:
        repeated = _repeat(arrivals, now_ms, rng.random())
        fork = _SampledFork(copy, now_ms, recent, repeated, rng, cpu_clock)
        trial = Simulation(copy, targets)
        trial.run(fork, BUCKET_VISITS_MAX)
        times = [*trial.starts.items()], [*trial.timeouts.items()]
        # The generator may advance in another process. Its state is too wide for msgpack.
        return json.dumps([*times, trial.visits, rng.bit_generator.state]).encode()

    trials: list[_Trial] = []
    cost = 0
    started = cpu_clock()
    count = TRIALS[0]
    while len(trials) < count:
        starts, timeouts, visits, rng.bit_generator.state = json.loads(run(state, run_trial))
        trials.append(_Trial(dict(starts), dict(timeouts)))
        cost += visits + state.live_count() // _ALLOCATIONS_PER_VISIT
        is_cheap = cost <= CHEAP_COST and cpu_clock() - started <= CPU_SECONDS_MAX
        if len(trials) == TRIALS[0] and is_cheap:
            count = TRIALS[1]
        has_start = any(each in trial.starts for trial in trials for each in targets)
        if len(trials) > TRIALS[0] // 2 and not has_start:
            break  # No target can have a median.
    return trials


def _summarize(trials: list[_Trial], request_id: int, now_ms: int) -> StartRange:
    starts = sorted(trial.starts.get(request_id, inf) for trial in trials)
    median = starts[len(starts) // 2]
    tenth = (len(starts) + 1) // 10
    if median == inf:
        timeouts = [trial.timeouts[request_id] for trial in trials if request_id in trial.timeouts]
        times_out = 2 * len(timeouts) > len(trials)
        return StartRange(unknown=timeout_reason(timeouts[0] - now_ms) if times_out else TOO_FAR)
    earliest = starts[tenth - 1]
    latest = starts[-tenth]
    return StartRange(int(earliest), int(median), 0 if latest == inf else int(latest))


def _widen(rounded: StartRange, now_ms: int) -> StartRange:
    """Add the error of `END_GRID`, on which all trials can agree on one point that is never exact."""
    if rounded.unknown:
        return rounded
    earliest, median, latest, _ = rounded
    return StartRange(
        now_ms + int((earliest - now_ms) / END_GRID),
        median,
        latest and now_ms + int((latest - now_ms) * END_GRID),
    )


class _SampledFork(Fork):
    """A fork in which allocations end at random times, and new requests arrive."""

    def __init__(
        self,
        state: State,
        now_ms: int,
        recent: RecentWork,
        arrivals: list[tuple[int, Allocate]],
        rng: Generator,
        cpu_clock: Callable[[], float],
    ) -> None:
        super().__init__(
            state, now_ms=now_ms, entries_max=STEPS_MAX, events_max=EVENTS_MAX, is_copy=True
        )
        forecast.apply_assumptions(self.state)
        self._run_times = recent.run_times
        self._rng = rng
        self._start_ms = now_ms
        self._arrivals = arrivals
        self._draw_ends(self.state.allocations.live_rows())
        self._cpu_clock, self._cpu_deadline = cpu_clock, cpu_clock() + CPU_SECONDS_MAX

    def step(self) -> StepResult | None:
        """Submit the next arrival or fire the next timer, whichever is first."""
        if self._cpu_clock() > self._cpu_deadline:
            raise TooMuch(f"the trial would take more than {CPU_SECONDS_MAX} CPU seconds")
        if self._arrivals and self._arrivals[-1][0] < machine.next_due_ms(self.state):
            self.now_ms, request = self._arrivals.pop()
            step: StepResult | None = self.submit(CommandEnvelope(request))
        else:
            step = super().step()
        events = [item.event for _, _, item in step.events] if step else []
        if granted := [each.allocation_id for each in events if isinstance(each, Granted)]:
            rows = self.state.allocations.find_rows(np.array(granted))
            self._draw_ends(rows[rows >= 0])
        return step

    def _draw_ends(self, rows: Column) -> None:
        allocations = self.state.allocations
        columns = allocations.table.columns
        has_duration = (columns["ends_ms"][rows] > 0) & (columns["end_imposed"][rows] == 0)
        keys = 2 * columns["agent_type"][rows].astype(np.int64) + has_duration
        for key in np.unique(keys).tolist():
            is_declared = bool(key % 2)
            run_times = self._run_times.get((self.state.strings.text(key // 2), is_declared))
            if run_times is None:
                continue
            group = rows[keys == key]
            granted = columns["granted_ms"][group]
            durations = np.maximum(columns["ends_ms"][group] - granted, 1)
            unit = durations**run_times.exponent
            lengths = unit * run_times.draw(
                (self.now_ms - granted) / unit, self._draw_variates(group)
            )
            ahead = np.clip(granted + lengths - self._start_ms, 1, DURATION_MS_MAX)
            if self.state.live_count() > EXACT_ENDS_MAX:
                ahead = END_GRID ** np.round(np.log(ahead) / np.log(END_GRID))
            ends = np.maximum(self._start_ms + np.round(ahead).astype(np.int64), self.now_ms + 1)
            columns["expires_ms"][group] = np.where(is_declared & (lengths >= durations), 0, ends)
        allocations.deadline_index.refresh(rows)

    def _draw_variates(self, rows: Column) -> Floats:
        """Draw one per allocation. The members of a gang share theirs, so that they end together."""
        variates = self._rng.exponential(size=len(rows))
        saved = self.state.allocations.table.columns["wish"][rows]
        if not saved.any():
            return variates
        _, first, inverse = np.unique(saved, return_index=True, return_inverse=True)
        gangs = np.array([load_saved_request(self.state, row).gang_id for row in rows[first]])
        # The members of a gang can have different saved requests.
        gangs, first, inverse = np.unique(gangs[inverse], return_index=True, return_inverse=True)
        return np.where(gangs[inverse] > 0, variates[first][inverse], variates)


# Arrivals


def _recent_requests(
    state: State, recent: RecentWork, rng: Generator
) -> list[tuple[int, Allocate]]:
    """Return the latest submissions, granted or still pending, with their times."""
    limit = len(recent.arrivals)
    requests = state.queue.requests
    pending = [requests[each] for each in heapq.nlargest(limit, requests)]
    rows = state.allocations.live_rows()
    rows = rows[np.argsort(-state.allocations.table.columns["id"][rows])[:limit]]
    known = [each.queued for each in pending]
    known += [build_replacement_request(state, row) for row in rows.tolist()]
    found = [
        (
            each.queued_ms,
            _build_request(Arrival(each.queued_ms, q.agent_type, q.demand, q.duration_ms), q),
        )
        for each in pending
        if not (q := each.queued).reservation_id and each.queued_ms >= recent.arrivals[0].at_ms
    ]
    for arrival in recent.arrivals:
        # The history has no priorities or constraints, so take them from similar current work.
        similar = [each for each in known if each.agent_type == arrival.agent_type]
        similar = [each for each in similar if each.demand == arrival.demand] or similar
        model = similar[rng.integers(len(similar))] if similar else None
        found.append((arrival.at_ms, _build_request(arrival, model)))
    # Work without a known run time would never end, and fill the simulated fleet.
    return [
        (at_ms, each)
        for at_ms, each in found
        if each.duration_ms or (each.agent_type, False) in recent.run_times
    ]


def _build_request(arrival: Arrival, model: Queued | None) -> Allocate:
    at_ms, agent_type, demand, duration_ms = arrival
    # Without a workflow, all arrivals would share one workflow budget and soon exhaust it.
    workflow = "" if model and not model.workflow_id else f"simulated-{at_ms}"
    request = Allocate(
        agent_type,
        agent_type,
        workflow,
        MEDIUM,
        demand,
        duration_ms=duration_ms,
        wait_ms=DURATION_MS_MAX,
    )
    if model is None:
        return request
    return replace(
        request,
        agent_id=model.agent_id,
        priority=model.priority,
        gpu_models=model.gpu_models if GPU in dict(demand) else (),
        constraints=model.constraints,
        policy=model.policy,
        terms=PlacementSpec(
            pool=model.terms.pool,
            tolerations=model.terms.tolerations,
            gpu_memory_mib=model.terms.gpu_memory_mib if demand == model.demand else 0,
        ),
    )


def _repeat(
    arrivals: list[tuple[int, Allocate]], now_ms: int, phase: float
) -> list[tuple[int, Allocate]]:
    """Repeat the time since the first arrival once, rotated by `phase`. Return the latest first.

    This keeps its bursts and lulls, and extrapolates a short history no further than its length.
    """
    period_ms = max([0, *(now_ms - at_ms for at_ms, _ in arrivals)]) + _SECOND_MS
    shift_ms = int(phase * period_ms)
    moved = [(now_ms + 1 + (at_ms + shift_ms) % period_ms, each) for at_ms, each in arrivals]
    return sorted(moved, key=lambda each: each[0])[::-1]
