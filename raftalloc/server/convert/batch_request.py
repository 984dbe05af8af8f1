"""Convert the columns of an Allocator.Apply request to commands (format: allocator.proto).

A batch combines operations from many callers, so an invalid row fails alone; malformed columns fail
the whole call. A large valid batch is decoded straight into arrays, with no per-row objects.

The distinct allocation requests of a batch are its `forms`. The `form` column gives each row's
operation: `[1, 1, 0, -1]` allocates `forms[0]` twice, then releases one allocation and renews one.
The other columns have a value for each row, or are omitted if all are 0:

    form            1   1   0  -1
    agent           0   0   0   1    The holder, as an index into `agents`.
    allocation_id   0   0  17  18    Like `agent` and `fencing_token`, unused by rows that allocate.

A *template* is the Allocate command that a form converts to. On the wire a column is *packed*: its
varints follow one another in one or more chunks of bytes.

There are two converters. `parse_columnar` handles the common case, and returns None for anything
small, unusual or invalid. `_parse_message` handles every batch and words the errors. Both give the
same commands.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2
from raftalloc.core import work
from raftalloc.core.codec.entries import COLUMNAR_MIN
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.columns import all_in_range, bounds, broadcast
from raftalloc.core.encoding.blocks import COMMANDS, ORIGINS, CommandColumns, RecordColumns
from raftalloc.core.encoding.blocks import MixedRecords as Records
from raftalloc.core.model.commands import Allocate, CommandEnvelope, Release, Renew
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.runtime.memory import drop_tracebacks
from raftalloc.server import item_counts, validation
from raftalloc.server.convert import requests
from raftalloc.server.convert.request_cache import (
    CACHED_REQUESTS_MAX,
    check_total_count,
    reject_idempotency,
)
from raftalloc.server.item_counts import BATCH_MAX
from raftalloc.server.rpc import parse_message
from raftalloc.server.unknown_fields import reject_top_level_unknown_fields

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.commands import Command
    from raftalloc.server.convert.request_cache import RequestCache

type Check = Callable[[Allocate], None]
"""Raises Forbidden if the caller may not submit a request."""

_ALLOCATE: Final = COMMANDS.type_ids[Allocate]
_RELEASE: Final = COMMANDS.type_ids[Release]
_RENEW: Final = COMMANDS.type_ids[Renew]
_COMMAND_BY_SIGN: Final = np.array([_RELEASE, _ALLOCATE, _RENEW], np.uint8)
"""Command type, indexed by the sign of a row's `form` value. Index -1 is the last item."""
_AGENT_LISTS_MAX: Final = 8
"""The number of decoded `agents` lists that are cached."""
_CACHED_AGENTS_MAX: Final = 2_000
_CONTINUATION_BYTES: Final = bytes(range(128, 256))
"""Bytes that do not end a varint. Deleting them leaves one byte per value."""
BATCH_COST: Final = 500
"""The `core.work` cost of parsing a batch, or of building its response, on top of its rows."""
RELEASE: Final = 0
RENEW: Final = -1
"""The values of the `form` column that do not refer to `forms`."""
_COLUMNS: Final = (
    "agent",
    "allocation_id",
    "fencing_token",
    "extension_ms",
    "session",
    "sequence",
    "acknowledged",
)
"""The columns besides `form`. The converters unpack them in this order.

The last three make a row idempotent: the client's session, the row's number in it, and the number up
to which the client has its results.
"""


@dataclass(slots=True)
class ParsedBatch:
    """A parsed batch. `envelopes[i]` is row `row_numbers[i]`; other rows are in `failures`.

    Attributes:
        count: The number of rows, including the failed ones.
        agent_types: The quota charged for each form, or "" for an invalid form.
        brief_renewals: Whether the caller accepts renewals in the response's columns, in place of
            full allocations.
    """

    count: int
    principal: str
    agent_types: Sequence[str]
    envelopes: Sequence[CommandEnvelope]
    row_numbers: Sequence[int]
    failures: dict[int, Exception]
    brief_renewals: bool = False


