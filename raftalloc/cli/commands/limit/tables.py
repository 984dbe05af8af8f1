"""Text output for rate limits."""

import shlex
from typing import TYPE_CHECKING

from raftalloc.cli import output
from raftalloc.values.rates import Rate

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.api.v1 import throttle_pb2


def format_scope(limit: throttle_pb2.RateLimit | throttle_pb2.DeleteLimitRequest) -> str:
    """Name the callers that a limit covers."""
    if limit.each_agent:
        return "each agent" if limit.quota in ("", "root") else f"each agent of {limit.quota}"
    if limit.quota:
        return f"quota {limit.quota}"
    return f"agent {limit.agent_id}" if limit.agent_id else "all callers"


def print_limits(statuses: Sequence[throttle_pb2.RateLimitStatus]) -> None:
    """Print one row per rate."""
    if not statuses:
        output.print_line(
            "no rate limits", note="add one with `raftalloc limit set NAME requests=600/min`"
        )
        return
    rows = (
        (
            status.limit.name,
            format_scope(status.limit) + (" (nested)" if status.limit.nested else ""),
            setting,
            f"{available}/{size}",
            str(held),
            str(status.waiters),
            _format_state(status, available),
        )
        for status in statuses
        for setting, available, size, held in _levels(status)
    )
    columns = ("NAME", "SCOPE", "RATE", "AVAILABLE#", "HELD#", "WAITING#", "STATE")
    has_waiters = any(status.waiters for status in statuses)
    optional = ("AVAILABLE", "HELD") if has_waiters else ("AVAILABLE", "WAITING", "HELD")
    output.print_table(output.table("", columns, rows, optional))


def print_limit(status: throttle_pb2.RateLimitStatus) -> None:
    """Print a limit's levels, its settings and the reasons that it throttles callers."""
    limit = status.limit
    provider = status.provider
    output.print_line(f"{limit.name} for {format_scope(limit)}, {status.waiters} waiting")
    rows = (
        (
            format_rate(bucket.rate),
            str(Rate(bucket.effective_amount, bucket.rate.period_ms)),
            str(Rate(bucket.reserved_amount, bucket.rate.period_ms))
            if bucket.reserved_amount
            else "-",
            str(bucket.rate.burst),
            str(bucket.available),
            str(bucket.held),
        )
        for bucket in status.buckets
    )
    columns = ("RATE", "EFFECTIVE#", "ALLOCATED#", "BURST#", "AVAILABLE#", "HELD#")
    if status.buckets:
        output.print_table(output.table("", columns, rows))
    if limit.concurrency:
        output.print_line(f"concurrency: {status.in_flight} of {limit.concurrency} calls in flight")
    if limit.each_agent:
        output.print_line("levels: those of the agent that has the least left")
    if limit.nested:
        output.print_line("nested", note="a higher quota's limit for each agent applies too")
    if limit.own_account:
        owner = "an agent" if limit.each_agent or limit.agent_id else "this quota"
        output.print_line("own account", note=f"errors of other callers do not stop {owner}")
    output.print_wrapped(
        f"breaker: {provider.breaker.replace('_', '-')}", note=_describe_breaker(limit.breaker)
    )
    output.print_wrapped(
        f"adaptive rate: {_format_adaptive_rate(provider)}", note=_describe_adaptive(limit.adaptive)
    )
    if limit.fallback_percent:
        shares = f"{status.fallback_leases} of {limit.fallback_clients} shares taken"
        output.print_line(f"fallback: {limit.fallback_percent}% set aside", note=shares)
    for reason in _throttling_reasons(status):
        output.print_wrapped(f"throttled: {reason}")
    for stop in status.stopped:
        parts = (("quota", stop.quota), ("agent", stop.agent_id), ("model", stop.model))
        callers = ", ".join(f"{label} {value}" for label, value in parts if value)
        for reason in _stop_reasons(stop.status, limit.name):
            output.print_line(f"stopped: {callers}: {reason}")
        if stop.status.rate_percent < 100:
            rate = _format_adaptive_rate(stop.status, "% of the rate")
            output.print_line(f"slowed: {callers}: at {rate} after 429s")
    if omitted := status.stopped_count - len(status.stopped):
        output.print_line(f"stopped: {omitted} more")


