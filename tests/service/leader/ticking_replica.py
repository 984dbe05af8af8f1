"""A replica with a running ticker."""

from typing import TYPE_CHECKING

from raftalloc.core.query import views
from raftalloc.service.leader.ticker import Ticker
from tests.service.support.fakes import REPLICA_ID, Replica

if TYPE_CHECKING:
    pass


class TickingReplica(Replica):
    def __init__(self, **limits: int) -> None:
        super().__init__(**limits)
        self.ticker = Ticker(
            engine=self.engine,
            consensus=self.consensus,
            proposer=self.proposer,
            clock=self.clock,
            cluster_clock=self.cluster_clock,
            rules=self.rules,
            replica_id=REPLICA_ID,
            heartbeat_timeout_ms=1_000,
        )

    async def open(self) -> TickingReplica:
        await super().open()
        await self.ticker.start()
        return self

    async def close(self) -> None:
        await self.ticker.close()
        await super().close()

    def node_state(self, node_id: str) -> int:
        found = views.node(self.engine.state, node_id)
        assert found is not None
        return found.state
