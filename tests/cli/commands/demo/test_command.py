"""The demo's exit code and report, and when it keeps its data."""

import json
from dataclasses import replace

import pytest

from raftalloc.cli.commands.demo import command
from raftalloc.cli.commands.demo.collect import ReplicaDigests
from raftalloc.cli.commands.demo.log import Violation
from raftalloc.cli.commands.demo.report import CheckResults, Report, RunSummary, build_report
from raftalloc.cli.commands.demo.scheduling import Preemption, Scheduling
from raftalloc.cli.commands.demo.stats import AgentStats
from raftalloc.cli.output import Exit
from raftalloc.errors import InvalidRequest, Unavailable

REPORT_KEYS = [
    "acknowledged",
    "lost",
    "duplicated",
    "over_capacity",
    "digests_equal",
    "failover_ms",
    "allocations_per_s",
    "p50_ms",
    "p99_ms",
    "replicas",
    "nodes",
    "agents",
]
SUMMARY = RunSummary(
    replicas=3,
    nodes=1000,
    agents=5,
    started_at=10.0,
    ended_at=30.0,
    killed_at=15.0,
    killed="n1",
    new_leader="n2",
    remaining=0,
    cpu_utilization=0.5,
    latency_seconds=5.0,
    latency_grants=600,
)
NO_VIOLATIONS = CheckResults(
    lost=[],
    duplicated=[],
    over_capacity=[],
    disagreements=[],
    over_rate_limit=[],
    scheduling=Scheduling(preemption=Preemption("LOW a", "HIGH b", 3000)),
)
EQUAL_DIGESTS = ReplicaDigests(9, {"n1": ("a", "b"), "n2": ("a", "b")}, {"n1": "ok", "n2": "ok"})


def report(
    checks: CheckResults = NO_VIOLATIONS,
    digests: ReplicaDigests = EQUAL_DIGESTS,
    stats: AgentStats | None = None,
    acknowledged: int = 100,
) -> Report:
    stats = stats or AgentStats(granted=700, calls=[(6.0, 6.03), (11.0, 11.01), (15.2, 15.6)])
    return build_report(SUMMARY, stats, acknowledged, digests, checks, events=500)


def violation(check: str, replica: str = "n1") -> Violation:
    return Violation(check, replica, 4, "grant 7")


def test_clean_run_passes_and_has_every_figure():
    clean = report()
    assert clean.passed
    assert set(REPORT_KEYS) <= set(clean.to_dict())
    assert (clean.failover_ms, clean.allocations_per_s) == (600.0, 5.0)
    assert clean.digests_equal


def test_steady_latency_leaves_out_the_failover():
    assert report().p99_ms == 400
    assert report().steady_p99_ms == 10


def test_each_phase_has_its_own_rate_and_latency(monkeypatch, raftalloc):
    stub_run(monkeypatch, report())
    result = raftalloc("demo", "--json")
    phase = {"seconds": 5, "allocations_per_s": 120, "p50_ms": 30, "p99_ms": 30}
    assert json.loads(result.stdout)["latency_phase"] == phase
    first, second = result.stderr.split("Phase 2")
    assert "30.0 / 30.0 ms" in first
    assert "10.0 / 400.0 ms" in second


FAILURES = {
    "no preemption": report(replace(NO_VIOLATIONS, scheduling=Scheduling())),
    "lost": report(replace(NO_VIOLATIONS, lost=[violation("lost")])),
    "duplicated": report(replace(NO_VIOLATIONS, duplicated=[violation("duplicated")])),
    "over capacity": report(replace(NO_VIOLATIONS, over_capacity=[violation("over_capacity")])),
    "over rate limit": report(
        replace(NO_VIOLATIONS, over_rate_limit=[violation("over_rate_limit")])
    ),
    "logs differ": report(replace(NO_VIOLATIONS, disagreements=[violation("disagreement")])),
    "digests differ": report(
        digests=replace(EQUAL_DIGESTS, by_replica={"n1": ("a", "b"), "n2": ("a", "c")})
    ),
    "invariant violated": report(
        digests=replace(EQUAL_DIGESTS, invariants={"n1": "ok", "n2": "used is not the sum"})
    ),
    "no failover": report(stats=AgentStats(granted=1, calls=[(11.0, 11.01)])),
    "nothing done": report(acknowledged=0),
}


