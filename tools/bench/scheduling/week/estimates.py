"""Ask for the start estimates of a sample of the waits, and compare them with the real starts."""

import time
from math import inf
from typing import Final

from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.recent_work import read_recent_work
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.core.codec import entries
from raftalloc.core.machine import ApplyResult
from raftalloc.core.model.commands import Entry
from raftalloc.core.state.root import State
from raftalloc.service.reads.extrapolated_ranges import complete_ranges
from raftalloc.service.reads.forecast import forecast
from raftalloc.service.reads.start_ranges import predict_ranges
from tools.bench.scheduling.backlog import MINUTE_MS
from tools.bench.scheduling.week.ledger import Attempt
from tools.support.memory_chunks import MemoryChunks

TOLERANCE: Final = 0.1
"""An estimate without a range is right if it is within this part of the predicted wait."""


class Estimates:
    """The answers for one in `every` waits, or for none if that is 0.

    Attributes:
        answers: The earliest and latest start that would make each answer right.
        unanswered: The reasons that the other waits got neither an estimate nor a range.
    """

    def __init__(self, every: int) -> None:
        self.answers: dict[Attempt, tuple[float, float]] = {}
        self.unanswered: dict[Attempt, tuple[str, str]] = {}
        self._every = every
        self._waits = 0
        self._history = Fold(MemoryChunks(), Limits())

    def record(self, state: State, entry: Entry, applied: ApplyResult) -> None:
        """Add an entry to the history from which the ranges learn."""
        if self._every and applied.events:
            encoded = entries.encode_entry(entry), entries.encode_events(applied.events)
            self._history.add(entries.Block(state.index, state.now_ms, *encoded, b""))

    def sample(self, state: State, attempt: Attempt, now_ms: int) -> None:
        self._waits += 1
        if not self._every or self._waits % self._every:
            return
        targets = [attempt.request_id]
        recent = read_recent_work(Reader(self._history, now_ms))
        # A replica limits the CPU time of each trial too, so these answers depend on the machine.
        ranges = predict_ranges(state, recent, targets, now_ms=now_ms, cpu_clock=time.process_time)
        ranges = complete_ranges(ranges, state, recent.start_intervals, targets, now_ms=now_ms)
        likely = ranges.get(attempt.request_id)
        if not likely.unknown:
            self.answers[attempt] = likely.earliest_ms, likely.latest_ms or inf
            return
        estimate = forecast(state, targets).estimate(attempt.request_id)
        if estimate.unknown:
            self.unanswered[attempt] = estimate.unknown, likely.unknown
        else:
            margin_ms = TOLERANCE * (estimate.start_ms - now_ms)
            self.answers[attempt] = estimate.start_ms - margin_ms, estimate.start_ms + margin_ms

    def verdicts(self) -> list[bool]:
        """Return whether each answer was right, to the minute, if its request has started."""
        return [
            earliest_ms - MINUTE_MS <= attempt.start_ms <= latest_ms + MINUTE_MS
            for attempt, (earliest_ms, latest_ms) in self.answers.items()
            if attempt.start_ms
        ]
