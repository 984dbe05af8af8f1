"""`fast_init` changes nothing about a dataclass but its speed."""

import inspect
from dataclasses import FrozenInstanceError, astuple, dataclass, field, replace

import pytest

from raftalloc.base.frozen import fast_init


@fast_init
@dataclass(frozen=True, slots=True)
class Record:
    name: str
    count: int = 1
    tags: tuple[str, ...] = ()


def test_arguments_and_defaults_fill_the_fields():
    assert astuple(Record("a")) == ("a", 1, ())
    assert astuple(replace(Record("a", tags=("x",)), count=2)) == ("a", 2, ("x",))
    assert list(inspect.signature(Record).parameters) == ["name", "count", "tags"]
    with pytest.raises(TypeError, match="name"):
        Record()


def test_record_stays_frozen():
    with pytest.raises(FrozenInstanceError):
        Record("a").count = 2


def test_default_factory_is_refused():
    @dataclass(frozen=True, slots=True)
    class Mutable:
        items: list[int] = field(default_factory=list)

    with pytest.raises(AssertionError):
        fast_init(Mutable)
