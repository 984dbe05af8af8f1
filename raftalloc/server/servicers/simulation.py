"""The Simulation service. The steps run in the query worker (`worker/whatif.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import simulation_pb2
from raftalloc.server.convert import whatif
from raftalloc.service.reads.past_states import LogPosition

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import HistoricalReads

PATH: Final = "/raftalloc.api.v1.Simulation/WhatIf"


class SimulationServicer:
    """See protos/raftalloc/api/v1/simulation.proto."""

    def __init__(self, *, historical: HistoricalReads) -> None:
        self._historical = historical

    async def WhatIf(
        self, request: simulation_pb2.WhatIfRequest, call: Call
    ) -> simulation_pb2.WhatIfResponse:
        """Simulate from the current state. Historical calls go directly to the worker."""
        whatif.check_step_count(request.steps)
        return await self._historical.read(
            LogPosition(), PATH, request, simulation_pb2.WhatIfResponse, call
        )