def parse(request: Any, principal: str, cache: RequestCache, check: Check) -> ParsedBatch:
    """Convert an ApplyRequest or its `unparsed` variant, whose columns and lists are still bytes.

    Raises InvalidRequest if the columns are inconsistent.
    """
    request = unparsed.as_type(unparsed.ApplyRequest, request)
    batch = parse_columnar(request, principal, cache, check)
    if batch is None:
        # Encode it again, to have protobuf parse the columns.
        message = parse_message(allocator_pb2.ApplyRequest, request.SerializeToString())
        batch = _parse_message(message, principal, cache, check)
    batch.brief_renewals = request.brief_renewals
    return batch


def estimate_rows(request: Any) -> int:
    """Count the rows without parsing them. A message that fails `_is_canonical` may have more."""
    if not isinstance(request, unparsed.ApplyRequest):
        return len(request.form)
    if not request.form:
        return 0
    packed_column = request.form[0]
    return len(packed_column.translate(None, _CONTINUATION_BYTES))


def normalize_and_count(data: bytes) -> tuple[bytes, int]:
    """Return an ApplyRequest's canonical encoding and row count. Raises InvalidRequest."""
    request = parse_message(unparsed.ApplyRequest, data)
    item_counts.check_batch(request)
    if _is_canonical(request):
        return data, estimate_rows(request)
    message = parse_message(allocator_pb2.ApplyRequest, data)
    return message.SerializeToString(), len(message.form)


def _is_canonical(request: Any) -> bool:
    """Check for one packed chunk per column, bounded lists and no unknown fields."""
    return (
        len(request.form) == 1
        and all(len(getattr(request, name)) <= 1 for name in _COLUMNS)
        and max(len(request.forms), len(request.agents)) <= BATCH_MAX
        and unparsed.first_unknown_field(request) is None
    )


def _parse_message(
    request: allocator_pb2.ApplyRequest, principal: str, cache: RequestCache, check: Check
) -> ParsedBatch:
    """Convert a fully parsed request row by row."""
    # An unknown field inside a form fails only the rows that use that form.
    reject_top_level_unknown_fields(request)
    if not request.form:
        raise InvalidRequest("form", "is empty", f"send 1 to {BATCH_MAX} rows")
    validation.max_items("form", request.form, BATCH_MAX)
    validation.max_items("forms", request.forms, BATCH_MAX)
    validation.max_items("agents", request.agents, BATCH_MAX)
    form = request.form[:]
    columns = [_column(request, name, len(form)) for name in _COLUMNS]
    agents = list(request.agents)
    templates = [_parse_form(message, cache, check) for message in request.forms]
    return _parse_rows(form, columns, agents, templates, principal)


def _parse_rows(
    form: Sequence[int],
    columns: Sequence[Sequence[int]],
    agents: Sequence[str],
    templates: Sequence[Allocate | Exception],
    principal: str,
) -> ParsedBatch:
    """Convert a small or partly invalid batch, recording an error for each invalid row."""
    envelopes: list[CommandEnvelope] = []
    row_numbers: list[int] = []
    failures: dict[int, Exception] = {}
    allocation_count = 0
    for row, values in enumerate(zip(form, *columns, strict=True)):
        operation, agent, allocation_id, token, extension, *idempotency = values
        try:
            command: Command
            if operation > 0:
                command = _lookup_form(templates, operation)
                allocation_count += command.count  # One row can ask for several allocations.
            else:
                command = _parse_release_or_renew(
                    operation, _lookup_agent(agents, agent), allocation_id, token, extension
                )
            work.spend(5)  # Accounts for a row's CPU time; see `core.work`.
            origin = requests.session_origin(principal, *idempotency)
        except (InvalidRequest, Forbidden) as error:
            failures[row] = drop_tracebacks(error)
            continue
        envelopes.append(CommandEnvelope(command, origin))
        row_numbers.append(row)
    check_total_count("forms", allocation_count)
    agent_types = [
        template.agent_type if isinstance(template, Allocate) else "" for template in templates
    ]
    return ParsedBatch(len(form), principal, agent_types, envelopes, row_numbers, failures)


