"""The leader's background loop: establish leadership, fire timers and detect lost nodes."""

import asyncio
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from raftalloc.core import machine
from raftalloc.core.encoding.results import filter_by_type
from raftalloc.core.model.commands import CommandEnvelope, MarkLost, MarkReturned, Tick
from raftalloc.core.model.events import NodeRemoved
from raftalloc.core.model.fleet.cards import ReportCards
from raftalloc.core.model.quotas.calendars import OFFSET_WARNING_MS
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries
from raftalloc.core.query import views
from raftalloc.core.query.idle_gpus import NO_READINGS, CardReadings
from raftalloc.errors import NoLeader, NotLeader, OutcomeUnknown, ReplicaFailed, Unavailable
from raftalloc.service import billing_zone, series
from raftalloc.service.leader.card_reports import CardReports
from raftalloc.service.leader.gpu_activity import CardReport, GpuActivity
from raftalloc.service.leader.heartbeats import (
    NODE_EVENTS,
    REPORT_TTL_MS,
    HeartbeatTracker,
    LoadReports,
)
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock, Consensus
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.leader.proposer import Proposer
    from raftalloc.service.peers.rules_support import RulesSupport

logger = get_logger(__name__)

CHECK_INTERVAL_SECONDS: Final = 0.02
"""Minimum interval between checks, which bounds how late a newly created deadline can fire."""
BUSY_CHECKS: Final = 4
"""Checks of the deadlines alone between two full checks, while entries keep arriving."""
RETRY_SECONDS: Final = 0.1
"""Interval between attempts to commit `TakeLead` after winning an election."""
IDLE_SECONDS: Final = 1.0
"""Longest sleep. A leader then checks the wall clocks; an election win normally calls `wake`."""
TICK_MS_MAX: Final = 1000
"""Maximum interval between entries while leases exist, so a cold start can measure the outage."""
SERIES_SCAN_SECONDS: Final = 5.0
"""Minimum interval between looks for new occurrences, of which many are booked in advance."""
FLEET_SCANS_PER_TIMEOUT: Final = 10
MARKS_MAX: Final = 1000
"""Maximum number of nodes marked lost or returned in one entry."""
_NO_REPORTS: Final[Mapping[str, Mapping[str, int]]] = {}


