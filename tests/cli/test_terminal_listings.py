"""Listings of a real replica fit pseudo-terminals of 80 and 120 columns."""

import re
import time
from pathlib import Path

import pytest
from rich.cells import cell_len

from raftalloc.api.v1.reservations_pb2 import ListReservationsResponse
from raftalloc.api.v1.throttle_pb2 import ListLimitsResponse
from raftalloc.cli import output

FLEET = Path(__file__).parents[2] / "examples/compliance/fleet.yaml"
WIDTHS = (80, 120)
TUTORIAL = (
    "node register box cpu=16 memory=64 --gpu T4:2",
    "node register llm --provider api_quota=1000",
    "quota set analyzer cpu=8 api_quota=800",
    "submit cpu=4 memory=8 api_quota=500 --agent analyzer_01 --duration 1h",
    "submit cpu=6 --agent analyzer_02 --wait 2h",
)
LONG_POD = "policy_analyzer-summarize-regulations-eu-west-7d9f8b6c5-x2k4p"
COMPLIANCE = (
    "apply --all --yes -f fleet.yaml",
    "submit db_connections.postgresql=10 cpu=2 memory=4 --agent data_processor_01 --workflow load",
    "submit db_connections.postgresql=10 --agent compliance_auditor_01 --duration 2h",
    f"submit cpu=4 memory=8 api_quota.openai=2 --agent {LONG_POD} --duration 1h",
    "submit cpu=2 disk.ssd=80 --agent gap_assessment_01 --duration 2h",
    "submit cpu=1 memory=2 --agent 報告作成_01 --duration 1h",
    "submit db_connections.postgresql=4 --agent risk_analyzer_02 --wait 2h",
    "submit db_connections.postgresql=2 cpu=1 --agent policy_analyzer-7d9f8b6c5-9qwzt --wait 2h",
    "submit cpu=4 --agent gap_assessment_02 --wait 2h --duration 5m",
)
LISTINGS = (
    "allocation list",
    "queue list",
    "node list",
    "quota list",
    "quota show {quota}",
    "usage",
    "usage {quota} --agents",
    "limit list",
    "pool list",
    "reservation list",
    "events history",
    "audit log --limit 5",
    "explain cpu=6 --agent {agent}",
)
WITHOUT_TIMES = ("node list", "usage", "pool list")
NUMBER = re.compile(r"[\d.]*\d")
TERMINAL_HEADERS = {"ID", "ENDS", "NOTES", "COMMITTED"}
NAME_OR_PAIR = re.compile(r"[^\s(),;:]*[_=][^\s(),;:]*")
HEADER = re.compile(r"\b[A-Z][A-Z_/]*\b")


@pytest.fixture(autouse=True)
def fleet_file(tmp_path, monkeypatch):
    """Copy the example with its nightly reservation half a day away, where it blocks no request."""
    hour = (time.gmtime().tm_hour + 12) % 24
    text = FLEET.read_text("utf-8").replace("cron: 0 2 ", f"cron: 0 {hour} ")
    (tmp_path / "fleet.yaml").write_text(text, "utf-8")
    monkeypatch.chdir(tmp_path)


def set_up(terminal, lines):
    for line in lines:
        for printed in terminal(line):
            assert not printed.startswith("error"), line
            assert cell_len(printed) <= 80 or not line.startswith("submit"), line


@pytest.mark.parametrize(
    ("lines", "names"),
    [
        pytest.param(TUTORIAL, {"quota": "analyzer", "agent": "analyzer_03"}, id="tutorial"),
        pytest.param(COMPLIANCE, {"quota": "compliance", "agent": "gap_assessment_03"}, id="fleet"),
    ],
)
def test_listings_fit_and_split_no_word(lines, names, replica, terminal, raftalloc, monkeypatch):
    monkeypatch.setattr(output, "PIPE_WIDTH", 1000)  # The piped text is the uncut reference.
    set_up(terminal, lines)
    for listing in LISTINGS:
        command = listing.format(**names)
        piped = raftalloc(*command.split()).output
        for width in WIDTHS:
            printed = terminal(command, width)
            text = "\n".join(printed)
            assert max(map(cell_len, printed)) <= width, text
            assert set(NAME_OR_PAIR.findall(text)) <= set(NAME_OR_PAIR.findall(piped)), text
            assert set(HEADER.findall(text)) <= set(HEADER.findall(piped)) | TERMINAL_HEADERS, text
            if listing in WITHOUT_TIMES:
                assert set(NUMBER.findall(text)) <= set(NUMBER.findall(piped)), text


