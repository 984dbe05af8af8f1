"""Consecutive turns of the rotation run each heavy test, and each case of a slow one."""

import subprocess
import sys
from collections import Counter
from itertools import pairwise

import pytest

from tests import rotation
from tools.support.releases import ROOT

FILES = "tests/core/test_random_commands.py", "tests/core/test_restored_replica.py"


def collect(*options):
    command = [sys.executable, "-m", "pytest", "--all", "--collect-only", "-q", *FILES, *options]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    return {line for line in output.splitlines() if "::" in line}


@pytest.mark.parametrize("first_turn", [0, 7, 4321])
def test_consecutive_turns_run_each_test_once(first_turn):
    tests = [f"tests/test_example.py::test_seed[{seed}]" for seed in range(500)]
    turns = range(first_turn, first_turn + rotation.SHARES)
    runs = Counter(test for turn in turns for test in tests if rotation.is_due(test, turn))
    assert runs == dict.fromkeys(tests, 1)


@pytest.mark.parametrize("first_turn", [0, 7, 4321])
def test_two_turns_run_every_slow_function_and_eight_every_case(first_turn):
    functions = {f"tests/test_{count}.py::test_cases": count for count in range(1, 12)}
    tests = {f"{name}[{case}]" for name, count in functions.items() for case in range(count)}
    turns = [rotation.sample_slow(tests, first_turn + step) for step in range(8)]
    for first, second in pairwise(turns):
        assert {test.partition("[")[0] for test in first | second} == functions.keys()
        assert len(first) + len(second) < len(tests) / 3
    assert set.union(*turns) == tests


@pytest.mark.slow
def test_option_keeps_the_quick_tests_and_the_others_that_are_due():
    heavy, slow = collect("-m", "heavy"), collect("-m", "slow and not heavy")
    quick = collect("-m", "not slow")
    turn = next(each for each in range(rotation.SHARES) if rotation.is_due(min(heavy), each))
    due = {test for test in heavy if rotation.is_due(test, turn)}
    assert quick
    assert slow
    assert 0 < len(due) < len(heavy)
    assert collect("--rotation", str(turn)) == quick | slow | due
    sample = rotation.sample_slow(slow, turn)
    assert collect("--rotation", str(turn), "--sample-slow") == quick | sample | due
