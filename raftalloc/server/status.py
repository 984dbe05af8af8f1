"""Map rejections and exceptions to gRPC statuses. `client/rpc/status.py` is the inverse.

Trailing metadata carries the details. `raftalloc-error` names the exception class, so that a client
can distinguish "not applied" from "outcome unknown". `raftalloc-rejection-bin` holds a Rejection
message when the error has a field or numbers.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from grpc import StatusCode

from raftalloc.api.v1 import types_pb2
from raftalloc.core.model import rejections
from raftalloc.errors import (
    Compacted,
    DataDirectoryError,
    Forbidden,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Rejected,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
)
from raftalloc.raft import membership

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.core.model.rejections import Rejection

LEADER: Final = "raftalloc-leader"
INDEX: Final = "raftalloc-index"
RULES: Final = "raftalloc-rules"
ERROR: Final = "raftalloc-error"
REJECTION: Final = "raftalloc-rejection-bin"
RETRY_AFTER: Final = "raftalloc-retry-after-ms"
LEADERLESS: Final = "raftalloc-leaderless-ms"
EXPIRED: Final = "raftalloc-certificate-expired"

NO_OTHER_REPLICA: Final = "NO_OTHER_REPLICA"
"""Rejection code for a leadership transfer when there is no other voter."""
AUDIT_CHAIN_BROKEN: Final = "AUDIT_CHAIN_BROKEN"
"""Rejection code for an audit read that finds altered or unreadable data."""
UNKNOWN_PRICE: Final = "UNKNOWN_PRICE"
"""Rejection code for the deletion of a price that is not in the list."""
OVERLOADED: Final = "OVERLOADED"
"""Rejection code for a refused request in an AllocateBatch whose other requests are retries."""

STATUS_BY_REJECTION: Final[Mapping[str, StatusCode]] = {
    **{spec.code: StatusCode[spec.category] for spec in rejections.SPECS},
    NO_OTHER_REPLICA: StatusCode.FAILED_PRECONDITION,
    AUDIT_CHAIN_BROKEN: StatusCode.FAILED_PRECONDITION,
    UNKNOWN_PRICE: StatusCode.NOT_FOUND,
    OVERLOADED: StatusCode.RESOURCE_EXHAUSTED,
    membership.UNKNOWN_REPLICA: StatusCode.NOT_FOUND,
    membership.REPLICA_EXISTS: StatusCode.ALREADY_EXISTS,
    membership.LAST_VOTER: StatusCode.FAILED_PRECONDITION,
    membership.TOO_MANY_REPLICAS: StatusCode.RESOURCE_EXHAUSTED,
    membership.QUORUM_AT_RISK: StatusCode.FAILED_PRECONDITION,
    membership.CHANGE_UNDER_WAY: StatusCode.ABORTED,
    membership.REPLICA_LEADS: StatusCode.FAILED_PRECONDITION,
}


class CertificateExpired(Unauthenticated):
    """The connection has outlived the caller's certificate.

    It is sent as `Unavailable`, the only error after which clients before 0.3 load renewed files.
    Later clients recognize it by the `EXPIRED` trailer.
    """


# Most specific first: the first match wins.
STATUS_BY_ERROR: Final[tuple[tuple[type[Exception], StatusCode], ...]] = (
    (InvalidRequest, StatusCode.INVALID_ARGUMENT),
    (CertificateExpired, StatusCode.UNAVAILABLE),
    (Unauthenticated, StatusCode.UNAUTHENTICATED),
    (Forbidden, StatusCode.PERMISSION_DENIED),
    (Compacted, StatusCode.OUT_OF_RANGE),
    (Overloaded, StatusCode.RESOURCE_EXHAUSTED),
    (Unavailable, StatusCode.UNAVAILABLE),
    (OutcomeUnknown, StatusCode.UNAVAILABLE),
    (ReplicaFailed, StatusCode.INTERNAL),
    (TimeoutError, StatusCode.DEADLINE_EXCEEDED),
    (Exception, StatusCode.INTERNAL),
)


@dataclass(frozen=True, slots=True)
class Status:
    """The gRPC status and trailing metadata of a failed call."""

    code: StatusCode
    text: str
    trailing: tuple[tuple[str, str | bytes], ...] = ()


class PassedOn(Exception):
    """The leader's error status for a forwarded call, relayed to the client unchanged."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.text)
        self.status = status


