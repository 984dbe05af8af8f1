"""The `Reservation` handle returned by `ResourceManager`."""

from collections.abc import Mapping
from datetime import datetime

from raftalloc.api.v1 import reservations_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.rollback import Rollbacks
from raftalloc.client.model.requests import Priority, check_int
from raftalloc.client.model.reservations import Occurrence
from raftalloc.client.model.results import Refusal
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.values.numbers import parse_number
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.times import to_datetime


async def find_id(client: Client, reference: int | str) -> int:
    """Return the ID for an ID, a `NAME` or a `QUOTA/NAME`. Raises Rejected or InvalidRequest."""
    if isinstance(reference, str) and reference.isdecimal():
        reference = int(parse_number(reference, field="reservation"))
    if not isinstance(reference, str):
        return check_int(reference, "reservation", 1, (1 << 63) - 1)
    listed = await client.reservations.list(reservations_pb2.ListReservationsRequest())
    named = {f"{each.agent_type}/{each.name}": each for each in listed.reservations if each.name}
    found = [key for key, each in named.items() if reference in (key, each.name)]
    if not found:
        message = f"reservation {reference!r:.80} not found"
        raise Rejected("UNKNOWN_RESERVATION", message, remedy="see `raftalloc reservation list`")
    if len(found) > 1:
        problem = f"several quotas have a reservation named {reference}"
        raise InvalidRequest("reservation", problem, f"use one of {', '.join(found)}")
    return named[found[0]].id


class Reservation:
    """The result of reserving resources for a time window, on a schedule or on a condition.

    Attributes:
        success: Whether the reservation was accepted. For a series, also check `occurrences`.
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
        self._id = self._message.id  # A triggered reservation's booking has another ID.
        self.success = message is not None
        self.refusal = refusal
        self.reason = "" if refusal is None else str(refusal)

    @property
    def id(self) -> int:
        """The ID to pass as `ResourceRequest.reservation_id`; 0 if rejected."""
        return self._id

    @property
    def name(self) -> str:
        """The name to pass as `ResourceRequest.reservation`; empty if it has none."""
        return self._message.name

    @property
    def earliest_start(self) -> datetime | None:
        """If it was rejected but a later window fits, the start of that window; otherwise None."""
        return to_datetime(self.refusal.numbers.get("earliest_start", 0)) if self.refusal else None

    @property
    def state(self) -> str:
        """The state as of booking or `refresh`; empty if rejected.

        A window is BOOKED, OPEN, ENDED or BROKEN. A series is RECURRING. A reservation with a
        condition is CONDITIONAL until it fires, then TRIGGERED until a window is booked.
        """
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
        """Whole units (cores, GB) by kind: the total of all nodes once booked, otherwise per node."""
        return vector_to_whole_units(self._message.resources)

    @property
    def node_id(self) -> str:
        """The assigned node; empty if there is none or there are several. See `node_ids`."""
        return self._message.node_id

    @property
    def node_ids(self) -> tuple[str, ...]:
        """All nodes that are assigned so far."""
        parts = self._message.nodes or [self._message]
        return tuple(part.node_id for part in parts if part.node_id)

    @property
    def pool(self) -> str:
        """The pool that it is restricted to, if any."""
        return self._message.pool

    @property
    def shared_with(self) -> tuple[str, ...]:
        """The quota subtrees whose requests draw from it without naming it."""
        return tuple(self._message.shared_with)

    @property
    def occurrences(self) -> tuple[Occurrence, ...]:
        """The windows of a series within the horizon, or the failed booking of a trigger."""
        return tuple(
            Occurrence(to_datetime(each.start_ms), each.reservation_id, each.code)
            for each in self._message.template.occurrences
        )

    @property
    def expires_at(self) -> datetime | None:
        """When a conditional reservation that is not booked yet expires; otherwise None."""
        return to_datetime(self._message.template.expires_ms)

    @property
    def suppliers(self) -> Mapping[str, str]:
        """The node or provider that will supply each resource kind; empty with several nodes."""
        return dict(self._message.suppliers)

    @property
    def start_time(self) -> datetime | None:
        """When the window opens; None if rejected, recurring or waiting for its condition."""
        return to_datetime(self._message.start_ms)

    @property
    def end_time(self) -> datetime | None:
        """When the window closes and its allocations end; None if it is standing or has no start."""
        return to_datetime(self._message.end_ms)

    def __bool__(self) -> bool:
        return self.success

    def __repr__(self) -> str:
        if not self.success:
            return f"Reservation(success=False, reason={self.reason!r})"
        when = (
            f"{self.start_time} .. {self.end_time or 'no end'}" if self.start_time else self.state
        )
        return f"Reservation(id={self.id}, {when}, {self.resources or 'whole nodes'})"

    async def refresh(self) -> None:
        """Fetch the current state, placement and risk. Does nothing if it was rejected."""
        if self.success:
            request = reservations_pb2.GetReservationRequest(id=self.id)
            self._message = (await self._client.reservations.get(request)).reservation

    async def cancel(self) -> None:
        """Cancel the reservation and end its allocations. Does nothing if it was rejected.

        Those with a lease, and other principals', first get a notice and the grace period.
        Cancelling a series cancels all its occurrences.

        Raises:
            Rejected: The cluster rejected the cancellation.
        """
        if self.success:
            request = reservations_pb2.CancelReservationRequest(id=self.id)
            await self._client.reservations.cancel(request)


async def discard_reservation(rollbacks: Rollbacks, reservation: Reservation) -> None:
    """Cancel a new reservation that its caller missed, unless it can be found by its name."""
    if reservation.success and not reservation.name:
        response = reservations_pb2.ReserveResponse(reservation=reservation._message)
        rollbacks.undo_reservation(reservation.workflow_id, Receipt(response=response))
