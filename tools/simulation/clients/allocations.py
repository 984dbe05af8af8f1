"""Clients that allocate and read. A caller retries each request until it gets an outcome."""

import asyncio
import contextlib
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.api.ranks import ESSENTIAL
from raftalloc.core.model.commands import (
    CRITICAL,
    LOW,
    LOWER_PRIORITY,
    Allocate,
    ApplyQuotas,
    Cancel,
    CancelReservation,
    CloseSession,
    Command,
    CommandEnvelope,
    OpenSession,
    Origin,
    Prioritize,
    RegisterNode,
    Release,
    Renew,
    RenewWait,
    Reserve,
    Resize,
    SetQueue,
)
from raftalloc.core.model.quotas.adjustments import LIMIT, OLDEST_WAIT, Adjustment, Condition
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE, GRANTED, QUEUED
from raftalloc.core.model.rejections import KEY_EXPIRED
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_PACK,
    GANG_SPREAD,
    NO_PLACEMENT_SPEC,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
)
from raftalloc.errors import NotLeader, OutcomeUnknown, Overloaded, RaftallocError, Unavailable
from raftalloc.server.rpc import Call
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from raftalloc.core.model.records import Outcome
    from raftalloc.service.leader.proposer import ProposalResult
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.world import World

ATTEMPT_SECONDS = 1.5
DEADLINE_SECONDS = 1.4
"""On the replica's clock, so that a stuck call ends by its deadline or, after a pause, by cancellation."""
CPU_PER_NODE = 6_000
ADJUSTING_QUOTA = ApplyQuotas(
    (
        QuotaNode(
            "agent",
            "root",
            (("cpu", 2 * CPU_PER_NODE),),
            allowance=QuotaSpec(
                adjustments=(
                    Adjustment(
                        "busy",
                        (Condition(OLDEST_WAIT, 300),),
                        LIMIT,
                        by=500,
                        share=True,
                        lasts_ms=1_500,
                        cooldown_ms=1_000,
                    ),
                )
            ),
        ),
    )
)
"""A quota that grows by half each second while requests wait for 300 ms."""


@dataclass(slots=True)
class HeldAllocation:
    allocation_id: int
    token: int
    has_lease: bool


