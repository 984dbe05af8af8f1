"""Pool operations that take more than one plain call."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import pools_pb2, simulation_pb2
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.client.model.pools import PoolChange

UPDATE_ATTEMPTS_MAX: Final = 5
DRY_RUN_TIMEOUT_S: Final = 60.0


async def create(client: Client, name: str, change: PoolChange) -> pools_pb2.SetPoolResponse:
    """Define a pool that has no definition yet."""
    spec = change.apply(pools_pb2.PoolSpec(name=name))
    return await client.pools.set_pool(pools_pb2.SetPoolRequest(spec=spec))


async def update(client: Client, name: str, change: PoolChange) -> pools_pb2.SetPoolResponse:
    """Apply a change to the current definition, starting over if another writer gets in between."""
    attempts = 0
    while True:
        current = (await client.pools.get_pool(pools_pb2.GetPoolRequest(name=name))).pool
        request = pools_pb2.SetPoolRequest(spec=change.apply(current.spec), version=current.version)
        try:
            return await client.pools.set_pool(request)
        except Rejected as error:
            attempts += 1
            if error.code not in ("POOL_CHANGED", "POOL_EXISTS") or attempts == UPDATE_ATTEMPTS_MAX:
                raise


async def simulate_move(
    client: Client, request: pools_pb2.MoveNodesRequest, *, timeout: float = DRY_RUN_TIMEOUT_S
) -> simulation_pb2.WhatIfOutcome:
    """Run a move on a copy of the state. Raises `Rejected` if the real move would."""
    steps = [simulation_pb2.WhatIfStep(move_nodes=request)]
    response = await client.simulation.what_if(
        simulation_pb2.WhatIfRequest(steps=steps), timeout=timeout
    )
    (outcome,) = response.outcomes
    if outcome.HasField("rejected"):
        why = outcome.rejected
        raise Rejected(
            why.code, why.message, field=why.field, remedy=why.remedy, numbers=dict(why.numbers)
        )
    return outcome
