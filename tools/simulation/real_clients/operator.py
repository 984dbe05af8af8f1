"""An operator who touches the callers' grants and requests."""

import asyncio
import contextvars
from typing import TYPE_CHECKING

from raftalloc.core.model.commands import Drain, Migrate, Renew, Terminate, Uncordon
from tools.simulation.clock import WALL_START_MS
from tools.simulation.real_clients.process import SERVICE

if TYPE_CHECKING:
    from collections.abc import Callable

    from tools.simulation.real_clients.cluster import Cluster
    from tools.simulation.real_clients.ledger import Grant, Ledger
    from tools.simulation.rng import RandomSource

_ACTIONS = ("renewal", "extension", "migration", "migration", "drain", "termination")
_GRACE_LEASES = (0, 0.1, 0.3, 0.9, 1.5, 6)


class Operator:
    def __init__(
        self,
        cluster: Cluster,
        ledger: Ledger,
        rng: RandomSource,
        lease_seconds: float,
        record: Callable[[str, str], None],
    ) -> None:
        self._cluster = cluster
        self._loop = cluster.loop
        self._ledger = ledger
        self._rng = rng
        self._lease_seconds = lease_seconds
        self._record = record

    async def run(self) -> None:
        """Act until cancelled."""
        while True:
            await asyncio.sleep(self._rng.expovariate(1) * 0.3 * self._lease_seconds)
            action = self._rng.choice(_ACTIONS)
            grants = [each for each in self._ledger.live_grants if each.request.agent_id != SERVICE]
            if action == "extension":
                grants = [each for each in grants if each.ends_ms]
            if grants:
                self._start(action, self._rng.choice(grants))

    def race_with(self, allocation_id: int) -> None:
        """Move or end a grant that its holder is about to release or change."""
        action = self._rng.choice(("migration", "migration", "termination"))
        grant = self._ledger.grants[allocation_id]
        self._loop.call_soon(self._start, action, grant, context=contextvars.Context())

    def _start(self, action: str, grant: Grant) -> None:
        self._record(f"operator-{action}", f"{grant.request.agent_id} {grant.id}")
        self._loop.create_task(getattr(self, f"_{action}")(grant))

    async def _renewal(self, grant: Grant, extension_ms: int = 0) -> None:
        event = grant.event
        renewal = Renew(grant.id, event.token, event.agent_id, extension_ms)
        await self._cluster.submit(renewal, event.principal)

    async def _extension(self, grant: Grant) -> None:
        """Extend a grant just before its end, so that its holder has had no renewal since."""
        await asyncio.sleep((grant.ends_ms - self._now_ms()) / 1000 - 0.1)
        await self._renewal(grant, round(1000 * self._lease_seconds))

    async def _migration(self, grant: Grant) -> None:
        await self._cluster.submit(Migrate(grant.id, grace_ms=self._draw_grace_ms()))

    async def _drain(self, grant: Grant) -> None:
        if node_id := grant.event.node_id:
            deadline_ms = self._now_ms() + max(self._draw_grace_ms(), 100)
            await self._cluster.submit(Drain(node_id, deadline_ms, moves=True))
            await asyncio.sleep(2 * self._lease_seconds)
            while await self._cluster.submit(Uncordon(node_id)) is None:  # noqa: ASYNC110
                await asyncio.sleep(1)

    async def _termination(self, grant: Grant) -> None:
        waiting = [each.id for each in self._ledger.requests.values() if each.waiting_count]
        subject = self._rng.choice(waiting) if waiting and self._rng.happens(0.3) else grant.id
        await self._cluster.submit(Terminate(subject, "test"))

    def _draw_grace_ms(self) -> int:
        return round(1000 * self._rng.choice(_GRACE_LEASES) * self._lease_seconds)

    def _now_ms(self) -> int:
        return WALL_START_MS + round(1000 * self._loop.now)
