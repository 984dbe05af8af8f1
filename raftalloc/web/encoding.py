"""Encode results and errors as JSON for the page, and exports as CSV."""

from __future__ import annotations

import csv
import io
import json
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from raftalloc.api.json_form import to_json
from raftalloc.errors import OutcomeUnknown, ReplicaFailed, Unavailable, error_fields

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.errors import RaftallocError


def encode(value: object) -> bytes:
    """Serialize plain values and any protobuf messages among them."""
    return json.dumps(value, default=_convert_message, separators=(",", ":")).encode()


def encode_csv(rows: Iterable[Sequence[object]]) -> bytes:
    """Serialize rows whose user text has been through `csv_cell`."""
    text = io.StringIO()
    csv.writer(text).writerows(rows)
    return text.getvalue().encode()


def describe_error(error: RaftallocError) -> dict[str, object]:
    """Return an error's JSON form. After a `transient` error, the page keeps its last data."""
    return {
        **error_fields(error),
        "transient": isinstance(error, Unavailable | OutcomeUnknown | ReplicaFailed),
    }


def _convert_message(message: object) -> dict[str, object]:
    if not isinstance(message, Message):
        raise TypeError(f"{type(message).__name__} has no JSON form")
    return to_json(message)
