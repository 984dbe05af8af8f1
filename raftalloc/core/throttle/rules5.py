"""React to a 429 without the rule `observed_pace`."""

from collections.abc import Iterator

from raftalloc.core.model.throttling.throttle import (
    Circuit,
)
from raftalloc.core.model.throttling.throttle_events import (
    HealthEvent,
)
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle.health import build_cut


def cut_rate(
    provider: Provider, circuit: Circuit, until_ms: int, now_ms: int
) -> Iterator[HealthEvent]:
    """Lower the configured rates, if there are any."""
    spec = provider.spec()
    adapts = spec.rates and not spec.adaptive.disabled
    if adapts and now_ms >= provider.health_of(circuit).episode_until_ms:
        yield build_cut(provider, circuit, until_ms, now_ms)