def parse_columnar(
    request: Any, principal: str, cache: RequestCache, check: Check
) -> ParsedBatch | None:
    """Decode an `unparsed` request into arrays, or return None if it needs row-by-row conversion."""
    work.spend(BATCH_COST)
    if not _is_canonical(request):
        return None
    try:
        operations = _decode_column(request.form)
        if not COLUMNAR_MIN <= len(operations) <= BATCH_MAX:
            return None
        *release_renew_columns, session, sequence, acknowledged = (
            _decode_column(getattr(request, name), len(operations)) for name in _COLUMNS
        )
        parsed_forms = cache.parse_list(tuple(request.forms[:]))
        agents = _decode_agents(tuple(request.agents[:]))
        for command in parsed_forms.distinct:
            check(command)
    except ValueError, InvalidRequest, Forbidden:
        return None
    if parsed_forms.needs_row_checks:
        return None
    templates = parsed_forms.columns
    if not (
        # `RENEW` is the lowest valid value, and the last form's one-based index the highest.
        all_in_range(operations, RENEW, templates.count)
        and _is_valid_idempotency(session, sequence)
        and _is_valid_acknowledgement(acknowledged, sequence)
    ):
        return None
    # The core takes one type byte per row, and for each type the columns of only its rows.
    row_types = _COMMAND_BY_SIGN[np.sign(operations)].tobytes()
    columns_by_type = {}
    for command_type, operation in ((_RELEASE, RELEASE), (_RENEW, RENEW)):
        if command_type in row_types:
            (rows,) = (operations == operation).nonzero()
            command_columns = _release_or_renew_columns(
                command_type, rows, release_renew_columns, agents
            )
            if command_columns is None:
                return None
            columns_by_type[command_type] = command_columns
    if _ALLOCATE in row_types:
        # Limit the total number of allocations. If every `count` is 1, the limit on rows has done so.
        form_indexes = operations[operations > 0] - 1
        if (
            not templates.is_all_default("count")
            and templates.column("count")[form_indexes].sum() > BATCH_MAX
        ):
            return None
        columns_by_type[_ALLOCATE] = templates.take(form_indexes)
    # An origin says who sent a command. Each field is a tuple of its arrays, here always one.
    origin_columns = {
        "principal": (broadcast(0, len(operations)),),  # Index 0 of the string table below.
        "session": (session,),
        "sequence": (sequence,),
        "acknowledged": (acknowledged,),
    }
    origins = RecordColumns(ORIGINS, len(operations), (principal,), origin_columns)
    envelopes = CommandColumns(Records(COMMANDS, row_types, columns_by_type), origins)
    return ParsedBatch(
        len(operations), principal, parsed_forms.agent_types, envelopes, range(len(operations)), {}
    )


def _decode_column(chunks: Sequence[bytes], rows: int = 0) -> Column:
    """Decode a packed column of at most one chunk. An omitted one is `rows` zeros.

    Raises ValueError if it is malformed, or if `rows` is non-zero and differs from its length.
    """
    if not chunks:
        return broadcast(0, rows)
    (data,) = chunks
    if len(data) > varints.BYTES_MAX * BATCH_MAX:
        raise ValueError("column is too long")
    numbers = varints.read(data)
    if rows and len(numbers) != rows:
        raise ValueError("column length does not match the row count")
    return numbers


def _is_valid_idempotency(session: Column, sequence: Column) -> bool:
    """Return whether in every row session and sequence are both positive, or both 0."""
    lowest_session, _ = bounds(session)
    lowest_sequence, _ = bounds(sequence)
    least = min(lowest_session, lowest_sequence)
    # Compare row by row only if there is a 0 and nothing negative.
    return least > 0 or (least == 0 and bool(((session == 0) == (sequence == 0)).all()))


