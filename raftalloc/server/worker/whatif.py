"""Run what-if simulations on a fork of the query worker's state."""

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.api.v1 import simulation_pb2
from raftalloc.core.access.owners import Owner, event_owner, find_current_owner
from raftalloc.core.access.tenant_events import redact_rejection_event, visible_event, work_id
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model import records
from raftalloc.core.model.commands import Allocate, CommandEnvelope, Migrate, Origin
from raftalloc.core.model.events import Event, Refused
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import Grants
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.server import validation
from raftalloc.server.auth.simulation import check_simulated
from raftalloc.server.budget_warnings import BudgetWatch
from raftalloc.server.convert import explain, responses, whatif
from raftalloc.server.convert.costs import to_set_prices
from raftalloc.server.convert.events import event_to_proto
from raftalloc.server.convert.pools import move_nodes_response
from raftalloc.server.convert.quotas import usage_to_proto
from raftalloc.server.convert.responses import allocate_response
from raftalloc.server.convert.write_rpcs import drain_response, terminate_response
from raftalloc.server.edits.prices.context import edit_time_ms, has_usage
from raftalloc.server.edits.prices.resolve import resolve_prices
from raftalloc.server.status import rejection_to_proto
from raftalloc.server.worker.simulated_budgets import SimulatedBudgets
from raftalloc.service.fsm.engine import affected_ids
from raftalloc.service.leader.proposer import ProposalResult
from raftalloc.service.reads.whatif import Fork, TooMuch
from raftalloc.service.watch.subscriptions import LoggedEvent

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.api.v1 import allocator_pb2, analytics_pb2, usage_pb2
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.placement import DefaultPolicy
    from raftalloc.server.rpc import Call
    from raftalloc.service.reads.whatif import StepResult

EVENTS_SHOWN_MAX: Final = 100
QUEUE_SHOWN_MAX: Final = 1_000
WAITING_MAX: Final = 1 << 20


def simulate(
    state: State,
    now_ms: int,
    data: bytes,
    known: Sequence[Any],
    default_policy: DefaultPolicy,
    call: Call,
) -> bytes:
    """Run the steps of a serialized request in order, on a fork. Raises InvalidRequest naming a step.

    `known` is the input of `SimulatedBudgets`. Return the response, packed with what that was missing.
    """
    request = simulation_pb2.WhatIfRequest.FromString(data)
    whatif.check_step_count(request.steps)
    fork = Fork(state, now_ms=now_ms)
    budgets = SimulatedBudgets(fork, known)
    run = _Simulation(fork, state, budgets, default_policy, call)
    response = simulation_pb2.WhatIfResponse(index=state.index, at_ms=fork.now_ms)
    response.before.CopyFrom(_utilization(fork))
    before = _queue_positions(state, call)
    watch = BudgetWatch(state, call.scope)
    for row, step in enumerate(request.steps):
        response.outcomes.append(run.run_step(row, step))
    response.budget_warnings.extend(watch.describe(fork.state))
    response.end_ms = fork.now_ms
    response.after.CopyFrom(_utilization(fork))
    changes = _queue_changes(before, _queue_positions(fork.state, call))
    response.queue.extend(changes[:QUEUE_SHOWN_MAX])
    response.queue_count = len(changes)
    response.event_counts.update(run.counts)
    return bytes(msgpack.packb((response.SerializeToString(), budgets.missing)))


