"""An audit record and its JSON and CSV forms, shared by the server and the client."""

import json
from datetime import UTC, datetime
from json.encoder import encode_basestring_ascii
from typing import Any, Final, NamedTuple

from raftalloc.api.v1 import audit_pb2
from raftalloc.values.text import csv_cell
from raftalloc.values.times import iso_time

_TEXT_FIELDS: Final = ("principal", "action", "event", "kind", "name", "outcome", "summary")
CSV_COLUMNS: Final = ("index", "sequence", "time", *_TEXT_FIELDS, "value", "previous")
_LINE: Final = (
    '{"index":%d,"sequence":%d,"at_ms":%d,"time":"%s",'
    + "".join(f'"{name}":%s,' for name in _TEXT_FIELDS)
    + '"value":%s%s}'
)


class AuditRecord(NamedTuple):
    """One change, rejection or denial.

    Attributes:
        log_index: The log index. With `sequence`, it identifies the record on every replica.
        sequence: The event's position in its log entry.
        at_ms: Cluster time, in Unix milliseconds.
        principal: The caller, or `system:cluster` for timers and the scheduler.
        action: The command or method; empty for timers and the scheduler.
        event: The event type.
        kind: The kind of object, such as `quota`, `node` or `denial`.
        name: The name or ID of the object.
        outcome: `ok`, `rejected`, `denied`, `started` or `failed`.
        summary: The change as one line of text, in display units.
        value_json: `value` as JSON text.
        previous_json: `previous` as JSON text, or empty if none is recorded.
    """

    log_index: int
    sequence: int
    at_ms: int
    principal: str
    action: str
    event: str
    kind: str
    name: str
    outcome: str
    summary: str
    value_json: str
    previous_json: str

    @classmethod
    def from_proto(cls, message: audit_pb2.AuditRecord) -> AuditRecord:
        """Convert a protobuf message."""
        return cls(message.index, *(getattr(message, name) for name in cls._fields[1:]))

    @property
    def time(self) -> datetime:
        """The time of the change, in UTC."""
        return datetime.fromtimestamp(self.at_ms / 1000, UTC)

    @property
    def value(self) -> Any:
        """The new value in canonical units, or None after a deletion."""
        return json.loads(self.value_json)

    @property
    def previous(self) -> Any:
        """The previous value, or None if the object did not exist or none is recorded."""
        return json.loads(self.previous_json or "null")

    def to_json(self) -> str:
        """Return one line of ASCII JSON. It lacks the key `previous` if none is recorded."""
        return _LINE % (
            *self[:3],
            iso_time(self.at_ms),
            *map(encode_basestring_ascii, self[3:-2]),
            self.value_json,
            self.previous_json and f',"previous":{self.previous_json}',
        )

    def to_csv_row(self) -> list[str]:
        """Return the cells of `CSV_COLUMNS`, which are safe for spreadsheets and terminals."""
        position = [str(self.log_index), str(self.sequence), iso_time(self.at_ms)]
        return [*position, *map(csv_cell, self[3:])]
