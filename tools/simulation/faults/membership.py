"""A simulated operator who adds, removes and replaces replicas.

Each change is retried until it commits. A disk is lost only after the previous replacement has
regained its vote. `replace-leader` models the mistake of replacing a healthy leader.
"""

import asyncio
from typing import TYPE_CHECKING, Any

from tools.simulation.faults import kinds

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import RaftMember
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.rng import RandomSource
    from tools.simulation.world import World

ATTEMPT_SECONDS = 1.5
VOTERS_MAX = 6


class Operator:
    """Makes one membership change at a time."""

    def __init__(
        self, world: World, rng: RandomSource, changes: tuple[str, ...], seconds: float
    ) -> None:
        self._world, self._rng, self._changes, self._seconds = world, rng, changes, seconds
        self.is_stopping = False
        self.is_idle = True

    async def run(self) -> None:
        """Run until `is_stopping` is set and the current change is complete."""
        while not self.is_stopping and self._changes:
            await self._world.sleep(self._rng.expovariate(1 / self._seconds))
            if self.is_stopping:
                return
            self.is_idle = False
            await self._make_change(self._rng.choice(self._changes))
            self.is_idle = True

    async def _make_change(self, action: str) -> None:
        world, ids = self._world, self._world.ids
        if action == kinds.ADD_MEMBER and len(ids) < VOTERS_MAX:
            replica_id = world.new_replica()
            world.record_fault(action, replica_id)
            if self._rng.happens(0.7):
                world.start(replica_id)
            await self._retry_until(lambda members: replica_id in members, "add", replica_id)
            world.start(replica_id)
            await self._retry_until(lambda members: _is_voter(members, replica_id), "", replica_id)
        elif action == kinds.REMOVE_MEMBER and len(ids) > 3:
            replica_id = self._rng.choice(ids)
            if not self._is_dispensable(replica_id):
                return
            world.record_fault(action, replica_id)
            await self._retry_until(lambda members: replica_id not in members, "remove", replica_id)
            world.retire(replica_id)
        elif action == kinds.LOST_DISK and len(ids) >= 3:
            # Until the member is replaced, the old and new incarnations share one id.
            replica_id = self._rng.choice(ids)
            if not self._is_dispensable(replica_id):
                return
            world.record_fault(action, replica_id)
            old = await self._incarnation(replica_id)
            world.lose_disk(replica_id)
            if self._rng.happens(0.7):
                world.start(replica_id)
            await world.sleep(self._rng.choice((0.0, 0.5, 2.0)))
            await self._retry_until(
                lambda members: members[replica_id].incarnation != old, "replace", replica_id
            )
            world.start(replica_id)
            await self._retry_until(lambda members: _is_voter(members, replica_id), "", replica_id)
        elif action == kinds.REPLACE_LEADER and (leaders := self._leaders()):
            # Not retried: the leader may regain its vote before the change can be observed.
            process = self._rng.choice(leaders)
            replica_id = process.replica_id
            world.record_fault(action, replica_id)
            await self._try_call(process, process.change_membership("replace", replica_id))
            await self._retry_until(lambda members: _is_voter(members, replica_id), "", replica_id)

    def _is_dispensable(self, replica_id: str) -> bool:
        """Return whether another replica has the complete history.

        A new replica fetches history only after its promotion. A lagging one may still install a
        snapshot, which leaves a gap.
        """
        running = {
            name: process for name, process in self._world.processes.items() if process.is_open
        }
        latest = max((process.engine.index for process in running.values()), default=0)
        return any(
            process.engine.gaps.next_to_repair is None and process.engine.index == latest
            for name, process in running.items()
            if name != replica_id
        )

    async def _incarnation(self, replica_id: str) -> bytes:
        found: list[bytes] = []

        def record(members: dict[str, RaftMember]) -> bool:
            found.append(members[replica_id].incarnation)
            return True

        await self._retry_until(record, "", replica_id)
        return found[-1]

    async def _retry_until(
        self, is_done: Callable[[dict[str, RaftMember]], bool], action: str, replica_id: str
    ) -> None:
        """Retry `action` until a confirmed leader's committed configuration satisfies `is_done`."""
        while True:
            for process in self._leaders():
                is_confirmed = await self._try_call(process, process.read()) is not None
                if is_confirmed and process.raft.members == process.raft.committed_members:
                    members = {
                        member.replica_id: member for member in process.raft.committed_members
                    }
                    if is_done(members):
                        return
                    if action:
                        await self._try_call(process, process.change_membership(action, replica_id))
            await self._world.sleep(self._rng.uniform(0.05, 0.3))

    def _leaders(self) -> list[ReplicaProcess]:
        processes = self._world.processes.values()
        return [process for process in processes if process.is_open and process.raft.is_leader]

    async def _try_call(self, process: ReplicaProcess, call: Any) -> Any:
        """Run the call in the process. Return its result, or None on an error or timeout."""
        task = process.clock.spawn(call, "operator")
        await asyncio.wait([task], timeout=ATTEMPT_SECONDS)
        if not task.done():
            task.cancel()
            return None
        if task.cancelled() or task.exception() is not None or process.clock.is_paused:
            return None
        return task.result()


def _is_voter(members: dict[str, RaftMember], replica_id: str) -> bool:
    return replica_id in members and members[replica_id].is_voter
