"""Give an error its HTTP status, and put it in the terms of the JSON body."""

import math
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.end_reasons import describe_end
from raftalloc.client.handles.holders import with_holders
from raftalloc.client.model.results import Refusal
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    Overloaded,
    RaftallocError,
    Rejected,
    Unauthenticated,
    error_fields,
    spell_wait,
)
from raftalloc.integrations.llm.refusals import ErrorResponse
from raftalloc.integrations.proxy.errors import ProxyError
from raftalloc.integrations.proxy.leases.requests import ARGUMENTS, UnknownField

if TYPE_CHECKING:
    from raftalloc.api.v1.allocator_pb2 import AllocateRequest, AllocateResponse
    from raftalloc.api.v1.types_pb2 import Allocation

KEY_HEADER: Final = "Idempotency-Key"
_STATUS_BY_CODE: Final = {
    "WRONG_OWNER": 403,
    "UNKNOWN_ALLOCATION": 404,
    "LIMIT_REACHED": 429,
    "PRINCIPAL_LIMIT": 429,
}
_STATUS_BY_TYPE: Final = {
    InvalidRequest: 400,
    Unauthenticated: 401,
    Forbidden: 403,
    Rejected: 409,
    Overloaded: 429,
}
_FIELD_NAMES: Final = {argument: name for name, argument in ARGUMENTS.items()} | {
    "reservation_id": "reservation",
    "idempotency_key": KEY_HEADER,
    "idempotency.key": KEY_HEADER,
}
_ARGUMENT: Final = re.compile(rf"\b({'|'.join(map(re.escape, _FIELD_NAMES))})(?:_ms)?\b")


class StoredRefusal(Rejected):
    """The refusal of an earlier request with the same key."""


def ended_error(ended: Allocation, *, has_key: bool) -> ProxyError:
    """Build the 410, whose code is the reason for the end."""
    error = ProxyError(410, ended.end_reason, f"{ended.id} has ended: {describe_end(ended)}")
    error.remedy = "stop using the resources, and send a new request"
    if has_key:
        error.remedy = f"use a new {KEY_HEADER}, because this one belongs to an earlier request"
    return error


def refusal_error(request: AllocateRequest, response: AllocateResponse) -> Rejected:
    """Build the error of a refused request. A key keeps its refusal, so no retry with it can succeed."""
    refusal = with_holders(Refusal.of(response.rejected), response.rejected.holders)
    is_host_only = response.pinned_to_host and not request.constraints
    if is_host_only and (refusal.code, refusal.field) == ("UNSATISFIABLE", "constraints"):
        refusal = replace(refusal, field="host", remedy="use a host that can serve the request")
    remedies = [refusal.remedy]
    is_stored = request.idempotency.key and not refusal.field.startswith("idempotency")
    if is_stored and (response.replayed or refusal.code in _STATUS_BY_CODE):
        remedies.append(f"then use a new {KEY_HEADER}, because this one repeats the refusal")
    error_type = StoredRefusal if response.replayed else Rejected
    remedy = "; ".join(filter(None, remedies))
    return error_type(refusal.code, refusal.message, refusal.field, remedy)


def to_response(error: RaftallocError) -> ErrorResponse:
    status = _find_status(error)
    fields = error_fields(error)
    field = error.field if isinstance(error, UnknownField) else _rename(fields["field"])
    message = _rename(fields["message"]) if isinstance(error, Forbidden) else fields["message"]
    remedy = spell_wait(fields["remedy"], 'add "wait": "10m"', 'add "wait": "forever"')
    remedy = remedy.replace("workflow_id (`--workflow`)", '"workflow"').replace(
        "agent_type", "quota"
    )
    if isinstance(error, InvalidRequest):
        message = f"{field}: {message}"
    headers = dict(error.headers) if isinstance(error, ProxyError) else {}
    if status == 401:
        headers["www-authenticate"] = "Bearer"
    elif status in (429, 503):
        headers["retry-after"] = str(max(1, math.ceil(getattr(error, "retry_after", 0))))
        remedy = remedy or "repeat the call, with the same Idempotency-Key if it had one"
    body = {"error": fields | {"field": field, "message": message, "remedy": remedy}}
    return ErrorResponse(status, headers, body)


def _find_status(error: RaftallocError) -> int:
    if isinstance(error, ProxyError):
        return error.status
    if isinstance(error, Rejected) and error.code in _STATUS_BY_CODE:
        status = _STATUS_BY_CODE[error.code]
        return 409 if status == 429 and isinstance(error, StoredRefusal) else status
    return next((code for kind, code in _STATUS_BY_TYPE.items() if isinstance(error, kind)), 503)


def _rename(text: str) -> str:
    return _ARGUMENT.sub(lambda match: _FIELD_NAMES[match[1]], text)
