"""Encode Allocator operations as columnar batches and decode the responses.

Each decoded response equals the one an individual call would return. A form is a serialized
`AllocateRequest` without its idempotency field; identical requests in a batch share one form.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import count, repeat
from typing import TYPE_CHECKING, Any, Final, cast

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.rpc.status import failure_of
from raftalloc.errors import OutcomeUnknown

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from google.protobuf.message import Message

    from raftalloc.errors import RaftallocError

    Operation = (
        allocator_pb2.AllocateRequest | allocator_pb2.ReleaseRequest | allocator_pb2.RenewRequest
    )

ROWS_MAX: Final = 1_000
"""Rows per batch, chosen to take a few milliseconds of server time."""
FORM_BYTES_MAX: Final = 2_048
"""Larger requests are sent individually, keeping batches well below the message size limit."""
_RELEASE: Final = 0
_RENEW: Final = -1
_TEXTS: Final = ("node_id", "agent_id", "agent_type", "workflow_id", "principal")
_NUMBERS: Final = (
    "priority",
    "request_id",
    "fencing_token",
    "granted_ms",
    "expires_ms",
    "ends_ms",
    "lease_ttl_ms",
    "index",
)

Row = tuple[bytes | int, str | None, int, int, int]
"""(form or release/renew marker, agent ID, allocation ID, fencing token, extension in ms)."""


def fits(request: Message) -> bool:
    """Check for a small release, renewal or one-member request with no idempotency key."""
    if isinstance(request, allocator_pb2.AllocateRequest):
        small = request.count <= 1 and request.ByteSize() <= FORM_BYTES_MAX
        return small and not _has_key(request)
    if isinstance(request, (allocator_pb2.ReleaseRequest, allocator_pb2.RenewRequest)):
        return len(request.agent_id) <= FORM_BYTES_MAX and not _has_key(request)
    return False


def _has_key(operation: Operation) -> bool:
    return operation.HasField("idempotency") and bool(operation.idempotency.key)


def form_of(request: allocator_pb2.AllocateRequest) -> bytes:
    """Serialize a request without its idempotency field."""
    if not request.HasField("idempotency"):
        return request.SerializeToString()
    bare = allocator_pb2.AllocateRequest()  # Copy: the caller may reuse the request.
    bare.CopyFrom(request)
    bare.ClearField("idempotency")
    return bare.SerializeToString()


def row_of(operation: Operation) -> Row:
    """Capture an operation's current fields, except for idempotency."""
    if type(operation) is allocator_pb2.ReleaseRequest:
        return _RELEASE, operation.agent_id, operation.allocation_id, operation.fencing_token, 0
    if type(operation) is allocator_pb2.RenewRequest:
        return (
            _RENEW,
            operation.agent_id,
            operation.allocation_id,
            operation.fencing_token,
            operation.extension_ms,
        )
    return form_of(operation), None, 0, 0, 0


def operation_of(row: Row) -> Operation:
    """Invert `to_row`."""
    form, agent_id, allocation_id, fencing_token, extension_ms = row
    if isinstance(form, bytes):
        return allocator_pb2.AllocateRequest.FromString(form)
    held = (
        allocator_pb2.RenewRequest(extension_ms=extension_ms)
        if form == _RENEW
        else allocator_pb2.ReleaseRequest()
    )
    held.agent_id, held.allocation_id, held.fencing_token = (
        agent_id or "",
        allocation_id,
        fencing_token,
    )
    return held