class Caller:
    """An agent that sends random commands, one at a time, within a session."""

    delay_seconds = 0.0

    def __init__(self, world: World, rng: RandomSource, name: str, think_seconds: float) -> None:
        self._world, self._rng, self._name = world, rng, name
        self._think_seconds = think_seconds
        self._target = rng.choice(world.ids)
        self._sequence = 0
        self._session = 0
        self._opened = 0
        self._session_rng = RandomSource(world.seed, f"sessions/{name}")
        self._answered: deque[CommandEnvelope] = deque(maxlen=8)
        self._held: list[HeldAllocation] = []
        self._waiting: list[int] = []
        self._reservations: list[int] = []
        self._now_ms = 0

    async def run(self) -> None:
        """Run until cancelled."""
        await self._open_session()
        while True:
            await self._world.sleep(self._rng.expovariate(1 / self._think_seconds))
            await self._send_next()
            if self._session_rng.happens(0.05):
                await self._send_late_duplicate()
            if self._session_rng.happens(0.01):
                await self._replace_session()

    async def _send_late_duplicate(self) -> None:
        """Deliver an answered call again, as a slow network path would."""
        with contextlib.suppress(RaftallocError):
            await self._attempt(self._session_rng.choice(self._answered))
            self._world.count("late-duplicate")

    async def _replace_session(self) -> None:
        await self.submit(CloseSession(self._session), Origin(key=f"c{self._session:031d}"))
        self._world.count("session-closed")
        await self._open_session()

    async def _open_session(self) -> None:
        while True:
            self._opened += 1
            key = f"{self._name:0>16}{self._opened:0>16}"
            outcome = await self.submit(OpenSession(), Origin(key=key))
            if outcome.status == DONE:
                break
            # A key can expire if cluster time jumps during an outage.
            assert outcome.rejection is not None
            assert outcome.rejection.code == KEY_EXPIRED
        self._session, self._sequence = outcome.subject, 0

    def _retry_target(self, leader_hint: str) -> str:
        """Ignore the hint, so that followers and deposed leaders get calls too."""
        return self._rng.choice(self._world.ids)

    async def submit(self, command: Command, origin: Origin) -> Outcome:
        """Retry the command with the same origin until a replica returns its outcome."""
        while True:
            leader_hint = ""
            try:
                result = await self._attempt(CommandEnvelope(command, origin))
            except Overloaded:
                self._world.count("overloaded")
            except OutcomeUnknown:
                self._world.count("unknown")
            except RaftallocError as error:
                self._world.count("refused")
                if isinstance(error, NotLeader):
                    leader_hint = error.leader
            else:
                outcome = result.outcomes[0]
                self._world.on_response(origin, result, outcome)
                self._world.count("answered")
                self._now_ms = result.at_ms
                return outcome
            self._target = self._retry_target(leader_hint)
            await self._world.sleep(self._rng.uniform(0.02, 0.2))

    async def _attempt(self, envelope: CommandEnvelope) -> ProposalResult:
        await self._world.sleep(self._rng.uniform(0.0002, 0.002))
        process = self._world.processes.get(self._target)
        if process is None or not process.is_open:
            raise Unavailable("the replica is down")
        if self._target in self._world.network.blocked_apis:
            raise Unavailable("the API port is blocked")
        submitted = process.clock.spawn(self._call(process, envelope), f"call-{self._name}")
        try:
            await asyncio.wait([submitted], timeout=ATTEMPT_SECONDS)
            # A paused process does not respond.
            if submitted.done() and not submitted.cancelled() and not process.clock.is_paused:
                result: ProposalResult = submitted.result()
                return result
        finally:
            if not submitted.done():
                submitted.cancel()
            elif not submitted.cancelled():
                submitted.exception()
        raise OutcomeUnknown("the request timed out")

    async def _call(self, process: ReplicaProcess, envelope: CommandEnvelope) -> ProposalResult:
        """Submit a command as its RPC does: a frequent one through admission and the intake loop."""
        command = envelope.command
        if not isinstance(command, Allocate | Release | Renew | RenewWait):
            return await process.proposer.submit([envelope], delay=self.delay_seconds)
        rank = ESSENTIAL if isinstance(command, Release) else None
        if isinstance(command, Allocate) and command.priority < CRITICAL:
            rank = command.priority
        call = Call(timeout_seconds=DEADLINE_SECONDS, delay_seconds=self.delay_seconds)
        call.started_at = process.clock.monotonic()  # The time to shed the call counts from here.
        try:
            return await process.intake.run(process.writer.commit(envelope, call), call, rank)
        except TimeoutError:
            raise OutcomeUnknown("the deadline has passed") from None

    async def _send_next(self) -> None:
        command = self._next_command()
        self._sequence += 1
        # Sometimes acknowledge nothing, as a client before 0.4.0 does.
        acknowledged = self._sequence - 1 if self._session_rng.happens(0.7) else 0
        origin = Origin(session=self._session, sequence=self._sequence, acknowledged=acknowledged)
        outcome = await self.submit(command, origin)
        self._answered.append(CommandEnvelope(command, origin))
        if outcome.rejection is not None and outcome.rejection.code == KEY_EXPIRED:
            await self._open_session()
        if isinstance(command, Allocate):
            if outcome.status == GRANTED:
                has_lease = command.lease_ttl_ms > 0
                ids = range(outcome.subject, outcome.subject + outcome.count)
                self._held += [
                    HeldAllocation(one, outcome.token + number, has_lease)
                    for number, one in enumerate(ids)
                ]
            elif outcome.status == QUEUED:
                self._waiting.append(outcome.subject)
        elif isinstance(command, Reserve) and outcome.status == DONE:
            self._reservations.append(outcome.subject)
        self._held = self._held[-20:]

    def _next_command(self) -> Command:
        rng = self._rng
        roll = rng.random()
        if roll < 0.25 and self._held:
            held = self._held.pop(rng.randrange(len(self._held)))
            return Release(held.allocation_id, held.token, self._name)
        if roll < 0.45 and self._held:
            held = rng.choice(self._held)
            return Renew(held.allocation_id, held.token, self._name)
        if roll < 0.47 and self._waiting:
            return RenewWait(self._waiting[-1], self._name)
        if roll < 0.485 and self._waiting:
            return Prioritize(self._waiting[-1], rng.randrange(LOW, CRITICAL + 1))
        if roll < 0.5 and self._waiting:
            return Cancel(self._waiting.pop(), self._name)
        if roll < 0.53 and self._reservations:
            return CancelReservation(self._reservations.pop())
        if roll < 0.57 and self._now_ms:
            start_ms = self._now_ms + rng.randrange(500, 10_000)
            return Reserve(
                self._name, "agent", "w", LOW, self._demand(), start_ms, rng.randrange(500, 5_000)
            )
        if roll < 0.61 and self._held:
            held = rng.choice(self._held)
            return Resize(held.allocation_id, held.token, self._name, self._demand())
        count = 1 if rng.happens(0.8) else rng.randrange(2, 5)
        gang = count > 1 and rng.happens(0.5)
        lease_ttl_ms = rng.choice((0, 1_000, 5_000))
        return Allocate(
            agent_id=self._name,
            agent_type="agent",
            workflow_id=f"w{rng.randrange(4)}",
            priority=rng.randrange(LOW, CRITICAL + 1),
            demand=self._demand(),
            count=count,
            gang=gang,
            duration_ms=rng.choice((0, 2_000, 8_000)),
            lease_ttl_ms=lease_ttl_ms,
            renews_wait=lease_ttl_ms > 0 and count < 3,
            wait_ms=rng.choice((0, 1_000, 10_000)),
            requeue=rng.happens(0.3),
            terms=self._placement_spec(gang=gang) if rng.happens(0.3) else NO_PLACEMENT_SPEC,
        )

    def _placement_spec(self, *, gang: bool) -> PlacementSpec:
        """Return a random gang layout, spread, affinity or alternative."""
        rng = self._rng
        workflow = ("workflow", f"w{rng.randrange(4)}")
        roll = rng.randrange(4)
        if gang:
            return PlacementSpec(gang_min=2, gang_layout=rng.choice((GANG_PACK, GANG_SPREAD)))
        if roll == 0:
            return PlacementSpec(spread=(Spread("", workflow, 3),))
        if roll == 1:
            return PlacementSpec(affinity=(Affinity("", workflow, anti=True),))
        if roll == 2:
            return PlacementSpec(affinity=(Affinity("", workflow, soft=True),))
        return PlacementSpec(alternatives=(Alternative((("cpu", 500),)),))

    def _demand(self) -> tuple[tuple[str, int], ...]:
        rng = self._rng
        cpu = rng.choice((500, 1_000, 2_000, 4_000))
        return (("cpu", cpu), ("memory", 1024)) if rng.happens(0.5) else (("cpu", cpu),)


