"""The commands show a new budget's true balance, the work that it spares, and the price of a refusal."""

import csv
import json
import time

import pytest

pytestmark = pytest.mark.slow


@pytest.fixture
def fleet(cli):
    cli("node register cheap cpu=64 --gpu T4:8")
    cli("node register dear cpu=64 --gpu H100:8")
    cli("price set cpu=1 gpu:T4=1 gpu:H100=10")


def allocation_id(cli):
    (only,) = json.loads(cli("--json allocation list").stdout)["allocations"]
    return int(only["id"])


def test_setting_a_spent_budget_names_the_work_that_goes_on(cli, replica, fleet):
    held = replica.acquire({"cpu": 60}, agent_id="lab_1", local=False)
    time.sleep(0.2)
    warning = cli("quota set lab --budget cpu=0.001h/9d").stderr
    assert f"(allocations {held.id})" in warning
    assert ",preempt" in warning
    (balance,) = replica.get_quota_usage("lab").budgets
    assert (balance.is_incomplete, balance.spared_allocation_ids) == (False, (held.id,))
    assert "PREEMPTING" not in cli("allocation list").stdout
    cli("quota set lab --budget cpu=0.001h/9d,preempt")
    assert "PREEMPTING" in cli("allocation list").stdout


@pytest.mark.parametrize("budget", ["cpu=0.001h/9d", "cost=0.001/month"])
@pytest.mark.parametrize("when", ["now", "past"])
def test_what_if_starts_a_budget_with_the_real_spending(cli, replica, fleet, budget, when):
    with replica.acquire({"cpu": 60}, agent_id="s_1", local=False):
        time.sleep(0.2)
    at = (
        f"--index {json.loads(cli('--json allocation list').stdout)['index']}"
        if when == "past"
        else ""
    )
    steps = f"quota s --budget {budget}", "submit cpu=0.001 -a s_2 --duration 1s"
    simulated = cli(f"what-if {at} " + " ".join(f'"{each}"' for each in steps)).stdout
    assert "BUDGET_EXCEEDED" in simulated
    cli(f"quota set s --budget {budget}")
    assert "is spent" in cli(steps[1], exit_code=1).stderr


@pytest.mark.parametrize(("hours", "is_granted"), [(3, True), (4, False)])
def test_what_if_counts_the_spending_of_earlier_steps(cli, fleet, hours, is_granted):
    steps = (
        "submit cpu=2 -a s_1 --duration 3h",
        "advance 5h",
        "quota s --budget cost=9/9d",
        f"submit cpu=1 -a s_2 --duration {hours}h",
    )
    simulated = cli("what-if " + " ".join(f'"{each}"' for each in steps)).stdout
    assert ("BUDGET_EXCEEDED" not in simulated) == is_granted


def test_refusal_names_the_price_and_its_remedy_works(cli, fleet):
    cli("quota set t --budget cost=30/7d")
    refusal = cli("submit gpu=1 -a t_1 --duration 20h", exit_code=1).stderr
    assert "the price of H100, the dearest that the request could get" in " ".join(refusal.split())
    cli("submit gpu=1 -a t_1 --duration 20h --gpu-model T4")
    cli("price set cpu=10 --effective +1h")
    refusal = cli("submit cpu=1 -a t_1 --duration 2h", exit_code=1).stderr
    assert "the price scheduled from" in " ".join(refusal.split())


def test_refused_migration_names_the_budget(cli, fleet):
    cli("quota set t --budget cost=30/7d")
    cli("submit gpu=1 -a t_1 --duration 2h")
    cli(f"renew {allocation_id(cli)} --extend 25h")
    refusal = cli(f"migrate {allocation_id(cli)}", exit_code=1).stderr
    assert "not enough cost budget in quota t to move to a dearer node" in refusal
    assert "BUDGET_EXCEEDED" in cli(f'what-if "migrate {allocation_id(cli)}"').stdout
    cli("quota set t --budget cost=271/7d")
    cli(f"migrate {allocation_id(cli)}")


def test_earlier_spending_is_not_recorded_as_the_operators_adjustment(cli, replica, fleet):
    with replica.acquire({"cpu": 60}, agent_id="lab_1", local=False):
        time.sleep(0.2)
    cli("quota set lab --budget cpu=10h/9d")
    rows = csv.DictReader(cli("audit log --kind budget --csv").stdout.splitlines())
    actors = {row["principal"] for row in rows if row["event"] == "SpendingAdjusted"}
    assert actors == {"system:cluster"}


def test_refused_migration_of_a_job_without_a_workflow_names_the_workflow_budget(cli, fleet):
    cli("quota set t --workflow-budget cost=30")
    cli("submit gpu=1 -a t_1 --duration 2h")
    cli(f"renew {allocation_id(cli)} --extend 20h")
    refusal = " ".join(cli(f"migrate {allocation_id(cli)}", exit_code=1).stderr.split())
    assert "to move to a dearer node" in refusal
    assert "--workflow-budget" in refusal


def test_budget_without_earlier_spending_leaves_no_adjustment_in_the_audit_log(cli, fleet):
    cli("submit cpu=1 -a other_1")
    cli("quota set lab --budget cpu=10h/9d")
    assert "SpendingAdjusted" not in cli("audit log --csv").stdout
    assert "SpendingAdjusted" in cli("audit log --kind routine --csv").stdout
