"""Serve the controller's /metrics, /healthz and /readyz."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftalloc.server.transport.http import HttpServer
from raftalloc.telemetry.controller_metrics import ControllerMetrics

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.scheduling.component import Scheduling


class Probes:
    """The component that listens on `host` and `port`."""

    def __init__(self, scheduling: Scheduling, host: str, port: int) -> None:
        self._address = host, port
        metrics = ControllerMetrics(scheduling.sample)
        # A probe returns its problem, or "". The process is healthy for as long as it responds.
        self._server = HttpServer(
            metrics=metrics.render, health=lambda: "", ready=scheduling.problem
        )

    async def run(self) -> None:
        try:
            await self._server.start(*self._address)
            await asyncio.Event().wait()
        finally:
            await self._server.close()
