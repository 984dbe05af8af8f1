"""The stages of .ci/run, with stand-ins for the scripts and installers that it calls."""

import os
import re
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
chown() { :; }
install_python() {
    local python="$(python_of "$1")" version="$1"
    [ "$1" != "$REPLACED_VERSION" ] || version=3.10
    mkdir -p "${python%/*}"
    printf '#!/bin/sh\\necho Python %s.0' "$version" >"$python"
    chmod +x "$python"
}
"""
WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())


@pytest.fixture
def run_ci(tmp_path, program):
    """Return a function that runs CI and returns its exit code and the calls that it made."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci/install.sh").write_text(INSTALLERS)
    (tmp_path / ".gitignore").write_text(".venv\ncalls\n")
    subprocess.run([program("git"), "init", "-q", tmp_path], check=True)
    (tmp_path / "scripts").mkdir()
    for name in (*SCRIPTS, "campaign", "setpriv"):
        (tmp_path / "scripts" / name).write_text(SETPRIV if name == "setpriv" else STAND_IN)
        (tmp_path / "scripts" / name).chmod(0o755)

    def run(*arguments, failing="", replaced_version=""):
        (tmp_path / "calls").write_text("")
        command = ["bash", tmp_path / ".ci/run", *arguments]
        variables = {
            "CALLS": tmp_path / "calls",
            "FAILING": failing,
            "REPLACED_VERSION": replaced_version,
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


@pytest.mark.parametrize("failing", ["lint *", "test --costs*3.11*", "test --costs*3.14*"])
def test_lint_or_a_quick_test_fails_before_any_slow_check(run_ci, failing):
    code, calls = run_ci(failing=failing)
    assert code == 7
    assert {call.split()[0] for call in calls} <= {"install", "actionlint", "lint", "test"}
    assert not any("--all" in call for call in calls)


def test_main_tests_run_on_the_oldest_python_and_all_quick_tests_on_the_newest(run_ci):
    _, calls = run_ci()
    assert {call for call in calls if call.startswith("test --costs")} == {
        "test --costs=20 on Python 3.11.0 as root",
        "test --costs=20 tests on Python 3.14.0 as nobody",
    }


def test_slow_tests_run_on_the_python_of_the_image(run_ci):
    (version,) = set(re.findall(r"python:(3\.\d+)", (ROOT / "deploy/Dockerfile").read_text()))
    _, calls = run_ci()
    runs = {call.partition(" on ")[2] for call in calls if call.startswith("test --all")}
    assert runs == {f"Python {version}.0 as root"}


def test_wheel_is_checked_on_the_newest_python(run_ci):
    _, calls = run_ci()
    assert "check-install --quick on Python 3.14.0 as root" in calls


@pytest.mark.parametrize("version", ["3.11", "3.13", "3.14"])
def test_wrong_interpreter_fails_the_run(run_ci, version):
    code, _ = run_ci(replaced_version=version)
    assert code == 1


def test_workflow_runs_the_main_tests_on_every_supported_python():
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    job = WORKFLOW["jobs"]["readme"]
    assert job["strategy"]["matrix"]["python"] == supported
    assert {"run": "./scripts/test"} in job["steps"]


def test_failing_campaign_fails_its_stage(run_ci):
    assert run_ci("campaign", failing="campaign *")[0] == 7


def test_unknown_stage_is_a_usage_error(run_ci):
    assert run_ci("units") == (2, [])
