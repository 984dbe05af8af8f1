"""Find the settings that replacing a limit has removed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import throttle_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.limit.tables import format_rate
from raftalloc.core.model.throttling.throttle import AdaptivePolicy, BreakerPolicy
from raftalloc.errors import RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.client.client import Client


async def read_replaced(client: Client, new: throttle_pb2.RateLimit) -> throttle_pb2.RateLimit:
    """Return the limit that `new` would replace, which is empty if the caller can see none."""
    request = throttle_pb2.GetLimitRequest(
        name=new.name, quota=new.quota, agent_id=new.agent_id, each_agent=new.each_agent
    )
    try:
        return (await client.throttle.get_limit(request)).status.limit
    except Unavailable:
        raise  # The change would only wait as long again.
    except RaftallocError:
        return throttle_pb2.RateLimit()


def removed_settings(old: throttle_pb2.RateLimit, new: throttle_pb2.RateLimit) -> Iterator[str]:
    """Yield the settings of a stored limit that a request omits, unless they were the defaults."""
    rates = {(rate.dimension, rate.period_ms): rate for rate in new.rates}
    for rate in old.rates:
        successor = rates.get((rate.dimension, rate.period_ms))
        if successor is None:
            yield format_rate(rate)
        if rate.burst != rate.amount and not (successor and successor.burst):
            yield f"--burst {rate.dimension}={rate.burst}"
    if old.concurrency and not new.concurrency:
        yield f"concurrency={old.concurrency}"
    if old.fallback_percent and not new.fallback_percent:
        yield f"--fallback-percent {old.fallback_percent}"
    if old.own_account and not new.own_account:
        yield "--own-account"
    for option, defaults in (("breaker", BreakerPolicy()), ("adaptive", AdaptivePolicy())):
        for field, value in getattr(old, option).ListFields():
            is_omitted = not getattr(getattr(new, option), field.name)
            if is_omitted and value != getattr(defaults, field.name):
                yield f"--{option} {_format_policy(field.name, value)}"


def _format_policy(field: str, value: int) -> str:
    if field == "disabled":
        return "off"
    if field.endswith("_ms"):
        key = "open_for" if field == "open_ms" else field.removesuffix("_ms")
        return f"{key}={output.format_duration(value)}"
    return f"{field}={value}"
