"""Run tests/scenarios/*.txt on the newest rules, and compare the events and outcomes as text.

`--rewrite` updates the expected output; review the diff. tests/scenarios/language.py describes the
syntax. A scenario that starts with "# Rule `name`" is the example of that rule, and must depend on it.
"""

import inspect
import os
import re
import subprocess
import sys
from dataclasses import fields, replace
from pathlib import Path

import pytest

from raftalloc.core.model.rules import RULES, Rules
from raftalloc.core.state.root import RULES_VERSION
from tests.scenarios.runner import SCENARIOS, play

ROOT = Path(__file__).resolve().parent.parent
EXAMPLES = {
    match[1]: path
    for path in SCENARIOS
    if (match := re.match(r"# Rule `(\w+)`", path.read_text(encoding="utf-8")))
}
"""The scenarios whose first comment names a rule, by rule."""
EXAMPLE_LINES_MAX = 59
TIED_TO_VERSION = ("subtype_limits", "complete_sums")
"""The core applies these through `required_rules` or a migration, so only an older version lacks them."""


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path, request):
    expected = path.read_text(encoding="utf-8")
    actual = play(expected)
    if request.config.getoption("--rewrite"):
        path.write_text(actual, encoding="utf-8")
        return
    assert actual == expected


@pytest.mark.parametrize("rule", sorted(EXAMPLES.keys() - TIED_TO_VERSION))
def test_example_differs_with_its_rule_off(rule, monkeypatch):
    text = EXAMPLES[rule].read_text(encoding="utf-8")
    monkeypatch.setitem(RULES, RULES_VERSION, replace(RULES[RULES_VERSION], **{rule: False}))
    assert play(text) != text


@pytest.mark.parametrize("rule", TIED_TO_VERSION)
def test_example_differs_under_the_version_before_its_rule(rule):
    text = EXAMPLES[rule].read_text(encoding="utf-8")
    since = next(each.metadata["since"] for each in fields(Rules) if each.name == rule)
    assert play(text, rules=since) == text
    assert play(text, rules=since - 1) != text


def test_rules_and_their_examples_name_each_other():
    named = re.findall(r'(\w+): bool = .*\n +"""[^"]*Example: ([^"]+)', inspect.getsource(Rules))
    assert {rule: ROOT / path for rule, path in named} == EXAMPLES


@pytest.mark.parametrize("path", EXAMPLES.values(), ids=lambda path: path.stem)
def test_example_is_short(path):
    assert len(path.read_text(encoding="utf-8").splitlines()) <= EXAMPLE_LINES_MAX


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
