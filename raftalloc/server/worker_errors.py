"""Serialize exceptions in the query worker and rebuild them in the replica."""

from __future__ import annotations

from typing import Any

from raftalloc.api.v1 import types_pb2
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected, ReplicaFailed
from raftalloc.server.status import detail_of


def refusal_of(error: Exception) -> tuple[str, tuple[str, bytes]]:
    """Return (class name, (message, serialized Rejection or b""))."""
    detail = detail_of(error)
    return type(error).__name__, (str(error), detail.SerializeToString() if detail else b"")


def error_of(name: str, detail: Any) -> RaftallocError:
    """Rebuild a serialized error. Unexpected types become ReplicaFailed."""
    text, data = detail
    said = types_pb2.Rejection.FromString(data)
    if name == "Rejected":
        numbers = dict(said.numbers)
        return Rejected(
            said.code, said.message, field=said.field, remedy=said.remedy, numbers=numbers
        )
    if name == "InvalidRequest":
        return InvalidRequest(said.field, said.message, said.remedy)
    return ReplicaFailed(f"the query worker failed: {name}: {text}")
