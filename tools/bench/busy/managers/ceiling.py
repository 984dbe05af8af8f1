"""The highest rate of unrelated requests whose p99 stays under 100 ms beside a queue.

The trees take turns at the same rates, from one that overloads both down to the first that each passes.
A turn ends as soon as it has failed. One slow moment of the machine can fail a turn, so use several runs.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from tools.bench.agents.steady import Results
from tools.bench.busy.managers.bystanders import Side, measure_turn, start_side
from tools.bench.figures import quantiles_ms

TURN_SECONDS: Final = 40
_LATENCY_MAX_SECONDS: Final = 0.1
_STEP: Final = 0.85
_PROBE_RATE: Final = 100
_HEADROOM: Final = 3
"""A leader that is nearly saturated batches, and then needs less CPU for a grant than at the probe's rate."""
_WARM_UP_SECONDS: Final = 2


async def measure(
    directory: Path,
    trees_by_label: Mapping[str, Path],
    queue: str,
    seconds: int,
    log: Callable[[str], None],
) -> dict[str, Results]:
    async with AsyncExitStack() as stack:
        sides = {}
        rate = 0.0
        for label, tree in trees_by_label.items():
            starting = start_side(directory / label, tree, queue, _PROBE_RATE)
            sides[label] = await stack.enter_async_context(starting)
            probe = await measure_turn(sides[label], _WARM_UP_SECONDS)
            rate = max(rate, _HEADROOM * probe["grants_per_cpu"][0])
        results: dict[str, Results] = {}
        failed_calls = dict.fromkeys(sides, 0)
        while unfinished := [label for label in sides if label not in results]:
            assert rate >= 1, "no rate meets the target"
            for label in unfinished:
                latencies = await _offer(sides[label], rate, seconds)
                failed_calls[label] += await sides[label].pause()
                log(f"{label}ceiling: {rate:.0f} a second {'passed' if latencies else 'failed'}")
                if latencies:
                    p50, p99 = quantiles_ms(latencies)
                    results[label] = {
                        "rate": (rate, "1/s"),
                        "p50": (p50, "ms"),
                        "p99": (p99, "ms"),
                        "errors": (failed_calls[label], "calls, also at higher rates"),
                    }
            rate *= _STEP
        return results


async def _offer(side: Side, rate: float, seconds: int) -> list[float]:
    """Return the latencies of a turn, or none if it has failed."""
    crowd = side.bystanders
    await crowd.offer(rate)
    await side.resume()
    await asyncio.sleep(_WARM_UP_SECONDS)
    await crowd.take()
    offered = rate * seconds
    for _ in range(seconds):
        await asyncio.sleep(1)
        await crowd.collect()
        slow = sum(latency >= _LATENCY_MAX_SECONDS for latency in crowd.record.latencies)
        if slow > offered / 100 or crowd.record.errors:
            return []
    has_kept_up = len(crowd.record.latencies) >= 0.98 * offered
    return crowd.record.latencies if has_kept_up else []
