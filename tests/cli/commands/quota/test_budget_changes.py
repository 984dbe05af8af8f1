"""Commands and managers start a new budget with earlier spending, and warn when a team is shut out."""

import re
import time
from pathlib import Path

import pytest

from raftalloc import TokenUsage
from raftalloc.errors import Rejected

pytestmark = pytest.mark.slow


def spend(replica, team):
    usage = TokenUsage(input=3_000_000)
    replica.rate_limiter("llm", agent_type=team).acquire(usage=usage).settle(usage=usage)


def remedy(text):
    (command,) = re.findall(r"run `raftalloc (.*?)`", text)
    return command


def test_new_budget_counts_earlier_spending_once(cli, replica):
    cli("limit set llm requests=600/min")
    cli("price set llm:input_tokens=10")
    for team in "lab", "other":
        cli(f"quota set {team}")
        spend(replica, team)
    assert replica.analyze_cost().total == 60
    Path("quotas.toml").write_text('[quotas.lab]\nbudgets = {cost = "20/9d"}')
    for command, spent in {
        "quota set lab --budget cost=20/month": 30,
        "quota update lab --budget cost=20/week": 30,
        "quota set lab --budget tokens.llm=9/30d": 3_000_000,
        "quota set lab --budget api_quota.llm=9/30d": 1,
        "apply -f quotas.toml --yes": 30,
    }.items():
        cli("quota set lab --budget none")
        cli(command)
        cli(command)
        assert [each.spent for each in replica.get_quota_usage("lab").budgets] == [spent]
    with pytest.raises(Rejected, match="budget"):
        spend(replica, "lab")


def test_deleted_quota_leaves_its_spending_with_its_parent(cli, replica):
    cli("limit set llm requests=600/min")
    cli("price set llm:input_tokens=10")
    cli("quota set org")
    cli("quota set project --parent org")
    spend(replica, "project")
    assert replica.analyze_cost().total == 30
    replica.delete_quota("project")
    for quota, spent in (("org", 30), ("default", 0)):
        cli(f"quota set {quota} --budget cost=100/9d")
        assert replica.get_quota_usage(quota).budgets[0].spent == spent


def test_new_period_counts_earlier_spending_and_a_new_amount_keeps_corrections(cli, replica):
    cli("limit set llm requests=600/min")
    cli("price set llm:input_tokens=10")
    spend(replica, "lab")  # It has no quota yet.
    assert replica.analyze_cost().total == 30
    cli("quota set lab --budget cost=100/9d")
    cli("quota adjust lab cost=-5 --reason refund")
    Path("quotas.toml").write_text(
        '[quotas.science]\nbudgets = {cost = "500/9d"}\n'
        '[quotas.lab]\nparent = "science"\nbudgets = {cost = ["200/9d", "100/8d"]}'
    )
    cli("apply -f quotas.toml --yes")
    spent = {each.budget: each.spent for each in replica.get_quota_usage("lab").budgets}
    assert spent == {"200/9d": 25, "100/8d": 30}
    # The work ran before `lab` was moved, so it stays with the teams of that time.
    assert replica.get_quota_usage("science").budgets[0].spent == 0


@pytest.mark.parametrize(
    "commands",
    [
        ["quota set lab --budget none"],
        ["limit set llm --quota other requests=60/min", "quota set lab --budget none"],
        [
            "limit set llm requests=1/s",
            "quota set lab --budget none",
            "apply --all --prune limits.toml",
        ],
        ["limit set llm requests=1/s", "quota set lab --budget none", "limit delete llm"],
    ],
)
def test_command_that_shuts_a_team_out_gives_the_refusals_remedy(cli, replica, commands):
    Path("limits.toml").write_text('[rate_limits.llm.quotas.other]\nrequests = "60/min"')
    cli("price set llm:input_tokens=10")
    cli("quota set other")
    cli("quota set lab --budget cost=500/month")
    warnings = "".join(cli(each).stderr for each in commands)
    with pytest.raises(Rejected, match="no limit or budget covers this team") as caught:
        spend(replica, "lab")
    assert remedy(warnings) == remedy(caught.value.remedy)
    cli(remedy(warnings))
    spend(replica, "lab")


def test_no_warning_if_a_parents_budget_still_admits_the_team(cli):
    cli("price set llm:input_tokens=10")
    cli("quota set science --budget cost=900/month")
    cli("quota set lab --parent science --budget cost=500/month")
    assert cli("quota set lab --budget none").stderr == ""


@pytest.mark.parametrize(("kind", "budget"), [("cpu", "900h/9d"), ("api_quota", "90000/9d")])
def test_earlier_use_of_a_resource_equals_what_an_older_budget_counted(cli, replica, kind, budget):
    replica.register_node("big", {kind: 7200}, provider=kind == "api_quota")
    cli(f"quota set science --budget {kind}={budget}")
    cli("quota set lab --parent science")
    for team in "lab", "other":
        with replica.acquire({kind: 3600}, agent_type=team):
            time.sleep(0.1)
    cli(f"quota update lab --budget {kind}={budget}")
    adjusted, counted = (
        replica.get_quota_usage(each).budgets[0].spent for each in ("lab", "science")
    )
    assert adjusted == pytest.approx(counted, abs=0.002)


def test_manager_warns_of_each_change_that_shuts_a_team_out(replica, caplog):
    replica.set_quota("lab", {}, budgets={"tokens.llm": "9/9d"})
    caplog.clear()  # No limit has that name yet.
    replica.set_quota("lab", {}, budgets={})
    replica.set_rate_limit("llm", requests="60/min", quota="lab")
    replica.delete_rate_limit("llm", quota="lab")
    replica.set_rate_limit("llm", requests="600/min")
    replica.set_rate_limit("llm", requests="60/min", quota="lab")
    replica.delete_rate_limit("llm")
    assert re.findall("llm (.*?)[,;]", caplog.text) == [
        "now refuses lab",
        "now refuses lab",
        "now refuses every team without a budget or a limit of its own",
    ]


def test_limits_of_a_team_with_a_budget_come_and_go_without_a_warning(replica, caplog):
    replica.set_rate_limit("llm", requests="60/min", agent_id="other")
    replica.set_quota("lab", {}, budgets={"tokens.llm": "9/9d"})
    for scope in ({"quota": "lab"}, {"agent_id": "lab_1"}):
        replica.set_rate_limit("llm", requests="60/min", **scope)
        replica.delete_rate_limit("llm", **scope)
    assert "refuses" not in caplog.text
    replica.set_quota("lab", {}, budgets={})
    assert "llm now refuses lab" in caplog.text