@pytest.mark.parametrize("name", FAILURES)
def test_run_with_any_one_fault_fails(name):
    assert not FAILURES[name].passed


def test_same_loss_on_three_replicas_is_one_loss():
    lost = [violation("lost", replica) for replica in ("n1", "n2", "n3")]
    assert report(replace(NO_VIOLATIONS, lost=lost)).lost == 1


def stub_run(monkeypatch, outcome):
    async def run_on_cluster(plan, directory, console):
        (directory / "data").mkdir()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(command, "_run_on_cluster", run_on_cluster)


def kept_directories(tmp_path):
    return list(tmp_path.glob("local/demo-*"))


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_passing_run_exits_with_0_and_deletes_its_data(tmp_path, monkeypatch, raftalloc):
    stub_run(monkeypatch, report())
    result = raftalloc("demo", "--json")
    assert result.exit_code == Exit.OK
    printed = json.loads(result.stdout)
    assert (printed["passed"], printed["kept_in"]) == (True, "")
    assert "passed" in result.stderr
    assert kept_directories(tmp_path) == []


def test_failed_run_exits_with_1_and_keeps_its_data(tmp_path, monkeypatch, raftalloc):
    stub_run(monkeypatch, FAILURES["lost"])
    result = raftalloc("demo", "--json")
    assert result.exit_code == Exit.FAILURE
    (directory,) = kept_directories(tmp_path)
    printed = json.loads(result.stdout)
    assert (printed["lost"], printed["kept_in"]) == (1, str(directory.relative_to(tmp_path)))
    assert printed["faults"] == ["lost n1 4: grant 7"]
    assert "FAILED" in result.stderr


def test_rate_limit_violation_is_in_both_reports(monkeypatch, raftalloc):
    stub_run(
        monkeypatch, replace(FAILURES["over rate limit"], outcomes={"admitted": 80, "queued": 0})
    )
    result = raftalloc("demo", "--json")
    assert result.exit_code == Exit.FAILURE
    assert json.loads(result.stdout)["over_rate_limit"] == 1
    assert "1 of 80 admitted calls" in result.stderr


@pytest.mark.parametrize(("utilization", "is_saturated"), [(0.5, False), (0.95, True)])
def test_saturation_is_in_both_reports(monkeypatch, raftalloc, utilization, is_saturated):
    stub_run(monkeypatch, replace(report(), cpu_utilization=utilization))
    result = raftalloc("demo", "--json")
    assert result.exit_code == Exit.OK
    assert json.loads(result.stdout)["saturated"] is is_saturated
    assert ("on a saturated machine" in result.stderr) is is_saturated


def test_unfinished_run_keeps_its_data(tmp_path, monkeypatch, raftalloc):
    stub_run(monkeypatch, Unavailable("no leader"))
    result = raftalloc("demo")
    assert result.exit_code == Exit.UNAVAILABLE
    assert "the demo did not finish" in result.stdout
    assert len(kept_directories(tmp_path)) == 1


def test_interrupted_run_deletes_its_data(tmp_path, monkeypatch, raftalloc):
    stub_run(monkeypatch, None)
    assert raftalloc("demo").exit_code == Exit.INTERRUPTED
    assert kept_directories(tmp_path) == []


def test_keep_option_keeps_the_data_of_a_passing_run(tmp_path, monkeypatch, raftalloc):
    stub_run(monkeypatch, report())
    assert raftalloc("demo", "--keep").exit_code == Exit.OK
    assert len(kept_directories(tmp_path)) == 1


def test_script_writes_its_report_to_a_file(tmp_path, monkeypatch):
    stub_run(monkeypatch, report())
    command.run_demo(
        command._build_plan(True, 50, None, None, 1), tmp_path, report_to="r.json", keep=False
    )
    assert json.loads((tmp_path / "r.json").read_text())["passed"]


def test_unwritable_report_path_is_rejected_before_the_run(tmp_path, monkeypatch, raftalloc):
    stub_run(monkeypatch, AssertionError("the demo must not run"))
    with pytest.raises(InvalidRequest, match="nowhere"):
        command.run_demo(
            command._build_plan(True, 50, None, None, 1),
            tmp_path,
            report_to="nowhere/r.json",
            keep=False,
        )
