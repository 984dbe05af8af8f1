"""The `Reservation` handle returned by `ResourceManager`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import reservations_pb2
from raftalloc.client.model.requests import Priority
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.times import to_datetime

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from raftalloc.client.client import Client
    from raftalloc.client.model.results import Refusal


class Reservation:
    """The result of reserving resources for a time window.

    Attributes:
        success: Whether the reservation was booked.
        reason: Why it was rejected; otherwise empty.
        refusal: The structured form of `reason`, or None.
    """

    def __init__(
        self,
        client: Client,
        message: reservations_pb2.Reservation | None,
        refusal: Refusal | None = None,
    ) -> None:
        self._client = client
        self._message = message or reservations_pb2.Reservation()
        self.success = message is not None
        self.refusal = refusal
        self.reason = "" if refusal is None else str(refusal)

    @property
    def id(self) -> int:
        """The ID to pass as `ResourceRequest.reservation_id`; 0 if rejected."""
        return self._message.id

    @property
    def state(self) -> str:
        """BOOKED, OPEN, ENDED or BROKEN as of booking or `refresh`; empty if rejected."""
        name = reservations_pb2.Reservation.State.Name(self._message.state)
        return name.removeprefix("STATE_") if self.success else ""

    @property
    def risk_reason(self) -> str:
        """Why it was at risk at the last `refresh`, such as NODE_LOST; otherwise empty."""
        return self._message.risk_reason

    @property
    def workflow_id(self) -> str:
        """The workflow that the reservation is for."""
        return self._message.workflow_id

    @property
    def priority(self) -> Priority:
        """The requested priority."""
        return Priority(self._message.priority or Priority.MEDIUM)

    @property
    def resources(self) -> dict[str, int | float]:
        """Reserved amounts in whole units (cores, GB), by resource kind."""
        return vector_to_whole_units(self._message.resources)

    @property
    def node_id(self) -> str:
        """The assigned node; empty if all resources come from providers."""
        return self._message.node_id

    @property
    def suppliers(self) -> Mapping[str, str]:
        """The node or provider that will supply each resource kind."""
        return dict(self._message.suppliers)

    @property
    def start_time(self) -> datetime | None:
        """When the window opens; None if rejected."""
        return to_datetime(self._message.start_ms)

    @property
    def end_time(self) -> datetime | None:
        """When the window closes and its allocations end; None if rejected."""
        return to_datetime(self._message.end_ms)

    def __bool__(self) -> bool:
        return self.success

    def __repr__(self) -> str:
        if not self.success:
            return f"Reservation(success=False, reason={self.reason!r})"
        return f"Reservation(id={self.id}, {self.start_time} .. {self.end_time}, {self.resources})"

    async def refresh(self) -> None:
        """Fetch the current state, placement and risk. Does nothing if it was rejected."""
        if self.success:
            request = reservations_pb2.GetReservationRequest(id=self.id)
            self._message = (await self._client.reservations.get(request)).reservation

    async def cancel(self) -> None:
        """Cancel the reservation and end its allocations. Does nothing if it was rejected.

        Raises:
            Rejected: The cluster rejected the cancellation.
        """
        if self.success:
            request = reservations_pb2.CancelReservationRequest(id=self.id)
            await self._client.reservations.cancel(request)
