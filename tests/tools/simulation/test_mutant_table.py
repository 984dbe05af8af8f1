"""`simulate --table` passes only if a schedule or a seed catches each mutant."""

import json
import os
import subprocess
import sys

import pytest

from tools.simulation.__main__ import HASH_SEED

pytestmark = pytest.mark.slow

ONE_ROW = """
import sys
from tools.simulation import __main__ as command
name = sys.argv.pop(1)
command.MUTANTS = {name: command.MUTANTS[name]}
command.SEEDS = 1
sys.exit(command.main())
"""


@pytest.mark.parametrize(
    ("mutant", "options", "seeds", "exit_code"),
    [
        ("duplicate-vote-counts", ["--jobs", "2"], 0, 0),
        ("duplicate-vote-counts", ["--seeds", "1"], 1, 0),
        ("outage-expires-sessions", [], 1, 1),  # It has no schedule, and there is no outage.
    ],
)
def test_seeds_run_if_needed_or_requested(
    tmp_path, pytestconfig, mutant, options, seeds, exit_code
):
    report = tmp_path / "report.json"
    table = ["--table", "--seconds", "1", "--faults", "latency", "--json", report, *options]
    result = subprocess.run(
        [sys.executable, "-c", ONE_ROW, mutant, *table],
        env=os.environ | {"PYTHONHASHSEED": HASH_SEED},
        cwd=pytestconfig.rootpath,
        check=False,
    )
    (row,) = json.loads(report.read_text())["mutants"]
    assert row["seeds"] == seeds
    assert result.returncode == exit_code
