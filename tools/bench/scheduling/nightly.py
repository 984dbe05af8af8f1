"""A nightly reservation of a quarter of a busy fleet. Its draws must start on time, and harm nothing else.

A backlog of jobs keeps every node busy, and half of them declare no duration. Every third night is
cancelled shortly before it opens.
"""

from collections import Counter
from dataclasses import replace
from random import Random  # noqa: TID251 - seeded
from typing import Final, NamedTuple

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Allocate, CancelReservation, Reserve
from raftalloc.core.model.events import Ended, Event, Granted, Preempting
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries
from tools.bench.scheduling.backlog import DAY_MS, HOUR_MS, MINUTE_MS, Simulation, cpu_nodes, job

CORES: Final = 8
OPENS_MS: Final = 22 * HOUR_MS
WINDOW_MS: Final = 90 * MINUTE_MS
DRAW_MS: Final = HOUR_MS
SERIES_ID: Final = 1


class Result(NamedTuple):
    jobs: int
    draws: int
    late_draws: int
    ended_early: int
    ended_without_notice: int
    ended_without_need: int


class _Watched(Simulation):
    """Judges each job that the cluster ends."""

    def __init__(self, rng: Random, nodes: int) -> None:
        self.counts: Counter[str] = Counter()
        self._grants: dict[int, Granted] = {}
        self._notices_ms: dict[int, int] = {}
        self._rng = rng
        super().__init__(
            *cpu_nodes(nodes, CORES),
            run_ms=self._choose_run_ms,
            successor=lambda grant: None if grant.reservation_id else self.next_job(),
        )

    def next_job(self) -> Allocate:
        duration_ms = self._rng.choice((0, self._rng.randint(30, 480) * MINUTE_MS))
        return job("batch", 1_000 * self._rng.choice((1, 2, 4)), duration_ms=duration_ms)

    def _choose_run_ms(self, grant: Granted) -> int:
        if grant.ends_ms and not grant.end_imposed:
            return grant.ends_ms - self.state.now_ms - MINUTE_MS
        return self._rng.randint(30, 480) * MINUTE_MS

    def observe(self, events: list[Event]) -> None:
        now_ms = self.state.now_ms
        for event in events:
            if isinstance(event, Granted):
                self._grants[event.allocation_id] = event
            elif isinstance(event, Preempting):
                self._notices_ms[event.allocation_id] = now_ms
            elif isinstance(event, Ended):
                grant = self._grants.pop(event.allocation_id)
                if event.reason != "RELEASED":
                    self._judge(grant)

    def _judge(self, grant: Granted) -> None:
        state = self.state
        warned_ms = state.now_ms - self._notices_ms.get(grant.allocation_id, state.now_ms)
        # Each reservation takes its whole node.
        is_needed = any(each.open for each in state.reservations.on_supplier(grant.node_id))
        self.counts["ended"] += 1
        self.counts["unwarned"] += warned_ms < state.queue.settings.grace_ms
        self.counts["needless"] += not is_needed


def run(seed: int, nodes: int, days: int) -> Result:
    """Simulate some days on a multiple of four nodes."""
    simulation = _Watched(Random(seed), nodes)
    demand, reserved_nodes = (("cpu", 1_000 * CORES),), nodes // 4
    series = Reserve(
        "night", "night", "bench", commands.MEDIUM, demand, 0, WINDOW_MS,
        nodes=reserved_nodes, cron="0 22 * * *",
    )  # fmt: skip
    starts_ms = tuple(day * DAY_MS + OPENS_MS for day in range(days))
    simulation.submit(series, ExtendSeries(SERIES_ID, starts_ms))
    simulation.submit(*(simulation.next_job() for _ in range(6 * nodes)))
    draw = replace(job("night", 1_000 * CORES, duration_ms=DRAW_MS), reservation_id=SERIES_ID)
    expected: Counter[int] = Counter()
    for night, start_ms in enumerate(starts_ms):
        simulation.run_until(start_ms - 10 * MINUTE_MS)
        if night % 3 == 1:
            occurrence = simulation.state.reservations.find_group(SERIES_ID)
            assert occurrence is not None
            simulation.submit(CancelReservation(occurrence.first.group_id))
        else:
            simulation.submit(*[draw] * reserved_nodes)
            expected[start_ms] = reserved_nodes
    simulation.run_until(days * DAY_MS)
    started = Counter(each.start_ms for each in simulation.runs if each.grant.reservation_id)
    counts = simulation.counts
    return Result(
        jobs=len(simulation.runs) - started.total(),
        draws=started.total(),
        late_draws=(expected - started).total(),
        ended_early=counts["ended"],
        ended_without_notice=counts["unwarned"],
        ended_without_need=counts["needless"],
    )
