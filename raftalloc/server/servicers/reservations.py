"""The Reservations service: hold capacity for a future time window."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import reservations_pb2
from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import reservations as reservation_views
from raftalloc.server import validation
from raftalloc.server.convert import requests, responses
from raftalloc.server.status import rejection_to_error

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine


class ReservationsServicer:
    """See protos/raftalloc/api/v1/reservations.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer) -> None:
        self._engine = engine
        writer.add_handlers(self, "Reservations")

    async def Get(
        self, request: reservations_pb2.GetReservationRequest, call: Call
    ) -> reservations_pb2.GetReservationResponse:
        """Return a booked or open reservation."""
        requests.reject_unknown_fields(request)
        reservation_id = validation.required_id("id", request.id)
        found = reservation_views.reservation(self._engine.state, reservation_id)
        if found is None:
            raise rejection_to_error(
                Rejection(rejections.UNKNOWN_RESERVATION, "id", str(reservation_id))
            )
        return reservations_pb2.GetReservationResponse(
            reservation=responses.reservation_to_proto(found)
        )

    async def List(
        self, request: reservations_pb2.ListReservationsRequest, call: Call
    ) -> reservations_pb2.ListReservationsResponse:
        """List booked and open reservations."""
        requests.reject_unknown_fields(request)
        workflow_id = validation.optional_name("workflow_id", request.workflow_id)
        found = reservation_views.reservations(self._engine.state, workflow_id=workflow_id)
        return reservations_pb2.ListReservationsResponse(
            reservations=[responses.reservation_to_proto(record) for record in found],
            index=self._engine.index,
        )
