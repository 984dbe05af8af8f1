"""A faster `__init__` for the frozen dataclasses that every command creates."""

from __future__ import annotations

from dataclasses import fields
from functools import wraps
from typing import Any, TypeVar

Record = TypeVar("Record", bound=type[Any])


def fast_init(record_type: Record) -> Record:
    """Make a frozen dataclass with slots three times as fast to create. Put it above `@dataclass`.

    The standard `__init__` looks up each field through `object.__setattr__`. This one has the same
    signature, and calls the slots' descriptors directly. It supports only fields with plain defaults.
    """
    standard = record_type.__init__
    names = [field.name for field in fields(record_type)]
    assert not hasattr(record_type, "__post_init__"), "__post_init__ would be skipped"
    assert list(standard.__code__.co_varnames[1 : standard.__code__.co_argcount]) == names
    assert not any(callable(field.default_factory) for field in fields(record_type))
    scope = {f"set_{name}": getattr(record_type, name).__set__ for name in names}
    body = "".join(f"\n    set_{name}(self, {name})" for name in names)
    exec(f"def __init__(self, {', '.join(names)}):{body}", scope)  # As `dataclasses` itself does.
    init = wraps(standard)(scope["__init__"])
    init.__defaults__ = standard.__defaults__  # type: ignore[attr-defined]
    record_type.__init__ = init
    return record_type
