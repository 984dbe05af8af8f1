"""Rate limits: `rate_limits`, and those that `policies.throttling.api_rate_limit` implies."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from raftalloc.api.v1 import throttle_pb2
from raftalloc.api.v1.fleet_pb2 import RegisterNodeRequest
from raftalloc.api.v1.throttle_pb2 import RateLimit, SetLimitRequest
from raftalloc.client.client import Client
from raftalloc.client.model.rate_limits import (
    ADAPTIVE_FIELDS,
    BREAKER_FIELDS,
    DIMENSIONS,
    build_set_rate_limit_request,
    check_count,
    covers_everyone,
    pattern_warnings,
)
from raftalloc.config import Config
from raftalloc.config.quotas import DEFAULT, ROOT
from raftalloc.config.source import Section
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.core.model.quantities import base_kind, unit_scale
from raftalloc.core.model.throttling.throttle import (
    AdaptivePolicy,
    BreakerPolicy,
    describe_lost_shared_limit,
)
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.throttle_requests import api_limit_names, parse_set_limit
from raftalloc.server.setup.handler import (
    Context,
    Entries,
    Entry,
    PerObjectHandler,
    without_empty,
)
from raftalloc.server.setup.quotas import find_undefined
from raftalloc.values.rates import Rate
from raftalloc.values.times import format_exact_duration

_SCOPES: Final = {"quotas": "quota", "agents": "agent_id"}
_EACH_AGENT: Final = "each_agent"
_IMPLICIT: Final = "implicit"
_NON_LIMIT_KEYS: Final = (*_SCOPES, _EACH_AGENT, _IMPLICIT)


class RateLimitHandler(PerObjectHandler[RateLimit]):
    """Replaces each limit that the file names. An implied limit sets only its own rate."""

    section = "rate_limits"
    permission = access.MANAGE_QUOTAS
    is_scoped = True
    needs = ("quotas", "providers")

    def is_used(self, config: Config) -> bool:
        return bool(config.api_rate_limit) or super().is_used(config)

    def parse(self, config: Config) -> Entries[RateLimit]:
        entries: list[Entry[RateLimit]] = []
        for section in config.setup[self.section].children() if super().is_used(config) else ():
            entries += _parse_table(section, section.name, {})
            for table, key in _SCOPES.items():
                for each in section.child(table).children():
                    for entry in _parse_table(each, section.name, {key: each.name}):
                        entry.request.implicit_quota = each.settings.get(_IMPLICIT, False)
                        entries.append(entry)
        return {_name(each.request): each for each in entries}

    async def read(self, client: Client) -> Entries[RateLimit]:
        limits = [status.limit for status in (await client.throttle.list_limits()).limits]
        undefined = await find_undefined(client, (each.quota for each in limits))
        for limit in limits:
            limit.implicit_quota = limit.quota in undefined
        return {_name(each): _entry(each) for each in limits if each.rates or each.concurrency}

    def resolve(self, wanted: Entries[RateLimit], context: Context) -> Entries[RateLimit]:
        config = context.config
        current = context.current.get(self.section, {})
        known = {"", ROOT, DEFAULT, *context.result["quotas"]}
        for name, entry in wanted.items():
            if entry.request.quota in known or name in current:
                entry.request.implicit_quota = False
            elif not entry.request.implicit_quota:
                raise entry.error("", "quota not found", "define it under `limits`")
            context.notes += pattern_warnings(entry.request)
            is_nested = name in current and current[name].request.nested
            if is_nested and not entry.request.HasField("nested"):
                entry.request.nested = True
                wanted[name] = _entry(entry.request, entry.source)
        result = super().resolve(wanted, context)
        for provider in context.result["providers"].values() if config.api_rate_limit else ():
            for name in (each for each in api_limit_names(provider.request) if each not in wanted):
                old = current.get(name)
                if old and not provider.source:
                    result.setdefault(name, old)  # An undeclared provider keeps its own limit.
                elif new := _with_request_rate(
                    old.request if old else RateLimit(name=name), config
                ):
                    result[name] = new
                else:
                    result.pop(name, None)
        for provider in context.result["providers"].values():
            context.notes += _describe_excess(provider.request, result)
        lost = _with_shared_limit(current) - _with_shared_limit(result)
        context.notes += map(describe_lost_shared_limit, sorted(lost))
        return result

    def may_prune(self, entry: Entry[RateLimit], context: Context, /) -> bool:
        return context.manages(entry.request.quota)

    def export(self, entries: Entries[RateLimit]) -> dict[str, Any]:
        tables: dict[str, Any] = {}
        for entry in entries.values():
            table = tables.setdefault(entry.request.name, {})
            for scope, key in _SCOPES.items():
                if name := getattr(entry.request, key):
                    table = table.setdefault(scope, {}).setdefault(name, {})
            if entry.request.implicit_quota:
                table[_IMPLICIT] = True
            if entry.request.each_agent:
                table = table.setdefault(_EACH_AGENT, {})
            table.update(entry.settings)
        return {self.section: tables}

    def commands(self, requests: list[RateLimit]) -> Iterable[Command]:
        return (parse_set_limit(SetLimitRequest(limit=each)) for each in requests)

    async def write(self, request: RateLimit, client: Client) -> None:
        await client.throttle.set_limit(SetLimitRequest(limit=request))

    async def delete(self, request: RateLimit, client: Client) -> None:
        await client.throttle.delete_limit(
            throttle_pb2.DeleteLimitRequest(
                name=request.name,
                quota=request.quota,
                agent_id=request.agent_id,
                each_agent=request.each_agent,
            )
        )


def _with_shared_limit(entries: Entries[RateLimit]) -> set[str]:
    """Return the providers that have a limit for all callers."""
    return {each.request.name for each in entries.values() if covers_everyone(each.request)}


def _describe_excess(provider: RegisterNodeRequest, limits: Entries[RateLimit]) -> Iterator[str]:
    """Warn of `api_quota` that can be granted but not used, because its rate limit is lower."""
    kinds = [kind for kind in sorted(provider.capacity) if base_kind(kind) == "api_quota"]
    for kind, name in zip(kinds, api_limit_names(provider), strict=True):
        offered = provider.capacity[kind] / unit_scale(kind)
        rates = limits[name].request.rates if name in limits else ()
        per_minute = [r.amount * 60_000 / r.period_ms for r in rates if r.dimension == "requests"]
        if (allowed := min(per_minute, default=offered)) < offered:
            yield (
                f"provider {provider.node_id} offers {kind}={offered:g}/min, but rate limit {name} "
                f"allows {allowed:g}/min, so a grant can exceed the limit and block other callers; "
                "lower the capacity, or raise the rate limit or api_rate_limit"
            )


def _name(limit: RateLimit) -> str:
    if limit.each_agent:
        return f"{limit.name} for each agent of quota {limit.quota}"
    scope = (f" for {key} {value}" for key in _SCOPES.values() if (value := getattr(limit, key)))
    return limit.name + "".join(scope)


def _parse_table(
    section: Section, name: str, scope: Mapping[str, str]
) -> Iterator[Entry[RateLimit]]:
    """Yield a table's own limit, unless it only holds other tables, and its limit for each agent."""
    if section.settings.keys() - _NON_LIMIT_KEYS or not section.settings:
        yield _parse(section, name, scope)
    if _EACH_AGENT in section.settings:
        yield _parse(section.child(_EACH_AGENT), name, {"quota": ROOT, **scope, _EACH_AGENT: True})


