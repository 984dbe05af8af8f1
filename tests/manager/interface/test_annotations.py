"""`inspect.signature` works on the public classes, and on the classes that they return."""

import inspect
import typing

import pytest

import raftalloc

EXPORTED = [getattr(raftalloc, name) for name in raftalloc.__all__]


def own_classes(annotation):
    for argument in typing.get_args(annotation):
        yield from own_classes(argument)
    if inspect.isclass(annotation) and annotation.__module__.startswith("raftalloc."):
        yield annotation


def evaluate_annotations(cls):
    """Yield the types of the fields and of the results of public methods. Raises NameError."""
    yield from inspect.get_annotations(cls).values()
    for name in vars(cls):
        member = getattr(cls, name, None)
        function = getattr(member, "fget", member)
        is_public = name == "__init__" or not name.startswith("_")
        if is_public and (inspect.isfunction(function) or inspect.ismethod(function)):
            yield inspect.get_annotations(function).get("return")


@pytest.mark.parametrize("exported", list(filter(inspect.isclass, EXPORTED)))
def test_annotations_can_be_evaluated(exported):
    pending, seen, failures = [exported], set(), []
    while pending:
        cls = pending.pop()
        if cls in seen or "_pb2" in cls.__module__ or not cls.__module__.startswith("raftalloc."):
            continue
        seen.add(cls)
        pending += cls.__bases__
        try:
            pending += [each for hint in evaluate_annotations(cls) for each in own_classes(hint)]
        except NameError as error:
            failures.append(f"{cls.__module__}.{cls.__name__}: {error}")
    assert not failures
