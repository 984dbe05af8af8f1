import json
import os
import signal
import xml.etree.ElementTree as ET

import pytest
import typer
from typer.testing import CliRunner

from raftalloc.cli.commands.simulation.replay import main as command
from raftalloc.cli.commands.simulation.replay.report import sparkline
from raftalloc.core.model.commands import ORDERS
from raftalloc.replay.offline.runner import OfflineReplay

app = typer.Typer(pretty_exceptions_enable=False)
app.command()(command.replay)

TRACE = """\
job_id,submit_time_s,duration_s,user,priority,count,cpu_milli,memory_mib
a,0,60,ann,HIGH,2,1000,512
b,10,60,bob,LOW,1,2000,512
c,20,5,bob,LOW,1,99000,512
"""


@pytest.fixture
def trace(tmp_path):
    path = tmp_path / "trace.csv"
    path.write_text(TRACE, encoding="utf-8")
    return str(path)


def run_replay(*arguments):
    return CliRunner().invoke(app, [*arguments])


def test_packing_protocol_prints_our_policies_beside_the_published_rows(tmp_path):
    trace, nodes = tmp_path / "gpu.csv", tmp_path / "nodes.csv"
    trace.write_text(
        "job_id,submit_time_s,duration_s,cpu_milli,memory_mib,num_gpu,gpu_milli\n"
        "a,0,,4000,512,1,500\nb,0,,9000,512,1,1000\n",
        encoding="utf-8",
    )
    nodes.write_text(
        "node_id,cpu_milli,memory_mib,num_gpu,gpu_model\nn1,96000,90000,4,T4\n", encoding="utf-8"
    )
    arguments = [str(trace), "--nodes", str(nodes), "--protocol", "fgd", "--seeds", "1"]
    report = json.loads(run_replay(*arguments, "--json").stdout)
    assert {row["policy"]: row["percent"] for row in report["published"]}["FGD"] == 95.39
    assert [row["policy"] for row in report["policies"]][-2:] == ["fgd", "least_waste"]
    assert all(0 < row["percent"] <= 100 for row in report["policies"])
    assert "least_waste" in run_replay(*arguments).stdout
    one = json.loads(
        run_replay(*arguments, "--policy", "Worst-Fit", "--timeout", "5s", "--json").stdout
    )
    assert [row["policy"] for row in one["policies"]] == ["worst_fit"]
    assert "cluster-trace-gpu-v2023" in one["published_for"]


def test_unknown_gpu_models_and_oversized_tasks_get_warnings(tmp_path):
    trace = tmp_path / "gpu.csv"
    trace.write_text(
        "job_id,submit_time_s,duration_s,cpu_milli,memory_mib,num_gpu,gpu_spec\n"
        "a,0,1,1,0,1,l4\nb,0,1,1,0,1,H100\nc,0,1,1,1,0,\n"
    )
    result = run_replay(
        str(trace), "--nodes", "uniform:1,CPU=1,gpu=1,gpu-model=L4", "--embedded", "--json"
    )
    assert json.loads(result.stdout)["placed"] == 1
    assert "'H100' matches no node" in result.stderr
    assert "line 4: needs more memory" in result.stderr


def test_embedded_replay_reports_as_json(trace, tmp_path):
    picture = tmp_path / "use.svg"
    result = run_replay(
        trace, "--nodes", "uniform:1,cpu=2,memory=4", "--embedded", "--json", "--verify",
        "--picture", str(picture), "--policy", "worst_fit",
    )  # fmt: skip
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert (report["policy"], report["placed"], report["lost"]) == ("worst_fit", 3, 0)
    assert report["rejected"] == {"UNSATISFIABLE": 1}
    assert report["waits_s"]["LOW"]["p50"] == 50.0
    assert report["violations"] == []
    assert ET.parse(picture).getroot().tag.endswith("svg")