def pack_rows(rows: Sequence[Row]) -> tuple[allocator_pb2.ApplyRequest, list[bytes]]:
    """Return a columnar request without idempotency, and its distinct forms."""
    asked, holders, *numbers = zip(*rows, strict=True) if rows else [()] * 5
    forms = [each for each in dict.fromkeys(asked) if type(each) is bytes]
    agents = [each for each in dict.fromkeys(holders) if each is not None]
    packed = allocator_pb2.ApplyRequest.FromString(
        unparsed.ApplyRequest(forms=forms).SerializeToString()
    )
    packed.form.extend(map(dict(zip(forms, count(1))).get, asked, asked))
    if agents:
        packed.agents.extend(agents)
        packed.agent.extend(map(dict(zip(agents, count())).get, holders, repeat(0)))
        columns = (packed.allocation_id, packed.fencing_token, packed.extension_ms)
        for column, its in zip(columns, numbers, strict=True):
            if any(its):
                column.extend(its)
    return packed, forms


def pack(operations: Sequence[Operation]) -> allocator_pb2.ApplyRequest:
    """Pack operations into one request, preserving their sessions and sequence numbers."""
    packed, _ = pack_rows(list(map(row_of, operations)))
    if any(operation.HasField("idempotency") for operation in operations):
        attempts = [operation.idempotency for operation in operations]
        if any(each.session or each.sequence for each in attempts):
            packed.session.extend([each.session for each in attempts])
            packed.sequence.extend([each.sequence for each in attempts])
    return packed


def unpack(
    packed: allocator_pb2.ApplyRequest, answer: allocator_pb2.ApplyResponse, address: str
) -> list[Message | RaftallocError]:
    """Return the response or exception for each packed operation."""
    return answers(
        [each.SerializeToString() for each in packed.forms], packed.form[:], answer, address
    )


def answers(
    forms: Sequence[bytes], form: Sequence[int], answer: allocator_pb2.ApplyResponse, address: str
) -> list[Message | RaftallocError]:
    """Decode like `unpack`, from serialized forms and the column that indexes them."""
    if len(answer.place) != len(form):
        raise OutcomeUnknown(
            f"{address}: sent {len(form)} operations but received {len(answer.place)} results"
        )
    others = {other.row: other for other in answer.others}
    grants = Grants(forms, answer)
    released = allocator_pb2.ReleaseResponse(index=answer.index).SerializeToString()
    found: list[Message | RaftallocError] = []
    for row, (its, place) in enumerate(zip(form, answer.place[:], strict=True)):
        if its > 0 and place > 0:
            found.append(grants.answer(row, its - 1, place - 1))
        elif its == _RELEASE and place == 0:
            found.append(allocator_pb2.ReleaseResponse.FromString(released))
        else:
            found.append(_other(others.get(row), address))
    return found


def _other(other: allocator_pb2.RowOutcome | None, address: str) -> Message | RaftallocError:
    """Decode an outcome that was sent as a message rather than in columns."""
    name = other.WhichOneof("outcome") if other is not None else None
    if other is None or name is None:
        return OutcomeUnknown(f"{address}: the outcome of an operation is missing or unrecognized")
    if name == "failure":
        return failure_of(other.failure, address)
    return cast("Message", getattr(other, name))


class Grants:
    """Decodes the grants in a columnar response.

    Each message is parsed from concatenated fragments (request fields, batch-wide fields and
    placement), which is cheaper than setting its fields individually.
    """

    def __init__(self, forms: Sequence[bytes], answer: allocator_pb2.ApplyResponse) -> None:
        self._forms, self._agent_types = forms, answer.agent_types[:]
        self._places = [place.SerializeToString() for place in answer.places]
        self._ids, self._tokens = answer.allocation_id[:], answer.fencing_token[:]
        self._expires_ms, self._ends_ms = answer.expires_ms[:], answer.ends_ms[:]
        self._empty = allocator_pb2.AllocateResponse(index=answer.index).SerializeToString()
        self._common = types_pb2.Allocation(
            state=types_pb2.Allocation.STATE_LIVE,
            principal=answer.principal,
            granted_ms=answer.at_ms,
            index=answer.index,
        ).SerializeToString()

    def shared(self, form: int, place: int) -> bytes:
        """Serialize an allocation without IDs, token or deadlines. Indexes are zero-based."""
        sent = self._forms[form]
        # Bypass the cache for large forms.
        said = _asked if len(sent) <= FORM_BYTES_MAX else _asked.__wrapped__
        asked, kinds = said(sent, self._agent_types[form])
        return asked + self._common + _where(self._places[place], kinds)

    def answer(self, row: int, form: int, place: int) -> allocator_pb2.AllocateResponse:
        """Build the response that an individual Allocate call would return."""
        answer = allocator_pb2.AllocateResponse.FromString(self._empty)
        allocation = answer.granted.allocations.add()
        allocation.MergeFromString(self.shared(form, place))
        allocation.id = allocation.request_id = self._ids[row]
        allocation.fencing_token = self._tokens[row]
        if self._expires_ms:
            allocation.expires_ms = self._expires_ms[row]
        if self._ends_ms:
            allocation.ends_ms = self._ends_ms[row]
        return answer


