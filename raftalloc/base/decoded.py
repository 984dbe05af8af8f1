"""Check the field types of a dataclass that was built from stored or received data."""

from annotationlib import type_repr
from dataclasses import fields
from typing import Any, get_args


def checked[Record: Any](record: Record) -> Record:
    """Return the record, or raise TypeError. Each field must have a plain type or a union of those."""
    for field in fields(record):
        found = type(getattr(record, field.name))
        if found not in (get_args(field.type) or (field.type,)):
            expected = type_repr(field.type)
            raise TypeError(f"{field.name}: expected {expected}, got {found.__name__}")
    return record
