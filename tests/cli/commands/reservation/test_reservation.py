"""`raftalloc reservation` against a real replica."""

import json
import re

import pytest

from raftalloc.cli.commands.reservation.tables import HORIZON
from raftalloc.cli.output import Exit
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.service import series


@pytest.fixture(autouse=True)
def nodes(replica):
    for node_id in ("n1", "n2"):
        replica.register_node(node_id, {"cpu": 8}, attributes={"pool": "main"})


@pytest.fixture
def create(cli):
    return lambda line: json.loads(cli(f"reservation create {line} --json").stdout)["reservation"]


def test_whole_nodes_are_booked_at_the_earliest_window(cli, create):
    first = create("a --nodes all --pool main --start +1h --duration 1h")
    assert [part["resources"] for part in first["nodes"]] == [{"cpu": 8_000}] * 2
    rejected = cli("reservation create b --nodes 2 --start now --duration 2h", Exit.FAILURE).stderr
    assert "the earliest window that fits starts at" in rejected
    second = create("b --nodes 2 --start earliest --duration 2h")
    assert second["start_ms"] == first["end_ms"]
    assert re.search(r"BOOKED +b +cpu=16 in total +n1,n2 .* 2h", cli("reservation list").stdout)
    assert re.search(r"n2 +BOOKED +cpu=8", cli(f"reservation show {second['id']}").stdout)


@pytest.mark.slow
def test_series_states_its_horizon_and_warns_about_each_gap(cli, create):
    create("busy --nodes all --start now --duration 3d")
    result = cli("reservation create r cpu=1 --cron @daily --timezone asia/tokyo --duration 1h")
    assert f"{series.HORIZON_MS // DAY_MS} days ahead, at most {series.AHEAD_MAX} " in HORIZON
    assert HORIZON in result.stdout
    assert result.stdout.count("00:00 JST") == 14
    gaps = result.stdout.count("not booked: NO_CAPACITY")
    assert gaps in (3, 4)  # A fourth overlaps the end of the busy window in one hour of the day.
    assert result.stderr.count("could not be booked (NO_CAPACITY)") == gaps
    listed = cli("reservation list --workflow r").stdout
    assert re.search(rf"RECURRING .*0 0 \* \* \* \(Asia/Tokyo\) +1h +{gaps} windows not", listed)
    assert listed.count("booked by") == 14 - gaps
    events = cli("events read").stdout
    assert "cpu=1 on 1 node for 1h, at 0 0 * * * (Asia/Tokyo)" in events
    assert events.count("could not be booked (NO_CAPACITY)") == gaps


@pytest.mark.slow
def test_trigger_fires_once(cli, create):
    created = create("w cpu=2 --on-trigger incident --duration 1h --expires 2h")
    assert re.search("CONDITIONAL .* on trigger incident", cli("reservation list").stdout)
    assert "ReservationTriggered" in cli("what-if 'trigger incident'").stdout
    assert "EXPIRED" in cli("what-if 'advance 3h'").stdout
    assert 'did you mean "incident"?' in cli("reservation trigger incidnet", Exit.FAILURE).stderr
    assert "incident fired 1 reservation" in cli("reservation trigger incident").stdout
    printed = cli(f"reservation show {created['id']}").stdout
    assert re.search(f"state +OPEN.*booked by +reservation {created['id']}", printed, re.S)
    assert "fires only once" in cli("reservation trigger incident", Exit.FAILURE).stderr


@pytest.mark.slow
def test_triggered_reservation_that_does_not_fit_says_so(cli, create):
    create("busy --nodes all --standing")
    created = create("w cpu=2 --on-trigger go --duration 1h")
    cli("reservation trigger go")
    assert re.search("TRIGGERED .* 1 window not booked", cli("reservation list").stdout)
    assert "not booked: NO_CAPACITY" in cli(f"reservation show {created['id']}").stdout


@pytest.mark.parametrize("edge", ["start", "end"])
def test_workflow_is_a_condition(cli, create, edge):
    created = create(f"w --nodes 1 --on-workflow-{edge} etl --duration 1h")
    assert created["template"][f"on_workflow_{edge}"] == "etl"
    assert re.search(
        f"whole nodes .* on the {edge} of workflow etl", cli("reservation list").stdout
    )


