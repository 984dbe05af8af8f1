"""The effect that an acknowledged write promises, and the effect that an event records, in comparable form."""

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.core.model import events as ev

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Effect(NamedTuple):
    """`token` is a grant's fencing token. A retry after the allocation has ended reports 0."""

    kind: str
    subject: int | str
    token: int = 0


_PROMISES: Final[dict[str, tuple[str, Callable[[Any, Any], int | str]]]] = {
    "ReleaseRequest": ("Released", lambda request, _: request.allocation_id),
    "RenewRequest": ("Renewed", lambda request, _: request.allocation_id),
    "ResizeRequest": ("Resized", lambda request, _: request.allocation_id),
    "MigrateRequest": ("Migrating", lambda request, _: request.allocation_id),
    "TerminateRequest": ("Terminated", lambda request, _: request.allocation_id),
    "ReportUseRequest": ("UseReported", lambda request, _: request.allocation_id),
    "CancelRequest": ("Withdrawn", lambda request, _: request.request_id),
    "ReserveRequest": ("Reserved", lambda _, response: response.reservation.id),
    "CancelReservationRequest": ("ReservationEnded", lambda request, _: request.id),
    "DelegateBudgetRequest": ("BudgetDelegated", lambda _, response: response.delegation_id),
    "ReturnBudgetRequest": ("DelegationEnded", lambda request, _: request.delegation_id),
    "IssueTokenRequest": ("TokenIssued", lambda _, response: response.token.id),
    "RevokeTokenRequest": ("TokenRevoked", lambda request, _: request.token_id),
    "RegisterNodeRequest": ("NodeRegistered", lambda request, _: request.node_id),
    "CordonRequest": ("NodeStateChanged", lambda request, _: request.node_id),
    "DrainRequest": ("NodeStateChanged", lambda request, _: request.node_id),
    "RemoveNodeRequest": ("NodeRemoved", lambda request, _: request.node_id),
    "SetQuotaRequest": ("QuotaSet", lambda request, _: request.agent_type),
    "DeleteQuotaRequest": ("QuotaDeleted", lambda request, _: request.agent_type),
    "SetPoolRequest": ("PoolSet", lambda request, _: request.spec.name),
}
"""By request type."""
_KINDS: Final = {kind for kind, _ in _PROMISES.values()} | {"Queued"}
_SUBJECT_FIELDS: Final = (
    "allocation_id", "request_id", "reservation_id", "delegation_id", "token_id", "node_id", "name",
)  # fmt: skip


def promised(request: Any, response: Any) -> Iterator[tuple[Effect, int]]:
    """Yield each effect that a response acknowledges, with the log index that it reports."""
    name = type(request).__name__
    if name == "AllocateRequest":
        for allocation in response.granted.allocations:
            yield Effect("Granted", allocation.id, allocation.fencing_token), response.index
        if response.HasField("queued"):
            yield Effect("Queued", response.queued.request_id), response.index
    elif name == "AllocateBatchRequest":
        for row in zip(request.requests, response.responses, strict=True):
            yield from ((effect, response.index) for effect, _ in promised(*row))
    elif name in _PROMISES:
        kind, subject = _PROMISES[name]
        index = response.reservation.index if kind == "Reserved" else response.index
        yield Effect(kind, subject(request, response)), index


def recorded(event: ev.Event) -> Iterator[Effect]:
    """Yield an event's effects. `Job` and `Command` serve to find duplicates."""
    match event:
        case ev.Granted():
            yield Effect("Granted", event.allocation_id, event.token)
            if not event.replaces:
                yield Effect("Job", event.workflow_id)
        case ev.Ended():
            if event.reason in (ev.RELEASED, ev.MIGRATED):
                yield Effect("Released", event.allocation_id)
        case ev.Answered():
            yield Effect("Command", f"{event.session}/{event.sequence}/{event.key}")
        case ev.ReservationMade() | ev.ReservationDefined():
            yield Effect("Reserved", event.reservation_id)
        case _ if type(event).__name__ in _KINDS:
            field = next(name for name in _SUBJECT_FIELDS if hasattr(event, name))
            yield Effect(type(event).__name__, getattr(event, field))
