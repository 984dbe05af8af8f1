"""Quick runs of scripts/bench, and the arithmetic of its report."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftalloc.cli.output import Exit
from tests.marks import heavy_after_first
from tools.bench import __main__ as main
from tools.bench.figures import Figures, quantiles_ms
from tools.bench.profiling import machine
from tools.bench.profiling.stopwatch import pauses
from tools.bench.registry import Bench, Context

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def run_bench(tmp_path, monkeypatch):
    """Return a function that runs a benchmark in this process and returns its JSON report."""

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["bench", *arguments, "--quick", "--json", "figures.json"])
        assert main.main() == Exit.OK
        return json.loads(Path("figures.json").read_text())

    monkeypatch.chdir(tmp_path)
    previous = signal.getsignal(signal.SIGTERM)
    yield run
    signal.signal(signal.SIGTERM, previous)


@pytest.mark.cluster
@pytest.mark.heavy
@pytest.mark.timeout(200)
def test_unary_benchmark_reports_figures_and_ratios(run_bench, tmp_path):
    report = run_bench("unary")
    assert report["unary"]
    assert report["floor"]["fdatasync_200B_p50"]["median"] > 0
    assert report["ratios"]
    assert all(ratio > 0 for ratio in report["ratios"].values())
    assert report["machine"]["cores"] >= 1
    assert list((tmp_path / "local").iterdir()) == [], "data is removed"


@pytest.mark.slow
@pytest.mark.parametrize("name", heavy_after_first(["scale", "telemetry", "fleet", "disk"]))
def test_benchmark_reports_positive_figures(name, run_bench):
    figures = run_bench(name)[name]
    assert all(figure["median"] > 0 for figure in figures.values())


@pytest.mark.heavy
def test_queues_benchmark_replays_grants_beside_a_queue(run_bench):
    report = run_bench("queues", "--case", "api_queue")
    assert report["queues"]["api_queue"]["median"] > 0
    assert report["queues, mean length"]["api_queue"]["median"] > 100


@pytest.mark.cluster
@pytest.mark.heavy
def test_http_benchmark_times_both_interfaces(run_bench):
    figures = run_bench("http")["http"]
    assert figures["http_release_p50"]["median"] > 0 < figures["grpc_acquire_p50"]["median"]


@pytest.mark.cluster
@pytest.mark.heavy
def test_proxy_benchmark_reports_rates_and_the_memory_of_tls_streams(run_bench):
    figures = run_bench("proxy")["proxy"]
    for name in "proxy_rate", "bare_rate", "logged_rate", "memory_50_streams_1KB_prompts":
        assert figures[name]["median"] > 0


@pytest.mark.cluster
@pytest.mark.heavy
@pytest.mark.timeout(200)
def test_semaphore_benchmark_measures_both_cluster_sizes(run_bench):
    report = run_bench("semaphore", "--case", "100ms")
    for cluster in "one replica", "three replicas":
        figures = report[f"semaphore, {cluster}"]
        assert all(figure["median"] > 0 for figure in figures.values())
        assert figures["100ms_grants"]["max"] <= 40


@pytest.mark.cluster
@pytest.mark.heavy
def test_busy_benchmark_takes_grants_from_the_queue(run_bench):
    report = run_bench("busy", "--case", "deep")
    for name in "grants_per_cpu", "from_queue", "medium_p99", "critical_p99", "rollup_cpu":
        assert report["busy"][f"deep_{name}"]["median"] > 0
    assert report["ratios"] == {}, "a quick run saturates nothing"


@pytest.mark.cluster
@pytest.mark.heavy
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("case", "stage"),
    [
        ("steady", "steady_replicated_paced"),
        ("queue", "queue"),
        ("bystanders", "beside_provider"),
        ("shedding", "shedding"),
        ("fan_out", "fan_out_2000"),
        ("surge", "surge_1000"),
        ("maintenance", "restart_away"),
    ],
)
def test_real_managers_get_their_grants_without_errors(run_bench, case, stage):
    figures = run_bench("busy", "--case", case)["busy"]
    assert figures[f"{stage}_grants"]["median"] > 0
    assert figures[f"{stage}_errors"]["median"] == 0


@pytest.mark.cluster
@pytest.mark.long
def test_ceiling_benchmark_finds_a_rate_within_the_latency_target(run_bench):
    figures = run_bench("busy", "--case", "ceiling")["busy"]
    assert figures["ceiling_provider_rate"]["median"] >= 1
    assert figures["ceiling_provider_p50"]["median"] < 100


@pytest.mark.cluster
@pytest.mark.long
def test_aged_benchmark_compares_the_end_of_a_run_with_its_first_third(run_bench):
    report = run_bench("aged")
    assert report["aged"]["tasks"]["median"] == 300
    assert len(report["ratios"]) == 6
    assert all(ratio > 0 for ratio in report["ratios"].values())


def test_stopwatch_names_the_longest_step(tmp_path):
    busy = "async def busy():\n    end = time.thread_time() + 0.05\n    while time.thread_time() < end: ..."
    (tmp_path / "program.py").write_text(f"import asyncio, time\n{busy}\nasyncio.run(busy())")
    subprocess.run(
        [sys.executable, "-m", "tools.bench.profiling.stopwatch", "pauses", "program"],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}, timeout=60, check=True,
    )  # fmt: skip
    longest = max(pauses(tmp_path / "pauses"))
    assert longest.source == "busy"
    assert longest.cpu_ms >= 50


@pytest.fixture
def _sigint_not_ignored():
    """A background shell ignores SIGINT, and children inherit that unless a handler is set."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.usefixtures("_sigint_not_ignored")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.heavy
