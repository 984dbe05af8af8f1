"""Distributions of run times, and the recent work from which start ranges are simulated."""

from typing import Final, NamedTuple

import msgpack
import numpy as np
from numpy.typing import NDArray

from raftalloc.analytics.start_intervals import RequestClass, StartIntervals
from raftalloc.core.model.quantities import Vector

Floats = NDArray[np.float64]

RUNS_MIN: Final = 3
"""The fewest finished runs from which a distribution is estimated."""
_TAIL_INDEX: Final = 2
"""Of the Pareto tail beyond the longest run seen: a quarter of such runs last twice as long."""


class RunTimes(NamedTuple):
    """The lengths of finished runs in ascending order, and the cumulative hazard at each.

    The unit is the declared duration to the power of `exponent`: 0 gives milliseconds, and 1 gives
    fractions of the duration.
    """

    lengths: Floats
    hazard: Floats
    exponent: float = 0.0

    @classmethod
    def fit(cls, entered: Floats, left: Floats, has_finished: NDArray[np.bool_]) -> RunTimes:
        """Apply the Nelson-Aalen estimator to runs that were observed between two ages.

        Unfinished runs count too. Without them, the short runs that end first would dominate.
        """
        lengths = np.sort(left[has_finished])
        at_risk = np.sort(entered).searchsorted(lengths, "right")
        at_risk -= np.sort(left[~has_finished]).searchsorted(lengths) + np.arange(len(lengths))
        return cls(lengths, np.cumsum(1 / at_risk))

    def draw(self, ages: Floats, exponentials: Floats) -> Floats:
        """Turn unit exponential variates into the lengths of runs that have reached `ages`."""
        hazard = np.append(0, self.hazard)[self.lengths.searchsorted(ages)] + exponentials
        excess = hazard - self.hazard[-1]
        seen = self.lengths.take(self.hazard.searchsorted(hazard), mode="clip")
        beyond = np.maximum(ages, seen) * np.exp(excess / _TAIL_INDEX)
        return np.asarray(np.where(excess > 0, beyond, seen))


class Arrival(NamedTuple):
    """The submission of one member. `duration_ms` is 0 if none was declared."""

    at_ms: int
    agent_type: str
    demand: Vector
    duration_ms: int


class RecentWork(NamedTuple):
    """What the cluster has run lately.

    Attributes:
        run_times: By agent type and whether a duration is declared.
        arrivals: The latest submissions that were granted, oldest first.
        start_intervals: For the classes of request that waited most recently.
    """

    run_times: dict[tuple[str, bool], RunTimes]
    arrivals: list[Arrival]
    start_intervals: dict[RequestClass, StartIntervals]

    def pack(self) -> bytes:
        run_times = [
            (key, each.lengths.tobytes(), each.hazard.tobytes(), each.exponent)
            for key, each in self.run_times.items()
        ]
        return bytes(msgpack.packb(([*self.start_intervals.items()], run_times, self.arrivals)))

    @classmethod
    def unpack(cls, data: bytes) -> RecentWork:
        _, run_times, arrivals = msgpack.unpackb(data, use_list=False)
        return cls(
            {
                key: RunTimes(np.frombuffer(lengths), np.frombuffer(hazard), exponent)
                for key, lengths, hazard, exponent in run_times
            },
            list(map(Arrival._make, arrivals)),
            cls.unpack_intervals(data),
        )

    @staticmethod
    def unpack_intervals(data: bytes) -> dict[RequestClass, StartIntervals]:
        """Decode only `start_intervals`, which is small enough for a replica's event loop."""
        unpacker = msgpack.Unpacker(use_list=False)
        unpacker.feed(data)
        unpacker.read_array_header()
        return {key: StartIntervals(*values) for key, values in unpacker.unpack()}
