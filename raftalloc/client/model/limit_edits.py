"""Edit a rate limit: change the rates and settings that are named, and keep all others."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from raftalloc.api.v1 import throttle_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.values.rates import Rate

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.api.v1.throttle_pb2 import BucketRate


class Change(NamedTuple):
    """A new rate or burst. An amount of 0 removes it, and a period of 0 is one that was not named."""

    amount: int
    period_ms: int


@dataclass(frozen=True, slots=True)
class LimitEdit:
    """A validated edit.

    Attributes:
        key: The message fields that identify the limit.
        rates: The changes of rates, for every dimension.
        bursts: The changes of bursts, by dimension.
        settings: The other message fields that were named, except for the policies.
        policies: For `breaker` and `adaptive`, the fields to change, or a boolean to start afresh.
    """

    key: dict[str, Any]
    rates: dict[str, list[Change]]
    bursts: dict[str, list[Change]]
    settings: dict[str, Any]
    policies: dict[str, bool | dict[str, int]]

    def apply(self, stored: throttle_pb2.RateLimit) -> throttle_pb2.RateLimit:
        """Return the whole limit after the edit, or raise `InvalidRequest`."""
        limit = throttle_pb2.RateLimit()
        limit.CopyFrom(stored)
        for name, value in (self.key | self.settings).items():
            setattr(limit, name, value)
        del limit.rates[:]
        for dimension in self.rates:
            limit.rates.extend(self._edit_dimension(dimension, stored))
        for name, change in self.policies.items():
            _edit_policy(limit, name, change)
        if limit.rates or limit.concurrency:
            return limit
        if stored.rates or stored.concurrency:
            remedy = "to remove the whole limit, use `raftalloc limit delete` (delete_rate_limit)"
            raise InvalidRequest("rates", "would leave the limit without any rate", remedy)
        raise InvalidRequest("requests", "no rate is given", 'pass one, e.g. requests="600/min"')

    def _edit_dimension(self, dimension: str, stored: throttle_pb2.RateLimit) -> list[BucketRate]:
        """Return a dimension's rates, the shortest period first."""
        rates = {
            each.period_ms: _with_default_burst_unset(each)
            for each in stored.rates
            if each.dimension == dimension
        }
        named = []
        for amount, period_ms in sorted(self.rates[dimension]):  # Removals come first.
            if amount:
                empty = throttle_pb2.BucketRate(dimension=dimension, period_ms=period_ms)
                _set_count(rates.setdefault(period_ms, empty), amount)
                named.append(period_ms)
            elif period_ms:
                rates.pop(period_ms, None)
            else:
                rates.clear()
        _edit_bursts(dimension, rates, named, self.bursts.get(dimension, ()))
        return [rates[period_ms] for period_ms in sorted(rates)]


def _set_count(rate: BucketRate, amount: int) -> None:
    """Change a rate's count. A burst that was within the old count stays within the new one."""
    if rate.burst <= rate.amount:
        rate.burst = min(rate.burst, amount)
    rate.amount = amount


def _edit_policy(limit: Any, name: str, change: bool | dict[str, int]) -> None:
    if isinstance(change, bool) or getattr(limit, name).disabled:
        limit.ClearField(name)
    if change is False:
        getattr(limit, name).disabled = True
    elif change is not True:
        for field, value in change.items():
            setattr(getattr(limit, name), field, value)


def _with_default_burst_unset(stored: BucketRate) -> BucketRate:
    """Copy a rate. The cluster fills in the count as the burst, which must follow a new count."""
    burst = 0 if stored.burst == stored.amount else stored.burst
    return throttle_pb2.BucketRate(
        dimension=stored.dimension, amount=stored.amount, period_ms=stored.period_ms, burst=burst
    )


def _edit_bursts(
    dimension: str, rates: Mapping[int, BucketRate], named: Sequence[int], changes: Sequence[Change]
) -> None:
    """Change the bursts of `rates`, which are keyed by period. The edit sets those in `named`."""
    field = f"burst.{dimension}"
    changed = set()
    for amount, period_ms in sorted(changes):  # Removals come first.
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
