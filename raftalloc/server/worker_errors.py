"""Serialize exceptions in the query worker and rebuild them in the replica."""

from typing import Any

from raftalloc.api.v1 import types_pb2
from raftalloc.errors import Forbidden, InvalidRequest, RaftallocError, Rejected, ReplicaFailed
from raftalloc.server.status import error_details


def serialize_error(error: Exception) -> tuple[str, tuple[str, bytes]]:
    """Return (class name, (message, serialized Rejection or b""))."""
    detail = error_details(error)
    return type(error).__name__, (str(error), detail.SerializeToString() if detail else b"")


def deserialize_error(name: str, detail: Any) -> RaftallocError:
    """Rebuild a serialized error. Unexpected types become ReplicaFailed."""
    text, data = detail
    rejection = types_pb2.Rejection.FromString(data)
    if name == "Rejected":
        numbers = dict(rejection.numbers)
        return Rejected(
            rejection.code,
            rejection.message,
            field=rejection.field,
            remedy=rejection.remedy,
            numbers=numbers,
        )
    if name == "InvalidRequest":
        return InvalidRequest(rejection.field, rejection.message, rejection.remedy)
    if name == "Forbidden":
        return Forbidden(text)
    return ReplicaFailed(f"the query worker failed: {name}: {text}")