def test_default_output_is_tables(trace):
    result = run_replay(trace, "--nodes", "uniform:1,cpu=2,memory=4", "--embedded", "--gangs")
    assert result.exit_code == 0, result.output
    for words in ("embedded, best_fit, gangs", "1 UNSATISFIABLE", "HIGH", "utilisation", "cpu"):
        assert words in result.stdout


def test_time_limits_are_refused_against_a_cluster(trace):
    result = run_replay(trace, "--nodes", "uniform:1,cpu=2,memory=4", "--time-limits")
    assert result.exit_code != 0
    assert "add --embedded" in result.output


def test_limit_replays_only_the_first_rows(trace):
    result = run_replay(
        trace, "--nodes", "uniform:1,cpu=2,memory=4", "--embedded", "--json", "--limit", "1"
    )
    assert json.loads(result.stdout)["submitted"] == 2


@pytest.mark.slow
def test_table_has_a_row_for_each_setting(trace):
    arguments = (
        trace,
        "--nodes",
        "uniform:2,cpu=2,memory=4",
        "--nodes-every",
        "2",
        "--load",
        "50",
        "--table",
    )
    report = json.loads(run_replay(*arguments, "--json").stdout)
    assert (report["nodes"], report["nodes_every"], report["trace_rows"]) == (1, 2, 3)
    assert [row["policy"] for row in report["rows"]].count("best_fit") == len(ORDERS) + 2 + 1
    assert not report["interrupted"]
    assert all(row["placed"] >= 3 for row in report["rows"])
    result = run_replay(*arguments)
    assert result.exit_code == 0, result.output
    for words in ("least_waste", "easy", "lower_priority", "HIGH"):
        assert words in result.stdout


def test_ctrl_c_ends_a_table_with_the_rows_that_are_done(trace, monkeypatch):
    run_info = OfflineReplay.run_info

    def interrupt_run_info(self, **given):
        os.kill(os.getpid(), signal.SIGINT)
        return run_info(self, **given)

    monkeypatch.setattr(OfflineReplay, "run_info", interrupt_run_info)
    result = run_replay(trace, "--nodes", "uniform:1,cpu=2,memory=4", "--table", "--json")
    report = json.loads(result.stdout)
    assert result.exit_code == 130
    assert (report["interrupted"], len(report["rows"])) == (True, 1)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--nodes", "uniform:0,cpu=1", "--embedded"), "uniform:0"),
        (("--nodes", "none.csv", "--embedded"), "none.csv"),
        (("--nodes", "uniform:1,cpu=1", "--embedded", "--speed", "2"), "speed"),
        (("--nodes", "uniform:1,cpu=1", "--embedded", "--keep"), "keep"),
        (("--nodes", "uniform:1,cpu=1", "--verify"), "verify"),
        (("--nodes", "uniform:1,cpu=1", "--speed", "0"), "speed"),
        (("--nodes", "uniform:1,cpu=1", "--order", "fifo"), "order"),
        (("--nodes", "uniform:1,cpu=1", "--table", "--keep"), "table"),
        (("--nodes", "uniform:1,cpu=1", "--embedded", "--load", "100000"), "load"),
        (("--nodes", "uniform:1,cpu=1", "--speed", "nan"), "speed"),
    ],
)
def test_invalid_options_are_rejected_before_the_replay(trace, arguments, words):
    result = run_replay(trace, *arguments, "--json")
    assert result.exit_code == 2
    assert words in json.loads(result.stdout)["error"]["field"]


def test_bad_row_is_skipped_and_named_by_line_and_column(tmp_path):
    path = tmp_path / "bad.csv"
    path.write_text(TRACE + "d,30,5,ann,HIGH,many,1,1\n", encoding="utf-8")
    result = run_replay(str(path), "--nodes", "uniform:1,cpu=2", "--embedded", "--json")
    assert result.exit_code == 0
    assert "line 5, column count" in " ".join(result.stderr.split())


