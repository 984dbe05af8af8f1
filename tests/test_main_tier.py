"""`./scripts/test` runs tests of every package, and any selection reaches the other quick tests."""

import subprocess
import sys

import pytest

from tests import main_tier
from tests.main_tier import TESTS

ROOT = TESTS.parent
LISTED = "tests/core/throttle/test_grants.py"
UNLISTED = "tests/core/throttle/test_model_rates.py"


def test_every_pattern_matches_a_path():
    assert [each for each in main_tier.read_patterns() if not any(TESTS.glob(each))] == []


def test_every_source_package_has_main_tests():
    packages = [path.parent.name for path in (ROOT / "raftalloc").glob("*/__init__.py")]
    assert [name for name in packages if not main_tier.includes(TESTS / name)] == []


def collect(*arguments):
    """Return the output of a run that only collects, and imports no test files but the two."""
    kept = {ROOT / LISTED, ROOT / UNLISTED}
    folders = {folder for path in kept for folder in path.parents if folder.is_relative_to(TESTS)}
    others = {path for folder in folders for path in folder.iterdir()} - kept - folders
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "-p", "no:cacheprovider"]
    command += [f"--ignore={path}" for path in others]
    return subprocess.check_output([*command, *arguments], cwd=ROOT, text=True)


@pytest.mark.slow
def test_plain_run_has_only_the_listed_files_and_says_so():
    output = collect()
    assert LISTED in output
    assert UNLISTED not in output
    assert main_tier.HINT in output


@pytest.mark.slow
@pytest.mark.parametrize("selection", [["tests"], ["--all"], ["-k", "model_rates"]])
def test_selection_reaches_unlisted_files(selection):
    output = collect(*selection)
    assert UNLISTED in output
    assert main_tier.HINT not in output


@pytest.mark.slow
def test_marker_selects_the_quick_tests_that_a_plain_run_omits():
    output = collect("-m", "not main")
    assert UNLISTED in output
    assert LISTED not in output
