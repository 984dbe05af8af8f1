"""Run tests/scenarios/*.txt on the newest rules, and compare the events and outcomes as text.

`--rewrite` updates the expected output; review the diff. tests/scenarios/language.py describes the
syntax.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.scenarios.runner import SCENARIOS, play

ROOT = Path(__file__).resolve().parent.parent


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path, request):
    expected = path.read_text(encoding="utf-8")
    actual = play(expected)
    if request.config.getoption("--rewrite"):
        path.write_text(actual, encoding="utf-8")
        return
    assert actual == expected


def test_scenario_files_are_found():
    assert len(SCENARIOS) >= 15


def test_every_scenario_starts_with_a_comment():
    assert [
        path.name for path in SCENARIOS if not path.read_text(encoding="utf-8").startswith("# ")
    ] == []


def test_wrong_expected_output_is_detected():
    text = "# A node.\nat 1 node n1 cpu=1\n----\nNodeRegistered node_id=n2\n"
    assert play(text) != text


def test_unknown_setting_is_an_error():
    with pytest.raises(AssertionError, match="not understood"):
        play("# A node.\nat 1 node n1 cpu=1 colour=blue\n----\n")


@pytest.mark.heavy
def test_digests_do_not_depend_on_the_hash_seed():
    command = [sys.executable, "-m", "tests.scenarios.runner"]
    digests = {
        subprocess.run(
            command,
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
        ).stdout
        for seed in ("0", "1", "4711")
    }
    assert len(digests) == 1
    assert len(digests.pop().splitlines()) == len(SCENARIOS)