@lru_cache(maxsize=4_096)
def _where(place: bytes, kinds: tuple[str, ...]) -> bytes:
    """Serialize an allocation's node, suppliers and devices."""
    where = allocator_pb2.ApplyResponse.Place.FromString(place)
    suppliers = dict(zip(kinds, where.suppliers, strict=True))
    return types_pb2.Allocation(
        node_id=where.node_id, suppliers=suppliers, devices=where.devices
    ).SerializeToString()


@lru_cache(maxsize=4_096)
def _asked(form: bytes, agent_type: str) -> tuple[bytes, tuple[str, ...]]:
    """Return the serialized fields an allocation copies from its request, and sorted kinds."""
    request = allocator_pb2.AllocateRequest.FromString(form)
    allocation = types_pb2.Allocation(
        agent_id=request.agent_id,
        agent_type=agent_type,
        workflow_id=request.workflow_id,
        priority=request.priority or types_pb2.PRIORITY_MEDIUM,
        resources=request.resources,
        lease_ttl_ms=request.lease_ttl_ms,
        reservation_id=request.reservation_id,
        non_preemptible=request.non_preemptible,
        requeue=request.on_preempt == allocator_pb2.AllocateRequest.ON_PREEMPT_REQUEUE,
    )
    return allocation.SerializeToString(), tuple(sorted(request.resources))


def allocations_of(
    columns: allocator_pb2.AllocationColumns,
) -> Iterator[types_pb2.Allocation | None]:
    """Decode a columnar Get response. Use `expand_column` to read just one field.

    Args:
        columns: The `columns` field of a `GetResponse`.

    Yields:
        One allocation per row, or None if it is neither live nor pending.
    """
    others = {other.row: other.allocation for other in columns.others}
    texts, rows = ("", *columns.texts), len(columns.id)
    holdings = [(each.resources, each.providers) for each in columns.holdings]
    its_texts = [column_of(columns, name) for name in _TEXTS]
    its_numbers = [column_of(columns, name) for name in _NUMBERS]
    holding, devices = column_of(columns, "holding"), column_of(columns, "devices")
    for row in range(rows):
        if not holding[row]:
            yield others.get(row)
            continue
        resources, providers = holdings[holding[row] - 1]
        said: dict[str, Any] = {
            name: texts[its[row]] for name, its in zip(_TEXTS, its_texts, strict=True)
        }
        said |= {name: its[row] for name, its in zip(_NUMBERS, its_numbers, strict=True)}
        yield types_pb2.Allocation(
            id=columns.id[row],
            state=types_pb2.Allocation.STATE_LIVE,
            resources=resources,
            suppliers={kind: providers.get(kind, said["node_id"]) for kind in resources},
            devices=[device for device in range(64) if devices[row] >> device & 1],
            **said,
        )


def column_of(columns: allocator_pb2.AllocationColumns, name: str) -> Sequence[int]:
    """Return one value per row, expanding constant and omitted (all-zero) columns."""
    found: list[int] = list(getattr(columns, name))
    rows = len(columns.id)
    return found if len(found) == rows else (found or [0]) * rows
