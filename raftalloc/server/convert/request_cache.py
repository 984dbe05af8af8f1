"""Cache converted Allocate requests by their bytes, since agents repeat the same requests.

Commands are immutable and exclude the principal and idempotency fields, so equal bytes give equal
commands. Invalid requests are not cached.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import form_of
from raftalloc.core.encoding.blocks import COMMANDS, Columns, of_records
from raftalloc.core.model import commands
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.server.convert.placement import Preference

BATCH_MAX: Final = 10_000
FORMS_MAX: Final = 16_384
FORM_BYTES_MAX: Final = 1_024
"""Largest cached request. This bounds the cache to a few tens of megabytes."""


LISTS_MAX: Final = 64
LIST_BYTES_MAX: Final = 1 << 17
"""Count and size limits for cached request lists and their command columns."""


@dataclass(frozen=True, slots=True)
class Listed:
    """A list of Allocate commands in columnar form."""

    agent_types: Sequence[str]
    columns: Columns


class Forms:
    """Memoizes `requests.parse_allocate`. Use from one event loop only."""

    def __init__(self, default_policy: Preference) -> None:
        self._default_policy = default_policy
        self._known: dict[bytes, commands.Allocate] = {}
        self._lists: dict[tuple[bytes, ...], Listed] = {}

    def listed(self, key: tuple[bytes, ...]) -> Listed:
        """Convert serialized requests that have no idempotency field.

        Raises InvalidRequest or DecodeError for the first invalid request.
        """
        listed = self._lists.get(key)
        if listed is None:
            found = [self._known.get(data) or self._command(data) for data in key]
            columns = of_records(COMMANDS.layouts[COMMANDS.numbers[commands.Allocate]], found)
            listed = Listed([each.agent_type for each in found], columns)
            if sum(map(len, key)) <= LIST_BYTES_MAX:
                if len(self._lists) >= LISTS_MAX:
                    del self._lists[next(iter(self._lists))]
                self._lists[key] = listed
        return listed

    def allocate(self, request: allocator_pb2.AllocateRequest) -> commands.Allocate:
        """Convert a request that has no idempotency field. Raises InvalidRequest."""
        return self._command(request.SerializeToString(), request)

    def _command(
        self, data: bytes, request: allocator_pb2.AllocateRequest | None = None
    ) -> commands.Allocate:
        """Look up or convert `data`. Pass `request` if it is already parsed."""
        command = self._known.get(data)
        if command is None:
            if request is None:
                request = allocator_pb2.AllocateRequest.FromString(data)
                unnamed(request)
            command = requests.allocate(request, self._default_policy)
            if len(data) <= FORM_BYTES_MAX:
                if len(self._known) >= FORMS_MAX:
                    self._forget()
                self._known[data] = command
        return command

    def asked(self, request: allocator_pb2.AllocateRequest, principal: str) -> commands.Asked:
        """Convert a request and attach its origin. Raises InvalidRequest."""
        origin = requests.origin(principal, request.idempotency)
        return commands.Asked(self._command(form_of(request), request), origin)

    def batch(
        self, requests: Sequence[allocator_pb2.AllocateRequest], principal: str
    ) -> list[commands.Asked]:
        """Convert a non-empty batch of at most `BATCH_MAX` allocations in total.

        Errors include the row, as in `requests[3].resources.cpu`.
        """
        if not requests:
            raise InvalidRequest("requests", "is empty", f"send 1 to {BATCH_MAX} requests")
        validation.at_most("requests", requests, BATCH_MAX)
        asked = []
        for row, request in enumerate(requests):
            try:
                asked.append(self.asked(request, principal))
            except InvalidRequest as error:
                field = f"requests[{row}].{error.field}"
                raise InvalidRequest(field, error.problem, error.remedy) from error
        few_members("requests", sum(max(request.count, 1) for request in requests))
        return asked

    def _forget(self) -> None:
        """Evict the older half. Requests still in use are cached again on their next miss."""
        for data in list(self._known)[: FORMS_MAX // 2]:
            del self._known[data]


def unnamed(request: allocator_pb2.AllocateRequest) -> None:
    """Raise InvalidRequest if a request shared by batch rows sets `idempotency`."""
    if request.HasField("idempotency"):
        raise InvalidRequest(
            "idempotency", "is not allowed in forms", "use the session and sequence columns"
        )


def few_members(field: str, members: int) -> None:
    """Raise InvalidRequest if a batch requests more allocations than one entry may decide."""
    if members > BATCH_MAX:
        problem = f"the counts add up to {members} allocations"
        raise InvalidRequest(field, problem, f"request at most {BATCH_MAX} per batch")
