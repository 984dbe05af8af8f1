"""Kinds, scales, and amounts as text."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.quantities import (
    AMOUNT_MAX,
    BASE_KINDS,
    NODE,
    PROVIDER,
    base_kind,
    display_unit,
    format_quantity,
    is_valid_kind,
    kind_scope,
    unit_scale,
)


@given(st.sampled_from(BASE_KINDS), st.integers(-(1 << 63), 1 << 63))
def test_formatted_amount_is_exact(kind, amount):
    assert Fraction(format_quantity(kind, amount)) * unit_scale(kind) == amount


@pytest.mark.parametrize(
    ("kind", "amount", "text"),
    [
        ("memory", 1536, "1.5"),
        ("memory", 1, "0.0009765625"),
        ("cpu", 1, "0.001"),
        ("cpu", -1500, "-1.5"),
        ("disk.nvme", 1024, "1"),
        ("api_quota.openai", 0, "0"),
        ("gpu", AMOUNT_MAX, "1125899906842.624"),
    ],
)
def test_amounts_are_formatted_in_display_units(kind, amount, text):
    assert format_quantity(kind, amount) == text


@pytest.mark.parametrize(
    "kind", [*BASE_KINDS, "disk.nvme", "api_quota.gpt-4_o", "cache." + "x" * 64]
)
def test_kinds(kind):
    assert is_valid_kind(kind)
    assert display_unit(kind)
    assert base_kind(kind) in BASE_KINDS


@pytest.mark.parametrize(
    "kind",
    [
        "",
        "CPU",
        "cpu.",
        ".cpu",
        "disk.NVMe",
        "disk.a.b",
        "gpu.a100",
        "cache." + "x" * 65,
        "disk.é",
        "cpu ",
    ],
)
def test_invalid_kinds_are_rejected(kind):
    assert not is_valid_kind(kind)


def test_subtype_has_the_scope_of_its_base_kind():
    assert [kind_scope(kind) for kind in BASE_KINDS] == [NODE] * 6 + [PROVIDER] * 3
    assert kind_scope("api_quota.openai") == PROVIDER
    assert kind_scope("disk.nvme") == NODE
    assert unit_scale("disk.nvme") == 1024
