"""One run of the real Python client against simulated replicas, under a seeded schedule of faults.

Everything from `ResourceManager` down to the transport is production code, and so is everything from the
dispatcher down to Raft. gRPC and the manager's thread are left out, and forwarding has a stand-in.
"""

import asyncio
import contextvars
import math
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING
from unittest import mock
from zlib import crc32

from raftalloc.client.rpc.members import Members
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import PREEMPTIONS, Command, RegisterNode, SetQueue, SetQuota
from raftalloc.errors import RaftallocError
from tools.simulation.clock import WALL_START_MS, register_task
from tools.simulation.loop import START_SECONDS, new_loop
from tools.simulation.real_clients.calls import Calls
from tools.simulation.real_clients.cluster import Cluster
from tools.simulation.real_clients.faults import TOKEN_LEASE_SECONDS_MIN, Faults
from tools.simulation.real_clients.ledger import Ledger, Write
from tools.simulation.real_clients.manager import SimManager
from tools.simulation.real_clients.operator import Operator
from tools.simulation.real_clients.oracles.base import Facts
from tools.simulation.real_clients.oracles.combined import Oracles
from tools.simulation.real_clients.process import ALLOCATE_ONLY, TENANT, ClientProcess
from tools.simulation.real_clients.process_loop import ProcessLoop
from tools.simulation.real_clients.programs import Program, Step, draw_step, is_expected
from tools.simulation.real_clients.transport import CALLING_PROCESS, SimTransport
from tools.simulation.replica import unpaused
from tools.simulation.rng import RandomSource
from tools.simulation.verdict import Verdict

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.service.fsm.engine import AppliedEntry

STEPS = 9
LEASES_SECONDS = (6, 6, 6, 10, 10, 10, 30)
FAULT_LEASES = 4
"""Lease periods with faults."""
SETTLING_LEASES = 40
"""Lease periods after which every caller must have left, and every grant must have ended."""
CHECK_SECONDS = 0.1


