"""The Simulation service. The steps run in the query worker (`worker/whatif.py`)."""

from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import simulation_pb2
from raftalloc.core.quota.earlier_spending import may_have_spent
from raftalloc.errors import Overloaded
from raftalloc.server.convert import whatif
from raftalloc.server.past_spending import NewBudget, Totals, read_totals
from raftalloc.server.servicers.historical import parse_read_point
from raftalloc.server.servicers.new_budgets import WAIT_SECONDS

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import HistoricalReads
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.service.fsm.engine import Engine

PATH: Final = "/raftalloc.api.v1.Simulation/WhatIf"


class SimulationServicer:
    """See protos/raftalloc/api/v1/simulation.proto."""

    def __init__(
        self, *, engine: Engine, historical: HistoricalReads, rollups: RollupReads
    ) -> None:
        self._engine = engine
        self._historical = historical
        self._rollups = rollups

    async def WhatIf(
        self, request: simulation_pb2.WhatIfRequest, call: Call
    ) -> simulation_pb2.WhatIfResponse:
        """Simulate from the current state or a past one.

        The query worker cannot read the rollups. If the steps add budgets, they therefore run again
        with the earlier spending of those.
        """
        whatif.check_step_count(request.steps)
        at = parse_read_point(request)
        known: list[tuple[int, NewBudget, Totals]] = []
        is_incomplete = False
        while True:
            data, missing = await self._historical.simulate(at, request, known, call)
            response = simulation_pb2.WhatIfResponse.FromString(data)
            if not missing:
                response.has_incomplete_budgets = is_incomplete
                return response
            steps = [(row, NewBudget.unpack(budget)) for row, budget in missing]
            totals = {budget: [0] * len(budget.starts) for _, budget in steps}
            try:
                totals |= await self._read(list(totals), response.at_ms, call)
            except Overloaded, TimeoutError:
                is_incomplete = True
            known += [(row, budget, totals[budget]) for row, budget in steps]

    async def _read(
        self, budgets: list[NewBudget], until_ms: int, call: Call
    ) -> dict[NewBudget, Totals]:
        state = self._engine.state
        if not may_have_spent(state):
            return {}
        seconds = min(WAIT_SECONDS, (call.timeout_seconds or WAIT_SECONDS) / 2)
        run_task = partial(self._rollups.run_in_scope, call.scope, seconds)
        return await read_totals(state, budgets, until_ms, run_task)
