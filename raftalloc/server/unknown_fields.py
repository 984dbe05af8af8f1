"""Reject requests with fields that this release does not define, which protobuf would ignore.

The dispatcher checks each request before its handler runs, so no converter has to. Two envelopes
carry serialized requests, and are checked where they are opened: `Calls.Multiplex` messages and
batches. The requests in a batch are checked as they enter the `RequestCache`.

The error's field is a path that ends in the field number, such as `terms.roles[1].field 9`.
Released clients recognize an older server by the form `field 9` of a top-level field.
"""

from collections.abc import Iterator
from typing import Final

from google.protobuf.message import Message

from raftalloc.api.unparsed import first_unknown_field, has_unknown_fields
from raftalloc.core import work
from raftalloc.errors import InvalidRequest

SEARCHED_BYTES_MAX: Final = 1 << 20
SEARCHED_ITEMS_MAX: Final = 10_000
"""These bound the search for a path. A larger request or a longer list is rejected without one."""
_BYTES_PER_WORK_UNIT: Final = 32
_UNCOUNTED_BYTES_MAX: Final = 256
_REMEDY: Final = "omit it or upgrade the server"


def reject_unknown_fields(request: Message) -> None:
    """Raise InvalidRequest if a request has an unknown field at any depth."""
    data = request.SerializeToString()
    if len(data) > _UNCOUNTED_BYTES_MAX:
        work.spend(len(data) // _BYTES_PER_WORK_UNIT)
    if not has_unknown_fields(request, data):
        return
    work.spend(len(data) // _BYTES_PER_WORK_UNIT)
    reject_top_level_unknown_fields(request)
    if len(data) <= SEARCHED_BYTES_MAX:
        _search_nested_messages(request, "")
    raise InvalidRequest("request", "has a nested field that is not known", _REMEDY)


def reject_top_level_unknown_fields(message: Message, prefix: str = "") -> None:
    """Raise InvalidRequest for an unknown field, without looking into nested messages."""
    number = first_unknown_field(message)
    if number is not None:
        problem = f"is not a known field of {message.DESCRIPTOR.full_name}"
        raise InvalidRequest(f"{prefix}field {number}", problem, _REMEDY)


def _search_nested_messages(message: Message, prefix: str) -> None:
    """Raise InvalidRequest with the path of the first unknown field below `message`."""
    for name, child in work.counted(_nested_messages(message), 3):
        if has_unknown_fields(child):
            child_prefix = f"{prefix}{name}."
            reject_top_level_unknown_fields(child, child_prefix)
            _search_nested_messages(child, child_prefix)


def _nested_messages(message: Message) -> Iterator[tuple[str, Message]]:
    """Yield each direct child with its name, such as `terms` or `roles[1]`."""
    for field, value in message.ListFields():
        if field.message_type is None or field.message_type.GetOptions().map_entry:
            continue  # The maps in requests hold only scalars.
        if field.is_repeated:
            for position, child in enumerate(value[:SEARCHED_ITEMS_MAX]):
                yield f"{field.name}[{position}]", child
        else:
            yield field.name, value
