"""The stages of .ci/run, with stand-ins for the scripts and installers that it calls."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

pytestmark = pytest.mark.slow  # The script needs Bash 4 and GNU timeout, unlike the quick tests.

ROOT = Path(__file__).parents[1]
SCRIPTS = ("install", "check-install", "lint", "test", "simulate", "chaos", "demo", "actionlint")
STAND_IN = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>calls
case "$call" in $FAILING) exit 7 ;; esac
"""


@pytest.fixture
def run_ci(tmp_path):
    """Return a function that runs CI and returns its exit code and the calls that it made."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci/install.sh").write_text(
        # Idle priority would make these tests wait for a free core.
        'PATH="$PWD/scripts:$PATH"; idle=(); install_servers() { :; }; install_actionlint() { :; }'
    )
    (tmp_path / "scripts").mkdir()
    for name in (*SCRIPTS, "campaign"):
        (tmp_path / "scripts" / name).write_text(STAND_IN)
        (tmp_path / "scripts" / name).chmod(0o755)

    def run(*arguments, failing=""):
        (tmp_path / "calls").write_text("")
        command = ["bash", tmp_path / ".ci/run", *arguments]
        code = subprocess.call(command, env=os.environ | {"FAILING": failing})
        return code, (tmp_path / "calls").read_text().splitlines()

    return run


def test_workflow_stages_run_the_same_scripts_as_a_full_run(run_ci):
    def without_test_selection(calls):
        return {"test" if call.startswith("test ") else call for call in calls}

    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    stages = [run_ci(stage) for stage in workflow["jobs"]["stage"]["strategy"]["matrix"]["stage"]]
    code, calls = run_ci()
    assert {code, *(code for code, _ in stages)} == {0}
    staged_calls = [call for _, calls in stages for call in calls]
    assert without_test_selection(staged_calls) == without_test_selection(calls)


@pytest.mark.parametrize("call", [*SCRIPTS, "test*and cpu_bound", "test*not cpu_bound"])
def test_any_failing_check_fails_the_run(run_ci, call):
    assert run_ci(failing=f"{call} *")[0] == 7


@pytest.mark.parametrize("failing", ["lint *", "test --costs*"])
def test_lint_or_a_quick_test_fails_before_any_slow_check(run_ci, failing):
    code, calls = run_ci(failing=failing)
    assert code == 7
    assert {call.split()[0] for call in calls} <= {"install", "actionlint", "lint", "test"}
    assert not any("--all" in call for call in calls)


def test_failing_campaign_fails_its_stage(run_ci):
    assert run_ci("campaign", failing="campaign *")[0] == 7


def test_unknown_stage_is_a_usage_error(run_ci):
    assert run_ci("units") == (2, [])
