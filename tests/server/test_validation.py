"""Checks of single fields, where they guard more than the field."""

from __future__ import annotations

from raftalloc.server import validation


def test_of_kinds_that_are_far_too_long_nothing_is_remembered():
    validation._is_kind_cached.cache_clear()
    assert not validation.is_valid_kind("disk." + "x" * 4_000_000)
    assert validation._is_kind_cached.cache_info().currsize == 0
    assert validation.is_valid_kind("disk." + "x" * 64)
    assert validation._is_kind_cached.cache_info().currsize == 1
