"""Format the figures that several replay reports show."""

from typing import TYPE_CHECKING

from raftalloc.cli.output import format_duration

if TYPE_CHECKING:
    from collections.abc import Mapping


def format_minutes(minutes: Mapping[str, float]) -> str:
    """Format unit-minutes per resource kind."""
    return ", ".join(f"{kind} {spent:,.0f}" for kind, spent in minutes.items())


def format_seconds(seconds: float) -> str:
    return format_duration(round(seconds * 1000)) if seconds else "0s"


def format_waits(waits: Mapping[str, float] | None) -> str:
    """Format the 50th, 90th and 99th percentile."""
    if waits is None:
        return "-"
    return " / ".join(format_seconds(waits[name]) for name in ("p50", "p90", "p99"))


def format_jobs(jobs: Mapping[str, float]) -> tuple[str, str]:
    """Format the mean and maximum wait per job, and the bounded slowdown."""
    waits = " / ".join(format_seconds(jobs[name]) for name in ("mean_wait_s", "max_wait_s"))
    return waits, f"{jobs['bounded_slowdown']:,.2f}"
