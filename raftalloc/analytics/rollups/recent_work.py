"""Learn run times, start intervals and the latest arrivals from the allocation history."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

import numpy as np

from raftalloc.analytics.rollups.chunks import ENDED, HISTORY_ROWS, find_chunks
from raftalloc.analytics.rollups.frames import Columns, Frame, Names, concatenate, take
from raftalloc.analytics.rollups.measures import DAY_MS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.run_times import RUNS_MIN, Arrival, RecentWork, RunTimes
from raftalloc.analytics.start_intervals import INTERVALS_MIN, RequestClass, StartIntervals
from raftalloc.core.model.events import DURATION_ENDED, LEASE_EXPIRED, RELEASED

PERIOD_MS: Final = 30 * DAY_MS
CHUNKS_MAX: Final = 1_500
ROWS_MAX: Final = 100_000
"""With `PERIOD_MS` and `CHUNKS_MAX`, bounds the history that is read, newest first."""
RUNS_MAX: Final = 500
"""The latest finished runs that describe an agent type."""
ARRIVALS_MAX: Final = 100
CLASSES_MAX: Final = 1_000
_OWN_ENDS: Final = (RELEASED, DURATION_ENDED, LEASE_EXPIRED)
"""Any other end cuts a run short, and says only that it would have lasted longer."""


def read_recent_work(reader: Reader) -> RecentWork:
    """Summarize the work of all tenants, since they share the fleet."""
    names = Names()
    parts = [_select(frame, names, reader.fold.now_ms) for frame in _frames(reader) if len(frame)]
    if not parts:
        return RecentWork({}, [], {})
    rows = concatenate(parts)
    from_ms = rows["left_ms"].min() if _is_full(len(parts), len(rows["left_ms"])) else 0
    from_ms = max(from_ms, reader.complete_from_ms(reader.now_ms - PERIOD_MS, ENDED))
    order = np.argsort(rows["agent_type"])
    codes, starts = np.unique(rows["agent_type"][order], return_index=True)
    run_times = {}
    for code, selected in zip(codes.tolist(), np.split(order, starts[1:]), strict=True):
        runs = take(rows, selected)
        name = names.decoded[code]
        is_declared = runs["duration_ms"] > 0
        if found := _fit_declared(take(runs, is_declared), from_ms):
            run_times[name, True] = found
        if found := _fit(take(runs, ~is_declared), from_ms) or _fit(runs, from_ms):
            run_times[name, False] = found
    latest = take(rows, np.argsort(rows["at_ms"])[-ARRIVALS_MAX:])
    frame = names.frame({name: latest[name] for name in Arrival._fields}, ("at_ms", "duration_ms"))
    arrivals = list(map(Arrival, *map(frame.decode, Arrival._fields)))
    intervals = islice(_fit_intervals(rows, names, reader.fold.now_ms), CLASSES_MAX)
    return RecentWork(run_times, arrivals, dict(intervals))


def _frames(reader: Reader) -> Iterator[Frame]:
    """Yield the live allocations, then the ended ones from the latest back."""
    writer = reader.fold.writer
    rows = 0
    yield reader.fold.allocations.history()
    yield writer.ended_frame()
    period = reader.now_ms - PERIOD_MS, reader.now_ms + 1
    for count, chunk in enumerate(
        reversed(find_chunks(writer.store, ENDED, HISTORY_ROWS, *period))
    ):
        if _is_full(count, rows):
            return
        reader.check_deadline()
        frame = Frame.unpack(writer.store.get(chunk))
        rows += len(frame)
        yield frame


def _is_full(chunks: int, rows: int) -> bool:
    return chunks >= CHUNKS_MAX or rows >= ROWS_MAX


def _select(frame: Frame, names: Names, now_ms: int) -> Columns:
    columns = frame.columns
    granted = columns["granted_ms"]
    ended = columns["ended_ms"]
    # Rows written before 0.3.0 have neither `ends_ms` nor `preempted`.
    is_preempted = columns.get("preempted", np.zeros(len(frame))) > 0
    selected = {
        "at_ms": granted - columns["waited_ms"],
        "granted_ms": granted,
        "left_ms": np.where(ended > 0, ended, now_ms),
        "duration_ms": np.maximum(columns.get("ends_ms", granted) - granted, 0),
        "has_finished": frame.where("reason", _OWN_ENDS.__contains__) & ~is_preempted,
    }
    for name in ("agent_type", "demand"):
        values, codes = frame.listed(name)
        selected[name] = names.encode(values)[codes]
    return selected


def _fit_intervals(
    rows: Columns, names: Names, now_ms: int
) -> Iterator[tuple[RequestClass, StartIntervals]]:
    """Fit each class of request that has waited, beginning with the one that started last."""
    waited = take(rows, rows["granted_ms"] > rows["at_ms"])
    keys = waited["agent_type"].astype(np.int64) << 32 | waited["demand"]
    order = np.lexsort((waited["granted_ms"], keys))
    groups = np.split(order, np.flatnonzero(np.diff(keys[order])) + 1)
    groups = [each for each in groups if len(each) >= INTERVALS_MIN]
    for group in sorted(groups, key=lambda each: -waited["granted_ms"][each[-1]]):
        if found := StartIntervals.fit(waited["at_ms"][group], waited["granted_ms"][group], now_ms):
            agent_type = waited["agent_type"][group[0]]
            demand = waited["demand"][group[0]]
            yield (names.decoded[agent_type], names.decoded[demand]), found


def _fit_declared(runs: Columns, from_ms: int) -> RunTimes | None:
    """Fit relative to the duration, as far as a log-log regression finds that it predicts the run."""
    done = take(runs, runs["has_finished"])
    if len(done["left_ms"]) < RUNS_MIN:
        return None
    declared = np.log(done["duration_ms"])
    if declared.min() == declared.max():
        return _fit(runs, from_ms, 1.0)
    covariance = np.cov(declared, np.log(np.maximum(done["left_ms"] - done["granted_ms"], 1)))
    slope = float(covariance[0, 1] / covariance[0, 0])
    return _fit(runs, from_ms, round(min(max(slope, 0.0), 1.0), 2))


def _fit(runs: Columns, from_ms: int, exponent: float = 0.0) -> RunTimes | None:
    """Fit the runs whose ends are all known from `from_ms` on, or return None for too few."""
    ends = np.sort(runs["left_ms"][runs["has_finished"]])
    if len(ends) > RUNS_MAX:
        from_ms = max(from_ms, ends[-RUNS_MAX])
    runs = take(runs, runs["left_ms"] >= from_ms)
    if runs["has_finished"].sum() < RUNS_MIN:
        return None
    unit = runs["duration_ms"] ** exponent
    granted = runs["granted_ms"]
    entered = np.maximum(from_ms - granted, 0) / unit
    left = (runs["left_ms"] - granted) / unit
    return RunTimes.fit(entered, left, runs["has_finished"])._replace(exponent=exponent)
