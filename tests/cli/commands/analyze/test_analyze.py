"""`raftalloc analyze` and `raftalloc price` against an embedded replica."""

import csv
import json
import math
from decimal import Decimal

import pytest

from raftalloc import Rejected, ResourceRequest
from raftalloc.api.v1.analytics_pb2 import BottlenecksResponse
from raftalloc.cli import charts, output
from raftalloc.cli.commands.analyze.text import print_bottlenecks

ANALYSES = ("trends", "efficiency", "bottlenecks", "forecast", "cost")
FORMULA = "=1+1"


@pytest.fixture
def busy(replica):
    """One GPU is held by an agent type whose name is a formula, and a second request failed."""
    replica.register_node("n1", {"cpu": 8}, devices=["A100"])
    request = ResourceRequest(agent_id="a", agent_type=FORMULA, resources={"cpu": 4, "gpu": 1})
    held = replica.allocate_resources(request)
    assert not replica.allocate_resources(request)
    held.report_use({"cpu": 0.5}, peak={"cpu": 1})
    return held


@pytest.mark.slow
def test_every_analysis_has_text_json_and_csv_with_its_period(cli, busy):
    for name in ANALYSES:
        assert "The history is complete" in cli(f"analyze {name}").stdout
        period = json.loads(cli(f"analyze {name} --json").stdout)["period"]
        assert period["from_ms"] <= period["complete_from_ms"] <= period["until_ms"]
        header, *rows = csv.reader(cli(f"analyze {name} --csv").stdout.splitlines())
        appended = {
            "bottlenecks": ["description", "add_nodes", "like_node"],
            "cost": ["estimated"],
            "efficiency": ["advice", "note"],
        }.get(name, [])
        assert header[header.index("from") :] == ["from", "to", "complete_from", *appended]
        assert not any(FORMULA in row for row in rows)
    assert "used cpu=0.5 of cpu=4" in cli("events read --type UseReported").stdout
    assert "too little history" in cli("analyze forecast").stdout
    cpu, gpu = json.loads(cli("analyze efficiency --json").stdout)["kinds"]
    assert (cpu["efficiency"], gpu["efficiency"]) == (0.125, None)
    text = cli("analyze bottlenecks --replay").stdout
    assert "gpu capacity: 1 more GPU would have cut rejections from 1 to 0." in text
    replay = json.loads(cli("analyze bottlenecks --increase 2 --json").stdout)["replay"]
    assert (replay["rank"], replay["increase"], replay["after"]["granted"]) == (1, 2, 2)


@pytest.mark.slow
def test_tiny_cost_has_no_exponent(cli, busy):
    cli("price set cpu=0.001")
    assert "Total: 0.000" in cli("analyze cost").stdout


@pytest.mark.slow
def test_every_analysis_selects_a_pool(cli, replica, busy):
    replica.register_node("t4", {"cpu": 2}, devices=["T4"], attributes={"pool": "infer"})
    request = ResourceRequest(agent_id="b", resources={"gpu": 1}, gpu_models=["A100"])
    assert not replica.allocate_resources(request)
    for name in ANALYSES:
        assert "A100" not in cli(f"analyze {name} --pool infer").stdout
        assert "missing" in cli(f"analyze {name} --pool missing", 1).stderr
    text = cli("analyze forecast").stdout
    assert "gpu is short now: A100 gpu capacity" in text
    assert ["T4", "gpu", "infer", "1"] in [line.split()[:4] for line in text.splitlines()]
    assert replica.analyze_forecast(kind="cpu", pool="infer").kinds[0].capacity == 2
    assert not replica.analyze_cost(pool="infer").groups


@pytest.mark.slow
def test_manager_returns_the_same_analyses(replica, busy):
    replica.set_prices({"cpu": 1, "gpu": 2}, token_rates={"llm": {"tokens": "2.5"}}, currency="EUR")
    assert replica.get_prices().token_rates[0].micros_per_million == 2_500_000
    assert [each.group for each in replica.analyze_cost("agent_type").groups] == [FORMULA]
    assert replica.analyze_efficiency().sizes[0].advice == "none"
    assert 0 < replica.analyze_trends(kind="GPU", step="1m").trends[0].peak <= 1
    assert replica.analyze_forecast(kind="cpu").kinds[0].capacity == 8
    (top,) = replica.analyze_bottlenecks().bottlenecks
    assert replica.replay_bottleneck(top).after.rejected == 0
    with pytest.raises(Rejected, match="holds no memory"):
        busy.report_use({"memory": 1})
    busy.release()
    with pytest.raises(Rejected, match="ended"):
        busy.report_use({"cpu": 1})


