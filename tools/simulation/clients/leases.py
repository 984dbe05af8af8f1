"""A holder, a waiter and a node that keep renewing, and so must survive every stall."""

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.commands import (
    MEDIUM,
    Allocate,
    Command,
    Origin,
    RegisterNode,
    Renew,
    RenewWait,
)
from raftalloc.core.model.events import LOST
from raftalloc.core.query import views
from raftalloc.errors import RaftallocError
from tools.simulation.clients.allocations import Caller
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from raftalloc.core.model.records import Outcome
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.world import World

LEASE_SECONDS: Final = 4
HEARTBEAT_SECONDS: Final = 1.0
NAME: Final = "witness"
_KIND: Final = "network"
"""No other client requests it, so nothing preempts these allocations."""


class _DirectCaller(Caller):
    """Knows the leader from earlier calls and follows redirects, like the Python client.

    Simulated followers do not forward calls, so random attempts can miss the leader for a whole lease.
    """

    def __init__(self, world: World, rng: RandomSource) -> None:
        super().__init__(world, rng, NAME, 1.0)
        for name, process in world.processes.items():
            if process.raft.is_leader:
                self._target = name

    def _retry_target(self, leader_hint: str) -> str:
        return leader_hint or super()._retry_target(leader_hint)


class LeaseWitness:
    """Reports the violation `lease` for a lease that ends too early or too late."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._numbers = itertools.count()
        self.is_ready = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            await self._submit(RegisterNode(NAME, False, ((_KIND, 100),)))
            group.create_task(self._send_heartbeats())
            held = await self._submit(_request(amount=60))
            group.create_task(self._keep(Renew(held.subject, held.token, NAME)))
            waiting = await self._submit(_request(amount=60, wait_ms=3_600_000))
            group.create_task(self._keep(RenewWait(waiting.subject, NAME)))
            self.is_ready.set()

    async def abandon_lease(self) -> Outcome:
        """Return a grant that is never renewed."""
        return await self._submit(_request(amount=1))

    async def check_expired(self, grant: Outcome) -> None:
        outcome = await self._submit(Renew(grant.subject, grant.token, NAME))
        if outcome.rejection is None:
            self._world.report_violation("lease", f"abandoned lease {grant.subject} is still live")
        self._world.count("lease-expired")

    async def _keep(self, renewal: Command) -> None:
        """Count each interval from the send, like the Python client: a retry may return an old outcome."""
        loop = self._world.loop
        sent_at = loop.now
        while True:
            await self._world.sleep(max(0.0, sent_at + LEASE_SECONDS / 3 - loop.now))
            sent_at = loop.now
            if rejection := (await self._submit(renewal)).rejection:
                self._world.report_violation("lease", f"{renewal} fails with {rejection.code}")
            self._world.count("lease-renewed")

    async def _send_heartbeats(self) -> None:
        while True:
            for process in self._world.processes.values():
                if process.is_open and not process.clock.is_paused:
                    process.clock.spawn(process.engine.gate.run(self._beat, process), "heartbeat")
            await self._world.sleep(HEARTBEAT_SECONDS)

    async def _beat(self, process: ReplicaProcess) -> None:
        with contextlib.suppress(RaftallocError):
            process.ticker.heartbeat([NAME])
            node = views.node(process.engine.state, NAME)
            if node is not None and node.state == LOST:
                self._world.report_violation("lease", "a node that sends heartbeats is lost")

    async def _submit(self, command: Command) -> Outcome:
        key = f"{NAME}{next(self._numbers):025d}"
        caller = _DirectCaller(self._world, RandomSource(self._world.seed, key))
        return await caller.submit(command, Origin(key=key))


def _request(*, amount: int, wait_ms: int = 0) -> Allocate:
    return Allocate(
        agent_id=NAME,
        agent_type=NAME,
        workflow_id=NAME,
        priority=MEDIUM,
        demand=((_KIND, amount),),
        lease_ttl_ms=LEASE_SECONDS * 1000,
        wait_ms=wait_ms,
        renews_wait=wait_ms > 0,
    )
