"""Count the items of a large request before objects are built for them.

An empty message takes two bytes on the wire and a hundred times as many once parsed, so the limit on
a request's size does not bound its memory. Each field's own limit is checked later, by its converter.
"""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api import unparsed
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor

BATCH_MAX: Final = 10_000
NESTED_MESSAGES_MAX: Final = 100_000
NESTED_MESSAGE_BYTES_MIN: Final = 8
"""A request may hold more messages, at any depth, only if they have this size on average."""
UNCHECKED_BYTES_MAX: Final = 64 << 10


def check_batch(request: Any) -> None:
    """Raise InvalidRequest if a list of an `unparsed` batch is longer than the largest batch."""
    for field, items in request.ListFields():
        if field.is_repeated:
            validation.max_items(field.name, items, BATCH_MAX)


def check_nested(message_type: Any, data: bytes) -> None:
    """Raise InvalidRequest if a serialized request has too many nested messages, or DecodeError."""
    if len(data) > UNCHECKED_BYTES_MAX:
        allowed = max(NESTED_MESSAGES_MAX, len(data) // NESTED_MESSAGE_BYTES_MIN)
        _count_nested(message_type.DESCRIPTOR, data, "", allowed)


def _count_nested(descriptor: Descriptor, data: bytes, prefix: str, allowed: int) -> int:
    """Return how many more messages are allowed after those in `data`."""
    if len(data) <= UNCHECKED_BYTES_MAX:
        return allowed
    nested = {
        field.name: field.message_type
        for field in descriptor.fields
        if field.message_type and not field.message_type.GetOptions().map_entry
    }
    if not nested:
        return allowed
    message = unparsed.split_fields(descriptor, data)
    for name, item_type in nested.items():
        items = getattr(message, name)
        allowed -= len(items)
        if allowed < 0:
            raise InvalidRequest(
                prefix + name,
                f"has too many items ({len(items)})",
                "split the request, or shorten this list",
            )
        # Concatenated messages parse as one, whose lists hold the items of them all.
        allowed = _count_nested(item_type, b"".join(items), f"{prefix}{name}.", allowed)
    return allowed
