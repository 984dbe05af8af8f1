"""Convert the columns of an Allocator.Apply request to commands (format: allocator.proto).

A batch combines operations from many callers, so an invalid row fails alone; malformed columns fail
the whole call. A large valid batch is decoded straight into arrays, with no per-row objects.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from google.protobuf.message import DecodeError

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.codec.entries import BLOCK_MIN
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.columns import are_within, bounds, repeated
from raftalloc.core.encoding.blocks import COMMANDS, ORIGINS, Asks, Columns
from raftalloc.core.encoding.blocks import Rows as Records
from raftalloc.core.model.commands import Allocate, Asked, Origin, Release, Renew
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests
from raftalloc.server.convert.request_cache import BATCH_MAX, FORMS_MAX, few_members, unnamed
from raftalloc.server.rpc import parsed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.commands import Command
    from raftalloc.server.auth import Roles
    from raftalloc.server.convert.request_cache import Forms

_ALLOCATE: Final = COMMANDS.numbers[Allocate]
_RELEASE: Final = COMMANDS.numbers[Release]
_RENEW: Final = COMMANDS.numbers[Renew]
_BY_SIGN: Final = np.array([_RELEASE, _ALLOCATE, _RENEW], np.uint8)
"""Command type, indexed by the sign of a row's `form` value."""
_LISTS_OF_AGENTS: Final = 8
_GO_ON: Final = bytes(range(128, 256))
"""Bytes that do not end a varint. Deleting them leaves one byte per value."""
RELEASE: Final = 0
RENEW: Final = -1
_COLUMNS: Final = (
    "agent",
    "allocation_id",
    "fencing_token",
    "extension_ms",
    "session",
    "sequence",
)


@dataclass(slots=True)
class Rows:
    """A parsed batch. `envelopes[i]` is row `row_numbers[i]`; other rows are in `failures`."""

    count: int
    principal: str
    agent_types: Sequence[str]
    asked: Sequence[Asked]
    places: Sequence[int]
    failures: dict[int, Exception]
    brief_renewals: bool = False


def read(request: Any, principal: str, forms: Forms, roles: Roles) -> Rows:
    """Convert an ApplyRequest or its `unparsed` variant.

    Raises InvalidRequest if the columns are inconsistent.
    """
    request = unparsed.as_type(unparsed.ApplyRequest, request)
    rows = whole(request, principal, forms)
    if rows is None:
        message = parsed(allocator_pb2.ApplyRequest, request.SerializeToString())
        rows = _checked(message, principal, forms, roles)
    rows.brief_renewals = request.brief_renewals
    return rows


def counted(data: bytes) -> tuple[bytes, int]:
    """Return an ApplyRequest's canonical encoding and row count. Raises InvalidRequest."""
    request = parsed(unparsed.ApplyRequest, data)
    if _is_usual(request):
        return data, len(request.form[0].translate(None, _GO_ON))
    message = parsed(allocator_pb2.ApplyRequest, data)
    return message.SerializeToString(), len(message.form)


def _is_usual(request: Any) -> bool:
    """Check for one packed chunk per column, bounded lists and no unknown fields."""
    return (
        len(request.form) == 1
        and all(len(getattr(request, name)) <= 1 for name in _COLUMNS)
        and max(len(request.forms), len(request.agents)) <= BATCH_MAX
        and unparsed.first_unknown(request) is None
    )


def _checked(
    request: allocator_pb2.ApplyRequest, principal: str, forms: Forms, roles: Roles
) -> Rows:
    requests.no_surplus(request)
    form = request.form[:]
    if not form:
        raise InvalidRequest("form", "is empty", f"send 1 to {BATCH_MAX} rows")
    validation.at_most("form", form, BATCH_MAX)
    validation.at_most("forms", request.forms, BATCH_MAX)
    validation.at_most("agents", request.agents, BATCH_MAX)
    columns = [_column(request, name, len(form)) for name in _COLUMNS]
    agents = list(request.agents)
    known = [_form(each, principal, forms, roles) for each in request.forms]
    return _one_by_one(form, columns, agents, known, principal)


def _one_by_one(
    form: Sequence[int],
    columns: Sequence[Sequence[int]],
    agents: Sequence[str],
    known: Sequence[Allocate | Exception],
    principal: str,
) -> Rows:
    """Convert a small or partly invalid batch, recording an error for each invalid row."""
    asked: list[Asked] = []
    places: list[int] = []
    failures: dict[int, Exception] = {}
    members = 0
    for row, (kind, agent, number, token, extension, session, sequence) in enumerate(
        zip(form, *columns, strict=True)
    ):
        try:
            command: Command
            if kind > 0:
                command = _of(known, kind)
                members += command.count
            else:
                command = _held(kind, _name(agents, agent), number, token, extension)
            origin = _origin(principal, session, sequence)
        except (InvalidRequest, Forbidden) as error:
            failures[row] = error
            continue
        asked.append(Asked(command, origin))
        places.append(row)
    few_members("forms", members)
    agent_types = [each.agent_type if isinstance(each, Allocate) else "" for each in known]
    return Rows(len(form), principal, agent_types, asked, places, failures)


