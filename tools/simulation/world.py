"""One simulated run: a cluster, its clients, the injected faults and the oracles."""

import asyncio
import os
from collections import Counter
from typing import TYPE_CHECKING, Any
from zlib import crc32

from raftalloc.core.model.commands import Cordon, Origin, TakeLead
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.model.throttling.throttle import HOLD_MS
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import DataDirectoryError, RaftallocError
from raftalloc.raft.membership import voter_ids
from raftalloc.service.peers.divergence import VERIFY_TIMEOUT_SECONDS
from tools.simulation.clients.access import AccessAdministrator
from tools.simulation.clients.allocations import Caller, Reader, register_fleet
from tools.simulation.clients.budgets import run_budget_races
from tools.simulation.clients.holders import run_holders
from tools.simulation.clients.leases import LeaseWitness
from tools.simulation.clients.migrations import create_callers
from tools.simulation.clients.pools import run_pool_clients
from tools.simulation.clients.rate_limits import RateWorkload
from tools.simulation.clock import ReplicaClock, register_task
from tools.simulation.disk import new_disk
from tools.simulation.encryption import find_plaintext, keyring_of
from tools.simulation.faults import kinds
from tools.simulation.faults.bit_flips import BitFlip, flip_bit
from tools.simulation.faults.edges import EdgeFailovers
from tools.simulation.faults.membership import Operator
from tools.simulation.faults.nemesis import Nemesis
from tools.simulation.faults.plan import draw_plan, without_faults
from tools.simulation.faults.slowdowns import Slowdowns
from tools.simulation.faults.stalls import Stalls
from tools.simulation.faults.upgrades import run_upgrade
from tools.simulation.loop import START_SECONDS, Livelock, new_loop
from tools.simulation.network import NetworkConditions, SimNetwork
from tools.simulation.oracles.cluster_time import CATCH_UP_SECONDS, TimeOracle
from tools.simulation.oracles.leaders import watch_leaders
from tools.simulation.oracles.log import LogOracle
from tools.simulation.oracles.pools import PoolOracle
from tools.simulation.oracles.raft import RaftOracle
from tools.simulation.oracles.rate_limits import RateOracle
from tools.simulation.oracles.violation import Violation
from tools.simulation.replica import Host, Observers, ReplicaProcess, SimStore, unpaused
from tools.simulation.rng import RandomSource
from tools.simulation.verdict import Verdict

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.model.records import Outcome
    from raftalloc.service.fsm.engine import AppliedEntry
    from raftalloc.service.leader.proposer import ProposalResult
    from raftalloc.service.peers.divergence import Divergence

FAULT_SECONDS = 30.0
RECOVERY_SECONDS = 15.0
ADMITTED_SECONDS = HOLD_MS / 1000 + 5
"""Crashed clients can hold the whole burst until their holds expire."""
NODES = 6
TIMELINE_LINES = 40
READ_SECONDS = (0.03, 0.1)
CHECKPOINT_ENTRIES = 20
"""Entries between state digests in runs with bit flips."""


