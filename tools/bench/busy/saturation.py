"""Name what limited an unpaced load. Its rate is a peak only if the replicas ran out of CPU."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tools.bench.agents.steady import CORES, Results
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.support.harness import BenchCluster

SATURATED: Final = 0.9


@dataclass(frozen=True, slots=True)
class Utilization:
    """Shares of the available CPU time, from 0 to 1.

    Attributes:
        leader: Of the leader's one core. A single replica shares it with its workers.
        machine: Of all cores, by the replicas and the load generators together.
        generator: Of one core, by the busiest load generator.
    """

    leader: float
    machine: float
    generator: float

    def name_limit(self, rate: float) -> Results:
        """Return the rate under a name that says what was saturated."""
        if self.leader >= SATURATED:
            name = "peak_leader_saturated"
        elif self.generator >= SATURATED:
            name = "no_peak_generator_saturated"
        elif self.machine >= SATURATED:
            name = "peak_machine_saturated"
        else:
            name = "no_peak_cpu_unsaturated"
        return {name: (rate, "1/s"), "machine_cpu": (100 * self.machine, "% of all cores")}


class UtilizationMeter:
    """Measures replicas and load generators from its creation."""

    def __init__(self, running: BenchCluster, generator_pids: Sequence[int]) -> None:
        self._running = running
        self._generator_pids = generator_pids
        self._started = time.perf_counter()
        self._before = self._read_seconds()

    def read(self) -> Utilization:
        elapsed = time.perf_counter() - self._started
        leader, replicas, *generators = (
            (after - before) / elapsed
            for before, after in zip(self._before, self._read_seconds(), strict=True)
        )
        return Utilization(leader, (replicas + sum(generators)) / len(CORES), max(generators))

    def _read_seconds(self) -> list[float]:
        cluster = self._running.replicas
        is_single = len(cluster.replica_ids) == 1
        return [
            cpu_seconds(cluster.pid(self._running.leader), children=is_single),
            sum(cpu_seconds(cluster.pid(name)) for name in cluster.replica_ids),
            *map(cpu_seconds, self._generator_pids),
        ]
