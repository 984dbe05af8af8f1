"""Schema and validation of the messages between replicas.

A message is a dictionary whose `type` is a key of `SCHEMAS`. It is validated before any handler
runs, and is dropped and counted if its type is unknown or a field is missing, mistyped or out of
bounds. Unknown fields are accepted for forward compatibility. The encoder refuses to send types and
fields that are not declared here.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

COUNT_MAX: Final = (1 << 62) - 1
BLOB_BYTES_MAX: Final = 512 << 10
NAME_CHARACTERS_MAX: Final = 128
ITEMS_MAX: Final = 4_096
DEPTH_MAX: Final = 4
_MISSING: Final = object()


class BadMessage(Exception):
    """An invalid message. `reason` is a metric label from a small fixed set."""

    def __init__(self, reason: str, problem: str) -> None:
        super().__init__(problem)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class Field:
    """A field's type and inclusive bounds, on the value of an integer or else on the length."""

    type: type
    low: int
    high: int
    optional: bool = False


COUNT: Final = Field(int, 0, COUNT_MAX)
"""An index, term, size or time in milliseconds."""
FLAG: Final = Field(bool, 0, 1)
NAME: Final = Field(str, 0, NAME_CHARACTERS_MAX)
BLOB: Final = Field(bytes, 0, BLOB_BYTES_MAX)
INCARNATION: Final = Field(bytes, 0, 16)
REPORT_ID: Final = Field(bytes, 8, 8)
CONFIGURATION: Final = Field(bytes, 0, 8 << 10)
LIST: Final = Field(list, 0, ITEMS_MAX)
"""Scalars, lists and string-keyed dictionaries, nested up to `DEPTH_MAX`."""
RECORD: Final = Field(dict, 0, ITEMS_MAX)
ENTRIES: Final = Field(list, 0, 1 << 20)
"""(command, index, term) tuples, already validated by `frames`."""


def optional(field: Field) -> Field:
    """Return an optional copy of a field."""
    return replace(field, optional=True)


SCHEMAS: Final[Mapping[str, Mapping[str, Field]]] = {
    "append_entries": {
        "term": COUNT,
        "commit_index": COUNT,
        "prevLogIdx": COUNT,
        "prevLogTerm": COUNT,
        "entries": ENTRIES,
        "at_ms": optional(COUNT),
        "round": optional(COUNT),
        "busy": optional(FLAG),
    },
    "next_node_idx": {
        "term": COUNT,
        "next_node_idx": COUNT,
        "reset": FLAG,
        "success": FLAG,
        "round": optional(COUNT),
        "wants": optional(COUNT),
        "full": optional(FLAG),
        "lag_ms": optional(COUNT),
        "sync_ms": optional(COUNT),
        "api_outage_ms": optional(COUNT),
        "inc": optional(INCARNATION),
    },
    "request_vote": {"term": COUNT, "last_log_index": COUNT, "last_log_term": COUNT},
    "response_vote": {"term": COUNT, "inc": optional(INCARNATION)},
    "pre_vote": {"term": COUNT, "last_log_index": COUNT, "last_log_term": COUNT},
    "pre_vote_answer": {
        "term": COUNT,
        "granted": FLAG,
        "current": COUNT,
        "gone": optional(COUNT),
        "inc": optional(INCARNATION),
    },
    "timeout_now": {"term": COUNT},
    "gossip": {"term": COUNT, "gossip": BLOB},
    "snapshot_chunk": {
        "term": COUNT,
        "commit_index": COUNT,
        "index": COUNT,
        "index_term": COUNT,
        "size": COUNT,
        "digest": BLOB,
        "offset": COUNT,
        "data": BLOB,
    },
    "calls_report": {"id": REPORT_ID, "entry": BLOB},
    "calls_recorded": {"id": REPORT_ID},
    "blocks_wanted": {"after": COUNT, "until": COUNT, "offset": COUNT},
    "blocks": {
        "after": COUNT,
        "offset": COUNT,
        "size": COUNT,
        "data": BLOB,
        "is_all": FLAG,
    },
    "rollups_wanted": {"request": COUNT, "step": NAME, "export": COUNT, "offset": COUNT},
    "rollups": {
        "request": COUNT,
        "position": optional(LIST),
        "export": optional(COUNT),
        "data": optional(BLOB),
    },
    "past_states_wanted": {"request": COUNT, "index": COUNT, "offset": COUNT},
    "past_states": {"request": COUNT, "indexes": optional(LIST), "part": optional(BLOB)},
    "snapshot_answer": {
        "term": COUNT,
        "digest": BLOB,
        "offset": COUNT,
        "taken": FLAG,
        "next_node_idx": COUNT,
        "inc": optional(INCARNATION),
    },
    "greeting": {
        "inc": INCARNATION,
        "new": FLAG,
        "promise": CONFIGURATION,
        "founded": CONFIGURATION,
        "asks": FLAG,
    },
    # Connection-level messages, which never reach Raft's handlers.
    "hello": {
        "version": COUNT,
        "oldest": COUNT,
        "cluster_id": NAME,
        "from": NAME,
        "to": NAME,
        "term": optional(COUNT),
    },
    "ping": {"leaving": optional(NAME)},
}

FIELDS: Final[Mapping[str, frozenset[str]]] = {
    kind: frozenset(("type", *fields)) for kind, fields in SCHEMAS.items()
}

_ROWS: Final[dict[str, tuple[tuple[str, Any, int, int, bool], ...]]] = {
    kind: tuple(
        (name, field.type, field.low, field.high, field.optional) for name, field in fields.items()
    )
    for kind, fields in SCHEMAS.items()
}
"""`SCHEMAS` flattened into tuples for fast validation."""


def check(message: object) -> dict[str, Any]:
    """Return the message if it matches its schema, or raise `BadMessage`."""
    if type(message) is not dict:
        raise BadMessage("malformed", f"expected a dictionary, got {type(message).__name__}")
    kind = message.get("type")
    rows = _ROWS.get(kind) if type(kind) is str else None
    if type(kind) is not str or rows is None:
        raise BadMessage("unknown_kind", f"unknown message type: {_describe(kind)}")
    for name, expected, low, high, is_optional in rows:
        value: Any = message.get(name, _MISSING)
        if value is _MISSING and is_optional:
            continue
        if type(value) is not expected:
            raise BadMessage("bad_field", f"{kind}.{name} is {_describe(value)}")
        size: int = value if expected is int else 0 if expected is bool else len(value)
        if not low <= size <= high:
            raise BadMessage("bad_field", f"{kind}.{name} is out of bounds")
        if expected is dict or (expected is list and name != "entries"):
            _check_nested(kind, name, value, DEPTH_MAX)
    return message


def _check_nested(kind: str, name: str, value: object, depth: int) -> None:
    """Enforce string keys, `DEPTH_MAX` and `ITEMS_MAX` recursively."""
    if type(value) is dict:
        items = list(value.values())
        if not all(type(key) is str for key in value):
            raise BadMessage("bad_field", f"{kind}.{name} has a non-string key")
    elif type(value) is list:
        items = value
    else:
        return
    if depth == 0 or len(items) > ITEMS_MAX:
        raise BadMessage("bad_field", f"{kind}.{name} is too deep or too long")
    for item in items:
        _check_nested(kind, name, item, depth - 1)


def _describe(value: object) -> str:
    """Describe an untrusted value briefly enough to log."""
    if value is _MISSING:
        return "missing"
    if isinstance(value, (list, dict, bytes)):
        return f"a {type(value).__name__}"
    return repr(value)[:40]
