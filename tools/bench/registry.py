"""The interface of a benchmark.

To add one, define `BENCH` in a new module and list that in `__main__`. The module's docstring is
its help, and gives its method. It measures `context.runs` times and adds each value to
`context.figures`. The command handles arguments, signals and the report.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from tools.bench.figures import Figures


@dataclass(frozen=True, slots=True)
class Context:
    """The inputs of a benchmark.

    Each case is measured `runs` times, for `seconds` each. `peers` asks for other systems to be
    measured too, if they are installed. `directory` is for the benchmark's data, and `log` prints a
    line of progress.
    """

    figures: Figures
    directory: Path
    runs: int
    seconds: float
    peers: bool
    quick: bool
    log: Callable[[str], None]
    cases: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Bench:
    """A benchmark. `relate` adds ratios after all runs.

    `measure` is a plain function if it never awaits, because it would otherwise block the event
    loop's handling of Ctrl-C.
    """

    name: str
    description: str
    measure: Callable[[Context], Awaitable[None] | None]
    relate: Callable[[Figures], None]
