"""`raftalloc usage report`: its request and output formats."""

import csv
import io
import json

import pytest

from raftalloc.api.v1 import ledger_pb2, usage_pb2
from raftalloc.cli.output import Exit

NOW_MS = 4_000_000_000_000
REPORT = ledger_pb2.ReportResponse(
    lines=[
        ledger_pb2.ReportLine(
            group="risk", account="used", kind="cpu", unit_seconds=5_400_000, unit_ms=0, scale=1000
        ),
        ledger_pb2.ReportLine(
            account="idle", kind="cpu", unit_seconds=1_800_000, unit_ms=0, scale=1000
        ),
    ],
    costs=[ledger_pb2.ReportCost(group="risk", account="used", micros=60_000)],
    totals=[ledger_pb2.ReportTotal(kind="cpu", capacity_unit_seconds=7_200_000, scale=1000)],
    from_ms=NOW_MS - 86_400_000,
    until_ms=NOW_MS,
    index=12,
)


@pytest.fixture(autouse=True)
def clock(fake_cluster):
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=NOW_MS))


def test_future_start_is_rejected(fake_cluster, raftalloc):
    result = raftalloc("usage", "report", "--since", "+1h")
    assert result.exit_code == Exit.USAGE
    assert "--since: +1h is in the future" in result.stderr
    assert fake_cluster.requests("Report") == []


def test_report_sends_grouping_period_and_rates(fake_cluster, raftalloc, tmp_path):
    rates = tmp_path / "rates.toml"
    rates.write_text('[rates]\ncpu = 0.04\ngpu = {"" = 2, a100 = 3.5}\n')
    fake_cluster.respond("Report", REPORT)
    result = raftalloc("usage", "report", "--by", "team", "--since", "24h", "--rates", str(rates))
    assert result.exit_code == Exit.OK, result.stderr
    request = fake_cluster.only_request("Report")
    assert (request.by, request.from_ms, request.until_ms) == ("team", NOW_MS - 86_400_000, 0)
    assert [(r.kind, r.node_class, r.micros_per_hour) for r in request.rates] == [
        ("cpu", "", 40_000), ("gpu", "", 2_000_000), ("gpu", "a100", 3_500_000),
    ]  # fmt: skip
    lines = [line.split() for line in result.stdout.splitlines()]
    assert ["risk", "used", "cpu", "-", "1.5", "cores", "x", "h", "75.00", "%"] in lines
    assert ["risk", "used", "0.06"] in lines


def test_csv_has_exact_numbers_and_no_formulas(fake_cluster, raftalloc):
    response = ledger_pb2.ReportResponse()
    response.CopyFrom(REPORT)
    response.lines[0].group = "=HYPERLINK(1)"
    fake_cluster.respond("Report", response)
    result = raftalloc("usage", "report", "--since", "2026-12-01T00:00:00Z", "--csv")
    rows = list(csv.DictReader(io.StringIO(result.stdout)))
    assert [(row["group"], row["unit_ms"], row["hours"]) for row in rows] == [
        ("'=HYPERLINK(1)", "5400000000", "1.5"), ("", "1800000000", "0.5"), ("risk", "", "0.06"),
    ]  # fmt: skip


def test_csv_has_billed_tokens_in_appended_rows_and_columns(fake_cluster, raftalloc):
    response = ledger_pb2.ReportResponse()
    response.CopyFrom(REPORT)
    response.api_usage.add(
        group="risk", provider="llm", model="=m", dimension="input_tokens", count=70, estimated=5
    )
    fake_cluster.respond("Report", response)
    result = raftalloc("usage", "report", "--since", "2026-12-01T00:00:00Z", "--csv")
    header, *rows = csv.reader(io.StringIO(result.stdout))
    assert header[10:] == ["complete_from", "provider", "model", "count", "estimated"]
    assert {len(row) for row in rows} == {len(header)}
    assert rows[-1][:6] == ["risk", "api", "input_tokens", "", "0", "0"]
    assert rows[-1][11:] == ["llm", "'=m", "70", "5"]


def test_json_prints_the_response(fake_cluster, raftalloc):
    fake_cluster.respond("Report", REPORT)
    result = raftalloc("usage", "report", "--since", "2026-12-01T00:00:00Z", "--json")
    assert json.loads(result.stdout)["lines"][0]["unit_seconds"] == 5_400_000


@pytest.mark.parametrize("text", ["cpu = 1", "[rates]\ncpu = -1", "[rates]\nwheat = 1", "[rates"])
def test_invalid_rates_file_is_rejected(text, fake_cluster, raftalloc, tmp_path):
    rates = tmp_path / "rates.toml"
    rates.write_text(text)
    result = raftalloc("usage", "report", "--since", "2026-12-01T00:00:00Z", "--rates", str(rates))
    assert result.exit_code == Exit.USAGE
    assert "rates" in result.stderr
    assert fake_cluster.requests("Report") == []
