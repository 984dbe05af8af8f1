"""The Pools service: shared, dedicated and elastic pools."""

from copy import copy
from typing import TYPE_CHECKING

from raftalloc.api.v1 import pools_pb2
from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import pools as views
from raftalloc.server import validation
from raftalloc.server.convert import pools
from raftalloc.server.status import rejection_to_error

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine


class PoolsServicer:
    """See protos/raftalloc/api/v1/pools.proto. The writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer, clock: ClusterClock) -> None:
        self._engine = engine
        self._clock = clock
        writer.add_handlers(self, "Pools")

    async def GetPool(
        self, request: pools_pb2.GetPoolRequest, call: Call
    ) -> pools_pb2.GetPoolResponse:
        """Return a pool with its members."""
        name = validation.required_name("name", request.name)
        state = self._state_now()
        found = views.pools(state, name)
        view = call.view(state)
        if not found or (view and not view.sees_pool(name)):
            raise rejection_to_error(Rejection(rejections.UNKNOWN_POOL, "name", name))
        return pools.get_pool_response(found[0], state)

    async def ListPools(
        self, request: pools_pb2.ListPoolsRequest, call: Call
    ) -> pools_pb2.ListPoolsResponse:
        """List all pools."""
        state = self._state_now()
        found = views.pools(state)
        if view := call.view(state):
            found = [each for each in found if view.sees_pool(each.definition.name)]
        return pools_pb2.ListPoolsResponse(
            pools=[pools.pool_to_proto(each) for each in found], index=self._engine.index
        )

    def _state_now(self) -> State:
        """Return a view at the current time: deadlines of nodes pass without a log entry."""
        view = copy(self._engine.state)
        view.now_ms = max(view.now_ms, self._clock.now_ms())
        return view
