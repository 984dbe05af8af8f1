"""A fake clock, fake consensus and a replica built on them, with command builders."""

import asyncio
from typing import TYPE_CHECKING, Any

from raftalloc.core.codec.entries import encode_entry
from raftalloc.core.model.commands import Allocate, Command, CommandEnvelope, Entry, RegisterNode
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import NoLeader, NotLeader
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.fsm.gate import Gate
from raftalloc.service.leader.bulk_turns import BulkTurns
from raftalloc.service.leader.proposer import Proposer
from raftalloc.service.peers.rules_support import RulesSupport
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import EventStore, RaftMember
    from raftalloc.service.fsm.engine import AppliedEntry
    from raftalloc.service.fsm.retention import Retention
    from raftalloc.service.peers.rules_support import RulesSupport
from raftalloc.service.leader.proposer import ProposalResult

CLUSTER = "tests"
REPLICA_ID = "r1"


class FakeTimer:
    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class FakeClock:
    """A clock that moves only in `advance`. Set `wall` to make the wall clock jump."""

    def __init__(self, wall_ms: int = 1_000_000) -> None:
        self.now = 0.0
        self.wall = wall_ms
        self._due: list[tuple[float, Callable[[], object], FakeTimer]] = []

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return self.wall

    async def sleep(self, seconds: float) -> None:
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def wake() -> None:
            if not woken.done():
                woken.set_result(None)

        self.call_later(seconds, wake)
        await woken

    def call_later(self, seconds: float, callback: Callable[[], object]) -> FakeTimer:
        timer = FakeTimer()
        self._due.append((self.now + seconds, callback, timer))
        return timer

    def call_soon(self, callback: Callable[[], object]) -> FakeTimer:
        return self.call_later(0.0, callback)

    async def advance(self, seconds: float, step: float = 0.01) -> None:
        """Advance in small steps, running due callbacks and ready tasks after each."""
        end = self.now + seconds
        while self.now < end - 1e-9:
            before = self.now
            self.now = min(end, self.now + step)
            self.wall += round(self.now * 1000) - round(before * 1000)
            due = [item for item in self._due if item[0] <= self.now + 1e-9]
            self._due = [item for item in self._due if item[0] > self.now + 1e-9]
            for _, callback, timer in due:
                if not timer.is_cancelled:
                    callback()
            await run_ready_tasks()


async def run_ready_tasks() -> None:
    """Yield to the event loop until the other tasks are blocked."""
    for _ in range(20):
        await asyncio.sleep(0)


class FakeConsensus:
    """A single-member log that applies entries while `gate` is set. It leaves gaps in the indexes, as Raft does."""

    def __init__(self, apply: Callable[[int, bytes], object]) -> None:
        self.apply = apply
        self.is_leader = True
        self.is_transferring = False
        self.role = "leader"
        self.leader_id = REPLICA_ID
        self.term = 1
        self.commit_index = 0
        self.applied_index = 2
        self.proposed: list[bytes] = []
        self.compacted: list[int] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self._log_order = asyncio.Lock()
        self.fail_with: Exception | None = None
        self.is_member = True
        self.is_removed = False
        self.mismatched_members: frozenset[str] = frozenset()

    async def start(self) -> None:
        """Nothing to start."""

    async def add_member(self, member: RaftMember) -> int:
        raise AssertionError(f"{member} in a single-member cluster")

    async def remove_member(self, replica_id: str) -> int:
        raise AssertionError(f"{replica_id} in a single-member cluster")

    async def replace_member(self, replica_id: str) -> int:
        raise AssertionError(f"{replica_id} in a single-member cluster")

    def progress(self) -> dict[str, tuple[int, float]]:
        return {}

    @property
    def members(self) -> tuple[RaftMember, ...]:
        return (RaftMember(REPLICA_ID, "", "", "", is_voter=True, incarnation=b""),)

    @property
    def committed_members(self) -> tuple[RaftMember, ...]:
        return self.members

    async def read_index(self) -> int:
        return self.applied_index

    async def stop(self) -> None:
        """Nothing to stop."""

    async def transfer_leadership(self, to_replica_id: str) -> str:
        raise AssertionError("the fake cannot transfer leadership")

    def compact(self, index: int) -> None:
        self.compacted.append(index)

    def follow(self, leader_id: str) -> None:
        self.is_leader, self.role, self.leader_id = False, "follower", leader_id

    def lead(self) -> None:
        self.is_leader, self.role, self.leader_id = True, "leader", REPLICA_ID
        self.term += 1

    async def propose(self, entry: bytes) -> object:
        if not self.is_leader:
            raise NotLeader(self.leader_id) if self.leader_id else NoLeader("no leader")
        self.proposed.append(entry)
        async with self._log_order:
            await self.gate.wait()
        if self.fail_with is not None:
            raise self.fail_with
        return self.decide(entry)

    def decide(self, entry: bytes) -> object:
        self.applied_index += 2 if self.applied_index % 3 == 0 else 1
        self.commit_index = self.applied_index
        return self.apply(self.applied_index, entry)