class ClientWorld:
    """The state of one run, determined by its seed."""

    def __init__(self, seed: int, only_oracle: str = "") -> None:
        """The run ends at the first violation, or at the first of `only_oracle`."""
        self._only_oracle = only_oracle
        self._rng = RandomSource(seed, "world")
        self._loop = new_loop()
        self._loop.on_task = register_task
        self._loop.on_unhandled = self._on_unhandled
        self._verdict = Verdict(seed)
        self._has_ended = False
        self._leader: object = None
        self._lease_seconds = self._rng.choice(LEASES_SECONDS)
        self._processes: list[ClientProcess] = []
        self._workers: list[ClientProcess] = []
        """The processes other than status scripts."""
        self._managers: dict[ClientProcess, SimManager] = {}
        self._programs: dict[asyncio.Task[None], ClientProcess] = {}
        calls = Calls()
        self._ledger = Ledger(self._processes, calls, self._note)
        self._oracles = Oracles(Facts(self._loop, self._ledger, calls, self._report))
        self._cluster = Cluster(self._loop, seed, self._on_entry, self._on_crash)
        record_fault = partial(self._record, self._verdict.faults)
        self._faults = Faults(
            self._cluster, RandomSource(seed, "faults"), self._lease_seconds, record_fault
        )
        self._faults.on_death = self._on_death
        self._ledger.on_grant = self._faults.disturb_receiver
        self._operator = Operator(
            self._cluster,
            self._ledger,
            RandomSource(seed, "operator"),
            self._lease_seconds,
            record_fault,
        )

    def run(self) -> Verdict:
        seed = self._verdict.seed
        connect = partial(SimTransport, self._cluster, RandomSource(seed, "transport"))
        with (
            mock.patch("raftalloc.client.client.GrpcTransport", connect),
            mock.patch("raftalloc.client.client.shared_members", lambda each, _: Members(each)),
            mock.patch("os.urandom", RandomSource(seed, "clients").randbytes),
            mock.patch("time.time_ns", self._wall_clock_ns),
            mock.patch("time.time", self._wall_clock_seconds),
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
        self._workers.append(self._start_process(TENANT))
        facts = self._oracles.facts
        faults = asyncio.gather(
            self._faults.disturb_clients(self._workers, facts.calls),
            self._faults.disturb_replicas(facts.outages, self._start_token_holder),
            self._operator.run(),
        )
        await self._observe(FAULT_LEASES * self._lease_seconds)
        self._ledger.on_grant = lambda _: None
        if not faults.cancel():
            faults.result()
        await self._settle()
        for step in steps:
            if step.has_key and not self._verdict.oracle:
                self._oracles.keys.check_key(step.options["agent_id"])
        self._has_ended = True
        for replica_id in list(self._cluster.processes):
            self._cluster.kill(replica_id)
        await asyncio.sleep(1e-9)  # Let the cancelled tasks end.

    async def _set_up(self) -> None:
        cluster = self._cluster
        for replica_id in cluster.ids:
            cluster.start(replica_id)
        node_ids = [f"node{number}" for number in range(self._rng.choice((2, 3, 6, 12)))]
        self._note(
            f"{len(cluster.ids)} replicas, {len(node_ids)} nodes, {self._lease_seconds} s leases"
        )
        commands: list[Command] = [
            *(
                RegisterNode(each, False, (("cpu", 1000), ("memory", 4096)), static=True)
                for each in node_ids
            ),
            RegisterNode("postgres", True, (("db_connections", 100_000),), static=True),
            SetQueue(
                preemption=self._rng.choice(PREEMPTIONS),
                grace_ms=self._rng.choice((1000, 4000)),
                min_run_ms=0,
            ),
            SetQuota(TENANT, "", ()),
            access.SetRole("allocate-only", (access.ALLOCATE,)),
            access.Bind(TENANT, "agent", TENANT, "", 4),
            access.Bind(ALLOCATE_ONLY, "allocate-only", TENANT, "", 4),
        ]
        for command in commands:
            while (outcome := await cluster.submit(command)) is None:  # noqa: ASYNC110
                await asyncio.sleep(CHECK_SECONDS)
            assert outcome.rejection is None, outcome

    def _schedule_step(self, number: int) -> Step:
        """Deliver a step once or, if it has a key, several times."""
        rng = self._rng
        principal = ALLOCATE_ONLY if rng.happens(0.12) else TENANT
        step = draw_step(rng, number, self._lease_seconds, principal)
        self._note(f"{principal}: {step.method} {step.options | {'idempotency_key': step.has_key}}")
        seconds = rng.uniform(0, 2 * self._lease_seconds)
        for _ in range(rng.randint(1, 4) if step.has_key else 1):
            self._loop.call_later(seconds, self._deliver, step, principal)
            seconds += rng.choice((0, 0.5, 0.75)) * rng.uniform(0.5, 1) * self._lease_seconds
        return step

    def _deliver(self, step: Step, principal: str) -> None:
        rng = self._rng
        usable = [
            each
            for each in self._workers
            if each.principal == principal and not (each.is_dead or each.is_closed)
        ]
        if usable and rng.happens(0.3):
            process = rng.choice(usable)
        else:
            process = self._start_process(principal)
            self._workers.append(process)
        self._run_program(process, lambda program: program.run_step(step))
        self._faults.disturb_soon(process)
        if rng.happens(0.12):
            seconds = rng.random() * rng.choice((0.02, 2 * self._lease_seconds))
            self._loop.call_later(seconds, self._run_program, process, Program.close)

    def _on_death(self, process: ClientProcess) -> None:
        """Restart the agents of a dead process, or let status scripts list them."""
        agent_ids = {
            call.agent_id: not call.key
            for call in self._oracles.facts.calls.all
            if call.process is process and call.ended_at == math.inf
        }
        for agent_id, may_resume in agent_ids.items():
            if may_resume and process.principal == TENANT and self._rng.happens(0.6):
                seconds = self._rng.uniform(0, 0.6) * self._lease_seconds
                self._loop.call_later(seconds, self._restart_agent, agent_id)
            else:
                for leases in (0.4, 0.8, 1.2):
                    self._loop.call_later(leases * self._lease_seconds, self._list, agent_id)

    def _restart_agent(self, agent_id: str) -> None:
        self._workers.append(process := self._start_process(TENANT))
        self._run_program(process, lambda program: program.resume(agent_id))

    def _start_token_holder(self) -> None:
        process = self._start_process(TENANT)
        process.has_token = True
        self._run_program(process, Program.hold_connection)

    def _list(self, agent_id: str) -> None:
        self._run_program(self._start_process(TENANT), lambda each: each.show_status(agent_id))

    def _start_process(self, principal: str) -> ClientProcess:
        loop = ProcessLoop(self._loop)  # type: ignore[abstract]  # it has no sockets
        loop.on_unhandled = self._on_unhandled
        process = ClientProcess(f"p{len(self._processes)}", principal, loop)
        process.has_token = self._lease_seconds >= TOKEN_LEASE_SECONDS_MIN and self._rng.happens(
            0.5
        )
        process.clock_error = self._rng.choice((0, 0, 3600, -3600))
        self._processes.append(process)
        self._note(f"{process.name}: token {process.has_token}, clock {process.clock_error:+}")
        return process

    def _run_program(
        self, process: ClientProcess, main: Callable[[Program], Awaitable[None]]
    ) -> None:
        async def run() -> None:
            # Most managers stay open, because closing one would hide a grant that it has leaked.
            if process not in self._managers:
                endpoints = list(self._cluster.addresses.values())
                self._managers[process] = SimManager(endpoints, has_token=process.has_token)
            record = partial(self._record, self._verdict.counts)
            manager = self._managers[process]
            program = Program(
                process,
                manager,
                self._rng,
                self._oracles,
                self._operator,
                self._lease_seconds,
                record,
            )
            try:
                await main(program)
            except Exception as error:  # noqa: BLE001 - the program expects no other error
                if not is_expected(error, process):
                    self._report("error", f"{process.name}: {error!r}")

        if not self._has_ended:
            context = contextvars.Context()
            context.run(CALLING_PROCESS.set, process)
            self._programs[process.loop.create_task(run(), context=context)] = process

    def _wall_clock_ns(self) -> int:
        process = CALLING_PROCESS.get(None)
        seconds = self._loop.now + (process.clock_error if process else 0)
        return WALL_START_MS * 10**6 + round(seconds * 10**9)

    def _wall_clock_seconds(self) -> float:
        return self._wall_clock_ns() / 10**9

    async def _observe(self, seconds: float) -> None:
        for _ in range(round(seconds / CHECK_SECONDS)):
            if self._verdict.oracle:
                return
            await asyncio.sleep(CHECK_SECONDS)
            self._record_leader()
            self._oracles.check_state()

    def _record_leader(self) -> None:
        leader = self._cluster.leader
        if leader is not self._leader:
            self._leader = leader
            self._oracles.facts.leader_since = self._loop.now if leader else math.inf

    async def _settle(self) -> None:
        find_leaks = self._oracles.requests.find_leaks
        for _ in range(SETTLING_LEASES * self._lease_seconds):
            await self._observe(1)
            if self._verdict.oracle or not (self._busy_processes() or find_leaks()):
                return
        for request in find_leaks():
            self._report("leak", f"request {request.id} of {request.agent_id} never ends")
        for process in self._busy_processes():
            self._report("hang", f"a call of {process.name} never returns")

    def _busy_processes(self) -> list[ClientProcess]:
        return [each for task, each in self._programs.items() if not (task.done() or each.is_dead)]

    def _on_entry(self, entry: AppliedEntry) -> None:
        def check() -> None:
            for change in self._ledger.record(entry, self._loop.now):
                if isinstance(change, Write):
                    self._oracles.requests.check_write(change)
                else:
                    self._oracles.requests.check_end(change)

        unpaused(check)

    def _on_unhandled(self, error: BaseException | None) -> None:
        if isinstance(error, Exception) and not isinstance(error, RaftallocError):
            self._on_crash(error)

    def _on_crash(self, error: object) -> None:
        self._report("crash", repr(error))

    def _report(self, oracle: str, detail: str) -> None:
        is_wanted = self._only_oracle in ("", oracle) or oracle == "crash"
        if is_wanted and not self._has_ended:
            self._note(f"{oracle}: {detail}")
            self._verdict.oracle = self._verdict.oracle or oracle

    def _record(self, counter: Counter[str], event: str, detail: str) -> None:
        counter[event] += 1
        self._note(f"{event} {detail}")

    def _note(self, text: str) -> None:
        """Add a line to the timeline, which ends with the first violation."""
        if not (self._verdict.oracle or self._has_ended):
            line = f"{self._loop.now - START_SECONDS:8.3f}  {text}"
            self._verdict.timeline.append(line)
            self._verdict.trace = crc32(line[:24].encode(), self._verdict.trace)
