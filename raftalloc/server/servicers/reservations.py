"""The Reservations service: hold capacity for a future time window."""

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.api.v1 import reservations_pb2
from raftalloc.core.access.targets import Target
from raftalloc.core.decide.reservations.templates import to_command
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.access import TERMINATE
from raftalloc.core.model.commands import CommandEnvelope
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.reservations.definitions import find_definition
from raftalloc.errors import OutcomeUnknown, Unavailable
from raftalloc.server import validation
from raftalloc.server.auth.reservations import confine_reservation
from raftalloc.server.convert import reservations
from raftalloc.server.status import rejection_to_error
from raftalloc.service import series

if TYPE_CHECKING:
    from raftalloc.core.model.events import ReservationDefined
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine


class ReservationsServicer:
    """See protos/raftalloc/api/v1/reservations.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer) -> None:
        self._engine = engine
        self._writer = writer
        writer.add_handlers(self, "Reservations")

    async def Reserve(
        self, request: reservations_pb2.ReserveRequest, call: Call
    ) -> reservations_pb2.ReserveResponse:
        """Book a reservation, define a template, or change either."""
        command = reservations.match_quota(self._engine.state, request, call.scope.confined_to)
        if old := self._find_definition(command.changed_id, call):
            command = reservations.match_changed(command, request, old)
        command = confine_reservation(self._engine.state, call.authority, command)
        if (command.name or command.changed_id) and call.authority.also_has(
            self._engine.state, TERMINATE, Target("name", command.agent_type)
        ):
            command = replace(command, overrides_owner=True)
        outcome = await self._writer.execute(command, request.idempotency, call)
        if command.cron:
            await self._book_first_occurrences(outcome.subject, call)
        return reservations.reserve_response(request, outcome, self._engine.state)

    def _find_definition(self, reservation_id: int, call: Call) -> ReservationDefined | None:
        state = self._engine.state
        old = find_definition(state, reservation_id) if reservation_id else None
        view = call.view(state)
        return old if old and (view is None or view.sees_id(reservation_id)) else None

    async def _book_first_occurrences(self, reservation_id: int, call: Call) -> None:
        """Let the response list them. If this fails, the leader's ticker books them."""
        state = self._engine.state
        template = state.templates.by_id.get(reservation_id)
        if template and (extension := series.extension(state, template, state.now_ms)):
            with suppress(Unavailable, OutcomeUnknown):
                await self._writer.submit([CommandEnvelope(extension)], call)

    async def Get(
        self, request: reservations_pb2.GetReservationRequest, call: Call
    ) -> reservations_pb2.GetReservationResponse:
        """Return a reservation that has not ended."""
        reservation_id = validation.required_id("id", request.id)
        found = reservations.find(self._engine.state, reservation_id)
        view = call.view(self._engine.state)
        if found is None or (view and not view.sees_id(reservation_id)):
            raise rejection_to_error(
                Rejection(rejections.UNKNOWN_RESERVATION, "id", str(reservation_id))
            )
        if defined := self._find_definition(reservation_id, call):
            found.definition.CopyFrom(reservations.definition_to_proto(to_command(defined)))
        return reservations_pb2.GetReservationResponse(reservation=found)

    async def List(
        self, request: reservations_pb2.ListReservationsRequest, call: Call
    ) -> reservations_pb2.ListReservationsResponse:
        """List reservations and templates."""
        state = self._engine.state
        workflow_id = validation.optional_name("workflow_id", request.workflow_id)
        found = reservations.find_all(state, workflow_id)
        if view := call.view(state):
            found = [each for each in found if view.sees_id(each.id)]
        return reservations_pb2.ListReservationsResponse(
            reservations=sorted(found, key=lambda each: each.id), index=self._engine.index
        )
