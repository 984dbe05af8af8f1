"""Apply a patch to a rate limit: change the rates and settings that it names, and keep all others."""

from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1.throttle_pb2 import BucketRate, LimitPatch, RateLimit
from raftalloc.errors import InvalidRequest
from raftalloc.values.rates import Rate

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

DIMENSIONS: Final = ("requests", "tokens", "input_tokens", "output_tokens")
_KEY_FIELDS: Final = ("name", "quota", "agent_id", "each_agent")
_SETTINGS: Final = ("fallback_percent", "fallback_clients", "concurrency", "own_account", "nested")

Change = LimitPatch.Change


def limit_key(patch: LimitPatch) -> RateLimit:
    """Return a limit that has only the fields that identify it."""
    return RateLimit(**{name: getattr(patch, name) for name in _KEY_FIELDS})


def apply_limit_patch(stored: RateLimit, patch: LimitPatch) -> RateLimit:
    """Return the whole limit after the edit, or raise `InvalidRequest`."""
    limit = RateLimit()
    limit.CopyFrom(stored)
    limit.MergeFrom(limit_key(patch))
    for name in _SETTINGS:
        if patch.HasField(name):
            setattr(limit, name, getattr(patch, name))
    del limit.rates[:]
    for dimension in DIMENSIONS:
        limit.rates.extend(_edit_dimension(dimension, stored, patch))
    for policy in ("breaker", "adaptive"):
        _edit_policy(limit, policy, patch)
    if limit.rates or limit.concurrency:
        return limit
    if stored.rates or stored.concurrency:
        remedy = "to remove the whole limit, use `raftalloc limit delete` (delete_rate_limit)"
        raise InvalidRequest("rates", "would leave the limit without any rate", remedy)
    raise InvalidRequest("requests", "no rate is given", 'pass one, e.g. requests="600/min"')


def _edit_dimension(dimension: str, stored: RateLimit, patch: LimitPatch) -> list[BucketRate]:
    """Return a dimension's rates, the shortest period first."""
    rates = {
        each.period_ms: _with_default_burst_unset(each)
        for each in stored.rates
        if each.dimension == dimension
    }
    named = []
    for amount, period_ms in _select(patch.rates, dimension):
        if amount:
            empty = BucketRate(dimension=dimension, period_ms=period_ms)
            _set_count(rates.setdefault(period_ms, empty), amount)
            named.append(period_ms)
        elif period_ms:
            rates.pop(period_ms, None)
        else:
            rates.clear()
    _edit_bursts(dimension, rates, named, patch.bursts)
    return [rates[period_ms] for period_ms in sorted(rates)]


def _select(changes: Iterable[Change], dimension: str) -> list[tuple[int, int]]:
    """Return the amount and period of a dimension's changes, removals first."""
    own = (each for each in changes if each.dimension == dimension)
    return sorted(map(attrgetter("amount", "period_ms"), own))


def _set_count(rate: BucketRate, amount: int) -> None:
    """Change a rate's count. A burst that was within the old count stays within the new one."""
    if rate.burst <= rate.amount:
        rate.burst = min(rate.burst, amount)
    rate.amount = amount


def _edit_policy(limit: Any, name: Any, patch: LimitPatch) -> None:
    change = getattr(patch, name)
    is_switched = patch.HasField(name) and (change.disabled or getattr(limit, name).disabled)
    if is_switched or getattr(patch, f"reset_{name}"):
        limit.ClearField(name)
    if change.ByteSize():
        getattr(limit, name).MergeFrom(change)


def _with_default_burst_unset(stored: BucketRate) -> BucketRate:
    """Copy a rate. The cluster fills in the count as the burst, which must follow a new count."""
    burst = 0 if stored.burst == stored.amount else stored.burst
    return BucketRate(
        dimension=stored.dimension, amount=stored.amount, period_ms=stored.period_ms, burst=burst
    )


def _edit_bursts(
    dimension: str, rates: Mapping[int, BucketRate], named: Sequence[int], changes: Sequence[Change]
) -> None:
    """Change the bursts of `rates`, which are keyed by period. The edit sets those in `named`."""
    field = f"burst.{dimension}"
    changed = set()
    for amount, period_ms in _select(changes, dimension):
        if not amount:
            for rate in rates.values():
                if period_ms in (0, rate.period_ms):
                    rate.burst = 0
            continue
        periods = [period_ms] if period_ms else sorted(named or rates)
        if not periods or periods[0] not in rates:
            problem = f"{dimension} has no rate" + (" of that period" if rates else "")
            raise InvalidRequest("burst", problem, f"add {dimension}=RATE")
        rate = rates[periods[0]]
        if len(periods) > 1 and amount > rate.amount:
            shortest = Rate(rate.amount, rate.period_ms)
            problem = f"{amount} is more than {shortest}, so its period is ambiguous"
            remedy = f"name the period, as in {dimension}={Rate(amount, periods[-1])}"
            raise InvalidRequest(field, problem, remedy)
        if rate.period_ms in changed:
            raise InvalidRequest(field, "is specified twice", "give one burst for each period")
        changed.add(rate.period_ms)
        rate.burst = amount
