"""What ResourceManager can be asked about decisions: why, and what if. Neither changes anything."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import allocator_pb2, simulation_pb2
from raftalloc.client.model.requests import ResourceRequest
from raftalloc.client.model.times import Moment, index_or_ms

if TYPE_CHECKING:
    from raftalloc.client.client import Client


class Questions:
    """The part of ResourceManager that only asks."""

    @property
    def client(self) -> Client:
        """The API itself."""
        raise NotImplementedError

    async def explain(
        self, what: ResourceRequest | int, *, at: int | Moment | None = None
    ) -> allocator_pb2.ExplainResponse:
        """Why a request waits, was granted or preempted, by its id; or what would become of one that is not made.

        All that is in the way with its numbers, the least that would let it start, and when it would start. `at`: as
        the state was at an index or time. Raises Rejected (UNKNOWN_ALLOCATION), InvalidRequest, Compacted.
        """
        at_index, at_time_ms = index_or_ms(at, field="at")
        request = allocator_pb2.ExplainRequest(at_index=at_index, at_time_ms=at_time_ms)
        if isinstance(what, ResourceRequest):
            request.request.CopyFrom(what.to_message())
        else:
            request.request_id = what
        return await self.client.allocator.explain(request)

    async def what_if(
        self,
        *steps: ResourceRequest | simulation_pb2.WhatIfStep,
        at: int | Moment | None = None,
    ) -> simulation_pb2.WhatIfResponse:
        """What would come of these steps, on a copy of the state as it is, or was `at` an index or time.

        A ResourceRequest is asked; every other step is a WhatIfStep: `WhatIfStep(lose_node="n1")`,
        `WhatIfStep(advance_ms=3_600_000)`. Changes nothing. Raises InvalidRequest, Compacted.
        """
        at_index, at_time_ms = index_or_ms(at, field="at")
        request = simulation_pb2.WhatIfRequest(at_index=at_index, at_time_ms=at_time_ms)
        for step in steps:
            if isinstance(step, ResourceRequest):
                request.steps.add(allocate=step.to_message())
            else:
                request.steps.append(step)
        return await self.client.simulation.what_if(request)