def print_explanation(response: throttle_pb2.ExplainThrottleResponse) -> None:
    """Print the verdict on a call, then the limits that apply to it."""
    if response.HasField("throttled"):
        delay_ms = response.throttled.retry_after_ms
        note = f"retry in {output.format_duration(delay_ms)}" if delay_ms else ""
        output.print_wrapped(f"throttled: {response.throttled.message}", note=note)
    else:
        output.print_line("the call would be admitted now")
    if response.limits:
        print_limits(response.limits)


def format_rate(rate: throttle_pb2.BucketRate) -> str:
    return f"{rate.dimension}={Rate(rate.amount, rate.period_ms)}"


def _format_adaptive_rate(status: throttle_pb2.ProviderStatus, unit: str = "%") -> str:
    return f"{status.pace} calls/min" if status.pace else f"{status.rate_percent}{unit}"


def _levels(status: throttle_pb2.RateLimitStatus) -> Iterator[tuple[str, int, int, int]]:
    """Yield each setting of a limit with its available, total and held amounts."""
    for bucket in status.buckets:
        yield format_rate(bucket.rate), bucket.available, bucket.rate.burst, bucket.held
    if slots := status.limit.concurrency:
        yield f"concurrency={slots}", slots - status.in_flight, slots, status.in_flight


def _format_state(status: throttle_pb2.RateLimitStatus, available: int) -> str:
    provider = status.provider
    is_slowed = any(stop.status.rate_percent < 100 for stop in status.stopped)
    effect = "stopped or slowed" if is_slowed else "stopped"
    states = (
        ("billing error", provider.billing_error),
        (f"breaker {provider.breaker.replace('_', '-')}", provider.breaker != "closed"),
        ("paused", provider.paused_until_ms),
        (f"slowed to {_format_adaptive_rate(provider)}", provider.rate_percent < 100),
        (f"{status.stopped_count} {effect}", status.stopped_count),
        ("no new agents", status.rejects_new_agents),
        ("empty", available <= 0),
        ("calls waiting", status.waiters),
        ("recently throttled", status.throttled_ms and not status.waiters),
    )
    return ", ".join(label for label, applies in states if applies) or "ok"


def _describe_breaker(policy: throttle_pb2.BreakerPolicy) -> str:
    if policy.disabled:
        return "disabled"
    if not policy.probes:  # Only a provider-wide limit has settings.
        return ""
    return (
        f"opens for {output.format_duration(policy.open_ms)} when {policy.failure_percent}% of at least "
        f"{policy.minimum_calls} calls fail in {output.format_duration(policy.window_ms)}; "
        f"{output.pluralize(policy.probes, 'probe')}"
    )


def _describe_adaptive(policy: throttle_pb2.AdaptivePolicy) -> str:
    if policy.disabled:
        return "disabled"
    if not policy.interval_ms:
        return ""
    return (
        f"a 429 cuts it by {policy.decrease_percent}%, down to {policy.min_percent}%; "
        f"recovers {policy.increase_percent}% every {output.format_duration(policy.interval_ms)}"
    )


def _stop_reasons(provider: throttle_pb2.ProviderStatus, name: str) -> Iterator[str]:
    name = shlex.quote(name)
    if provider.billing_error:
        yield f"billing error {provider.billing_error!r}; fix it, then run `raftalloc limit resume {name}`"
    if provider.breaker == "open":
        yield f"too many calls failed; probes start at {output.format_time(provider.open_until_ms)}"
    elif provider.breaker == "half_open":
        yield "only probe calls are admitted until the breaker closes"
    if provider.paused_until_ms:
        yield f"the provider asked for a pause until {output.format_time(provider.paused_until_ms)}"


def _throttling_reasons(status: throttle_pb2.RateLimitStatus) -> Iterator[str]:
    name = shlex.quote(status.limit.name)
    yield from _stop_reasons(status.provider, status.limit.name)
    for bucket in status.buckets:
        if bucket.available <= 0:
            held = f"; clients hold {bucket.held}" if bucket.held else ""
            yield f"{format_rate(bucket.rate)} is used up{held}"
        if 0 < bucket.effective_amount <= bucket.reserved_amount:
            yield f"all of {format_rate(bucket.rate)} is granted to allocations"
    if status.rejects_new_agents:
        yield "the provider has too many agents; new ones get THROTTLE_FULL until idle ones are removed"
    if status.waiters:
        yield f"callers are waiting in line; see `raftalloc limit explain {name}`"
