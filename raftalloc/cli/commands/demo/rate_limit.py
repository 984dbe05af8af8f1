"""The rate limit on the agents' model calls, and the check of its bound."""

from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.log import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

NAME: Final = "llm"
RATE: Final = 20
"""Calls per second."""
BURST: Final = 40
CLOCK_ERROR_SECONDS: Final = 0.1
"""The bound holds in cluster time, which a new leader estimates from heartbeats."""


def find_over_rate_limit(permits: Sequence[tuple[float, float]]) -> list[Violation]:
    """Find the calls that took some interval `W` above `BURST + RATE * W`.

    `permits` holds the times before and after each successful `acquire`. A call counts toward an
    interval only if both are inside, so a stalled process cannot make calls look closer together
    than they were.
    """
    starts = sorted(start for start, _ in permits)
    ends = sorted(end for _, end in permits)
    violations = []
    first = 0  # The start of the interval that is closest to its bound.
    for last, end in enumerate(ends):
        if RATE * (starts[last] - starts[first]) > last - first:
            first = last
        # Of the `last + 1` calls that have ended, at most `first` began before the interval.
        calls = last + 1 - first
        seconds = end - starts[first]
        allowed = int(BURST + RATE * (seconds + CLOCK_ERROR_SECONDS))
        if calls > allowed:
            message = f"{calls} calls admitted in {seconds:.3f} s, but the limit allows {allowed}"
            violations.append(Violation("over_rate_limit", "client", 0, message))
    return violations