def test_trace_without_demand_is_rejected(tmp_path):
    path = tmp_path / "empty.csv"
    path.write_text(TRACE.splitlines()[0] + "\na,0,1,u,LOW,1,0,0\n", encoding="utf-8")
    result = run_replay(str(path), "--nodes", "uniform:1,cpu=2", "--embedded", "--json")
    assert (result.exit_code, json.loads(result.stdout)["error"]["field"]) == (2, str(path))


def test_ctrl_c_prints_a_partial_report(trace, monkeypatch):
    submit = OfflineReplay._submit

    def submit_and_interrupt(self, at_ms, block):
        submit(self, at_ms, block)
        if at_ms > 5_000:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(OfflineReplay, "_submit", submit_and_interrupt)
    before = signal.getsignal(signal.SIGINT)
    result = run_replay(trace, "--nodes", "uniform:1,cpu=2,memory=4", "--embedded", "--json")
    report = json.loads(result.stdout)
    assert result.exit_code == 130
    assert (report["interrupted"], report["submitted"]) == (True, 3)
    assert signal.getsignal(signal.SIGINT) is before


def test_invariant_violation_exits_with_1(trace, monkeypatch):
    monkeypatch.setattr(OfflineReplay, "verify", lambda _: ["usage totals differ"])
    result = run_replay(trace, "--nodes", "uniform:1,cpu=2,memory=4", "--embedded", "--verify")
    assert result.exit_code == 1
    assert "usage totals differ" in result.stdout


@pytest.mark.parametrize(
    ("shares", "line"),
    [([], ""), ([0.0, 0.0], ""), ([0.0, 0.005, 0.01], " ▄█"), ([0.25, 0.5, 1.0], "▂▄█")],
)
def test_sparkline_is_scaled_to_its_peak(shares, line):
    assert sparkline(shares) == line


SCARCE = """\
job_id,submit_time_s,duration_s,user,priority,count,cpu_milli,memory_mib
low,0,3600,ann,LOW,1,2000,512
high,600,60,bob,CRITICAL,1,2000,512
"""


@pytest.mark.parametrize(
    ("on_preempt", "placed", "restarted"),
    [(None, 3, 1), ("ask", 3, 1), ("requeue", 3, 1), ("end", 2, 0)],
)
def test_on_preempt_controls_victim_restarts(tmp_path, on_preempt, placed, restarted):
    path = tmp_path / "scarce.csv"
    path.write_text(SCARCE, encoding="utf-8")
    arguments = [
        str(path),
        "--nodes",
        "uniform:1,cpu=2,memory=4",
        "--embedded",
        "--json",
        "--verify",
    ]
    arguments += ["--preemption", "lower_priority"] + (
        [] if on_preempt is None else ["--on-preempt", on_preempt]
    )
    result = run_replay(*arguments)
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert (report["placed"], report["restarted"]) == (placed, restarted)
    assert report["waiting"] == 0
    assert report["wasted_ms"]["cpu"] > 0
    assert report["violations"] == []


def test_wasted_work_is_reported(tmp_path):
    path = tmp_path / "scarce.csv"
    path.write_text(SCARCE, encoding="utf-8")
    arguments = [str(path), "--nodes", "uniform:1,cpu=2,memory=4", "--embedded"]
    result = run_replay(*arguments, "--preemption", "lower_priority")
    assert result.exit_code == 0, result.output
    # Two cores and half a GB for ten minutes, plus the grace period.
    assert "wasted minutes    cpu 21, memory 5" in result.stdout
    assert "wasted" not in run_replay(*arguments).stdout, "preemption is off"


@pytest.mark.parametrize(
    "options", [[], ["--embedded"], ["--table", "--preemption", "lower_priority"]]
)
def test_on_preempt_requires_preemption(trace, options):
    result = run_replay(trace, "--nodes", "uniform:1,cpu=2", "--on-preempt", "requeue", *options)
    assert result.exit_code != 0
    assert "--on-preempt" in str(result.stderr) + str(result.exception)