def test_signal_interrupts_cpu_bound_benchmark(number, tmp_path):
    with subprocess.Popen(
        [sys.executable, "-m", "tools.bench", "scale"],
        cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as running:  # fmt: skip
        assert running.stdout is not None
        assert any("1000 nodes" in line for line in running.stdout), "the benchmark did not start"
        running.send_signal(number)
        try:
            assert running.wait(20) == Exit.INTERRUPTED
        finally:
            running.kill()
    assert list((tmp_path / "local").iterdir()) == [], "data is removed"


def test_standard_set_is_the_default(capsys):
    assert main.parse(["--peers", "--json", "x"]).benches == main.STANDARD
    assert {*main.STANDARD} <= {*main.BENCHES}
    assert main.parse(["unary"]).benches == ["unary"]
    for wrong in ("--help", "rift"):
        with pytest.raises(SystemExit):
            main.parse([wrong])
    output = " ".join(capsys.readouterr().out.split())
    assert f"default: {' '.join(main.STANDARD)}" in output


@pytest.mark.parametrize("name", main.BENCHES)
def test_help_of_a_benchmark_gives_its_method(name, capsys):
    with pytest.raises(SystemExit) as exited:
        main.parse([name, "--help"])
    assert exited.value.code == 0
    assert capsys.readouterr().out.partition(f"{name}: ")[2].strip()


def test_figures_survive_failure_and_interruption(tmp_path, monkeypatch, capsys):
    def bench(name: str, error: BaseException | None = None) -> Bench:
        def measure(context: Context) -> None:
            context.figures.add(name, "time", 1.0, "ms")
            if error:
                raise error

        return Bench(name, "a test", measure, lambda _figures: None)

    missing = FileNotFoundError(2, "No such file or directory", "etcd")
    benches = [
        bench("one"),
        bench("two", missing),
        bench("three"),
        bench("four", KeyboardInterrupt()),
    ]
    monkeypatch.setattr(main, "BENCHES", {each.name: each for each in benches})
    monkeypatch.chdir(tmp_path)
    for names, code in (
        (["one", "two", "three"], Exit.LOCAL),
        (["one", "four", "three"], Exit.INTERRUPTED),
    ):
        monkeypatch.setattr(sys, "argv", ["bench", *names, "--json", "figures.json"])
        assert main.main() == code
        result = json.loads(Path("figures.json").read_text())
        assert result.keys() - {"ratios", "machine"} == {*names} - (
            {"three"} if "four" in names else set()
        )
    assert (
        "two failed: FileNotFoundError: [Errno 2] No such file or directory: 'etcd'"
        in capsys.readouterr().err
    )


def test_ratio_uses_medians_and_needs_all_figures():
    figures = Figures()
    for value in (1.0, 9.0, 2.0):
        figures.add("a", "time", value, "ms")
    figures.add("b", "time", 0.5, "ms")
    figures.relate("both", ("a", "time"), [("b", "time", 2.0)])
    figures.relate("half", ("a", "time"), [("b", "time", 1.0), ("c", "time", 1.0)])
    result = figures.to_json()
    assert result["a"]["time"] == {"min": 1.0, "median": 2.0, "max": 9.0, "unit": "ms"}
    assert result["ratios"] == {"both": 2.0}
    assert any("both" in line for line in figures.table())


def test_figure_rejects_a_second_unit():
    figures = Figures()
    figures.add("a", "time", 1.0, "ms")
    with pytest.raises(AssertionError, match="in ms, not in s"):
        figures.add("a", "time", 1.0, "s")


def test_quantiles_are_in_milliseconds():
    assert quantiles_ms(number / 1000 for number in range(1, 101)) == (51.0, 100.0)
    assert quantiles_ms([]) == (0.0, 0.0)


def test_machine_description_and_process_cpu_time(tmp_path):
    result = machine.describe(tmp_path)
    assert " on " in result["file_system"]
    assert result["python"].startswith("3.")
    assert machine.cpu_seconds(os.getpid()) > 0
    assert machine.cpu_seconds(2**22 + 1) == 0.0, "no such process"


def test_precise_cpu_time_agrees_with_the_process_clock(monkeypatch):
    monkeypatch.setattr(machine, "child_pids", lambda _pid: [])
    assert time.process_time() <= machine.precise_cpu_seconds(os.getpid()) <= time.process_time()
