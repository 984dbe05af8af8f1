"""The longest wait in each step, including the requests that were not granted in it."""

from typing import Final

import numpy as np

from raftalloc.analytics.analysis.forecaster import Floats
from raftalloc.analytics.analysis.history import History
from raftalloc.analytics.rollups.measures import BUCKET, OPEN_WAITS

_LATER_STEPS: Final = 500


def longest_waits_ms(history: History, step_ms: int) -> Floats:
    """Return the highest age that a pending request reached in each step.

    The rollups have each wait's length to within 12.5%, and the step of its end. From there its age is
    traced back through the earlier steps.
    """
    ages = [int(age) for (age,) in history.totals((OPEN_WAITS,), (BUCKET,))]
    age_ms = float(max(ages, default=0))
    if history.until_ms < history.now_ms:
        later = history.since(history.until_ms)
        _, age_ms = _trace_back(later, later.round_step_ms(_LATER_STEPS), age_ms)
    return _trace_back(history, step_ms, age_ms)[0]


def _trace_back(history: History, step_ms: int, age_ms: float) -> tuple[Floats, float]:
    """Return the series and the oldest request's age at its start, given that age at its end."""
    steps = history.steps(("waiting", "grants", "withdrawals"), (BUCKET,), step_ms)
    longest, busy_ms = np.zeros((2, len(steps.lengths_ms)))
    for (bucket,), (waiting, grants, withdrawals) in steps.groups.items():
        busy_ms += np.minimum(waiting, steps.lengths_ms)
        longest = np.maximum(longest, int(bucket or 0) * (grants + withdrawals > 0))
    for step in reversed(range(len(longest))):
        longest[step] = max(longest[step], age_ms)
        age_ms = max(0, longest[step] - busy_ms[step])
    # A wait grows only while the queue is not empty, which undoes much of the rounding.
    previous = age_ms if busy_ms[:1].any() else 0
    for step in range(len(longest)):
        previous = longest[step] = min(longest[step], previous + busy_ms[step])
    return longest, age_ms
