"""Errors keep their type, text and fields when they cross a process boundary."""

import inspect
import json
import pickle
from annotationlib import Format

import pytest

from raftalloc import errors

SAMPLES = {"int": 7, "float": 1.5, "bool": True, "Mapping[str, int] | None": {"asked.cpu": 1}}
KINDS = [
    kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, Exception)
]


def with_every_field(kind):
    if not inspect.isfunction(kind.__init__):
        return kind("text")
    parameters = inspect.signature(kind, annotation_format=Format.STRING).parameters
    return kind(**{name: SAMPLES.get(each.annotation, name) for name, each in parameters.items()})


@pytest.mark.parametrize("kind", KINDS)
def test_error_survives_pickle_and_json(kind):
    error = with_every_field(kind)
    for copy in pickle.loads(pickle.dumps(error)), kind(*json.loads(json.dumps(error.args))):
        assert (type(copy), str(copy), vars(copy)) == (kind, str(error), vars(error))
    assert not str(error).startswith("(")


@pytest.mark.parametrize("kind", KINDS)
def test_the_first_argument_is_the_message(kind):
    error = with_every_field(kind)
    assert error.args[0] == str(error)
    error.args = ("with more context",)
    assert str(error) == "with more context"
