"""Apply the events that change the health of a provider's circuits."""

from typing import Final, assert_never

from raftalloc.core import work
from raftalloc.core.model.throttling import throttle_events as events
from raftalloc.core.model.throttling.throttle import (
    CLOSED,
    HALF_OPEN,
    OPEN,
    PROBE_MS,
    WHOLE_PROVIDER,
)
from raftalloc.core.state.deadlines import RateTimerType
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import CallCounts, Health, Provider, circuit_subject
from raftalloc.core.throttle import tallies
from raftalloc.core.throttle.callers import recorded_route
from raftalloc.core.throttle.circuits import Membership

IDLE_MS: Final = 600_000
"""How long the circuit of a quota, agent or model is kept after its last change or timed stop."""
SUSPECTS_MAX: Final = 16


def apply_health_event(state: State, provider: Provider, event: events.HealthEvent) -> None:
    if isinstance(event, events.CallsReported) and event.team:
        tallies.count(provider, event, state.now_ms)
        return
    circuit = events.circuit_of(event)
    if isinstance(event, events.BreakerChanged) and event.state == OPEN:
        tallies.clear(provider, circuit)
    before = provider.health_of(circuit)
    health = _next_health(before, event, provider.spec().breaker.window_ms, state.now_ms)
    if health.probe_ms != before.probe_ms and health.breaker != HALF_OPEN:
        health = health._replace(probers=())
    if circuit != WHOLE_PROVIDER:
        last_ms = max(state.now_ms, health.open_until_ms, health.paused_until_ms)
        health = health._replace(remove_ms=last_ms + IDLE_MS)
    provider.set_health(circuit, health)
    if health.deadline_ms != before.deadline_ms:
        subject = circuit_subject(provider.name, circuit)
        state.throttle.schedule(health.deadline_ms, RateTimerType.HEALTH, subject)


def start_probe(state: State, provider: Provider, record: events.RateDrawn) -> None:
    member = Membership.of(state, recorded_route(provider, record), record)
    for circuit in member.awaiting_probe(state.now_ms):
        health = provider.health_of(circuit)
        if record.holder not in health.probers:
            provider.set_health(circuit, health._replace(probers=(*health.probers, record.holder)))


def end_probe(provider: Provider, holder: str) -> None:
    for circuit, health in work.counted(
        [(WHOLE_PROVIDER, provider.health), *provider.circuits.items()], 1
    ):
        if holder in health.probers:
            others = tuple(other for other in health.probers if other != holder)
            provider.set_health(circuit, health._replace(probers=others))


def schedule_probes(state: State) -> None:
    """Start probing the blocks and long pauses that began before the rule `contained_errors`."""
    probe_ms = state.now_ms + PROBE_MS
    for provider in state.throttle.providers.values():
        if provider.health.is_halted(probe_ms):
            provider.health = provider.health._replace(probe_ms=probe_ms)


def _next_health(health: Health, event: events.HealthEvent, window_ms: int, now_ms: int) -> Health:
    match event:
        case events.CallsReported():
            counts = health.counts
            if health.breaker == CLOSED:
                counts = counts.slide(window_ms, now_ms)
            return health._replace(counts=counts.add(event.successes, event.failures))
        case events.BreakerChanged():
            return health._replace(
                breaker=event.state,
                open_until_ms=event.until_ms,
                counts=CallCounts(),
                probers=(),
                opened_by=event.suspect,
            )
        case events.RateAdapted():
            return health._replace(
                percent=event.percent,
                base_rate=event.base_rate,
                cut_by=_add_suspect(health.cut_by, event.suspect),
                increase_ms=event.next_ms,
                episode_until_ms=event.episode_until_ms or health.episode_until_ms,
            )
        case events.ProviderPaused():
            return _halt(health, event, now_ms)._replace(paused_until_ms=event.until_ms)
        case events.ProviderBlocked():
            return _halt(health, event, now_ms)._replace(billing_error=event.error)
        case events.ProviderResumed():
            suspects = health.stopped_by if event.cause else ()
            return health._replace(
                billing_error="",
                paused_until_ms=0,
                episode_until_ms=0,
                probe_ms=0,
                stopped_by=suspects,
            )
        case _:
            assert_never(event)


def _halt(
    health: Health, event: events.ProviderPaused | events.ProviderBlocked, now_ms: int
) -> Health:
    probe_ms = event.probe_ms or (health.probe_ms if health.is_halted(now_ms) else 0)
    suspects = _add_suspect(health.stopped_by, event.suspect)
    return health._replace(probe_ms=probe_ms, stopped_by=suspects)


def _add_suspect(
    suspects: tuple[tuple[str, ...], ...], suspect: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    is_new = suspect and suspect not in suspects
    return (*suspects, suspect)[-SUSPECTS_MAX:] if is_new else suspects
