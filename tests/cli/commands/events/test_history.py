"""The history, the timeline and `explain` of finished work, against an embedded replica."""

import csv
import io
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
        ["1", "", "RELEASED", "HIGH", "local"],
        ["1200", "0", "RESIZED", "HIGH", "local"],
    ]
    assert "cpu=1200" in cli(f"events history --until {rows[1]['granted']}").stdout
    lines = replica.usage_report("agent").lines
    (billed,) = (line.hours for line in lines if (line.group, line.kind) == ("big_1", "cpu"))
    assert sum(Fraction(row["unit_hours.cpu"]) for row in rows) == pytest.approx(float(billed))
    (record,) = replica.get_allocation_history()
    assert sum(period.unit_hours["cpu"] for period in record.periods) == billed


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
