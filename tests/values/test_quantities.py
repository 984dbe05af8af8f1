import math
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.quantities import AMOUNT_MAX, unit_scale
from raftalloc.errors import InvalidRequest
from raftalloc.values.quantities import (
    parse_amount,
    parse_limits,
    parse_resources,
    to_whole_units,
    vector_to_whole_units,
)

KINDS = ("cpu", "memory", "disk.nvme", "network", "gpu", "api_quota.openai")


@pytest.mark.parametrize(
    ("kind", "amount", "units"),
    [
        ("cpu", 4, 4000),
        ("cpu", 0.1, 100),
        ("cpu", "0.001", 1),
        ("cpu", Decimal("2.500"), 2500),
        ("cpu", Fraction(1, 8), 125),
        ("memory", 8, 8192),
        ("memory", 0.5, 512),
        ("memory", 1 / 1024, 1),
        ("disk.nvme", 0.0009765625, 1),
        ("api_quota", 1000, 1_000_000),
        ("cpu", np.int64(3), 3000),
        ("cpu", np.float64(0.25), 250),
    ],
)
def test_amount_is_converted_exactly(kind: str, amount: Any, units: int) -> None:
    assert parse_amount(kind, amount, field="x") == units


@pytest.mark.parametrize(
    ("amount", "problem"),
    [
        (float("nan"), "not finite"),
        (float("inf"), "not finite"),
        (Decimal("sNaN"), "not finite"),
        (-1, "too small"),
        (0, "too small"),
        (0.0, "too small"),
        (True, "not a number"),
        (None, "not a number"),
        ([4], "not a number"),
        (1 + 2j, "not a number"),
        ("four", "not a decimal"),
        ("1,000", "ambiguous"),
        ("4Gi", "not a unit of cpu"),
        ("4M", "not a unit of cpu"),
        ("\u0664", "not a decimal"),
        ("inf", "not a decimal"),
        ("1" * 101, "not a decimal"),
        (1e300, "out of range"),
        (Decimal("1e-999999"), "out of range"),
        (Decimal("1e999999"), "out of range"),
        pytest.param(10**5000, "too large", id="huge"),
        (AMOUNT_MAX, "too large"),
    ],
)
def test_invalid_amount_names_the_field_and_a_remedy(amount: Any, problem: str) -> None:
    with pytest.raises(InvalidRequest, match=problem) as caught:
        parse_resources({"cpu": amount})
    assert caught.value.field == "resources.cpu"
    assert caught.value.remedy
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize(
    ("kind", "units", "spellings"),
    [
        ("memory", 8192, ["8Gi", "8GB", "8 GiB", "8G", "8g", "8192M", "8589934592B"]),
        ("memory", 103, [0.1, "0.1", "0,1"]),
        ("CPU", 500, ["500m", "0.5 cores", " .5 "]),
        ("cpu", 300, [0.1 + 0.2, 0.2991]),
        ("cpu", 1, [0.0001, 1e-20]),
        ("cache", 1_024_000, ["1Gi", "1024MB"]),
        ("network", 1_000_000, ["1Gbps", "1 Gbit/s", "125MB/s", "1_000"]),
        ("api-quota.OpenAI", 6_000_000, ["6k", "6,000/Min", "100 requests per second"]),
    ],
)
def test_units_are_converted_and_amounts_round_up(kind, units, spellings):
    assert {parse_amount(kind, each, field="x") for each in spellings} == {units}


def test_kinds_are_normalized_and_zero_amounts_dropped():
    given = {"CPU": 1, "gpu": 0, "disk": {"NVMe": 1}}
    assert parse_resources(given) == {"cpu": 1000, "disk.nvme": 1024}
    with pytest.raises(InvalidRequest, match="twice"):
        parse_resources({"CPU": 1, "cpu": 2})


@pytest.mark.parametrize(
    ("typed", "meant"), [("mem", "memory"), ("cpus", "cpu"), ("nvidia.com/gpu", "gpu")]
)
def test_unknown_kinds_get_a_suggestion(typed, meant):
    with pytest.raises(InvalidRequest, match=f"did you mean {meant}"):
        parse_resources({typed: 4})


@pytest.mark.parametrize(
    "kind",
    [
        "cpus",
        "",
        "gpu.a100",
        "disk.",
        "disk.a b",
        "cpu\x1b",
        pytest.param("x" * 10_000_000, id="10MB"),
        4,
    ],
)
def test_invalid_kind_error_is_short_and_printable(kind: Any) -> None:
    with pytest.raises(InvalidRequest, match="not a valid resource kind") as caught:
        parse_resources({kind: 1})
    assert len(str(caught.value)) < 400
    assert str(caught.value).isprintable()


@pytest.mark.slow
def test_request_names_between_one_and_eight_kinds() -> None:
    with pytest.raises(InvalidRequest, match="empty"):
        parse_resources({})
    with pytest.raises(InvalidRequest, match="100000 resource kinds"):
        parse_resources({f"disk.t{i}": 1 for i in range(100_000)})
    with pytest.raises(InvalidRequest, match="must be a mapping"):
        parse_resources([("cpu", 1)])  # type: ignore[arg-type]  # Deliberately the wrong type.


def test_limits_may_be_zero_or_empty() -> None:
    assert parse_limits({"cpu": 0}) == {"cpu": 0}
    assert parse_limits({}) == {}
    with pytest.raises(InvalidRequest, match="too small"):
        parse_limits({"cpu": -1})


@given(kind=st.sampled_from(KINDS), units=st.integers(1, AMOUNT_MAX))
def test_display_amounts_round_trip(kind: str, units: int) -> None:
    assert parse_amount(kind, to_whole_units(kind, units), field="x") == units


@given(kind=st.sampled_from(KINDS), amount=st.floats(allow_nan=True, allow_infinity=True))
def test_float_is_rejected_or_rounded_up_by_less_than_a_step(kind: str, amount: float) -> None:
    try:
        units = parse_amount(kind, amount, field="x")
    except InvalidRequest:
        return
    exact = Fraction(str(amount)) * unit_scale(kind)
    assert units == math.ceil(exact) or math.isclose(units, exact, rel_tol=3e-16, abs_tol=2e-6)


def test_vector_uses_display_units_in_kind_order() -> None:
    amounts = vector_to_whole_units(
        {"memory": 8192, "cpu": 500, "api_quota.openai": 1_000_000, "disk.a": 1}
    )
    assert list(amounts.items()) == [
        ("cpu", 0.5),
        ("memory", 8),
        ("disk.a", 1 / 1024),
        ("api_quota.openai", 1000),
    ]
    assert isinstance(amounts["memory"], int)
