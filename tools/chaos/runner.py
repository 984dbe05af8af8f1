"""A run: real replicas under the workload, and one fault after another, each ended before the next begins."""

import asyncio
import contextlib
import time
from random import Random
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.local_cluster import GroupError
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import RaftallocError, Unavailable
from tools.chaos import audit, soak
from tools.chaos.calls import EXPECTED, Calls
from tools.chaos.cluster import ChaosCluster
from tools.chaos.faults import FAULTS, Injector, own_disks
from tools.chaos.history import History
from tools.chaos.leases import LeaseWitness
from tools.chaos.limiter import expect_admissions
from tools.chaos.log_copy import LogCopy
from tools.chaos.plan import SLOW_DISK
from tools.chaos.probe import until_written
from tools.chaos.report import Report, Round, Violation
from tools.chaos.soak import Soak
from tools.chaos.workload import Workload

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from tools.chaos.links import Links
    from tools.chaos.plan import Plan


CALM_MS: Final = (300, 900)
"""The range of the pause before a fault, so that faults meet different moments."""
SOAK_CALM_MS: Final = (15_000, 25_000)
CATCH_UP_SECONDS: Final = 90.0
DISK_MEGABYTES: Final = 512
SOAK_DISK_MEGABYTES: Final = 4096
_POLL_SECONDS: Final = 0.05


async def run(
    plan: Plan,
    directory: Path,
    report: Report,
    say: Callable[[str], None],
    links: Links | None = None,
) -> None:
    """Fill in `report` as the run proceeds. Network faults need `links`, and this process on the clients' host."""
    cluster = ChaosCluster(plan, directory, links.network if links else None)
    with contextlib.closing(History(directory / "history.sqlite")) as history:
        calls = Calls(history)
        async with contextlib.AsyncExitStack() as stack:
            disks = {}
            if any(FAULTS[name].needs_disks for name in plan.faults):
                size = SOAK_DISK_MEGABYTES if plan.soak_seconds else DISK_MEGABYTES
                disks = stack.enter_context(own_disks(cluster, size))
            await stack.enter_async_context(cluster)
            say(f"starting {plan.replicas} replicas in {directory}")
            cluster.start()
            await cluster.wait_responsive()
            await cluster.wait_leader()
            workload = Workload(plan, cluster, calls)
            stack.push_async_callback(workload.close)
            injector = Injector(cluster, disks, links, plan.seed)
            try:
                await _Run(plan, injector, workload, report, say).execute()
            except RaftallocError as error:
                # The cluster was healthy, so this is a violation and not a setup error.
                check = "start" if isinstance(error, GroupError) else "error"
                report.add([Violation(check, "", 0, str(error)), *calls.violations])
                return
        say("checking the history")
        violations, counts = await asyncio.to_thread(audit.check_history, history, say)
    report.add([*calls.violations, *violations])
    report.checks = {**counts, "replicas": plan.replicas}


