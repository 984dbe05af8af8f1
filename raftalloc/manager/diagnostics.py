"""The read-only diagnostic methods of `ResourceManager`."""

from raftalloc.api.v1 import allocator_pb2, simulation_pb2
from raftalloc.client.model.requests import ResourceRequest
from raftalloc.manager.base import ManagerBase
from raftalloc.values.numbers import check_integer
from raftalloc.values.times import Timestamp, parse_index_or_time


class DiagnosticsMixin(ManagerBase):
    """Mixin that provides `explain` and `what_if`."""

    async def explain(
        self, what: ResourceRequest | int, *, at: int | Timestamp | None = None
    ) -> allocator_pb2.ExplainResponse:
        """Explain why a request is pending, granted or preempted, or evaluate a new one.

        Args:
            what: The ID of a submitted request, or a request to evaluate without submitting it.
            at: Log index or timestamp to read at. Defaults to the current state.

        Returns:
            A protobuf message. For a blocked request, it lists each blocker with its amounts, a
            minimal change that would unblock the request, and the estimated start time.

        Raises:
            Rejected: `UNKNOWN_ALLOCATION` if the ID is not found.
            Compacted: `at` is older than the retained history.
        """
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = allocator_pb2.ExplainRequest(at_index=at_index, at_time_ms=at_time_ms)
        if isinstance(what, ResourceRequest):
            request.request.CopyFrom(what.to_message())
        else:
            request.request_id = check_integer(what, field="what")
        return await self._client.allocator.explain(request)

    async def what_if(
        self,
        *steps: ResourceRequest | simulation_pb2.WhatIfStep,
        at: int | Timestamp | None = None,
    ) -> simulation_pb2.WhatIfResponse:
        """Simulate a sequence of steps on a copy of the state, without changing the cluster.

        Args:
            *steps: Steps to apply in order: a `ResourceRequest` to allocate, or a message such as
                `WhatIfStep(lose_node="n1")` or `WhatIfStep(advance_ms=3_600_000)`.
            at: Log index or timestamp to start from. Defaults to the current state.

        Returns:
            A protobuf message with one entry in `outcomes` per step.

        Raises:
            Compacted: `at` is older than the retained history.
        """
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = simulation_pb2.WhatIfRequest(at_index=at_index, at_time_ms=at_time_ms)
        for step in steps:
            if isinstance(step, ResourceRequest):
                request.steps.add(allocate=step.to_message())
            else:
                request.steps.append(step)
        return await self._client.simulation.what_if(request)
