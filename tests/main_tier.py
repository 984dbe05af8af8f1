"""The main tier: the part of the quick tests that runs when the command selects no tests."""

import functools
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
HINT = "These were the main tests. `./scripts/test tests` runs all quick tests, and `--all` adds the slow ones."


def read_patterns():
    lines = (TESTS / "main_tier.txt").read_text("utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


@functools.cache
def listed_paths():
    return frozenset(path for pattern in read_patterns() for path in TESTS.glob(pattern))


def is_selected(config):
    """Return whether only the main tier runs. A filter such as `-k` searches all quick tests."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    filters = ("--all", "-k", "-m", "--last-failed")
    return not has_paths and not any(config.getoption(name, None) for name in filters)


@functools.cache
def includes(path):
    """Return whether a file or folder is listed, lies in a listed folder, or has a listed path below it."""
    listed = listed_paths()
    if not listed.isdisjoint((path, *path.parents)):
        return True
    return path.is_dir() and any(path in each.parents for each in listed)
