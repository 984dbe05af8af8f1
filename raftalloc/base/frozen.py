"""A faster `__init__` for the frozen dataclasses that every command creates."""

from dataclasses import fields
from functools import wraps
from typing import Any


def fast_init[Record: type[Any]](record_type: Record) -> Record:
    """Make a frozen dataclass with slots several times as fast to create. Put it above `@dataclass`.

    The standard `__init__` sets each field through `object.__setattr__`. This one has the same signature,
    and uses plain assignments while the new record briefly has a writable subclass. It supports only fields
    with plain defaults. A subclass must be a dataclass too, so that it has its own `__init__`.
    """
    standard = record_type.__init__
    names = [field.name for field in fields(record_type)]
    assert not hasattr(record_type, "__post_init__"), "__post_init__ would be skipped"
    assert list(standard.__code__.co_varnames[1 : standard.__code__.co_argcount]) == names
    assert not any(callable(field.default_factory) for field in fields(record_type))
    members = {
        "__slots__": (),
        "__setattr__": object.__setattr__,
        "__delattr__": object.__delattr__,
    }
    scope = {
        "Frozen": record_type,
        "Writable": type(f"Writable{record_type.__name__}", (record_type,), members),
        "set_class": vars(object)["__class__"].__set__,
    }
    lines = ["set_class(self, Writable)", *(f"self.{name} = {name}" for name in names)]
    body = "".join(f"\n    {line}" for line in [*lines, "self.__class__ = Frozen"])
    exec(f"def __init__(self, {', '.join(names)}):{body}", scope)  # As `dataclasses` itself does.
    init = wraps(standard)(scope["__init__"])
    init.__defaults__ = standard.__defaults__  # type: ignore[attr-defined]
    record_type.__init__ = init
    return record_type
