"""Changes by ID, and what the replies about reservations name, on a real replica."""

import json
import os

import pytest

from raftalloc.errors import Rejected

WINDOW = "--start +1h --duration 1h"


def create(cli, settings):
    return json.loads(cli(f"reservation create w {settings} --json").stdout)["reservation"]


def show(cli, number):
    return json.loads(cli(f"reservation show {number} --json").stdout)["reservation"]


@pytest.mark.parametrize(
    "when", [WINDOW, f"{WINDOW} --name n", f"{WINDOW} --nodes 2", "--standing", "--start earliest --duration 1h",
             "--cron '0 2 * * *' --duration 1h", "--on-trigger t --duration 1h"]
)  # fmt: skip
def test_update_changes_only_what_it_names(cli, when):
    for name in "ab":
        cli(f"node register {name} cpu=8 memory=8")
    cli("node register db db_connections=10 --provider")
    number = create(cli, f"cpu=2 memory=1 db_connections=1 --priority high {when}")["id"]
    before = show(cli, number)["definition"]
    assert before["resources"].keys() == {"cpu", "memory", "db_connections"}
    cli(f"reservation update {number} cpu=4")
    after = show(cli, number)["definition"]
    assert int(after["resources"]["cpu"]) == 2 * int(before["resources"]["cpu"])
    after["resources"]["cpu"] = before["resources"]["cpu"]
    varying = {"expires_after_ms", *(("earliest", "start_ms") if "earliest" in when else ())}
    assert {key for key in before if before[key] != after[key]} <= varying


def test_manager_moves_a_reservation_or_leaves_it_as_it_was(cli, replica):
    cli("node register a cpu=8")
    booked = replica.reserve_resources("w", "+1h", "1h", {"cpu": 4})
    replica.reserve_resources("w", "+5h", "1h", {"cpu": 8})
    with pytest.raises(Rejected, match="free"):
        replica.update_reservation(booked.id, start_time="+5h")
    same = replica.get_reservation(booked.id)
    assert (same.id, same.start_time, same.end_time) == (
        booked.id,
        booked.start_time,
        booked.end_time,
    )
    moved = replica.update_reservation(booked.id, start_time="+9h")
    assert (moved.id, moved.resources) == (booked.id, {"cpu": 4})
    assert moved.start_time > booked.end_time
    listed = json.loads(cli("reservation list --json").stdout)["reservations"]
    assert [int(each["id"]) for each in listed] == [booked.id, booked.id + 1]
    moved.cancel()
    assert len(json.loads(cli("reservation list --json").stdout)["reservations"]) == 1


@pytest.mark.parametrize("option", ["--type", "--shared-with"])
def test_misspelt_quota_is_booked_with_a_warning(cli, option):
    cli("node register a cpu=8")
    cli("quota set research cpu=8")
    warning = cli(f"reservation create w cpu=1 {WINDOW} {option} reserch").stderr
    assert "no quota reserch is defined" in warning
    assert "did you mean research?" in " ".join(warning.split())
    assert not cli(f"reservation create w cpu=1 {WINDOW} {option} research").stderr


@pytest.mark.parametrize("bound", ["node register a cpu=8", "quota set team cpu=8"])
def test_rejected_booking_names_the_work_in_its_way(cli, replica, bound):
    cli("node register a cpu=64 memory=8")
    cli(bound)
    cli("submit memory=1 -a team_bystander")
    cli("submit cpu=6 -a team_1")
    (holder,) = replica.allocations_of("team_1")
    refusal = replica.reserve_resources("w", "+1h", "1h", {"cpu": 6}, agent_type="team")
    assert f"may still hold it then: allocation {holder.id} of team_1" in refusal.reason
    assert "bystander" not in refusal.reason


def test_local_draw_names_the_other_machine(cli, replica):
    cli(f"node register here cpu=8 -a hostname={os.uname().nodename}")
    cli("node register there cpu=8 -a hostname=elsewhere")
    create(cli, "cpu=4 --standing --name far -c hostname=elsewhere")
    with (
        pytest.raises(Rejected, match="on another machine: node there"),
        replica.acquire(cpu=1, reservation="far", local=True),
    ):
        pass
    refused = cli("submit cpu=1 --reservation far -c zone=eu", exit_code=1)
    assert "the reservation is on node there" in " ".join(refused.output.split())


def test_cancellation_is_audited_under_the_id_that_the_owner_knows(cli):
    cli("node register a cpu=8")
    number = create(cli, f"cpu=1 {WINDOW} --name n")["id"]
    cli("reservation cancel n")
    records = cli(f"audit log --name {number} --json").stdout
    assert "CancelReservation" in records