class _Simulation:
    """Runs the steps of one simulation and counts their events."""

    def __init__(
        self,
        fork: Fork,
        initial: State,
        budgets: SimulatedBudgets,
        default_policy: DefaultPolicy,
        call: Call,
    ) -> None:
        self.counts: Counter[str] = Counter()
        self._fork = fork
        self._initial = initial
        self._budgets = budgets
        self._call = call
        self._owners: dict[int, Owner] = {}
        self._converter = whatif.StepConverter(
            default_policy=default_policy, principal=call.principal, within=call.scope.confined_to
        )

    def run_step(self, row: int, step: simulation_pb2.WhatIfStep) -> simulation_pb2.WhatIfOutcome:
        """Run one step. Errors have a full path, such as `steps[3].allocate.resources.cpu`."""
        field = f"steps[{row}]"
        try:
            name = whatif.step_name(step)
            field = f"{field}.{name}"
            if name == whatif.ADVANCE:
                field = f"steps[{row}]"
                return self._record_events(self._fork.advance(_parse_advance_ms(step)))
            if name == "edit_prices":
                envelope = self._edit_prices(step.edit_prices)
            else:
                envelope = self._converter.to_envelope(step, self._fork.state)
            if isinstance(envelope.command, FireTrigger):
                confined = replace(envelope.command, quotas=self._call.scope.quotas)
                envelope = replace(envelope, command=confined)
            check_simulated(self._call, self._fork.state, envelope.command)
            result = self._budgets.submit(row, envelope)
            message = self._command_outcome(envelope, result)
            if result.outcome and not result.outcome.rejection:
                self._add_response(message, step, result.outcome)
            return message
        except InvalidRequest as error:
            raise InvalidRequest(f"{field}.{error.field}", error.problem, error.remedy) from error
        except Forbidden as error:
            raise Forbidden(f"{field}.{error}") from error
        except TooMuch as error:
            remedy = "use a shorter advance, smaller requests or fewer steps"
            raise InvalidRequest(field, str(error), remedy) from error

    def _add_response(
        self,
        message: simulation_pb2.WhatIfOutcome,
        step: simulation_pb2.WhatIfStep,
        outcome: records.Outcome,
    ) -> None:
        """Add the result of an accepted command, with the code that builds the real one."""
        state = self._fork.state
        match whatif.step_name(step):
            case "move_nodes":
                message.moved.CopyFrom(move_nodes_response(step.move_nodes, outcome, state))
            case "terminate":
                message.terminated.CopyFrom(terminate_response(step.terminate, outcome, state))
            case "drain":
                message.drained.CopyFrom(drain_response(step.drain, outcome, state))
            case "apply_quotas":
                for node in step.apply_quotas.nodes:
                    is_wanted = node.allowance.budgets and self._call.scope.covers(state, node.name)
                    if is_wanted and (quota := views.quota(state, node.name)):
                        message.quotas.append(usage_to_proto(quota))

    def _edit_prices(self, request: analytics_pb2.EditPricesRequest) -> CommandEnvelope:
        """Merge a patch with the price list, as the leader would at the simulated time."""
        if not request.HasField("patch"):
            raise InvalidRequest("patch", "is required", "name the prices to change")
        state = self._fork.state
        result = resolve_prices(
            request.patch,
            state.prices,
            edit_time_ms(state, self._fork.now_ms),
            has_usage=has_usage(state),
            has_layers=state.rules.layered_prices,
        )
        return CommandEnvelope(to_set_prices(result.prices), Origin(self._call.principal))

    def _command_outcome(
        self, envelope: CommandEnvelope, step_result: StepResult
    ) -> simulation_pb2.WhatIfOutcome:
        """Build a command's outcome, explaining a blocked allocation or migration."""
        message = self._record_events(step_result)
        outcome = step_result.outcome
        state = self._fork.state
        assert outcome is not None, "a command step must have an outcome"
        if isinstance(envelope.command, Allocate):
            granted = Grants.capture(state, [[affected_ids(envelope.command, outcome)]])
            result = ProposalResult((outcome,), step_result.index, step_result.at_ms, granted)
            message.allocated.CopyFrom(allocate_response(state, envelope, result, 0))
            explanation = self._explain(envelope.command, outcome)
            if explanation is not None:
                message.why.CopyFrom(explanation)
        elif outcome.rejection is not None:
            message.rejected.CopyFrom(
                rejection_to_proto(add_rejection_details(state, envelope, outcome.rejection))
            )
            if isinstance(envelope.command, Migrate):
                explanation = explain.for_migration(state, envelope.command, state.index)
                if explanation is not None:
                    message.why.CopyFrom(explanation)
        message.subject = outcome.subject
        return message

    def _explain(
        self, command: Allocate, outcome: records.Outcome
    ) -> allocator_pb2.ExplainResponse | None:
        """Explain a queued or rejected request, or return None if it was granted."""
        state = self._fork.state
        view = self._call.view(state)
        if outcome.status == records.QUEUED:
            return explain.for_pending(state, outcome.subject, state.index, view)
        if outcome.status == records.REJECTED:
            return explain.for_request(state, command, self._call.principal, state.index, view)
        return None

    def _record_events(self, step_result: StepResult) -> simulation_pb2.WhatIfOutcome:
        """Count a step's events and return an outcome with the first `EVENTS_SHOWN_MAX`."""
        events = []
        last = 0
        sequence = 0
        view = self._call.view(self._fork.state)
        for index, at_ms, item in step_result.events:
            sequence = sequence + 1 if index == last else 0
            last = index
            if event := self._visible_event(view, item.event) if view else item.event:
                events.append(LoggedEvent(index, sequence, at_ms, event))
        self.counts.update(type(item.event).__name__ for item in events)
        return simulation_pb2.WhatIfOutcome(
            at_ms=step_result.at_ms,
            events=map(event_to_proto, events[:EVENTS_SHOWN_MAX]),
            events_count=len(events),
        )

    def _visible_event(self, view: TenantView, event: Event) -> Event | None:
        if isinstance(event, Refused):  # Only the caller's own steps are rejected.
            return redact_rejection_event(event)
        if owner := event_owner(event):
            self._owners[work_id(event)] = owner

        def sees_id(subject_id: int) -> bool:
            owner = self._owners.get(subject_id) or find_current_owner(self._initial, subject_id)
            return view.sees_owner(owner)

        return visible_event(view, event, sees_id)


def _parse_advance_ms(step: simulation_pb2.WhatIfStep) -> int:
    if step.advance_ms == 0:
        raise InvalidRequest("advance_ms", "must not be 0", "use a positive duration")
    return validation.duration_ms("advance_ms", step.advance_ms)


def _utilization(fork: Fork) -> usage_pb2.UtilizationResponse:
    return responses.utilization_to_proto(
        views.utilization(fork.state), fork.state.index, fork.now_ms
    )


def _queue_positions(state: State, call: Call) -> Mapping[int, tuple[str, int]]:
    """Map each pending request id to (agent id, queue position)."""
    rows = views.pending_requests(state, limit=WAITING_MAX, view=call.view(state))
    return {row.request_id: (row.agent_id, row.position) for row in rows}


def _queue_changes(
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
