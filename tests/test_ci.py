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
[ "${0##*/}" = actionlint ] || call="$call on $("$PYTHON") as ${SETPRIV_USER:-root}"
echo "$call" >>"$CALLS"
case "$call" in
$FAILING) exit 7 ;;
install*) mkdir -p .venv/bin && cp "$PYTHON" .venv/bin/python ;;
esac
"""
SETPRIV = """#!/bin/sh
export SETPRIV_USER="$2"
while [ "$1" != env ]; do shift; done
exec "$@"
"""
INSTALLERS = """
PATH="$PWD/scripts:$PATH"
idle=()  # Idle priority would make these tests wait for a free core.
install_servers() { :; }
install_actionlint() { :; }
from_conda() { :; }
chown() { :; }
install_python() {
    [ ! -e "$PYTHON" ] || return 0  # An earlier install may be running it.
    mkdir -p "${PYTHON%/*}"
    printf '#!/bin/sh\\necho Python %s.0' "${INSTALLED_VERSION:-$python_version}" >"$PYTHON"
    chmod +x "$PYTHON"
}
"""
VERSION = (ROOT / ".python-version").read_text().strip()
WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())


@pytest.fixture
def run_ci(tmp_path, program):
    """Return a function that runs CI and returns its exit code and the calls that it made."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci/install.sh").write_text(INSTALLERS)
    shutil.copy(ROOT / ".python-version", tmp_path)
    (tmp_path / ".gitignore").write_text(".venv\ncalls\n")
    subprocess.run([program("git"), "init", "-q", tmp_path], check=True)
    author = ["-c", "user.name=CI", "-c", "user.email=ci@example.com"]
    commit = ["commit", "-q", "--allow-empty", "-m", "Select a turn of the rotation"]
    subprocess.run([program("git"), "-C", tmp_path, *author, *commit], check=True)
    (tmp_path / "scripts").mkdir()
    for name in (*SCRIPTS, "campaign", "setpriv"):
        (tmp_path / "scripts" / name).write_text(SETPRIV if name == "setpriv" else STAND_IN)
        (tmp_path / "scripts" / name).chmod(0o755)

    def run(*arguments, failing="", installed_version=""):
        (tmp_path / "calls").write_text("")
        command = ["bash", tmp_path / ".ci/run", *arguments]
        variables = {
            "CALLS": tmp_path / "calls",
            "FAILING": failing,
            "INSTALLED_VERSION": installed_version,
        }
        code = subprocess.call(command, env=os.environ | variables)
        return code, (tmp_path / "calls").read_text().splitlines()

    return run


def test_workflow_stages_run_the_same_scripts_as_a_full_run(run_ci):
    def without_test_selection(calls):
        return {"test" if call.startswith("test ") else call for call in calls}

    stages = [run_ci(stage) for stage in WORKFLOW["jobs"]["stage"]["strategy"]["matrix"]["stage"]]
    code, calls = run_ci()
    assert {code, *(code for code, _ in stages)} == {0}
    staged_calls = [call for _, calls in stages for call in calls]
    assert without_test_selection(staged_calls) == without_test_selection(calls)


@pytest.mark.parametrize("call", [*SCRIPTS, "test*and cpu_bound", "test*not cpu_bound"])
def test_any_failing_check_fails_the_run(run_ci, call):
    assert run_ci(failing=f"{call} *")[0] == 7


@pytest.mark.parametrize("failing", ["lint *", "test --costs=20 on*", "test --costs*not main*"])
def test_lint_or_a_quick_test_fails_before_any_slow_check(run_ci, failing):
    code, calls = run_ci(failing=failing)
    assert code == 7
    assert {call.split()[0] for call in calls} <= {"install", "actionlint", "lint", "test"}
    assert not any("--all" in call for call in calls)


def test_main_tests_and_the_other_quick_tests_run_without_root(run_ci):
    _, calls = run_ci()
    assert {call for call in calls if call.startswith("test --costs")} == {
        f"test --costs=20 on Python {VERSION}.0 as nobody",
        f"test --costs=20 -m not main on Python {VERSION}.0 as nobody",
    }


def test_wrong_interpreter_fails_the_run(run_ci):
    code, _ = run_ci(installed_version="3.13")
    assert code == 1


def test_workflow_runs_the_two_commands_of_the_readme():
    commands = [step.get("run") for step in WORKFLOW["jobs"]["readme"]["steps"]]
    assert commands[-2:] == ["./scripts/demo --quick", "./scripts/test"]


def test_failing_campaign_fails_its_stage(run_ci):
    assert run_ci("campaign", failing="campaign *")[0] == 7


def test_unknown_stage_is_a_usage_error(run_ci):
    assert run_ci("units") == (2, [])
