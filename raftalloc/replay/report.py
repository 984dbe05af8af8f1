"""Build the JSON report of a replay (see docs/reference/traces.md).

Keys:
    `mode`, `policy`, `speed`, `nodes`, `rows`, `sample`: Run parameters.
    `submitted`, `skipped`, `placed`, `rejected`, `preempted`: Task counts; `rejected` includes withdrawals.
    `waiting`, `live`, `ended`: Task states at the end.
    `waits_s`: Nearest-rank `p50`, `p90` and `p99` of granted tasks by priority, in trace seconds.
    `jobs`: `started`, `mean_wait_s`, `max_wait_s` and `bounded_slowdown`, counting a gang once. Slowdown is the
        mean of (wait + run time) / max(run time, 10 s), each at least 1.
    `utilisation`: Mean allocated fraction per kind, from the first submission to the last.
    `utilisation_peak`, `utilisation_over_time`: Peak utilization, and the mean per `step_s`.
    `gpu_allocated_percent`: Peak GPU allocation; `null` without GPUs.
    `trace_s`, `wall_s`, `allocations_per_s`: Trace time, elapsed time and grants per elapsed second.
    `acknowledged`, `lost`: Confirmed grants, and those missing from the log.
    `interrupted`, `error`: Why the run ended early.
    `entries`, `events`, `chain`, `digest`, `violations`: Embedded: log size, digests and `--verify` results.
    `restarted`, `wasted_ms`: Embedded: restarted victims, and their lost work as amount times milliseconds.
    `failovers`, `retries`, `duplicated`: Cluster: leader changes, repeated calls and grants logged twice.
    `unacknowledged`, `foreign_nodes`: Cluster: logged grants with no matching response, and unrelated nodes.
    `behind_s`: Cluster: submission lag. If it is large, waits and utilization are unreliable; lower `--speed`.
"""

from dataclasses import dataclass, field
from typing import Final

from raftalloc.analytics.tally import Tally
from raftalloc.analytics.usage import MILLION
from raftalloc.core.model.commands import PRIORITY_NAMES
from raftalloc.core.model.quantities import GPU

PERCENTILES: Final = (50, 90, 99)


@dataclass(frozen=True, slots=True)
class RunInfo:
    """Report inputs that cannot be derived from events.

    Attributes:
        speed: Trace seconds per second of cluster time; 1 for an offline replay.
        acknowledged: Number of grants returned in responses.
        wall_s: Time from the first submission to the last response or grant.
    """

    mode: str
    policy: str
    speed: float
    nodes: int
    rows: int
    submitted: int
    skipped: dict[str, int]
    acknowledged: int
    lost: int
    wall_s: float
    trace_s: float
    interrupted: bool = False
    extras: dict[str, object] = field(default_factory=dict)


def build_report(tally: Tally, info: RunInfo) -> dict[str, object]:
    """Return the report as JSON values, with shares in 0..1 and waits in trace seconds."""
    usage = tally.usage
    kinds = usage.kinds()
    rejected = tally.rejected + tally.withdrawn
    return {
        "policy": info.policy,
        "placed": tally.placed,
        "rejected": dict(sorted(rejected.items())),
        "preempted": tally.preempted,
        "waits_s": _wait_percentiles(tally, info.speed),
        "utilisation": {kind: _share(usage.mean_ppm(kind)) for kind in kinds},
        "gpu_allocated_percent": _percent(usage.peak_ppm(GPU)) if GPU in kinds else None,
        "allocations_per_s": round(tally.placed / info.wall_s, 1) if info.wall_s > 0 else 0.0,
        "lost": info.lost,
        "mode": info.mode,
        "interrupted": info.interrupted,
        "speed": info.speed,
        "nodes": info.nodes,
        "rows": info.rows,
        "submitted": info.submitted,
        "skipped": dict(sorted(info.skipped.items())),
        "acknowledged": info.acknowledged,
        "waiting": info.submitted - tally.placed - rejected.total(),
        "live": tally.live,
        "ended": dict(sorted(tally.ended.items())),
        "utilisation_peak": {kind: _share(usage.peak_ppm(kind)) for kind in kinds},
        "utilisation_over_time": _utilization_series(tally, info.speed),
        "trace_s": round(info.trace_s, 3),
        "wall_s": round(info.wall_s, 3),
        **info.extras,
    }


def _wait_percentiles(tally: Tally, speed: float) -> dict[str, dict[str, float]]:
    return {
        PRIORITY_NAMES[priority]: {
            f"p{percent}": round(tally.waits.quantile_ms(priority, percent) * speed / 1000, 3)
            for percent in PERCENTILES
        }
        for priority in tally.waits.priorities()
    }


def _utilization_series(tally: Tally, speed: float) -> dict[str, object]:
    """Return mean utilization over equal intervals, starting at the first submission."""
    usage = tally.usage
    step_ms = usage.used_series.step_ms if usage.used_series is not None else 0
    return {
        "step_s": round(step_ms * speed / 1000, 3),
        "kinds": {
            kind: [_share(share) for share in usage.series_ppm(kind)] for kind in usage.kinds()
        },
    }


def _share(ppm: int) -> float:
    return round(ppm / MILLION, 4)


def _percent(ppm: int) -> float:
    return round(ppm * 100 / MILLION, 2)