def error_to_status(error: Exception) -> Status:
    """Convert an exception to a status, hiding the details of unexpected errors."""
    if isinstance(error, PassedOn):
        return error.status
    code = error_status_code(error)
    if isinstance(error, CertificateExpired):
        return Status(code, str(error), ((ERROR, "Unavailable"), (EXPIRED, "1")))
    known = isinstance(error, (RaftallocError, TimeoutError))
    kind = "OutcomeUnknown" if isinstance(error, TimeoutError) else type(error).__name__
    if isinstance(error, DataDirectoryError):  # Only another replica can do better.
        kind = "ReplicaFailed"
    trailing: list[tuple[str, str | bytes]] = [(ERROR, kind if known else "ReplicaFailed")]
    detail = error_details(error)
    if detail is not None:
        trailing.append((REJECTION, detail.SerializeToString()))
    if isinstance(error, Overloaded) and error.retry_after:
        trailing.append((RETRY_AFTER, str(round(error.retry_after * 1000))))
    if isinstance(error, NoLeader) and error.leaderless_for:
        trailing.append((LEADERLESS, str(round(error.leaderless_for * 1000))))
    text = _format_error(error) if known else "internal error; see the replica's log for details"
    return Status(code, text or "deadline exceeded", tuple(trailing))


def _format_error(error: Exception) -> str:
    """Include the field and remedy in the text, since generic clients rarely show metadata."""
    if not isinstance(error, Rejected):
        return str(error)
    field = f"{error.field}: " if error.field else ""
    return f"{field}{error.message}" + (f"; {error.remedy}" if error.remedy else "")


def error_status_code(error: Exception) -> StatusCode:
    if isinstance(error, Rejected):
        return STATUS_BY_REJECTION[error.code]
    return next(code for kind, code in STATUS_BY_ERROR if isinstance(error, kind))


def rejection_to_error(rejection: Rejection) -> Rejected:
    """Convert a core rejection to an exception. Only Allocate returns rejections as values."""
    return Rejected(
        rejection.code,
        rejections.describe(rejection),
        field=rejection.field,
        remedy=rejections.suggest_remedy(rejection),
        numbers=dict(rejection.numbers),
    )


def rejection_to_proto(rejection: Rejection, *, may_wait: bool = False) -> types_pb2.Rejection:
    """Convert a core rejection. With `may_wait`, the remedy may suggest queueing."""
    return types_pb2.Rejection(
        code=rejection.code,
        field=rejection.field,
        message=rejections.describe(rejection),
        remedy=rejections.suggest_remedy(rejection, may_wait=may_wait),
        numbers=dict(rejection.numbers),
    )


def error_details(error: Exception) -> types_pb2.Rejection | None:
    """Return the structured details of an error, if it has any."""
    if isinstance(error, Rejected):
        return types_pb2.Rejection(
            code=error.code,
            field=error.field,
            message=error.message,
            remedy=error.remedy,
            numbers=error.numbers,
        )
    if isinstance(error, InvalidRequest):
        return types_pb2.Rejection(
            code="INVALID_REQUEST", field=error.field, message=error.problem, remedy=error.remedy
        )
    if isinstance(error, Compacted):
        numbers = {"asked_index": error.asked_index, "lowest_index": error.lowest_index}
        numbers |= {"restored": 1} if error.restored else {}
        numbers |= {"kept_from_ms": error.kept_from_ms} if error.kept_from_ms else {}
        return types_pb2.Rejection(code="COMPACTED", message=str(error), numbers=numbers)
    return None
