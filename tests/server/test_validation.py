"""Field validation does not retain oversized input."""

from raftalloc.server import validation


def test_oversized_kind_is_not_cached():
    validation._is_kind_cached.cache_clear()
    assert not validation.is_valid_kind("disk." + "x" * 4_000_000)
    assert validation._is_kind_cached.cache_info().currsize == 0
    assert validation.is_valid_kind("disk." + "x" * 64)
    assert validation._is_kind_cached.cache_info().currsize == 1