class World:
    """The state of one run, determined entirely by the seed and the allowed faults."""

    def __init__(self, seed: int, allowed: Sequence[str], fault_seconds: float) -> None:
        self.seed = seed
        self._fault_seconds = fault_seconds
        self.loop = new_loop()
        self.loop.on_task = register_task
        self.loop.on_unhandled = self._on_unhandled
        self.plan = draw_plan(RandomSource(seed, "mix"), allowed)
        self.ids = [f"r{number}" for number in range(self.plan.replicas)]
        self.processes: dict[str, ReplicaProcess] = {}
        self.held = set(self.ids if kinds.UPGRADE in self.plan.names else ())
        """The replicas that start with the rules held."""
        self.faults: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.trace = 0
        self.clock = ReplicaClock(self.loop, drift=1.0, wall_offset_ms=0)
        self.network = SimNetwork(self.loop, self.clock, RandomSource(seed, "network"))
        self.network.conditions = self.plan.conditions
        self.raft = RaftOracle()
        self.log = LogOracle(1 if seed % 10 == 0 else 100)
        self._rate_workload = RateWorkload(self)
        self._rates = RateOracle(self._rate_workload.fallback_percent)
        self.cluster_ms = 0
        self.pools = PoolOracle(self.counts)
        self.edges = EdgeFailovers(self, RandomSource(seed, "edges"))
        self._timeline: list[str] = []
        self._violation: Violation | None = None
        self._finished: asyncio.Future[None] = self.loop.create_future()
        self._disks = {name: new_disk(seed, name, self.plan) for name in self.ids}
        self._stores = {name: SimStore(RandomSource(seed, f"store/{name}")) for name in self.ids}
        self._time = TimeOracle()
        self._wall_offsets = dict.fromkeys(self.ids, 0)
        self._rng = RandomSource(seed, "world")
        drifts = [self._rng.uniform(0.95, 1.05) if self.plan.drift else 1.0 for _ in self.ids]
        self._drifts = dict(zip(self.ids, drifts, strict=True))
        self._starts = 0
        self._configured_members = {name: list(self.ids) for name in self.ids}
        """The members listed in each replica's `cluster.toml`."""
        self._next_replica_number = len(self.ids)
        self._wipes = 0
        self._operator = Operator(
            self, RandomSource(seed, "operator"), self.plan.changes, self.plan.change_seconds
        )
        self._failing_disks: set[str] = set()
        self.flipped = BitFlip()
        self._wiped = ""
        self._damaged_stores: set[str] = set()
        self._recovery_seconds = RECOVERY_SECONDS
        self._nemesis = Nemesis(self, RandomSource(seed, "nemesis"), self.plan)
        self.network.on_sent = self._on_sent
        self.network.on_delivered = self._on_delivered

    def run(self) -> Verdict:
        """Inject faults, check recovery, and return the verdict."""
        try:
            self.loop.run(self._run())
        except Livelock as error:
            self.report_violation("liveness", f"livelock: {error}")
        self.loop.close()
        oracle = ""
        if self._violation is not None:
            oracle = self._violation.oracle
            self.note(str(self._violation))
        return Verdict(
            seed=self.seed,
            oracle=oracle,
            timeline=self._timeline[-TIMELINE_LINES:],
            simulated_seconds=self.loop.now - START_SECONDS,
            faults=self.faults,
            counts=self.counts,
            trace=self.trace,
        )

    async def _run(self) -> None:
        plan = self.plan
        self.note(
            f"{plan.replicas} replicas, {plan.callers} callers, faults: {', '.join(plan.names)}"
        )
        for replica_id in self.ids:
            self.start(replica_id)
        callers = create_callers(self, self.seed, plan, NODES)
        await self._advance(0.0)
        tasks = [self.loop.create_task(caller.run(), name="caller") for caller in callers]
        fleet = register_fleet(callers[0], NODES, has_adjusting_quota=self.seed % 2 == 1)
        tasks.append(self.loop.create_task(fleet, name="fleet"))
        tasks.append(self.loop.create_task(watch_leaders(self), name="watch"))
        for number, think_seconds in enumerate(READ_SECONDS):
            reader = Reader(self, RandomSource(self.seed, f"reader/{number}"), think_seconds)
            tasks.append(self.loop.create_task(reader.run(), name="reader"))
        tasks.append(self.loop.create_task(self._operator.run(), name="operator"))
        tasks.append(self.loop.create_task(self._rate_workload.run(), name="rates"))
        if self.seed % 3 == 2:
            tasks.append(self.loop.create_task(run_holders(self), name="holders"))
        if self.seed % 6 == 5:
            tasks.append(self.loop.create_task(run_budget_races(self), name="budgets"))
        if self.seed % 4 == 3:
            admin = AccessAdministrator(self, RandomSource(self.seed, "access"), "access", 0.5)
            tasks.append(self.loop.create_task(admin.run(), name="access"))
        nemeses = [self.loop.create_task(self._nemesis.run(), name="nemesis")]
        if kinds.EDGE in plan.names:
            tasks.append(self.loop.create_task(run_pool_clients(self), name="pools"))
            nemeses.append(self.loop.create_task(self.edges.run(), name="edges"))
        if self.held:
            upgrade = run_upgrade(self, self._nemesis, RandomSource(self.seed, "upgrade"))
            nemeses.append(self.loop.create_task(upgrade, name="upgrade"))
        if names := [name for name in kinds.SLOWDOWNS if name in plan.names]:
            slowdowns = Slowdowns(self, RandomSource(self.seed, "slowdowns"), self._disks)
            nemeses.append(self.loop.create_task(slowdowns.run(names), name="slowdowns"))
        if plan.names == (kinds.BLOCKED_API,):
            witness = LeaseWitness(self)
            tasks.append(self.loop.create_task(witness.run(), name="witness"))
        if kinds.STALL in plan.names:
            witness = LeaseWitness(self)
            tasks.append(self.loop.create_task(witness.run(), name="witness"))
            stalls = Stalls(self, RandomSource(self.seed, "stalls"), witness)
            nemeses.append(self.loop.create_task(stalls.run(), name="stalls"))
        try:
            await self._advance(self._fault_seconds)
            for nemesis in nemeses:
                nemesis.cancel()
            if not self._violation:
                await self._check_recovery(tasks)
        finally:
            tasks += nemeses
            for task in tasks:
                task.cancel()
            for process in list(self.processes.values()):
                process.kill()
                self._check_encrypted(process)
            await asyncio.wait(tasks)
        for task in tasks:
            error = None if task.cancelled() else task.exception()
            if error is not None and self._violation is None:
                raise error

    async def _check_recovery(self, tasks: list[asyncio.Task[Any]]) -> None:
        """Stop the faults, then require progress and convergence within `RECOVERY_SECONDS`."""
        self._nemesis = Nemesis(self, RandomSource(self.seed, "calm"), without_faults(self.plan))
        self.note("the faults stop")
        self.network.conditions = NetworkConditions(is_stream=self.plan.conditions.is_stream)
        self.network.restore_all()
        for replica_id in self.ids:
            if replica_id in self.processes:
                self.processes[replica_id].clock.resume()
            self._disks[replica_id].is_hung = False
            if replica_id in self._failing_disks:
                self.kill(replica_id)
            self.start(replica_id)
        started = self.loop.now
        self._recovery_seconds = RECOVERY_SECONDS
        self._operator.is_stopping = True
        while self._may_keep_waiting(started) and not self._operator.is_idle:
            await self._advance(0.1)
        if not self._violation and not self._operator.is_idle:
            statuses = ", ".join(self._describe(name) for name in self.ids)
            self.report_violation("liveness", f"a membership change does not finish: {statuses}")
        probe = Caller(self, RandomSource(self.seed, "probe"), "probe", 1.0)
        request = self.loop.create_task(
            probe.submit(Cordon("nobody"), Origin(key=f"{'probe':0>32}")), name="probe"
        )
        tasks.append(request)
        while self._may_keep_waiting(started) and not request.done():
            await self._advance(0.1)
        if not self._violation and not request.done():
            self.report_violation(
                "liveness", f"nothing is decided for {self._recovery_seconds:g} s after the faults"
            )
        self.counts["healed_ms"] += int((self.loop.now - started) * 1000)
        for task in tasks:
            task.cancel()
        is_undetected = False
        while self._may_keep_waiting(started):
            await self._advance(0.2)
            if not self._has_converged():
                continue
            # This forces a checkpoint, whose entries may still be in flight at the deadline.
            is_undetected = self._has_undetected_divergence()
            if not is_undetected:
                processes = [self.processes[name] for name in self.ids if name in self.processes]
                self._check(self.log.check_converged, processes)
                for process in processes:
                    self._check(self.log.check_history, process, self._stores[process.replica_id])
                await self._probe_limiters(tasks)
                await self._check_time_catches_up()
                return
        if not self._violation and is_undetected:
            self.report_violation("digests", f"{self.flipped.name} diverged without detection")
        statuses = ", ".join(self._describe(name) for name in self.ids)
        self.report_violation(
            "liveness", f"replicas do not converge in {self._recovery_seconds:g} s: {statuses}"
        )

    async def _check_time_catches_up(self) -> None:
        if kinds.CLOCK_JUMP not in self.plan.names or self.flipped.name:
            return
        await self._advance(CATCH_UP_SECONDS)
        for process in self.processes.values():
            if process.proposer.is_active_leader:
                offsets = [self._wall_offsets[name] for name in voter_ids(process.raft.members)]
                offset_ms = process.cluster_clock.now_ms() - self.clock.wall_ms()
                self._check(self._time.check_caught_up, offset_ms, offsets)

    async def _probe_limiters(self, tasks: list[asyncio.Task[Any]]) -> None:
        probe = self.loop.create_task(self._rate_workload.probe(), name="rate-probe")
        tasks.append(probe)
        await asyncio.wait(
            [probe, self._finished], timeout=ADMITTED_SECONDS, return_when=asyncio.FIRST_COMPLETED
        )
        if not probe.done():
            detail = f"a limiter admits nothing for {ADMITTED_SECONDS:g} s after recovery"
            self.report_violation("rate-liveness", detail)

    def _has_undetected_divergence(self) -> bool:
        """Return whether states still differ after a bit flip, and if so force a digest checkpoint."""
        name = self.flipped.name
        if name not in self.ids or name in self.flipped.halted:
            return False
        if any(process.engine.gate.is_paused for process in self.processes.values()):
            return True
        contents = {process.engine.digests()[2] for process in self.processes.values()}
        if len(contents) > 1:
            for process in self.processes.values():
                if process.raft.is_leader:
                    process.clock.spawn(process.flood(CHECKPOINT_ENTRIES), "checkpoint")
        return len(contents) > 1

    def _may_keep_waiting(self, started: float) -> bool:
        return not self._finished.done() and self.loop.now < started + self._recovery_seconds

    def _allow_for_verification(self, leader: ReplicaProcess, snapshot_index: int) -> None:
        """Extend the recovery time by the wait before a snapshot that no majority could verify."""
        voters = voter_ids(leader.raft.members)
        running = [self.processes[name] for name in voters if name in self.processes]
        verifiers = sum(process.raft.applied_index >= snapshot_index for process in running)
        if 2 * verifiers <= len(voters):
            self._recovery_seconds = RECOVERY_SECONDS + VERIFY_TIMEOUT_SECONDS

    def _has_converged(self) -> bool:
        expected = [name for name in self.ids if name not in self.flipped.halted]
        processes = [self.processes.get(name) for name in expected]
        running = [process for process in processes if process is not None and process.is_open]
        return (
            len(running) == len(expected)
            and not any(process.engine.gate.is_paused for process in running)
            and len({process.engine.index for process in running}) == 1
            and (
                bool(self.held)
                or all(each.engine.rules_version == RULES_VERSION for each in running)
            )
            and len({process.raft.applied_index for process in running}) == 1
            and all(process.engine.gaps.next_to_repair is None for process in running)
        )

    def _describe(self, replica_id: str) -> str:
        process = self.processes.get(replica_id)
        if process is None:
            return f"{replica_id} is down"
        raft = process.raft
        return f"{replica_id} {raft.role} term {raft.term} commit {raft.commit_index} applied {raft.applied_index}"

    async def _advance(self, seconds: float) -> None:
        """Let time pass, returning early on a violation."""
        await asyncio.wait([self._finished], timeout=seconds)

    # Operations for clients and fault injectors

    async def sleep(self, seconds: float) -> None:
        await self.clock.sleep(seconds)

    def new_replica(self) -> str:
        """Add a machine with an empty disk and return its replica id."""
        replica_id = f"r{self._next_replica_number}"
        self._next_replica_number += 1
        self.ids.append(replica_id)
        self._configured_members[replica_id] = sorted(self.ids)
        self._disks[replica_id] = new_disk(self.seed, replica_id, self.plan)
        self._stores[replica_id] = SimStore(RandomSource(self.seed, f"store/{replica_id}"))
        self._wall_offsets[replica_id] = 0
        self._drifts[replica_id] = self._rng.uniform(0.95, 1.05) if self.plan.drift else 1.0
        return replica_id

    def lose_disk(self, replica_id: str) -> None:
        """Kill the replica and give it an empty disk."""
        self.kill(replica_id)
        self._wipes += 1
        name = f"{replica_id}/{self._wipes}"
        self._disks[replica_id] = new_disk(self.seed, name, self.plan)
        self._stores[replica_id] = SimStore(RandomSource(self.seed, f"store/{name}"))
        self.raft.on_disk_lost(replica_id)

    def retire(self, replica_id: str) -> None:
        """Shut the replica down permanently."""
        self.ids.remove(replica_id)
        self.kill(replica_id)

    def start(self, replica_id: str) -> None:
        """Start the replica unless it is running."""
        is_gone = replica_id not in self.ids or replica_id in self.flipped.halted
        if replica_id in self.processes or self._violation or is_gone:
            return
        self._starts += 1
        self._failing_disks.discard(replica_id)
        self._disks[replica_id].repair()
        clock = ReplicaClock(
            self.loop,
            drift=self._drifts[replica_id],
            wall_offset_ms=self._wall_offsets[replica_id],
        )
        process = ReplicaProcess(
            replica_id,
            self._configured_members[replica_id],
            host=Host(
                disk=self._disks[replica_id],
                store=self._stores[replica_id],
                clock=clock,
                network=self.network,
                rng=RandomSource(self.seed, f"life/{self._starts}"),
                keyring=keyring_of(self.seed, replica_id, self._starts),
            ),
            plan=self.plan,
            newest_rules=PREVIOUS_RULES if replica_id in self.held else RULES_VERSION,
            content_entries=(
                CHECKPOINT_ENTRIES if kinds.BIT_FLIP in self.plan.names else 10 * CHECKPOINT_ENTRIES
            ),
            observers=Observers(
                on_applied=self._on_applied,
                on_fatal=self._on_fatal,
                on_diverged=self._on_diverged,
                on_snapshot_installed=self._on_snapshot_installed,
            ),
        )
        process.engine.subscribe(lambda entry: unpaused(lambda: self._on_entry(process, entry)))
        process.raft.on_tick = lambda: self._on_tick(process)
        self.raft.on_restart(replica_id)
        self.processes[replica_id] = process
        clock.spawn(self._open(process), f"open-{replica_id}")

    async def _open(self, process: ReplicaProcess) -> None:
        try:
            await process.open()
        except RaftallocError as error:
            self._on_fatal(process, error)
            return
        if process.raft.is_paused and process.replica_id not in self._damaged_stores:
            self.report_violation(
                "state-recovery", f"{process.replica_id} has no state for its compacted log"
            )

    def kill(self, replica_id: str, *, power: bool = False) -> None:
        process = self.processes.pop(replica_id, None)
        if process is None:
            return
        self.trace = crc32(f"{self.loop.now:.6f} kill {replica_id}".encode(), self.trace)
        process.kill(power=power)
        self._check_encrypted(process)

    def _check_encrypted(self, process: ReplicaProcess) -> None:
        if process.raft.keyring.is_enabled:
            self.count("encrypted-disks")
            if path := find_plaintext(self._disks[process.replica_id]):
                self.report_violation("plaintext", f"{process.replica_id} has a name in {path}")

    def pause(self, replica_id: str, seconds: float) -> None:
        process = self.processes.get(replica_id)
        if process is not None and not process.clock.is_paused:
            self.record_fault(kinds.PAUSE, f"{replica_id} {seconds:.2f} s")
            process.clock.pause()
            self.loop.call_later(seconds, process.clock.resume)

    def jump_clock(self, replica_id: str, seconds: float) -> None:
        self.record_fault(kinds.CLOCK_JUMP, f"{replica_id} {seconds:+g} s")
        self._wall_offsets[replica_id] += int(seconds * 1000)
        self._time.on_clocks(self._wall_offsets)
        if replica_id in self.processes:
            self.processes[replica_id].clock.wall_offset_ms = self._wall_offsets[replica_id]

    def fail_disk(self, replica_id: str, kind: str, code: int) -> None:
        if replica_id not in self._failing_disks:
            self.record_fault(kinds.DISK_ERROR, f"{replica_id} {kind} {os.strerror(code)}")
            self._failing_disks.add(replica_id)
            self._disks[replica_id].fail(kind, code, after=self._rng.randrange(3))

    def hang_disk(self, replica_id: str, seconds: float) -> None:
        disk = self._disks[replica_id]
        disk.is_hung = True
        self.loop.call_later(seconds, setattr, disk, "is_hung", False)

    def flood(self, replica_id: str, entries: int) -> None:
        process = self.processes.get(replica_id)
        if process is not None and process.is_open and process.raft.is_leader:
            self.record_fault(kinds.FLOOD, f"{replica_id} {entries} entries")
            process.clock.spawn(process.flood(entries), f"flood-{replica_id}")

    def damage_store(self, replica_id: str, kind: str) -> None:
        if replica_id in self.processes:
            return
        store = self._stores[replica_id]
        self._damaged_stores.add(replica_id)
        if kind == kinds.LOST_SNAPSHOT:
            self.note(f"{replica_id} has lost the snapshot at {store.drop_newest_snapshot()}")
        elif self._wiped in ("", replica_id):
            self._wiped = replica_id  # Only one, because a replica without state cannot lead.
            store.wipe()
            self.note(f"{replica_id} has lost its events")

    def transfer_leadership(self, replica_id: str) -> None:
        process = self.processes.get(replica_id)
        if process is not None and process.is_open and process.raft.is_leader:
            self.record_fault(kinds.LEADER_TRANSFER, replica_id)
            process.clock.spawn(_transfer(process), f"transfer-{replica_id}")

    def flip_bit(self, replica_id: str) -> None:
        process = self.processes.get(replica_id)
        if self.flipped.name or process is None or not process.is_open or not process.engine.index:
            return
        if process.engine.gate.is_paused:
            self.loop.call_later(0.001, self.flip_bit, replica_id)
            return
        location = flip_bit(process.engine.state, self._rng)
        self.flipped.name, self.flipped.index = replica_id, process.engine.index
        self.log.has_bit_flip = True
        self.record_fault(
            kinds.BIT_FLIP, f"{replica_id} {location}, after index {process.engine.index}"
        )

    def start_later(self, seconds: float, replica_id: str) -> None:
        self.loop.call_later(seconds, self.start, replica_id)

    def record_fault(self, name: str, detail: str) -> None:
        self.faults[name] += 1
        self.note(f"{name} {detail}")

    def known_index(self) -> int:
        return self.log.known_index

    def on_read(self, process: ReplicaProcess, known_index: int, index: int) -> None:
        self._check(self.log.on_read, process, known_index, index)

    def count(self, kind: str) -> None:
        self.counts[kind] += 1

    def on_response(self, origin: Origin, result: ProposalResult, outcome: Outcome) -> None:
        if self.flipped.name and result.index > self.flipped.index:
            return  # The corrupt replica may have responded before it was detected.
        self._check(self.log.on_response, origin, result, outcome)

    def on_admitted(self, tokens: int, *, is_fallback: bool) -> None:
        self.count("admitted-fallback" if is_fallback else "admitted")
        if not self.flipped.name:  # The oracles do not see a corrupted leader's entries.
            self._check(self._rates.on_admitted, tokens, self.loop.now, is_fallback)

    def on_budget_call(self, name: str, check: Callable[[int, int], None], cost: int) -> None:
        self.count(name)
        if not self.flipped.name:
            self._check(check, cost, self.cluster_ms)

    def on_orders_returned(self, caller: str, node_ids: list[str]) -> None:
        if not self.flipped.name:
            self._check(self.pools.orders.on_orders_returned, caller, node_ids)

    # Observations for the oracles

    def _on_sent(self, sender: str, receiver: str, message: dict[str, Any]) -> None:
        process = self.processes.get(sender)
        if process is not None and process.raft.core is not None:
            self._check(self.raft.on_sent, process, receiver, message)
            if message["type"] == "snapshot_chunk":
                self._allow_for_verification(process, message["index"])

    def _on_delivered(
        self, sender: str, receiver: str, message: dict[str, Any], data: bytes
    ) -> None:
        header = f"{self.loop.now:.6f} {sender} {receiver}"
        self.trace = crc32(data, crc32(header.encode(), self.trace))
        process = self.processes.get(receiver)
        if process is not None:
            if message["type"] == "next_node_idx" and message["term"] == process.raft.term:
                process.responded_at[sender] = self.loop.now
            self._check(self.raft.inspect, process)
        self._nemesis.on_delivered(sender, receiver, message)

    def _on_tick(self, process: ReplicaProcess) -> None:
        if process.raft.role != "leader":
            process.responded_at.clear()
            process.leader_since = self.loop.now
        self._check(self.raft.inspect, process)

    def _on_applied(self, process: ReplicaProcess, index: int, data: bytes) -> None:
        if process.replica_id != self.flipped.name:
            self._check(self.log.on_applied, process, index, data)

    def _on_diverged(self, process: ReplicaProcess, divergence: Divergence) -> None:
        """Halt a diverged replica. A healthy one may halt only if no digest has a majority."""
        flipped, name = self.flipped, process.replica_id
        if self.processes.get(name) is not process:
            return
        if not flipped.name or (name != flipped.name and divergence.by_majority):
            self.report_violation("false-divergence", f"{name}: {divergence}")
            return
        self.note(f"{name} stops at {process.engine.index}: {divergence}")
        if name == flipped.name:
            self.counts["noticed_entries"] += process.engine.index - flipped.index
        flipped.halted.add(name)
        self.kill(name)
        if name != flipped.name and not self._finished.done():
            self._finished.set_result(None)  # Only an operator can decide which replica is right.

    def _on_snapshot_installed(self, process: ReplicaProcess) -> None:
        if process.clock.is_dead:
            return
        self.counts["installed"] += 1
        self.note(f"{process.replica_id} installs a snapshot at {process.engine.index}")
        if process.replica_id != self.flipped.name:
            unpaused(lambda: self._check(self.log.on_snapshot_installed, process))

    def _on_entry(self, process: ReplicaProcess, entry: AppliedEntry) -> None:
        if process.clock.is_dead:  # A paused step runs to its end even after a simulated crash.
            return
        self.counts["applied"] += 1
        if process.replica_id == self.flipped.name:
            return
        if entry.index > self.log.last_index:
            first = entry.commands[0].command if entry.commands else None
            step_ms = first.gap_ms if isinstance(first, TakeLead) and first.step else 0
            self.counts["time_steps"] += step_ms > 0
            self.cluster_ms = entry.at_ms
            self._rates.on_entry(entry.at_ms, self.loop.now, step_ms)
            voters = len(voter_ids(process.raft.members))
            self._check(self._time.on_entry, entry.at_ms - self.clock.wall_ms(), voters)
            if not self.flipped.name:
                self._check(self.pools.on_entry, entry)
                self.edges.on_entry(entry)
        self._check(self.log.on_entry, process.engine, entry)

    def _on_fatal(self, process: ReplicaProcess, error: BaseException) -> None:
        if self.processes.get(process.replica_id) is not process:
            return
        if process.replica_id in self._failing_disks or process.replica_id == self.flipped.name:
            self.note(f"{process.replica_id} stops: {error}")
            self.kill(process.replica_id)
            if isinstance(error, DataDirectoryError) and process.replica_id == self.flipped.name:
                self.flipped.halted.add(process.replica_id)
            self.start_later(1.0, process.replica_id)
        else:
            self.report_violation("crash", f"{process.replica_id}: {type(error).__name__}: {error}")

    def _on_unhandled(self, error: BaseException | None) -> None:
        """Report a violation raised inside production code, such as in a timer's callback."""
        if isinstance(error, Violation):
            self.report_violation(error.oracle, error.detail)

    def _check(self, oracle: Callable[..., None], *arguments: Any) -> None:
        if not self._finished.done():
            leaders = len(self.raft.leaders)
            try:
                oracle(*arguments)
            except Violation as violation:
                self._end(violation)
            if len(self.raft.leaders) > leaders:
                term = max(self.raft.leaders)
                self.counts["leaders"] += 1
                self.note(f"{self.raft.leaders[term]} leads in term {term}")

    def report_violation(self, oracle: str, detail: str) -> None:
        if not self._finished.done():
            self._end(Violation(oracle, detail))

    def _end(self, violation: Violation) -> None:
        self._violation = violation
        self._finished.set_result(None)

    def note(self, line: str) -> None:
        """Add a line to the run's timeline."""
        self._timeline.append(f"{self.loop.now - START_SECONDS:8.3f}  {line}")


async def _transfer(process: ReplicaProcess) -> None:
    try:
        await process.raft.transfer_leadership("")
    except RaftallocError:
        return  # A transfer may fail under faults.