def _parse(section: Section, name: str, scope: Mapping[str, Any]) -> Entry[RateLimit]:
    settings = {key: value for key, value in section.settings.items() if key not in _NON_LIMIT_KEYS}
    bursts = settings.pop("burst", {})
    with section.locate_errors("limit.", "name"):
        limit = build_set_rate_limit_request(name, **{**settings, **scope}).limit
        for dimension, amounts in bursts.items():
            rates = [each for each in limit.rates if each.dimension == dimension]
            key = f"burst.{dimension}"
            if len(amounts) > len(rates):
                raise InvalidRequest(key, "has no matching rate", "add the rate, or remove it")
            for rate, amount in zip(rates, amounts, strict=False):
                rate.burst = check_count(amount, key, 1)
        return _entry(limit, section)


def _with_request_rate(old: RateLimit, config: Config) -> Entry[RateLimit] | None:
    """Set or remove the rate of `api_rate_limit`'s period. Return None if nothing is left."""
    (rate,) = build_set_rate_limit_request(old.name, requests=config.api_rate_limit).limit.rates
    limit = RateLimit()
    limit.CopyFrom(old)
    for each in old.rates:
        if (each.dimension, each.period_ms) == (rate.dimension, rate.period_ms):
            limit.rates.remove(each)
            rate = each if each.amount == rate.amount else rate
    if config.throttling:
        limit.rates.append(rate)
        limit.rates.sort(key=lambda each: (DIMENSIONS.index(each.dimension), each.period_ms))
    return _entry(limit) if limit.rates or limit.concurrency else None


def _entry(limit: RateLimit, source: Section | None = None) -> Entry[RateLimit]:
    spec = parse_set_limit(SetLimitRequest(limit=limit)).spec
    settings: dict[str, Any] = {}
    bursts: dict[str, Any] = {}
    for dimension in DIMENSIONS:
        rates = sorted(
            (each for each in spec.rates if each.dimension == dimension),
            key=lambda each: each.period_ms,
        )
        texts = [str(Rate(each.amount, each.period_ms)) for each in rates]
        settings[dimension] = texts[0] if len(texts) == 1 else texts
        while rates and rates[-1].burst == rates[-1].amount:
            rates.pop()
        bursts[dimension] = rates[0].burst if len(rates) == 1 else [each.burst for each in rates]
    settings = without_empty(
        **settings,
        burst=without_empty(**bursts),
        concurrency=limit.concurrency,
        own_account=limit.own_account,
        nested=limit.nested,
        fallback_percent=spec.fallback_percent,
        fallback_clients=spec.fallback_clients,
    )
    settings |= _policy("breaker", spec.breaker, BREAKER_FIELDS)
    return Entry(settings | _policy("adaptive", spec.adaptive, ADAPTIVE_FIELDS), limit, source)


def _policy(
    name: str, policy: BreakerPolicy | AdaptivePolicy, fields: Mapping[str, str]
) -> dict[str, Any]:
    """Return the policy's key with the settings that differ from their defaults, if any do."""
    if policy.disabled:
        return {name: False}
    differing = {
        key: format_exact_duration(value) if stored.endswith("_ms") else value
        for key, stored in fields.items()
        if (value := getattr(policy, stored)) != getattr(type(policy)(), stored)
    }
    return {name: differing} if differing else {}
