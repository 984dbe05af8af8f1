"""Convert rate limits between Python values and protobuf messages."""

import numbers
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.patches.limits import DIMENSIONS as DIMENSIONS
from raftalloc.client.model.patches.limits import Change, apply_limit_patch
from raftalloc.client.model.removals import is_none, removed_period
from raftalloc.errors import InvalidRequest
from raftalloc.values.rates import COUNT_MAX, PER, Rate, parse_rate
from raftalloc.values.times import Duration, to_datetime, to_duration_ms

BILL_FIELDS: Final = tuple(
    each.name for each in throttle_pb2.Bill.DESCRIPTOR.fields if each.name != "unmetered_requests"
)
"""The amounts of a bill that can have a price."""
BILLED_DIMENSIONS: Final = tuple(name for name in BILL_FIELDS if not name.startswith("cost"))

Rates = str | Sequence[str] | None
Bursts = Mapping[str, int | str | Sequence[int | str]]
PolicySettings = bool | Mapping[str, Duration]

# The message field of each setting.
BREAKER_FIELDS: Final = {
    "failure_percent": "failure_percent",
    "minimum_calls": "minimum_calls",
    "window": "window_ms",
    "open_for": "open_ms",
    "probes": "probes",
}
ADAPTIVE_FIELDS: Final = {
    "min_percent": "min_percent",
    "decrease_percent": "decrease_percent",
    "increase_percent": "increase_percent",
    "interval": "interval_ms",
}


@dataclass(frozen=True, slots=True)
class RateBucket:
    """One rate of a limit, and its current level.

    Attributes:
        dimension: "requests", "tokens", "input_tokens" or "output_tokens".
        rate: The configured rate, such as "600/min".
        burst: The capacity of the bucket.
        available: The amount that is neither spent nor held. Negative after an overrun.
        held: The amount that clients have drawn but not settled.
        effective: The refill per period, after adaptation and the fallback set-aside.
        reserved: The requests per period that are granted to allocations.
    """

    dimension: str
    rate: str
    burst: int
    available: int
    held: int
    effective: int
    reserved: int

    @classmethod
    def of(cls, message: throttle_pb2.BucketStatus) -> RateBucket:
        """Convert the protobuf message."""
        return cls(
            dimension=message.rate.dimension,
            rate=str(Rate(message.rate.amount, message.rate.period_ms)),
            burst=message.rate.burst,
            available=message.available,
            held=message.held,
            effective=message.effective_amount,
            reserved=message.reserved_amount,
        )


@dataclass(frozen=True, slots=True)
class StoppedCalls:
    """An open breaker, pause, billing block or lowered rate that affects only some of a provider's calls.

    An empty `quota`, `agent_id` or `model` matches all. See `RateLimit` for the other attributes.
    """

    quota: str
    agent_id: str
    model: str
    breaker_state: str
    paused_until: datetime | None
    billing_error: str
    rate_percent: int = 100

    @classmethod
    def of(cls, message: throttle_pb2.CircuitStatus) -> StoppedCalls:
        """Convert the protobuf message."""
        return cls(
            quota=message.quota,
            agent_id=message.agent_id,
            model=message.model,
            breaker_state=message.status.breaker,
            paused_until=to_datetime(message.status.paused_until_ms),
            billing_error=message.status.billing_error,
            rate_percent=message.status.rate_percent,
        )