class _Run:
    def __init__(
        self,
        plan: Plan,
        injector: Injector,
        workload: Workload,
        report: Report,
        say: Callable[[str], None],
    ) -> None:
        self._plan, self._report, self._say = plan, report, say
        self._injector, self._cluster = injector, injector.cluster
        self._workload, self._calls = workload, workload.calls
        self._rng = Random(plan.seed)
        self._leases = LeaseWitness(self._calls, workload.fleet)
        self._soak = Soak(self._cluster, self._calls, workload.fleet) if plan.soak_seconds else None

    async def execute(self) -> None:
        workload, report = self._workload, self._report
        copy = LogCopy(self._cluster, self._calls.history)
        await workload.start()
        await workload.enable_features()
        self._say("access control is on")
        if self._soak:
            for task in (self._soak.offer_load(), self._soak.sample(), copy.follow()):
                workload.spawn(task)
        await self._inject_faults()
        if self._soak:
            report.soak = soak.summarize(self._soak.samples)
            report.add(soak.find_violations(report.soak))
        self._say("stopping the workload and reading each replica's log")
        await self._supervised(workload.finish())
        report.operations = dict(self._calls.outcomes)
        report.scenarios = dict(workload.scenarios.passes)
        inspection = audit.inspect_replicas(self._plan, self._cluster, workload, copy)
        report.add(await self._supervised(inspection))

    async def _await_rules_if_upgraded(self) -> None:
        if not (self._cluster.on_release or self._workload.has_newest_rules):
            await self._workload.await_newest_rules()
            self._say(f"the rules rose to version {RULES_VERSION}")

    async def _inject_faults(self) -> None:
        began, report = time.monotonic(), self._report
        for name in self._plan.schedule():
            calm = self._rng.randint(*(SOAK_CALM_MS if self._soak else CALM_MS)) / 1000
            left = began + self._plan.soak_seconds - time.monotonic()
            is_over = self._soak is not None and left <= calm
            await self._supervised(asyncio.sleep(left if is_over else calm))
            if not is_over:
                await self._witnessed_round(name)
                await self._await_rules_if_upgraded()
            report.seconds = time.monotonic() - began
            if is_over:
                return

    async def _witnessed_round(self, name: str) -> None:
        """Run a round, with the checks that are particular to its fault."""
        workload = self._workload
        async with contextlib.AsyncExitStack() as stack:
            if FAULTS[name].is_stall or FAULTS[name].keeps_leases:
                await stack.enter_async_context(self._leases.watching())
            if name == SLOW_DISK:
                admissions = expect_admissions(self._calls, workload.admin, workload.fleet)
                await stack.enter_async_context(admissions)
            self._record(await self._round(name))

    async def _round(self, name: str) -> Round:
        """Inject one fault, from a healthy cluster to a healthy cluster."""
        fault, injector, calls = FAULTS[name], self._injector, self._calls
        await self._supervised(self._all_caught_up())
        leader = await self._leader_to_hit(spares_witness=fault.restarts)
        calls.slowest, stalled = 0.0, calls.stalled()
        errors = calls.errors
        injector.began = time.monotonic()
        await fault.begin(injector, leader)
        gap = await self._supervised(until_written(self._workload.agents.probe, injector.began))
        await asyncio.sleep(self._rng.randint(*fault.hold_ms) / 1000)
        ended, back = time.monotonic(), None
        await fault.end(injector)
        victims, injector.hit = ",".join(injector.hit), []
        with contextlib.suppress(Unavailable):
            await self._supervised(self._all_caught_up())
            back = time.monotonic() - ended
        failed_calls = calls.errors - errors
        if fault.is_invisible and failed_calls:
            message = f"{failed_calls} calls failed during the fault {name}"
            self._report.add([Violation("error", "", 0, message)])
        if fault.keeps_leader and await self._cluster.wait_leader() != leader:
            self._report.add([Violation("error", "", 0, f"the fault {name} deposed {leader}")])
        downtime = max(gap or 0.0, calls.stalled() - stalled)
        return Round(
            name,
            victims,
            _ms(gap),
            _ms(calls.slowest),
            _ms(back),
            _ms(downtime),
            fault.fails_over,
            failed_calls,
        )

    async def _leader_to_hit(self, *, spares_witness: bool) -> str:
        leader = await self._cluster.wait_leader()
        while spares_witness and self._soak and leader == self._soak.witness:
            with contextlib.suppress(*EXPECTED):
                request = admin_pb2.TransferLeadershipRequest()
                await self._workload.admin.admin.transfer_leadership(request)
            await asyncio.sleep(1)
            leader = await self._cluster.wait_leader()
        return leader

    async def _supervised[T](self, waiting: Coroutine[None, None, T]) -> T:
        """Await a coroutine. Raises GroupError if a replica that no fault has hit exits meanwhile."""
        cluster, task = self._cluster, asyncio.ensure_future(waiting)
        try:
            while not task.done():
                for name in cluster.replica_ids:
                    if name not in self._injector.hit and not cluster.alive(name):
                        raise GroupError(f"replica {name} exited:\n{cluster.log_tail(name)}")
                self._workload.check()
                await asyncio.wait((task,), timeout=_POLL_SECONDS)
            return task.result()
        finally:
            task.cancel()

    async def _all_caught_up(self) -> None:
        """Wait until all replicas are current, and have applied what was acknowledged by now."""
        cluster, target_index = self._cluster, self._calls.floor
        deadline = time.monotonic() + CATCH_UP_SECONDS
        await cluster.wait_leader(seconds=CATCH_UP_SECONDS)
        while time.monotonic() < deadline:
            statuses = (await cluster.statuses()).values()
            if all(
                not isinstance(each, RaftallocError)
                and each.leader_id
                and not each.catching_up
                and each.applied_index >= target_index
                for each in statuses
            ):
                return
            await asyncio.sleep(_POLL_SECONDS)
        raise Unavailable(f"not all replicas reached index {target_index}")

    def _record(self, done: Round) -> None:
        """Safety is checked at the end. Recovery is checked here."""
        report = self._report
        report.rounds.append(done)
        report.operations = dict(self._calls.outcomes)
        where = f"round {len(report.rounds)}, {done.fault} of {done.victim or 'all'}"
        if done.gap_ms is None:
            report.add([Violation("liveness", "", 0, f"{where}: no write was acknowledged")])
        if done.back_ms is None:
            message = f"{where}: a replica did not catch up in {CATCH_UP_SECONDS:g} s"
            report.add([Violation("liveness", done.victim, 0, message)])
        times = (done.gap_ms, done.downtime_ms, done.slowest_ms, done.back_ms)
        gap, down, slowest, back = ("never" if each is None else f"{each:.0f} ms" for each in times)
        self._say(
            f"{where}: gap {gap}, downtime {down}, slowest write {slowest}, all back {back}; "
            f"{done.failed_calls} failed calls, {self._calls.grants} grants"
        )
        if done.failed_calls:
            self._say(f"the last failed call raised {self._calls.last_error!r}")


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1000, 1)
