"""Observe the rate of calls, and derive a *pace* from it after a 429, under the rule `observed_pace`.

Cutting a configured rate does nothing if that is far above the provider's, or if there is none. So a
cut also sets a circuit's `base_rate`, and the same percentage applies to that. The result is the pace,
which a derived limit enforces. Callers then wait for it in the fair queue.

The observed rate is that of the busiest of the last ten seconds, not counting calls that got a 429.
A cut depends on these counts, so they are in the snapshot.
For example, a limit allows 10,000 calls a minute, and the provider accepts 20 a second. After a 429, the
base rate is 1,200 a minute and the pace is 50% of it. That recovers to 90%. From then on it doubles in each
interval, and it ends once callers use at most half of it. All rates here are in calls per minute.
"""

from typing import Final

from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.throttling.throttle import COST_MAX, REQUESTS, AdaptivePolicy, Circuit
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.throttle.limits import Provider, Traffic
from raftalloc.core.throttle.callers import account_circuit
from raftalloc.core.throttle.circuits import CIRCUITS_MAX
from raftalloc.core.throttle.grants import MINUTE_MS

WINDOW_MS: Final = 10_000
OBSERVED_MIN: Final = 600
"""Less traffic says little about a provider's limit, so only repeated cuts go further below this."""
PACE_MIN: Final = 6
_REMOVALS_MAX: Final = 4
"""Idle circuits forgotten per count. A count adds at most two, so removal keeps up."""
_DEFAULT_POLICY: Final = AdaptivePolicy()


def count_calls(
    provider: Provider, previous: RateDrawn | None, record: RateDrawn, now_ms: int
) -> None:
    """Count the calls that a holder was granted, less those that it released or that got a 429."""
    calls = dict(record.held).get(REQUESTS, 0) + dict(record.charged).get(REQUESTS, 0)
    calls -= record.rate_limited
    if previous:
        calls -= dict(previous.held).get(REQUESTS, 0)
    if not (calls and record.scopes):
        return
    agent = previous.agent if previous and not record.agent else record.agent
    account = account_circuit(provider, record.scopes, record.agent_type, agent)
    traffic = provider.traffic
    for model in dict.fromkeys(("", record.model)):
        circuit = Circuit(account.quota, account.agent, model)
        if seconds := _add_calls(traffic.pop(circuit, ()), calls, now_ms):
            traffic[circuit] = seconds
    drop_stale(provider, now_ms)


def drop_stale(provider: Provider, now_ms: int) -> None:
    """Forget a few of the circuits that are idle, or beyond `CIRCUITS_MAX`."""
    traffic = provider.traffic
    for _ in range(min(len(traffic), _REMOVALS_MAX)):
        last_ms, _ = next(iter(traffic.values()))[-1]
        if len(traffic) <= CIRCUITS_MAX and last_ms > now_ms - WINDOW_MS:
            break
        traffic.popitem(last=False)


def _add_calls(traffic: Traffic, calls: int, now_ms: int) -> Traffic:
    """Add calls to the current second, or take a negative number from the latest seconds."""
    seconds = [second for second in traffic if second[0] > now_ms - WINDOW_MS]
    start_ms = now_ms
    while seconds and (calls < 0 or seconds[-1][0] > now_ms - SECOND_MS):
        start_ms, earlier_calls = seconds.pop()
        calls += earlier_calls
    if calls > 0:
        seconds.append((start_ms, min(calls, COST_MAX)))
    return tuple(seconds)


def base_after_cut(provider: Provider, circuit: Circuit, percent: int, now_ms: int) -> int:
    """Return the base rate for a cut to `percent`, or 0 if cutting the configured rate does as much."""
    rate = max(OBSERVED_MIN, _observed_rate(provider, circuit, now_ms))
    if in_effect := _rate_in_effect(provider, circuit):
        rate = min(rate, in_effect)
    return _cut_base(provider, circuit, rate, percent)


def corrected_base(provider: Provider, circuit: Circuit, now_ms: int) -> int:
    """Return a lower base rate if an episode's later 429s show that its cut was far too small, or else 0.

    At the first 429 of a burst, all of the burst's other calls still count as accepted.
    """
    percent = provider.health_of(circuit).percent
    rate = max(OBSERVED_MIN, _observed_rate(provider, circuit, now_ms))
    base_rate = _cut_base(provider, circuit, rate, percent)
    pace = base_rate * percent // 100
    return base_rate if 2 * pace <= _rate_in_effect(provider, circuit) else 0


def doubled_base(provider: Provider, circuit: Circuit, now_ms: int) -> int:
    """Return the next base rate of a recovered circuit, or 0 if ending its pace would release no backlog."""
    health = provider.health_of(circuit)
    is_busy = 2 * _observed_rate(provider, circuit, now_ms) > health.pace
    return _if_binding(provider, circuit, 2 * health.base_rate) if is_busy else 0


def lowest_pace(provider: Provider, circuit: Circuit) -> int:
    """Return the floor of a pace. An operator who raises `min_percent` vouches for the configured rate."""
    percent = provider.spec().adaptive.min_percent
    if percent <= _DEFAULT_POLICY.min_percent:
        return PACE_MIN
    return max(PACE_MIN, _configured_rate(provider, circuit) * percent // 100)


def _cut_base(provider: Provider, circuit: Circuit, rate: int, percent: int) -> int:
    """Return the base rate of which `percent` is what one cut leaves of `rate`."""
    if percent == 100:
        return 0
    kept_percent = 100 - provider.spec().adaptive.decrease_percent
    hundredths = max(rate * kept_percent, lowest_pace(provider, circuit) * 100)
    return _if_binding(provider, circuit, -(-hundredths // percent))  # Rounded up.


def _if_binding(provider: Provider, circuit: Circuit, base_rate: int) -> int:
    ceiling = min(_configured_rate(provider, circuit) or COST_MAX, COST_MAX)
    return base_rate if base_rate < ceiling else 0


def _observed_rate(provider: Provider, circuit: Circuit, now_ms: int) -> int:
    seconds = provider.traffic.get(circuit, ())
    recent = (calls for start_ms, calls in seconds if start_ms > now_ms - WINDOW_MS)
    return max(recent, default=0) * MINUTE_MS // SECOND_MS


def _rate_in_effect(provider: Provider, circuit: Circuit) -> int:
    health = provider.health_of(circuit)
    return health.pace or -(-_configured_rate(provider, circuit) * health.percent // 100)


def _configured_rate(provider: Provider, circuit: Circuit) -> int:
    """Return the request rate that a circuit's percentage cuts, or 0. A daily allowance paces nothing."""
    if circuit.quota:
        return 0
    rates = (
        rate.amount * MINUTE_MS // rate.period_ms
        for rate in provider.spec().rates
        if rate.dimension == REQUESTS and rate.period_ms <= MINUTE_MS
    )
    return min(rates, default=0)
