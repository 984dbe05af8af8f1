"""Simulated replicas that serve the API. The other simulations check Raft, so this one does not."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core.model.commands import Command, CommandEnvelope, Origin
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import OutcomeUnknown, Unavailable
from raftalloc.security.keyring import NO_ENCRYPTION
from tools.simulation.clock import ReplicaClock
from tools.simulation.disk import new_disk
from tools.simulation.faults.plan import draw_plan
from tools.simulation.network import SimNetwork
from tools.simulation.real_clients.api import build_dispatcher
from tools.simulation.replica import Host, Observers, ReplicaProcess, SimStore
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.model.records import Outcome
    from raftalloc.server.transport.dispatch import Dispatcher
    from raftalloc.service.fsm.engine import AppliedEntry
    from tools.simulation.loop import VirtualLoop


class Cluster:
    """One or three replicas. `dispatchers` has those whose port is open."""

    def __init__(
        self,
        loop: VirtualLoop,
        seed: int,
        on_entry: Callable[[AppliedEntry], None],
        on_crash: Callable[[object], None],
    ) -> None:
        self.loop = loop
        self._rng = RandomSource(seed, "cluster")
        self._on_entry = on_entry
        self._observers = Observers(
            on_applied=lambda *_: None,
            on_fatal=lambda _, error: on_crash(error),
            on_diverged=lambda _, divergence: on_crash(divergence),
            on_snapshot_installed=lambda _: None,
        )
        self._plan = replace(
            draw_plan(self._rng, ()), snapshot_entries=200, entry_bytes_max=8 << 20
        )
        self.ids = [f"r{number}" for number in range(self._rng.choice((1, 3)))]
        self.addresses = {name: f"{name}:7001" for name in self.ids}
        self.network = SimNetwork(loop, self._new_clock(), RandomSource(seed, "network"))
        self._disks = {name: new_disk(seed, name, self._plan) for name in self.ids}
        self._stores = {name: SimStore(RandomSource(seed, f"store/{name}")) for name in self.ids}
        self.processes: dict[str, ReplicaProcess] = {}
        self.dispatchers: dict[str, Dispatcher] = {}

    @property
    def leader(self) -> ReplicaProcess | None:
        running = (each for each in self.processes.values() if not each.clock.is_paused)
        return next((each for each in running if each.ticker.is_active_leader), None)

    def start(self, replica_id: str) -> None:
        host = Host(
            disk=self._disks[replica_id],
            store=self._stores[replica_id],
            clock=self._new_clock(),
            network=self.network,
            rng=self._rng,
            keyring=NO_ENCRYPTION,
        )
        host.disk.repair()
        process = self.processes[replica_id] = ReplicaProcess(
            replica_id,
            self.ids,
            host=host,
            plan=self._plan,
            newest_rules=RULES_VERSION,
            content_entries=1_000,
            observers=self._observers,
        )
        process.engine.subscribe(self._on_entry)
        host.clock.spawn(self._open(process), f"open-{replica_id}")

    def kill(self, replica_id: str) -> None:
        self.dispatchers.pop(replica_id, None)
        self.processes.pop(replica_id).kill()

    async def submit(self, command: Command, principal: str = "local") -> Outcome | None:
        """Apply an operator's command. Return None if its outcome is unknown."""
        if (leader := self.leader) is None:
            return None
        envelope = CommandEnvelope(command, Origin(principal))
        proposal = leader.clock.spawn(leader.proposer.submit([envelope]), "operator")
        await asyncio.wait([proposal])
        if proposal.cancelled() or isinstance(proposal.exception(), Unavailable | OutcomeUnknown):
            return None
        outcome: Outcome = proposal.result().outcomes[0]
        return outcome

    async def _open(self, process: ReplicaProcess) -> None:
        await process.open()
        self.dispatchers[process.replica_id] = build_dispatcher(process, self.addresses, self._rng)

    def _new_clock(self) -> ReplicaClock:
        return ReplicaClock(self.loop, drift=1.0, wall_offset_ms=0)
