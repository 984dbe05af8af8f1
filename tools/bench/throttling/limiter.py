"""The client process of the rate limiter benchmark. One caller acquires, and is never refused."""

import asyncio
import json
import os
import sys
import time
from collections import Counter
from functools import partial
from typing import Any, Final

import limits

from raftalloc import RateLimiter, ResourceManager
from raftalloc.security.files import TlsFiles
from tools.bench.profiling.machine import resident_mb
from tools.bench.support.children import serve_commands

PER_SECOND: Final = 10_000_000
RAMP_SECONDS: Final = 0.7
"""The time that an idle limiter needs to request tokens far enough ahead."""
CHUNK: Final = 100
"""Acquires between clock readings."""


async def measure(acquire_chunk, seconds: float) -> dict[str, float]:
    """Run `acquire_chunk` repeatedly, and return the totals for this process."""
    memory, cpu, start = resident_mb(os.getpid()), time.process_time(), time.perf_counter()
    acquires = 0
    while time.perf_counter() - start < seconds:
        await acquire_chunk()
        acquires += CHUNK
    return {
        "acquires": acquires,
        "seconds": time.perf_counter() - start,
        "cpu": time.process_time() - cpu,
        "growth_mb": resident_mb(os.getpid()) - memory,
    }


async def acquire_permits(limiter: RateLimiter) -> None:
    """Acquire and settle permits for one request and 2,000 tokens each."""
    for _ in range(CHUNK):
        async with limiter.acquire(tokens=2_000, timeout=30):
            pass


async def compare_budgets(manager: ResourceManager, seconds: float) -> dict[str, float]:
    """Return the rates without budgets and under three. Short turns cancel the machine's drift."""
    await manager.set_prices({}, token_rates={"bench": {"tokens": 1}})
    budgets = {"cost": f"{10**9}/month", "tokens.bench": f"{10**12}/day"}
    await manager.set_quota("budgeted", {}, budgets=budgets, workflow_budgets={"cost": 10**9})
    totals = {"plain": Counter[str](), "budgeted": Counter[str]()}
    for name in [*totals, *reversed(totals)] * 2:
        limiter = manager.rate_limiter("bench", agent_id=f"{name}_0", workflow_id="bench")
        await measure(partial(acquire_permits, limiter), RAMP_SECONDS)
        totals[name].update(await measure(partial(acquire_permits, limiter), seconds / 4))
    usage = await manager.get_quota_usage("budgeted")
    assert all(each.spent for each in usage.budgets), "the calls spent no budget"
    await manager.set_quota("budgeted", {}, budgets={}, workflow_budgets={})
    return {name: each["acquires"] / each["seconds"] for name, each in totals.items()}


async def measure_ours(manager: ResourceManager, seconds: float) -> dict[str, float]:
    acquire_chunk = partial(acquire_permits, manager.rate_limiter("bench", agent_id="agent_0"))
    first = (await manager.get_utilization_metrics()).index
    totals = await measure(acquire_chunk, seconds)
    # The only client has one command in flight at a time, so each is a log entry of its own.
    return {**totals, "commands": (await manager.get_utilization_metrics()).index - first}


async def measure_limits(port: int, seconds: float) -> dict[str, float]:
    """Take one request from a fixed window, the simplest strategy of `limits`."""
    storage = limits.storage.RedisStorage(f"redis://127.0.0.1:{port}")
    limiter = limits.strategies.FixedWindowRateLimiter(storage)
    limit = limits.RateLimitItemPerSecond(PER_SECOND)

    async def acquire_chunk() -> None:
        assert all(limiter.hit(limit, "bench") for _ in range(CHUNK))

    return await measure(acquire_chunk, seconds)


async def main(options: dict[str, Any]) -> None:
    tls = TlsFiles(*options["tls"])
    async with ResourceManager(endpoints=options["endpoints"], tls=tls) as manager:
        await manager.set_rate_limit(
            "bench", requests=f"{PER_SECOND}/s", tokens=f"{PER_SECOND * 2_000}/s"
        )

        async def handle(command: str, arguments: dict[str, Any]) -> Any:
            if command == "limits":
                return await measure_limits(**arguments)
            if command == "budgets":
                return await compare_budgets(manager, **arguments)
            return await measure_ours(manager, **arguments)

        await serve_commands(handle)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