def test_progress_is_logged_without_a_terminal(trace, monkeypatch):
    arguments = [trace, "--nodes", "uniform:1,cpu=2,memory=4", "--embedded"]
    assert "replaying" not in run_replay(*arguments).stderr, "a short replay prints no progress"
    monkeypatch.setattr("raftalloc.cli.progress._LOG_INTERVAL_S", 0.0)
    result = run_replay(*arguments)
    lines = [line for line in result.stderr.splitlines() if line.startswith("replaying: ")]
    assert lines[-1].startswith("replaying: 4 of 4 (at ")
    assert "replaying" not in result.stdout


def test_elastic_pools_are_reported_beside_the_fixed_fleet(trace):
    arguments = [trace, "--nodes", "uniform:50,cpu=4,memory=8", "--elastic", "--verify"]
    report = json.loads(run_replay(*arguments, "--json").stdout)
    fixed, elastic = report["runs"]["fixed"], report["runs"]["elastic"]
    assert (report["pools"], report["startup_s"], report["cooldown_s"]) == (1, 120, 600)
    assert (fixed["node_hours"], elastic["node_hours"]) == (0.972, 0.217)  # 50 x 70 s; 13 minutes
    assert (fixed["orders"], elastic["orders"]) == (0, 1)
    assert (fixed["waits_s"]["HIGH"]["p50"], elastic["waits_s"]["HIGH"]["p50"]) == (0, 120)
    assert fixed["rejected"] == elastic["rejected"]
    result = run_replay(*arguments)
    assert result.exit_code == 0
    assert f"{elastic['jobs']['bounded_slowdown']:.2f}" in result.stdout
    assert ["node-hours", "1.0", "0.2"] in [line.split() for line in result.stdout.splitlines()]


@pytest.mark.parametrize(
    "other", [["--table"], ["--keep"], ["--speed", "2"], ["--protocol", "fgd"], ["--picture", "x"]]
)
def test_elastic_rejects_the_options_of_other_modes(trace, other):
    result = run_replay(trace, "--nodes", "uniform:1,cpu=4,memory=8", "--elastic", *other)
    assert result.exit_code != 0
    assert "cannot be combined with --elastic" in result.output


SACCT_ROW = "501|ana|2026-03-02T09:00:00|2026-03-02T09:00:05|600|cpu=8,mem=32G,node=1\n"


def test_summary_counts_the_jobs_that_the_reader_skipped(tmp_path):
    trace = tmp_path / "jobs.txt"
    pending = "502|ana|2026-03-02T09:00:00|None|0|\n"
    header = "JobID|User|Submit|Start|ElapsedRaw|AllocTRES\n"
    trace.write_text(header + 2 * SACCT_ROW + 3 * pending + "503|ana\n")
    arguments = str(trace), "--embedded", "--nodes", "uniform:1,cpu=16,memory=64"
    report = json.loads(run_replay(*arguments, "--json").stdout)
    assert report["submitted"] == 2
    assert report["skipped"] == {"INVALID_ROW": 1, "NEVER_STARTED": 3}
    assert "3 NEVER_STARTED" in run_replay(*arguments).stdout


@pytest.mark.parametrize(
    ("row", "remedy"),
    [
        (SACCT_ROW, "sacct -aXP"),
        (SACCT_ROW.replace("ana", "priority"), "sacct -aXP"),
        ("1,0,60,1000,1024,T4|P100\n", "the columns are"),
    ],
)
def test_file_without_a_header_gets_the_remedy_of_its_format(tmp_path, row, remedy):
    trace = tmp_path / "jobs.txt"
    trace.write_text(2 * row)
    result = run_replay(str(trace), "--embedded", "--nodes", "uniform:1,cpu=16,memory=64")
    assert result.exit_code == 2
    assert remedy in " ".join(result.stderr.split())