@pytest.mark.slow
def test_prices_are_merged_and_unpriced_usage_is_named(cli, busy, tmp_path):
    assert "no prices are set" in cli("analyze cost").stderr
    (tmp_path / "rates.toml").write_text("[rates]\nmemory = 0.005\n")
    cli("price set cpu=0.04 gpu:H100=4 llm:input_tokens=$2.50 --currency USD")
    cli("price set CPU=0.96/day gpu:h100=5 --rates rates.toml")
    assert [line.split()[:2] for line in cli("price list").stdout.splitlines()] == [
        ["NAME", "USD"],
        ["cpu", "0.04"],
        ["gpu:H100", "4"],
        ["gpu:h100", "5"],
        ["memory", "0.005"],
        ["llm:input_tokens", "2.5"],
    ]
    result = cli("analyze cost")
    assert "gpu has no price" in result.stderr
    assert "plus unpriced usage" in result.stdout
    both = cli("price set llm:tokens=1 llm:input_tokens=2", 2)
    assert "both tokens and their parts" in both.stderr
    assert ["cpu", "ended"] in [
        line.split()[:2] for line in cli("price delete cpu").stdout.splitlines()
    ]
    assert "has no price" in cli("price delete cpu", 1).stderr


@pytest.mark.slow
def test_months_follow_the_billing_time_zone(cli, busy):
    cli("price set --timezone asia/kolkata --effective 2024-01-01")
    assert "Asia/Kolkata" in cli("price set cpu=1").stdout
    period = json.loads(cli("analyze cost --month 2024-11 --json").stdout)["period"]
    assert (period["from_ms"], period["until_ms"]) == (1_730_399_400_000, 1_732_991_400_000)
    assert "10-31 18:30:00Z to 2024-11-30 18:30" in cli("usage report --month 2024-11").stdout
    assert "10-31 23:00" in cli("usage report --month 2024-11 --timezone Europe/Berlin").stdout
    assert "out of service" in cli("analyze cost").stdout


@pytest.mark.slow
def test_lines_are_the_same_in_every_form(cli, replica, busy):
    cli("price set gpu:a100=3600")
    busy.release()
    printed = json.loads(cli("analyze cost --lines --json").stdout)
    cpu, gpu = printed["lines"]
    assert (cpu["item"], cpu["model"], cpu["incomplete"]) == ("cpu", "", True)
    assert (gpu["quota"], gpu["item"], gpu["model"]) == (FORMULA, "gpu", "A100")
    assert float(gpu["amount"]) == printed["total"] == pytest.approx(replica.analyze_cost().total)
    assert replica.analyze_cost(lines=True).lines[1].amount == gpu["amount"]
    _, row = csv.DictReader(cli("analyze cost --lines --csv").stdout.splitlines())
    assert (row["quota"], row["amount"]) == (f"'{FORMULA}", gpu["amount"])
    assert f"Total: {Decimal(gpu['amount']):,f}." in cli("analyze cost --lines").stdout
    assert "--lines" in cli("analyze cost --lines --by pool", 2).stderr


@pytest.mark.slow
def test_a_deleted_quota_keeps_its_cost(cli, replica):
    replica.register_node("n1", {"cpu": 8})
    replica.set_quota("gone", {"cpu": 8})
    with replica.acquire(cpu=1, agent_id="gone"):
        cli("price set cpu=1")
    cli("quota delete gone")
    assert [each.group for each in replica.analyze_cost(quota="gone").groups] == ["gone"]


def test_prices_have_models_and_dates(cli):
    def prices():
        lines = cli("price list").stdout.splitlines()
        return [line.split()[1] for line in lines if line.startswith("dated:")]

    cli("price set dated:tokens=1 --model big")
    for year in (2031, 2032):
        cli(f"price set dated:tokens={year} --model big --effective {year}-02-01")
    cli("price delete dated:tokens --model big --effective 2031-02-01")
    assert prices() == ["1", "2032"]
    assert "--effective" in cli("price set cpu=1 --effective 2031-02-30", 2).stderr
    assert "not the price of an API" in cli("price set cpu=1 --model big", 2).stderr
    assert "has no price" in cli("price delete dated:tokens", 1).stderr
    cli("price delete dated:tokens --model big")
    assert prices() == []


@pytest.mark.slow
def test_mistakes_name_the_option(cli):
    for line, text in {
        "analyze trends --step 90s": "--step",
        "analyze trends --kind cpus2": "--kind",
        "analyze cost --since 1h --until 2h": "--until",
        "analyze cost --month 2026-13": "--month",
        "analyze cost --month 9999-12": "has not begun",
        "analyze cost --month last --since 1h": "--month",
        "analyze cost --month last --timezone Berlin": "Europe/Berlin",
        "analyze cost --timezone UTC": "--timezone",
        "analyze cost --workflow w --by agent": "--by",
        "usage report --month november": "--month",
        "price set --timezone Mars": "--timezone",
        "analyze cost --csv --json": "csv",
        "analyze forecast --horizon 91d": "--horizon",
        "analyze forecast --horizon 0": "--horizon",
        "analyze bottlenecks --replay --until 1h": "--replay",
        "price set cpu": "has no price",
        "price set cpu=-1": "cpu",
        "price set llm:input=1": ":input_tokens",
    }.items():
        assert text in cli(line, 2).output, line
    assert "nosuch" in cli("analyze cost --quota nosuch", 1).stderr


