"""Twenty consecutive turns of the rotation run each heavy test once."""

import subprocess
import sys
from collections import Counter

import pytest

from tests import rotation
from tools.support.releases import ROOT

FILE = "tests/core/test_random_commands.py"


def collect(*options):
    command = [sys.executable, "-m", "pytest", "--all", "--collect-only", "-q", FILE, *options]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    return {line for line in output.splitlines() if "::" in line}


@pytest.mark.parametrize("first_turn", [0, 7, 4321])
def test_consecutive_turns_run_each_test_once(first_turn):
    tests = [f"tests/test_example.py::test_seed[{seed}]" for seed in range(500)]
    turns = range(first_turn, first_turn + rotation.SHARES)
    runs = Counter(test for turn in turns for test in tests if rotation.is_due(test, turn))
    assert runs == dict.fromkeys(tests, 1)


@pytest.mark.slow
def test_option_keeps_the_other_tests_and_the_heavy_ones_that_are_due():
    heavy, others = collect("-m", "heavy"), collect("-m", "not heavy")
    due = {test for test in heavy if rotation.is_due(test, 13)}
    assert others
    assert 0 < len(due) < len(heavy)
    assert collect("--rotation", "13") == others | due
