"""Run what-if simulations on a fork of the query worker's state."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import simulation_pb2
from raftalloc.core.model import records
from raftalloc.core.model.commands import Allocate, Migrate
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import Grants
from raftalloc.core.query.rejection_details import as_told
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import explain, requests, responses, whatif
from raftalloc.server.convert.events import event_message
from raftalloc.server.convert.responses import allocate_response
from raftalloc.server.status import rejection_message
from raftalloc.service.fsm.engine import spoken_of
from raftalloc.service.leader.proposer import Answer
from raftalloc.service.reads.whatif import Fork, TooMuch
from raftalloc.service.watch.subscriptions import Seen

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import allocator_pb2, usage_pb2
    from raftalloc.core.model.commands import Asked
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.placement import Preference
    from raftalloc.server.rpc import Call
    from raftalloc.server.worker.state import StillState
    from raftalloc.service.reads.whatif import Taken

EVENTS_SHOWN_MAX: Final = 100
QUEUE_SHOWN_MAX: Final = 1_000
WAITING_MAX: Final = 1 << 20


class WhatIfServicer:
    """Serves Simulation/WhatIf without modifying the worker's state."""

    def __init__(self, still: StillState, *, default_policy: Preference) -> None:
        self._still = still
        self._default_policy = default_policy

    async def WhatIf(
        self, request: simulation_pb2.WhatIfRequest, call: Call
    ) -> simulation_pb2.WhatIfResponse:
        """Run the steps in order. Raises InvalidRequest naming the invalid step."""
        requests.no_surplus(request)
        whatif.check_count(request.steps)
        state = self._still.state
        fork = Fork(state, now_ms=self._still.now_ms())
        run = _Run(fork, self._default_policy, call.principal)
        response = simulation_pb2.WhatIfResponse(index=state.index, at_ms=fork.now_ms)
        response.before.CopyFrom(_utilization(fork))
        before = _queue(state)
        for row, step in enumerate(request.steps):
            response.outcomes.append(run.take(row, step))
        response.end_ms = fork.now_ms
        response.after.CopyFrom(_utilization(fork))
        changes = _changes(before, _queue(fork.state))
        response.queue.extend(changes[:QUEUE_SHOWN_MAX])
        response.queue_count = len(changes)
        response.event_counts.update(run.counts)
        return response


class _Run:
    """Runs the steps of one simulation and counts their events."""

    def __init__(self, fork: Fork, default_policy: Preference, principal: str) -> None:
        self.counts: Counter[str] = Counter()
        self._fork = fork
        self._principal = principal
        self._steps = whatif.Steps(default_policy=default_policy, principal=principal)

    def take(self, row: int, step: simulation_pb2.WhatIfStep) -> simulation_pb2.WhatIfOutcome:
        """Run one step. Errors have a full path, such as `steps[3].allocate.resources.cpu`."""
        field = f"steps[{row}]"
        try:
            name = whatif.name_of(step)
            field = f"{field}.{name}"
            if name == whatif.ADVANCE:
                field = f"steps[{row}]"
                return self._told(self._fork.advance(_length_ms(step)))
            asked = self._steps.asked(step, self._fork.state)
            return self._answered(asked, self._fork.ask(asked))
        except InvalidRequest as error:
            raise InvalidRequest(f"{field}.{error.field}", error.problem, error.remedy) from error
        except TooMuch as error:
            remedy = "use a shorter advance, smaller requests or fewer steps"
            raise InvalidRequest(field, str(error), remedy) from error

    def _answered(self, asked: Asked, taken: Taken) -> simulation_pb2.WhatIfOutcome:
        """Build a command's outcome, explaining a blocked allocation or migration."""
        message, outcome, state = self._told(taken), taken.outcome, self._fork.state
        assert outcome is not None, "a command step must have an outcome"
        if isinstance(asked.command, Allocate):
            granted = Grants.of(state, [[spoken_of(asked.command, outcome)]])
            answer = Answer((outcome,), taken.index, taken.at_ms, granted)
            message.allocated.CopyFrom(allocate_response(state, asked, answer, 0))
            why = self._why(asked.command, outcome)
            if why is not None:
                message.why.CopyFrom(why)
        elif outcome.rejection is not None:
            message.rejected.CopyFrom(rejection_message(as_told(state, asked, outcome.rejection)))
            if isinstance(asked.command, Migrate):
                why = explain.of_move(state, asked.command, state.index)
                if why is not None:
                    message.why.CopyFrom(why)
        message.subject = outcome.subject
        return message

    def _why(
        self, command: Allocate, outcome: records.Outcome
    ) -> allocator_pb2.ExplainResponse | None:
        """Explain a queued or rejected request, or return None if it was granted."""
        state = self._fork.state
        if outcome.status == records.QUEUED:
            return explain.of_waiting(state, outcome.subject, state.index)
        if outcome.status == records.REJECTED:
            return explain.of_request(state, command, self._principal, state.index)
        return None

    def _told(self, taken: Taken) -> simulation_pb2.WhatIfOutcome:
        """Count a step's events and return an outcome with the first `EVENTS_SHOWN_MAX`."""
        self.counts.update(type(item.event).__name__ for _, _, item in taken.happened)
        events, last, sequence = [], 0, 0
        for index, at_ms, item in taken.happened[:EVENTS_SHOWN_MAX]:
            sequence = sequence + 1 if index == last else 0
            last = index
            events.append(event_message(Seen(index, sequence, at_ms, item.event)))
        return simulation_pb2.WhatIfOutcome(
            at_ms=taken.at_ms, events=events, events_count=len(taken.happened)
        )


def _length_ms(step: simulation_pb2.WhatIfStep) -> int:
    if step.advance_ms == 0:
        raise InvalidRequest("advance_ms", "must not be 0", "use a positive duration")
    return validation.duration_ms("advance_ms", step.advance_ms)


def _utilization(fork: Fork) -> usage_pb2.UtilizationResponse:
    return responses.utilization(views.utilization(fork.state), fork.state.index, fork.now_ms)


def _queue(state: State) -> Mapping[int, tuple[str, int]]:
    """Map each pending request id to (agent id, queue position)."""
    rows = views.waiting_requests(state, limit=WAITING_MAX)
    return {row.request_id: (row.agent_id, row.position) for row in rows}


def _changes(
    before: Mapping[int, tuple[str, int]], after: Mapping[int, tuple[str, int]]
) -> list[simulation_pb2.QueueChange]:
    """List the requests whose queue position changed, ordered by id."""
    changes = []
    for request_id in sorted(before.keys() | after.keys()):
        agent_id, old = before.get(request_id, ("", 0))
        agent_after, new = after.get(request_id, (agent_id, 0))
        if old != new:
            changes.append(
                simulation_pb2.QueueChange(
                    request_id=request_id,
                    agent_id=agent_after,
                    position_before=old,
                    position_after=new,
                )
            )
    return changes
