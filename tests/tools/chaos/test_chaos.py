"""Short chaos runs pass on correct replicas and fail on planted bugs."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftalloc.errors import Unavailable
from tests.marks import campaign
from tools.chaos import etcd, runner
from tools.chaos.injection.planted_bugs import BUGS
from tools.chaos.plan import Plan
from tools.chaos.power import NoPowerDisk, unavailable_reason
from tools.chaos.probe import until_written
from tools.chaos.report import Report, Round, figures, table
from tools.chaos.scenarios import PAUSE_SECONDS

ROOT = Path(__file__).resolve().parents[3]
CLUSTER_MARKS = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(240)]


def cluster_test(function):
    for mark in CLUSTER_MARKS:
        function = mark(function)
    return function


async def run_plan(plan: Plan, directory: Path) -> Report:
    report = Report(plan.seed)
    await runner.run(plan, directory, report, print)
    return report


def chaos(directory: Path, arguments: str) -> tuple[subprocess.CompletedProcess[str], Any]:
    common = f"--seed 1 --agents 10 --etcd off --json report.json --directory {directory}"
    result = subprocess.run(
        [sys.executable, "-m", "tools.chaos", *common.split(), *arguments.split()],
        cwd=directory, env={**os.environ, "PYTHONPATH": str(ROOT)},
        timeout=220, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (directory / "report.json").exists(), result.stderr
    return result, json.loads((directory / "report.json").read_text())


@pytest.mark.long
@cluster_test
def test_command_passes_every_check_and_removes_its_data(tmp_path):
    faults = ["restart", "pause", "kill" if unavailable_reason() else "power"]
    result, report = chaos(tmp_path, f"--faults {','.join(faults)} --rounds 3 --agents 3")
    assert result.returncode == 0, result.stderr
    assert report["violations"] == []
    assert report["faults"] == dict.fromkeys(faults, 1)
    assert len(report["failovers_ms"]) == 3
    assert report["operations"]["ok"] > 0
    assert all(report["checks"].values()), "every check has observations"
    assert report["checks"]["replicas"] == 3
    assert set(report["scenarios"]) == set(PAUSE_SECONDS)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["report.json"], "data is removed"


@pytest.mark.heavy
@cluster_test
def test_planted_bugs_fail_their_checks(tmp_path):
    """One run finds them all. `no-sync` needs a power cut, and `wall-clock` a clock step."""
    names = [name for name in BUGS if name not in ("no-sync", "wall-clock")]
    result, report = chaos(tmp_path, f"--faults pause --rounds 1 --bugs {','.join(names)}")
    assert result.returncode == 1, result.stderr
    failed = {each["check"] for each in report["violations"]}
    assert failed == {BUGS[name].check for name in names}, result.stderr


@pytest.mark.heavy
@cluster_test
def test_power_cut_without_encryption_loses_no_write(tmp_path, run):
    rounds = campaign(short=1, long=2)
    report = run(power_cut(tmp_path, rounds=rounds, encrypted=False), timeout=200)
    assert report.violations == []
    assert report.checks["grants"] > 0
    assert len(report.failovers_ms) == rounds


@pytest.mark.long
@cluster_test
def test_power_cut_detects_a_missing_fdatasync(tmp_path, run):
    # The kernel may happen to flush before a cut, so allow three attempts.
    report = run(power_cut(tmp_path, rounds=3, bugs=("no-sync",)), timeout=200)
    assert {each.check for each in report.violations} & {"start", "lost"}


async def power_cut(directory: Path, **options: Any) -> Report:
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    try:
        return await run_plan(
            Plan(("power",), seed=3, agents=3, scenarios=False, **options), directory
        )
    except NoPowerDisk as error:
        pytest.skip(str(error))


@pytest.mark.heavy
@cluster_test
def test_etcd_failover_is_measured(tmp_path, run, program):
    program("etcd")
    plan = Plan(("kill",), rounds=1, seed=1, agents=5)
    rounds: list[Round] = []
    run(etcd.run("tuned", plan, tmp_path / "etcd", rounds, print), timeout=100)
    (measured,) = rounds
    assert measured.gap_ms is not None
    assert 50 < measured.gap_ms < 30_000


def test_etcd_failure_keeps_the_completed_rounds(tmp_path, run, monkeypatch):
    async def fails(name, _plan, _directory, rounds, _say):
        rounds.append(Round("kill", "m0", 100.0))
        raise Unavailable(f"{name} has not recovered")

    monkeypatch.setattr(etcd, "run", fails)
    report = Report(seed=1, checks={"grants": 5})
    logged: list[str] = []
    run(etcd.measure_baseline(Plan(("kill",), rounds=2, seed=1), tmp_path, report, logged.append))
    assert report.etcd["default"]["rounds"] == 1
    assert report.etcd["default"]["stopped"] == "default has not recovered"
    assert set(report.etcd) == set(etcd.SETTINGS)
    assert logged == [f"{name} has not recovered" for name in etcd.SETTINGS]


@pytest.mark.slow
def test_gap_ends_at_the_first_acknowledged_write(run):
    async def scenario() -> tuple[float | None, int]:
        began = asyncio.get_running_loop().time()
        attempts = 0

        async def write(number: int) -> bool:
            nonlocal attempts
            attempts += 1
            # The first write is slow, the next four fail, and the sixth succeeds.
            await asyncio.sleep(0.3 if number == 0 else 0.001)
            return number in (0, 5)

        return await until_written(write, began), attempts

    gap, attempts = run(scenario())
    assert gap is not None
    assert 0.05 <= gap < 0.29
    assert 6 <= attempts < 25


def test_gap_is_none_after_a_timeout(run):
    async def never(_number: int) -> bool:
        return False

    async def scenario() -> float | None:
        return await until_written(never, 0.0, seconds=0.05)

    assert run(scenario()) is None


def test_etcd_messages_round_trip():
    message = etcd.put_request(b"key", b"v" * 300)
    assert etcd.fields(message) == {1: b"key", 2: b"v" * 300}
    # Field 4, a varint of more than one byte, behind field 1, a message that holds field 2.
    assert etcd.fields(b"\x0a\x02\x10\x05\x20\xac\x02") == {1: b"\x10\x05", 4: 300}


def test_statistics_skip_rounds_without_a_gap():
    rounds = [Round("kill", "n1", float(gap), back_ms=1.0) for gap in range(1, 101)]
    rounds.append(Round("kill", "n1", None, failed_calls=7))
    found = figures(rounds)
    assert (found["rounds"], found["gap_median_ms"], found["gap_p99_ms"]) == (101, 50.0, 99.0)
    assert found["gap_worst_ms"] == 100.0
    report = Report(1, rounds=rounds, operations={"ok": 63, "failed": 7})
    assert report.availability == 0.9
    assert report.to_json()["figures"]["kill"]["failed_calls"] == 7
    assert any("raftalloc, kill" in line for line in table(report))
