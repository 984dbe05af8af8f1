"""Helpers that decide which tests run, and for how long."""

import os
from pathlib import Path

import pytest

from tools.support.releases import shared_source, unavailable_reason

ALL_VARIABLE = "RAFTALLOC_ALL_TESTS"
LONG_VARIABLE = "RAFTALLOC_LONG_TESTS"
"""Set by `--all` and `--long`. Parameters are built at import time, before any fixture can read the option."""
WITHOUT_NUMBA = str(Path(__file__).with_name("without_numba"))
"""A PYTHONPATH entry for processes that need no compiled kernel."""


def is_full_run():
    """Return whether `--all` or `--long` was given."""
    return bool(os.environ.get(ALL_VARIABLE))


def campaign(*, short, long):
    """Return the size of a randomized test: `long` under `--long`, and otherwise `short`."""
    return long if os.environ.get(LONG_VARIABLE) else short


def release_source(version):
    """Return a release's package for PYTHONPATH. If it cannot run here, skip the test, or in CI fail it."""
    if reason := unavailable_reason(version):
        skip_or_fail(reason)
    return shared_source(version)


def slow_after_first(values):
    """Return `values` as test parameters, with all but the first marked slow."""
    return _mark_after_first(values, pytest.mark.slow)


def heavy_after_first(values):
    """Return `values` as test parameters, with all but the first marked heavy."""
    return _mark_after_first(values, pytest.mark.heavy)


def _mark_after_first(values, mark):
    first, *rest = values
    return [first, *(pytest.param(value, marks=mark) for value in rest)]


def skip_or_fail(reason):
    """Skip a test whose prerequisite is missing. CI installs everything, so there it fails."""
    (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(reason)
