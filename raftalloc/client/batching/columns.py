"""Encode Allocator operations as columnar batches and decode the responses.

Each decoded response equals the one an individual call would return. A form is a serialized
`AllocateRequest` without its idempotency field; identical requests in a batch share one form.
"""

from functools import lru_cache
from itertools import count, repeat
from typing import TYPE_CHECKING, Any, Final, cast

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.rpc.status import from_row_failure
from raftalloc.errors import OutcomeUnknown

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from google.protobuf.message import Message

    from raftalloc.errors import RaftallocError

    Operation = (
        allocator_pb2.AllocateRequest | allocator_pb2.ReleaseRequest | allocator_pb2.RenewRequest
    )
    AllocationDecoder = Callable[[int], types_pb2.Allocation | None]

ROWS_MAX: Final = 1_000
"""Rows per batch, chosen to take a few milliseconds of server time."""
FORM_BYTES_MAX: Final = 2_048
"""Larger requests are sent individually, keeping batches well below the message size limit."""
_RELEASE: Final = 0
_RENEW: Final = -1
_STRING_COLUMNS: Final = ("node_id", "agent_id", "agent_type", "workflow_id", "principal")
_INTEGER_COLUMNS: Final = (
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


def is_batchable(request: Message) -> bool:
    """Check for a small release, renewal or one-member request with no idempotency key."""
    if isinstance(request, allocator_pb2.AllocateRequest):
        small = request.count <= 1 and request.ByteSize() <= FORM_BYTES_MAX
        return small and not _has_key(request)
    if isinstance(request, (allocator_pb2.ReleaseRequest, allocator_pb2.RenewRequest)):
        return len(request.agent_id) <= FORM_BYTES_MAX and not _has_key(request)
    return False


def _has_key(operation: Operation) -> bool:
    return operation.HasField("idempotency") and bool(operation.idempotency.key)


def serialize_form(request: allocator_pb2.AllocateRequest) -> bytes:
    """Serialize a request without its idempotency field."""
    if not request.HasField("idempotency"):
        return request.SerializeToString()
    bare = allocator_pb2.AllocateRequest()  # Copy: the caller may reuse the request.
    bare.CopyFrom(request)
    bare.ClearField("idempotency")
    return bare.SerializeToString()


def to_row(operation: Operation) -> Row:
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
    return serialize_form(operation), None, 0, 0, 0


def from_row(row: Row) -> Operation:
    """Invert `to_row`."""
    form, agent_id, allocation_id, fencing_token, extension_ms = row
    if isinstance(form, bytes):
        return allocator_pb2.AllocateRequest.FromString(form)
    request = (
        allocator_pb2.RenewRequest(extension_ms=extension_ms)
        if form == _RENEW
        else allocator_pb2.ReleaseRequest()
    )
    request.agent_id = agent_id or ""
    request.allocation_id = allocation_id
    request.fencing_token = fencing_token
    return request


def pack_rows(rows: Sequence[Row]) -> tuple[allocator_pb2.ApplyRequest, list[bytes]]:
    """Return a columnar request without idempotency, and its distinct forms."""
    row_forms, holders, *numbers = zip(*rows, strict=True) if rows else [()] * 5
    forms = [each for each in dict.fromkeys(row_forms) if type(each) is bytes]
    agents = [each for each in dict.fromkeys(holders) if each is not None]
    packed = allocator_pb2.ApplyRequest.FromString(
        unparsed.ApplyRequest(forms=forms).SerializeToString()
    )
    packed.form.extend(map(dict(zip(forms, count(1))).get, row_forms, row_forms))
    if agents:
        packed.agents.extend(agents)
        packed.agent.extend(map(dict(zip(agents, count())).get, holders, repeat(0)))
        columns = (packed.allocation_id, packed.fencing_token, packed.extension_ms)
        for column, values in zip(columns, numbers, strict=True):
            if any(values):
                column.extend(values)
    return packed, forms


def pack(operations: Sequence[Operation]) -> allocator_pb2.ApplyRequest:
    """Pack operations into one request, preserving their sessions and sequence numbers."""
    packed, _ = pack_rows(list(map(to_row, operations)))
    if any(operation.HasField("idempotency") for operation in operations):
        attempts = [operation.idempotency for operation in operations]
        if any(each.session or each.sequence for each in attempts):
            packed.session.extend([each.session for each in attempts])
            packed.sequence.extend([each.sequence for each in attempts])
        if any(each.acknowledged for each in attempts):
            packed.acknowledged.extend([each.acknowledged for each in attempts])
    return packed


def unpack(
    packed: allocator_pb2.ApplyRequest, response: allocator_pb2.ApplyResponse, address: str
) -> list[Message | RaftallocError]:
    """Return the response or exception for each packed operation."""
    return unpack_rows(
        [each.SerializeToString() for each in packed.forms], packed.form[:], response, address
    )


def unpack_rows(
    forms: Sequence[bytes], form: Sequence[int], response: allocator_pb2.ApplyResponse, address: str
) -> list[Message | RaftallocError]:
    """Decode like `unpack`, from serialized forms and the column that indexes them."""
    if len(response.place) != len(form):
        raise OutcomeUnknown(
            f"{address}: sent {len(form)} operations but received {len(response.place)} results"
        )
    others = {other.row: other for other in response.others}
    grants = GrantDecoder(forms, response)
    released = allocator_pb2.ReleaseResponse(index=response.index).SerializeToString()
    results: list[Message | RaftallocError] = []
    for row, (form_number, place) in enumerate(zip(form, response.place[:], strict=True)):
        if form_number > 0 and place > 0:
            results.append(grants.build_response(row, form_number - 1, place - 1))
        elif form_number == _RELEASE and place == 0:
            results.append(allocator_pb2.ReleaseResponse.FromString(released))
        else:
            results.append(_decode_outcome(others.get(row), address))
    return results


def _decode_outcome(
    other: allocator_pb2.RowOutcome | None, address: str
) -> Message | RaftallocError:
    """Decode an outcome that was sent as a message rather than in columns."""
    name = other.WhichOneof("outcome") if other is not None else None
    if other is None or name is None:
        return OutcomeUnknown(f"{address}: the outcome of an operation is missing or unrecognized")
    if name == "failure":
        return from_row_failure(other.failure, address)
    return cast("Message", getattr(other, name))


class GrantDecoder:
    """Decodes the grants in a columnar response.

    Each message is parsed from concatenated fragments (request fields, batch-wide fields and
    placement), which is cheaper than setting its fields individually.
    """

    def __init__(self, forms: Sequence[bytes], response: allocator_pb2.ApplyResponse) -> None:
        self._forms, self._agent_types = forms, response.agent_types[:]
        self._places = [place.SerializeToString() for place in response.places]
        self._ids, self._tokens = response.allocation_id[:], response.fencing_token[:]
        self._expires_ms, self._ends_ms = response.expires_ms[:], response.ends_ms[:]
        self._empty = allocator_pb2.AllocateResponse(index=response.index).SerializeToString()
        self._common = types_pb2.Allocation(
            state=types_pb2.Allocation.STATE_LIVE,
            principal=response.principal,
            granted_ms=response.at_ms,
            index=response.index,
        ).SerializeToString()

    def serialize_shared_fields(self, form: int, place: int) -> bytes:
        """Serialize an allocation without IDs, token or deadlines. Indexes are zero-based."""
        form_bytes = self._forms[form]
        # Bypass the cache for large forms.
        serialize = (
            _serialize_request_fields
            if len(form_bytes) <= FORM_BYTES_MAX
            else _serialize_request_fields.__wrapped__
        )
        request_fields, kinds = serialize(form_bytes, self._agent_types[form])
        return request_fields + self._common + _serialize_placement(self._places[place], kinds)

    def build_response(self, row: int, form: int, place: int) -> allocator_pb2.AllocateResponse:
        """Build the response that an individual Allocate call would return."""
        response = allocator_pb2.AllocateResponse.FromString(self._empty)
        allocation = response.granted.allocations.add()
        allocation.MergeFromString(self.serialize_shared_fields(form, place))
        allocation.id = allocation.request_id = self._ids[row]
        allocation.fencing_token = self._tokens[row]
        if self._expires_ms:
            allocation.expires_ms = self._expires_ms[row]
        if self._ends_ms:
            allocation.ends_ms = self._ends_ms[row]
        return response


@lru_cache(maxsize=4_096)
def _serialize_placement(place: bytes, kinds: tuple[str, ...]) -> bytes:
    """Serialize an allocation's node, suppliers and devices."""
    placement = allocator_pb2.ApplyResponse.Place.FromString(place)
    suppliers = dict(zip(kinds, placement.suppliers, strict=True))
    return types_pb2.Allocation(
        node_id=placement.node_id, suppliers=suppliers, devices=placement.devices
    ).SerializeToString()


@lru_cache(maxsize=4_096)
def _serialize_request_fields(form: bytes, agent_type: str) -> tuple[bytes, tuple[str, ...]]:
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


def decode_allocations(
    columns: allocator_pb2.AllocationColumns,
) -> Iterator[types_pb2.Allocation | None]:
    """Decode a columnar Get response. Use `expand_column` to read just one field.

    Args:
        columns: The `columns` field of a `GetResponse`.

    Yields:
        One allocation per row, or None if it is neither live nor pending.
    """
    yield from map(allocation_decoder(columns), range(len(columns.id)))


def allocation_decoder(columns: allocator_pb2.AllocationColumns) -> AllocationDecoder:
    """Return a function that decodes one row, as `decode_allocations` does."""
    others = {other.row: other.allocation for other in columns.others}
    strings = ("", *columns.texts)
    holdings = [(each.resources, each.providers) for each in columns.holdings]
    string_columns = [expand_column(columns, name) for name in _STRING_COLUMNS]
    integer_columns = [expand_column(columns, name) for name in _INTEGER_COLUMNS]
    holding = expand_column(columns, "holding")
    devices = expand_column(columns, "devices")

    def decode(row: int) -> types_pb2.Allocation | None:
        if not holding[row]:
            return others.get(row)
        resources, providers = holdings[holding[row] - 1]
        fields: dict[str, Any] = {
            name: strings[column[row]]
            for name, column in zip(_STRING_COLUMNS, string_columns, strict=True)
        }
        fields |= {
            name: column[row]
            for name, column in zip(_INTEGER_COLUMNS, integer_columns, strict=True)
        }
        return types_pb2.Allocation(
            id=columns.id[row],
            state=types_pb2.Allocation.STATE_LIVE,
            resources=resources,
            suppliers={kind: providers.get(kind, fields["node_id"]) for kind in resources},
            devices=[device for device in range(64) if devices[row] >> device & 1],
            **fields,
        )

    return decode


def expand_column(columns: allocator_pb2.AllocationColumns, name: str) -> Sequence[int]:
    """Return one value per row, expanding constant and omitted (all-zero) columns."""
    values: list[int] = list(getattr(columns, name))
    rows = len(columns.id)
    return values if len(values) == rows else (values or [0]) * rows
