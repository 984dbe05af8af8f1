"""Parsing of command-line values, and the errors for invalid ones."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.api.v1 import types_pb2
from raftalloc.cli import arguments
from raftalloc.core.model.quantities import format_quantity, unit_scale
from raftalloc.errors import InvalidRequest


def test_resources_become_canonical_units():
    words = ["CPU=4,memory=1536Mi", "disk.nvme=10", "gpu=0.25"]
    assert arguments.parse_resources(words) == {
        "cpu": 4000,
        "memory": 1536,
        "disk.nvme": 10240,
        "gpu": 250,
    }


@given(kind=st.sampled_from(["cpu", "memory", "gpu", "api_quota"]), units=st.integers(0, 1 << 50))
def test_formatted_amounts_round_trip(kind, units):
    printed = format_quantity(kind, units)
    assert arguments.parse_resources([f"{kind}={printed}"], allow_zero=True) == {kind: units}
    assert unit_scale(kind) > 0


@pytest.mark.parametrize(
    ("words", "field"),
    [
        ([], "resources"),
        (["cpu"], "resources"),
        (["memroy=3"], "resources.memroy"),
        (["cpu=four"], "resources.cpu"),
        (["cpu=-1"], "resources.cpu"),
        (["cpu=nan"], "resources.cpu"),
        (["cpu=inf"], "resources.cpu"),
        (["cpu=1e30"], "resources.cpu"),
        (["cpu=4GB"], "resources.cpu"),
        (["memory=3X"], "resources.memory"),
        (["cpu=1", "cpu=2"], "resources.cpu"),
        (["gpu.a100=1"], "resources.gpu.a100"),
    ],
)
def test_invalid_resources_name_the_field(words, field):
    with pytest.raises(InvalidRequest) as raised:
        arguments.parse_resources(words)
    assert raised.value.field == field
    assert raised.value.remedy


@pytest.mark.parametrize(
    ("text", "length_ms"),
    [("90", 90_000), ("1.5", 1500), ("250ms", 250), ("1h30m", 5_400_000), ("2d", 172_800_000)],
)
def test_durations_are_parsed(text, length_ms):
    assert arguments.parse_duration(text, field="lease") == length_ms


def test_omitted_duration_is_zero():
    assert arguments.parse_duration(None, field="lease") == 0


@pytest.mark.parametrize("text", ["", "soon", "5x", "-1s", "1h 30", "20000d", "h"])
def test_invalid_durations_are_rejected(text):
    with pytest.raises(InvalidRequest) as raised:
        arguments.parse_duration(text, field="lease")
    assert raised.value.field == "lease"


@pytest.mark.parametrize(
    ("text", "at_ms"),
    [
        ("2026-12-01T09:00:00Z", 1_796_115_600_000),
        ("2026-12-01T10:00:00+01:00", 1_796_115_600_000),
        ("2026-12-01 09:00", 1_796_115_600_000),
        ("+10m", 1_000_600_000),
        ("now", 1_000_000_000),
    ],
)
def test_times_are_parsed(text, at_ms):
    assert arguments.parse_time(text, field="start", now_ms=1_000_000_000) == at_ms


@pytest.mark.parametrize("text", ["1h30m", "+1h30m", "1970-01-01T01:30:01Z"])
def test_deadline_accepts_a_duration(text):
    assert arguments.parse_time(text, field="deadline", now_ms=1_000) == 5_401_000


@pytest.mark.parametrize("text", ["1h", "-1h", "3600", "60m", "1970-01-12T12:46:40Z"])
def test_past_time_accepts_durations_and_times(text):
    assert arguments.parse_past_time(text, field="since", now_ms=1_000_000_000) == 996_400_000


@pytest.mark.parametrize("text", ["+1h", "2026-12-01T09:00:00Z"])
def test_past_time_rejects_the_future(text):
    with pytest.raises(InvalidRequest, match=r"since: .* is in the future"):
        arguments.parse_past_time(text, field="since", now_ms=1_000_000_000)


def test_invalid_time_is_rejected():
    with pytest.raises(InvalidRequest, match="start: 'soon' is not a valid time"):
        arguments.parse_time("soon", field="start", now_ms=0)


@pytest.mark.parametrize(
    ("word", "key", "operator", "values"),
    [
        ("zone=a,b", "zone", "IN", ["a", "b"]),
        ("zone!=a", "zone", "NOT_IN", ["a"]),
        ("generation>3", "generation", "GT", ["3"]),
        ("generation<-1", "generation", "LT", ["-1"]),
        ("nvme", "nvme", "EXISTS", []),
        ("note=a=b", "note", "IN", ["a=b"]),
    ],
)
def test_constraints_are_parsed(word, key, operator, values):
    (constraint,) = arguments.parse_constraints([word])
    assert constraint == types_pb2.Constraint(
        key=key,
        operator=types_pb2.Constraint.Operator.Value(f"OPERATOR_{operator}"),
        values=values,
    )


@pytest.mark.parametrize("word", ["zone=", "=a", "generation>x", "generation<1,2", "zone=a,,b", ""])
def test_invalid_constraints_are_rejected(word):
    with pytest.raises(InvalidRequest) as raised:
        arguments.parse_constraints(["nvme", word])
    assert raised.value.field == "constraints[1]"


def test_device_counts_are_expanded():
    assert arguments.parse_devices(["A100:2", "T4"]) == ["A100", "A100", "T4"]


@pytest.mark.parametrize("word", ["A100:0", "A100:x", ":3", "A100:65", ""])
def test_invalid_devices_are_rejected(word):
    with pytest.raises(InvalidRequest):
        arguments.parse_devices([word])


def test_attributes_are_parsed():
    assert arguments.parse_attributes(["zone=a", "note=x=y"]) == {"zone": "a", "note": "x=y"}


@pytest.mark.parametrize("words", [["zone"], ["=a"], ["zone=a", "zone=b"]])
def test_invalid_attributes_are_rejected(words):
    with pytest.raises(InvalidRequest):
        arguments.parse_attributes(words)