class Replica:
    """An engine, fake consensus and a proposer that share a store and a clock."""

    def __init__(
        self,
        store: EventStore | None = None,
        *,
        clock: FakeClock | None = None,
        snapshot_entries: int = 1_000_000,
        cluster_id: str = CLUSTER,
        retention: Retention | None = None,
        gate: Gate | None = None,
        newest_rules: int = RULES_VERSION,
        **limits: int,
    ) -> None:
        self.store = store or MemoryStore()
        self.clock = clock or FakeClock()
        self.fatal: list[BaseException] = []
        self.applied: list[AppliedEntry] = []
        self.engine = Engine(
            store=self.store,
            clock=self.clock,
            replica_id=REPLICA_ID,
            cluster_id=cluster_id,
            snapshot_entries=snapshot_entries,
            on_fatal=self.fatal.append,
            retention=retention,
            gate=gate,
        )
        self.engine.subscribe(self.applied.append)
        self.cluster_clock = ClusterClock(self.clock)
        self.consensus = FakeConsensus(self.engine.apply)
        self.rules = RulesSupport(self.clock, REPLICA_ID, newest_rules)
        self.proposer = Proposer(
            bulk_turns=BulkTurns(self.clock),
            engine=self.engine,
            consensus=self.consensus,
            clock=self.cluster_clock,
            replica_id=REPLICA_ID,
            rules=self.rules,
            **limits,
        )

    async def open(self) -> Replica:
        await self.engine.recover()
        self.consensus.applied_index = max(2, self.engine.index)
        return self

    async def submit(self, *commands: Command) -> ProposalResult:
        return await self.proposer.submit([CommandEnvelope(command) for command in commands])

    async def close(self) -> None:
        await self.proposer.close()
        await self.engine.close()

    def requesting_agents(self, first: int = 0) -> list[str]:
        """Return the agent of each Allocate, starting at entry number `first`."""
        return [
            envelope.command.agent_id
            for item in self.applied[first:]
            for envelope in item.commands
            if isinstance(envelope.command, Allocate)
        ]

    @property
    def commands(self) -> list[list[str]]:
        """The command names of each applied entry."""
        return [
            [type(envelope.command).__name__ for envelope in item.commands] for item in self.applied
        ]


def entry_of(*commands: Command, at_ms: int = 1_000_000, proposer: str = REPLICA_ID) -> bytes:
    return encode_entry(
        Entry(at_ms, proposer, tuple(CommandEnvelope(command) for command in commands))
    )


def node(node_id: str = "n1", cpu: int = 64, *, static: bool = True) -> RegisterNode:
    return RegisterNode(
        node_id=node_id, provider=False, capacity=(("cpu", cpu * 1000),), static=static
    )


def cpu_request(
    agent_id: str = "a1",
    *,
    cpu: int = 1,
    workflow_id: str = "w1",
    duration_ms: int = 0,
    lease_ttl_ms: int = 0,
    wait_ms: int = 0,
    count: int = 1,
    agent_type: str = "a",
    priority: int = 2,
    **others: Any,
) -> Allocate:
    return Allocate(
        agent_id=agent_id,
        agent_type=agent_type,
        workflow_id=workflow_id,
        priority=priority,
        demand=(("cpu", cpu * 1000),),
        duration_ms=duration_ms,
        lease_ttl_ms=lease_ttl_ms,
        wait_ms=wait_ms,
        count=count,
        **others,
    )
