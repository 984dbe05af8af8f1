"""The commands refuse, show and simulate a reservation's cost."""

import json
import time

import pytest

pytestmark = pytest.mark.slow

WINDOW = "w gpu=4 --type res --start earliest"


@pytest.fixture(autouse=True)
def fleet(cli):
    cli("node register dear cpu=64 --gpu H100:8")
    cli("price set gpu:H100=10")


def test_window_must_fit_and_is_named_as_a_holder(cli):
    cli("quota set res --budget cost=100/30d")
    refusal = cli(f"reservation create {WINDOW} --duration 48h", exit_code=1).stderr
    assert "1920 requested, 100 of 100 left" in " ".join(refusal.split())
    cli(f"reservation create {WINDOW} --duration 2h")
    (booked,) = json.loads(cli("--json reservation list").stdout)["reservations"]
    cli(f"reservation update {booked['id']} --duration 3h", exit_code=1)
    (booked,) = json.loads(cli("--json reservation list").stdout)["reservations"]
    cli(f"submit gpu=4 --type res --reservation {booked['id']} --duration 1h")
    assert "reservation " in cli("quota show res").stdout.partition("committed of")[2]


def test_new_budget_starts_with_what_a_window_has_cost(cli, replica):
    cli(f"reservation create {WINDOW} --duration 2h")
    time.sleep(0.2)
    (booked,) = json.loads(cli("--json reservation list").stdout)["reservations"]
    cli(f"reservation cancel {booked['id']}")
    cli("quota set res --budget cost=100/30d")
    while (balance := replica.get_quota_usage("res").budgets[0]).is_incomplete:
        time.sleep(0.05)
    assert balance.spent > 0
    assert balance.spent == pytest.approx(replica.analyze_cost().total, abs=1e-6)


@pytest.mark.parametrize(("hours", "is_granted"), [(1, True), (3, False)])
def test_what_if_counts_a_window_from_before_the_budget(cli, hours, is_granted):
    steps = (
        f"reserve {WINDOW} --duration 2h",
        "advance 5h",
        "quota res --budget cost=100/30d",
        f"submit gpu=1 --type res --duration {hours}h",
    )
    simulated = cli("what-if " + " ".join(f'"{each}"' for each in steps)).stdout
    assert ("BUDGET_EXCEEDED" not in simulated) == is_granted