def test_tutorial_listings_on_80_columns(replica, terminal, cli):
    set_up(terminal, TUTORIAL)
    header, live, waiting, hint = terminal("allocation list")
    assert header.split() == ["ID", "STATE", "AGENT", "RESOURCES", "WHERE", "ENDS", "AGE"]
    assert "api_quota=500 cpu=4 memory=8  box + llm  in 1h" in live
    assert "in 2h" in waiting
    assert hint == "`-o wide` also shows PRIORITY, TOKEN"
    assert "TOKEN" in "".join(terminal("allocation list -o wide"))
    assert "api_quota=500/1000" in "".join(terminal("node list"))
    assert "CLASS" not in "".join(terminal("queue list", 120))
    assert re.search(r"PRIORITY +CLASS .*\n.* MEDIUM +2 ", cli("queue list").stdout)


def test_series_is_listed_with_its_next_occurrence(replica, terminal, cli):
    set_up(terminal, COMPLIANCE[:1])
    booked = cli("reservation list").stdout.count("BOOKED")
    printed = terminal("reservation list")
    assert "".join(printed).count("BOOKED") == 1
    assert printed[-1] == f"`--all` also lists {booked - 1} later occurrences"
    assert "".join(terminal("reservation list --all")).count("BOOKED") == booked


def test_reservation_that_needs_attention_is_never_hidden(fake_cluster, terminal):
    booked = {"template_id": 1, "state": "STATE_BOOKED"}
    reservations = [
        {
            "id": 1,
            "state": "STATE_RECURRING",
            "template": {"occurrences": [{"code": "NO_CAPACITY"}]},
        },
        {"id": 2, "start_ms": 1000, **booked},
        {"id": 3, "start_ms": 2000, **booked},
        {"id": 4, "start_ms": 3000, "risk_reason": "NODE_LOST", **booked},
    ]
    fake_cluster.respond("Reservations/List", ListReservationsResponse(reservations=reservations))
    printed = terminal("reservation list", 120)
    assert [line.split()[0] for line in printed[1:-1]] == ["1", "2", "4"]
    assert "RECURRING, 1 not booked" in printed[1]


@pytest.mark.parametrize(
    ("line", "column"),
    [
        (f"submit cpu=1 --agent {LONG_POD}", "TOKEN"),
        ("quota adjust compliance cost=1 --reason refund", "RENEWS"),
    ],
)
def test_change_need_not_be_repeated_to_see_its_columns(line, column, replica, terminal):
    set_up(terminal, COMPLIANCE[:1])
    printed = " ".join(terminal(line, 50))
    assert column in printed
    assert "-o wide" not in printed


def test_history_says_when_and_why_an_allocation_ended(replica, terminal, cli):
    cli("node register box cpu=4")
    cli(f"submit cpu=1 --agent {LONG_POD}")
    cli(f"allocation release --agent {LONG_POD} --yes")
    assert re.search(r"\d\d:\d\d:\d\dZ .* RELEASED", " ".join(terminal("events history")))


def test_reservation_is_listed_with_its_workflow(replica, terminal):
    set_up(terminal, COMPLIANCE[:1])
    assert "nightly" in terminal("reservation list")[1]


def test_waiters_of_a_rate_limit_are_never_hidden(fake_cluster, terminal):
    limit = {
        "name": "external_apis",
        "rates": [{"dimension": "requests", "amount": 1000, "period_ms": 60_000}],
    }
    status = {"limit": limit, "buckets": [{}], "waiters": 3}
    fake_cluster.respond("ListLimits", ListLimitsResponse(limits=[status]))
    assert "WAITING" in terminal("limit list", 66)[0]


def test_usage_leaves_out_its_bars_before_it_continues_a_row(replica, terminal):
    set_up(terminal, COMPLIANCE[:1])
    printed = terminal("usage", 60)
    assert printed[0].split() == ["KIND", "SHARE", "USED", "CAPACITY"]
    assert "`-o wide` also shows RESERVED, AVAILABLE, UNIT" in printed
