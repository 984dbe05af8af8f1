"""Variants of API messages that leave nested and repeated fields as raw bytes.

Nested messages, strings and packed fields share the length-delimited wire type (Protocol Buffers,
"Encoding"). Declaring them as bytes lets callers cache a request by its encoding, or decode a
column into an array, without creating an object per item.
"""

from collections.abc import Sized
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.unknown_fields import UnknownFieldSet

from raftalloc.api.descriptors import is_repeated
from raftalloc.api.v1 import allocator_pb2

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

_Field = descriptor_pb2.FieldDescriptorProto
_SMALL_MESSAGE_BYTES: Final = 2_048
_TAG_BYTES_MAX: Final = 5


def has_unknown_fields(message: Message, data: bytes | None = None) -> bool:
    """Return whether a message has an unknown field at any depth. `data` is its encoding, if known."""
    if data is None:
        data = message.SerializeToString()
    # Discarding in place avoids a copy, which would cost as much as parsing.
    message.DiscardUnknownFields()
    if message.ByteSize() == len(data):
        return False
    message.ParseFromString(data)  # Restore what was discarded.
    return True


def first_unknown_field(message: Message) -> int | None:
    """Return the number of the first unknown top-level field, or None."""
    data = message.SerializeToString()
    if len(data) <= _SMALL_MESSAGE_BYTES:
        unknown = UnknownFieldSet(message)
        return unknown[0].field_number if len(unknown) else None
    # `UnknownFieldSet` creates an object per field, so millions of fields would stall the replica
    # for seconds. Strip the known fields from an unparsed copy instead; a regular copy would cost
    # as much as parsing.
    remainder = _build_unparsed_type(message.DESCRIPTOR).FromString(data)
    for field, items in remainder.ListFields():
        # Protobuf treats a map entry with extra fields as unknown and omits it from the map.
        if is_repeated(field) and len(items) > _item_count(getattr(message, field.name)):
            return int(field.number)
        remainder.ClearField(field.name)
    tag = 0
    for position, byte in enumerate(remainder.SerializeToString()[:_TAG_BYTES_MAX]):
        tag |= (byte & 127) << 7 * position
        if byte <= 127:
            return int(tag >> 3)
    return None


def _item_count(value: object) -> int:
    return len(value) if isinstance(value, Sized) else 1


def as_type[Converted: Message](message_type: type[Converted], message: Message) -> Converted:
    """Convert a message between its parsed and unparsed types. Raises `DecodeError`."""
    assert message_type.DESCRIPTOR.full_name == message.DESCRIPTOR.full_name, (
        f"expected {message_type}, got {type(message)}"
    )
    return (
        message
        if isinstance(message, message_type)
        else message_type.FromString(message.SerializeToString())
    )


def split_fields(descriptor: Descriptor, data: bytes) -> Any:
    """Parse only the top level of a message, leaving each item as bytes. Raises `DecodeError`."""
    return _build_unparsed_type(descriptor).FromString(data)


def build_collecting_type(descriptor: Descriptor, *names: str) -> Any:
    """Build a type that collects the values of some fields from concatenated messages."""
    return _build_unparsed_type(descriptor, *names, repeats_scalars=True)


@cache
def _build_unparsed_type(descriptor: Descriptor, *only: str, repeats_scalars: bool = False) -> Any:
    """Build a same-named message type whose repeated and nested fields are `repeated bytes`.

    Scalar fields keep their values. A packed column becomes one item per chunk sent; an unpacked
    column becomes unknown fields. If `only` is given, all other fields are unknown too.
    """
    file = descriptor_pb2.FileDescriptorProto(
        name=descriptor.file.name, package=descriptor.file.package, syntax="proto3"
    )
    fields = file.message_type.add(name=descriptor.name).field
    for original in descriptor.fields:
        if not only or original.name in only:
            field = fields.add(
                name=original.name,
                number=original.number,
                type=_Field.Type.ValueType(original.type),
            )
            if is_repeated(original) or original.message_type is not None:
                field.type = _Field.TYPE_BYTES
                field.label = _Field.LABEL_REPEATED
            elif original.enum_type is not None:
                field.type = _Field.TYPE_INT32
            if repeats_scalars:
                field.label = _Field.LABEL_REPEATED
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(descriptor.full_name))


ApplyRequest: Final = _build_unparsed_type(allocator_pb2.ApplyRequest.DESCRIPTOR)
ApplyResponse: Final = _build_unparsed_type(allocator_pb2.ApplyResponse.DESCRIPTOR)
StreamedRequest: Final = _build_unparsed_type(allocator_pb2.AllocateRequest.DESCRIPTOR, "columns")
StreamedResponse: Final = _build_unparsed_type(allocator_pb2.AllocateResponse.DESCRIPTOR, "columns")
BatchRequest: Final = _build_unparsed_type(allocator_pb2.AllocateBatchRequest.DESCRIPTOR)
BatchResponse: Final = _build_unparsed_type(allocator_pb2.AllocateBatchResponse.DESCRIPTOR)