def whole(request: Any, principal: str, forms: Forms) -> Rows | None:
    """Decode a batch into arrays, or return None if it needs row-by-row conversion."""
    if not _is_usual(request):
        return None
    try:
        kinds = _array(request.form)
        if not BLOCK_MIN <= len(kinds) <= BATCH_MAX:
            return None
        *of_holders, session, sequence = (
            _array(getattr(request, name), len(kinds)) for name in _COLUMNS
        )
        listed, agents = forms.listed(tuple(request.forms[:])), _agents(tuple(request.agents[:]))
    except (ValueError, DecodeError, InvalidRequest):
        return None
    known = listed.columns
    if not (
        known.says_nothing("protected")
        and are_within(kinds, RENEW, known.count)
        and _are_attempts(session, sequence)
    ):
        return None
    numbers, found = _BY_SIGN[np.sign(kinds)].tobytes(), {}
    for number, kind in ((_RELEASE, RELEASE), (_RENEW, RENEW)):
        if number in numbers:
            held = _all_held(number, (kinds == kind).nonzero()[0], of_holders, agents)
            if held is None:
                return None
            found[number] = held
    if _ALLOCATE in numbers:
        places = kinds[kinds > 0] - 1
        if not known.says_nothing("count") and known.column("count")[places].sum() > BATCH_MAX:
            return None
        found[_ALLOCATE] = known.take(places)
    who = {"principal": (repeated(0, len(kinds)),), "session": (session,), "sequence": (sequence,)}
    origins = Columns(ORIGINS, len(kinds), (principal,), who)
    asked = Asks(Records(COMMANDS, numbers, found), origins)
    return Rows(len(kinds), principal, listed.agent_types, asked, range(len(kinds)), {})


def _array(pieces: Sequence[bytes], rows: int = 0) -> Column:
    """Decode a packed column, checking its length if `rows` is non-zero. Raises ValueError."""
    if not pieces:
        return repeated(0, rows)
    (data,) = pieces
    if len(data) > varints.BYTES_MAX * BATCH_MAX:
        raise ValueError("column is too long")
    numbers = varints.read(data)
    if rows and len(numbers) != rows:
        raise ValueError("column length does not match the row count")
    return numbers


def _are_attempts(session: Column, sequence: Column) -> bool:
    """Return whether every row sets both session and sequence, or neither."""
    least = min(bounds(session)[0], bounds(sequence)[0])
    return least > 0 or (least == 0 and bool(((session == 0) == (sequence == 0)).all()))


def _all_held(
    number: int, rows: Column, columns: Sequence[Column], agents: Sequence[str]
) -> Columns | None:
    """Build the Release or Renew columns for `rows`, or return None if any row is invalid."""
    agent, ids, tokens, extension_ms = (column[rows] for column in columns)
    if not (are_within(agent, 0, len(agents) - 1) and are_within(ids, 1) and are_within(tokens, 1)):
        return None
    streams = {"allocation_id": (ids,), "token": (tokens,), "agent_id": (agent,)}
    if number == _RENEW:
        if not are_within(extension_ms, 0, DURATION_MS_MAX):
            return None
        streams["extension_ms"] = (extension_ms,)
    return Columns(COMMANDS.layouts[number], len(rows), agents, streams)


@lru_cache(_LISTS_OF_AGENTS)
def _agents(sent: tuple[bytes, ...]) -> Sequence[str]:
    """Decode agent ids, which repeat across batches. Raises ValueError or InvalidRequest."""
    return list(map(_agent, sent))


@lru_cache(FORMS_MAX)
def _agent(sent: bytes) -> str:
    return validation.required_name("agent_id", sent.decode())


def _column(request: allocator_pb2.ApplyRequest, name: str, rows: int) -> Sequence[int]:
    """Return a column with one value per row. An absent column is all zeros."""
    values: list[int] = getattr(request, name)[:]
    if not values:
        return (0,) * rows
    if len(values) != rows:
        remedy = f"send {rows} to match `form`, or omit the column"
        raise InvalidRequest(name, f"has {len(values)} items", remedy)
    return values


def _form(
    request: allocator_pb2.AllocateRequest, principal: str, forms: Forms, roles: Roles
) -> Allocate | Exception:
    """Return the command, or the error to report for every row that uses this request."""
    try:
        unnamed(request)
        if request.non_preemptible:
            roles.check((request,), principal)
        return forms.allocate(request)
    except (InvalidRequest, Forbidden) as error:
        return error


def _of(known: Sequence[Allocate | Exception], kind: int) -> Allocate:
    if kind > len(known):
        raise InvalidRequest("form", f"{kind} is out of range", f"the batch has {len(known)} forms")
    command = known[kind - 1]
    if isinstance(command, Exception):
        raise command
    return command


def _name(agents: Sequence[str], number: int) -> str:
    if not 0 <= number < len(agents):
        raise InvalidRequest(
            "agent", f"{number} is out of range", f"the batch has {len(agents)} agents"
        )
    return validation.required_name("agent_id", agents[number])


def _held(kind: int, agent_id: str, number: int, token: int, extension: int) -> Command:
    allocation_id = validation.required_identifier("allocation_id", number)
    token = requests.token(token)
    if kind == RELEASE:
        return Release(allocation_id, token, agent_id)
    if kind == RENEW:
        extension_ms = validation.duration_ms("extension_ms", extension)
        return Renew(allocation_id, token, agent_id, extension_ms)
    remedy = f"use {RELEASE} to release, {RENEW} to renew, or a 1-based index into forms"
    raise InvalidRequest("form", f"{kind} is not a valid operation", remedy)


def _origin(principal: str, session: int, sequence: int) -> Origin:
    if session or sequence:
        requests.check_pair(session, sequence)
    return Origin(principal, session, sequence)