def write_series(path, hours, per_hour=1, skip=()):
    rows = (
        f"{hour * 3600 + part * 60},{50 + 20 * math.sin(hour * math.pi / 12) + hour * 7 % 5:.4f}"
        for hour in range(hours)
        if hour not in skip
        for part in range(per_hour)
    )
    path.write_text("\n".join(("timestamp,value", *rows)))
    return str(path)


@pytest.mark.slow
def test_series_is_backtested_without_a_cluster(raftalloc, tmp_path):
    def backtest(path):
        result = raftalloc("analyze", "forecast", "--series", path, "--backtest", "--json")
        return json.loads(result.stdout), result.stderr

    hourly, _ = backtest(write_series(tmp_path / "a.csv", 336))
    assert hourly["origins"] == 25
    assert hourly["mase"] < hourly["naive_mase"]
    assert 0.5 < hourly["coverage"] <= 1
    assert backtest(write_series(tmp_path / "b.csv", 336, per_hour=2))[0] == hourly
    by_step = ("--series", str(tmp_path / "a.csv"), "--value-column", "value", "--step", "1h")
    assert (
        json.loads(raftalloc("analyze", "forecast", *by_step, "--backtest", "--json").stdout)
        == hourly
    )
    assert "2 of 336 hours" in backtest(write_series(tmp_path / "c.csv", 336, skip=(9, 10)))[1]
    short, _ = backtest(write_series(tmp_path / "d.csv", 100))
    assert (short["mase"], short["note"]) == (
        None,
        "a backtest needs 192 hours of history, but there are 100",
    )
    text = raftalloc("analyze", "forecast", "--series", str(tmp_path / "a.csv")).stdout
    assert "●" in text
    assert "MASE" in text


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        ("", "no data rows"),
        ("0,-1", "line 2, column value"),
        ("0,inf", "line 2, column value"),
        ("0,1\n3600,1\n86400,1", "no value in 22 of its 25 hours"),
        ("0,1\n999999999,1", "check the first and last time"),
    ],
)
def test_bad_series_is_rejected(raftalloc, tmp_path, rows, problem):
    (tmp_path / "s.csv").write_text(f"timestamp,value\n{rows}")
    result = raftalloc("analyze", "forecast", "--series", str(tmp_path / "s.csv"))
    assert result.exit_code == 2
    assert problem in result.stderr


def test_a_column_of_a_wider_file_is_selected(raftalloc, tmp_path):
    rows = (f"{hour * 3600},8,64" for hour in range(72))
    (tmp_path / "s.csv").write_text("\n".join(("timestamp,cores,memory", *rows)))
    command = ("analyze", "forecast", "--series", str(tmp_path / "s.csv"))
    assert "--value-column" in raftalloc(*command).stderr
    text = raftalloc(*command, "--value-column", "memory").stdout
    assert "peaks at 64" in text
    assert "too short to measure the error 7d ahead" in " ".join(text.split())


def test_charts_keep_peaks_and_small_shares_visible():
    assert charts.sparkline([0, 0, 1, 0, 0, 100], 100, 3) == " ▁█"
    assert charts.bar(0.001, 1, 4) == "█···"
    assert charts.forecast_chart([1, 2], [(1, 2, 3)], 4, width=20, height=4) == [
        "         4 ┤───",
        "           ┤  ░",
        "         2 ┤ █●",
        "           ┤██░",
        "         0 └──┬",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["analyze cost", "usage report"])
def test_two_groupings_have_a_column_each(cli, replica, busy, command):
    line = f"{command} --by kind --by agent"
    rows = csv.DictReader(cli(f"{line} --csv").stdout.splitlines())
    assert ("gpu", "a") in {(row["group"], row["subgroup"]) for row in rows}
    assert cli(line).stdout.split()[:2] == ["KIND", "AGENT"]
    assert "subgroup" not in cli(f"{command} --by day --timezone Asia/Tokyo --csv").stdout
    assert "one or two" in cli(f"{line} --by day", 2).stderr
    assert "cannot combine" in cli(f"{command} --by agent --by workflow", 2).stderr


@pytest.mark.slow
def test_the_managers_take_two_groupings_and_trends_refuse_them(cli, replica, busy):
    assert "n1" in {each.subgroup for each in replica.usage_report(("team", "node")).lines}
    assert {each.subgroup for each in replica.analyze_cost(["day", "agent"]).groups} == {"a"}
    assert "one field" in cli("analyze trends --by team --by pool", 2).stderr


@pytest.mark.parametrize(("is_terminal", "smallest"), [(True, "<1%"), (False, "0%")])
def test_piped_share_is_a_number(monkeypatch, capsys, is_terminal, smallest):
    monkeypatch.setattr(output, "is_brief", lambda: is_terminal)
    print_bottlenecks(BottlenecksResponse(bottlenecks=[{"share": 0.625}, {"share": 0.004}]))
    assert [word for word in capsys.readouterr().out.split() if "%" in word] == ["63%", smallest]
