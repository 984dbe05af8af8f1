"""Fill a new cluster with 45 days of a company's work that end now."""

from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from zoneinfo import ZoneInfo

from raftalloc import ResourceManager
from raftalloc.api.v1 import events_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.runtime.system import SystemClock
from tools.bench.aged.clock import ClockOffset
from tools.company import workload
from tools.company.clock import PastCluster
from tools.company.workload import DAY_MS, HOUR_MS, MINUTE_MS, TIMEOUT_SECONDS, Workload
from tools.company.zones import choose_zones

DAYS: Final = 45
WORKFLOW: Final = "vendor-review"
"""A workflow of the last hour that has waited, run and called a model."""
_SET_UP: Final = Path(__file__).with_name("company.yaml")
_REPORT_SECONDS: Final = 600
_CLOCK: Final = SystemClock()


async def create_company(directory: Path) -> tuple[LocalCluster, Counter[str]]:
    """Return a running cluster of one ordinary replica, and the amounts of work that it has seen."""
    async with PastCluster.create(directory, replicas=1, any_ports=True) as past:
        history = _History(past)
        past.start()
        await past.wait_leader()
        await _wait_for_reports(past)  # This starts their worker.
        await history.run()
        await _wait_for_reports(past)  # A worker that lags may not save its progress when it stops.
    cluster = LocalCluster(directory, past.config)
    cluster.start()
    try:
        await cluster.wait_leader()
        await _wait_for_reports(cluster)
    except BaseException:
        await cluster.stop()
        raise
    return cluster, history.work.counts


async def _wait_for_reports(cluster: LocalCluster) -> None:
    async with cluster.client(timeout=_REPORT_SECONDS) as client:
        await client.events.history(events_pb2.HistoryRequest())


class _History:
    def __init__(self, cluster: PastCluster) -> None:
        self._cluster = cluster
        self._end_ms = _CLOCK.wall_ms()
        self._start_ms = self._end_ms - DAYS * DAY_MS
        self._zones = choose_zones(self._start_ms + DAY_MS, self._end_ms - DAY_MS)
        self._offset = ClockOffset(cluster.offset_path)
        self._offset.ms = -DAYS * DAY_MS
        cluster.ensure_certificates()
        self.work = Workload(cluster.transport(cluster.replica_ids[0]))

    async def run(self) -> None:
        changes = [
            (0, self._set_up),
            (12, self._lower_gpu_price),
            (20, self._add_node),
            (27, self._change_zone),
            (33, self._raise_budget_and_lower_token_price),
        ]
        now_ms = self._start_ms
        while now_ms < self._end_ms - 2 * HOUR_MS:
            self._advance_to(now_ms)
            day = (now_ms - self._start_ms) / DAY_MS
            if changes and changes[0][0] <= day:
                async with self._connect() as manager:
                    await changes.pop(0)[1](manager)
            step_ms = self.work.pick_step_ms()
            local = datetime.fromtimestamp(now_ms / 1000, ZoneInfo(self._zones.last))
            load = _office_load(local) * (0.8 + 0.4 * day / DAYS)
            await self.work.run_step(now_ms, load * step_ms / DAY_MS, f"{local:%m%d}")
            now_ms += step_ms
        await self._run_last_hour()
        self._offset.ms = 0
        async with self._connect() as manager:
            await self._plan_ahead(manager)

    def _advance_to(self, at_ms: int) -> None:
        self._offset.ms = max(self._offset.ms, at_ms - _CLOCK.wall_ms())

    def _connect(self) -> ResourceManager:
        return ResourceManager(config_path=self._cluster.config.path, timeout=TIMEOUT_SECONDS)

    async def _set_up(self, manager: ResourceManager) -> None:
        await manager.update_prices({"cpu": 0.04}, currency="USD", timezone=self._zones.first)
        await manager.apply_config(_SET_UP)

    async def _lower_gpu_price(self, manager: ResourceManager) -> None:
        await manager.update_prices({"gpu": {"H100": 2.95}})

    async def _add_node(self, manager: ResourceManager) -> None:
        attributes = {"pool": "batch", "zone": "us"}
        await manager.register_node("batch-4", {"cpu": 32, "memory": 128}, attributes=attributes)

    async def _change_zone(self, manager: ResourceManager) -> None:
        await manager.update_prices({}, timezone=self._zones.last)

    async def _raise_budget_and_lower_token_price(self, manager: ResourceManager) -> None:
        await manager.set_quota("research", budgets={"cost": "28000/month"})
        prices = {"gpt-5": {"input_tokens": 1, "output_tokens": 8}}
        await manager.update_prices({}, token_rates={"openai": prices})

    async def _run_last_hour(self) -> None:
        """Leave live work, a queue and `WORKFLOW`, whatever the time of day."""
        work = self.work
        self._advance_to(self._end_ms - HOUR_MS)
        async with self._connect() as manager:
            await manager.set_quota("compliance", budgets={"cost": "60/day"})
        for minutes in range(50, 0, -10):
            self._advance_to(self._end_ms - minutes * MINUTE_MS)
            for _ in range(5 if minutes == 50 else 1):  # The quota has room for four.
                await work.submit(
                    workload.AUDIT, WORKFLOW, (19 if minutes > 30 else 240) * MINUTE_MS
                )
            await work.call(workload.REVIEW, WORKFLOW)
        for job in (*workload.JOBS, workload.PRETRAIN, *[workload.LOAD, workload.EMBED] * 3):
            await work.submit(job, f"{job.workflow}-today", round(job.hours) * HOUR_MS)

    async def _plan_ahead(self, manager: ResourceManager) -> None:
        hour_ms = self._end_ms // HOUR_MS * HOUR_MS
        start = datetime.fromtimestamp((hour_ms + 20 * HOUR_MS) / 1000, UTC)
        await manager.reserve_resources(
            "launch-eval", start, "3h", {"gpu": 2}, agent_type="evaluator", gpu_models=["L4"]
        )
        maintenance = fleet_pb2.DrainRequest(
            node_id="batch-3", start_ms=hour_ms + 14 * HOUR_MS, duration_ms=4 * HOUR_MS
        )
        await manager.client.fleet.drain(maintenance)


def _office_load(local: datetime) -> float:
    """Return the load at a local time, relative to that of an average day."""
    is_weekend = local.isoweekday() > 5
    return (0.45 if is_weekend else 1.2) * (1.6 if 8 <= local.hour < 19 else 0.5)