@dataclass(frozen=True, slots=True)
class RateLimit:
    """A rate limit and the current state of its provider.

    Attributes:
        name: The provider.
        quota: The quota that the limit is restricted to, if any.
        agent_id: The agent that the limit is restricted to, if any.
        buckets: One entry per rate. With `each_agent`, they are those of the agent that has the least left.
        fallback_percent: The percentage of each rate that is set aside for outages.
        fallback_clients: The number of shares of the fallback rate.
        breaker: The circuit breaker's settings, with durations in seconds, or False if disabled.
        adaptive: The adaptive rate's settings, in the same form.
        waiters: The number of limiters that are waiting under this limit.
        breaker_state: "closed", "open" or "half_open".
        rate_percent: The adaptive rate, as a percentage of the configured rate.
        paused_until: The end of the pause after a 429, or None.
        billing_error: The error that blocks the provider, if any.
        concurrency: The most requests in flight at once, or None.
        in_flight: The number of those slots that are taken.
        own_account: Whether the quota's or agent's errors are kept apart from those of other callers.
        stopped: The first 100 stops of single quotas, agents and models, including lowered rates.
        stopped_count: The number of such stops.
        each_agent: Whether every agent under `quota` has these rates for itself.
        nested: Whether such a limit applies beside that of a higher quota, instead of replacing it.
        rejects_new_agents: Whether an agent that has no buckets under it yet gets THROTTLE_FULL.
    """

    name: str
    quota: str
    agent_id: str
    buckets: tuple[RateBucket, ...]
    fallback_percent: int
    fallback_clients: int
    breaker: PolicySettings
    adaptive: PolicySettings
    waiters: int
    breaker_state: str
    rate_percent: int
    paused_until: datetime | None
    billing_error: str
    concurrency: int | None = None
    in_flight: int = 0
    own_account: bool = False
    stopped: tuple[StoppedCalls, ...] = ()
    stopped_count: int = 0
    each_agent: bool = False
    nested: bool = False
    rejects_new_agents: bool = False

    @classmethod
    def of(cls, message: throttle_pb2.RateLimitStatus) -> RateLimit:
        """Convert the protobuf message."""
        limit = message.limit
        provider = message.provider
        return cls(
            name=limit.name,
            quota=limit.quota,
            agent_id=limit.agent_id,
            buckets=tuple(map(RateBucket.of, message.buckets)),
            fallback_percent=limit.fallback_percent,
            fallback_clients=limit.fallback_clients,
            breaker=_read_policy(limit.breaker, BREAKER_FIELDS),
            adaptive=_read_policy(limit.adaptive, ADAPTIVE_FIELDS),
            waiters=message.waiters,
            breaker_state=provider.breaker,
            rate_percent=provider.rate_percent,
            paused_until=to_datetime(provider.paused_until_ms),
            billing_error=provider.billing_error,
            concurrency=limit.concurrency or None,
            in_flight=message.in_flight,
            own_account=limit.own_account,
            stopped=tuple(map(StoppedCalls.of, message.stopped)),
            stopped_count=message.stopped_count,
            each_agent=limit.each_agent,
            nested=limit.nested,
            rejects_new_agents=message.rejects_new_agents,
        )


def covers_everyone(limit: throttle_pb2.RateLimit) -> bool:
    """Check whether a limit applies to all callers of its provider."""
    return not limit.agent_id and limit.quota in ("", "root")


def pattern_warnings(limit: throttle_pb2.RateLimit) -> list[str]:
    """Warn if a limit's agent looks like a pattern, which would match no real agent."""
    if not any(sign in limit.agent_id for sign in "*?"):
        return []
    return [
        f"rate limit {limit.name} applies only to the agent named exactly {limit.agent_id!r}, because "
        "an agent ID is not a pattern; limit every agent of a quota with --each-agent (each_agent=True)"
    ]


def parse_limit_edit(
    name: str,
    *,
    requests: Rates = None,
    tokens: Rates = None,
    input_tokens: Rates = None,
    output_tokens: Rates = None,
    burst: Bursts | None = None,
    quota: str = "",
    agent_id: str = "",
    fallback_percent: int | None = None,
    fallback_clients: int | None = None,
    breaker: PolicySettings | None = None,
    adaptive: PolicySettings | None = None,
    concurrency: int | str | None = None,
    own_account: bool | None = None,
    each_agent: bool = False,
    nested: bool | None = None,
) -> throttle_pb2.LimitPatch:
    """Convert the arguments of `ResourceManager.set_rate_limit`, or raise `InvalidRequest`."""
    given = zip(DIMENSIONS, (requests, tokens, input_tokens, output_tokens), strict=True)
    rates = [each for key, value in given if value is not None for each in _parse_rates(key, value)]
    settings: dict[str, Any] = {}
    for field, flag in (("own_account", own_account), ("nested", nested)):
        if not isinstance(flag, bool | None):
            raise InvalidRequest(field, "is not a boolean", "use true or false")
        if flag is not None:
            settings[field] = flag
    if fallback_percent is not None:
        settings["fallback_percent"] = check_count(fallback_percent, "fallback_percent", 0)
    if fallback_clients is not None:
        settings["fallback_clients"] = check_count(fallback_clients, "fallback_clients", 0)
    elif fallback_percent == 0:
        settings["fallback_clients"] = 0  # They have nothing left to share.
    if concurrency is not None:
        is_removed = is_none(concurrency)
        settings["concurrency"] = 0 if is_removed else check_count(concurrency, "concurrency", 1)
    if breaker is not None:
        settings |= _parse_policy(breaker, BREAKER_FIELDS, "breaker")
    if adaptive is not None:
        settings |= _parse_policy(adaptive, ADAPTIVE_FIELDS, "adaptive")
    bursts = [] if burst is None else _parse_bursts(burst)
    if not (rates or bursts or settings):
        raise InvalidRequest("requests", "no rate is given", 'pass one, e.g. requests="600/min"')
    key = check_limit_key(name, quota, agent_id, each_agent)
    return throttle_pb2.LimitPatch(**key, rates=rates, bursts=bursts, **settings)