class Reader:
    """Reads from any replica that claims to be the leader."""

    def __init__(self, world: World, rng: RandomSource, think_seconds: float) -> None:
        self._world, self._rng, self._think_seconds = world, rng, think_seconds

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._world.sleep(self._rng.expovariate(1 / self._think_seconds))
            leaders = [
                process
                for process in self._world.processes.values()
                if process.is_open and process.raft.is_leader
            ]
            if leaders:
                await self._read(self._rng.choice(leaders))

    async def _read(self, process: ReplicaProcess) -> None:
        known_index = self._world.known_index()
        await self._world.sleep(self._rng.uniform(0.0002, 0.002))
        reading = process.clock.spawn(process.read(), "read")
        await asyncio.wait([reading], timeout=ATTEMPT_SECONDS)
        if not reading.done():
            reading.cancel()
            self._world.count("read-late")
        elif reading.cancelled() or reading.exception() is not None or process.clock.is_paused:
            self._world.count("read-refused")
        else:
            self._world.count("read")
            self._world.on_read(process, known_index, reading.result())


async def register_fleet(caller: Caller, nodes: int, *, has_adjusting_quota: bool) -> None:
    """Enable preemption and register the nodes. Every third node misses its heartbeats."""
    settings = SetQueue(preemption=LOWER_PRIORITY, grace_ms=500, min_run_ms=0)
    await caller.submit(settings, Origin(key=f"q{nodes:031d}"))
    if has_adjusting_quota:
        await caller.submit(ADJUSTING_QUOTA, Origin(key=f"r{nodes:031d}"))
    for number in range(nodes):
        command = RegisterNode(
            node_id=f"n{number}",
            provider=False,
            capacity=(("cpu", CPU_PER_NODE), ("memory", 64 * 1024)),
            static=number % 3 != 2,
        )
        await caller.submit(command, Origin(key=f"f{number:031d}"))