def _is_valid_acknowledgement(acknowledged: Column, sequence: Column) -> bool:
    """Return whether every row acknowledges nothing, or only sequences before its own."""
    lowest, highest = bounds(acknowledged)
    if lowest < 0:
        return False
    # The floor of 1 lets a row without a sequence pass if it acknowledges nothing.
    return highest == 0 or bool((acknowledged < np.maximum(sequence, 1)).all())


def _release_or_renew_columns(
    command_type: int, rows: Column, columns: Sequence[Column], agents: Sequence[str]
) -> RecordColumns | None:
    """Build the Release or Renew columns for `rows`, or return None if any row is invalid."""
    agent, ids, tokens, extension_ms = (column[rows] for column in columns)
    if not (
        # IDs and fencing tokens start at 1.
        all_in_range(agent, 0, len(agents) - 1) and all_in_range(ids, 1) and all_in_range(tokens, 1)
    ):
        return None
    # `agent_id` holds indexes into `agents`, which becomes the string table.
    fields = {"allocation_id": (ids,), "token": (tokens,), "agent_id": (agent,)}
    if command_type == _RENEW:
        if not all_in_range(extension_ms, 0, DURATION_MS_MAX):
            return None
        fields["extension_ms"] = (extension_ms,)
    return RecordColumns(COMMANDS.layouts[command_type], len(rows), agents, fields)


def _decode_agents(encoded: tuple[bytes, ...]) -> Sequence[str]:
    """Decode agent ids, which repeat across batches. Raises ValueError or InvalidRequest."""
    if len(encoded) > _CACHED_AGENTS_MAX:
        return list(map(_decode_agent, encoded))
    return _decode_short_agent_list(encoded)


@lru_cache(_AGENT_LISTS_MAX)
def _decode_short_agent_list(encoded: tuple[bytes, ...]) -> Sequence[str]:
    return list(map(_decode_agent, encoded))


@lru_cache(CACHED_REQUESTS_MAX)
def _decode_agent(encoded: bytes) -> str:
    return validation.required_name("agent_id", encoded.decode())


def _column(request: allocator_pb2.ApplyRequest, name: str, rows: int) -> Sequence[int]:
    """Return a column with one value per row. An absent column is all zeros."""
    values: Sequence[int] = getattr(request, name)
    if not values:
        return (0,) * rows
    if len(values) != rows:
        remedy = f"send {rows} to match `form`, or omit the column"
        raise InvalidRequest(name, f"has {len(values)} items", remedy)
    return values[:]


def _parse_form(
    request: allocator_pb2.AllocateRequest, cache: RequestCache, check: Check
) -> Allocate | Exception:
    """Return the command, or the error to report for every row that uses this request."""
    try:
        reject_idempotency(request)
        command = cache.parse_command(request)
        check(command)
        return command
    except (InvalidRequest, Forbidden) as error:
        return drop_tracebacks(error)


def _lookup_form(templates: Sequence[Allocate | Exception], operation: int) -> Allocate:
    """Return the command for a positive `form` value, or raise the error of that form."""
    if operation > len(templates):
        raise InvalidRequest(
            "form", f"{operation} is out of range", f"the batch has {len(templates)} forms"
        )
    command = templates[operation - 1]
    if isinstance(command, Exception):
        raise command
    return command


def _lookup_agent(agents: Sequence[str], number: int) -> str:
    if not 0 <= number < len(agents):
        raise InvalidRequest(
            "agent", f"{number} is out of range", f"the batch has {len(agents)} agents"
        )
    return validation.required_name("agent_id", agents[number])


def _parse_release_or_renew(
    operation: int, agent_id: str, unchecked_id: int, token: int, extension: int
) -> Command:
    allocation_id = validation.required_id("allocation_id", unchecked_id)
    token = requests.parse_fencing_token(token)
    if operation == RELEASE:
        return Release(allocation_id, token, agent_id)
    if operation == RENEW:
        extension_ms = validation.duration_ms("extension_ms", extension)
        return Renew(allocation_id, token, agent_id, extension_ms)
    remedy = f"use {RELEASE} to release, {RENEW} to renew, or a 1-based index into forms"
    raise InvalidRequest("form", f"{operation} is not a valid operation", remedy)
