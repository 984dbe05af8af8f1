"""Print the report of a single replay."""

from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from raftalloc.cli import output
from raftalloc.cli.commands.simulation.replay.formatting import format_minutes, format_seconds
from raftalloc.replay.offline.comparison import wasted_minutes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


_SPARKLINE_CHARS: Final = " ▁▂▃▄▅▆▇█"
_SPARKLINE_WIDTH: Final = 48


def print_report(report: Mapping[str, Any]) -> None:
    """Print the summary, wait time and utilization tables."""
    output.print_table(output.table("replay", ("", ""), _summary_rows(report)))
    output.print_line("")
    waits = [
        (priority, *(format_seconds(wait[name]) for name in ("p50", "p90", "p99")))
        for priority, wait in report["waits_s"].items()
    ]
    output.print_table(output.table("waits", ("priority", "p50#", "p90#", "p99#"), waits))
    output.print_line("")
    series = report["utilisation_over_time"]["kinds"]
    kinds = [
        (kind, f"{mean:.1%}", f"{report['utilisation_peak'][kind]:.1%}", sparkline(series[kind]))
        for kind, mean in report["utilisation"].items()
    ]
    output.print_table(
        output.table("utilisation", ("kind", "mean#", "peak#", "over time (scaled to peak)"), kinds)
    )


def _summary_rows(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    rows = [
        ("mode", f"{report['mode']}, {report['policy']}" + (", gangs" * report["gangs"])),
        ("submitted", f"{report['submitted']:,} tasks in {report['rows']:,} rows"),
        ("placed", f"{report['placed']:,}"),
        ("rejected", _format_counts(report["rejected"])),
        ("skipped", _format_counts(report["skipped"])),
        ("still waiting", f"{report['waiting']:,}"),
        ("preempted", f"{report['preempted']:,}"),
        ("lost", f"{report['lost']:,}"),
        (
            "replayed",
            format_seconds(report["trace_s"]) + f" in {format_seconds(report['wall_s'])}",
        ),
        ("allocations/s", f"{report['allocations_per_s']:,.0f}"),
    ]
    if (jobs := report.get("jobs")) and jobs["started"]:
        mean, longest = (format_seconds(jobs[name]) for name in ("mean_wait_s", "max_wait_s"))
        rows.append(("wait per job", f"mean {mean}, maximum {longest}"))
        rows.append(("bounded slowdown", f"{jobs['bounded_slowdown']:,.2f}"))
    if report.get("wasted_ms"):
        rows.append(("wasted minutes", format_minutes(wasted_minutes(report))))
    if report["gpu_allocated_percent"] is not None:
        rows.append(("GPUs allocated", f"{report['gpu_allocated_percent']:.2f} % at peak"))
    if report["mode"] == "group":
        rows.append(("speed", f"{report['speed']:,.1f}, maximum lag {report['behind_s']} s"))
        rows.append(("failovers", f"{report['failovers']:,}, {report['retries']:,} retries"))
    if "violations" in report:
        rows.append(("violations", "; ".join(report["violations"]) or "none"))
    if report["interrupted"]:
        rows.append(("interrupted", "results are partial"))
    return rows


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {reason}" for reason, count in counts.items()) or "none"


def sparkline(shares: Sequence[float]) -> str:
    """Draw a series as a sparkline. Each character is a bucket mean, scaled to the largest."""
    if not shares:
        return ""
    width = min(_SPARKLINE_WIDTH, len(shares))
    cuts = [len(shares) * column // width for column in range(width + 1)]
    means = [sum(shares[first:end]) / (end - first) for first, end in pairwise(cuts)]
    top = max(means)
    return "".join(_SPARKLINE_CHARS[round(8 * mean / top)] for mean in means) if top > 0 else ""