def build_set_rate_limit_request(name: str, **settings: Any) -> throttle_pb2.SetLimitRequest:
    """Build a request that replaces a limit by exactly these arguments of `parse_limit_edit`."""
    limit = apply_limit_patch(throttle_pb2.RateLimit(), parse_limit_edit(name, **settings))
    return throttle_pb2.SetLimitRequest(limit=limit)


def check_limit_key(
    name: str, quota: str, agent_id: str, each_agent: bool = False
) -> dict[str, Any]:
    """Return the message fields that identify a limit, or raise `InvalidRequest`."""
    if not isinstance(each_agent, bool):
        raise InvalidRequest("each_agent", "is not a boolean", "use true or false")
    return {
        "name": check_name(name, field="name"),
        "quota": check_name(quota, field="quota", optional=True),
        "agent_id": check_name(agent_id, field="agent_id", optional=True),
        "each_agent": each_agent,
    }


def check_count(value: object, field: str, lowest: int) -> int:
    """Return an integer from `lowest` to `COUNT_MAX`, or raise `InvalidRequest`."""
    if isinstance(value, bool) or not isinstance(value, numbers.Integral):
        raise InvalidRequest(field, f"{value!r:.40} is not an integer", "use a whole number")
    if int(value) < lowest:
        raise InvalidRequest(field, "is too small", f"use at least {lowest}")
    if int(value) > COUNT_MAX:
        raise InvalidRequest(field, "is too large", f"no amount can exceed {COUNT_MAX:,}")
    return int(value)


def _parse_rates(dimension: str, value: Any) -> list[Change]:
    changes = [_parse_change(dimension, text, dimension) for text in _as_list(value, dimension)]
    periods = [each.period_ms for each in changes if each.amount]
    if len(set(periods)) < len(periods):
        raise InvalidRequest(dimension, "repeats a period", "give one rate for each period")
    return changes


def _parse_bursts(bursts: Bursts) -> list[Change]:
    _check_keys(bursts, DIMENSIONS, "burst")
    return [
        _parse_burst(key, each)
        for key, value in bursts.items()
        for each in _as_list(value, f"burst.{key}")
    ]


def _parse_burst(dimension: str, value: Any) -> Change:
    field = f"burst.{dimension}"
    if isinstance(value, str) and (is_none(value) or PER.search(value)):
        return _parse_change(dimension, value, field)
    return Change(dimension=dimension, amount=check_count(value, field, 1))


def _parse_change(dimension: str, text: Any, field: str) -> Change:
    if isinstance(text, str) and is_none(text):
        return Change(dimension=dimension)
    if period := removed_period(text):
        try:
            return Change(
                dimension=dimension, period_ms=parse_rate(f"1/{period}", field=field).period_ms
            )
        except InvalidRequest as error:
            problem = f"{text!r:.40} has an unsupported period"
            raise InvalidRequest(field, problem, error.remedy) from error
    rate = parse_rate(text, field=field)
    return Change(dimension=dimension, amount=rate.count, period_ms=rate.period_ms)


def _as_list(value: Any, field: str) -> Sequence[Any]:
    values = value if isinstance(value, list | tuple) else [value]
    if not values:
        raise InvalidRequest(field, "is an empty list", "omit it, or add a rate")
    return values


def _parse_policy(settings: PolicySettings, fields: Mapping[str, str], path: str) -> dict[str, Any]:
    """Return the fields of a patch. True restores a policy's defaults, and False disables it."""
    if isinstance(settings, bool):
        return {f"reset_{path}": True} if settings else {path: {"disabled": True}}
    _check_keys(settings, fields, path)
    parsed = {}
    for key, value in settings.items():
        field = f"{path}.{key}"
        amount = to_duration_ms(value, field=field) if fields[key].endswith("_ms") else value
        parsed[fields[key]] = check_count(amount, field, 1)  # 0 would select the default.
    return {path: parsed}


def _read_policy(
    message: throttle_pb2.BreakerPolicy | throttle_pb2.AdaptivePolicy, fields: Mapping[str, str]
) -> PolicySettings:
    if message.disabled:
        return False
    return {
        key: value / 1000 if field.endswith("_ms") else value
        for key, field in fields.items()
        if (value := getattr(message, field))
    }


def _check_keys(value: object, known: Collection[str], field: str) -> None:
    keys = ", ".join(known)
    if not isinstance(value, Mapping):
        remedy = f"use a dict with keys from: {keys}"
        raise InvalidRequest(field, f"must be a dict, not {type(value).__name__}", remedy)
    for key in value:
        if key not in known:
            raise InvalidRequest(field, f"has the unexpected key {key!r:.40}", f"use one of {keys}")
