"""Remove references to other tenants from the reply to a scoped caller.

Servicers leave out whole rows. This module handles what remains: the fields in which one tenant's
data mentions another's, such as a preemptor or the request that capacity is held for.
"""

from functools import cache
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, pools_pb2, reservations_pb2, types_pb2
from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.query.explanation.explain import PROMISED
from raftalloc.core.query.explanation.preemption import PREEMPTION
from raftalloc.core.query.explanation.rivals import name_rivals
from raftalloc.errors import Rejected
from raftalloc.server.status import error_details

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.protobuf.descriptor import Descriptor, FieldDescriptor
    from google.protobuf.message import Message

    from raftalloc.core.access.tenant_view import TenantView

_OTHER_POOL: Final = "only pools that are dedicated to other quotas can serve this request"


def redact(view: TenantView, message: Message) -> None:
    """Redact a message and all messages within it, in place."""
    descriptor: Any = message.DESCRIPTOR
    if redactor := _REDACTORS.get(descriptor):
        redactor(view, message)
    for field in _fields_to_visit(descriptor):
        if field.is_repeated:
            for item in work.counted(getattr(message, field.name), 3):
                redact(view, item)
        elif message.HasField(field.name):
            redact(view, getattr(message, field.name))


def redact_error(view: TenantView, error: Rejected) -> Rejected:
    details = error_details(error)
    assert details is not None, "a rejection always has details"
    redact(view, details)
    return Rejected(
        details.code,
        details.message,
        field=details.field,
        remedy=details.remedy,
        numbers=details.numbers,
    )


@cache
def _fields_to_visit(descriptor: Descriptor) -> tuple[FieldDescriptor, ...]:
    """Return the fields that can contain a message with a redactor."""
    return tuple(field for field in descriptor.fields if _can_reach(field.message_type, set()))


def _can_reach(descriptor: Descriptor | None, seen: set[Descriptor]) -> bool:
    if descriptor is None or descriptor in seen:
        return False
    seen.add(descriptor)
    return descriptor in _REDACTORS or any(
        _can_reach(field.message_type, seen) for field in descriptor.fields
    )


def _redact_preemptor(view: TenantView, message: Any) -> None:
    if message.preemptor_id and not view.sees_id(message.preemptor_id):
        message.preemptor_id = 0


def _redact_rejection(view: TenantView, rejection: types_pb2.Rejection) -> None:
    numbers = rejection.numbers
    if (rejection.code, rejection.field) == (rejections.WRONG_OWNER, rejections.PRINCIPAL):
        if not view.sees_id(numbers["id"]):
            rejection.message = f"ID {numbers['id']} belongs to another principal"
    elif rejection.code == rejections.POOL_DEDICATED:
        rejection.message = _OTHER_POOL
    elif "request" in numbers and not view.sees_id(numbers["request"]):
        rejection.message = rejection.message.replace(
            f"pending request {numbers.pop('request')}", "another tenant's pending request"
        )


def _redact_blocker(view: TenantView, blocker: allocator_pb2.Blocker) -> None:
    subject = blocker.subject
    if not subject:
        return
    if blocker.code == rejections.POOL_DEDICATED:
        blocker.subject = ""
        blocker.message = _OTHER_POOL
    elif (blocker.code, blocker.rule) == (PREEMPTION, "hourly_cap"):
        if not view.sees_quota(subject):
            _hide_subject(blocker, "agent type")
    elif blocker.code in (PREEMPTION, PROMISED) and not view.sees_id(int(subject)):
        _hide_subject(blocker, "allocation" if blocker.code == PREEMPTION else "pending request")


def _hide_subject(blocker: allocator_pb2.Blocker, noun: str) -> None:
    named = f"{noun} {blocker.subject}"
    blocker.subject, blocker.message = (
        "",
        blocker.message.replace(named, f"another tenant's {noun}"),
    )


def _redact_change(view: TenantView, change: allocator_pb2.Change) -> None:
    if change.request_ids:
        text = change.message.removesuffix(name_rivals(change.request_ids, change.amount))
        change.request_ids[:] = list(filter(view.sees_id, change.request_ids))
        change.message = text + name_rivals(change.request_ids, change.amount)


def _redact_pool(view: TenantView, spec: pools_pb2.PoolSpec) -> None:
    if spec.name not in view.scope.pools:
        spec.dedicated_to[:] = list(filter(view.knows_quota, spec.dedicated_to))


def _redact_misplaced(view: TenantView, response: Any) -> None:
    visible = [each for each in response.misplaced if view.sees_id(each.allocation_id)]
    if len(visible) < len(response.misplaced):
        del response.misplaced[:]
        response.misplaced.extend(visible)
        response.misplaced_count = len(visible)


def _redact_reservation(view: TenantView, reservation: reservations_pb2.Reservation) -> None:
    reservation.shared_with[:] = list(filter(view.knows_quota, reservation.shared_with))
    if reservation.HasField("definition"):
        reservation.definition.shared_with[:] = reservation.shared_with


_REDACTORS: Final[dict[Any, Callable[[TenantView, Any], None]]] = {
    types_pb2.Allocation.DESCRIPTOR: _redact_preemptor,
    allocator_pb2.Decision.DESCRIPTOR: _redact_preemptor,
    types_pb2.Rejection.DESCRIPTOR: _redact_rejection,
    allocator_pb2.Blocker.DESCRIPTOR: _redact_blocker,
    allocator_pb2.Change.DESCRIPTOR: _redact_change,
    pools_pb2.PoolSpec.DESCRIPTOR: _redact_pool,
    pools_pb2.GetPoolResponse.DESCRIPTOR: _redact_misplaced,
    pools_pb2.MoveNodesResponse.DESCRIPTOR: _redact_misplaced,
    reservations_pb2.Reservation.DESCRIPTOR: _redact_reservation,
}
