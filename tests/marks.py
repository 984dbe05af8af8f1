"""Helpers for splitting parametrized tests between the quick and the full run."""

import pytest


def slow_after_first(values):
    """Return `values` as test parameters, with all but the first marked slow."""
    first, *rest = values
    return [first, *(pytest.param(value, marks=pytest.mark.slow) for value in rest)]
