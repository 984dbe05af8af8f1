"""Explain the errors of an embedded replica that opened only because no cluster was found.

A program that runs as another user, as under systemd, does not find its author's cluster. The usual
remedy would then be to register something that the author has already registered.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.values.kinds import is_unregistered_kind

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from google.protobuf.message import Message

    from raftalloc.client.rpc.transport import Transport

ADVICE: Final = (
    "no cluster was found for this user, so this program runs its own embedded allocator; to use a "
    "cluster, set RAFTALLOC_ENDPOINTS, pass its config_path, or run `raftalloc connect` as this user"
)
_MISSING_SETUP: Final = (
    "UNKNOWN_BINDING",
    "UNKNOWN_BUDGET",
    "UNKNOWN_DELEGATION",
    "UNKNOWN_KIND",
    "UNKNOWN_NODE",
    "UNKNOWN_POOL",
    "UNKNOWN_QUOTA",
    "UNKNOWN_RATE_LIMIT",
    "UNKNOWN_RESERVATION",
    "UNKNOWN_ROLE",
    "UNKNOWN_TRIGGER",
    "UNSATISFIABLE",
)


def add_advice(error: Rejected) -> None:
    """Extend the remedy of an error that missing set-up can cause."""
    set_remedy(error, _extend(error.code, error.remedy))


def set_remedy(error: Rejected, remedy: str) -> None:
    """Replace the remedy, also in a pickled copy of the error."""
    error.remedy = remedy
    message, fields = error.args
    error.args = message, {**fields, "remedy": error.remedy}


class AdvisingTransport:
    """A `Transport` that adds the advice to the errors of `inner`."""

    def __init__(self, inner: Transport) -> None:
        self._inner = inner
        self.stream = inner.stream
        self.close = inner.close

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        try:
            response, trailers = await self._inner.unary(
                method, request, response_type, timeout=timeout, metadata=metadata
            )
        except Rejected as error:
            add_advice(error)
            raise
        except InvalidRequest as error:
            if not is_unregistered_kind(error):
                raise
            raise InvalidRequest(error.field, error.problem, f"{error.remedy}; {ADVICE}") from None
        for outcome in _outcomes(response):
            if outcome.HasField("rejected"):
                outcome.rejected.remedy = _extend(outcome.rejected.code, outcome.rejected.remedy)
        return response, trailers


def _outcomes(response: Message) -> Sequence[allocator_pb2.AllocateResponse]:
    if isinstance(response, allocator_pb2.AllocateBatchResponse):
        return response.responses
    return [response] if isinstance(response, allocator_pb2.AllocateResponse) else []


def _extend(code: str, remedy: str) -> str:
    if code not in _MISSING_SETUP or ADVICE in remedy:
        return remedy
    return f"{remedy}; {ADVICE}" if remedy else ADVICE
