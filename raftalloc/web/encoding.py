"""Encode results and errors as JSON for the page, and exports as CSV."""

import csv
import io
import json
import re
from typing import TYPE_CHECKING, Final

from google.protobuf.message import Message

from raftalloc.api.json_form import to_json
from raftalloc.errors import (
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
    error_fields,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.errors import RaftallocError

_REPLICA_ADDRESS: Final = re.compile(r"^\S+:[0-9]+: ")


def encode(value: object) -> bytes:
    """Serialize plain values and any protobuf messages among them."""
    return json.dumps(value, default=_convert_message, separators=(",", ":")).encode()


def encode_csv(rows: Iterable[Sequence[object]]) -> bytes:
    """Serialize rows whose user text has been through `csv_cell`."""
    text = io.StringIO()
    csv.writer(text).writerows(rows)
    return text.getvalue().encode()


def describe_error(error: RaftallocError, *, is_change: bool) -> dict[str, object]:
    """Return an error's JSON form. After a `transient` error, the page keeps its last data.

    The client's text for an outage names methods and attempts, so a plain one replaces it.
    """
    fields = error_fields(error)
    if isinstance(error, Unauthenticated | Forbidden):
        fields["message"] = _REPLICA_ADDRESS.sub("", str(fields["message"]))
    if not isinstance(error, Unavailable | OutcomeUnknown | ReplicaFailed):
        return {**fields, "transient": False}
    message = "the cluster does not respond"
    remedy = "try again, or check the cluster with `raftalloc status`"
    if isinstance(error, Overloaded):
        # The replica has said why, such as a caller's own limit or reports that still catch up.
        message = str(error).rpartition("; last error: ")[2]
    elif isinstance(error, ReplicaFailed):
        message = "a replica has failed"
    if is_change and isinstance(error, Unavailable):
        message += "; nothing was changed"
    elif is_change:
        message += "; the change may have been applied"
        remedy = "check the result before you try again; `raftalloc status` checks the cluster"
    return {**fields, "message": message, "remedy": remedy, "transient": True}


def _convert_message(message: object) -> dict[str, object]:
    if not isinstance(message, Message):
        raise TypeError(f"{type(message).__name__} has no JSON form")
    return to_json(message)