class Ticker:
    """Proposes `TakeLead`, ticks, rules, calendars, occurrences, liveness changes, loads and ends of idle work."""

    def __init__(
        self,
        *,
        engine: Engine,
        consensus: Consensus,
        proposer: Proposer,
        clock: Clock,
        cluster_clock: ClusterClock,
        rules: RulesSupport,
        replica_id: str,
        heartbeat_timeout_ms: int = 10_000,
        needs_tick: Callable[[int], bool] = lambda _now_ms: False,
    ) -> None:
        """Create a stopped ticker. `needs_tick(now_ms)` can force a tick when no timer is due."""
        self._engine = engine
        self._consensus = consensus
        self._proposer = proposer
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._outages = cluster_clock.outages
        self._rules = rules
        self._replica_id = replica_id
        self._timeout = heartbeat_timeout_ms / 1000
        self._needs_tick = needs_tick
        self._heartbeats = HeartbeatTracker()
        self._reports = LoadReports()
        self._cards = CardReports()
        self._gpus = GpuActivity()
        self._tracked_term = 0
        self._fleet_scanned_at = 0.0
        self._series_scanned_at = 0.0
        self._is_time_ahead = False
        self._subscriptions = ExitStack()
        self._task: asyncio.Task[None] | None = None
        self._wakeup: asyncio.Future[None] | None = None

    async def start(self) -> None:
        """Start the loop. The engine must have recovered."""
        self._subscriptions.callback(self._engine.subscribe(self._track_nodes, *NODE_EVENTS))
        self._subscriptions.callback(self._engine.subscribe(self._on_applied))
        self._task = self._engine.gate.spawn(self._run, name="ticker")

    @property
    def is_active_leader(self) -> bool:
        """Whether this leader has applied `TakeLead` and accepts commands and heartbeats."""
        return self._proposer.is_active_leader

    def heartbeat(
        self,
        node_ids: Sequence[str],
        measured: Mapping[str, Mapping[str, int]] = _NO_REPORTS,
        busy_devices: Mapping[str, int] | None = None,
    ) -> list[str]:
        """Record node heartbeats and return the ids that are not registered.

        `measured` maps node id to resource kind to utilization, in thousandths of capacity.
        `busy_devices` has a mask of GPUs for some of those nodes. Raises `NotLeader` or `NoLeader`.
        """
        if not self._check_leadership():
            leader_id = self._consensus.leader_id
            if leader_id and leader_id != self._replica_id:
                raise NotLeader(leader_id)
            raise NoLeader("the cluster currently has no leader")
        received_at = self._outages.serving_time()
        for node_id in node_ids:
            self._heartbeats.record(node_id, received_at)
        state = self._engine.state
        if measured:
            self._record_load(state, measured, busy_devices or {}, self._clock.monotonic())
        return [
            node_id
            for node_id in node_ids
            if not self._heartbeats.is_tracked(node_id) and views.node(state, node_id) is None
        ]

    def _record_load(
        self,
        state: State,
        measured: Mapping[str, Mapping[str, int]],
        busy_devices: Mapping[str, int],
        now: float,
    ) -> None:
        had_pending = self._reports.due_in(now) is not None
        now_ms = self._cluster_clock.now_ms()
        for node_id, shares in measured.items():
            self._reports.record(state, now_ms, node_id, shares, busy_devices.get(node_id, 0))
        if not had_pending and self._reports.due_in(now) is not None:
            self.wake()

    def record_idle_gpus(self, reports: Mapping[str, CardReport]) -> None:
        """Record the idle time and the fill of each card of some nodes. Call it after `heartbeat`."""
        now_ms = self._cluster_clock.now_ms()
        state = self._engine.state
        for node_id, report in reports.items():
            if report.idle_ms:
                self._gpus.record(state, node_id, report, now_ms)
            if report.fills and report.describes(state.fleet.find(node_id)):
                command = ReportCards(node_id, report.fills, now_ms - report.age_ms, REPORT_TTL_MS)
                if self._cards.record(state, command, now_ms):
                    self.wake()

    def gpu_readings(self) -> CardReadings:
        """Return the recent reports of idle GPUs, which only the leader has."""
        return (
            self._gpus.readings(self._cluster_clock.now_ms())
            if self.is_active_leader
            else NO_READINGS
        )

    def wake(self) -> None:
        """Wake the loop because a deadline or the leadership may have changed."""
        wakeup = self._wakeup
        self._wakeup = None
        if wakeup is not None and not wakeup.done():
            wakeup.set_result(None)

    async def close(self) -> None:
        """Stop proposing. Idempotent."""
        self._subscriptions.close()
        task = self._task
        self._task = None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    def _check_leadership(self) -> bool:
        """Return whether leadership is established, resetting node timeouts once per term."""
        if not self._proposer.is_active_leader:
            return False
        if self._tracked_term != self._consensus.term:
            self._tracked_term = self._consensus.term
            self._heartbeats.reset(self._engine.state, self._outages.serving_time())
            self._reports.clear()
            self._cards.clear()
            self._gpus.restart(self._cluster_clock.now_ms())
        return True

    def _track_nodes(self, applied: AppliedEntry) -> None:
        if self._tracked_term:
            self._heartbeats.apply_events(applied.events, self._outages.serving_time())
            for event in filter_by_type(applied.events, NodeRemoved):
                assert isinstance(event, NodeRemoved), "the filter selects by type"
                self._cards.forget(event.node_id)

    def _on_applied(self, _applied: AppliedEntry) -> None:
        if self._wakeup is not None and self._proposer.is_active_leader:
            self.wake()

    async def _run(self) -> None:
        try:
            while True:
                if self._check_leadership():
                    self._warn_if_time_is_ahead()
                    await self._propose_due()
                    await self._wait_for_next_check()
                else:
                    self._proposer.establish_leadership()
                    await self._sleep(self._due_in())
        except ReplicaFailed:
            return  # The failure has already been reported.
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self._engine.fail(error)

    async def _wait_for_next_check(self) -> None:
        """Wait for a deadline or an entry. A busy leader polls, so that its entries wake nothing."""
        index = self._engine.index
        await self._clock.sleep(CHECK_INTERVAL_SECONDS)
        is_busy = self._engine.index != index
        for _ in range(BUSY_CHECKS):
            seconds = self._due_in()
            if not is_busy or seconds < CHECK_INTERVAL_SECONDS:
                await self._sleep(seconds)
                return
            await self._clock.sleep(CHECK_INTERVAL_SECONDS)

    async def _sleep(self, seconds: float) -> None:
        """Sleep for `seconds` or until `wake` is called."""
        if seconds <= 0:
            return
        wakeup = self._wakeup = asyncio.get_running_loop().create_future()
        timer = self._clock.call_later(seconds, self.wake)
        try:
            await wakeup
        finally:
            timer.cancel()

    def _due_in(self) -> float:
        """Return the seconds until a command may be due."""
        if not self._check_leadership():
            return RETRY_SECONDS if self._consensus.is_leader else IDLE_SECONDS
        now = self._clock.monotonic()
        wait = self._fleet_scanned_at + self._timeout / FLEET_SCANS_PER_TIMEOUT - now
        wait = min(wait, IDLE_SECONDS)
        reports_in = self._reports.due_in(now)
        wait = wait if reports_in is None else min(wait, reports_in)
        state = self._engine.state
        due_ms = machine.next_due_ms(state)
        if due_ms:
            if machine.needs_clock_ticks(state):
                due_ms = min(due_ms, state.now_ms + TICK_MS_MAX)
            wait = min(wait, (due_ms - self._cluster_clock.now_ms()) / 1000)
        return wait

    async def _propose_due(self) -> None:
        """Propose the commands that are due. After a failure they become due again."""
        state = self._engine.state
        now_ms = self._cluster_clock.now_ms()
        if self._outages.has_long_stall:
            self._gpus.restart(now_ms)
        commands = [
            *self._due_ticks(state, now_ms),
            *self._gpus.due_ends(state, now_ms),
            *self._rules.due_switches(state),
            *billing_zone.due_calendars(state, now_ms),
            *self._scan_fleet(),
            *self._scan_series(),
            *self._reports.pop_due(state, self._clock.monotonic()),
            *self._cards.pop_due(self._clock.monotonic()),
        ]
        if not commands:
            return
        size = self._proposer.commands_max
        if any(isinstance(each, ExtendSeries) for each in commands):
            size = min(size, self._proposer.bytes_max // series.COMMAND_BYTES_MAX or 1)
        try:
            for start in range(0, len(commands), size):
                batch = commands[start : start + size]
                await self._proposer.submit([CommandEnvelope(command) for command in batch])
        except (Unavailable, OutcomeUnknown) as error:
            logger.debug("could not propose tick", reason=str(error))

    def _warn_if_time_is_ahead(self) -> None:
        offset_ms = self._cluster_clock.offset_ms() or 0
        was_ahead = self._is_time_ahead
        self._is_time_ahead = offset_ms > OFFSET_WARNING_MS
        if self._is_time_ahead and not was_ahead:
            logger.warning(
                "cluster time is ahead of the wall clock, and runs slower until they agree",
                offset_ms=offset_ms,
            )

    def _due_ticks(self, state: State, now_ms: int) -> list[Tick]:
        due_ms = machine.next_due_ms(state)
        # The proposer takes a step, or extends leases, before any command.
        if (
            self._cluster_clock.correct()
            or self._outages.has_long_stall
            or self._needs_tick(now_ms)
        ):
            return [Tick()]
        if not due_ms:
            return []
        stale = machine.needs_clock_ticks(state) and now_ms - state.now_ms >= TICK_MS_MAX
        return [Tick()] if due_ms <= now_ms or stale else []

    def _scan_series(self) -> list[ExtendSeries]:
        state = self._engine.state
        now = self._clock.monotonic()
        if not state.templates.by_id or now - self._series_scanned_at < SERIES_SCAN_SECONDS:
            return []
        self._series_scanned_at = now
        later_max = self._proposer.bytes_max // series.START_BYTES // 4
        return series.due_extensions(state, self._cluster_clock.now_ms(), later_max)

    def _scan_fleet(self) -> list[MarkLost | MarkReturned]:
        """Return node liveness changes. The scan is O(nodes), so it is rate-limited."""
        now = self._clock.monotonic()
        if now - self._fleet_scanned_at < self._timeout / FLEET_SCANS_PER_TIMEOUT:
            return []
        self._fleet_scanned_at = now
        serving_time = self._outages.serving_time()
        lost = self._heartbeats.timed_out_nodes(serving_time, self._timeout)
        returned = self._heartbeats.returned_nodes(serving_time, self._timeout)
        marks: list[MarkLost | MarkReturned] = [*map(MarkLost, lost), *map(MarkReturned, returned)]
        return marks[:MARKS_MAX]
