"""One run of the real Python client against simulated replicas, under a seeded schedule of faults.

Everything from `Session.acquire` down to the transport is production code, and so is everything from the
dispatcher down to Raft. gRPC, forwarding and the manager's thread are left out.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest import mock
from zlib import crc32

from raftalloc.client.client import TIMEOUT_S, Client
from raftalloc.client.handles.session import Session
from raftalloc.client.rpc.members import Members
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import PREEMPTIONS, Command, RegisterNode, SetQueue, SetQuota
from raftalloc.errors import RaftallocError
from tools.simulation.clock import register_task
from tools.simulation.loop import START_SECONDS, new_loop
from tools.simulation.real_clients.cluster import Cluster
from tools.simulation.real_clients.faults import Faults
from tools.simulation.real_clients.ledger import Ledger
from tools.simulation.real_clients.oracle import HolderOracle
from tools.simulation.real_clients.process import ALLOCATE_ONLY, TENANT, ClientProcess
from tools.simulation.real_clients.process_loop import ProcessLoop
from tools.simulation.real_clients.steps import Delivery, draw_step
from tools.simulation.real_clients.transport import CALLING_PROCESS, SimTransport
from tools.simulation.replica import unpaused
from tools.simulation.rng import RandomSource
from tools.simulation.verdict import Verdict

if TYPE_CHECKING:
    from raftalloc.service.fsm.engine import AppliedEntry

STEPS = 7
LEASES_SECONDS = (6, 6, 6, 6, 9, 9, 30)
FAULT_LEASES = 4
"""Lease periods with faults."""
SETTLING_LEASES = 40
"""Lease periods after which every caller must have left, and every grant must have ended."""
CHECK_SECONDS = 0.1


class ClientWorld:
    """The state of one run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self._rng = RandomSource(seed, "world")
        self._loop = new_loop()
        self._loop.on_task = register_task
        self._loop.on_unhandled = self._on_unhandled
        self._verdict = Verdict(seed)
        self._has_ended = False
        self.violations: dict[str, str] = {}
        """The oracle of each violation, by its description. The run continues after the first."""
        self._lease_seconds = self._rng.choice(LEASES_SECONDS)
        self._processes: list[ClientProcess] = []
        self._sessions: dict[ClientProcess, Session] = {}
        self._deliveries: dict[asyncio.Task[None], ClientProcess] = {}
        self._ledger = Ledger(self._processes, self._note)
        self._oracle = HolderOracle(self._loop, self._ledger, self._report)
        self._cluster = Cluster(self._loop, seed, self._on_entry, self._on_crash)
        record_fault = partial(self._record, self._verdict.faults)
        self._faults = Faults(
            self._cluster, RandomSource(seed, "faults"), self._lease_seconds, record_fault
        )

    def run(self) -> Verdict:
        seed = self._verdict.seed
        connect = partial(SimTransport, self._cluster, RandomSource(seed, "transport"))
        with (
            mock.patch("raftalloc.client.client.GrpcTransport", connect),
            mock.patch("raftalloc.client.client.shared_members", lambda each, _: Members(each)),
            mock.patch("os.urandom", RandomSource(seed, "clients").randbytes),
        ):
            self._loop.run(self._run())
            for process in self._processes:
                process.loop.end_tasks()
        self._loop.close()
        self._verdict.simulated_seconds = self._loop.now - START_SECONDS
        return self._verdict

    async def _run(self) -> None:
        await self._set_up()
        steps = [self._schedule_step(number) for number in range(STEPS)]
        self._start_process(TENANT)
        faults = asyncio.gather(
            self._faults.disturb_clients(self._processes, self._oracle.blocks),
            self._faults.disturb_leaders(self._oracle.outages),
            self._faults.operate(self._ledger),
        )
        await self._observe(FAULT_LEASES * self._lease_seconds)
        if not faults.cancel():
            faults.result()
        await self._settle()
        for step in steps:
            if "idempotency_key" in step:
                self._oracle.check_key(step["agent_id"])
        self._has_ended = True
        for replica_id in list(self._cluster.processes):
            self._cluster.kill(replica_id)
        await asyncio.sleep(1e-9)  # Let the cancelled tasks end.

    async def _set_up(self) -> None:
        cluster = self._cluster
        for replica_id in cluster.ids:
            cluster.start(replica_id)
        node_ids = [f"node{number}" for number in range(self._rng.choice((3, 6, 12)))]
        self._note(
            f"{len(cluster.ids)} replicas, {len(node_ids)} nodes, {self._lease_seconds} s leases"
        )
        commands: list[Command] = [
            *(
                RegisterNode(each, False, (("cpu", 1000), ("memory", 4096)), static=True)
                for each in node_ids
            ),
            RegisterNode("postgres", True, (("db_connections", 100_000),), static=True),
            SetQueue(preemption=self._rng.choice(PREEMPTIONS), grace_ms=1000, min_run_ms=0),
            SetQuota(TENANT, "", ()),
            access.SetRole("allocate-only", (access.ALLOCATE,)),
            access.Bind(TENANT, "agent", TENANT, "", 4),
            access.Bind(ALLOCATE_ONLY, "allocate-only", TENANT, "", 4),
        ]
        for command in commands:
            while (outcome := await cluster.submit(command)) is None:  # noqa: ASYNC110
                await asyncio.sleep(CHECK_SECONDS)
            assert outcome.rejection is None, outcome

    def _schedule_step(self, number: int) -> dict[str, Any]:
        """Deliver a step once or, if it has a key, several times."""
        rng = self._rng
        principal = ALLOCATE_ONLY if rng.happens(0.15) else TENANT
        step = draw_step(rng, number, self._lease_seconds, principal)
        self._note(f"{principal}: {step | {'idempotency_key': 'idempotency_key' in step}}")
        seconds = rng.uniform(0, self._lease_seconds)
        for _ in range(rng.randint(1, 5) if "idempotency_key" in step else 1):
            self._loop.call_later(seconds, self._deliver, step, principal)
            seconds += rng.choice((0, 0.5, 0.75)) * rng.uniform(0.5, 1) * self._lease_seconds
        return step

    def _deliver(self, step: dict[str, Any], principal: str) -> None:
        rng = self._rng
        usable = [
            each for each in self._processes if each.principal == principal and not each.is_dead
        ]
        process = (
            rng.choice(usable) if usable and rng.happens(0.3) else self._start_process(principal)
        )
        context = contextvars.Context()
        context.run(CALLING_PROCESS.set, process)
        task = process.loop.create_task(self._run_step(process, step), context=context)
        self._deliveries[task] = process
        if rng.happens(0.5):  # Random times would rarely hit a call in flight.
            seconds = rng.random() * rng.choice((0.03, self._lease_seconds))
            self._loop.call_later(seconds, self._faults.disturb, process)

    def _start_process(self, principal: str) -> ClientProcess:
        loop = ProcessLoop(self._loop)  # type: ignore[abstract]  # it has no sockets
        loop.on_unhandled = self._on_unhandled
        self._processes.append(ClientProcess(f"p{len(self._processes)}", principal, loop))
        return self._processes[-1]

    async def _run_step(self, process: ClientProcess, step: dict[str, Any]) -> None:
        # The session stays open, because closing it would hide a grant that it has leaked.
        if process not in self._sessions:
            client = Client(list(self._cluster.addresses.values()), token="")
            self._sessions[process] = Session(client, timeout=TIMEOUT_S)
            self._sessions[
                process
            ]._acquirer._accepts_held_replies = True  # As on a manager's thread.
        record = partial(self._record, self._verdict.counts)
        work_seconds = self._rng.choice((0.1, 0.6, 1.5, 3)) * self._lease_seconds
        try:
            delivery = Delivery(process, step, self._rng, self._oracle, record)
            await delivery.run(self._sessions[process], work_seconds)
        except Exception as error:  # noqa: BLE001 - the program expects no other error
            self._report("error", f"{process.name} {step['agent_id']}: {error!r}")

    async def _observe(self, seconds: float) -> None:
        for _ in range(round(seconds / CHECK_SECONDS)):
            await asyncio.sleep(CHECK_SECONDS)
            self._oracle.check_blocks()

    async def _settle(self) -> None:
        for _ in range(SETTLING_LEASES * self._lease_seconds):
            await self._observe(1)
            if not (self._busy_processes() or self._oracle.find_leaks()):
                return
        for request in self._oracle.find_leaks():
            self._report("leak", f"request {request.id} of {request.agent_id} never ends")
        for process in self._busy_processes():
            self._report("hang", f"a call of {process.name} never returns")

    def _busy_processes(self) -> list[ClientProcess]:
        return [
            each for task, each in self._deliveries.items() if not (task.done() or each.is_dead)
        ]

    def _on_entry(self, entry: AppliedEntry) -> None:
        def check() -> None:
            for write in self._ledger.record(entry, self._loop.now):
                self._oracle.check_write(write)

        unpaused(check)

    def _on_unhandled(self, error: BaseException | None) -> None:
        if isinstance(error, Exception) and not isinstance(error, RaftallocError):
            self._on_crash(error)

    def _on_crash(self, error: object) -> None:
        self._report("crash", repr(error))

    def _report(self, oracle: str, detail: str) -> None:
        if not self._has_ended:
            self._note(f"{oracle}: {detail}")
            self._verdict.oracle = self._verdict.oracle or oracle
            self.violations[detail] = oracle

    def _record(self, counter: Counter[str], event: str, detail: str) -> None:
        counter[event] += 1
        self._note(f"{event} {detail}")

    def _note(self, text: str) -> None:
        """Add a line to the timeline, which ends with the first violation."""
        if not (self._verdict.oracle or self._has_ended):
            line = f"{self._loop.now - START_SECONDS:8.3f}  {text}"
            self._verdict.timeline.append(line)
            self._verdict.trace = crc32(line[:24].encode(), self._verdict.trace)
