"""Map gRPC statuses to `raftalloc.errors`; the inverse of `server/status.py`.

Replicas send the exception name in the `raftalloc-error` trailer, with structured details beside
it. Errors from gRPC itself or from a proxy have only a status code:

    INVALID_ARGUMENT     InvalidRequest
    UNAUTHENTICATED      Unauthenticated
    PERMISSION_DENIED    Forbidden
    RESOURCE_EXHAUSTED   Overloaded; InvalidRequest for an oversized request (not retryable);
                         OutcomeUnknown for an oversized response
    UNAVAILABLE          Unavailable if never sent, otherwise OutcomeUnknown
    DEADLINE_EXCEEDED    OutcomeUnknown
    CANCELLED, UNKNOWN   OutcomeUnknown
    INTERNAL             OutcomeUnknown (without the trailer, this is a connection error)
    UNIMPLEMENTED        UnknownMethod
    any other            ReplicaFailed

Replicas are upgraded before clients, so the client has no fallbacks. A field or method that a replica
does not know is reported by name, with that remedy.
"""

import re
from typing import TYPE_CHECKING, Final

import grpc
from google.protobuf import descriptor_pool

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.errors import (
    Compacted,
    Forbidden,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Rejected,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    Trailing = Mapping[str, str | bytes]


class UnknownMethod(ReplicaFailed):
    """The replica runs an older version that does not implement this RPC."""


class Reconnected(OutcomeUnknown):
    """The call's connection was dead, and a working one to the same address has replaced it."""


class OtherCluster(Unavailable):
    """The replica belongs to another cluster than the client's certificate, but trusts its CA."""


LEADER: Final = "raftalloc-leader"
ERROR: Final = "raftalloc-error"
REJECTION: Final = "raftalloc-rejection-bin"
RETRY_AFTER: Final = "raftalloc-retry-after-ms"
LEADERLESS: Final = "raftalloc-leaderless-ms"
EXPIRED: Final = "raftalloc-certificate-expired"
READ: Final = "raftalloc-read"
TARGET: Final = "raftalloc-target"
# Options for the call stream, in seconds. They pass through `Transport` as metadata.
DELAY: Final = "raftalloc-delay"
"""Marks a background call, and gives the time for which the cluster may hold it back."""
UNHURRIED_DELAY_S: Final = 0.2
"""The delay of a lease that outlasts several attempts, so that its renewal need not probe other replicas."""
PING_AFTER: Final = "raftalloc-ping-after"
"""Marks a long poll, and gives the silence after which its connection is tested."""

# gRPC error text which shows that the request never reached the replica.
DNS_FAILURES: Final = ("dns resolution", "name resolution", "errors resolving")
OPEN_TIMED_OUT: Final = "failed to connect in time"
NEVER_SENT: Final = ("failed to connect", "connection refused", *DNS_FAILURES)

# gRPC error text for a message that was rejected unread.
_TOO_LARGE: Final = "received message larger than max"

# Every release refuses a certificate of another cluster with this text.
_OTHER_CLUSTER: Final = re.compile(
    r"is for (spiffe://raftalloc/\S+); use one issued for cluster ('[^']+')"
)

# A replica knows such a field only by its number, as in `terms.field 9`.
_UNKNOWN_FIELD: Final = re.compile(r"field (\d+): is not a known field of (\S+)\Z")
_NOT_KNOWN: Final = "is not known to the replica"
_UPGRADE: Final = "upgrade the replicas first"

# Exceptions constructed from a message alone.
_SIMPLE_ERRORS: Final[Mapping[str, type[RaftallocError]]] = {
    "Unauthenticated": Unauthenticated,
    "Forbidden": Forbidden,
    "Unavailable": Unavailable,
    "NoLeader": NoLeader,
    "Overloaded": Overloaded,
    "OutcomeUnknown": OutcomeUnknown,
    "ReplicaFailed": ReplicaFailed,
}
_BY_STATUS: Final[Mapping[grpc.StatusCode, type[RaftallocError]]] = {
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: Forbidden,
    grpc.StatusCode.RESOURCE_EXHAUSTED: Overloaded,
    grpc.StatusCode.DEADLINE_EXCEEDED: OutcomeUnknown,
    grpc.StatusCode.CANCELLED: OutcomeUnknown,
    grpc.StatusCode.UNKNOWN: OutcomeUnknown,
    grpc.StatusCode.INTERNAL: OutcomeUnknown,
}


def parse_trailers(metadata: Iterable[tuple[str, str | bytes]] | None) -> dict[str, str | bytes]:
    """Convert trailing metadata to a dict. The last value of a repeated key wins."""
    return {str(key): value for key, value in metadata or ()}


def from_rpc_error(error: grpc.aio.AioRpcError, address: str, method: str) -> RaftallocError:
    """Convert the gRPC error of a call to the replica at `address` to a raftalloc exception."""
    code = error.code()
    text = error.details() or ""
    trailing = parse_trailers(error.trailing_metadata())
    message = f"{address}: {_shorten_details(text) or code.name}"
    name = "Unauthenticated" if EXPIRED in trailing else str(trailing.get(ERROR, ""))
    if name == "Unauthenticated" and (match := _OTHER_CLUSTER.search(text)):
        return OtherCluster(
            f"{address}: the replica belongs to cluster {match[2]}, but the certificate is for "
            f"{match[1]}; correct the endpoints, or use that cluster's certificate"
        )
    build = _ERROR_BUILDERS.get(name)
    if build is not None:
        return build(text, trailing)
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and _is_request_too_large(text, trailing):
        return InvalidRequest("request", text, "use smaller batches or shorter names")
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and _is_response_too_large(text, trailing):
        return OutcomeUnknown(
            f"{message}: the response is too large; the request may have been applied"
        )
    error_type = _SIMPLE_ERRORS.get(name, _BY_STATUS.get(code))
    if error_type is not None:
        return _build_simple(error_type, message, trailing)
    if code is grpc.StatusCode.INVALID_ARGUMENT:
        return InvalidRequest("request", text or "is malformed")
    if code is grpc.StatusCode.UNAVAILABLE:
        unsent = any(marker in text.lower() for marker in NEVER_SENT)
        return Unavailable(message) if unsent else OutcomeUnknown(message)
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return UnknownMethod(f"{address}: `{method.rpartition('.')[2]}` {_NOT_KNOWN}; {_UPGRADE}")
    return ReplicaFailed(f"{message} ({code.name})")


def from_row_failure(failure: allocator_pb2.Failure, address: str) -> RaftallocError:
    """Convert a failed batch row to the exception an individual call would raise."""
    trailing: Trailing = {ERROR: failure.error, REJECTION: failure.rejection.SerializeToString()}
    build = _ERROR_BUILDERS.get(failure.error)
    if build is not None:
        return build(failure.message, trailing)
    return _SIMPLE_ERRORS.get(failure.error, ReplicaFailed)(f"{address}: {failure.message}")


def is_connection_refused(details: str) -> bool:
    return (
        details.startswith("failed to connect to all addresses") and "Connection refused" in details
    )


def is_handshake_timeout(details: str) -> bool:
    """Recognize the text of gRPC, which closes its own endpoint when the time to connect is over."""
    lowered = details.lower()
    return "handshake" in lowered and ("endpoint closing" in lowered or "timed out" in lowered)


def _shorten_details(text: str) -> str:
    """Shorten gRPC's verbose text for a refused connection."""
    return "connection refused" if is_connection_refused(text) else text


def _is_response_too_large(text: str, trailing: Trailing) -> bool:
    """Check whether the client's gRPC layer rejected an oversized response."""
    lowered = text.lower()
    return ERROR not in trailing and _TOO_LARGE in lowered and lowered.startswith("client:")


def _is_request_too_large(text: str, trailing: Trailing) -> bool:
    """Check whether the server's gRPC layer rejected an oversized request."""
    lowered = text.lower()
    return ERROR not in trailing and _TOO_LARGE in lowered and not lowered.startswith("client:")


def _parse_rejection(trailing: Trailing) -> types_pb2.Rejection:
    """Decode the rejection trailer, or return an empty message if it is absent."""
    value = trailing.get(REJECTION)
    return types_pb2.Rejection.FromString(value if isinstance(value, bytes) else b"")


def _parse_seconds(trailing: Trailing, key: str) -> float:
    """Convert a trailer in milliseconds to seconds; 0 if it is absent or malformed."""
    text = str(trailing.get(key, ""))
    return int(text) / 1000 if text.isdecimal() and len(text) <= 15 else 0.0


def _build_simple(kind: type[RaftallocError], message: str, trailing: Trailing) -> RaftallocError:
    if kind is Overloaded:
        return Overloaded(message, retry_after=_parse_seconds(trailing, RETRY_AFTER))
    if kind is NoLeader:
        return NoLeader(message, leaderless_for=_parse_seconds(trailing, LEADERLESS))
    return kind(message)


def _build_rejected(text: str, trailing: Trailing) -> RaftallocError:
    rejection = _parse_rejection(trailing)
    return Rejected(
        rejection.code or "REJECTED",
        rejection.message or text,
        field=rejection.field,
        remedy=rejection.remedy,
        numbers=rejection.numbers,
    )


def _build_invalid_request(text: str, trailing: Trailing) -> RaftallocError:
    rejection = _parse_rejection(trailing)
    if name := _unknown_field_name(rejection):
        return InvalidRequest(rejection.field, f"`{name}` {_NOT_KNOWN}", _UPGRADE)
    return InvalidRequest(rejection.field or "request", rejection.message or text, rejection.remedy)


def _unknown_field_name(rejection: types_pb2.Rejection) -> str:
    """Return the name of a field that this client knows and the replica does not, or an empty string."""
    match = _UNKNOWN_FIELD.search(f"{rejection.field}: {rejection.message}")
    if match is None:
        return ""
    try:
        message_type = descriptor_pool.Default().FindMessageTypeByName(match[2])
        return str(message_type.fields_by_number[int(match[1])].name)
    except KeyError:
        return ""


def _build_compacted(_: str, trailing: Trailing) -> RaftallocError:
    numbers = _parse_rejection(trailing).numbers
    return Compacted(
        numbers.get("asked_index", 0),
        numbers.get("lowest_index", 0),
        restored="restored" in numbers,
        kept_from_ms=numbers.get("kept_from_ms", 0),
    )


def _build_not_leader(_: str, trailing: Trailing) -> RaftallocError:
    return NotLeader(str(trailing.get(LEADER, "")))


# Exceptions that also need fields from the trailers.
_ERROR_BUILDERS: Final[Mapping[str, Callable[[str, Trailing], RaftallocError]]] = {
    "Rejected": _build_rejected,
    "InvalidRequest": _build_invalid_request,
    "Compacted": _build_compacted,
    "NotLeader": _build_not_leader,
}
