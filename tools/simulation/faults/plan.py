"""The faults and settings that a seed draws for its run."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tools.simulation.faults import kinds
from tools.simulation.network import NetworkConditions

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.simulation.rng import RandomSource


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The faults, cluster size and tuning of one run."""

    replicas: int
    events: tuple[str, ...]
    mean_seconds: float
    conditions: NetworkConditions
    drift: bool
    kills_on_message: bool
    callers: int
    think_seconds: float
    sync_seconds: float
    sync_stalls: float
    snapshot_entries: int
    tail_entries: int
    chunk_bytes: int
    segment_bytes: int
    entry_bytes_max: int
    names: tuple[str, ...]
    changes: tuple[str, ...]
    change_seconds: float


def draw_plan(rng: RandomSource, allowed: Sequence[str]) -> FaultPlan:
    """Include each fault with probability 1/2 (`EDGE`: 1/3, `STALL`: 1/10, slowdowns: 2/3), and at least one."""
    others = [name for name in allowed if name not in kinds.SLOWDOWNS]
    plan = _draw_with_stalls(rng, others)
    if kinds.STALL in plan.names:
        return plan
    slowdowns = [name for name in allowed if name in kinds.SLOWDOWNS]
    drawn = [name for name in slowdowns if not others or rng.happens(2 / 3)]
    return replace(plan, names=(*plan.names, *drawn))


def _draw_with_stalls(rng: RandomSource, allowed: Sequence[str]) -> FaultPlan:
    others = [name for name in allowed if name != kinds.STALL]
    plan = _draw_with_edges(rng, others)
    if kinds.STALL not in allowed or (others and not rng.happens(1 / 10)):
        return plan
    # Other faults could keep a holder from the leader, and then its lease may expire.
    return replace(_draw(rng, ()), names=(kinds.STALL,), replicas=rng.choice((1, 3)), callers=2)


def _draw_with_edges(rng: RandomSource, allowed: Sequence[str]) -> FaultPlan:
    others = [name for name in allowed if name != kinds.EDGE]
    plan = _draw(rng, others)
    # Drawn last, so that a seed without it is the same run whether or not it is allowed.
    if kinds.EDGE not in allowed or (others and not rng.happens(1 / 3)):
        return plan
    # The pools' callers take the place of others, which keeps the run about as long.
    return replace(plan, names=(*plan.names, kinds.EDGE), callers=1, think_seconds=0.25)


def _draw(rng: RandomSource, allowed: Sequence[str]) -> FaultPlan:
    names = [name for name in allowed if rng.happens(0.5)]
    if allowed and not names:
        names = [rng.choice(list(allowed))]
    names += [name for name in kinds.OPT_IN if name in allowed and name not in names]
    if kinds.LOST_DISK in names:
        # Together, these faults could destroy every copy of the history.
        names = [name for name in names if name not in (kinds.LOST_STORE, kinds.LOST_SNAPSHOT)]
    events = tuple(name for name in names if name in (*kinds.EVENTS, kinds.BIT_FLIP))
    conditions = NetworkConditions(is_stream=kinds.PACKET_LOSS not in names)
    if kinds.PACKET_LOSS in names:
        conditions.loss = rng.choice((0.01, 0.05, 0.2))
        conditions.duplication = rng.choice((0.0, 0.05, 0.2))
    if kinds.LATENCY in names:
        conditions.slow = rng.choice((0.01, 0.05, 0.2))
        conditions.slow_seconds = rng.choice((0.1, 0.5, 1.5))
    return FaultPlan(
        replicas=rng.choice((3, 3, 5)),
        events=events,
        mean_seconds=rng.choice((0.5, 1.0, 2.0)),
        conditions=conditions,
        drift=kinds.CLOCK_DRIFT in names,
        kills_on_message=kinds.KILL_ON_MESSAGE in names,
        callers=rng.choice((2, 4, 8)),
        think_seconds=rng.choice((0.1, 0.25)),
        sync_seconds=rng.choice((0.001, 0.004, 0.02)),
        sync_stalls=rng.choice((0.05, 0.3)) if kinds.SLOW_DISK in names else 0.0,
        snapshot_entries=rng.choice((8, 30, 100)),
        tail_entries=rng.choice((0, 5, 50)),
        chunk_bytes=rng.choice((1 << 10, 256 << 10)),
        segment_bytes=rng.choice((4 << 10, 32 << 10, 64 << 20)),
        entry_bytes_max=rng.choice((1_200, 8 << 20)),
        names=tuple(names),
        changes=tuple(name for name in names if name in kinds.CHANGES),
        change_seconds=rng.choice((1.0, 3.0)),
    )


def without_faults(plan: FaultPlan) -> FaultPlan:
    """Return the same plan with fault injection turned off."""
    return replace(plan, events=(), conditions=NetworkConditions(), kills_on_message=False)
