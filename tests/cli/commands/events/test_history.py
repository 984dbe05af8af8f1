"""The history, the timeline and `explain` of finished work, against an embedded replica."""

import csv
import io
import json
import re
from fractions import Fraction

import pytest

from raftalloc.api.v1.events_pb2 import HistoryResponse
from raftalloc.cli.commands.events.history_formats import CsvExport
from raftalloc.cli.output import Exit


def read_csv(result) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(result.stdout)))


def test_resized_allocation_lists_each_size_and_adds_up_to_the_report(cli, replica):
    cli("node register big cpu=4096 --gpu A100")
    cli("submit cpu=1200 gpu=1 --agent big_1 -p high")
    (granted,) = replica.get_allocation_history()
    cli(f"allocation resize {granted.allocation_id} cpu=1 gpu=0")
    cli(f"allocation release {granted.allocation_id}")
    rows = read_csv(cli("events history --csv"))
    columns = "amount.cpu", "gpu_cards", "end_reason", "priority", "principal"
    assert [[row[name] for name in columns] for row in rows] == [
        ["1200", "0", "RESIZED", "HIGH", "local"],
        ["1", "", "RELEASED", "HIGH", "local"],
    ]
    assert "cpu=1200" in cli(f"events history --until {rows[0]['granted']}").stdout
    (later,) = read_csv(cli(f"events history --csv --since {rows[1]['granted']}"))
    assert later["granted"] == rows[1]["granted"]
    lines = replica.usage_report("agent").lines
    (billed,) = (line.hours for line in lines if (line.group, line.kind) == ("big_1", "cpu"))
    assert sum(Fraction(row["unit_hours.cpu"]) for row in rows) == pytest.approx(float(billed))
    (record,) = replica.get_allocation_history()
    assert sum(period.unit_hours["cpu"] for period in record.periods) == billed


def test_csv_names_every_quota_that_paid_in_the_period(cli, replica):
    cli("node register big cpu=4096")
    cli("quota set lender cpu=4096")
    cli("quota set borrower cpu=4096")
    cli(
        "reservation create shared cpu=3600 --name shared --standing --type lender --shared-with borrower"
    )
    cli("submit cpu=3600 --agent borrower_1")
    cli("reservation cancel shared")
    (granted,) = replica.get_allocation_history()
    cli(f"allocation release {granted.allocation_id}")
    (row,) = read_csv(cli("events history --csv"))
    assert row["quota"] == "lender borrower"
    (listed,) = json.loads(cli("events history --json").stdout)["rows"]
    assert [period["quota"] for period in listed["periods"]] == ["lender", "borrower"]
    lines = replica.usage_report("agent").lines
    billed = sum(line.hours for line in lines if line.group == "borrower_1")
    assert float(row["unit_hours.cpu"]) == pytest.approx(float(billed))
    (record,) = replica.get_allocation_history()
    change = record.periods[-1].started_at.isoformat()
    (later,) = read_csv(cli(f"events history --csv --since {change}"))
    assert later["quota"] == "borrower"


def test_csv_has_every_row_and_a_cut_list_is_not_called_complete(cli):
    cli("node register big cpu=64")
    cli("submit cpu=0.01 --count 120 --agent scan_1")
    assert [row["complete"] for row in read_csv(cli("events history --csv"))] == ["true"] * 120
    (cut,) = read_csv(cli("events history --csv --limit 1"))
    assert cut["complete"] == "false"
    assert cut["complete_from"] == cut["to"]
    assert "Incomplete." in cli("events history").stdout
    assert "Complete." in cli("events history --limit 120").stdout


def test_cancelled_request_says_that_it_never_ran_and_why_it_waited(cli):
    cli("node register pg --provider db_connections=1")
    cli("submit db_connections=1 --agent etl_1")
    cli("submit db_connections=1 --agent check_1 -w urgent --wait 1m", Exit.QUEUED)
    timeline = cli("events timeline -w urgent").stdout
    assert "waits for free db_connections" in timeline
    request_id = re.search(r"Queued +(\d+)", timeline)[1]
    cli(f"allocation cancel {request_id}")
    explanation = cli(f"explain {request_id}", Exit.FAILURE).stdout
    assert "never ran: it was cancelled" in explanation
    assert "first waited for free db_connections" in explanation
    assert "etl_1 holds 1" in explanation
    suggested = re.search(r"`raftalloc (explain .*)`", explanation)[1]
    assert "the request must wait" in cli(suggested, Exit.FAILURE).stdout


def test_csv_of_a_middle_period_keeps_the_facts_of_the_whole_allocation(capsys):
    row = HistoryResponse.Row(
        granted_ms=1_000, ended_ms=9_000, waited_ms=70, end_reason="PREEMPTED"
    )
    row.periods.add(start_ms=3_000, end_ms=5_000, known=True, end_reason="RESIZED")
    export = CsvExport(io.StringIO())
    export.add([row])
    export.print(HistoryResponse(from_ms=3_500, to_ms=4_000))
    (cells,) = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert cells["waited_ms"] == "70"
    assert cells["preempted"] == "true"
    assert cells["allocation_granted"].startswith("1970-01-01T00:00:01")
    assert cells["allocation_ended"].startswith("1970-01-01T00:00:09")


def export_rows(capsys, row):
    export = CsvExport(io.StringIO())
    export.add([row])
    export.print(HistoryResponse())
    return list(csv.DictReader(io.StringIO(capsys.readouterr().out)))


def billed_period(start_ms, end_ms, end_reason):
    amounts = {"cpu": 2_000}
    return HistoryResponse.Period(
        start_ms=start_ms, end_ms=end_ms, end_reason=end_reason, known=True,
        resources=amounts, billed_resources=amounts, billed_ms=1_800_000,
    )  # fmt: skip


UNKNOWN = HistoryResponse.Period(start_ms=1_000, end_ms=3_000, end_reason="CONTINUED")
MIDDLE = billed_period(3_000, 5_000, "BILLING_CHANGED")
LIVE = billed_period(5_000, 0, "")


@pytest.mark.parametrize(
    ("periods", "hours"),
    [([UNKNOWN, MIDDLE, LIVE], "2"), ([UNKNOWN], ""), ([MIDDLE], "1"), ([LIVE], "1")],
)
def test_allocation_without_a_resize_has_one_row_with_its_whole_life(capsys, periods, hours):
    (cells,) = export_rows(capsys, HistoryResponse.Row(granted_ms=1_000, periods=periods))
    assert cells["granted"] == cells["allocation_granted"]
    assert cells["ended"] == ""
    assert cells["end_reason"] == ""
    assert cells["unit_hours.cpu"] == hours


def test_csv_columns_depend_on_the_cluster_and_new_kinds_follow(cli):
    def header(options=""):
        return cli(f"events history --csv {options}").stdout.splitlines()[0]

    cli("node register big cpu=8 zebra=2")
    cli("submit cpu=1 zebra=1 --agent scan_1")
    first = header()
    assert header("--agent idle_1") == first
    cli("node register other aardvark=2")
    assert header() == f"{first},amount.aardvark,unit_hours.aardvark"


def test_array_says_how_many_members_never_ran(cli, replica):
    cli("node register big cpu=1")
    cli("submit cpu=1 --count 3 --agent scan_1 --wait 1m", Exit.QUEUED)
    (first,) = replica.get_allocation_history()
    cli(f"allocation cancel {first.allocation_id}")
    explanation = " ".join(cli(f"explain {first.allocation_id}").stdout.split())
    assert "2 of its members never ran: it was cancelled" in explanation
