"""Serve the controller's /metrics, /healthz and /readyz."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.server.transport.http import HttpServer
from raftalloc.telemetry.controller_metrics import ControllerMetrics, ControllerSample

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftalloc.integrations.kubernetes.scheduling.component import Scheduling


class Probes:
    """Reports on the `Scheduling` that runs, if any. `standby_problem` decides the readiness without one."""

    def __init__(self, standby_problem: Callable[[], str]) -> None:
        self._standby_problem = standby_problem
        self._scheduling: Scheduling | None = None
        self._idle = ControllerSample(False, 0, {}, {}, {}, {}, {})
        """A standby's values, with the counters of the earlier times that it acted."""

    @contextmanager
    def reporting(self, scheduling: Scheduling) -> Iterator[None]:
        self._scheduling = scheduling
        try:
            yield
        finally:
            last = self._sample()
            self._idle = replace(last, nodes=0, pods={}, queue_depths={})
            self._scheduling = None

    def _problem(self) -> str:
        return self._scheduling.problem() if self._scheduling else self._standby_problem()

    def _sample(self) -> ControllerSample:
        if self._scheduling is None:
            return replace(self._idle, is_ready=not self._problem())
        sample = self._scheduling.sample()
        return replace(
            sample,
            actions=_add(self._idle.actions, sample.actions),
            errors=_add(self._idle.errors, sample.errors),
            lists=_add(self._idle.lists, sample.lists),
        )

    async def serve(self, host: str, port: int) -> None:
        """Listen until cancelled."""
        metrics = ControllerMetrics(self._sample)
        # A probe returns its problem, or "". The process is healthy for as long as it responds.
        server = HttpServer(metrics=metrics.render, health=lambda: "", ready=self._problem)
        try:
            await server.start(host, port)
            await asyncio.Event().wait()
        finally:
            await server.close()


def _add(first: Mapping[str, int], second: Mapping[str, int]) -> Counter[str]:
    total = Counter(first)
    total.update(second)  # Unlike `+`, this keeps zeros.
    return total
