"""One-line descriptions of throttling events."""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.cli import output
from raftalloc.core.model.throttling.throttle import SLOTS, Circuit, describe_limit
from raftalloc.values.rates import Rate

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    Detail = Mapping[str, Any]

BOOKKEEPING: Final = (
    "RateDrawn",
    "CallsBilled",
    "HoldExpired",
    "CallsReported",
    "RateLimitSwept",
    "CallThrottled",
    "ClaimDropped",
    "CircuitRemoved",
    "LevelsLowered",
)
"""Events of normal operation. An active limiter causes several per second."""

_CAUSES: Final = {
    "FAILURES": "too many calls failed",
    "TIMEOUT": "ready to probe",
    "PROBE_FAILED": "a probe failed",
    "PROBES_SUCCEEDED": "the probes succeeded",
    "OTHERS_SUCCEED": "other callers succeed",
    "OPERATOR": "reset by an operator",
    "RATE_LIMITED": "the provider returned 429",
    "RECOVERY": "recovering",
}


def _describe_rate(detail: Detail) -> str:
    if pace := detail.get("base_rate", 0) * detail["percent"] // 100:
        return f"at {pace} calls/min"
    return f"at {detail['percent']}% of its rate"


def describe_event(event_type: str, detail: Detail) -> str:
    """Describe a rate limiting event. Return an empty string for any other type."""
    if event_type not in _FORMATTERS:
        return ""
    circuit = (
        Circuit(*(detail.get(key, "") for key in Circuit._fields)).label
        if "quota" in detail or event_type == "RateAdapted"
        else ""
    )
    limit = describe_limit(detail["name"], detail.get("scope", circuit))
    text = f"{limit} {_FORMATTERS[event_type](detail)}".rstrip()
    if detail.get("until_ms"):
        text += f" until {output.format_time(detail['until_ms'])}"
    if cause := detail.get("cause"):
        text += f": {_CAUSES.get(cause, cause)}"
    return text


def _format_rates(detail: Detail) -> str:
    return ", ".join(
        f"{SLOTS}={rate['burst']}"
        if rate["dimension"] == SLOTS
        else f"{rate['dimension']}={Rate(rate['amount'], rate['period_ms'])} burst {rate['burst']}"
        for rate in detail["spec"]["rates"]
    )


def _format_hold(detail: Detail) -> str:
    parts = [detail.get("agent") or detail["holder"]]
    for key in ("granted", "charged", "reported", "estimated", "withdrawn", "held"):
        if cost := detail.get(key):
            amounts = " ".join(f"{name}={amount}" for name, amount in cost.items())
            parts.append(f"{key} {amounts}")
    if detail.get("reason"):
        parts.append(f"throttled ({detail['reason']})")
    return ", ".join(parts)


_FORMATTERS: Final[dict[str, Callable[[Detail], str]]] = {
    "RateLimitSet": _format_rates,
    "RateLimitDeleted": lambda _: "",
    "RateLimitSwept": lambda detail: "kept" if detail["next_ms"] else "removed",
    "RateDrawn": _format_hold,
    "CallsBilled": _format_hold,
    "HoldExpired": _format_hold,
    "CallThrottled": lambda detail: "call delayed" if detail["wait_ms"] else "call refused",
    "CallsReported": "{successes} succeeded, {failures} failed".format_map,
    "BreakerChanged": lambda detail: detail["state"].replace("_", "-"),
    "RateAdapted": _describe_rate,
    "ClaimDropped": "{holder} left the line".format_map,
    "CircuitRemoved": lambda _: "",
    "LevelsLowered": lambda _: "lowered to what the provider has left",
    "ProviderResumed": lambda _: "",
    "ProviderPaused": lambda _: "",
    "ProviderBlocked": "billing error {error!r}".format_map,
}
