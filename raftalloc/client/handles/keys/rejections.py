"""The errors of a request whose idempotency key an earlier call has used."""

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.end_reasons import describe_end
from raftalloc.client.model.results import Refusal
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import types_pb2

KEY_IN_USE: Final = "KEY_IN_USE"
_FIELD: Final = "idempotency_key"


def key_in_use(message: str) -> Rejected:
    """Reject the duplicate of a live caller."""
    remedy = (
        "leave the work to that caller; to skip duplicates at once, omit the key, give each step "
        "its own agent_id, and pass terms=Terms(exclusive=True)"
    )
    return Rejected(KEY_IN_USE, message, _FIELD, remedy)


def cannot_await_expiry(member: types_pb2.Allocation, obstacle: str) -> Rejected:
    """Reject a retry that cannot learn whether the earlier caller is alive.

    The remedy never says to repeat the call later, because the key may have expired by then.
    """
    request_id = member.request_id or member.id
    action = "cancel" if member.state == member.STATE_WAITING else "release --request"
    return Rejected(
        KEY_IN_USE,
        f"another caller with this idempotency_key may be using request {request_id}, and {obstacle}",
        _FIELD,
        f"if that caller has died, run `raftalloc allocation {action} {request_id}` "
        "and retry with a new key",
    )


def cannot_follow(allocation_id: int) -> Rejected:
    """Reject a retry that cannot see what became of the earlier request, as without `view`."""
    return Rejected(
        KEY_IN_USE,
        f"another caller with this idempotency_key got allocation {allocation_id}, "
        "and this caller cannot see what became of it",
        _FIELD,
        "if that caller has died, retry with a new key once its lease has expired",
    )


def ended_refusal(request_id: int, ended: Sequence[types_pb2.Allocation]) -> Refusal:
    """Describe the end of a request by the first of its ended members, if any is known."""
    if not (ended and ended[0].end_reason):
        return Refusal("ALREADY_ENDED", f"request {request_id} has already ended")
    first = ended[0]
    if first.end_reason not in ("CANCELLED", "DEADLINE"):
        message = f"allocation {first.id} has already ended: {describe_end(first)}"
        return Refusal("ALREADY_ENDED", message)
    return Refusal(first.end_reason, f"request {request_id} left the queue without a grant")


def outcome_stands(refusal: Refusal) -> Rejected:
    """Reject a call because the request under its key has been rejected or has ended."""
    repeated = replace(
        refusal,
        message=f"an earlier call used this idempotency_key, and its outcome stands: {refusal.message}",
        field=refusal.field or _FIELD,
        remedy="omit the key, or use a new one for each attempt",
    )
    return Rejected(**asdict(repeated))