@pytest.mark.slow
def test_standing_reservation_is_drawn_from_without_its_id(cli, create):
    created = create("w cpu=2 --standing --shared-with audit,risk --idle-timeout 1h")
    assert (created["end_ms"], created["idle_timeout_ms"]) == (0, 3_600_000)
    assert re.search("OPEN .* no end +shared with audit,risk", cli("reservation list").stdout)
    assert f"would draw from reservation {created['id']}" in cli("explain cpu=1 -a risk_1").stdout
    assert "UNUSED" in cli("what-if 'advance 2h'").stdout


@pytest.mark.slow
def test_explain_names_the_shared_reservation_that_a_request_waits_for(cli, create):
    created = create("w --nodes all --standing --type risk")
    cli("submit cpu=8 -a risk_1 --count 2")
    text = cli("explain cpu=1 -a risk_2", Exit.FAILURE).stdout
    assert f"reservation {created['id']}: 1 core requested, 0 available" in text
    later = create("w cpu=1 --on-trigger go --duration 1h")
    text = cli(f"explain cpu=1 --reservation {later['id']}", Exit.FAILURE).stdout
    assert f"reservation {later['id']} is not open" in text


@pytest.mark.slow
def test_tentative_reservation_waits_for_running_work(cli, create):
    cli("submit cpu=6 -a risk_1 --count 2")
    created = create("w --nodes all --standing --name repair --tentative")
    assert created["definition"]["tentative"]
    assert "awaiting capacity" in cli("reservation list").stdout
    for command in ("explain", "submit"):
        result = cli(f"{command} cpu=1 -a risk_2", Exit.FAILURE)
        assert "held for a migration or reservation" in result.stdout + result.stderr


def test_reserve_step_takes_the_same_options(cli):
    text = cli("what-if 'reserve w --nodes 2 --pool main --start earliest --duration 1h'").stdout
    assert len(re.findall("ReservationMade .* cpu=8 from .* pool main", text)) == 2
    error = cli("what-if 'reserve w cpu=1 --standing --duration 1h'", Exit.USAGE).stderr
    assert "step 1 (reserve): --duration: cannot be combined with --standing" in error


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--start +1h --duration 1h --nodes 0", "--nodes: "),
        ("--start +1h --duration 1h --nodes 1001", "--nodes: "),
        ("--start +1h --duration 1h --nodes some", "--nodes: "),
        ("--start +1h --duration 1h --cron ''", "--cron: is empty"),
        ("--start +1h --duration 1h --pool ''", "--pool: is empty"),
        ("--start +1h --duration 1h --on-trigger ''", "--on-trigger: is empty"),
        ("--start +1h --duration 1h --shared-with ''", "--shared-with: is required"),
        ("--start '' --standing", "--start: "),
        ("--start +1h --duration 0", "--duration: must be greater than 0"),
        ("--start +1h --duration 1h --idle-timeout 0", "--idle-timeout: must be greater than 0"),
        ("--start +1h --duration 1h --expires 1h", "--expires: is set, but"),
        ("--start +1h --duration 1h --timezone UTC", "--timezone: is set, but --cron is not"),
        ("--start earliest --duration 1h --tentative", "--tentative: cannot be combined"),
        ("--start +1h", "--duration: is required"),
        ("--duration 1h", "--start: is required"),
        ("--duration 1h --on-trigger a --expires 0", "--expires: must be greater than 0"),
        ("--duration 1h --on-trigger a --start now", "--start: cannot be combined with --on-t"),
        ("--duration 1h --on-trigger a --on-workflow-end b", "combined with --on-workflow-end"),
        ("--duration 1h --cron @daily --start earliest", "--start earliest: cannot be combined"),
        ("--duration 1h --cron '0 0 30 2 *'", "--cron: "),
        ("--duration 2h --cron @hourly", "--cron: "),
        ("--duration 1h --cron @daily --timezone Berlin", "--timezone: "),
    ],
)
def test_bad_input_names_the_flag_and_books_nothing(cli, options, error):
    text = cli(f"reservation create w cpu=1 {options}", Exit.USAGE).stderr
    assert error in text
    assert "_ms" not in text
    assert json.loads(cli("reservation list --json").stdout)["reservations"] == []
