"""Compute a semaphore's figures from the times that its holders recorded."""

from collections.abc import Sequence
from typing import NamedTuple


class Usage(NamedTuple):
    """The use of the slots in a time window."""

    grants: float
    """A hold that crosses an edge of the window counts in proportion."""
    share_in_use: float
    handover_seconds: list[float]
    """The times from the start of a release to the next grant."""


def summarize(holds: Sequence[tuple[float, float]], slots: int, start: float, end: float) -> Usage:
    """Summarize the holds from `start` to `end`, and check the limit for all of them."""
    grant_times = sorted(granted for granted, _ in holds)
    release_times = sorted(released for _, released in holds)
    handovers = []
    # The limit holds exactly if, for every n, release n precedes grant n + slots.
    for released, granted in zip(release_times, grant_times[slots:], strict=False):
        assert released <= granted, f"more than {slots} threads held a slot at once"
        if start <= granted < end:
            handovers.append(granted - released)
    grants = 0.0
    held = 0.0
    for granted, released in holds:
        overlap = min(released, end) - max(granted, start)
        if overlap > 0:
            held += overlap
            grants += overlap / (released - granted)
    assert grants, "no slot was held during the measurement"
    return Usage(grants, held / (slots * (end - start)), handovers)
